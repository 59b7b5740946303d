//! Groups with a single voter, on a simulated clock.

use std::fs;
use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use futures::future::BoxFuture;
use slotkeeper::controller::{Caller, Controller, Op, Removal};
use slotkeeper::raft::{
    Disk, FatalHook, GroupChange, LEADER_SILENCE_MAX_MS, Lane, MemberConfig, PeerTransport, Raft, TransportError,
    Tuning,
};
use slotkeeper::state::{Command, MemberChange};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{churn, create, eventually, first_entry, must_submit};

struct Disconnected;

impl PeerTransport for Disconnected {
    fn send(
        &self,
        _: Lane,
        _: Request<reqwest::Body>,
    ) -> BoxFuture<'_, Result<Response<reqwest::Body>, TransportError>> {
        Box::pin(ready(Err(TransportError::Connect("connection refused".to_owned()))))
    }
}

async fn start(dir: &TempDir, tuning: Tuning) -> Raft {
    let on_fatal = FatalHook::new(|reason| panic!("fatal: {reason}"));
    let config = MemberConfig { on_fatal, tuning, ..MemberConfig::new(Path::new("unused"), "m1:7000") };
    let disk = Disk::new(dir.path().to_owned(), 1);
    Raft::open_simulated(config, disk, Arc::new(Disconnected)).await.unwrap().0
}

async fn start_with_unreachable_learner(dir: &TempDir) -> Raft {
    let raft = start(dir, Tuning::default()).await;
    must_submit(&raft, &create("before")).await;
    raft.change_group(GroupChange::AddLearner { id: 2, address: "m2:7000".to_owned() }).await.unwrap();
    // Wait until a leader that needed other votes would have lost its quorum.
    sleep(Duration::from_millis(2 * LEADER_SILENCE_MAX_MS)).await;
    raft
}

#[tokio::test(start_paused = true)]
async fn unreachable_learner_does_not_block_the_only_voter() {
    let dir = TempDir::new().unwrap();
    let raft = start_with_unreachable_learner(&dir).await;
    let status = raft.status();
    assert_eq!((status.leader, status.stale_ms, status.members.len()), (Some(1), Some(0), 2));
    raft.submit(create("after")).await.unwrap().applied.outcome.unwrap();

    let controller = Controller::new(raft.clone());
    let removed = controller.member_admin().remove(&Caller::system("test"), 2, false).await.unwrap();
    assert_eq!((removed, raft.status().members), (Removal::Done, vec![(1, "m1:7000".to_owned())]));
    raft.shutdown().await;
}

/// The member that handled the request crashed after recording the removal.
#[tokio::test(start_paused = true)]
async fn leader_completes_an_interrupted_removal() {
    let dir = TempDir::new().unwrap();
    let raft = start_with_unreachable_learner(&dir).await;
    let controller = Controller::new(raft.clone());
    let change = MemberChange::Remove { member: 2, forced: false };
    controller.submit(&Caller::system("test"), Op::Member { change }).await.unwrap();
    let (_stop, stopping) = watch::channel(false);
    let _background = controller.spawn_background(stopping);
    eventually("the learner is removed", || async { raft.status().members.len() == 1 }).await;
    raft.shutdown().await;
}

fn corrupt_latest_snapshot(dir: &Path) {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let newest = files.filter(|path| path.extension().is_some_and(|end| end == "jsonl")).max().unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(newest, bytes).unwrap();
}

#[tokio::test(start_paused = true)]
async fn retained_log_allows_recovery_from_the_previous_snapshot() {
    let dir = TempDir::new().unwrap();
    // Fewer entries than lie between two snapshots.
    let tuning = Tuning { entries_kept: 5, ..Tuning::default() };
    let raft = start(&dir, tuning.clone()).await;
    for _ in 0..3 {
        for number in 0..40 {
            must_submit(&raft, &churn(number)).await;
        }
        raft.take_snapshot().await.unwrap();
        // Let compaction run.
        sleep(Duration::from_secs(1)).await;
    }
    must_submit(&raft, &create("last")).await;
    assert!(first_entry(dir.path()).unwrap() > 40, "something is purged");
    let (_, hash) = raft.state_hash();
    raft.shutdown().await;

    corrupt_latest_snapshot(dir.path());
    let raft = start(&dir, tuning).await;
    raft.linearize().await.unwrap();
    assert_eq!(raft.state_hash().1, hash);
    assert_eq!(raft.audit(0, 1000).await.unwrap().len(), 121);
    raft.shutdown().await;
}

/// A plan can take hundreds of kilobytes, so 10,000 entries could exhaust memory.
#[tokio::test(start_paused = true)]
async fn large_entries_trigger_compaction_by_size() {
    let dir = TempDir::new().unwrap();
    let raft = start(&dir, Tuning { log_bytes: 64 << 10, ..Tuning::default() }).await;
    for number in 0..600 {
        must_submit(&raft, &Command { reason: Some("x".repeat(1000)), ..churn(number) }).await;
        // Let the compaction task keep up.
        sleep(Duration::from_millis(10)).await;
    }
    // 64 KiB is about 50 entries. Allow for the retained tail, newer entries and one polling interval.
    let first = first_entry(dir.path()).unwrap();
    assert!(first > 400, "{first} is the first of 600");
    raft.shutdown().await;
}
