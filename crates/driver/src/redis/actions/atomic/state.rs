//! What an atomic migration remembers between its polls of the servers. A *task* is the servers' job of transferring
//! the slots.

use slotkeeper_core::domain::{Node, NodeId, SlotSet, TopologyShard};
use tokio::time::Instant;

use super::busy_shards::ShardPermit;
use crate::Reason;
use crate::redis::actions::transfer_size::TransferSizer;
use crate::redis::protocol::atomic::{Dialect, Failures, Next};

/// The state of one attempt. Its fields are grouped by the module that mainly uses them.
pub(super) struct PollState {
    // `observe`
    /// The primary of the source shard at the last poll.
    pub(super) last_source: NodeId,
    /// The primary of the target shard at the last poll.
    pub(super) last_target: NodeId,
    /// The one of these two that runs and lists the tasks.
    pub(super) task_runner: Node,

    // `advance`
    /// The step that the last poll has selected.
    pub(super) step: Option<Step>,
    /// How many tasks have failed during this attempt, and the last error.
    pub(super) failures: Failures,
    /// Why the driver has cancelled a failing task. It is reported once that task has ended.
    pub(super) cancelled_for: Option<String>,
    /// Since when the source has missed that the target owns slots. The time restarts when their link is renewed.
    pub(super) claim_missed_since: Option<Instant>,

    // `start`
    /// Whether the target is known to hold no keys that an import would delete.
    pub(super) target_is_empty: bool,
    pub(super) rate: RateCharge,
    /// Keeps other actions from starting a task on the reserved shards.
    pub(super) permit: Option<ShardPermit>,
    /// Checks that the slots fit into the target's memory.
    pub(super) sizer: TransferSizer,
    /// Why the target could not take a transfer at the last check: its replicas lag, or it is out of memory.
    pub(super) target_obstacle: Option<Reason>,
    /// Since when `target_obstacle` has been set without interruption.
    pub(super) target_obstacle_since: Option<Instant>,
    /// The number of consecutive rejected start commands.
    pub(super) rejected_starts: u64,
    /// Why the last attempt to start a task was rejected or postponed. Empty if it was not.
    pub(super) start_obstacle: String,
    /// When the attempt began to wait for a task that it did not start, or that it has given up.
    pub(super) other_task_since: Option<Instant>,

    // `watch`
    /// When the running task is cancelled, because the move must stop.
    pub(super) cancel_at: Option<Instant>,
    pub(super) replicas_checked_at: Instant,
    /// Whether the attempt has cancelled a task because it stalled.
    pub(super) has_cancelled_stall: bool,

    // `fork`
    /// What the source's child process was doing when it was last read.
    pub(super) child: Option<Child>,
    /// When the source was last seen with another child process, such as a `BGSAVE`, which keeps it from forking for
    /// the task. That time does not count as a stall.
    pub(super) fork_blocked_at: Option<Instant>,

    // `progress`
    /// The number of slots that had not fully moved at the last poll.
    pub(super) pending_count: usize,
    /// When a slot last moved or data was last sent. Reports of a wait count from this time.
    pub(super) last_progress: Instant,
    /// What the target has received from other servers. It is measured only during a long transfer.
    pub(super) received: Option<Received>,
}

/// A step, and since when each poll has selected it.
pub(super) struct Step {
    pub(super) next: Next,
    pub(super) since: Instant,
}

/// What the attempt has charged to the plan's byte rate.
#[derive(Default)]
pub(super) struct RateCharge {
    /// When the rate allows the next task to start.
    pub(super) start_at: Option<Instant>,
    /// The bytes that the rate limiter has reserved from `start_at` on.
    pub(super) reserved_bytes: u64,
    /// Whether the current task's bytes were charged.
    pub(super) is_charged: bool,
}

/// A reading of the target's byte counter.
#[derive(Clone, Copy)]
pub(super) struct Received {
    pub(super) bytes: u64,
    pub(super) changed_at: Instant,
}

/// The child process of a Valkey source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Child {
    /// The source has no child process.
    Absent,
    /// The child saves, rewrites the AOF or sends a snapshot.
    Working,
    /// The child was forked for an export that has failed, and has not exited. The server cannot fork another.
    Orphaned,
}

impl PollState {
    pub(super) fn new(dialect: Dialect, from: &TopologyShard, to: &TopologyShard, slots: &SlotSet) -> Self {
        let task_runner = if dialect == Dialect::Valkey { &from.primary } else { &to.primary };
        Self {
            last_source: from.primary.id.clone(),
            last_target: to.primary.id.clone(),
            task_runner: task_runner.clone(),
            step: None,
            failures: Failures::default(),
            cancelled_for: None,
            claim_missed_since: None,
            target_is_empty: false,
            rate: RateCharge::default(),
            permit: None,
            sizer: TransferSizer::default(),
            target_obstacle: None,
            target_obstacle_since: None,
            rejected_starts: 0,
            start_obstacle: String::new(),
            other_task_since: None,
            cancel_at: None,
            replicas_checked_at: Instant::now(),
            has_cancelled_stall: false,
            child: None,
            fork_blocked_at: None,
            pending_count: slots.len(),
            last_progress: Instant::now(),
            received: None,
        }
    }

    /// Records that this poll has selected `next`. Returns since when every poll has.
    pub(super) fn record_step(&mut self, next: &Next) -> Instant {
        let since = match &self.step {
            Some(step) if step.next == *next => step.since,
            _ => Instant::now(),
        };
        self.step = Some(Step { next: next.clone(), since });
        since
    }
}
