//! Rule 7: whatever a request waits for exists, can move, and does not wait for that request. A request needs a person
//! only if it cannot go on without one, and that has been announced.

use std::collections::{BTreeMap, BTreeSet};

use super::limits::is_held_by_window;
use super::{Breach, Deadlines, Exemption, has_word, is_in_trouble};
use crate::api::{Node, Rollout};
use crate::clock::DAY_S;
use crate::records::{PlanRecord, Records};
use crate::timeline::DriverName;
use crate::world::World;

/// A verdict can take two minutes, and the leader repeats the checks of a start for three.
const WAIT_MAX_S: u64 = 220;
/// The default of the policy's `ttl`, less the time between two readings.
const TTL_S: u64 = DAY_S - 60;

#[derive(Default)]
pub struct Waits {
    /// The approved plans that last said that they only wait in the queue.
    queued: BTreeSet<String>,
    /// Those of them that have been stale for too long.
    stale: BTreeSet<String>,
    /// When each approved plan last said that it would start by itself, in true time and on the wall clock.
    scheduled_s: BTreeMap<String, (u64, u64)>,
    /// The rollouts that have said that they need a person, until a person does something.
    appeals: BTreeMap<String, Appeal>,
}

/// What had happened when a rollout began to need a person.
struct Appeal {
    state: String,
    calls: usize,
    actions_done: usize,
    /// Those of other plans that had ended.
    rollouts: usize,
}

impl Waits {
    pub fn judge_plan(&mut self, world: &World, record: &PlanRecord) {
        self.judge_approval(world, record);
        if record.is_newest() {
            judge_agreement(world, record);
            self.judge_appeal(world, record);
        }
    }

    /// Checks that a plan which only waited for its turn does not turn out to have waited in vain.
    fn judge_approval(&mut self, world: &World, record: &PlanRecord) {
        let id = &record.plan.id;
        let was_queued = self.queued.remove(id);
        let now_s = world.clock.now_s();
        let wall_s = world.read_wall_clock_s();
        if is_scheduled(record) {
            self.scheduled_s.insert(id.clone(), (now_s, wall_s));
        }
        if is_queued(record) {
            self.queued.insert(id.clone());
        } else if let Some((at_s, at_wall_s)) = self.scheduled_s.get(id).filter(|_| record.plan.state.is("expired")) {
            let had_time = now_s >= at_s + TTL_S || wall_s >= at_wall_s + TTL_S;
            if was_queued || !world.exempts(Exemption::OperatorHadTime, had_time) {
                world.report(Breach::QueuedApprovalLapses, "expired", &record.describe());
            }
        } else if was_queued
            && self.stale.contains(id)
            && record.outcome.plan.state.is("proposed")
            && !record.plan.is_by_leader()
        {
            world.report(Breach::QueuedApprovalLapses, "stale", &record.describe());
        }
    }

    /// `http-api.md`: `needs_person` is true while the plan cannot go on without someone.
    fn judge_appeal(&mut self, world: &World, record: &PlanRecord) {
        let Some(rollout) = &record.rollout else { return };
        let calls = world.journal.borrow().calls;
        let count_rollouts = || {
            let records = world.records();
            let others = records.plans.values().filter(|other| other.plan.id != record.plan.id);
            others.filter_map(|other| other.rollout.as_ref()?.ended_at.as_ref()).count()
        };
        let actions_done = rollout.count_actions_in_effect();
        self.appeals.retain(|_, appeal| appeal.calls == calls);
        if record.outcome.needs_person {
            let state = record.plan.state.word().to_owned();
            let appeal = || Appeal { state, calls, actions_done, rollouts: count_rollouts() };
            if world.journal.borrow().open_calls == 0 {
                self.appeals.entry(record.plan.id.clone()).or_insert_with(appeal);
            }
            return;
        }
        let Some(appeal) = self.appeals.get(&record.plan.id) else { return };
        // The leader may abort a repair of its own, which is no way of going on.
        let has_ended = rollout.ended_at.is_some() && (appeal.state != "blocked" || !rollout.state.is("aborted"));
        if (has_ended || actions_done != appeal.actions_done)
            && !world.exempts(Exemption::OtherPlanRemovesObstacle, count_rollouts() > appeal.rollouts)
        {
            world.report(Breach::GoesOnWithoutNeededPerson, &appeal.state, &record.describe());
        }
    }

    pub fn judge(&mut self, world: &World, deadlines: &mut Deadlines) {
        let records = world.records();
        for record in records.list_unfinished() {
            let id = &record.plan.id;
            if is_queued(record) && !record.plan.freshness.fresh && deadlines.is_overdue(format!("{id} is stale"), 30) {
                self.stale.insert(id.clone());
            }
            if is_void(world, &records, record) && deadlines.is_overdue(format!("{id} is void"), WAIT_MAX_S) {
                world.report(Breach::VoidRequestStaysOpen, "", &record.describe());
            }
            let Some((breach, situation)) = find_fault(world, &records, record) else { continue };
            let progress = record
                .rollout
                .as_ref()
                .map(|rollout| (&rollout.state, rollout.count_actions_in_effect(), rollout.progress.slots_done));
            // The leader repeats the checks of one plan at a time.
            let delayed = records.list_unfinished().filter(|other| other.outcome.wait_code() == "server").count();
            // A plan that becomes the next one has the whole time for its checks again.
            let is_behind = is_behind_rollout(&records, record);
            let state = format!("{id} {breach:?} {situation} {progress:?} {delayed} {is_behind}");
            if deadlines.is_overdue(state, WAIT_MAX_S) {
                world.report(breach, &situation, &record.describe());
            }
        }
    }
}

