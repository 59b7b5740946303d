//! The record of a plan. A plan is immutable, and its [`PlanRecord`] has everything that changes: its review, its
//! rollout and its verdict. A request can have several plans, through refreshes and follow-ups.
//!
//! The state and the start are private. [`PlanRecord::change_state`] is the only way to another state, and `course`
//! says what follows from them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    Ack, Activity, Actor, Cause, CauseCode, Digest, Instant, Plan, PlanId, PlanState, PlanVerb, Principal, Rejection,
    Rollout, RolloutDirection, Shortfall, Window,
};

use super::effects::{Excess, Exposures};
use super::{Cluster, Derivation, Edit, FollowUp, Request, VERSION_18};

/// A plan with its mutable lifecycle state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRecord {
    /// The immutable plan.
    pub plan: Arc<Plan>,
    /// The hash of `plan`. An approval must name this digest.
    pub digest: Digest,
    /// Order of proposal within the cluster, from 0.
    pub sequence: u64,
    /// Starts at 1 and increases with each change to the record.
    pub revision: u64,
    /// What the plan was asked to do.
    pub request: Arc<Request>,
    /// What the request implies besides the actions: the changes to nodes and shards that the start applies
    /// (`changes`), such as marking a node as draining, and what the leader verifies after the rollout (`expectation`).
    pub derivation: Arc<Derivation>,
    /// How the changes in `derivation` affect the nodes and shards, as of the proposal. Reviewers see this list.
    pub edits: Arc<Vec<Edit>>,
    /// Whether the plan interrupts a running rollout instead of waiting for it, as a failover or a repair does. See
    /// [`Cluster::is_urgent`].
    pub is_urgent: bool,
    /// Whether the plan is urgent because slots are not served. It then also interrupts other urgent work.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_outage: bool,
    /// The exposures that the plan had when it was proposed, and those that an operator has accepted since.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub exposures: Exposures,
    /// Set if the approvals of an earlier plan of the request do not cover this one: that plan, and the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub excess: Option<(PlanId, Excess)>,
    /// Whether the plan follows the policy's time windows. A plan of command version 17 has a copy of them instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) follows_policy: bool,
    /// The present value of that copy, if the policy's windows have changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) later_windows: Option<Vec<Window>>,
    /// The earlier plans of the same request, oldest first.
    pub earlier: Vec<PlanId>,
    /// The changes to nodes and shards that were reverted because the plan did not complete.
    pub discarded: Arc<Vec<Edit>>,
    state: PlanState,
    /// The approvals given so far.
    pub approvals: Vec<Approval>,
    /// The warnings that approvers acknowledged, and the nodes that operators declared lost during the rollout.
    pub acks: BTreeSet<Ack>,
    /// Set if the plan was rejected or withdrawn, or became unnecessary.
    pub ended: Option<PlanClosure>,
    /// The plan that has superseded this one, or that does the rest of its request.
    pub next: Option<PlanId>,
    /// This field and the next two are the stored form of [`Start`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start_by: Option<Actor>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start_failure: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start_delay: Option<String>,
    /// The rollout, once started.
    pub rollout: Option<Rollout>,
    /// Why the plan has failed. Empty in every other state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shortfalls: Vec<Shortfall>,
}

/// One approval.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approval {
    /// The approver.
    pub by: Principal,
    /// Time of the approval.
    pub at: Instant,
    /// The plan digest that the approver submitted.
    pub digest: Digest,
}

/// Details of a plan's rejection or withdrawal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanClosure {
    /// The principal that closed the plan.
    pub by: Principal,
    /// Time of the decision.
    pub at: Instant,
    /// The reason given for rejecting or withdrawing the plan.
    pub reason: Option<String>,
}

/// Who starts a plan, or the follow-up of one that has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start<'a> {
    /// An operator.
    Manual,
    /// The leader, once the plan is approved and next.
    Scheduled {
        /// The principal in whose name the plan starts.
        by: &'a Actor,
        /// Why the leader's attempts have failed so far.
        delay: Option<&'a str>,
    },
    /// An operator, because the scheduled start was cancelled for this reason.
    Refused(&'a str),
}

