//! Rule 2: a rollout counts only the slots that have moved. Rule 3: a request that is done holds, one that fails has a
//! cause, and a rollback leaves nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use slotkeeper_core::domain::SlotSet;

use super::{Breach, Exemption, is_in_trouble};
use crate::api::{Node, Rollout};
use crate::model::{ServerNumber, find_number};
use crate::records::{PlanRecord, Records};
use crate::world::{Answer, SentRequest, World};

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
    /// Whether a node was in trouble or given up after the last log entry.
    had_trouble: bool,
}

/// A field of a request that the cluster does not fulfil, and the address that it is about.
pub type Gap = (&'static str, String);

/// What a rollout has done so far.
struct Trace {
    /// The plan's slots that have been with their target at some time.
    arrived: SlotSet,
    /// The servers that became nodes when the rollout began.
    added: BTreeSet<ServerNumber>,
}

impl Results {
    pub fn judge_plan(&mut self, world: &World, record: &PlanRecord) {
        self.judge_requests(world, record);
        self.judge_failure(world, record);
        let Some(rollout) = &record.rollout else { return };
        let trace = self.rollouts.entry(record.plan.id.clone()).or_insert_with(|| Trace {
            arrived: SlotSet::new(),
            added: record.plan.list_servers().filter(|server| !self.members.contains(server)).collect(),
        });
        judge_count(world, record, rollout, trace);
        if rollout.state.is("rolled_back") {
            judge_rollback(world, record, trace);
        }
    }

    /// Checks that a request does not fail for an outage while all servers run.
    fn judge_failure(&self, world: &World, record: &PlanRecord) {
        let mut failures = record.outcome.failures.iter();
        let Some(failure) = failures.find(|failure| matches!(failure.code.as_str(), "not-serving" | "node-down"))
        else {
            return;
        };
        let records = world.records();
        let was_down = record.plan.list_servers().any(|server| world.was_down_lately(server));
        if was_down || self.had_trouble || has_trouble(world) || !records.topology.unassigned.is_empty() {
            return;
        }
        let is_gone =
            |word: &str| word.contains(':') && find_number(word).is_some() && records.find_node_at(word).is_none();
        if !world.exempts(Exemption::ListedServerHasLeft, failure.message.split(' ').any(is_gone)) {
            world.report(Breach::FailedButServersRun, "", &record.describe());
        }
    }

    /// Checks the requests that have led to a plan. It is enough that each part has held at some time.
    fn judge_requests(&mut self, world: &World, record: &PlanRecord) {
        let records = world.records();
        let mut first_gap = None;
        let is_done = record.is_newest() && record.outcome.state.is("done");
        let mut answers = BTreeSet::new();
        for (index, request) in world.journal.borrow().requests.iter().enumerate() {
            let Answer::Plan(plan) = &request.answer else { continue };
            // A repetition that gets the same plan is the same request, whose parts can have held before it was sent.
            if answers.insert(plan.clone()) && records.plans.get(plan).is_some_and(|own| own.request == record.request)
            {
                let mut present = list_gaps(&records, &request.body);
                let has_left = has_primary_left_shard(&records, request);
                present
                    .retain(|(field, _)| !world.exempts(Exemption::PrimaryHasLeftShard, *field == "add" && has_left));
                let lasting = self.gaps.entry(index).or_insert_with(|| present.clone());
                lasting.retain(|gap| present.contains(gap));
                world.exempts(Exemption::RequestHasHeldEarlier, is_done && lasting.len() < present.len());
                first_gap = first_gap.or(lasting.first().cloned());
            }
        }
        if let Some((field, address)) = first_gap.filter(|_| is_done) {
            world.report(Breach::DoneButDoesNotHold, field, &format!("{address}: {}", record.describe()));
        }
    }

    /// Checks the requests for which the controller has seen no need of a plan.
    pub fn judge_answers(&mut self, world: &World) {
        let records = world.records();
        self.members = records.nodes.iter().filter_map(Node::server).collect();
        self.had_trouble = has_trouble(world);
        let mut gaps = Vec::new();
        for request in &world.journal.borrow().requests[self.answered..] {
            self.answered += 1;
            if request.answer == Answer::Holds {
                gaps.extend(list_gaps(&records, &request.body).into_iter().map(|gap| (gap, request.name.clone())));
            }
        }
        let has_moved_server = world.servers.read().has_moved_server();
        for ((field, address), name) in gaps {
            if !world.exempts(Exemption::AddressHasMoved, has_moved_server) {
                world.report(Breach::NoPlanButDoesNotHold, field, &format!("{address} in request {name}"));
            }
        }
    }
}

fn has_trouble(world: &World) -> bool {
    let records = world.records();
    records.nodes.iter().any(|node| node.state == "lost" || world.has_failed_lately(node) || is_in_trouble(world, node))
}

fn judge_rollback(world: &World, record: &PlanRecord, trace: &Trace) {
    let records = world.records();
    let others = records.plans.values().filter(|other| other.sequence > record.sequence && other.rollout.is_some());
    let actions = others.flat_map(|other| &other.plan.actions);
    let joins = actions.clone().filter(|action| action.kind == "join");
    let joined: BTreeSet<&String> = joins.filter_map(|action| action.node.as_ref()).collect();
    let promotions = actions.filter(|action| action.kind == "promote");
    let promoted: BTreeSet<&String> = promotions.filter_map(|action| action.to.as_ref()).collect();
    let is_added = |node: &&Node| node.server().is_some_and(|server| trace.added.contains(&server));
    for node in records.nodes.iter().filter(is_added).filter(|node| node.state == "active") {
        let is_only_shard = records.nodes.iter().all(|other| other.shard == node.shard || other.state != "active");
        if !world.exempts(Exemption::RollbackKeepsOnlyShard, is_only_shard)
            && !world.exempts(Exemption::RollbackKeepsPromotedReplica, promoted.contains(&node.id))
            && !world.exempts(Exemption::OtherPlanAddsServer, joined.contains(&node.id))
        {
            world.report(
                Breach::RollbackLeavesServer,
                "",
                &format!("{} is active, and {}", node.address, record.describe()),
            );
        }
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
        world.report(Breach::RolloutCountsUnmovedSlots, "", &detail);
    }
}

/// Returns whether an address in a `replica_of` of `request` has joined another shard since.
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
