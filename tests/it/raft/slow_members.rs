//! Slow disks, slow followers and leader crashes, on a simulated clock and network.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper::controller::{Caller, Controller};
use slotkeeper::raft::{GroupChange, Raft, RaftError, Tuning};
use tokio::time::{Instant, sleep};

use super::simulated::{Group, Member, data_dir, member_config};
use super::{churn, create, eventually, first_entry, must_submit};

/// An election takes about five syncs, and votes are sometimes split.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Twenty times the normal retention, plus the writes during one request to the slow follower.
const LOG_MAX: u64 = 6_000;

/// Measures the time from losing the leader to the next acknowledged write. Returns `None` on timeout.
async fn failover_time(count: u64, seed: u64, sync_ms: u64, tuning: Tuning) -> Option<Duration> {
    let group = Group::start(count, seed, tuning).await;
    let leader = group.leading().expect("the group has a leader");
    group.set_sync_ms(sync_ms);
    // Vary the phase relative to heartbeats.
    sleep(Duration::from_millis(37 * seed)).await;
    group.network.disconnect(leader);
    let started = Instant::now();
    let elapsed = loop {
        if started.elapsed() > FAILOVER_TIMEOUT {
            break None;
        }
        match group.leading() {
            // Submit directly to the leader to exclude forwarding retries.
            Some(next) => match next.raft.submit(create("after")).await {
                Ok(_) => break Some(started.elapsed()),
                Err(RaftError::NoLeader | RaftError::Timeout) => {}
                Err(error) => panic!("{error}"),
            },
            None => sleep(Duration::from_millis(5)).await,
        }
    };
    let terms: Vec<u64> = group.members.iter().map(|member| member.raft.status().term).collect();
    println!("{count} members, {sync_ms} ms, seed {seed}: {elapsed:?}, terms {terms:?}");
    group.set_sync_ms(0);
    group.stop().await;
    elapsed
}

async fn failover_times(count: u64, seeds: u64, sync_ms: u64, tuning: &Tuning) -> Vec<Duration> {
    let mut all = Vec::new();
    for seed in 0..seeds {
        let elapsed = failover_time(count, seed, sync_ms, tuning.clone()).await;
        all.push(elapsed.unwrap_or_else(|| panic!("no successor among {count}, syncs of {sync_ms} ms, seed {seed}")));
    }
    all.sort();
    println!("{count} members, {sync_ms} ms: median {:?}, longest {:?}", all[all.len() / 2], all.last());
    all
}

/// Syncing a vote takes longer than the election timeout, and equally slow disks make split votes likely.
#[tokio::test(start_paused = true)]
async fn failover_succeeds_with_syncs_slower_than_election_timeout() {
    for sync_ms in [300, 400, 700, 1_000] {
        failover_times(3, 4, sync_ms, &Tuning::default()).await;
        failover_times(5, 2, sync_ms, &Tuning::default()).await;
    }
}

/// The election backoff must not slow down failover on fast disks.
#[tokio::test(start_paused = true)]
async fn failover_on_fast_disks_follows_lease_expiry() {
    for count in [3, 5] {
        let elapsed = failover_times(count, 9, 1, &Tuning::default()).await;
        // The lease of 600 ms, the shortest of several draws between 300 and 600 ms, and a few messages.
        assert!(elapsed[elapsed.len() / 2] < Duration::from_millis(1_200), "{elapsed:?}");
        let elapsed = failover_times(count, 9, 1, &Tuning::fast_lan()).await;
        assert!(elapsed[elapsed.len() / 2] <= Duration::from_millis(600), "{elapsed:?}");
    }
}

/// The group is idle between the writes, so only heartbeats renew the leader's lease.
#[tokio::test(start_paused = true)]
async fn round_trips_longer_than_the_heartbeat_interval_cause_no_election() {
    for round_trip_ms in [50, 80, 120, 200] {
        let group = Group::start(3, round_trip_ms, Tuning::default()).await;
        let leader = group.leading().unwrap();
        let term = leader.raft.status().term;
        group.network.delay_responses(Duration::from_millis(round_trip_ms));
        for number in 0..4 {
            sleep(Duration::from_secs(5)).await;
            assert_eq!(leader.raft.status().term, term, "{round_trip_ms} ms");
            must_write(&leader.raft, number).await;
        }
        group.stop().await;
    }
}