/// Checks that a request needs a person exactly if it waits for one.
fn judge_agreement(world: &World, record: &PlanRecord) {
    let waits_for_person = matches!(record.outcome.wait_code(), "review" | "start" | "operator");
    if record.outcome.needs_person != waits_for_person {
        let situation = if waits_for_person { "only-waits" } else { "only-needs" };
        world.report(Breach::PersonAndWaitDisagree, situation, &record.describe());
    }
}

/// Returns whether a request that has not started is about a shard that the cluster no longer has.
fn is_void(world: &World, records: &Records, record: &PlanRecord) -> bool {
    if record.rollout.is_some() {
        return false;
    }
    let journal = world.journal.borrow();
    let Some(request) = journal.find_request(records, record) else {
        return false;
    };
    let body = &request.body;
    let names = |node: &&Node| {
        let address = node.address.as_str();
        body["reweight"].get(address).is_some()
            || body["bounds"].get(address).is_some()
            || body["move_slots"]["to"] == address
            || body["switchover"]["shard"] == address
    };
    request.nodes.iter().filter(names).any(|node| records.shards.iter().all(|shard| shard.id != node.shard))
}

fn is_behind_rollout(records: &Records, record: &PlanRecord) -> bool {
    record.rollout.is_none() && records.list_unfinished().any(|other| other.rollout.is_some())
}

fn is_queue_held(records: &Records) -> bool {
    let mut rollouts = records.list_unfinished().filter_map(|record| record.rollout.as_ref());
    !records.cluster.maintenance.is_empty() || rollouts.any(|rollout| rollout.cause.is_some())
}

fn is_scheduled(record: &PlanRecord) -> bool {
    let is_asked_to_start = record.plan.state.is("approved") && record.outcome.plan.starts_on_approval;
    record.is_newest() && is_asked_to_start && record.outcome.is_in_progress()
}

fn is_queued(record: &PlanRecord) -> bool {
    let waits_in_queue = matches!(record.outcome.wait_code(), "request" | "window" | "maintenance" | "nothing");
    is_scheduled(record) && waits_in_queue
}

/// Returns what is wrong if the request stays as it is.
fn find_fault(world: &World, records: &Records, record: &PlanRecord) -> Option<(Breach, String)> {
    let journal = world.journal.borrow();
    let plan = &record.plan;
    let state = plan.state.word();
    let code = record.outcome.wait_code();
    let is_justified = match code {
        "nothing" if record.rollout.as_ref().is_some_and(|rollout| rollout.overlap_ends_at.is_some()) => {
            world.exempts(Exemption::OverlapLasts, !records.topology.moving.is_empty())
        }
        "nothing" => return Some((Breach::RequestStandsStill, state.to_owned())),
        "request" => return find_dead_end(records, record).map(|breach| (breach, String::new())),
        "review" => journal.has_asked_for_review(records, plan),
        "operator" | "start" => {
            let is_paused = record.rollout.as_ref().is_some_and(Rollout::is_paused);
            let is_known = !plan.state.is("proposed") || journal.has_asked_for_review(records, plan);
            let is_unscheduled = record.rollout.is_none() && !record.outcome.plan.starts_on_approval && is_known;
            journal.has_announced("request.blocked", &plan.id)
                || world.exempts(Exemption::PersonKnowsOfWait, is_paused || is_unscheduled)
        }
        "maintenance" => !records.cluster.maintenance.is_empty(),
        "window" => is_held_by_window(world, record),
        "server" => {
            // The values of a cache move for as long as the overlap lasts.
            let moves_values = world.setup.driver == DriverName::Cache && !records.topology.moving.is_empty();
            is_named_server_in_trouble(world, records, record)
                || world.exempts(Exemption::QueueIsHeld, is_behind_rollout(records, record) && is_queue_held(records))
                || world.exempts(Exemption::ServersHaveDrifted, world.servers.read().has_drifted())
                || world.exempts(Exemption::OverlapLasts, moves_values)
        }
        "mover" => {
            world.movers.borrow().are_troubled(world.clock.now_s())
                || records.nodes.iter().any(|node| is_in_trouble(world, node))
        }
        _ => false,
    };
    (!is_justified).then(|| (Breach::WaitsInVain, format!("{code}:{state}")))
}

/// Follows the requests that wait for each other. Returns what is wrong, unless the last one waits for something else.
fn find_dead_end<'a>(records: &'a Records, mut record: &'a PlanRecord) -> Option<Breach> {
    let mut visited = BTreeSet::new();
    while visited.insert(&record.request) {
        let other = record.outcome.waiting_for.as_ref()?.plan.as_ref()?;
        match records.find_newest(other) {
            Some(other) if other.is_unfinished() => record = other,
            _ => return Some(Breach::WaitsForEndedRequest),
        }
    }
    Some(Breach::RequestsWaitForEachOther)
}

/// Returns whether a server that the wait names is in trouble, or another one of its shard. If it names none, any
/// server of the cluster or of the plan counts.
fn is_named_server_in_trouble(world: &World, records: &Records, record: &PlanRecord) -> bool {
    let message = record.outcome.waiting_for.as_ref().map_or("", |wait| &wait.message);
    let is_named = |node: &&Node| has_word(message, &node.address) || has_word(message, &node.id);
    let named: BTreeSet<&String> = records.nodes.iter().filter(is_named).map(|node| &node.shard).collect();
    let mut nodes = records.nodes.iter().filter(|node| named.is_empty() || named.contains(&node.shard));
    let is_new_server_down = record.plan.list_servers().any(|server| {
        let model = world.servers.read();
        !model.is_running(server) && (named.is_empty() || has_word(message, &model.server(server).address.to_string()))
    });
    is_new_server_down || nodes.any(|node| (node.state != "lost" || is_named(&node)) && is_in_trouble(world, node))
}
