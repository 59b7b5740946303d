//! Concurrent writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper::raft::RaftError;
use slotkeeper::state::{Command, Op};
use tempfile::TempDir;
use tokio::time::timeout;

use super::{Member, config, create, free_addresses, must_submit, names};

const CONCURRENCY: usize = 120;
const DEADLINE: Duration = Duration::from_secs(30);

/// Creates a cluster, or deletes one that does not exist.
fn command(number: usize) -> Command {
    let name = format!("c-{number}");
    let created = create(&name);
    if number.is_multiple_of(3) {
        let Op::CreateCluster { name, .. } = created.op.clone() else { unreachable!("it creates") };
        return Command { op: Op::DeleteCluster { name, if_match: None }, ..created };
    }
    created
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_each_get_their_own_result() {
    let dir = TempDir::new().unwrap();
    let member = Member::start(config(dir.path(), free_addresses(1).await[0])).await;
    must_submit(&member.raft, &create("first")).await;
    let mut indices = BTreeSet::new();
    for round in 0..2 {
        let submitted = (0..CONCURRENCY).map(|number| {
            let raft = member.raft.clone();
            tokio::spawn(async move { (number, raft.submit(command(number)).await.unwrap()) })
        });
        for response in submitted.collect::<Vec<_>>() {
            let (number, committed) = timeout(DEADLINE, response).await.expect("write timed out").unwrap();
            assert!(indices.insert(committed.index), "duplicate index {}", committed.index);
            // In the second round the clusters already exist. Deletes always fail.
            let succeeds = round == 0 && !number.is_multiple_of(3);
            assert_eq!(committed.applied.outcome.is_ok(), succeeds, "{number}: {:?}", committed.applied.outcome);
        }
    }
    assert_eq!(names(&member.raft).len(), 1 + CONCURRENCY - CONCURRENCY.div_ceil(3));
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_writes_do_not_block_others() {
    let dir = TempDir::new().unwrap();
    let member = Member::start(config(dir.path(), free_addresses(1).await[0])).await;
    must_submit(&member.raft, &create("first")).await;
    let raft = Arc::new(member.raft.clone());
    for wait_us in [0, 50, 200, 1000, 3000] {
        let submitted: Vec<_> = (0..CONCURRENCY)
            .map(|number| {
                let raft = Arc::clone(&raft);
                tokio::spawn(async move { raft.submit(command(3 * number)).await.map(drop) })
            })
            .collect();
        tokio::time::sleep(Duration::from_micros(wait_us)).await;
        // Cancel every other write, including the first.
        submitted.iter().step_by(2).for_each(tokio::task::JoinHandle::abort);
        let mut completed = 0;
        for (number, response) in submitted.into_iter().enumerate() {
            let response = timeout(DEADLINE, response).await.expect("write timed out");
            completed += usize::from(matches!(response, Ok(Ok(()))));
            match response {
                // A disk stall can exceed the request timeout.
                Ok(response) => assert!(matches!(response, Ok(()) | Err(RaftError::Timeout)), "{response:?}"),
                Err(error) => assert!(error.is_cancelled() && number.is_multiple_of(2), "{error}"),
            }
        }
        assert!(completed >= CONCURRENCY / 4, "only {completed} writes completed");
        must_submit(&raft, &command(0)).await;
    }
    member.stop().await;
}
