//! Prepares a state for use in a new Raft group after disaster recovery. The state comes from a backup, or from the
//! data directory of a surviving member.
//!
//! The old group may have gone on after that state was saved, so [`State::restore`] does not trust what it says about
//! work in progress:
//!
//! 1. It raises each cluster's generation. Clients would otherwise ignore the restored topology, because they have seen
//!    a later one.
//! 2. It suspends each unfinished rollout until an operator resumes it.
//! 3. It cancels the requests to start a plan automatically once it is approved.
//! 4. It renews the ownership numbers of each cache. A slot that has moved since returns to a server whose values are
//!    outdated.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{Actor, Generation, Instant, MemberId, PlanVerb};

use super::{AuditEvent, AuditRecord, Cluster, RestoreSource, State, invariants};

/// The parameters of a restore.
#[derive(Clone, Debug)]
pub struct Restoration<'a> {
    /// Time of the restore.
    pub at: Instant,
    /// The operator.
    pub by: &'a Actor,
    /// The reason given by the operator.
    pub reason: &'a str,
    /// The origin of the state.
    pub source: RestoreSource,
    /// The members of the new group.
    pub members: &'a BTreeSet<MemberId>,
    /// Whether caches keep their ownership numbers, and with them values that may be outdated.
    pub keeps_cache_values: bool,
}

impl State {
    /// Adapts the state to a new group and returns the audit record.
    ///
    /// Raises each cluster's generation so that clients prefer the restored topology to their cached one. Suspends
    /// rollouts, including in-flight actions, because their recorded progress may be outdated.
    ///
    /// # Panics
    /// Panics if the result violates an invariant.
    pub fn restore(&mut self, restoration: &Restoration<'_>) -> AuditRecord {
        let saved_at = self.now;
        self.now = self.now.max(restoration.at);
        let mut events = vec![AuditEvent::GroupRestored { source: restoration.source.clone() }];
        // The new group may reuse the IDs of members that the old group has removed, so they no longer count as
        // removed.
        self.register_initial_members(restoration.members);
        self.members.diverged.clear();
        for cluster in self.clusters.values_mut() {
            let cluster = Arc::make_mut(cluster);
            // Adding 1 is not enough: the old group, or an earlier restore of the same backup, may have used that
            // generation. Generations follow the Unix time, so the current time exceeds those if the clock is right.
            let raised = Generation((cluster.generation.0 + 1).max(restoration.at.unix_seconds()));
            events.push(AuditEvent::GenerationRaised {
                cluster: cluster.name.clone(),
                from: cluster.generation,
                to: raised,
            });
            cluster.generation = raised;
            // A cluster that is created later starts above `generation_high`.
            self.generation_high = self.generation_high.max(raised);
            if cluster.driver.capabilities().caches_values {
                cluster.ownership.skip_lost_numbers(saved_at, restoration.at);
                if !restoration.keeps_cache_values {
                    cluster.ownership.renew_all();
                }
                // These numbers are ahead of the clock, and a later cluster on the same servers must not reach them.
                self.generation_high = self.generation_high.max(Generation(cluster.ownership.latest));
            }
            events.extend(suspend_rollouts(cluster));
            cancel_starts(cluster);
            invariants::assert_cluster(cluster);
        }
        invariants::assert_bounds(self);
        let action = match restoration.source {
            RestoreSource::Snapshot { .. } => "group.restore",
            RestoreSource::Store { .. } => "group.force_new",
        };
        // The audit log is a hash chain. `append` fills in `seq`, `previous` and `hash`.
        self.audit_head.append(AuditRecord {
            seq: 0,
            at: self.now,
            by: restoration.by.clone(),
            action: action.to_owned(),
            cluster: None,
            subject: None,
            events,
            reason: Some(restoration.reason.to_owned()),
            version: None,
            previous: String::new(),
            hash: String::new(),
        })
    }
}

/// Keeps the unfinished rollouts from acting until an operator resumes them.
fn suspend_rollouts(cluster: &mut Cluster) -> Vec<AuditEvent> {
    let mut events = Vec::new();
    let running: Vec<_> = cluster.list_rollouts().map(|record| record.plan.id.clone()).collect();
    for id in running {
        let record = Arc::make_mut(cluster.plans.get_mut(&id).expect("the plan is running"));
        record.change_state(PlanVerb::Restore, "restore").expect("the rollout has not ended");
        let rollout = record.rollout.as_mut().expect("a running plan has a rollout");
        // `cause` says what the rollout was waiting for when the state was saved. The operator now sees a message about
        // the restore instead.
        rollout.cause = None;
        record.revision += 1;
        events.push(AuditEvent::RolloutSuspended { cluster: cluster.name.clone(), plan: id });
    }
    events
}

