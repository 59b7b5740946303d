//! The next step of an atomic slot migration, as a pure function of task lists and slot ownership.
//!
//! The driver starts a task and polls it. `actions::atomic` does the I/O, and calls [`MigrationRequest::next`] after
//! each poll. The hand-over is the last phase of a task, in which the source pauses writes.
//!
//! A migration is complete only when the target owns the slots. Until then, the servers' task lists determine whether
//! to start a task, wait for one or cancel one.
//!
//! Based on the behavior of Valkey 9.1 and Redis 8.8, and on `cluster_migrateslots.c` and `cluster_asm.c` for states
//! that tests cannot observe.

mod dialect;

use slotkeeper_core::domain::{NodeId, SlotRange, SlotSet};

pub use self::dialect::Dialect;

/// A migration task as reported by a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationTask {
    pub id: String,
    pub slots: SlotSet,
    /// The source's node id.
    pub source: String,
    /// The target's node id.
    pub target: String,
    /// The server's name for the task's state.
    pub state: String,
    /// The last error, if any.
    pub message: String,
    /// The number of automatic retries by the server.
    pub retries: u64,
}

/// What to do next for the slots of one action, which is one step of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Start a task for the remaining slots.
    Start,
    /// A task is running. Holds its state and last error.
    Wait(String),
    /// Either the source or the target reports the new slot owner, but not both yet. Poll again.
    Settle,
    /// The target shard has failed over, and a task still sends to its former primary. Cancel it, then poll again.
    Redirect,
    /// Cancel a task that keeps failing, then fail the action. Holds the task id and the reason.
    Cancel(String, String),
    /// The target owns every slot.
    Done,
}

/// The slots whose migration is not complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingSlots {
    /// Neither node reports the target as the owner.
    pub remaining: SlotSet,
    /// Exactly one node reports the target as the owner.
    pub unconfirmed: SlotSet,
}

/// How many failed tasks, or rejected commands to start one, normally make a migration give up.
pub const FAILURES_MAX: u64 = 5;
/// The status of a Valkey task whose source has not forked yet.
pub const WAITING_TO_SNAPSHOT: &str = "waiting-to-snapshot";
/// The state of a Valkey task whose source has forked to send the keys.
pub const SNAPSHOTTING: &str = "snapshotting";

/// The error for a task that its server no longer lists. Servers keep tasks only in memory.
const FORGOTTEN: &str = "the task has disappeared: its server restarted or failed over";

/// Counts task failures. The caller keeps one value across the polls of a migration, and passes it to each
/// `MigrationRequest::next`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    /// The number of failures.
    pub count: u64,
    /// The latest error.
    pub message: String,
    /// Whether the driver has started a task and expects the server to list it. If the task is then missing from the
    /// list, that counts as one failure.
    pub requested: bool,
    /// The task id and retry number of the last counted failure, so that later polls do not count it again.
    counted: Option<(String, u64)>,
}

impl Failures {
    /// Counts the failure of `task`, unless an earlier poll already counted the same attempt.
    fn count(&mut self, task: &MigrationTask) {
        let attempt = (task.id.clone(), task.retries);
        if self.counted.as_ref() != Some(&attempt) {
            self.add(&task.message);
            self.counted = Some(attempt);
        }
    }

    fn add(&mut self, message: &str) {
        self.count += 1;
        message.clone_into(&mut self.message);
    }
}

/// Returns whether a server error only reports a conflicting task, which is transient.
#[must_use]
pub fn is_task_conflict(reason: &str) -> bool {
    ["task is already in progress", "already migrating slot"].iter().any(|phrase| reason.contains(phrase))
}

/// The migration that an action requires.
#[derive(Clone, Debug)]
pub struct MigrationRequest<'a> {
    pub dialect: Dialect,
    /// All slots of the action.
    pub slots: &'a SlotSet,
    /// The target's current primary.
    pub target: &'a NodeId,
    /// All nodes of the target shard. A task may name a former primary.
    pub members: &'a [NodeId],
    /// The number of failed tasks or server retries after which the migration gives up.
    pub failures_max: u64,
}

