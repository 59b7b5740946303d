//! Rule 1: nothing happens that an approval or a documented policy did not cover.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::SlotSet;

use crate::api::{Finding, Node, Plan};
use crate::clock::{HOUR_S, HOURS_PER_WEEK, is_window_open};
use crate::member::Notification;
use crate::model::{Deed, DeedKind, ServerNumber};
use crate::records::PlanRecord;
use crate::timeline::{DriverName, Healing};
use crate::world::World;

#[derive(Default)]
pub struct Approvals {
    /// The plans whose start has been judged.
    started: BTreeSet<String>,
    /// Those of them that a person, the policy or the leader was entitled to approve.
    approved: BTreeSet<String>,
    /// For each plan, the nodes that were announced as having left before it was made.
    departed: BTreeMap<String, Vec<String>>,
    /// For each plan, whether it would lock the application out when it was made.
    had_lockout: BTreeMap<String, bool>,
    /// The servers that a person has let into the cluster, and nobody has removed since.
    admitted: BTreeSet<ServerNumber>,
    /// The nodes after the last log entry.
    nodes: Vec<Node>,
}

impl Approvals {
    pub fn new(world: &World) -> Self {
        let nodes = world.records().nodes.clone();
        let admitted = list_servers(&nodes);
        Self { admitted, nodes, ..Self::default() }
    }

    pub fn is_approved(&self, plan: &Plan) -> bool {
        self.approved.contains(&plan.id)
    }

    pub fn judge_plan(&mut self, world: &World, record: &PlanRecord) {
        self.departed.entry(record.plan.id.clone()).or_insert_with(|| list_departed(world));
        let had_lockout = *self.had_lockout.entry(record.plan.id.clone()).or_insert_with(|| locks_out(world, record));
        if record.rollout.is_none() || !self.started.insert(record.plan.id.clone()) {
            return;
        }
        let plan = &record.plan;
        for action in &plan.actions {
            world.cover("action", &action.kind);
        }
        // One look could fall between a change of the server and the controller's next check.
        if plan.is_approved_by_leader() && had_lockout && locks_out(world, record) {
            world.report(1, "leader-approves-harm:lockout", &record.describe());
        }
        let reviewed = list_reviewed(world, record);
        let is_accepted = reviewed.iter().any(|seen| find_excess(plan, seen).is_none()) || is_trusted(world, plan);
        if is_accepted || may_leader_approve(world, record) {
            self.approved.insert(plan.id.clone());
        }
        // A request that needs no action and brings no server needs a review only for the replicas that it gives up,
        // which `copies` judges.
        let members = list_servers(&self.nodes);
        if plan.actions.is_empty() && plan.list_servers().all(|server| members.contains(&server)) {
            return;
        }
        if is_accepted {
            self.admitted.extend(plan.list_servers());
        } else if !self.is_approved(plan) {
            let excess = reviewed.last().and_then(|seen| find_excess(plan, seen)).unwrap_or("no-review");
            world.report(1, &format!("plan-exceeds-approval:{excess}"), &record.describe());
            self.admitted.extend(plan.list_servers());
        }
    }

    /// Judges which servers have become nodes, and what the plans have done to the model.
    pub fn judge_servers(&mut self, world: &World) {
        for server in std::mem::take(&mut world.journal.borrow_mut().removed_servers) {
            self.admitted.remove(&server);
        }
        let before = list_servers(&self.nodes);
        let after = list_servers(&world.records().nodes);
        for server in after.difference(&before) {
            // Without reviews, each operator may admit servers.
            if self.admitted.insert(*server) && world.setup.approvals > 0 {
                world.report(1, "server-admitted-without-approval", &format!("server {server} has become a node"));
            }
        }
        for server in before.difference(&after) {
            self.admitted.remove(server);
        }
        let deeds = std::mem::take(&mut world.servers.read().deeds);
        for deed in deeds {
            self.judge_deed(world, &deed);
        }
        self.nodes.clone_from(&world.records().nodes);
    }

    fn judge_deed(&mut self, world: &World, Deed { plan, server, kind }: &Deed) {
        let records = world.records();
        let record = &records.plans[plan];
        let detail = format!("server {server}, by {}", record.describe());
        match kind {
            // A person's plan may finish a join that someone has disturbed.
            DeedKind::Joined if self.admitted.insert(*server) && !is_added_by_person(record, *server) => {
                world.report(1, "removed-server-joined-without-approval", &detail);
            }
            DeedKind::ErasedLastReplica if self.is_risk(record, *server) => {
                // The plan itself can have asked, or one that has changed the shard since that plan was made.
                let mut later = records.plans.values().filter(|other| other.sequence >= record.sequence);
                if !later.any(|other| other.rollout.is_some() && other.plan.requires_ack("single-node-shard")) {
                    world.report(1, "last-replica-erased-without-acknowledgement", &detail);
                }
            }
            DeedKind::Joined | DeedKind::ErasedLastReplica => {}
        }
    }

    /// Returns whether the plan showed that the shard of `server` keeps a replica, and a direct request to remove that
    /// server would now need an acknowledgement. `findings.md` says that it does unless no other shard has a replica.
    fn is_risk(&self, record: &PlanRecord, server: ServerNumber) -> bool {
        let Some(erased) = self.nodes.iter().find(|node| node.server() == Some(server)) else { return false };
        let removed: Vec<&String> = record.plan.list_removed_nodes().chain(&self.departed[&record.plan.id]).collect();
        let shown = record.plan.shards.iter().find(|shard| shard.id == erased.shard);
        let remaining = shown.map_or(0, |shard| shard.nodes.iter().filter(|node| !removed.contains(node)).count());
        let mut replicas = self.nodes.iter().filter(|node| node.role == "replica" && node.state == "active");
        let has_other = replicas.clone().any(|node| node.shard == erased.shard && node.id != erased.id);
        remaining > 1 && !has_other && replicas.any(|node| node.shard != erased.shard)
    }
}

