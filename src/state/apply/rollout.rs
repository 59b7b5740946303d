//! The life of a rollout but for its actions: start, steering, blocking, completion, and its ends.

use std::collections::BTreeSet;

use super::super::{Cluster, Event, PlanRecord, SteerVerb};
use super::fresh::{check_fit, refuse_state};
use super::propose::check_policy;
use super::review::plan_step;
use super::{Context, Step, TEXT_MAX_BYTES, count};
use crate::domain::{
    ActionState, Cause, DataLossReport, DriverKind, PlanId, PlanState, PlanVerb, Rejection, Rollout, RolloutState,
    RolloutVerb,
};

/// The warning that undoing a flip must acknowledge: the source may still hold what it cached before.
const STALE_CACHE: &str = "stale-cache";
/// Most warnings that a rollout keeps; the audit has all of them.
const WARNINGS_MAX: usize = 16;

pub(super) fn start(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Step, Rejection> {
    let record = cluster.record(id)?;
    cluster.refuse_while_active()?;
    let state = record.state.after(PlanVerb::Start).ok_or_else(|| refuse_state(id, record.state, "start"))?;
    check_fit(cluster, &record.plan, context.now, "start")?;
    if record.approvals.is_empty() && !check_policy(cluster, &record.plan)? {
        let why = "it was approved by policy for its size, and the policy asks for an approval now";
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes: vec![why.to_owned()] });
    }
    let record = cluster.record_mut(id)?;
    record.state = state;
    record.rollout = Some(Rollout::new(id.clone(), context.by.clone(), context.now));
    let body = &record.plan.body;
    let slots = body.actions.iter().map(|action| action.kind.touched()).sum();
    let summary = format!("rollout started: {}, {}", count(body.actions.len(), "action"), count(slots, "slot"));
    cluster.active = Some(id.clone());
    cluster.started = Some(id.clone());
    let mut step = rollout_step(cluster, id, summary);
    step.events.insert(0, cluster.plan_changed(id));
    Ok(step)
}

pub(super) fn steer(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    verb: SteerVerb,
    acks: &BTreeSet<String>,
) -> Result<Step, Rejection> {
    let (verb, name, done) = match verb {
        SteerVerb::Pause => (RolloutVerb::Pause, "pause", "paused"),
        SteerVerb::Resume => (RolloutVerb::Resume, "resume", "resumed"),
        SteerVerb::Abort => (RolloutVerb::Abort, "abort", "aborting"),
        SteerVerb::RollBack => (RolloutVerb::RollBack, "roll back", "rolling back"),
    };
    let rollout = running(cluster, id, name)?;
    let state = after(rollout, verb).ok_or_else(|| refuse_rollout(rollout, name))?;
    let touched = rollout.in_state(&[ActionState::Begun, ActionState::Done, ActionState::Reverting]).next().is_some();
    if verb == RolloutVerb::RollBack && cluster.driver == DriverKind::Flip && touched && !acks.contains(STALE_CACHE) {
        let missing = vec![STALE_CACHE.to_owned()];
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing });
    }
    let moves_slots = matches!(state, RolloutState::Running | RolloutState::RollingBack);
    if let Some(ack) = rollout.data_loss.required_ack().filter(|ack| moves_slots && !acks.contains(ack)) {
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing: vec![ack] });
    }
    let rollout = running_mut(cluster, id)?;
    if moves_slots {
        rollout.data_loss.acknowledged = rollout.data_loss.reports.len();
    }
    rollout.reason = match verb {
        // A resumed abort or rollback keeps its original reason.
        RolloutVerb::Resume => rollout.reason.take().filter(|_| state != RolloutState::Running),
        _ => context.reason.map(str::to_owned),
    };
    rollout.state = state;
    rollout.cause = None;
    rollout.rollback_interrupted = false;
    rollout.restored = false;
    if state == RolloutState::Running {
        // Pending again: an action without an entry. What went wrong stands in the audit.
        rollout.actions.forget_failed();
    }
    let in_flight = rollout.in_flight().count();
    let summary = format!("rollout {done}, {} in flight", count(in_flight, "action"));
    Ok(end_when_idle(cluster, context, id, summary))
}

/// The state after an operator's verb. One that was restored while it ended goes on with that when it is resumed, or told to
/// end in the same way.
fn after(rollout: &Rollout, verb: RolloutVerb) -> Option<RolloutState> {
    if rollout.rollback_interrupted && verb == RolloutVerb::Resume {
        return Some(RolloutState::RollingBack);
    }
    let goes_on = match rollout.state {
        RolloutState::Aborting => matches!(verb, RolloutVerb::Resume | RolloutVerb::Abort),
        RolloutState::RollingBack => matches!(verb, RolloutVerb::Resume | RolloutVerb::RollBack),
        _ => false,
    };
    if rollout.restored && goes_on { Some(rollout.state) } else { rollout.state.after(verb) }
}

