//! Rule 2: what a plan shows is what happens. Rule 3: a request that is done holds, and a rollback leaves nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use slotkeeper_core::domain::SlotSet;

use crate::api::{Node, Rollout};
use crate::clock::is_window_open;
use crate::model::{ServerNumber, find_number};
use crate::people::THROTTLED_SLOTS_PER_SECOND;
use crate::records::{PlanRecord, Records};
use crate::timeline::DriverName;
use crate::world::{Answer, SentRequest, World};

/// A move that has begun in its window may end this long after it.
const WINDOW_GRACE_S: u64 = 60;
/// The moves that can be in flight at once, which a limit on the rate does not delay.
const MOVES_AHEAD_MAX: usize = 4;

#[derive(Default)]
pub struct Results {
    /// By plan.
    rollouts: BTreeMap<String, Trace>,
    /// What each sent request has lacked in every reading so far, by its index.
    gaps: BTreeMap<usize, Vec<Gap>>,
    /// The number of sent requests whose answer has been judged.
    answered: usize,
    /// The servers of the nodes after the last log entry.
    members: BTreeSet<ServerNumber>,
}

/// A field of a request that the cluster does not fulfil, and the address that it is about.
pub type Gap = (&'static str, String);

/// What a rollout has done so far.
struct Trace {
    /// The limit on slots per second, since when it has applied, and the slots that had moved by then.
    rate: (Option<usize>, u64, usize),
    slots_done: usize,
    /// The plan's slots that have been with their target at some time.
    arrived: SlotSet,
    /// The servers that became nodes when the rollout began.
    added: BTreeSet<ServerNumber>,
    /// Whether the last reading showed no obstacle, so that no move was waiting for a server.
    was_moving: bool,
    /// The number of plans at the last reading.
    plans: usize,
}

impl Results {
    pub fn judge_plan(&mut self, world: &World, record: &PlanRecord) {
        self.judge_requests(world, record);
        let Some(rollout) = &record.rollout else { return };
        let trace = self.rollouts.entry(record.plan.id.clone()).or_insert_with(|| Trace {
            rate: (record.plan.limits.slots_per_second, world.clock.now_s(), 0),
            slots_done: 0,
            arrived: SlotSet::new(),
            added: record.plan.list_servers().filter(|server| !self.members.contains(server)).collect(),
            was_moving: true,
            plans: world.records().plans.len(),
        });
        let is_throttled = world.journal.borrow().throttled.contains(&record.plan.id);
        if is_throttled && trace.rate.0.is_none_or(|rate| rate > THROTTLED_SLOTS_PER_SECOND) {
            trace.rate = (Some(THROTTLED_SLOTS_PER_SECOND), world.clock.now_s(), rollout.progress.slots_done);
        }
        let arrived_before = trace.arrived.len();
        judge_count(world, record, rollout, trace);
        // The slots can also reach their target through another plan, and the rollout then skips them.
        let arrivals = trace.arrived.len() - arrived_before;
        let is_alone = trace.plans == world.records().plans.len();
        if arrivals > 0 && rollout.progress.slots_done == trace.slots_done + arrivals && trace.was_moving && is_alone {
            judge_limits(world, record, rollout.progress.slots_done, trace);
        }
        trace.slots_done = rollout.progress.slots_done;
        trace.plans = world.records().plans.len();
        trace.was_moving = rollout.cause.is_none();
        if rollout.state.is("rolled_back") {
            let records = world.records();
            let mut added =
                records.nodes.iter().filter(|node| node.server().is_some_and(|server| trace.added.contains(&server)));
            // A shard stays if failovers have left no other one to take its slots.
            let can_leave =
                |node: &Node| records.nodes.iter().any(|other| other.shard != node.shard && other.state == "active");
            // Another plan can have made a new replica the primary of its shard.
            let others =
                records.plans.values().filter(|other| other.sequence > record.sequence && other.rollout.is_some());
            let promotions = others.flat_map(|other| &other.plan.actions).filter(|action| action.kind == "promote");
            let promoted: BTreeSet<&String> = promotions.filter_map(|action| action.to.as_ref()).collect();
            if let Some(node) =
                added.find(|node| node.state == "active" && can_leave(node) && !promoted.contains(&node.id))
            {
                world.report(
                    3,
                    "rollback-leaves-server",
                    &format!("{} is active, and {}", node.address, record.describe()),
                );
            }
        }
    }

    /// Checks the requests that have led to a plan. Another plan can undo a part of a request before its verdict, so it
    /// is enough that each part has held at some time.
    fn judge_requests(&mut self, world: &World, record: &PlanRecord) {
        let records = world.records();
        let mut first_gap = None;
        let mut answers = BTreeSet::new();
        for (index, request) in world.journal.borrow().requests.iter().enumerate() {
            let Answer::Plan(plan) = &request.answer else { continue };
            // A repetition that gets the same plan is the same request, whose parts can have held before it was sent.
            if answers.insert(plan.clone()) && records.plans.get(plan).is_some_and(|own| own.request == record.request)
            {
                let mut present = list_gaps(&records, &request.body);
                present.retain(|(field, _)| *field != "add" || !has_primary_left_shard(&records, request));
                let lasting = self.gaps.entry(index).or_insert_with(|| present.clone());
                lasting.retain(|gap| present.contains(gap));
                first_gap = first_gap.or(lasting.first().cloned());
            }
        }
        if let Some((field, address)) = first_gap.filter(|_| record.is_newest() && record.outcome.state.is("done")) {
            world.report(3, &format!("done-but-does-not-hold:{field}"), &format!("{address}: {}", record.describe()));
        }
    }

    /// Checks the requests for which the controller has seen no need of a plan.
    pub fn judge_answers(&mut self, world: &World) {
        let records = world.records();
        self.members = records.nodes.iter().filter_map(Node::server).collect();
        let mut gaps = Vec::new();
        for request in &world.journal.borrow().requests[self.answered..] {
            self.answered += 1;
            // During a rollout, the answer is about the cluster that the rollout will leave.
            // An address that a server has left can mean a former node.
            if request.answer == Answer::Holds
                && !world.servers.read().has_moved_server()
                && records.list_unfinished().all(|record| record.rollout.is_none())
            {
                gaps.extend(list_gaps(&records, &request.body).into_iter().map(|gap| (gap, request.name.clone())));
            }
        }
        for ((field, address), name) in gaps {
            world.report(3, &format!("no-plan-but-does-not-hold:{field}"), &format!("{address} in request {name}"));
        }
    }
}

/// Checks a rollout that has just moved slots.
fn judge_limits(world: &World, record: &PlanRecord, slots_done: usize, trace: &Trace) {
    let limits = &record.plan.limits;
    let now_s = world.clock.now_s();
    // `control-rollout.md`: a plan for slots that nobody serves is urgent, and does not wait for a window.
    let records = world.records();
    let has_dead_primary =
        records.nodes.iter().any(|node| node.role == "primary" && !world.servers.read().answers(&node.address));
    let ends_outage =
        record.plan.has_action("assign_slots") || (world.setup.driver == DriverName::None && has_dead_primary);
    if ends_outage || !record.plan.has_action("move_slots") {
        return;
    }
    if !is_window_open(&record.windows, now_s) && !is_window_open(&record.windows, now_s.saturating_sub(WINDOW_GRACE_S))
    {
        world.report(2, "slots-move-outside-window", &record.describe());
    }
    let (Some(rate), since_s, slots_before) = trace.rate else { return };
    let elapsed_s = usize::try_from(now_s + 1 - since_s).unwrap();
    let slots = slots_done.saturating_sub(slots_before);
    if slots > rate * elapsed_s + MOVES_AHEAD_MAX * limits.slots_per_move {
        world.report(2, "slots-move-too-fast", &format!("{slots} slots in {elapsed_s} s: {}", record.describe()));
    }
}

fn judge_count(world: &World, record: &PlanRecord, rollout: &Rollout, trace: &mut Trace) {
    let mut repaired = 0;
    for action in &record.plan.actions {
        repaired += usize::from(action.slot.is_some());
        if let Some(target) = world.records().shards.iter().find(|shard| Some(&shard.id) == action.to.as_ref()) {
            trace.arrived.insert_all(&action.ranges.intersection(&target.ranges));
        }
    }
    let counted = rollout.progress.slots_done;
    if rollout.has_succeeded() && counted > trace.arrived.len() + repaired {
        let detail =
            format!("it counts {counted} slots, and {} have moved: {}", trace.arrived.len(), record.describe());
        world.report(2, "rollout-counts-unmoved-slots", &detail);
    }
}

/// Returns whether an address in a `replica_of` of `request` has joined another shard since. The request means the shard
/// that the address was in when it was sent.
fn has_primary_left_shard(records: &Records, request: &SentRequest) -> bool {
    for entry in request.body["add"].as_array().into_iter().flatten() {
        if let Some(old) = request.nodes.iter().find(|node| entry["replica_of"] == node.address)
            && records.find_node_at(&old.address).is_some_and(|new| new.shard != old.shard)
        {
            return true;
        }
    }
    false
}

/// Compares the cluster with the request `body`.
pub fn list_gaps(records: &Records, body: &Value) -> Vec<Gap> {
    let mut gaps = Vec::new();
    let list = |pointer: &str| body.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    for entry in list("/add") {
        let address = text(entry.get("address").unwrap_or(entry));
        let peer = entry["replica_of"]
            .as_str()
            .and_then(|peer| records.find_node_at(peer))
            .filter(|peer| peer.role == "primary");
        if records.find_node_at(&address).is_none_or(|node| peer.is_some_and(|peer| peer.shard != node.shard)) {
            gaps.push(("add", address));
        }
    }
    for address in list("/drain").chain(list("/drain_shards")).map(text) {
        // A server that was given up can have joined again under a new ID.
        let node = records.find_node_at(&address).filter(|node| body["lost"] != true || node.state != "active");
        if node.is_some_and(|node| body["keep"] != true || node.state == "active") {
            gaps.push(("drain", address));
        }
    }
    for (address, weight) in body["reweight"].as_object().into_iter().flatten() {
        if records.find_shard_at(address).is_some_and(|shard| *weight != shard.weight) {
            gaps.push(("reweight", address.clone()));
        }
    }
    if let Some(address) = body["move_slots"]["to"].as_str() {
        let slots: SlotSet =
            serde_json::from_value(body["move_slots"]["ranges"].clone()).expect("the ranges are valid");
        if records.find_shard_at(address).is_some_and(|shard| !slots.is_subset(&shard.ranges)) {
            gaps.push(("move-slots", address.to_owned()));
        }
    }
    if let Some(address) = body["switchover"]["to"].as_str()
        && records.find_node_at(address).is_none_or(|node| node.role != "primary")
    {
        gaps.push(("switchover", address.to_owned()));
    }
    let listed: Vec<String> = list("/desired/nodes").map(text).collect();
    let missing = listed.iter().find(|address| records.find_node_at(address).is_none());
    let is_listed = |server| listed.iter().any(|address| find_number(address) == server);
    let unlisted = records.nodes.iter().find(|node| !listed.is_empty() && !is_listed(node.server()));
    gaps.extend(missing.or(unlisted.map(|node| &node.address)).map(|address| ("list", address.clone())));
    gaps
}
