//! Runs the curl commands in the README, the REST guide and the guide to a plain slot table.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use slotkeeper_test_support::redis::cluster::Cluster;
use slotkeeper_test_support::redis::server::Options;

use crate::support::harness::{Member, eventually};

/// Runs all `sh` blocks in one shell. A `text` block must equal the output of the `sh` block before it.
/// Returns the output.
fn run_blocks(markdown: &str, member: &Member, dir: &Path) -> String {
    let (mut script, mut expected) = (String::new(), Vec::new());
    for block in markdown.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", commands) => {
                script.extend([commands, "printf '\\0'\n"]);
                expected.push(None);
            }
            ("text", output) => *expected.last_mut().unwrap() = Some(output),
            (language, _) => panic!("unexpected {language} block"),
        }
    }
    let script = script.replace("http://127.0.0.1:7373", &member.url);
    let mut bash = Command::new("bash");
    bash.args(["-e", "-o", "pipefail", "-c", &script]).env("ADMIN", &member.token).env("no_proxy", "*");
    let output = bash.current_dir(dir).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}\n{}", String::from_utf8_lossy(&output.stderr));
    for (actual, expected) in stdout.split('\0').zip(expected) {
        assert_eq!(actual, expected.unwrap_or(actual));
    }
    stdout.into_owned()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

#[tokio::test]
async fn guide_commands_add_drain_and_repair_nodes() {
    slotkeeper_test_support::redis::server::require_redis();
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev_with(dir.path(), &["--with-redis", "3", "--redis-port", "7501"]);
    member.ready().await;
    eventually("the Redis servers are adopted", || async {
        (member.get("/v1/clusters/default").await.expect(200)["nodes"] == 3).then_some(())
    })
    .await;
    run_blocks(&read("docs/how-to/rest-api.md"), &member, dir.path());
    let cluster = member.get("/v1/clusters/cache").await.expect(200);
    assert_eq!((&cluster["nodes"], &cluster["unassigned"]), (&json!(3), &json!(0)));
    assert_eq!(member.get("/v1/clusters/cache/nodes/10.0.0.6:6379").await.expect(200)["role"], "primary");
    assert_eq!(member.get("/v1/clusters/default/plans").await.expect(200)["items"][0]["state"], "succeeded");
    member.cli_ok(&["check"]);
}

/// The README's first block starts servers on fixed ports, so the test starts its own.
#[tokio::test]
async fn readme_commands_add_and_drain_while_a_client_polls() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, 0, &Options { durable: false, ..Options::default() });
    let added = cluster.add_server();
    let drained = cluster.servers[0].address().to_string();
    let member = Member::dev_with(dir.path(), &[]);
    member.ready().await;
    member.cli_ok(&["cluster", "adopt", "--seed", &drained, "--yes"]);
    let before = member.get("/v1/clusters/default/topology?consistency=linearizable").await.expect(200);

    let readme = read("README.md");
    let section =
        &readme[readme.find("When the controller has listed").unwrap()..readme.find("Stop the trial").unwrap()];
    let section = section.replace("7004", &cluster.servers[added].port.to_string());
    let output = run_blocks(&section.replace("127.0.0.1:7001", &drained), &member, dir.path());

    // On a slow machine, the README's wait ends before the rollout.
    let change: Value = serde_json::from_slice(&std::fs::read(dir.path().join("change.json")).unwrap()).unwrap();
    let wait = format!("{}/rollout?wait=30s", change["plan"]["href"].as_str().unwrap());
    let mut state = json!("running");
    while state == "running" {
        state = member.get(&wait).await.expect(200)["state"].take();
    }
    assert_eq!(state, "succeeded", "{output}");
    // The last block is the long poll. It must return a newer version than the one from before the plan.
    let polled: String = serde_json::from_str(output.split_terminator('\0').next_back().unwrap()).expect(&output);
    let (generation, epoch) = polled.split_once('.').unwrap();
    assert_eq!(generation, before["generation"].to_string(), "{output}");
    assert!(epoch.parse::<u64>().unwrap() > before["epoch"].as_u64().unwrap(), "{output}");
    let counts: Vec<_> = cluster.primaries().iter().map(|(_, line)| line.slots.len()).collect();
    assert!(matches!(counts[..], [0, 5461..=5462, 5461..=5462, 5461..=5462]), "{counts:?}");
}

#[tokio::test]
async fn guide_creates_a_plain_slot_table_after_a_review() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev_with(dir.path(), &["--driver", "none"]);
    member.ready().await;
    let output = run_blocks(&read("docs/how-to/slot-table.md"), &member, dir.path());

    let proposal: Value = serde_json::from_slice(&std::fs::read(dir.path().join("table.json")).unwrap()).unwrap();
    assert_eq!(proposal["plan"]["state"], "proposed");
    for expected in ["\"done\"", "[[0,8191]]", "[[8192,16383]]"] {
        assert!(output.contains(expected), "{output}");
    }
}
