//! Slow and large snapshot transfers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use slotkeeper::raft::{Config, GroupChange, Join, Raft, Tuning};
use slotkeeper::state::{Change, Command, Op};
use slotkeeper_cluster_nodes::{ImportedCluster, adopt};
use slotkeeper_core::domain::MemberId;
use tempfile::TempDir;

use super::{
    GroupConfig, Member, churn, config, create, eventually, fast_tuning, first_entry, leader_of, must_submit,
    wait_for_same_state,
};
use crate::support::network::Network;
use crate::support::nodes_text;

/// Enough audit records for a snapshot of more than two 1 MiB chunks.
const WRITES: usize = 1_600;

const CAUGHT_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// A command that leaves a 1 KiB audit record.
fn large_command(number: usize) -> Command {
    Command { reason: Some("x".repeat(1024)), ..churn(number) }
}

/// Two members behind proxies, and the configuration of a third.
struct Fixture {
    network: Network,
    dirs: Vec<TempDir>,
    members: Vec<Member>,
    leader: usize,
    joining: Config,
    writes: usize,
}

impl Fixture {
    async fn start(tuning: Tuning) -> Self {
        let network = Network::start(3).await;
        let ports = network.config();
        let address = |port: u16| format!("127.0.0.1:{port}");
        let dirs: Vec<TempDir> = (0..3).map(|_| TempDir::new().unwrap()).collect();
        let first: BTreeMap<MemberId, String> =
            (1..).zip(ports.advertised[..2].iter().map(|&port| address(port))).collect();
        let member_config = |index: usize| Config {
            member_id: Some(index as MemberId + 1),
            tuning: tuning.clone(),
            ..config(dirs[index].path(), address(ports.peers[index]).parse().unwrap())
        };
        let mut members = Vec::new();
        for index in 0..2 {
            members.push(Member::start(Config { initial_members: first.clone(), ..member_config(index) }).await);
        }
        must_submit(&members[0].raft, &create("first")).await;
        let leader = leader_of(&members).await;
        let join = Join { group_id: members[0].raft.status().group_id, member_id: 3, members: first.clone() };
        let joining = Config { join: Some(join), ..member_config(2) };
        let mut fixture = Self { network, dirs, members, leader, joining, writes: 0 };
        while fixture.writes < WRITES {
            fixture.write().await;
        }
        fixture
    }

    fn raft(&self) -> &Raft {
        &self.members[self.leader].raft
    }

    async fn write(&mut self) {
        must_submit(self.raft(), &large_command(self.writes)).await;
        self.writes += 1;
    }

    /// Adds the third member and stalls its snapshot at the second chunk. With `silent`, all traffic to it is cut.
    async fn join(&self, silent: bool) -> Member {
        let second = r#""offset":1048576"#;
        if silent {
            // Either member may be the leader.
            self.network.cut_on(second, vec![2], |_| vec![(0, 2), (1, 2)]);
        } else {
            self.network.stall(second, 2);
        }
        self.add_learner().await
    }

    /// Adds the third member, and waits for the fault that the network has been told to inject.
    async fn add_learner(&self) -> Member {
        let learner = Member::start(self.joining.clone()).await;
        let address = format!("127.0.0.1:{}", self.network.config().advertised[2]);
        self.raft().change_group(GroupChange::AddLearner { id: 3, address }).await.unwrap();
        eventually("the snapshot transfer stalls", || async { self.network.triggered_by().is_some() }).await;
        learner
    }

    /// Checks that all members converge with every write.
    async fn finish(mut self, learner: Member) {
        self.network.heal();
        learner.recovered().await;
        self.members.push(learner);
        wait_for_same_state(&self.members).await;
        let audit = self.raft().audit(0, 10_000).await.unwrap();
        assert_eq!(audit.len(), self.writes + 1, "every write is audited");
        for member in &self.members {
            assert_eq!(member.raft.audit(0, 10_000).await.unwrap(), audit);
        }
        for member in self.members {
            member.stop().await;
        }
    }
}

