//! The steps that the scheduler can ask the runner to perform.

use slotkeeper_core::domain::{ActionId, Cause, Checkpoint, DataLossReport, Migrated, ShardId, SlotSet, TargetMemory};

/// What the runner should do next.
///
/// The scheduler never returns `BeginMerged`, `AddCheckpoints`, `SetTargetMemory` or `SetMigrated`. The runner creates
/// those itself, from what it reads on the servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunnerStep {
    /// Call the driver for these actions.
    Execute(Vec<ActionId>),
    /// Commit the intent to execute these actions.
    Begin(Vec<ActionId>),
    /// Commit the intent to execute these moves in one driver call. Later steps identify the whole group by the ID of
    /// its first move.
    BeginMerged(Vec<ActionId>),
    /// Commit that these actions succeeded.
    Finish(Vec<ActionId>),
    /// Commit that this move has stopped, and has left these slots with their owner.
    Stop(ActionId, SlotSet),
    /// Commit that this action failed.
    Fail(ActionId, Cause),
    /// Block the rollout. During an abort or a rollback, this records the cause but does not change the rollout's
    /// state.
    Block(Cause),
    /// Set or clear what the rollout is waiting for.
    SetCause(Option<Cause>),
    /// Commit a warning.
    Warn(Cause),
    /// Commit evidence of lost keys, which blocks the rollout.
    ReportDataLoss(DataLossReport),
    /// Commit how far the primaries of these shards have written, so that any leader can detect lost writes later.
    AddCheckpoints(Vec<(ShardId, Checkpoint)>),
    /// Commit what is known about the memory of this target.
    SetTargetMemory(ShardId, TargetMemory),
    /// Commit how much data the rollout has sent.
    SetMigrated(Migrated),
    /// Retry the failed actions and resume the rollout, because the cause is gone.
    Retry,
    /// Abort the rollout.
    Abort(Cause),
    /// Verify the nodes, then end the rollout.
    Complete,
    /// Wait for a change, with an optional timeout in milliseconds.
    Wait(Option<u64>),
}
