//! Process pauses, injected with SIGSTOP and SIGCONT.

use super::*;
use crate::e2e::faults::registers::Registers;
use crate::e2e::{Watcher, finish_slow_rollout, start_slow_rollout, wait_for_progress};

/// Number of times the follower is paused.
const FLAPS: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn paused_leader_stops_executing_after_it_resumes() {
    let testbed =
        Testbed::with(3, None, vec![("SLOTKEEPER_LOG".into(), "info,openraft=warn,slotkeeper::executor=debug".into())])
            .await;
    let registers = Registers::start(&testbed, 3).await;
    let before = testbed.leader().await;
    let others = [(before.0 + 1) % 3, (before.0 + 2) % 3];
    let member = testbed.member(others[0]);
    let plan = start_slow_rollout(member, "0s").await;
    let urls = others.iter().map(|&index| testbed.member(index).url.clone()).collect();
    let watcher = Watcher::start(urls, member.token.clone());
    wait_for_progress(member, &plan).await;

    testbed.signal("STOP", before.0);
    let stopped = Instant::now();
    // This request waits in the socket buffer during the pause.
    let body = json!({"name": "sent-during-pause", "driver": "cache"});
    let request = testbed.member(before.0).request(Method::POST, "/v1/clusters", Some(body));
    let fail_over = async {
        testbed.wait_for_new_leader(&others, before).await;
        registers.wait_for_writes(&testbed, 20).await;
        wait_for_progress(member, &plan).await;
        testbed.note(format!("the new leader continued after {:?}", stopped.elapsed()));
        tokio::time::sleep(Duration::from_secs(10).saturating_sub(stopped.elapsed())).await;
        testbed.signal("CONT", before.0);
    };
    let (response, ()) = tokio::join!(request, fail_over);
    let response = response.unwrap();
    testbed.note(format!("the request sent during the pause returned {}", response.status));
    assert!([201, 503].contains(&response.status.as_u16()), "{response:?}");

    // The old leader must step down and stop its executor although the rollout is still running.
    eventually("the old leader learns the new term", || async {
        let status = testbed.status(before.0).await?;
        (status["term"].as_u64()? > before.1 && status["role"] == "follower").then_some(())
    })
    .await;
    let log_offset = testbed.member(before.0).log_text().len();
    wait_for_progress(member, &plan).await;
    let new_log = testbed.member(before.0).log_text()[log_offset..].to_owned();
    assert!(!new_log.contains("slotkeeper::executor"), "the executor ran on a follower: {new_log}");
    finish_slow_rollout(member, &plan).await;
    watcher.finish();

    let (audit, term) = registers.finish(&testbed).await;
    assert!(term <= before.1 + 3, "from term {} to {term}", before.1);
    let created = audit.iter().filter(|record| record["cluster"] == "sent-during-pause").count();
    assert!(if response.status == 201 { created == 1 } else { created <= 1 }, "{created} times");
    let completed = audit.iter().filter(|record| record["action"] == "rollout.complete").count();
    assert_eq!(completed, 1, "completed {completed} times");
}

#[tokio::test(flavor = "multi_thread")]
async fn flapping_member_causes_no_write_stall_or_election_storm() {
    let testbed = Testbed::start().await;
    let registers = Registers::start(&testbed, 3).await;
    registers.wait_for_writes(&testbed, 10).await;
    let before = testbed.leader().await;
    let follower = (before.0 + 1) % 3;
    let measure_writes = async || {
        let before = registers.written();
        tokio::time::sleep(Duration::from_secs(1)).await;
        registers.written() - before
    };
    let (mut running, mut paused) = (0, 0);
    for _ in 0..FLAPS {
        running += measure_writes().await;
        testbed.signal("STOP", follower);
        paused += measure_writes().await;
        testbed.signal("CONT", follower);
    }
    testbed.note(format!("{running} writes with the follower running, {paused} with it paused"));
    assert!(paused >= running / 4, "a paused follower reduced writes from {running} to {paused}");
    testbed.assert_stable_leader(before, 1, "flapping follower").await;

    // Each pause of the leader should cause one election.
    let first = testbed.leader().await;
    for _ in 0..3 {
        let before = testbed.leader().await;
        testbed.signal("STOP", before.0);
        let others = [(before.0 + 1) % 3, (before.0 + 2) % 3];
        testbed.wait_for_new_leader(&others, before).await;
        registers.wait_for_writes(&testbed, 5).await;
        testbed.signal("CONT", before.0);
        eventually("the old leader learns the new term", || async {
            (testbed.status(before.0).await?["term"].as_u64()? > before.1).then_some(())
        })
        .await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    registers.wait_for_writes(&testbed, 10).await;
    // Allow three elections and two split votes.
    testbed.assert_stable_leader(first, 3 + 2, "three leader pauses").await;
    let topology = testbed.member(0).get("/v1/clusters/registers/topology?consistency=linearizable").await.expect(200);
    let (audit, _) = registers.finish(&testbed).await;
    let changes = audit.iter().filter(|record| record["cluster"] == "registers").count() as u64;
    let epoch = topology["epoch"].as_u64().unwrap();
    assert!(epoch <= changes, "{epoch} epochs for {changes} changes");
}
