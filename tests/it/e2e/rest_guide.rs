//! Runs the commands in the README, the REST guide and the guide to a plain slot table.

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
    let programs = Path::new(env!("CARGO_BIN_EXE_slotkeeper")).parent().unwrap();
    bash.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
    bash.env("SLOTKEEPER_ENDPOINT", &member.url).env("HOME", dir);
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
    let cluster = member.get("/v1/clusters/table").await.expect(200);
    assert_eq!((&cluster["nodes"], &cluster["unassigned"]), (&json!(3), &json!(0)));
    assert_eq!(member.get("/v1/clusters/table/nodes/10.0.0.6:9000").await.expect(200)["role"], "primary");
    assert_eq!(member.get("/v1/clusters/default/plans").await.expect(200)["items"][0]["state"], "done");
    member.cli_ok(&["check"]);
}

/// Returns the part of the README from `first` to just before `end`. It omits the blocks that start servers on fixed
/// ports, so the tests start their own.
fn read_readme(first: &str, end: &str) -> String {
    let readme = read("README.md");
    readme[readme.find(first).unwrap()..readme.find(end).unwrap()].to_owned()
}

/// Returns the README's trial of a plain table, which also defines the functions for the trial on Redis.
fn read_table_trial() -> String {
    read_readme("When the controller is ready", "## Do the same on Redis")
}

#[tokio::test]
async fn readme_client_gets_a_drain_in_its_first_long_poll() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev_with(dir.path(), &["--driver", "none"]);
    member.ready().await;
    let output = run_blocks(&read_table_trial(), &member, dir.path());
    assert_eq!(output.matches("\"done\"").count(), 2, "{output}");

    let polled: Value = serde_json::from_slice(&std::fs::read(dir.path().join("topology.json")).unwrap()).unwrap();
    assert_eq!(polled, member.get("/v1/clusters/default/topology?consistency=linearizable").await.expect(200));
    let hosts: Vec<_> = polled["shards"].as_array().unwrap().iter().map(|shard| &shard["primary"]["host"]).collect();
    assert_eq!(hosts, ["10.0.0.2", "10.0.0.3"]);
}

#[tokio::test]
async fn readme_commands_add_and_drain_redis_servers() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, 0, &Options { durable: false, ..Options::default() });
    let added = cluster.add_server();
    let drained = cluster.servers[0].address().to_string();
    let member = Member::dev_with(dir.path(), &[]);
    member.ready().await;
    member.cli_ok(&["cluster", "adopt", "--seed", &drained, "--yes"]);

    let table_trial = read_table_trial();
    let definitions = &table_trial[..table_trial.find("## Follow the topology").unwrap()];
    let is_call = |line: &&str| *line == "approve" || line.starts_with("propose '");
    let definitions = definitions.lines().filter(|line| !is_call(line)).collect::<Vec<_>>().join("\n");
    let section = definitions + &read_readme("When the controller has listed", "Stop the trial");
    let section = section.replace("7004", &cluster.servers[added].port.to_string());
    let output = run_blocks(&section.replace("127.0.0.1:7001", &drained), &member, dir.path());

    // On a slow machine, the README's wait ends before the rollout.
    let change: Value = serde_json::from_slice(&std::fs::read(dir.path().join("change.json")).unwrap()).unwrap();
    let wait = format!("{}/rollout?wait=30s", change["plan"]["href"].as_str().unwrap());
    let mut state = json!("running");
    while state == "running" {
        state = member.get(&wait).await.expect(200)["state"].take();
    }
    assert_eq!(state, "done", "{output}");
    let counts: Vec<_> = cluster.primaries().iter().map(|(_, line)| line.slots.len()).collect();
    assert!(matches!(counts[..], [0, 5461..=5462, 5461..=5462, 5461..=5462]), "{counts:?}");
}

#[tokio::test]
async fn guide_changes_a_plain_slot_table() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev_with(dir.path(), &["--driver", "none"]);
    member.ready().await;
    run_blocks(&read("docs/how-to/slot-table.md"), &member, dir.path());

    let shards = member.get("/v1/clusters/default/shards").await.expect(200);
    let slots: Vec<_> = shards["items"].as_array().unwrap().iter().map(|shard| &shard["slots"]).collect();
    assert_eq!(slots, [12_288, 4096]);
}
