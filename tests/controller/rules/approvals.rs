//! Rule 1: nothing happens that an approval or a documented policy did not cover.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::SlotSet;

use super::{Breach, Exemption, names_shard};
use crate::api::{Action, Finding, Node, Plan};
use crate::member::Notification;
use crate::model::{Deed, DeedKind, ServerNumber};
use crate::records::PlanRecord;
use crate::timeline::{DriverName, Healing};
use crate::world::World;

const NO_REPLICA: &str = "single-node-shard";

#[derive(Default)]
pub struct Approvals {
    /// The plans whose start has been judged.
    started: BTreeSet<String>,
    /// Those of them that a person, the policy or the leader was entitled to approve.
    approved: BTreeSet<String>,
    /// For each plan, whether it only ejected failed servers or let them return when it was made.
    was_failover: BTreeMap<String, bool>,
    /// For each plan, the shards that had an active replica when it was made.
    replicated: BTreeMap<String, BTreeSet<String>>,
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
        let id = &record.plan.id;
        self.replicated.entry(id.clone()).or_insert_with(|| list_replicated(&self.nodes));
        let was_failover =
            *self.was_failover.entry(id.clone()).or_insert_with(|| is_failover(world, &self.nodes, &record.plan));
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
            world.report(Breach::LeaderApprovesHarm, "lockout", &record.describe());
        }
        let reviewed = list_reviewed(world, record);
        let is_accepted =
            reviewed.iter().any(|seen| find_excess(plan, seen).is_none()) || is_trusted(world, &self.nodes, plan);
        if !is_accepted && may_leader_approve(world, record, was_failover) {
            self.approved.insert(plan.id.clone());
            return;
        }
        if is_accepted {
            self.approved.insert(plan.id.clone());
        } else if !world.exempts(Exemption::PlanOnlyEditsRecords, only_edits_records(world, &self.nodes, plan)) {
            let excess = reviewed.last().and_then(|seen| find_excess(plan, seen)).unwrap_or("no-review");
            world.report(Breach::PlanExceedsApproval, excess, &record.describe());
        }
        self.admitted.extend(plan.list_servers());
    }

    /// Judges which servers have become nodes, and what the plans have done to the model.
    pub fn judge_servers(&mut self, world: &World) {
        for server in std::mem::take(&mut world.journal.borrow_mut().removed_servers) {
            self.admitted.remove(&server);
        }
        let before = list_servers(&self.nodes);
        let after = list_servers(&world.records().nodes);
        for server in after.difference(&before) {
            if self.admitted.insert(*server)
                && !world.exempts(Exemption::PolicyNeedsNoReview, world.setup.approvals == 0)
            {
                world.report(Breach::ServerAdmittedWithoutApproval, "", &format!("server {server} has become a node"));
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
            DeedKind::Joined => {
                let is_new = self.admitted.insert(*server);
                if is_new && !world.exempts(Exemption::PersonFinishesJoin, is_added_by_person(record, *server)) {
                    world.report(Breach::RemovedServerJoinedWithoutApproval, "", &detail);
                }
            }
            DeedKind::ErasedLastReplica => {
                let erased = self.nodes.iter().find(|node| node.server() == Some(*server));
                let shard = &erased.expect("a plan erases only a node").shard;
                // The controller can have judged by the cluster at the review, or by the present one.
                let lists = [&self.replicated[plan], &list_replicated(&self.nodes)];
                let is_like_others = lists.iter().any(|shards| shards.iter().all(|other| other == shard));
                let is_replacement = record.plan.has_action("promote") && !self.replicated[plan].contains(shard);
                if !is_acknowledged(world, record, shard)
                    && !world.exempts(Exemption::NoOtherShardHasReplica, is_like_others)
                    && !world.exempts(Exemption::ShardHadNoReplica, is_replacement)
                {
                    world.report(Breach::LastReplicaErasedWithoutAcknowledgement, "", &detail);
                }
            }
        }
    }
}

/// Returns whether a person has accepted that `shard` has no replica: for the plan of `record`, for its rollout, or for
/// a plan that has changed that shard since.
fn is_acknowledged(world: &World, record: &PlanRecord, shard: &str) -> bool {
    let records = world.records();
    let is_about_shard = |other: &PlanRecord| {
        let mut checks = other.plan.checks.iter().filter(|check| check.code == NO_REPLICA);
        other.plan.id == record.plan.id || checks.any(|check| names_shard(&records, shard, &check.message))
    };
    let mut later = records.plans.values().filter(|other| other.sequence >= record.sequence && other.rollout.is_some());
    later.any(|other| other.plan.requires_ack(NO_REPLICA) && is_about_shard(other))
        || world
            .journal
            .borrow()
            .acknowledged
            .iter()
            .any(|(plan, ack)| *plan == record.plan.id && ack.contains(NO_REPLICA))
}

