//! Slow and large snapshot transfers.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper::raft::{GroupChange, Join, MemberConfig, Tuning};
use slotkeeper::state::{Change, Command, Op};
use slotkeeper_cluster_nodes::{ImportedCluster, adopt};
use tokio::time::{Instant, sleep};

use super::simulated::{Group, Member, data_dir, member_config};
use super::{DEADLINE, GroupConfig, churn, create, eventually, first_entry, must_submit, wait_for_same_state};
use crate::support::nodes_text;

/// Enough large audit records for a snapshot of more than two 1 MiB chunks.
const LARGE_WRITES: usize = 360;
/// The leader retains at most 200 entries for a lagging follower, so it must purge before this many writes.
const WRITES_MAX: usize = LARGE_WRITES + 400;
const SECOND_CHUNK: &str = r#""offset":1048576"#;

/// Two simulated voters, and a learner that needs a snapshot.
struct Fixture {
    group: Group,
    learner: Member,
    writes: usize,
}

impl Fixture {
    /// Returns once the transfer has stalled at the message that contains `text`.
    async fn stall_at(text: &'static str) -> Self {
        let tuning = Tuning { snapshot_every: 20, entries_kept: 10, ..Tuning::default() };
        let group = Group::start(2, 1, tuning.clone()).await;
        let leader = &group.leading().unwrap().raft;
        for number in 0..LARGE_WRITES {
            // JSON needs six bytes for a control character, so the longest valid reason takes 6 KiB.
            must_submit(leader, &Command { reason: Some("\u{1}".repeat(1024)), ..churn(number) }).await;
        }
        let mut config = member_config(3, 2, tuning);
        let members = std::mem::take(&mut config.initial_members);
        config.join = Some(Join { group_id: leader.status().group_id, member_id: 3, members });
        let learner = Member::start(&group.network, config, data_dir(), 1).await;
        group.network.stall_next(text);
        leader.change_group(GroupChange::AddLearner { id: 3, address: learner.address.clone() }).await.unwrap();
        group.network.wait_for_stall().await;
        Self { group, learner, writes: LARGE_WRITES }
    }

    fn leader(&self) -> &Member {
        self.group.leading().unwrap()
    }

    async fn write(&mut self) {
        must_submit(&self.leader().raft, &churn(self.writes)).await;
        self.writes += 1;
    }

    async fn write_until_leader_purges(&mut self, index: u64) {
        while !has_purged(self.leader(), index) {
            self.write().await;
            assert!(self.writes < WRITES_MAX, "the leader keeps entry {index}");
        }
    }

    async fn wait_for_learner(&self) {
        let goal = applied(self.leader());
        eventually("the learner has caught up", || async { applied(&self.learner) >= goal }).await;
    }

    /// Checks that all members converge with every write.
    async fn finish(self) {
        let Self { mut group, learner, writes } = self;
        group.network.heal();
        eventually("the learner has recovered", || async { learner.raft.status().recovered }).await;
        group.members.push(learner);
        group.wait_for_same_state().await;
        let audit = group.members[0].raft.audit(0, 10_000).await.unwrap();
        assert_eq!(audit.len(), writes + 1, "every write is audited");
        for member in &group.members[1..] {
            assert_eq!(member.raft.audit(0, 10_000).await.unwrap(), audit);
        }
        group.stop().await;
    }
}

fn applied(member: &Member) -> u64 {
    member.raft.status().applied
}

fn has_purged(member: &Member, index: u64) -> bool {
    first_entry(member.dir.path()).is_some_and(|first| first > index)
}

/// The writes during the transfer exceed the normal retention. If the leader purged them, the learner would need one
/// snapshot after another.
#[tokio::test(start_paused = true)]
async fn slow_snapshot_transfer_needs_no_second_snapshot() {
    let mut fixture = Fixture::stall_at(SECOND_CHUNK).await;
    let needed = applied(fixture.leader()) + 1;
    // More than the normal retention, but less than the limit for lagging followers.
    for _ in 0..120 {
        fixture.write().await;
    }
    // The follower retains nothing for the learner, so its purge shows that compaction has run.
    eventually("the follower's log is short", || async { has_purged(fixture.group.follower(), needed) }).await;
    assert!(!has_purged(fixture.leader(), needed), "the leader purged too early");
    fixture.group.network.heal();
    fixture.wait_for_learner().await;
    let chunks = fixture.group.network.chunks.lock().unwrap().clone();
    let snapshots: BTreeSet<_> = chunks.iter().map(|chunk| &chunk.sha256).collect();
    assert_eq!(snapshots.len(), 1, "{chunks:?}");
    // Normal retention applies again once the learner has caught up.
    fixture.write_until_leader_purges(needed).await;
    fixture.finish().await;
}

/// The request to install the snapshot is lost, and then the reply to its repetition.
#[tokio::test(start_paused = true)]
async fn lost_snapshot_messages_are_repeated_without_a_second_transfer() {
    let mut fixture = Fixture::stall_at(r#""install":true"#).await;
    fixture.group.network.stall_next(r#"{"installed":"#);
    fixture.group.network.wait_for_stall().await;
    fixture.write().await;
    fixture.wait_for_learner().await;
    let offsets: Vec<_> = fixture.group.network.chunks.lock().unwrap().iter().map(|chunk| chunk.offset).collect();
    assert_eq!(offsets, [0, 1 << 20, 2 << 20]);
    fixture.finish().await;
}

#[tokio::test(start_paused = true)]
async fn purge_during_snapshot_transfer_blocks_no_learner_or_write() {
    let mut fixture = Fixture::stall_at(SECOND_CHUNK).await;
    fixture.group.network.disconnect(&fixture.learner);
    // Retention for the learner is bounded.
    fixture.write_until_leader_purges(applied(fixture.leader()) + 1).await;
    assert_eq!(applied(&fixture.learner), 0, "the learner has nothing yet");

    // Continue writing over a slow network.
    fixture.group.network.heal();
    fixture.group.network.delay_replication(&fixture.learner, Duration::from_millis(10));
    let goal = applied(fixture.leader());
    let deadline = Instant::now() + DEADLINE;
    while applied(&fixture.learner) <= goal {
        fixture.write().await;
        sleep(Duration::from_millis(15)).await;
        assert!(Instant::now() < deadline, "the learner does not catch up");
    }
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_of_4096_shards_is_transferred_in_a_snapshot() {
    let group = GroupConfig::new(Tuning { snapshot_every: 10, entries_kept: 2, ..Tuning::default() }).await;
    let mut members = group.start_all().await;
    must_submit(&members[0].raft, &create("large")).await;
    wait_for_same_state(&members).await;
    members.pop().unwrap().stop().await;

    let ImportedCluster { nodes, shards, table, .. } = adopt(nodes_text::generate(4096).as_bytes(), None).unwrap();
    let changes = vec![Change::Import { nodes, shards, table, replaces: None }];
    let op = Op::Change { cluster: "large".parse().unwrap(), changes };
    let index = must_submit(&members[0].raft, &Command { op, ..create("large") }).await.index;
    let is_purged = |config: &MemberConfig| first_entry(&config.data_dir).is_some_and(|first| first > index);
    eventually("the import is purged from both logs", || async {
        must_submit(&members[0].raft, &create("large")).await;
        group.configs[..2].iter().all(is_purged)
    })
    .await;

    members.push(group.start(2).await);
    members[2].recovered().await;
    wait_for_same_state(&members).await;
    assert_eq!(members[2].raft.read(|state| state.clusters.values().next().unwrap().nodes.len()), 8192);
    for member in members {
        member.stop().await;
    }
}