impl PlanRecord {
    /// Creates the record of a new plan. `before` is the cluster as it is now, and `planned` is a copy to which
    /// `derivation.changes` have been applied. `version` is that of the command.
    #[must_use]
    pub fn new(
        before: &Cluster,
        planned: &Cluster,
        plan: Arc<Plan>,
        request: Arc<Request>,
        derivation: Arc<Derivation>,
        version: u16,
    ) -> Self {
        let follows_policy = version >= VERSION_18;
        // A plan that was computed for the result of the running rollout must wait for it, and cannot interrupt it.
        let may_wait = derivation.follows_rollout || (follows_policy && request.names_windows());
        let mut record = Self {
            digest: Digest::of_plan(&plan),
            is_urgent: !may_wait
                && (planned.is_urgent(&plan.body) || planned.only_declares_loss(&plan, &derivation.abandoned_replicas)),
            plan,
            sequence: planned.plans_proposed,
            revision: 1,
            request,
            derivation,
            edits: Arc::new(planned.list_edits_since(before)),
            ends_outage: false,
            exposures: Exposures::new(),
            excess: None,
            follows_policy,
            later_windows: None,
            earlier: Vec::new(),
            discarded: Arc::default(),
            state: PlanState::Proposed,
            approvals: Vec::new(),
            acks: BTreeSet::new(),
            ended: None,
            next: None,
            start_by: None,
            start_failure: None,
            start_delay: None,
            rollout: None,
            shortfalls: Vec::new(),
        };
        record.ends_outage = record.is_urgent && planned.is_outage_ended_by(&record);
        record.exposures = planned.list_exposures(&record, &BTreeSet::new());
        record
    }

    /// Whether a command of version 18 or later has proposed the plan. A query has no command, and takes its rules
    /// from this.
    pub(super) const fn has_rules_of_18(&self) -> bool {
        self.follows_policy
    }

    /// Returns the current state.
    #[must_use]
    pub const fn state(&self) -> PlanState {
        self.state
    }