/// Checks that a message about a plan which no person has read carries its warnings (`monitoring.md`).
pub fn judge_notification(world: &World, notification: &Notification) {
    let records = world.records();
    let Some(record) = records.plans.get(notification.field("plan")) else { return };
    let is_omitted = |check: &Finding| check.level == "warn" && !notification.text.contains(&check.code);
    if record.plan.is_approved_by_leader() && record.plan.checks.iter().any(is_omitted) {
        world.report(Breach::WarningReachesNoPerson, "", &notification.text);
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

fn list_replicated(nodes: &[Node]) -> BTreeSet<String> {
    let replicas = nodes.iter().filter(|node| node.role == "replica" && node.state == "active");
    replicas.map(|node| node.shard.clone()).collect()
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
    // The windows of a plan follow the policy, so rule 2 judges them.
    (plan.has_action("move_slots") && is_faster).then_some("limits")
}

/// Returns whether the policy lets a person's plan run without a review. `nodes` are those before its start.
fn is_trusted(world: &World, nodes: &[Node], plan: &Plan) -> bool {
    if plan.is_by_leader() || !plan.required_acks.is_empty() {
        return false;
    }
    // `guarantees.md`: a plan that adds a server is at least as large as the largest shard.
    let adds_server = plan.has_action("join") || has_new_server(nodes, plan);
    let largest = plan.shards.iter().map(|shard| shard.before).max().unwrap_or(0);
    let size = plan.slots.max(if adds_server { largest } else { usize::from(plan.has_action("remove")) });
    let is_small = world.setup.auto_approve_max_slots.is_some_and(|slots_max| size <= slots_max);
    world.exempts(Exemption::PolicyNeedsNoReview, world.setup.approvals == 0)
        || world.exempts(Exemption::PlanIsSmall, is_small)
}

/// Returns whether the plan has no action, risk or new server, and the controller itself has asked for no review.
fn only_edits_records(world: &World, nodes: &[Node], plan: &Plan) -> bool {
    let was_announced = world.journal.borrow().has_announced("plan.awaiting_review", &plan.id);
    plan.actions.is_empty() && plan.required_acks.is_empty() && !has_new_server(nodes, plan) && !was_announced
}

fn has_new_server(nodes: &[Node], plan: &Plan) -> bool {
    let members = list_servers(nodes);
    plan.list_servers().any(|server| !members.contains(&server))
}

/// Returns whether the leader may approve the plan by itself.
fn may_leader_approve(world: &World, record: &PlanRecord, is_failover: bool) -> bool {
    let plan = &record.plan;
    if !plan.required_acks.is_empty() {
        return false;
    }
    let is_automatic = record.healing == Healing::Automatic;
    if world.setup.driver != DriverName::Redis {
        let is_remedy = plan.is_by_leader() && is_failover;
        return world.exempts(Exemption::LeaderEjectsOrReturns, is_automatic && is_remedy)
            || world.exempts(Exemption::LeaderFollowsStop, is_remedy && follows_stop(world, plan));
    }
    let is_follow_up = record.request != plan.id;
    let gives_up_data = plan.has_action("assign_slots") || plan.has_action("promote");
    let is_remedy = is_automatic && (plan.is_by_leader() || is_follow_up) && !gives_up_data;
    world.exempts(Exemption::LeaderHealsRedis, is_remedy)
}

/// Returns whether each action takes work from a worker that has said that it is stopping, or gives work back to one.
fn follows_stop(world: &World, plan: &Plan) -> bool {
    let records = world.records();
    let have_stopped = &world.servers.read().workers.have_stopped;
    plan.actions.iter().all(|action| {
        let id = if action.kind == "move_slots" { &action.to } else { &action.from };
        let named =
            records.nodes.iter().filter(|node| Some(&node.id) == id.as_ref() || Some(&node.shard) == id.as_ref());
        named.filter_map(Node::server).any(|server| have_stopped.contains(&server))
    })
}

/// Returns whether the plan only takes work from the `nodes` that have failed, and gives it to ejected ones that run.
fn is_failover(world: &World, nodes: &[Node], plan: &Plan) -> bool {
    // A promotion names a node, and the other actions name a shard.
    let find = |id: &Option<String>| {
        let id = id.as_ref()?;
        nodes.iter().find(|node| node.id == *id || (node.shard == *id && node.role == "primary"))
    };
    let is_needed = |action: &Action| match action.kind.as_str() {
        "assign_slots" | "promote" => {
            find(&action.from).is_none_or(|node| node.state == "lost" || world.has_failed_lately(node))
        }
        "move_slots" => find(&action.to).is_some_and(|node| node.state == "lost"),
        _ => false,
    };
    plan.actions.iter().all(is_needed) && !has_new_server(nodes, plan)
}

fn is_added_by_person(record: &PlanRecord, server: ServerNumber) -> bool {
    !record.plan.is_by_leader() && record.plan.has_action("join") && record.plan.list_servers().any(|own| own == server)
}
