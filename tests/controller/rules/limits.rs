//! Rule 2 for time windows and rates, as `control-rollout.md` states them.
//!
//! - An unfinished plan follows the windows that the cluster has now. Only an urgent plan ignores them.
//! - A window or a rate that an accepted request names is obeyed, also by an urgent plan.
//!
//! The windows therefore come from the policy and from what the person has sent, and never from the plan.

use std::collections::BTreeMap;

use super::{Breach, Exemption};
use crate::api::Rollout;
use crate::clock::{HOUR_S, is_window_open};
use crate::people::THROTTLED_SLOTS_PER_SECOND;
use crate::records::PlanRecord;
use crate::timeline::DriverName;
use crate::world::World;

/// The controller notices a closed window or a step of the clock within this time.
const NOTICE_S: u64 = 2;
/// The moves that can be in flight at once, which a limit on the rate does not delay.
const MOVES_AHEAD_MAX: usize = 4;

#[derive(Default)]
pub struct Limits {
    /// Oldest first.
    periods: Vec<Period>,
    /// By plan.
    traces: BTreeMap<String, Trace>,
    /// A plan can run before its author has the reply, and only the reply says which request it belongs to.
    unjudged: Vec<Advance>,
}

/// A time in which neither the hour nor the windows of the policy have changed.
struct Period {
    /// In the controller's time awake.
    from_s: u64,
    until_s: u64,
    /// The beginning of the hour on the wall clock.
    hour_s: u64,
    windows: Vec<String>,
}

struct Trace {
    started_s: u64,
    begun: usize,
    slots_done: usize,
    /// When a person has throttled the rollout, and the slots that had moved by then.
    throttled: Option<(u64, usize)>,
}

/// What a rollout has done in one log entry.
struct Advance {
    plan: String,
    awake_s: u64,
    has_begun_action: bool,
    slots_done: usize,
    elapsed_s: u64,
}

impl Limits {
    pub fn note_time(&mut self, world: &World) {
        let now_s = world.clock.awake_s();
        let hour_s = world.read_wall_clock_s() / HOUR_S * HOUR_S;
        let windows = &world.records().cluster.policy.limits.windows;
        if let Some(last) = self.periods.last_mut() {
            last.until_s = now_s;
            if last.hour_s == hour_s && last.windows == *windows {
                return;
            }
        }
        self.periods.push(Period { from_s: now_s, until_s: now_s, hour_s, windows: windows.clone() });
    }

    pub fn judge_plan(&mut self, world: &World, record: &PlanRecord) {
        // A rollback ignores the windows, and its counts fall.
        let Some(rollout) = record.rollout.as_ref().filter(|rollout| rollout.direction != "rollback") else { return };
        let now_s = world.clock.now_s();
        let new = Trace { started_s: now_s, begun: 0, slots_done: 0, throttled: None };
        let trace = self.traces.entry(record.plan.id.clone()).or_insert(new);
        let begun = count_begun(rollout);
        let slots_done = rollout.progress.slots_done;
        let has_begun_action = begun > trace.begun;
        let has_advanced = has_begun_action || slots_done > trace.slots_done;
        (trace.begun, trace.slots_done) = (begun, slots_done);
        if world.journal.borrow().throttled.contains(&record.plan.id) {
            // The slots of a cache have their new owner once their move has begun, but count only at its end.
            let in_flight = rollout.progress.actions_in_flight * record.plan.limits.slots_per_move;
            let (since_s, slots_before) = *trace.throttled.get_or_insert((now_s, slots_done + in_flight));
            let slots = slots_done.saturating_sub(slots_before);
            judge_rate(world, record, THROTTLED_SLOTS_PER_SECOND, slots, now_s - since_s);
        }
        if !has_advanced {
            return;
        }
        let elapsed_s = now_s - trace.started_s;
        if let Some(rate) = record.plan.limits.slots_per_second {
            judge_rate(world, record, rate, slots_done, elapsed_s);
        }
        let awake_s = world.clock.awake_s();
        let is_open = self.list_periods(awake_s).any(|period| is_window_open(&period.windows, period.hour_s));
        if has_begun_action && !is_open && !may_ignore_policy(world, record) {
            world.report(Breach::ActionBeginsOutsideWindow, "policy", &record.describe());
        }
        self.unjudged.push(Advance { plan: record.plan.id.clone(), awake_s, has_begun_action, slots_done, elapsed_s });
    }

