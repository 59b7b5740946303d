//! A state that goes on in another group than the one it came from: restored from a backup, or the only copy left.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{AuditRecord, State, invariants};
use crate::domain::{Generation, Instant, MemberId, Principal, RolloutVerb};

/// Why a state goes on elsewhere.
#[derive(Clone, Debug)]
pub struct Restoration<'a> {
    /// When.
    pub at: Instant,
    /// Who.
    pub by: &'a Principal,
    /// The operator's words.
    pub reason: &'a str,
    /// The name of the act in the audit, such as `group.restore`.
    pub action: &'static str,
    /// What it was restored from, the beginning of a sentence for the audit.
    pub from: &'a str,
    /// The members of the new group.
    pub members: &'a BTreeSet<MemberId>,
}

impl State {
    /// Raises every cluster's generation above all that clients may have seen since this state was current, so that
    /// they take the map over the one they hold; stops rollouts, and with them what they had in flight, because nobody
    /// knows what was done in between; counts the members of the new group among the living, whatever the old one made
    /// of their numbers; and gives the audit record.
    ///
    /// # Panics
    /// When an invariant is broken: a defect.
    pub fn restore(&mut self, restoration: &Restoration<'_>) -> AuditRecord {
        self.now = self.now.max(restoration.at);
        let mut changes = vec![restoration.from.to_owned()];
        self.begin_with_members(restoration.members);
        for cluster in self.clusters.values_mut() {
            let cluster = Arc::make_mut(cluster);
            let raised = Generation((cluster.generation.0 + 1).max(restoration.at.unix_seconds()));
            changes.push(format!("{}: generation {} to {raised}", cluster.name, cluster.generation));
            cluster.generation = raised;
            self.generation_high = self.generation_high.max(raised);
            let active = cluster.active.clone().and_then(|id| cluster.plans.get_mut(&id));
            if let Some(record) = active.map(Arc::make_mut)
                && let Some(rollout) = &mut record.rollout
            {
                // One that was ending goes on with that later.
                rollout.state = rollout.state.after(RolloutVerb::Pause).unwrap_or(rollout.state);
                rollout.restored = true;
                rollout.cause = None;
                record.revision += 1;
                changes.push(format!("{}: rollout of {} paused", cluster.name, record.plan.id));
            }
            invariants::assert_cluster(cluster);
        }
        invariants::assert_bounds(self);
        self.audit_head.append(AuditRecord {
            seq: 0,
            at: self.now,
            by: restoration.by.clone(),
            action: restoration.action.to_owned(),
            cluster: None,
            subject: None,
            summary: super::apply::cut(&changes.join("; "), super::apply::SUMMARY_MAX_BYTES),
            reason: Some(restoration.reason.to_owned()),
            version: None,
            previous: String::new(),
            hash: String::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{ActionId, ActionState, ClusterName, DriverKind, PlanId, RolloutState};
    use crate::state::fixture::{command, create, id, import, plan};
    use crate::state::{Op, SteerVerb};

    fn submit(state: &mut State, op: Op) -> Result<(), String> {
        let by = if matches!(op, Op::Block { .. }) { Principal::system("executor") } else { command(0, Op::Expire).by };
        let applied = state.apply(&crate::state::Command { by, ..command(0, op) });
        applied.outcome.map(drop).map_err(|rejection| rejection.to_string())
    }

    fn steer(verb: SteerVerb) -> Op {
        Op::Steer { cluster: id("main"), plan: id("p-1"), verb, acks: [].into() }
    }

    /// A rollout with one action done, one in flight and one to come.
    fn halfway() -> State {
        let mut state = State::default();
        submit(&mut state, create("main", DriverKind::Manual)).unwrap();
        submit(&mut state, import("main", &[("a", "0-8191"), ("b", "8192-16383"), ("c", "")])).unwrap();
        let moves = [("a", "c", "0-9"), ("b", "c", "9000-9009"), ("a", "c", "20-29")];
        let plan = Arc::new(plan(&state.clusters[&id::<ClusterName>("main")], "p-1", &moves));
        let (cluster, name): (ClusterName, PlanId) = (id("main"), id("p-1"));
        let actions = |number| vec![ActionId(number)];
        for op in [
            Op::Change { cluster: cluster.clone(), changes: Vec::new(), plan: Some(plan) },
            Op::Start { cluster: cluster.clone(), plan: name.clone() },
            Op::Begin { cluster: cluster.clone(), plan: name.clone(), actions: actions(1) },
            Op::Finish { cluster: cluster.clone(), plan: name.clone(), actions: actions(1), undone: None },
            Op::Begin { cluster, plan: name, actions: actions(2) },
        ] {
            submit(&mut state, op).unwrap();
        }
        state
    }

    #[test]
    fn a_rollout_that_was_restored_goes_on_only_when_somebody_says_so() {
        use crate::domain::{Cause, CauseCode};
        use RolloutState as S;
        let block =
            Op::Block { cluster: id("main"), plan: id("p-1"), cause: Cause::new(CauseCode::ActionFailed, "busy") };
        for (before, restored, resumed) in [
            (None, S::Paused, S::Running),
            (Some(steer(SteerVerb::Pause)), S::Paused, S::Running),
            (Some(block), S::Blocked, S::Running),
            (Some(steer(SteerVerb::Abort)), S::Aborting, S::Aborting),
            (Some(steer(SteerVerb::RollBack)), S::RollingBack, S::RollingBack),
        ] {
            let mut state = halfway();
            if let Some(op) = before {
                submit(&mut state, op).unwrap();
            }
            let (by, members) = (Principal::system("test"), [1].into());
            let (action, from) = ("group.restore", "restored from a snapshot");
            state.restore(&Restoration { at: Instant(9), by: &by, reason: "", action, from, members: &members });
            let rollout = |state: &State| {
                let cluster = &state.clusters[&id::<ClusterName>("main")];
                assert_eq!(cluster.moving.len(), 1, "clients are told of what is in flight");
                cluster.plans[&id::<PlanId>("p-1")].rollout.clone().unwrap()
            };
            let found = rollout(&state);
            assert_eq!((found.state, found.restored), (restored, true));
            assert_eq!(found.state_of(ActionId(2)), Some(ActionState::Begun));
            let cause = found.effective_cause().unwrap();
            assert_eq!((cause.code, found.cause), (CauseCode::Restored, None));
            assert!(cause.hint.unwrap().contains("rollout resume"));
            // Not by a mover either, also not what the old record calls begun: it may have been done since.
            for action in [1, 2] {
                let begin = Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(action)] };
                assert!(submit(&mut state, begin).unwrap_err().contains("was restored"), "a-{action}");
            }
            submit(&mut state, steer(SteerVerb::Resume)).unwrap();
            let found = rollout(&state);
            assert_eq!((found.state, found.restored, found.effective_cause()), (resumed, false, None));
            let again = submit(&mut state, steer(SteerVerb::Resume));
            assert!(again.is_err(), "only once");
        }
    }
}
