//! A learner that answers heartbeats becomes a voter only if it also applies the log.

use std::sync::mpsc;

use slotkeeper::raft::{GroupChange, GroupError, Join};

use super::*;

const LEARNER: MemberId = 2;

/// A single voter and a learner.
struct Pair {
    leader: Member,
    learner: Member,
    _dirs: [TempDir; 2],
}

impl Pair {
    /// Commits a command of the current version, and then adds a learner with the feature level `level`.
    async fn start(level: u16) -> Self {
        let dirs = [(); 2].map(|()| TempDir::new().unwrap());
        let addresses = free_addresses(2).await;
        let leader = Member::start(config(dirs[0].path(), addresses[0])).await;
        must_submit(&leader.raft, &Command { version: COMMAND_VERSION, ..create("a") }).await;
        let members = (1..).zip(addresses.iter().map(ToString::to_string)).collect();
        let join = Some(Join { group_id: leader.raft.status().group_id, member_id: LEARNER, members });
        let learner = Member::start(MemberConfig { join, level, ..config(dirs[1].path(), addresses[1]) }).await;
        let add = GroupChange::AddLearner { id: LEARNER, address: addresses[1].to_string() };
        leader.raft.change_group(add).await.unwrap();
        Self { leader, learner, _dirs: dirs }
    }

    async fn promote(&self) -> Result<(), GroupError> {
        self.leader.raft.change_group(GroupChange::Promote { id: LEARNER }).await
    }

    /// Waits for a refusal with `reason`, and checks that the group still accepts writes.
    async fn assert_refused(&self, reason: &str) {
        eventually(reason, || async {
            match self.promote().await {
                Err(GroupError::Refused(found)) if found.contains(reason) => Ok(()),
                Err(GroupError::Refused(found)) => Err(found),
                other => panic!("the promotion was not refused: {other:?}"),
            }
        })
        .await;
        assert_eq!(self.leader.raft.status().voters, [1].into());
        must_submit(&self.leader.raft, &create("after")).await;
    }

    async fn stop(self) {
        self.learner.stop().await;
        self.leader.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_of_an_older_version_is_not_promoted() {
    let pair = Pair::start(COMMAND_VERSION - 1).await;
    pair.assert_refused("upgrade it").await;
    pair.stop().await;
}

// The stuck state machine and the tasks that wait for it each block a thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn learner_is_promoted_only_while_its_state_machine_runs() {
    let pair = Pair::start(COMMAND_VERSION).await;
    eventually("the learner has caught up", || async { names(&pair.learner.raft) == ["a"] }).await;
    let (release, released) = mpsc::channel::<()>();
    let (locked, is_locked) = tokio::sync::oneshot::channel();
    let raft = pair.learner.raft.clone();
    std::thread::spawn(move || raft.read(|_| (locked.send(()), released.recv())));
    is_locked.await.unwrap();
    must_submit(&pair.leader.raft, &create("b")).await;
    pair.assert_refused("has applied").await;

    drop(release);
    eventually("the promotion succeeds", || async { pair.promote().await.is_ok() }).await;
    pair.stop().await;
}