/// The writes during the transfer exceed the normal retention. If the leader purged them, the learner would need one
/// snapshot after another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_snapshot_transfer_needs_no_second_snapshot() {
    let mut fixture = Fixture::start(Tuning { snapshot_every: 100, entries_kept: 50, ..fast_tuning() }).await;
    fixture.network.record();
    let learner = fixture.join(false).await;
    let sent_at = fixture.raft().status().applied;
    // More than the normal retention, but less than the limit for lagging followers.
    while fixture.raft().status().applied < sent_at + 600 {
        fixture.write().await;
    }
    // The follower retains nothing for the learner, so its purge shows that compaction has run.
    let follower = fixture.dirs[1 - fixture.leader].path().to_owned();
    eventually("the follower's log is short", || async {
        first_entry(&follower).is_some_and(|first| first > sent_at + 1)
    })
    .await;
    assert!(first_entry(fixture.dirs[fixture.leader].path()).unwrap() <= sent_at + 1, "the leader purged too early");
    fixture.network.heal();
    let goal = fixture.raft().status().applied;
    eventually("the learner has caught up", || async { learner.raft.status().applied >= goal }).await;
    let sent = snapshots_sent(&fixture.network);
    assert_eq!(sent.len(), 1, "{sent:?}");
    // Normal retention applies again once the learner has caught up.
    while first_entry(fixture.dirs[fixture.leader].path()).is_none_or(|first| first <= sent_at + 1) {
        fixture.write().await;
        assert!(fixture.writes < WRITES + 2_000, "the leader's log stays long");
    }
    fixture.finish(learner).await;
}

/// The stalled connections never deliver their data, while new connections work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_snapshot_messages_are_repeated_without_a_second_transfer() {
    let mut fixture = Fixture::start(Tuning { snapshot_every: 100, entries_kept: 50, ..fast_tuning() }).await;
    fixture.network.record();
    fixture.network.stall(r#""install":true"#, 2);
    let learner = fixture.add_learner().await;
    fixture.network.stall(r#"{"installed":"#, fixture.leader);
    eventually("the reply stalls", || async { fixture.network.triggered_by().is_some() }).await;
    fixture.network.stall("text that no message contains", 2);
    fixture.write().await;
    let goal = fixture.raft().status().applied;
    eventually("the learner has caught up", || async { learner.raft.status().applied >= goal }).await;
    let recorded = fixture.network.recorded();
    let first_chunks = recorded.iter().filter(|request| {
        let header = String::from_utf8_lossy(request.body().split(|&byte| byte == b'\n').next().unwrap());
        request.route == "snapshot" && header.contains(r#""offset":0,"#) && request.body().len() > 1 << 20
    });
    assert_eq!(first_chunks.count(), 1);
    fixture.finish(learner).await;
}

/// Checksums of the snapshots sent to the third member.
fn snapshots_sent(network: &Network) -> BTreeSet<String> {
    let recorded = network.recorded();
    let chunks = recorded.iter().filter(|request| request.to == 2 && request.route == "snapshot");
    let headers = chunks.map(|request| {
        let header = request.body().split(|&byte| byte == b'\n').next().unwrap();
        serde_json::from_slice::<serde_json::Value>(header).unwrap()
    });
    headers.filter(|header| header["offset"] != 0).map(|header| header["sha256"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_during_snapshot_transfer_blocks_no_learner_or_write() {
    let mut fixture = Fixture::start(Tuning { snapshot_every: 150, entries_kept: 20, ..fast_tuning() }).await;
    let learner = fixture.join(true).await;
    let sent_at = fixture.raft().status().applied;
    // Retention for the learner is bounded.
    while first_entry(fixture.dirs[fixture.leader].path()).is_none_or(|first| first <= sent_at + 1) {
        fixture.write().await;
        assert!(fixture.writes < WRITES + 2_000, "nothing is purged");
    }
    assert_eq!(learner.raft.status().applied, 0, "the learner has nothing yet");

    // Continue writing over a slow network.
    fixture.network.heal();
    for from in [0, 1] {
        fixture.network.delay(from, 2, Duration::from_millis(10));
    }
    let goal = fixture.raft().status().applied;
    let deadline = Instant::now() + CAUGHT_UP_TIMEOUT;
    while learner.raft.status().applied <= goal {
        fixture.write().await;
        tokio::time::sleep(Duration::from_millis(15)).await;
        assert!(Instant::now() < deadline, "the learner does not catch up");
    }
    fixture.finish(learner).await;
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
    let op = Op::Change { cluster: "large".parse().unwrap(), changes, plan: None };
    let index = must_submit(&members[0].raft, &Command { op, ..create("large") }).await.index;
    let is_purged = |config: &Config| first_entry(&config.data_dir).is_some_and(|first| first > index);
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