pub(super) fn throttle(cluster: &mut Cluster, id: &PlanId, pace: Option<u32>) -> Result<Step, Rejection> {
    running(cluster, id, "throttle")?;
    let most = cluster.plans[id].plan.limits.slots_per_second;
    if let Some(pace) = pace {
        if pace == 0 {
            return Err(Rejection::invalid("slots_per_second", &"0 is not a pace: pause the rollout instead"));
        }
        if let Some(most) = most.filter(|&most| pace > most) {
            let why = format!("{pace} is more than the {most} that were approved");
            return Err(Rejection::invalid("slots_per_second", &why));
        }
    }
    running_mut(cluster, id)?.slots_per_second = pace;
    let shown = |pace: Option<u32>| pace.map_or_else(|| "no limit".to_owned(), |pace| format!("{pace} slots/s"));
    let summary = match pace {
        Some(_) => format!("pace lowered to {}", shown(pace)),
        None => format!("pace back to the approved one: {}", shown(most)),
    };
    Ok(rollout_step(cluster, id, summary))
}

pub(super) fn block(cluster: &mut Cluster, id: &PlanId, cause: &Cause) -> Result<Step, Rejection> {
    let rollout = running(cluster, id, "block")?;
    // One that is ending goes on with that: only why it cannot is kept.
    let ends = matches!(rollout.state, RolloutState::Aborting | RolloutState::RollingBack);
    let state = if ends { Some(rollout.state) } else { rollout.state.after(RolloutVerb::Block) };
    let state = state.ok_or_else(|| refuse_rollout(rollout, "block"))?;
    let rollout = running_mut(cluster, id)?;
    rollout.state = state;
    let cause = rollout.cause.insert(cause.truncated(TEXT_MAX_BYTES));
    let verb = if ends { "held up" } else { "blocked" };
    let summary = format!("rollout {verb}: {cause}");
    Ok(rollout_step(cluster, id, summary))
}

/// Sets or clears what a rollout is waiting for. The cause of an abort or a rollback is set by [`block`].
pub(super) fn set_cause(cluster: &mut Cluster, id: &PlanId, cause: Option<&Cause>) -> Result<Step, Rejection> {
    let rollout = running(cluster, id, "update")?;
    match rollout.state {
        RolloutState::Running | RolloutState::Paused => {}
        RolloutState::Aborting | RolloutState::RollingBack if cause.is_none() => {}
        _ => return Err(refuse_rollout(rollout, "update")),
    }
    let cause = cause.map(|cause| cause.truncated(TEXT_MAX_BYTES));
    let summary = match &cause {
        Some(cause) => format!("rollout waiting: {cause}"),
        None => "rollout no longer waiting".to_owned(),
    };
    running_mut(cluster, id)?.cause = cause;
    Ok(rollout_step(cluster, id, summary))
}

/// Records evidence of lost keys and blocks the rollout. An abort continues, because it begins no actions.
///
/// Repeating an unacknowledged report changes nothing. After an acknowledgement, the same report is new evidence.
pub(super) fn report_data_loss(cluster: &mut Cluster, id: &PlanId, report: &DataLossReport) -> Result<Step, Rejection> {
    let report = DataLossReport { slots: report.slots.clone(), evidence: report.evidence.truncated(TEXT_MAX_BYTES) };
    if running(cluster, id, "report data loss")?.data_loss.unacknowledged().contains(&report) {
        return Ok(Step::default());
    }
    let summary = format!("data loss in slots {}: {}", report.slots, report.evidence);
    let rollout = running_mut(cluster, id)?;
    rollout.data_loss.reports.push(report);
    rollout.rollback_interrupted |= rollout.state == RolloutState::RollingBack;
    rollout.state = rollout.state.after(RolloutVerb::ReportDataLoss).unwrap_or(rollout.state);
    Ok(rollout_step(cluster, id, summary))
}

/// Keeps what has gone wrong for good, in whatever state the rollout is. Once: the executor says it again where it did not hear that it
/// was kept.
pub(super) fn warn(cluster: &mut Cluster, id: &PlanId, warning: &Cause) -> Result<Step, Rejection> {
    let warning = warning.truncated(TEXT_MAX_BYTES);
    if running(cluster, id, "warn of")?.warnings.contains(&warning) {
        return Ok(Step::default());
    }
    let summary = format!("warning: {warning}");
    let warnings = &mut running_mut(cluster, id)?.warnings;
    if warnings.len() == WARNINGS_MAX {
        warnings.remove(0);
    }
    warnings.push(warning);
    Ok(rollout_step(cluster, id, summary))
}