    /// Whether the plan is proposed or approved.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.state.is_open()
    }

    /// Whether the rollout is blocked because its remaining actions would do more than was approved.
    #[must_use]
    pub fn is_blocked_by_new_risk(&self) -> bool {
        let cause = self.rollout.as_ref().and_then(|rollout| rollout.cause.as_ref());
        self.state_without_interruption().is_blocked() && cause.is_some_and(|cause| cause.code == CauseCode::NewRisk)
    }

    /// Whether the rollout has succeeded, and the leader has yet to verify the result.
    #[must_use]
    pub const fn awaits_verdict(&self) -> bool {
        matches!(self.state, PlanState::Running(Activity::Verifying))
    }

    /// Whether the plan has run fully or partly and has not been rolled back, so that another plan can undo it.
    #[must_use]
    pub fn is_revertible(&self) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| rollout.has_ended() && !rollout.is_rolling_back())
    }

    /// Returns why the rollout waits, is blocked or needs attention.
    #[must_use]
    pub fn effective_cause(&self) -> Option<Cause> {
        self.rollout.as_ref()?.effective_cause(self.state)
    }

    /// Returns the state that the plan has apart from an interruption of its rollout.
    #[must_use]
    pub const fn state_without_interruption(&self) -> PlanState {
        match &self.rollout {
            Some(rollout) => self.state.without_interruption(rollout.direction),
            None => self.state,
        }
    }

    /// Moves the plan to the state that follows `verb`. `name` is the operation, for the error.
    pub(super) fn change_state(&mut self, verb: PlanVerb, name: &str) -> Result<(), Rejection> {
        let refuse =
            || Rejection::PlanState { plan: self.plan.id.to_string(), state: self.state, verb: name.to_owned() };
        self.state = self.state.after(verb).ok_or_else(refuse)?;
        match (verb, &mut self.rollout) {
            (PlanVerb::Abort, Some(rollout)) => rollout.direction = RolloutDirection::Abort,
            (PlanVerb::RollBack, Some(rollout)) => rollout.direction = RolloutDirection::Rollback,
            _ => {}
        }
        Ok(())
    }

    /// Ends the plan as done, or as failed if there are `shortfalls`.
    pub(super) fn conclude(&mut self, shortfalls: Vec<Shortfall>) -> Result<(), Rejection> {
        let verb = shortfalls.first().map_or(PlanVerb::Fulfill, |first| PlanVerb::Fail(first.code));
        self.change_state(verb, "conclude")?;
        self.shortfalls = shortfalls;
        Ok(())
    }

    /// Returns who starts the plan.
    #[must_use]
    pub fn start(&self) -> Start<'_> {
        match (&self.start_by, &self.start_failure) {
            (Some(by), _) => Start::Scheduled { by, delay: self.start_delay.as_deref() },
            (None, Some(reason)) => Start::Refused(reason),
            (None, None) => Start::Manual,
        }
    }

    /// Returns the principal in whose name the leader starts the plan, or its follow-up.
    #[must_use]
    pub const fn starter(&self) -> Option<&Actor> {
        self.start_by.as_ref()
    }

    /// Returns why the scheduled start was cancelled.
    #[must_use]
    pub fn refusal(&self) -> Option<&str> {
        self.start_failure.as_deref()
    }

    /// Sets the principal in whose name the leader starts the plan, or its follow-up.
    pub(super) fn set_starter(&mut self, by: Option<Actor>) {
        self.start_by = by;
        self.start_delay = None;
    }

    /// Has the leader start the plan, even after an earlier refusal.
    pub(super) fn schedule_start(&mut self, by: Actor) {
        self.set_starter(Some(by));
        self.start_failure = None;
    }

    pub(super) fn delay_start(&mut self, reason: String) {
        self.start_delay = Some(reason);
    }

    pub(super) fn refuse_start(&mut self, reason: String) {
        self.set_starter(None);
        self.start_failure = Some(reason);
    }

    /// Whether the plan is open, and the leader starts it once it is approved.
    #[must_use]
    pub const fn starts_on_approval(&self) -> bool {
        self.start_by.is_some() && self.is_open()
    }

    /// Returns the condition under which the request gets a follow-up plan after the rollout, or `None` if it never
    /// does.
    #[must_use]
    pub fn follow_up(&self) -> Option<FollowUp> {
        self.derivation.expectation.as_ref()?.follow_up
    }

    /// Whether the plan waits for the leader to start it.
    #[must_use]
    pub fn is_queued(&self) -> bool {
        self.state == PlanState::Approved && self.start_by.is_some()
    }

    /// Whether the leader has tried to start the plan in vain, and keeps trying.
    #[must_use]
    pub const fn is_delayed(&self) -> bool {
        self.start_delay.is_some()
    }

    /// Whether the time is over in which this open plan had to be approved and asked to start. A queued plan does not
    /// expire, just like a rollout that waits.
    #[must_use]
    pub fn has_expired(&self, now: Instant) -> bool {
        now >= self.plan.expires_at && !self.is_queued()
    }

    /// Whether the rollout is blocked by a cause that another attempt can end. Other causes, such as a full target or
    /// lost keys, need an operator.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        use CauseCode::{ActionFailed, ActionIncomplete, FencingFailed, MoverFailed, Outage, VerificationFailed};
        let Some(rollout) = &self.rollout else { return false };
        let Some(cause) = &rollout.cause else { return false };
        self.state.is_blocked()
            && rollout.data_loss.unacknowledged().is_empty()
            && matches!(
                cause.code,
                ActionFailed | ActionIncomplete | FencingFailed | MoverFailed | Outage | VerificationFailed
            )
    }

    /// Returns when the last overlap of the rollout's cache moves ends.
    #[must_use]
    pub fn find_overlap_end(&self) -> Option<Instant> {
        if self.plan.driver.capabilities().moves_data {
            return None;
        }
        let rollout = self.rollout.as_ref()?;
        let last_begun_at = rollout.in_flight().map(|id| rollout.actions[&id].since).max();
        let end_of_moves_in_flight = last_begun_at.map(|at| at.plus_ms(self.plan.limits.overlap_ms));
        end_of_moves_in_flight.max(rollout.overlap_ends_at)
    }

    /// Like [`Self::find_overlap_end`], but `None` while the overlap depends on how long the values take to move.
    #[must_use]
    pub fn find_known_overlap_end(&self) -> Option<Instant> {
        if self.rollout.as_ref()?.unmoved_values.is_empty() { self.find_overlap_end() } else { None }
    }
}

#[cfg(test)]
impl PlanRecord {
    /// Sets a state that no command need be able to reach.
    pub(crate) const fn force_state(&mut self, state: PlanState) {
        self.state = state;
    }
}
