//! Runs the curl commands in the REST guide and the README.

use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::{import, set_limits, slot_counts};
use crate::support::harness::Member;

/// Runs all `sh` blocks in one shell. A `text` block must equal the output of the `sh` block before it.
fn run_blocks(markdown: &str, member: &Member, dir: &Path) {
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
}

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

#[tokio::test]
async fn guide_commands_add_drain_and_remove_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev(dir.path());
    member.ready().await;
    run_blocks(&read("docs/how-to/rest-api.md"), &member, dir.path());
    let cluster = member.get("/v1/clusters/cache").await.expect(200);
    assert_eq!((&cluster["nodes"], &cluster["unassigned"]), (&json!(3), &json!(0)));
}

#[tokio::test]
async fn readme_commands_add_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev(dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    set_limits(&member, json!({"slots_per_second": null})).await;
    let readme = read("README.md");
    run_blocks(readme.split("\n## ").find(|section| section.starts_with("Over REST")).unwrap(), &member, dir.path());
    assert_eq!(slot_counts(&member).await.into_values().collect::<Vec<_>>(), [4096; 4]);
}
