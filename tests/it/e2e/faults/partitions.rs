//! Symmetric, asymmetric and partial network partitions.

use super::*;
use crate::e2e::faults::registers::Registers;

/// Maximum term increase for one partition and its healing.
const TERMS_MAX: u64 = 4;
/// A member without a quorum responds after 2 s. The remainder allows for a slow machine.
const MAX_RESPONSE_TIME: Duration = Duration::from_secs(5);

const READ: &str = "/v1/clusters/default?consistency=linearizable";
const LEASE: &str = "/v1/clusters/default?consistency=lease";
const TOPOLOGY: &str = "/v1/clusters/default/topology";

#[tokio::test(flavor = "multi_thread")]
async fn isolated_leader_rejects_writes_while_majority_continues() {
    let testbed = Testbed::behind_proxies(3).await;
    let registers = Registers::start(&testbed, 4).await;
    registers.wait_for_writes(&testbed, 10).await;
    let before = testbed.leader().await;
    let (isolated, others) = (before.0, [(before.0 + 1) % 3, (before.0 + 2) % 3]);

    testbed.note(format!("member {} is isolated", isolated + 1));
    testbed.network().isolate(isolated, others);
    // Send requests both before and after the leader notices the partition. A linearizable read must contact a quorum
    // even while the lease is still valid.
    let (early_read, early_write) =
        tokio::join!(testbed.member(isolated).get(READ), testbed.create(isolated, "at-once"));
    assert_eq!(early_read.status, 503, "a linearizable read relied on the lease: {}", early_read.body);
    for (response, took) in [early_write, testbed.create(isolated, "later").await] {
        assert_eq!(response.status, 503, "{}", response.body);
        assert!(took < MAX_RESPONSE_TIME, "{took:?}");
    }
    let started = Instant::now();
    let read = testbed.member(isolated).get(READ).await;
    assert_eq!((read.status.as_u16(), read.headers.contains_key("retry-after")), (503, true), "{}", read.body);
    assert!(started.elapsed() < MAX_RESPONSE_TIME, "{:?}", started.elapsed());
    testbed.note(format!("linearizable read on the isolated member: 503 after {:?}", started.elapsed()));
    let old = stale_ms(&testbed, isolated).await;

    testbed.wait_for_new_leader(&others, before).await;
    registers.wait_for_writes(&testbed, 20).await;
    let older = stale_ms(&testbed, isolated).await;
    assert!(older > old && old > 0, "{old} ms, then {older} ms");
    assert_eq!(testbed.member(isolated).get("/readyz").await.status, 503);
    assert!(stale_ms(&testbed, others[0]).await < 2000);

    testbed.note("healed");
    testbed.network().heal();
    testbed.member(isolated).ready().await;
    registers.wait_for_writes(&testbed, 10).await;
    let (audit, term) = registers.finish(&testbed).await;
    assert!(term <= before.1 + TERMS_MAX, "from term {} to {term}", before.1);
    // The write may or may not have committed. `finish` has checked that all members agree on it.
    assert!(audit.iter().filter(|record| record["cluster"] == "later").count() <= 1);
    assert!(stale_ms(&testbed, isolated).await < 2000);
}

