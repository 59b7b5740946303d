//! Leader crashes during a joint consensus membership change. The next leader must complete or discard the change, and
//! must never leave the group in the joint configuration.

use slotkeeper_test_support::http_client;

use super::*;
use crate::e2e::membership::{list_members, prepare_joiner};

/// The two steps from three voters to four, as serialized in log entries.
const JOINT: &str = r#""configs":[[1,2,3],[1,2,3,4]]"#;
const UNIFORM: &str = r#""configs":[[1,2,3,4]]"#;

/// Starts three voters and a learner, and waits for the learner to catch up.
async fn start_with_learner() -> Testbed {
    let mut testbed = Testbed::with(3, Some(Network::start(4).await), Vec::new()).await;
    let config = testbed.network().config().clone();
    let member = testbed.member(0);
    let (mut learner, _) =
        prepare_joiner(testbed.temp_dir.path(), "member-4", &member.url, &member.token, config.peers[3]);
    let body = json!({"peer_address": format!("127.0.0.1:{}", config.advertised[3])});
    let added = member.post("/v1/members", body).await.expect(201);
    std::fs::write(learner.argument("--join-token-file"), added["token"].as_str().unwrap()).unwrap();
    let mode = std::process::Command::new("chmod").args(["600", &learner.argument("--join-token-file")]).status();
    assert!(mode.unwrap().success());
    learner.start();
    testbed.group.members.push(learner);
    eventually("the learner has caught up", || async {
        let members = testbed.member(0).get("/v1/members").await.expect(200);
        let learner = members["items"].as_array().unwrap().iter().find(|member| member["id"] == 4)?;
        (learner["role"] == "learner" && learner["lag"].as_u64()? == 0).then_some(())
    })
    .await;
    testbed
}

/// Promotes member 4. When the leader sends `text` to a member in `to`, cuts the links `cut(leader, other)` for every
/// other member and kills the leader. Returns its index and the term before the promotion.
async fn kill_in_mid_change(
    testbed: &mut Testbed,
    text: &str,
    to: Vec<usize>,
    cut: fn(usize, usize) -> Vec<(usize, usize)>,
) -> (usize, u64) {
    let before = testbed.leader().await;
    testbed.network().cut_on(text, to, move |leader| {
        (0..4).filter(|&other| other != leader).flat_map(|other| cut(leader, other)).collect()
    });
    let url = format!("{}/v1/members/4/promote", testbed.member(before.0).url);
    let request = http_client().build().unwrap().post(url).bearer_auth(&testbed.member(0).token);
    // Retry, because promotion is rejected while the learner responds slowly on a loaded machine.
    let promotion = tokio::spawn(async move {
        while request.try_clone().expect("the request has no body").send().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let leader = eventually("the leader sends the change", || async { testbed.network().triggered_by() }).await;
    promotion.abort();
    testbed.note(format!("{} was about to send {text}", leader + 1));
    testbed.kill(leader);
    testbed.network().discard_edits(leader);
    testbed.network().heal();
    (leader, before.1)
}

/// Takes a snapshot and returns its voter sets, which reflect the last applied membership entry.
async fn configurations(member: &Member) -> Value {
    eventually("a snapshot", || async {
        let response = member.request(Method::POST, "/v1/snapshots", None).await.unwrap();
        (response.status == 200).then_some(())
    })
    .await;
    let names = std::fs::read_dir(member.data_dir()).unwrap().map(|entry| entry.unwrap().path());
    let newest = names.filter(|path| path.extension().is_some_and(|kind| kind == "jsonl")).max().unwrap();
    let text = std::fs::read_to_string(newest).unwrap();
    let header: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
    header["meta"]["membership"]["configs"].clone()
}

/// Waits until every running member has applied these voter sets.
async fn wait_for_voters(testbed: &Testbed, voters: Value) {
    for index in testbed.running() {
        eventually("one set of voters is left", || async {
            let actual = configurations(testbed.member(index)).await;
            testbed.note(format!("voters on member {}: {actual}", index + 1));
            (actual == voters).then_some(())
        })
        .await;
    }
}

/// Restarts the killed member, repeats the promotion, and checks that the group accepts writes.
async fn assert_retry_succeeds(mut testbed: Testbed, killed: (usize, u64)) {
    testbed.restart(killed.0);
    testbed.member(killed.0).ready().await;
    let survivor = (killed.0 + 1) % 3;
    testbed.member(survivor).post("/v1/members/4/promote", json!({})).await.expect(200);
    wait_for_voters(&testbed, json!([[1, 2, 3, 4]])).await;
    assert!(list_members(testbed.member(survivor)).await.iter().all(|(_, role, _)| role == "voter"));
    let (response, _) = testbed.create(3, "after").await;
    assert_eq!(response.status, 201, "{}", response.body);
    testbed.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreplicated_voter_change_is_discarded_after_leader_crash() {
    let mut testbed = start_with_learner().await;
    let both_directions = |leader, other| vec![(leader, other), (other, leader)];
    let killed = kill_in_mid_change(&mut testbed, JOINT, vec![0, 1, 2, 3], both_directions).await;
    testbed.wait_for_new_leader(&testbed.running(), killed).await;
    let (response, _) = testbed.create((killed.0 + 1) % 3, "meanwhile").await;
    assert_eq!(response.status, 201, "{}", response.body);
    wait_for_voters(&testbed, json!([[1, 2, 3]])).await;
    assert_retry_succeeds(testbed, killed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicated_voter_change_completes_after_leader_crash() {
    // Case 1: the joint entry reaches a voter but is not known to be committed.
    // Case 2: the joint entry is committed, but the uniform entry is lost.
    type Cut = fn(usize, usize) -> Vec<(usize, usize)>;
    let cases: [(&str, Vec<usize>, Cut); 2] = [
        (JOINT, vec![0, 1, 2], |leader, other| vec![(other, leader)]),
        (UNIFORM, vec![0, 1, 2, 3], |leader, other| vec![(leader, other), (other, leader)]),
    ];
    for (step, to, cut) in cases {
        let mut testbed = start_with_learner().await;
        let killed = kill_in_mid_change(&mut testbed, step, to, cut).await;
        testbed.wait_for_new_leader(&testbed.running(), killed).await;
        wait_for_voters(&testbed, json!([[1, 2, 3, 4]])).await;
        assert_retry_succeeds(testbed, killed).await;
    }
}
