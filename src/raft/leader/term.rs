//! Publishes the term in which this member may act as the leader. The work that only a leader does, such as running
//! rollouts, watches it through `Raft::leading`.
//!
//! During a leadership transfer, the successor can be elected before this member's lease expires. [`start_transfer`]
//! therefore ends the term before it contacts the successor.

use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use slotkeeper_core::domain::MemberId;
use tokio::sync::watch;

use crate::raft::state_machine::Core;
use crate::raft::status::is_leader;
use crate::raft::types::Types;

/// The openraft handle holds this as an extension, a value that is looked up by its type.
#[derive(Clone, Default)]
pub(crate) struct LeaderTerm {
    /// `None` while this member is not the leader, or is handing its leadership over.
    current: watch::Sender<Option<u64>>,
    /// The last term in which a leadership transfer started.
    transferred: Arc<AtomicU64>,
}

impl LeaderTerm {
    /// Publishes the term in which this member leads. Once a leadership transfer has started in that term, publishes
    /// `None` instead, although openraft reports this member as leader until it sees the new one.
    pub(crate) fn publish(&self, term: Option<u64>) {
        self.current.send_if_modified(|current| {
            let term = term.filter(|term| !self.is_transferred(*term));
            // Store the term, and wake the watchers only if it has changed.
            replace(current, term) != term
        });
    }

    pub(crate) fn term(&self) -> Option<u64> {
        *self.current.borrow()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<u64>> {
        self.current.subscribe()
    }

    /// Whether this member has begun to hand over the leadership that it had in `term`.
    pub(crate) fn is_transferred(&self, term: u64) -> bool {
        self.transferred.load(Ordering::Acquire) == term
    }

    fn start_transfer(&self, term: u64) {
        self.transferred.store(term, Ordering::Release);
        self.publish(None);
    }
}

pub(crate) fn current_leader_term(metrics: &RaftMetrics<Types>) -> Option<u64> {
    is_leader(metrics).then_some(metrics.current_term)
}

/// Starts a leadership transfer if this member is the leader.
pub(crate) async fn start_transfer(core: &Core, to: MemberId) -> Result<(), Fatal<Types>> {
    let Some(term) = current_leader_term(&core.metrics().borrow_watched()) else { return Ok(()) };
    let core = core.clone();
    // Run both steps in a separate task. Otherwise, cancelling the caller could make this member step down but never
    // start the transfer.
    let transferred = tokio::spawn(async move {
        core.extension::<LeaderTerm>().start_transfer(term);
        core.trigger().transfer_leader(to).await
    });
    transferred.await.unwrap_or(Err(Fatal::Stopped))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_ends_the_leader_term_immediately() {
        let leader_term = LeaderTerm::default();
        let mut current = leader_term.watch();
        leader_term.publish(Some(3));
        assert_eq!(*current.borrow_and_update(), Some(3));
        leader_term.start_transfer(3);
        assert_eq!(*current.borrow_and_update(), None);
        leader_term.publish(Some(3));
        assert!(
            leader_term.term().is_none() && !current.has_changed().unwrap(),
            "the transferred term must stay ended"
        );
        leader_term.publish(Some(5));
        assert_eq!(*current.borrow_and_update(), Some(5), "elected again");
    }
}
