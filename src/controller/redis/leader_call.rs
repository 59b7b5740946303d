//! Answers the queries of other members about what the Raft leader has observed.
//!
//! Only the leader polls the Redis nodes, and it keeps the results in memory instead of replicating them. A member that
//! needs them sends a *leader call*: a string that goes to the leader without entering the Raft log. [`respond`] tells
//! three kinds of query apart by their form:
//!
//! | Query | Response |
//! |---|---|
//! | The word [`DRIFT_CALL`] | For each cluster, the number of differences between its nodes and its topology |
//! | A `shared_queries::Subject` as JSON | A fresh report of those differences, or the statistics of the slots |
//! | A `status::StatusQuery` as JSON | The statuses of nodes, or the history of their load |

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::{poll, status};
use crate::controller::Controller;
use crate::controller::events::DRIFT_CALL;
use crate::raft::LeaderCallFn;

/// Registers the handler for queries. It runs on the current runtime, to keep work off the Raft thread.
pub(in crate::controller) fn register_leader_handler(controller: &Controller) {
    // A weak reference avoids a cycle, since the controller owns the group.
    let inner = Arc::downgrade(&controller.inner);
    let runtime = Handle::current();
    let handler: LeaderCallFn = Arc::new(move |text: String| {
        let inner = inner.clone();
        let runtime = runtime.clone();
        Box::pin(async move {
            let controller = Controller { inner: inner.upgrade()? };
            // The `JoinSet` cancels the task if the caller is dropped.
            let mut task = JoinSet::new();
            task.spawn_on(async move { respond(&controller, &text).await }, &runtime);
            task.join_next().await?.ok()?
        })
    });
    controller.group().set_leader_call_handler(handler);
}

/// Returns the JSON response to a query, or `None` if this member is not the leader or does not know the query.
async fn respond(controller: &Controller, text: &str) -> Option<String> {
    let is_leader = controller.leading().borrow().is_some();
    if !is_leader {
        return None;
    }
    if text == DRIFT_CALL {
        return serde_json::to_string(&poll::drift_counts(controller)).ok();
    }
    if let Ok(subject) = serde_json::from_str(text) {
        return Some(controller.observer().take_reading(&subject).await);
    }
    let query = serde_json::from_str(text).ok()?;
    status::respond(controller, &query)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::thread::{self, ThreadId};
    use std::time::Duration;

    use futures::future::BoxFuture;
    use slotkeeper_core::domain::{DriverKind, Role, Topology};
    use slotkeeper_driver::{Driver, DriverError, Job, NodeAdmin};

    use super::*;
    use crate::controller::{Caller, Group as _, InMemoryGroup};
    use crate::state::fixture::{actor, create};

    /// Records the threads that call `Driver::nodes`.
    #[derive(Default)]
    struct ThreadRecorder(Mutex<Vec<ThreadId>>);

    impl Driver for ThreadRecorder {
        fn kind(&self) -> DriverKind {
            DriverKind::Manual
        }

        fn execute<'a>(&'a self, _: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
            unreachable!("nothing is moved")
        }

        fn nodes(&self) -> Option<&dyn NodeAdmin> {
            self.0.lock().unwrap().push(thread::current().id());
            None
        }

        fn verify<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
            unreachable!("nothing is moved")
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn leader_call_does_not_run_on_the_raft_thread() {
        let (group, recorder) = (InMemoryGroup::new(), Arc::new(ThreadRecorder::default()));
        let controller = Controller::new(group.clone());
        let by = actor("root", Role::Admin);
        let caller = Caller { actor: by, reason: None, idempotency: None, precondition: None };
        controller.submit(&caller, create("main", DriverKind::Manual)).await.unwrap();
        controller.nodes().set_drivers([(DriverKind::Manual, Arc::clone(&recorder) as Arc<dyn Driver>)].into());
        let raft = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let response = runtime.block_on(group.call_leader(DRIFT_CALL.to_owned(), Duration::from_secs(90))).unwrap();
            (thread::current().id(), response)
        });
        let (raft_thread, response) = tokio::task::spawn_blocking(|| raft.join().unwrap()).await.unwrap();
        assert_eq!(response, r#"{"main":{}}"#);
        let recorder = recorder.0.lock().unwrap();
        assert!(!recorder.is_empty() && !recorder.contains(&raft_thread), "{recorder:?}, {raft_thread:?}");
    }
}