/// Cancels the automatic starts, because their plans may have run or been withdrawn since the backup.
fn cancel_starts(cluster: &mut Cluster) {
    let scheduled = cluster.plans.values().filter(|record| record.starter().is_some());
    for id in scheduled.map(|record| record.plan.id.clone()).collect::<Vec<_>>() {
        let record = Arc::make_mut(cluster.plans.get_mut(&id).expect("the plan exists"));
        record.refuse_start("the controller was restored from a backup".to_owned());
        record.revision += 1;
    }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{ActionId, ActionState, ClusterName, DriverKind, PlanId, PlanState, StopReason};

    use super::*;
    use crate::state::fixture::{command, create, id, import, plan};
    use crate::state::{Op, SteerVerb};

    fn submit(state: &mut State, op: Op) -> Result<(), String> {
        let by = if matches!(op, Op::Block { .. }) { Actor::system("executor") } else { command(0, Op::Expire).by };
        let applied = state.apply(&crate::state::Command { by, ..command(0, op) });
        applied.outcome.map(drop).map_err(|rejection| rejection.to_string())
    }

    fn steer(verb: SteerVerb) -> Op {
        Op::Steer { cluster: id("main"), plan: id("p-1"), verb, acks: [].into() }
    }

    /// Returns a state with one completed, one in-flight and one pending action.
    fn mid_rollout() -> State {
        let mut state = State::default();
        submit(&mut state, create("main", DriverKind::Manual)).unwrap();
        submit(&mut state, import("main", &[("a", "0-8191"), ("b", "8192-16383"), ("c", "")])).unwrap();
        let moves = [("a", "c", "0-9"), ("b", "c", "9000-9009"), ("a", "c", "20-29")];
        let plan = Arc::new(plan(&state.clusters[&id::<ClusterName>("main")], "p-1", &moves));
        let (cluster, name): (ClusterName, PlanId) = (id("main"), id("p-1"));
        let actions = |number| vec![ActionId(number)];
        for op in [
            Op::propose(cluster.clone(), Vec::new(), plan),
            Op::Start { cluster: cluster.clone(), plan: name.clone() },
            Op::Begin { cluster: cluster.clone(), plan: name.clone(), actions: actions(1) },
            Op::Finish {
                cluster: cluster.clone(),
                plan: name.clone(),
                actions: actions(1),
                undone: None,
                arrivals: Vec::new(),
            },
            Op::Begin { cluster, plan: name, actions: actions(2) },
        ] {
            submit(&mut state, op).unwrap();
        }
        state
    }

    #[test]
    fn restore_cancels_scheduled_starts() {
        let mut state = State::default();
        let (cluster, name): (ClusterName, PlanId) = (id("main"), id("p-1"));
        submit(&mut state, create("main", DriverKind::Manual)).unwrap();
        submit(&mut state, import("main", &[("a", "0-16383"), ("b", "")])).unwrap();
        let plan = Arc::new(plan(&state.clusters[&cluster], "p-1", &[("a", "b", "0-9")]));
        submit(&mut state, Op::propose(cluster.clone(), Vec::new(), plan)).unwrap();
        submit(&mut state, Op::ScheduleStart { cluster: cluster.clone(), plan: name.clone(), failure: None }).unwrap();
        let (by, members) = (Actor::system("test"), [1].into());
        let source = RestoreSource::Snapshot { group: "old".to_owned(), index: 1 };
        state.restore(&Restoration {
            at: Instant(9),
            by: &by,
            reason: "",
            source,
            members: &members,
            keeps_cache_values: false,
        });
        let record = &state.clusters[&cluster].plans[&name];
        assert!(!record.starts_on_approval() && record.refusal().is_some());
    }

    #[test]
    fn restored_rollout_waits_for_resume() {
        use slotkeeper_core::domain::Activity::{Aborting, Moving, RollingBack};
        use slotkeeper_core::domain::{Cause, CauseCode};
        let block =
            Op::Block { cluster: id("main"), plan: id("p-1"), cause: Cause::new(CauseCode::ActionFailed, "busy") };
        for (before, resumed) in [
            (None, Moving),
            (Some(steer(SteerVerb::Pause)), Moving),
            (Some(block), Moving),
            (Some(steer(SteerVerb::Abort)), Aborting),
            (Some(steer(SteerVerb::RollBack)), RollingBack),
        ] {
            let mut state = mid_rollout();
            if let Some(op) = before {
                submit(&mut state, op).unwrap();
            }
            let (by, members) = (Actor::system("test"), [1].into());
            let source = RestoreSource::Snapshot { group: "old".to_owned(), index: 1 };
            state.restore(&Restoration {
                at: Instant(9),
                by: &by,
                reason: "",
                source,
                members: &members,
                keeps_cache_values: false,
            });
            let record = |state: &State| {
                let cluster = &state.clusters[&id::<ClusterName>("main")];
                assert_eq!(cluster.moving.len(), 1, "the moving range must stay published");
                Arc::clone(&cluster.plans[&id::<PlanId>("p-1")])
            };
            let found = record(&state);
            assert_eq!(found.state(), PlanState::Stopped(StopReason::Restored));
            let rollout = found.rollout.as_ref().unwrap();
            assert_eq!(rollout.state_of(ActionId(2)), Some(ActionState::Begun));
            let cause = found.effective_cause().unwrap();
            assert_eq!((cause.code, &rollout.cause), (CauseCode::Restored, &None));
            assert_eq!(cause.remedy, Some(slotkeeper_core::domain::Remedy::ReviewRestore));
            // After a restore, `Begin` is rejected even for an action that is recorded as started, because the action
            // may have finished after the backup was taken.
            for action in [1, 2] {
                let begin = Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(action)] };
                assert!(submit(&mut state, begin).unwrap_err().contains("was restored"), "a-{action}");
            }
            submit(&mut state, steer(SteerVerb::Resume)).unwrap();
            let found = record(&state);
            assert_eq!((found.state(), found.effective_cause()), (PlanState::Running(resumed), None));
            let again = submit(&mut state, steer(SteerVerb::Resume));
            assert!(again.is_err(), "a second resume must fail");
        }
    }
}
