//! Decides whether a plan runs, waits or closes. [`Cluster::find_course`] is the only function that does.
//!
//! | Reader | What it takes from the [`Course`] |
//! |---|---|
//! | The queue, in `apply::queue` | Starts a plan whose step is [`Step::Start`] |
//! | The leader's loop | Takes the [`Step`], and withdraws a plan that no longer applies |
//! | Expiry | Closes a plan whose ending is [`Ending::Expired`] |
//! | `waiting_for` | Words the [`Obstacle`] |
//! | `needs_person` | Asks whether its [`Party`] is a person |
//!
//! Each function below returns at the first thing that applies, so the order of its checks is their precedence.

use slotkeeper_core::domain::{
    Activity, Cause, CauseCode, Instant, Maintenance, PlanState, Remedy, Rollout, ShardId, ShardRef,
};

use super::{COMMAND_VERSION, Cluster, PlanRecord, Precedence, RequestKind, Start, Switchover, VERSION_18, Windows};

/// What a person must know of an open plan whose ending is [`Ending::Expired`].
pub const PAST_DEADLINE: &str = "the plan is past its deadline: refresh it, or correct the clocks";

/// What happens to a plan next.
#[derive(Debug)]
pub enum Course<'a> {
    /// The controller takes this step.
    Runs(Step),
    /// The plan makes no progress while the obstacle lasts. The leader can have a step to take meanwhile.
    Waits(Obstacle<'a>, Option<Step>),
    /// The plan will never run.
    Closes(Ending<'a>),
    /// The state of the plan is final.
    HasEnded,
}

/// What the controller does for a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Check the servers, and start the plan.
    Start,
    /// Replace a stale plan that is next with a new one for the same request.
    Refresh,
    /// Refresh a plan before it is next, so that its reviewers hear now if they are needed again.
    RefreshEarly,
    /// The same after a delay, because other work is about to make the new plan stale too.
    RefreshLater,
    /// Run the actions. The executor does that.
    Execute,
    /// Abort a repair that stays blocked, and that no person is watching.
    Abort,
    /// Commit the verdict on a successful rollout, or propose its follow-up.
    Conclude,
    /// Withdraw a plan that no longer applies.
    Withdraw,
}

/// Why an open plan closes.
#[derive(Debug, PartialEq, Eq)]
pub enum Ending<'a> {
    /// It was not approved and asked to start in time.
    Expired,
    /// Its request needs this shard, which has left the cluster.
    ShardRemoved(&'a ShardId),
}