    /// Compares what the rollouts have done with the limits that their requests name.
    pub fn judge_requests(&mut self, world: &World) {
        if world.journal.borrow().unanswered > 0 {
            return;
        }
        let records = world.records();
        for advance in std::mem::take(&mut self.unjudged) {
            let record = &records.plans[&advance.plan];
            let named = world.find_named_limits(record);
            let is_open =
                self.list_periods(advance.awake_s).any(|period| is_window_open(&named.windows, period.hour_s));
            if advance.has_begun_action && !is_open {
                let situation = if record.plan.urgent { "urgent-request" } else { "request" };
                world.report(Breach::ActionBeginsOutsideWindow, situation, &record.describe());
            }
            if let Some(rate) = named.slots_per_second {
                judge_rate(world, record, rate, advance.slots_done, advance.elapsed_s);
            }
        }
    }

    /// Returns the periods that the controller can have taken for the present at `awake_s`.
    fn list_periods(&self, awake_s: u64) -> impl Iterator<Item = &Period> {
        let recent = self.periods.iter().rev().take_while(move |period| period.until_s + NOTICE_S >= awake_s);
        recent.filter(move |period| period.from_s <= awake_s)
    }
}

const fn count_begun(rollout: &Rollout) -> usize {
    rollout.progress.actions_in_flight + rollout.progress.actions_done + rollout.progress.actions_failed
}

/// Returns whether a window keeps the next action of the plan from beginning.
pub fn is_held_by_window(world: &World, record: &PlanRecord) -> bool {
    let now_s = world.read_wall_clock_s();
    let has_begun = record.rollout.as_ref().is_some_and(|rollout| count_begun(rollout) > 0);
    // What remains of an urgent plan can be ordinary work.
    let follows_policy = !record.plan.urgent || has_begun;
    !is_window_open(&world.find_named_limits(record).windows, now_s)
        || (follows_policy && !is_window_open(&world.records().cluster.policy.limits.windows, now_s))
}

fn may_ignore_policy(world: &World, record: &PlanRecord) -> bool {
    let plan = &record.plan;
    // Decision 0026: a plan that moves slots is urgent only if it also assigns some.
    let is_urgent = plan.has_action("assign_slots") || (plan.urgent && !plan.has_action("move_slots"));
    let records = world.records();
    let mut owners = records.shards.iter().filter(|shard| !shard.ranges.is_empty());
    let has_failed_owner = owners.any(|shard| world.has_failed_lately(records.find_node(&shard.primary)));
    let is_return = world.setup.driver == DriverName::None && plan.is_by_leader();
    world.exempts(Exemption::UrgentPlanIgnoresPolicyWindow, is_urgent)
        || world.exempts(Exemption::ReturnServesFailover, is_return && has_failed_owner)
}

fn judge_rate(world: &World, record: &PlanRecord, rate: usize, slots: usize, elapsed_s: u64) {
    let allowed = rate * usize::try_from(elapsed_s + 1).unwrap() + MOVES_AHEAD_MAX * record.plan.limits.slots_per_move;
    if slots > allowed {
        let situation = match world.setup.driver {
            DriverName::Manual => "movers",
            _ if record.plan.urgent => "urgent",
            _ if world.journal.borrow().clock_stepped_s.is_some() => "after-clock-step",
            _ => "",
        };
        let detail = format!("{slots} slots in {elapsed_s} s, at a limit of {rate}: {}", record.describe());
        world.report(Breach::SlotsMoveTooFast, situation, &detail);
    }
}