impl MigrationRequest<'_> {
    /// Returns the next step. `tasks` must be ordered newest first.
    ///
    /// The caller must query the tasks before it queries the slot owners for `pending`, so that a task that ends
    /// between the two queries still appears to be running.
    ///
    /// # Errors
    /// Returns the reason if the failure limit is reached. No task of this migration is running in that case.
    pub fn next(
        &self,
        pending: &PendingSlots,
        tasks: &[MigrationTask],
        failures: &mut Failures,
    ) -> Result<Next, String> {
        if pending.remaining.is_empty() && pending.unconfirmed.is_empty() {
            return Ok(Next::Done);
        }
        let overlapping: Vec<&MigrationTask> = tasks.iter().filter(|task| overlap(&task.slots, self.slots)).collect();
        let running = || overlapping.iter().filter(|task| !self.dialect.has_ended(task));
        if let Some(task) = running().find(|task| self.is_for_target(task)) {
            return Ok(self.wait_or_cancel(task, failures));
        }
        // One node has seen a hand-over. Wait for the other before starting anything.
        if !pending.unconfirmed.is_empty() {
            return Ok(Next::Settle);
        }
        // This task sends to a former primary. If the target's host dies, a Valkey source keeps the task until
        // `repl-timeout` expires, and rejects new tasks for the same slots.
        if running().any(|task| self.is_for_target_shard(task)) {
            return Ok(Next::Redirect);
        }
        let newest = overlapping.iter().copied().find(|task| self.is_for_target(task));
        self.start_or_give_up(newest, failures)
    }

    fn is_for_target(&self, task: &MigrationTask) -> bool {
        task.target == self.target.as_str()
    }

    fn is_for_target_shard(&self, task: &MigrationTask) -> bool {
        self.members.iter().any(|member| member.as_str() == task.target)
    }

    /// Returns the next step while `task` runs. Redis retries a failed import every second, forever, so the driver must
    /// cancel it. Only failures that a poll observes count toward `failures_max`.
    fn wait_or_cancel(&self, task: &MigrationTask, failures: &mut Failures) -> Next {
        if task.state == "failed" && !is_task_conflict(&task.message) {
            failures.count(task);
            if failures.count >= self.failures_max {
                let reason = format!("the import failed {}: {}", times(failures.count), describe(task));
                return Next::Cancel(task.id.clone(), reason);
            }
        }
        Next::Wait(describe(task))
    }

    /// Returns the next step if no task is running, and some slots have not moved. Counts the `newest` task if it has
    /// failed or disappeared, and starts another unless that reaches the limit.
    fn start_or_give_up(&self, newest: Option<&MigrationTask>, failures: &mut Failures) -> Result<Next, String> {
        let reason = match newest {
            // The newest task succeeded, yet the target does not own the remaining slots, for example because they were
            // moved back. A new task is needed.
            Some(newest) if self.dialect.has_succeeded(newest) => return Ok(Next::Start),
            Some(newest) => {
                failures.count(newest);
                describe(newest)
            }
            None if failures.requested => {
                failures.requested = false;
                failures.add(FORGOTTEN);
                FORGOTTEN.to_owned()
            }
            None => return Ok(Next::Start),
        };
        if failures.count >= self.failures_max {
            return Err(format!("atomic migration failed {}: {reason}", times(failures.count)));
        }
        Ok(Next::Start)
    }
}

/// Returns the `start end` pairs that both migration commands take.
#[must_use]
pub fn pairs(slots: &SlotSet) -> Vec<(u16, u16)> {
    slots.ranges().iter().map(|range| (range.first().get(), range.last().get())).collect()
}

/// Parses a task's slot list, such as `0-5 7-7` or `0-5 7`.
///
/// # Errors
/// Returns a message that quotes the invalid range.
pub fn slots(text: &str) -> Result<SlotSet, String> {
    let mut slots = SlotSet::default();
    for word in text.split([' ', ',']).filter(|word| !word.is_empty()) {
        let range: SlotRange =
            word.parse().map_err(|error| format!("invalid slot range {word:?} in a migration task: {error}"))?;
        slots.insert_range(range);
    }
    Ok(slots)
}

/// Returns the state of a task and its last error.
pub fn describe(task: &MigrationTask) -> String {
    let state = task.state.escape_debug();
    if task.message.is_empty() { state.to_string() } else { format!("{state}: {}", task.message.escape_debug()) }
}

fn times(count: u64) -> String {
    if count == 1 { "once".to_owned() } else { format!("{count} times") }
}

fn overlap(some: &SlotSet, others: &SlotSet) -> bool {
    some.iter().any(|slot| others.contains(slot))
}

#[cfg(test)]
mod tests;