/// What a plan waits for.
#[derive(Debug)]
pub enum Obstacle<'a> {
    /// Its scheduled start was cancelled for this reason.
    Refusal(&'a str),
    /// It has failed these checks.
    FailedChecks(Vec<String>),
    /// This change has made it stale, and the leader does not refresh it.
    Stale(String),
    /// It lacks approvals.
    Review,
    /// It is approved, but not asked to start.
    Start,
    /// Its rollout is paused, or was restored from a backup.
    Resume,
    /// Its time windows open at this time.
    Window(Instant),
    /// The windows of its request and those of the policy have no time in common.
    NoCommonWindow,
    /// A rollout must end first.
    Rollout(&'a PlanRecord),
    /// A rollout must stop first, and is about to.
    YieldingRollout(&'a PlanRecord),
    /// The leader must first judge the result of this plan.
    Verdict(&'a PlanRecord),
    /// This plan is ahead in the queue.
    EarlierPlan(&'a PlanRecord),
    /// Its rollout has yielded to this plan.
    UrgentPlan(&'a PlanRecord),
    /// Its rollout has yielded to this maintenance.
    Maintenance(&'a Maintenance),
    /// It is stale, and a maintenance can still bring back the primary that it knows.
    FormerPrimary,
    /// It cannot be refreshed, because of this conflict with a maintenance.
    ReservedNode(String),
    /// The leader's attempts to start it fail.
    Servers {
        /// The error of the first attempt.
        reason: &'a str,
        /// The change that has made the plan stale, if any.
        change: Option<String>,
    },
    /// Its rollout has this cause, which this party must end.
    Cause(Box<Cause>, Party),
}

/// For whom a plan waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    /// A reviewer or an operator.
    Person,
    /// A server that is down or busy.
    Server,
    /// A program that executes the actions of the driver `manual`.
    Mover,
    /// The controller, which goes on at the right time or after other work.
    Controller,
}

impl Course<'_> {
    /// Returns the step that is due.
    #[must_use]
    pub const fn step(&self) -> Option<Step> {
        match self {
            Self::Runs(step) => Some(*step),
            Self::Waits(_, step) => *step,
            Self::Closes(Ending::ShardRemoved(_)) => Some(Step::Withdraw),
            Self::Closes(Ending::Expired) | Self::HasEnded => None,
        }
    }

    /// Returns whether the plan cannot go on without a person.
    #[must_use]
    pub fn needs_person(&self) -> bool {
        match self {
            Self::Waits(obstacle, _) => obstacle.party() == Party::Person,
            // After a jump of the clocks, the leader holds the expiry back so that a person can correct them.
            Self::Closes(ending) => *ending == Ending::Expired,
            Self::Runs(_) | Self::HasEnded => false,
        }
    }
}

impl Obstacle<'_> {
    /// Returns who must act.
    #[must_use]
    pub const fn party(&self) -> Party {
        match self {
            Self::Refusal(_)
            | Self::FailedChecks(_)
            | Self::Stale(_)
            | Self::Review
            | Self::Start
            | Self::Resume
            | Self::NoCommonWindow => Party::Person,
            Self::Window(_)
            | Self::Rollout(_)
            | Self::YieldingRollout(_)
            | Self::Verdict(_)
            | Self::EarlierPlan(_)
            | Self::UrgentPlan(_)
            | Self::Maintenance(_)
            | Self::FormerPrimary
            | Self::ReservedNode(_) => Party::Controller,
            Self::Servers { .. } => Party::Server,
            Self::Cause(_, party) => *party,
        }
    }
}

impl Cluster {
    /// Returns whether the plan of `record` runs, waits or closes.
    #[must_use]
    pub fn find_course<'a>(&'a self, record: &'a PlanRecord, now: Instant) -> Course<'a> {
        self.find_course_in(COMMAND_VERSION, record, now)
    }

    /// Like [`Self::find_course`], under the rules of a command version.
    pub(super) fn find_course_in<'a>(&'a self, version: u16, record: &'a PlanRecord, now: Instant) -> Course<'a> {
        let decision = Decision { cluster: self, now, has_strict_order: version >= VERSION_18 };
        match &record.rollout {
            _ if record.state().is_final() => Course::HasEnded,
            None => decision.before_start(record),
            Some(_) if record.awaits_verdict() => decision.after_rollout(record),
            Some(rollout) => decision.during_rollout(record, rollout),
        }
    }

    /// Returns the plans that `Op::Expire` closes.
    pub fn list_expired_plans(&self, now: Instant) -> impl Iterator<Item = &PlanRecord> {
        // The leader asks every second, and the course of a plan within its deadline is costly.
        let late = self.open_plans().map(AsRef::as_ref).filter(move |open| now >= open.plan.expires_at);
        late.filter(move |open| matches!(self.find_course(open, now), Course::Closes(Ending::Expired)))
    }
}

#[derive(Clone, Copy)]
struct Decision<'a> {
    cluster: &'a Cluster,
    now: Instant,
    /// Whether a start also waits for verdicts, and for the refresh of a plan that is ahead. It does from version 18.
    has_strict_order: bool,
}

/// What an open plan needs, apart from its turn.
enum Need<'a> {
    Start,
    /// A refresh, because of this change.
    Refresh(String),
    /// Something that the leader cannot give it.
    Other(Course<'a>),
}

impl<'a> Decision<'a> {
    fn before_start(self, record: &'a PlanRecord) -> Course<'a> {
        let change = match self.find_need(record) {
            Need::Other(course) => return course,
            Need::Start => None,
            Need::Refresh(change) => Some(change),
        };
        let ahead = self.find_work_ahead(record);
        let step = match (&change, &ahead) {
            (None, None) => Some(Step::Start),
            (None, Some(_)) => None,
            (Some(_), None) => Some(Step::Refresh),
            (Some(_), Some(ahead)) if self.is_change_near(record, ahead) => Some(Step::RefreshLater),
            (Some(_), Some(_)) => Some(Step::RefreshEarly),
        };
        let obstacle = match (record.start(), change) {
            (Start::Scheduled { delay: Some(reason), .. }, change @ Some(_)) => {
                let conflict = self.cluster.find_maintenance_conflict(&record.plan.body);
                Some(conflict.map_or(Obstacle::Servers { reason, change }, Obstacle::ReservedNode))
            }
            (Start::Scheduled { delay: Some(reason), .. }, None) => {
                ahead.or(Some(Obstacle::Servers { reason, change: None }))
            }
            _ => ahead,
        };
        match (obstacle, step) {
            (Some(obstacle), step) => Course::Waits(obstacle, step),
            (None, step) => Course::Runs(step.expect("a plan has a step if no work is ahead")),
        }
    }

    fn find_need(self, record: &'a PlanRecord) -> Need<'a> {
        let wait = |obstacle| Need::Other(Course::Waits(obstacle, None));
        if record.has_expired(self.now) {
            return Need::Other(Course::Closes(Ending::Expired));
        }
        let change = self.cluster.stale_reasons(record).into_iter().next();
        if change.is_some()
            && let Some(shard) = self.find_removed_shard(record)
        {
            return Need::Other(Course::Closes(Ending::ShardRemoved(shard)));
        }
        // The leader looks after the plans that it is to start, and after its own.
        let is_kept_fresh = match record.start() {
            Start::Refused(reason) => return wait(Obstacle::Refusal(reason)),
            Start::Scheduled { .. } => true,
            Start::Manual => record.plan.author.is_system(),
        };
        let failed_checks = record.plan.list_failures();
        match change {
            Some(_) if is_kept_fresh && self.awaits_former_primary(record) => wait(Obstacle::FormerPrimary),
            Some(change) if is_kept_fresh => Need::Refresh(change),
            _ if !failed_checks.is_empty() && !record.is_queued() => wait(Obstacle::FailedChecks(failed_checks)),
            Some(change) => wait(Obstacle::Stale(change)),
            None if record.state() == PlanState::Proposed => wait(Obstacle::Review),
            None if !record.is_queued() => wait(Obstacle::Start),
            None => self.find_closed_window(&self.cluster.find_start_windows(record)).map_or(Need::Start, wait),
        }
    }

    /// Returns a shard that the request needs, and that has left the cluster since the plan was made. A shard that is
    /// to be drained does not count, because its absence fulfills the request.
    fn find_removed_shard(self, record: &'a PlanRecord) -> Option<&'a ShardId> {
        let mut needed = Vec::new();
        let mut references = Vec::new();
        if let Some(patch) = record.request.patch() {
            needed.extend(patch.weights.iter().map(|(shard, _)| shard));
            needed.extend(patch.bounds.iter().map(|(shard, _)| shard));
            references.extend(patch.add.iter().filter_map(|addition| addition.replica_of.as_ref()));
        }
        match &record.request.kind {
            RequestKind::MoveSlots { to, .. } => references.push(to),
            RequestKind::Switchover(Switchover::Shards(shards)) => needed.extend(shards.iter().map(|(shard, _)| shard)),
            _ => {}
        }
        for reference in references {
            if let ShardRef::Id(shard) = reference {
                needed.push(shard);
            }
        }
        let is_added = |shard: &ShardId| {
            let primary = record.plan.nodes.get(shard).and_then(|nodes| nodes.first());
            primary.is_some_and(|primary| record.effects().admitted.contains_key(&primary.id))
        };
        needed.into_iter().find(|shard| !self.cluster.shards.contains_key(*shard) && !is_added(shard))
    }

    /// Returns whether the refresh of a stale plan should wait for the end of a maintenance.
    ///
    /// Suppose that the plan knows A as a primary, and a maintenance has promoted B so that A can restart. The end of
    /// the maintenance can make A the primary again, so a refresh now would be in vain. An urgent plan or a repair
    /// cannot wait for that.
    fn awaits_former_primary(self, record: &PlanRecord) -> bool {
        if record.is_urgent || record.request.is_repair() {
            return false;
        }
        // The plan lists the nodes of each shard with the primary first.
        let primaries = record.plan.nodes.values().filter_map(|nodes| nodes.first());
        let mut replaced = primaries.filter(|node| !self.cluster.is_primary(&node.id));
        let maintenance = &self.cluster.maintenance;
        replaced.any(|node| maintenance.iter().any(|maintenance| maintenance.former_primaries.contains(&node.id)))
    }

    /// Returns the work that goes before an open plan.
    fn find_work_ahead(self, record: &'a PlanRecord) -> Option<Obstacle<'a>> {
        let cluster = self.cluster;
        if let Some(running) = cluster.find_rollout_ahead(record) {
            let yields = record.is_urgent && cluster.must_yield();
            return Some(if yields { Obstacle::YieldingRollout(running) } else { Obstacle::Rollout(running) });
        }
        // The next rollout would change the cluster while it is being judged. Only the end of an outage cannot wait.
        let mut verifying = cluster.plans.values().filter(|other| other.awaits_verdict() && self.has_strict_order);
        let judged = verifying.find(|other| matches!(self.after_rollout(other), Course::Runs(_)));
        if let Some(judged) = judged
            && !record.ends_outage
        {
            return Some(Obstacle::Verdict(judged));
        }
        for open in cluster.list_waiting_plans().into_iter().take_while(|open| open.plan.id != record.plan.id) {
            // Later plans would make this one stale, but a new worker that fails its probes must not block all other
            // changes of the workers. And the end of an outage may be able to start although an earlier one is not.
            let may_pass = cluster.driver.capabilities().runs_at_once || (record.ends_outage && self.has_strict_order);
            let lets_others_pass = may_pass && open.is_delayed();
            let is_held = cluster.find_rollout_ahead(open).is_some() || (judged.is_some() && !open.ends_outage);
            if lets_others_pass || is_held {
                continue;
            }
            match self.find_need(open) {
                Need::Start => return Some(Obstacle::EarlierPlan(open)),
                Need::Refresh(_) if self.has_strict_order => return Some(Obstacle::EarlierPlan(open)),
                Need::Refresh(_) | Need::Other(_) => {}
            }
        }
        None
    }

    /// Returns whether a refresh would soon be stale again, because of the work `ahead` or because of urgent work.
    fn is_change_near(self, record: &PlanRecord, ahead: &Obstacle<'_>) -> bool {
        let cluster = self.cluster;
        let is_judging = cluster.plans.values().any(|other| other.awaits_verdict());
        if is_judging || matches!(ahead, Obstacle::EarlierPlan(_)) {
            return true;
        }
        if record.is_urgent {
            return record.state() != PlanState::Proposed;
        }
        match cluster.active_plan() {
            Some(active) => {
                !cluster.interrupted.is_empty() && active.has_urgent_work() && active.effective_cause().is_none()
            }
            // The rollouts have yielded, to an urgent plan unless it is to a maintenance.
            None => cluster.open_plans().any(|open| open.is_urgent && open.is_queued()),
        }
    }

    fn during_rollout(self, record: &'a PlanRecord, rollout: &Rollout) -> Course<'a> {
        if record.state().is_restored() || record.state().is_paused() {
            return Course::Waits(Obstacle::Resume, None);
        }
        let is_active = self.cluster.active.as_ref() == Some(&record.plan.id);
        let is_unattended = record.is_unattended_repair();
        let step = (is_active && is_unattended && record.state().is_blocked()).then_some(Step::Abort);
        let cause = record.effective_cause().map(|cause| {
            let party = self.find_party(record, &cause);
            // The leader ends such a repair by itself, and proposes another.
            let party = if step.is_some() && party == Party::Person { Party::Controller } else { party };
            Obstacle::Cause(Box::new(cause), party)
        });
        // Until its actions have stopped, it is the other work that waits. And no other work can accept a loss of keys.
        let is_stopping = rollout.in_flight().next().is_some() && rollout.cause.is_some();
        let has_loss = record.state().is_blocked() && rollout.data_loss.required_ack().is_some();
        let precedence = match self.cluster.find_precedence(record) {
            _ if is_stopping || has_loss => None,
            // At the limit of interruptions, the active rollout goes on.
            _ if is_active && !self.cluster.must_yield() => None,
            Some(Precedence::Plan(urgent)) => Some(Obstacle::UrgentPlan(urgent)),
            Some(Precedence::Maintenance(maintenance)) => Some(Obstacle::Maintenance(maintenance)),
            None => None,
        };
        let is_moving = record.state() == PlanState::Running(Activity::Moving);
        let window = if is_moving { self.find_closed_window(&self.cluster.find_windows(record)) } else { None };
        let awaits_lease =
            matches!(cause, Some(Obstacle::Cause(_, Party::Mover))) && rollout.in_flight().next().is_none();
        let obstacle = if awaits_lease || !rollout.unmoved_values.is_empty() {
            // While the window is closed, no mover gets a lease, and the values of a cache do not move.
            precedence.or(window).or(cause)
        } else if record.plan.body.actions.iter().any(|action| rollout.is_pending(action.id)) {
            precedence.or(cause).or(window)
        } else {
            precedence.or(cause)
        };
        obstacle.map_or(Course::Runs(Step::Execute), |obstacle| Course::Waits(obstacle, step))
    }

    /// Returns who must end the `cause` of a rollout.
    fn find_party(self, record: &PlanRecord, cause: &Cause) -> Party {
        // The executor keeps trying an action that is under way or may pass, and those of an abort or a rollback.
        let is_retried =
            record.rollout.as_ref().is_some_and(|rollout| rollout.is_ending() && !record.state().is_blocked())
                || ((cause.may_pass || cause.code == CauseCode::ActionIncomplete) && record.is_retryable());
        if is_retried && cause.remedy.as_ref().is_some_and(Remedy::offers_to_skip_node) {
            return Party::Server;
        }
        if cause.needs_decision || (record.state().is_blocked() && !record.is_retryable()) {
            return Party::Person;
        }
        let has_movers = self.cluster.driver.capabilities().external_movers;
        match cause.code {
            _ if cause.may_pass => Party::Server,
            CauseCode::NoMover => Party::Mover,
            CauseCode::ActionWaiting if has_movers => Party::Mover,
            // The actions of movers are tried again when a node is back.
            CauseCode::MoverFailed if record.is_retryable() && self.has_unhealthy_node() => Party::Server,
            CauseCode::ActionWaiting
            | CauseCode::ActionStalled
            | CauseCode::ActionIncomplete
            | CauseCode::BackingOff
            | CauseCode::Outage
            | CauseCode::FencingFailed
            | CauseCode::VerificationFailed
            | CauseCode::SlotsOpen => Party::Server,
            _ => Party::Person,
        }
    }

    fn has_unhealthy_node(self) -> bool {
        self.cluster.health.iter().any(|(node, health)| health.status.is_in_outage() && !self.cluster.is_lost(node))
    }

    fn after_rollout(self, record: &'a PlanRecord) -> Course<'a> {
        match self.cluster.find_rollout_ahead(record) {
            // A follow-up is planned only when no other rollout is changing the cluster.
            Some(running) if record.follow_up().is_some() => Course::Waits(Obstacle::Rollout(running), None),
            _ => Course::Runs(Step::Conclude),
        }
    }

    fn find_closed_window(self, windows: &Windows) -> Option<Obstacle<'a>> {
        let opens_at = windows.opens_at(self.now)?;
        Some(if windows.never_open(self.now) { Obstacle::NoCommonWindow } else { Obstacle::Window(opens_at) })
    }
}

impl PlanRecord {
    /// Returns whether the leader has proposed the plan for a problem, and proposes another as long as that lasts.
    #[must_use]
    pub fn is_remedy(&self) -> bool {
        self.plan.author.is_system() && self.plan.driver.capabilities().observes_nodes
    }

    /// Returns whether this is a repair that only the leader has approved. After a loss of data, a person must decide
    /// how it goes on.
    fn is_unattended_repair(&self) -> bool {
        let is_unattended = self.is_remedy() && self.approvals.iter().all(|approval| approval.by.is_system());
        let has_lost_keys = self.rollout.as_ref().is_some_and(|rollout| !rollout.data_loss.is_empty());
        is_unattended && !has_lost_keys && self.request.is_repair()
    }
}