/// Replication to the follower never fails, so openraft alone would retain its entries forever.
#[tokio::test(start_paused = true)]
async fn slow_follower_does_not_block_log_purge() {
    let tuning = Tuning { snapshot_every: 100, entries_kept: 50, ..Tuning::default() };
    let group = Group::start(3, 1, tuning).await;
    let leader = group.leading().unwrap();
    let slow = group.follower();
    // Below the append timeout.
    group.network.delay_replication(slow, Duration::from_millis(1_500));
    let applied = |member: &Member| member.raft.status().applied;
    let mut writes = 0;
    // The follower falls behind again after each snapshot.
    while group.network.installed.load(Ordering::Relaxed) < 2 {
        for _ in 0..25 {
            join_all((writes..writes + 4).map(|number| must_write(&leader.raft, number))).await;
            writes += 4;
        }
        let log = applied(leader) - first_entry(leader.dir.path()).unwrap_or_default();
        assert!(log < LOG_MAX, "the log has {log} entries; the follower applied {} of {writes}", applied(slow));
    }
    assert_eq!(group.leading().unwrap().address, leader.address);
    group.network.heal();
    group.wait_for_same_state().await;
    group.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_leader_replicates_after_failover() {
    let group = Group::start(3, 1, Tuning::default()).await;
    let leader = group.leading().unwrap();
    group.network.disconnect(leader);
    let next = loop {
        match group.leading() {
            Some(next) => break next,
            None => sleep(Duration::from_millis(5)).await,
        }
    };
    for number in 0..20 {
        must_write(&next.raft, number).await;
    }
    group.stop().await;
}

/// The target receives entries more slowly than the election timeout, so an early transfer would elect another voter.
#[tokio::test(start_paused = true)]
async fn transfer_waits_for_a_lagging_target() {
    for seed in 0..6 {
        let group = Group::start(3, seed, Tuning::default()).await;
        let leader = group.leading().unwrap();
        let next = group.follower();
        group.network.delay_replication(next, Duration::from_secs(1));
        must_write(&leader.raft, 0).await;
        let term = leader.raft.status().term;
        leader.raft.change_group(GroupChange::Transfer { to: next.raft.status().id, or_another: false }).await.unwrap();
        // An intermediate leader would have used an extra term.
        let led = group.leading().map(|member| (&member.address, member.raft.status().term));
        assert_eq!(led, Some((&next.address, term + 1)), "seed {seed}");
        group.stop().await;
    }
}

/// If the leader crashes before syncing the removal, it needs the removed member's vote after the restart.
#[tokio::test(start_paused = true)]
async fn member_is_notified_only_after_its_removal_commits() {
    for seed in 0..4 {
        let group = Group::start(2, seed, Tuning::default()).await;
        let leader = group.leading().unwrap();
        let other = group.follower();
        // Widen the gap between the joint and the final membership entry.
        group.network.delay_replication(other, Duration::from_millis(300));
        let (controller, id) = (Controller::new(leader.raft.clone()), other.raft.status().id);
        let removing =
            tokio::spawn(async move { controller.member_admin().remove(&Caller::system("test"), id, false).await });
        eventually("there are two sets of voters", || async { leader.raft.voter_sets().len() == 2 }).await;
        sleep(Duration::from_millis(50)).await;
        leader.disk.set_sync_ms(60_000..=60_000);
        eventually("the leader is the only voter", || async { leader.raft.voter_sets().len() == 1 }).await;
        // Handshakes run every two seconds.
        sleep(Duration::from_secs(5)).await;
        assert_eq!(*other.raft.removed().borrow(), None, "seed {seed}");
        assert!(!removing.is_finished(), "seed {seed}: removal finished before it was durable");
        removing.abort();

        let image = data_dir();
        for file in std::fs::read_dir(leader.dir.path()).unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), image.path().join(file.file_name())).unwrap();
        }
        group.network.heal();
        let config = member_config(leader.raft.status().id, 2, Tuning::default());
        let restarted = Member::start(&group.network, config, image, seed + 100).await;
        must_submit(&restarted.raft, &create("after")).await;
        eventually("the member learns of its removal", || async { other.raft.removed().borrow().is_some() }).await;
        restarted.raft.shutdown().await;
        group.set_sync_ms(0);
        group.stop().await;
    }
}

async fn must_write(raft: &Raft, number: usize) {
    raft.submit(churn(number)).await.expect("the fast members form a quorum");
}