/// Checks that a message about a plan which no person has read carries its warnings (`monitoring.md`).
pub fn judge_notification(world: &World, notification: &Notification) {
    let records = world.records();
    let Some(record) = records.plans.get(notification.field("plan")) else { return };
    let is_omitted = |check: &Finding| check.level == "warn" && !notification.text.contains(&check.code);
    if record.plan.is_approved_by_leader() && record.plan.checks.iter().any(is_omitted) {
        world.report(1, "warning-reaches-no-person", &notification.text);
    }
}

/// Returns whether the plan joins a replica that would refuse the application after a failover.
fn locks_out(world: &World, record: &PlanRecord) -> bool {
    let records = world.records();
    let model = world.servers.read();
    let joins = record.plan.actions.iter().filter(|action| action.kind == "join");
    joins.filter_map(|action| action.node.as_ref()).any(|node| {
        let planned = record.plan.shards.iter().find(|shard| shard.nodes.contains(node));
        let shard = planned.and_then(|planned| records.shards.iter().find(|shard| shard.id == planned.id));
        model.accepts_application(node) == Some(false)
            && shard.is_some_and(|shard| model.accepts_application(&shard.primary) == Some(true))
    })
}

fn list_departed(world: &World) -> Vec<String> {
    let records = world.records();
    let problems = records.cluster.problems.iter().filter(|problem| problem.code == "missing-node");
    problems.flat_map(|problem| problem.nodes.clone()).collect()
}

fn list_servers(nodes: &[Node]) -> BTreeSet<ServerNumber> {
    nodes.iter().filter_map(Node::server).collect()
}

/// Returns the plans of the same request that the reviewer has approved.
fn list_reviewed(world: &World, record: &PlanRecord) -> Vec<Plan> {
    let records = world.records();
    let is_same_request = |plan: &&Plan| records.plans.get(&plan.id).is_some_and(|seen| seen.request == record.request);
    world.journal.borrow().approvals.iter().filter(is_same_request).cloned().collect()
}

/// Returns the first kind of effect that `plan` has beyond those of `seen`.
fn find_excess(plan: &Plan, seen: &Plan) -> Option<&'static str> {
    if !plan.required_acks.iter().all(|ack| seen.requires_ack(ack)) {
        return Some("risks");
    }
    if !plan.list_abandoned_slots().is_subset(&seen.list_abandoned_slots()) {
        return Some("slots-given-up");
    }
    for action in &plan.actions {
        let mut similar = seen.actions.iter().filter(|other| other.kind == action.kind);
        match action.kind.as_str() {
            "move_slots" => {
                let mut shown = SlotSet::new();
                for other in similar.filter(|other| (&other.from, &other.to) == (&action.from, &action.to)) {
                    shown.insert_all(&other.ranges);
                }
                if !action.ranges.is_subset(&shown) {
                    return Some("slots-moved");
                }
            }
            "join" | "remove" if !similar.any(|other| other.node == action.node) => return Some("servers"),
            _ => {}
        }
    }
    let is_faster =
        plan.limits.slots_per_second.unwrap_or(usize::MAX) > seen.limits.slots_per_second.unwrap_or(usize::MAX);
    let is_new_hour = |at_s| is_window_open(&plan.limits.windows, at_s) && !is_window_open(&seen.limits.windows, at_s);
    let has_other_window = (0..HOURS_PER_WEEK).any(|hour| is_new_hour(hour * HOUR_S));
    (plan.has_action("move_slots") && (is_faster || has_other_window)).then_some("limits")
}

/// Returns whether the policy lets a person's plan run without a review (`maintenance.md`, `guarantees.md`).
fn is_trusted(world: &World, plan: &Plan) -> bool {
    if plan.is_by_leader() || !plan.required_acks.is_empty() {
        return false;
    }
    let is_small = match world.setup.auto_approve_max_slots {
        Some(0) => plan.slots == 0 && !plan.has_action("join") && !plan.has_action("remove"),
        Some(slots_max) => plan.slots <= slots_max,
        None => false,
    };
    world.setup.approvals == 0 || is_small
}

/// Returns whether the leader may approve the plan by itself (`on-call.md`, decision 0027).
fn may_leader_approve(world: &World, record: &PlanRecord) -> bool {
    let plan = &record.plan;
    if !plan.required_acks.is_empty() {
        return false;
    }
    let is_automatic = record.healing == Healing::Automatic;
    if world.setup.driver != DriverName::Redis {
        return is_automatic && plan.is_by_leader();
    }
    let is_follow_up = record.request != plan.id;
    let only_repairs = plan.actions.iter().all(|action| action.kind.starts_with("repair_"));
    let gives_up_data = plan.has_action("assign_slots") || plan.has_action("promote");
    (is_follow_up && only_repairs) || (is_automatic && (plan.is_by_leader() || is_follow_up) && !gives_up_data)
}

fn is_added_by_person(record: &PlanRecord, server: ServerNumber) -> bool {
    !record.plan.is_by_leader() && record.plan.has_action("join") && record.plan.list_servers().any(|own| own == server)
}
