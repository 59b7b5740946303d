//! The next step of an atomic slot migration, as a pure function of task lists and slot ownership.
//!
//! In an atomic migration, the servers move whole slots themselves, as a *task* that the driver starts and polls.
//! `actions::atomic` does the I/O, and calls [`MigrationRequest::next`] after each poll. The *hand-over* is the last
//! phase of a task, in which the source pauses writes and the target becomes the owner.
//!
//! A migration is complete only when the target owns the slots. Until then, the servers' task lists determine whether
//! to start a task, wait for one or cancel one.
//!
//! Based on the behavior of Valkey 9.1 and Redis 8.8, and on `cluster_migrateslots.c` and `cluster_asm.c` for states
//! that tests cannot observe.

use slotkeeper_core::domain::{NodeId, SlotRange, SlotSet};

/// An atomic migration protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Dialect {
    /// `CLUSTER MIGRATESLOTS` in Valkey 9, sent to the source.
    Valkey,
    /// `CLUSTER MIGRATION IMPORT` in Redis 8.4, sent to the target.
    Redis,
}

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
        let matching: Vec<&MigrationTask> =
            overlapping.iter().copied().filter(|task| task.target == self.target.as_str()).collect();
        if let Some(task) = matching.iter().find(|task| !self.dialect.has_ended(task)) {
            // Redis retries a failed import every second, forever, so the driver must cancel it. Only failures that a
            // poll observes count toward `failures_max`.
            if task.state == "failed" && !is_task_conflict(&task.message) {
                failures.count(task);
                if failures.count >= self.failures_max {
                    let reason = format!("the import failed {}: {}", times(failures.count), describe(task));
                    return Ok(Next::Cancel(task.id.clone(), reason));
                }
            }
            return Ok(Next::Wait(describe(task)));
        }
        // No task is running, but one node has seen a hand-over. Wait for the other before starting anything.
        if !pending.unconfirmed.is_empty() {
            return Ok(Next::Settle);
        }
        // Look for a task that exports to a former primary of the target shard. If the target's host dies, a Valkey
        // source keeps the task until `repl-timeout` expires, and rejects new tasks for the same slots.
        let mut active = overlapping.iter().filter(|task| !self.dialect.has_ended(task));
        if active.any(|task| self.members.iter().any(|member| member.as_str() == task.target)) {
            return Ok(Next::Redirect);
        }
        // No task to the target is running, and some slots have not moved. Count the last task if it failed or has
        // disappeared, and start another unless that reaches the limit.
        let reason = match matching.first() {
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

impl Dialect {
    /// Returns whether the task is in a final state.
    #[must_use]
    pub fn has_ended(self, task: &MigrationTask) -> bool {
        let final_states: &[&str] = match self {
            Self::Valkey => &["success", "failed", "cancelled"],
            Self::Redis => &["completed", "canceled"],
        };
        final_states.contains(&task.state.as_str())
    }

    /// Returns whether the task has moved its slots.
    pub fn has_succeeded(self, task: &MigrationTask) -> bool {
        task.state == if self == Self::Valkey { "success" } else { "completed" }
    }

    /// Returns the source's tasks that failed or were cancelled, each with those of `slots` for which no newer task
    /// exists. `exports` must be ordered newest first.
    ///
    /// The caller passes slots that the target already owns, so the source's newest task for each should have
    /// succeeded. If it has failed, the source gave up and accepted writes again before the target took the slots.
    /// Those writes are lost.
    #[must_use]
    pub fn failed_hand_overs<'a>(
        self,
        exports: &'a [MigrationTask],
        slots: &SlotSet,
    ) -> Vec<(&'a MigrationTask, SlotSet)> {
        // `open` has the slots that no newer task has covered. Each task takes its slots out of it.
        let mut open = slots.clone();
        let mut failed = Vec::new();
        for task in exports {
            let covered: SlotSet = task.slots.iter().filter(|slot| open.remove(*slot)).collect();
            // On Redis, `failed` is not a final state, because the server retries the task.
            let has_failed = task.state == "failed" || self.has_ended(task) && !self.has_succeeded(task);
            if has_failed && !covered.is_empty() {
                failed.push((task, covered));
            }
        }
        failed
    }

    /// Returns whether the task prevents its server from starting another. `imports` is true for an import task. A
    /// failed import keeps the server busy because the server retries it, whereas a failed export does not.
    #[must_use]
    pub fn keeps_busy(self, task: &MigrationTask, imports: bool) -> bool {
        !self.has_ended(task) && (imports || task.state != "failed")
    }

    /// Returns whether a task may have paused writes for the hand-over, which makes cancelling unsafe. A Valkey source
    /// would accept writes for slots that it may have lost. A Redis source would stay paused for ten seconds.
    #[must_use]
    pub fn hands_over(self, tasks: &[MigrationTask]) -> bool {
        let states: &[&str] = match self {
            Self::Valkey => &["failover-paused", "failover-granted"],
            Self::Redis => &["streaming-buffer", "wait-stream-eof", "takeover"],
        };
        tasks.iter().any(|task| states.contains(&task.state.as_str()))
    }

    /// Returns whether `status` means that data is being transferred. A *status* is the text in [`Next::Wait`]: the
    /// task's state, followed by its last error if it has one. A status with an error therefore never matches.
    #[must_use]
    pub fn sends(self, status: &str) -> bool {
        let transferring: &[&str] = match self {
            Self::Valkey => &["snapshotting"],
            Self::Redis => &["accumulate-buffer", "streaming-buffer", "wait-stream-eof"],
        };
        transferring.contains(&status)
    }

    /// Returns whether a healthy task can keep this status for a long time, because it is transferring data or waiting
    /// for another snapshot to finish.
    #[must_use]
    pub fn may_last(self, status: &str) -> bool {
        let waiting_state = if self == Self::Valkey { WAITING_TO_SNAPSHOT } else { "init-rdbchannel" };
        status == waiting_state || self.sends(status)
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