/// Returns the time since the member's last contact with the leader, or with a quorum if it is the leader.
async fn stale_ms(testbed: &Testbed, index: usize) -> u64 {
    let response = testbed.member(index).get(TOPOLOGY).await;
    assert_eq!(response.status, 200, "the local topology must stay available: {}", response.body);
    response.headers["slotkeeper-stale-ms"].to_str().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_follower_partition_does_not_disrupt_the_leader() {
    let testbed = Testbed::behind_proxies(3).await;
    let registers = Registers::start(&testbed, 3).await;
    registers.wait_for_writes(&testbed, 10).await;
    for scenario in ["inbound from leader blocked", "outbound blocked", "inbound blocked"] {
        let before = testbed.leader().await;
        let (leader, follower, other) = (before.0, (before.0 + 1) % 3, (before.0 + 2) % 3);
        testbed.note(format!("follower {}: {scenario}", follower + 1));
        let cut = match scenario {
            "inbound from leader blocked" => vec![(leader, follower)],
            "outbound blocked" => vec![(follower, leader), (follower, other)],
            _ => vec![(leader, follower), (other, follower)],
        };
        for (from, to) in cut {
            testbed.network().cut(from, to);
        }
        // Wait for several election timeouts.
        tokio::time::sleep(Duration::from_millis(3_500)).await;
        registers.wait_for_writes(&testbed, 10).await;
        testbed.network().heal();
        testbed.member(follower).ready().await;
        testbed.assert_stable_leader(before, 2, scenario).await;
    }
    registers.finish(&testbed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_leader_partition_elects_a_new_leader() {
    let testbed = Testbed::behind_proxies(3).await;
    let registers = Registers::start(&testbed, 3).await;
    registers.wait_for_writes(&testbed, 10).await;
    for scenario in ["outbound blocked", "inbound blocked"] {
        let before = testbed.leader().await;
        let others = [(before.0 + 1) % 3, (before.0 + 2) % 3];
        testbed.note(format!("leader {}: {scenario}", before.0 + 1));
        for other in others {
            if scenario == "outbound blocked" {
                testbed.network().cut(before.0, other);
            } else {
                testbed.network().cut(other, before.0);
            }
        }
        let after = testbed.wait_for_new_leader(&others, before).await;
        // The old leader cannot complete a round trip to a quorum, so a successful read could be stale.
        let (started, deadline) = (Instant::now(), Instant::now() + Duration::from_millis(2_500));
        let old = testbed.member(before.0);
        let (read, lease) = tokio::join!(old.get(READ), old.get(LEASE));
        for read in [read, lease] {
            assert_eq!(read.status, 503, "{scenario}: a read must require a quorum: {}", read.body);
        }
        assert!(started.elapsed() < MAX_RESPONSE_TIME, "{:?}", started.elapsed());
        let (write, took) = testbed.create(before.0, &format!("when-{}", scenario.replace(' ', "-"))).await;
        assert!(write.status == 503 && took < MAX_RESPONSE_TIME, "{scenario}: {} after {took:?}", write.status);
        registers.wait_for_writes(&testbed, 10).await;
        // Wait for several election timeouts.
        tokio::time::sleep(deadline.saturating_duration_since(Instant::now())).await;
        testbed.assert_stable_leader(after, 1, scenario).await;
        testbed.network().heal();
        testbed.member(before.0).ready().await;
        testbed.assert_stable_leader(after, 1, "partition healed").await;
    }
    registers.finish(&testbed).await;
}

/// Only the hub can reach a quorum, but it still receives heartbeats from the old leader. That leader must stop sending
/// them, or the hub never starts an election.
#[tokio::test(flavor = "multi_thread")]
async fn star_partition_elects_the_hub() {
    let testbed = Testbed::behind_proxies(5).await;
    let registers = Registers::start(&testbed, 3).await;
    registers.wait_for_writes(&testbed, 10).await;
    let before = testbed.leader().await;
    let hub = (before.0 + 1) % 5;
    testbed.note(format!("star partition with hub {}; the leader is {}", hub + 1, before.0 + 1));
    for member in (0..5).filter(|&member| member != hub) {
        testbed.network().isolate(member, (member + 1..5).filter(|&other| other != hub));
    }
    let after = testbed.wait_for_new_leader(&[hub], before).await;
    assert_eq!(after.0, hub);
    let (response, _) = testbed.create(hub, "through-the-hub").await;
    assert_eq!(response.status, 201, "{}", response.body);
    registers.wait_for_writes(&testbed, 10).await;
    testbed.network().heal();
    let (_, term) = registers.finish(&testbed).await;
    assert!(term <= before.1 + 2 * TERMS_MAX, "from term {} to {term}", before.1);
}

#[tokio::test(flavor = "multi_thread")]
async fn network_latency_does_not_disrupt_the_leader() {
    let testbed = Testbed::behind_proxies(3).await;
    let registers = Registers::start(&testbed, 3).await;
    let before = testbed.leader().await;
    for (from, to) in [(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)] {
        testbed.network().delay(from, to, Duration::from_millis(10 + 5 * from as u64));
    }
    registers.wait_for_writes(&testbed, 20).await;
    testbed.assert_stable_leader(before, 1, "network latency").await;
    testbed.network().heal();
    registers.finish(&testbed).await;
}
