//! What the supervisor keeps of a job that copies a cache's values, and the Raft commands that record the job's result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_client::Routes;
use slotkeeper_core::domain::{Cause, CauseCode, ClusterName, Migrated, PlanId, SlotSet};
use slotkeeper_driver::cache::{Remainder, ValueError};
use slotkeeper_driver::{MigrationCounters, StopSignal};
use tokio::time::Instant;
use tracing::{info, warn};

use super::work::{Subject, Work};
use crate::controller::Op;

/// An abort cannot be paused, so it must end by itself even under a low byte limit.
const ABORT_TIME_MAX: Duration = Duration::from_secs(300);

/// A job that runs, or whose result is not committed yet.
pub(super) struct JobHandle {
    /// The rollout that gets the job's counts and warnings. The fill of a restarted replica has none.
    pub plan: Option<PlanId>,
    slots: SlotSet,
    pub stop: StopSignal,
    pub counters: Arc<MigrationCounters>,
    /// The part of `counters` that has already been added to the rollout's total.
    pub committed: Migrated,
    /// When the supervisor first saw that the job's rollout is aborting.
    pub aborting_since: Option<Instant>,
    /// Set once the job has ended.
    pub result: Option<JobResult>,
}

/// What a job has returned.
pub(super) enum JobResult {
    /// The slots whose values may still be on the source.
    Move(Vec<Remainder>),
    /// `Ok(None)` is a complete fill. `Ok(Some(reason))` also counts as complete, but has left out a few values.
    Fill(Result<Option<String>, ValueError>),
}

impl JobHandle {
    pub fn new(work: &Work) -> Self {
        Self {
            plan: work.record.as_ref().map(|record| record.plan.id.clone()),
            slots: work.slots.clone(),
            stop: StopSignal::default(),
            counters: Arc::default(),
            committed: Migrated::default(),
            aborting_since: None,
            result: None,
        }
    }

    pub fn is_abort_overdue(&self) -> bool {
        self.aborting_since.is_some_and(|since| since.elapsed() >= ABORT_TIME_MAX)
    }

    /// Returns the commands that record the result of a job that has ended: its warnings, and then its end.
    pub fn list_result_ops(&self, subject: &Subject, cluster: &ClusterName, routes: &Routes) -> Vec<Op> {
        let mut warnings = Vec::new();
        let end = match (&self.result, subject) {
            (Some(JobResult::Move(remainders)), Subject::Move { plan, .. } | Subject::Stranded { plan }) => {
                let moved = self.find_moved_slots(remainders, routes);
                let left = self.give_up_slots(remainders, &mut warnings);
                Op::EndValueMove { cluster: cluster.clone(), plan: plan.clone(), moved, left }
            }
            // A stopped fill records nothing, so that a later job repeats it.
            (Some(JobResult::Fill(Err(ValueError::Stopped))), _) => return Vec::new(),
            (Some(JobResult::Fill(result)), Subject::Fill { replica, number, .. }) => {
                match result {
                    Ok(None) => info!(%cluster, %replica, "filled replica"),
                    Ok(Some(reason)) => warnings.push(format!("replica {replica} lacks a few values: {reason}")),
                    Err(error) => warnings.push(format!("replica {replica} could not be filled: {error}")),
                }
                // The state machine ignores this result if the replica's ownership number is no longer `number`.
                let is_complete = result.is_ok();
                Op::EndFill { cluster: cluster.clone(), node: replica.clone(), number: *number, is_complete }
            }
            _ => unreachable!("a job that has ended has a result of its own kind"),
        };
        let mut ops = Vec::new();
        for message in warnings {
            warn!(%cluster, warning = message, "some values of the cache were left behind");
            if let Some(plan) = &self.plan {
                let warning = Cause::new(CauseCode::ValuesLeft, message);
                ops.push(Op::Warn { cluster: cluster.clone(), plan: plan.clone(), warning });
            }
        }
        ops.push(end);
        ops
    }

    /// Returns the slots whose values have all moved. `remainders` has those that the job did not complete.
    fn find_moved_slots(&self, remainders: &[Remainder], routes: &Routes) -> SlotSet {
        // If a slot has lost its overlap during the job, the job has stopped seeing its keys. The supervisor finds that
        // slot as `Subject::Stranded`, and reports it.
        let mut moved: SlotSet = self.slots.iter().filter(|slot| routes.previous_node(*slot).is_some()).collect();
        for remainder in remainders {
            for slot in remainder.slots.iter() {
                moved.remove(slot);
            }
        }
        moved
    }

    /// Returns the slots of `remainders` that no later job will take, and adds a warning for each reason.
    fn give_up_slots(&self, remainders: &[Remainder], warnings: &mut Vec<String>) -> SlotSet {
        let mut given_up = SlotSet::new();
        for Remainder { slots, error } in remainders {
            let reason = match error {
                // An overdue abort is the one stop after which no job follows.
                ValueError::Stopped if self.is_abort_overdue() => "the abort could not wait for them".to_owned(),
                ValueError::Stopped => continue,
                error => error.to_string(),
            };
            given_up = given_up.iter().chain(slots.iter()).collect();
            warnings.push(format!("not all values were moved: {reason}"));
        }
        given_up
    }
}

/// Joins the ends of a plan's moves into one command. These commands come last, because they can end a rollout.
pub(super) fn merge_move_ends(ops: Vec<Op>) -> Vec<Op> {
    let mut merged = Vec::new();
    let mut ends: BTreeMap<(ClusterName, PlanId), (SlotSet, SlotSet)> = BTreeMap::new();
    for op in ops {
        match op {
            Op::EndValueMove { cluster, plan, moved, left } => {
                let (all_moved, all_left) = ends.entry((cluster, plan)).or_default();
                all_moved.insert_all(&moved);
                all_left.insert_all(&left);
            }
            other => merged.push(other),
        }
    }
    for ((cluster, plan), (moved, left)) in ends {
        merged.push(Op::EndValueMove { cluster, plan, moved, left });
    }
    merged
}
