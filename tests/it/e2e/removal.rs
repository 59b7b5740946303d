//! Member removal while members are unreachable, with and without `--force`.

use serde_json::json;

use super::membership::{prepare_joiner, voters};
use super::*;
use crate::support::harness::{Group, GroupConfig, free_port};

fn member_id(index: usize) -> String {
    (index + 1).to_string()
}

/// Runs a command that must fail. Returns its exit code and stderr.
fn run_failing(member: &Member, args: &[&str]) -> (i32, String) {
    let output = member.cli(args);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{args:?}: {stderr}");
    (output.status.code().unwrap(), stderr)
}

/// Waits until the leader reports no contact with member `index` in the last 2 s.
async fn wait_until_unreachable(observer: &Member, index: usize) {
    eventually("the member is reported unreachable", || async {
        let members = observer.get("/v1/members").await.expect(200);
        let members = members["items"].as_array().unwrap();
        let has_leader = members.iter().any(|member| member["leader"] == true);
        let last_contact = members[index]["last_contact_ms"].as_u64();
        (has_leader && last_contact.is_none_or(|ms| ms > 2_000)).then_some(())
    })
    .await;
}

async fn create_cluster(member: &Member, name: &str) {
    member.post("/v1/clusters", json!({"name": name, "driver": "cache"})).await.expect(201);
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_removal_warns_and_completes_when_quorum_returns() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    create_cluster(&group.members[other], "before").await;
    group.members[dead].kill_9();
    wait_until_unreachable(&group.members[leader], dead).await;

    let removal = ["member", "remove", &member_id(other), "--yes", "--force", "--reason", "in doubt"];
    let (code, stderr) = run_failing(&group.members[leader], &removal);
    let consequence = "1 of 2 remaining voters reachable, 2 required; writes and the removal";
    assert!(stderr.contains(&format!("warning: {consequence}")), "missing warning: {stderr}");
    assert!(
        code == 6 && stderr.contains(&format!("removal started but not completed: {consequence}")),
        "{code}: {stderr}"
    );
    // As the warning states, writes fail and the removal stays pending.
    for index in [leader, other] {
        let body = json!({"name": "meanwhile", "driver": "cache"});
        let response = group.members[index].request(Method::POST, "/v1/clusters", Some(body)).await.unwrap();
        assert_eq!(response.status, 503, "{}", response.body);
        assert_eq!(group.members[index].exit_code(), None);
    }

    group.members[dead].start();
    assert_eq!(wait_for_exit(&mut group.members[other]).await, 11, "{}", group.members[other].log_text());
    assert!(group.members[other].log_text().contains("was removed from the group"));
    let mut remaining = vec![leader as u64 + 1, dead as u64 + 1];
    remaining.sort_unstable();
    eventually("two voters are left", || async { (voters(&group.members[dead]).await == remaining).then_some(()) })
        .await;
    group.members[leader].cli_ok(&removal);
    create_cluster(&group.members[dead], "after").await;
    for name in ["before", "after"] {
        group.members[leader].get(&format!("/v1/clusters/{name}")).await.expect(200);
    }
    let audit = verify_audit_log(&group.members[leader]).await;
    let removals: Vec<_> = audit.iter().filter(|record| record["action"] == "member.remove").collect();
    assert_eq!(removals.len(), 1, "{removals:?}");
    assert_eq!(removals[0]["reason"], "in doubt");
    assert!(removals[0]["summary"].as_str().unwrap().contains("marked for removal (forced)"));
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_removal_requires_a_quorum_of_current_voters() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let (code, stderr) = run_failing(&group.members[leader], &["member", "remove", "9", "--yes", "--force"]);
    assert_eq!(code, 5, "{stderr}");
    for index in others {
        group.members[index].kill_9();
    }
    let removal = ["member", "remove", &member_id(others[0]), "--yes", "--force"];
    let (code, stderr) = run_failing(&group.members[leader], &removal);
    assert_eq!(code, 6, "{stderr}");
    for index in others {
        group.members[index].start();
    }
    for member in &group.members {
        member.ready().await;
    }
    assert_eq!(voters(&group.members[leader]).await, [1, 2, 3], "the voters must be unchanged");
    let audit = verify_audit_log(&group.members[leader]).await;
    assert!(audit.iter().all(|record| record["action"] != "member.remove"));

    // The last voter cannot be removed, even with `--force`.
    for index in others {
        group.members[leader].cli_ok(&["member", "remove", &member_id(index), "--yes"]);
    }
    let (code, stderr) =
        run_failing(&group.members[leader], &["member", "remove", &member_id(leader), "--yes", "--force"]);
    assert!(code == 3 && stderr.contains("the only voter"), "{code}: {stderr}");
    create_cluster(&group.members[leader], "alone").await;
}

/// The leader cannot distinguish a paused member from a dead one.
#[tokio::test(flavor = "multi_thread")]
async fn paused_member_is_removed_without_force_and_exits_on_resume() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let paused = (leader + 1) % 3;
    group.members[paused].signal("STOP");
    group.members[leader].cli_ok(&["member", "remove", &member_id(paused), "--yes"]);
    assert!(!voters(&group.members[leader]).await.contains(&(paused as u64 + 1)));
    create_cluster(&group.members[leader], "without-it").await;
    group.members[paused].signal("CONT");
    assert_eq!(wait_for_exit(&mut group.members[paused]).await, 11);
    assert!(group.members[paused].log_text().contains("was removed"), "{}", group.members[paused].log_text());
    create_cluster(&group.members[(leader + 2) % 3], "after").await;
}

/// The unit file prevents a restart after exit code 2.
#[tokio::test(flavor = "multi_thread")]
async fn member_that_was_removed_before_it_joined_stays_stopped() {
    let temp_dir = tempfile::tempdir().unwrap();
    let group = Group::start_with(temp_dir.path(), &[0], &GroupConfig::direct(1)).await;
    let member = &group.members[0];
    let (mut joiner, peer) = prepare_joiner(temp_dir.path(), "joiner", &member.url, &member.token, free_port());
    let token_file = joiner.argument("--join-token-file");
    member.cli_ok(&["member", "add", "--advertise-peer-address", &peer, "--join-token-file", &token_file]);
    member.cli_ok(&["member", "remove", "2", "--yes"]);
    joiner.start();
    assert_eq!(wait_for_exit(&mut joiner).await, 2);
    assert!(joiner.log_text().contains("refused the join token"), "{}", joiner.log_text());
}