/// Ends a rollout whose every action is done and whose slots are where the plan wants them.
pub(super) fn complete(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Step, Rejection> {
    let rollout = running(cluster, id, "complete")?;
    if let Some((verb, plan_verb, done)) = end_of(rollout) {
        finish_rollout(cluster, context, id, verb, plan_verb);
        return Ok(rollout_step(cluster, id, format!("rollout {done}")));
    }
    if rollout.state.after(RolloutVerb::Succeed).is_none() {
        return Err(refuse_rollout(rollout, "complete"));
    }
    let plan = &cluster.plans[id].plan;
    let actions = &plan.body.actions;
    let open = actions.iter().filter(|action| rollout.state_of(action.id) != Some(ActionState::Done)).count();
    if open > 0 {
        let all = actions.len();
        return Err(Rejection::conflict(format!("{open} of {all} actions of plan {id} are not done")));
    }
    for action in actions {
        let misplaced = |to| {
            let mut slots = action.kind.ranges().iter().flat_map(|range| range.slots());
            slots.find(|slot| cluster.table.owner(*slot) != Some(to))
        };
        if let Some(slot) = action.kind.target().and_then(misplaced) {
            return Err(Rejection::conflict(format!("slot {slot} is not where {} of plan {id} wants it", action.id)));
        }
    }
    let summary = format!("rollout complete: {}", count(actions.len(), "action"));
    if rollout.data_loss.is_empty() {
        finish_rollout(cluster, context, id, RolloutVerb::Succeed, PlanVerb::Succeed);
    } else {
        finish_rollout(cluster, context, id, RolloutVerb::CompleteWithDataLoss, PlanVerb::CompleteWithDataLoss);
    }
    Ok(rollout_step(cluster, id, summary))
}

/// After an abort or a rollback the rollout ends as soon as nothing is left to wait for; where nodes can be asked, the executor
/// asks them before it completes it.
pub(super) fn end_when_idle(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId, summary: String) -> Step {
    let rollout = cluster.plans[id].rollout.as_ref().expect("called for a rollout");
    let Some((verb, plan_verb, done)) = end_of(rollout).filter(|_| !cluster.driver.asks_nodes()) else {
        return rollout_step(cluster, id, summary);
    };
    finish_rollout(cluster, context, id, verb, plan_verb);
    rollout_step(cluster, id, format!("{summary}; rollout {done}"))
}

/// How a rollout that is aborted or rolled back ends, once nothing is left to wait for.
fn end_of(rollout: &Rollout) -> Option<(RolloutVerb, PlanVerb, &'static str)> {
    let idle = rollout.in_flight().next().is_none();
    let undone = rollout.in_state(&[ActionState::Done]).next().is_none();
    match rollout.state {
        RolloutState::Aborting if idle => Some((RolloutVerb::EndAbort, PlanVerb::Abort, "aborted")),
        RolloutState::RollingBack if idle && undone => {
            Some((RolloutVerb::EndRollBack, PlanVerb::RollBack, "rolled back"))
        }
        _ => None,
    }
}

fn finish_rollout(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId, verb: RolloutVerb, plan_verb: PlanVerb) {
    let record = cluster.record_mut(id).expect("looked up before");
    record.state = record.state.after(plan_verb).expect("its rollout runs");
    let rollout = record.rollout.as_mut().expect("its rollout runs");
    rollout.state = rollout.state.after(verb).expect("checked before");
    rollout.ended_at = Some(context.now);
    // What it waited for is over, also for somebody to look at it after a restore.
    (rollout.restored, rollout.cause) = (false, None);
    cluster.active = None;
}

/// The rollout, unless it has not started or has ended.
pub(super) fn running<'a>(cluster: &'a Cluster, id: &PlanId, verb: &str) -> Result<&'a Rollout, Rejection> {
    let record = cluster.record(id)?;
    match &record.rollout {
        Some(rollout) if record.state == PlanState::Running => Ok(rollout),
        Some(rollout) => Err(refuse_rollout(rollout, verb)),
        None => Err(refuse_state(id, record.state, verb)),
    }
}

pub(super) fn running_mut<'a>(cluster: &'a mut Cluster, id: &PlanId) -> Result<&'a mut Rollout, Rejection> {
    let record: &mut PlanRecord = cluster.record_mut(id)?;
    Ok(record.rollout.as_mut().expect("looked up before"))
}

pub(super) fn refuse_rollout(rollout: &Rollout, verb: &str) -> Rejection {
    let (plan, state) = (rollout.plan.to_string(), rollout.state.as_str().to_owned());
    Rejection::RolloutState { plan, state, verb: verb.to_owned() }
}

/// What every step about one rollout has.
pub(super) fn rollout_step(cluster: &Cluster, id: &PlanId, summary: String) -> Step {
    let mut step = plan_step(cluster, id, summary);
    let state = cluster.plans[id].rollout.as_ref().expect("called for a rollout").state;
    let changed = Event::RolloutChanged { cluster: cluster.name.clone(), plan: id.clone(), state };
    if state.is_final() {
        step.events.push(changed);
    } else {
        step.events = vec![changed];
    }
    step
}
