//! Rule 4: no key disappears without a report. Rule 8: each outage and each loss of a shard's last replica is announced
//! in time, nothing is announced twice, and a run without faults raises no problem.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Slot, SlotSet};

use super::healing::is_at_rest;
use super::{Breach, Deadlines, Exemption, is_view_partial, list_outages, names_shard};
use crate::api::Shard;
use crate::member::Notification;
use crate::model::{CopySpeed, Link, find_number};
use crate::records::{PlanRecord, Records};
use crate::timeline::DriverName;
use crate::world::World;

pub const ANNOUNCEMENT_MAX_S: u64 = 90;
const FIRST_COPY_FAILS: &str = "new-replica-cannot-synchronize";
/// After this time without progress, a rollout counts as stalled.
const STALL_S: u64 = 30;
/// The acknowledgements that tell a reviewer of lost keys.
const LOSS_ACKS: [&str; 4] = ["data-loss", "stale-replica", "replica-ahead", "unknown-owner"];

#[derive(Default)]
pub struct Announcements {
    /// The message of each problem that has begun and not ended.
    problems: BTreeMap<String, String>,
    /// The slots whose loss a person has been told of.
    reported: SlotSet,
    /// The shards that have had a working replica.
    replicated: BTreeSet<String>,
    /// The slots without their key, and the version of the model that they are for.
    missing: (SlotSet, u64),
    /// The plan that was last announced for review, and when.
    last_review: Option<(String, u64)>,
    /// The last plans of the requests that have ended, until that has been announced.
    ended: BTreeSet<String>,
    has_had_lost_node: bool,
    is_view_partial: bool,
    /// When the leader last lost or regained a majority of the primaries.
    view_changed_s: Option<u64>,
}

impl Announcements {
    pub fn judge_notification(&mut self, world: &World, notification: &Notification) {
        let is_same = |last: &Notification| {
            last.timestamp == notification.timestamp && last.data == notification.data && last.kind == notification.kind
        };
        let is_repeated = world.journal.borrow().notifications.last().is_some_and(is_same);
        if world.exempts(Exemption::MessageArrivesTwice, is_repeated) {
            return;
        }
        let problem = notification.field("problem").to_owned();
        let plan = notification.field("plan");
        match notification.kind.as_str() {
            "problem.began" => {
                let code = notification.field("code");
                if !world.journal.borrow().has_faults
                    && !world.exempts(Exemption::ShardLacksReplicaByChoice, code == "single-node-shard")
                {
                    world.report(Breach::ProblemWithoutFault, code, notification.field("message"));
                }
                self.problems.insert(problem, notification.field("message").to_owned());
            }
            "keys.lost" => {
                if !world.journal.borrow().has_faults {
                    world.report(Breach::ProblemWithoutFault, "keys-lost", &notification.text);
                }
                // The message is about the keys that the named primary had before its restart.
                if let Some(server) = find_number(notification.field("primary")) {
                    self.reported.insert_all(&world.servers.read().server(server).lost_keys);
                }
            }
            "problem.ended" => drop(self.problems.remove(&problem)),
            "plan.awaiting_review" => self.judge_review(world, plan),
            "request.finished" if world.journal.borrow().has_announced("request.finished", plan) => {
                world.report(Breach::AnnouncedTwice, "end", &notification.text);
            }
            _ => {}
        }
    }

    /// Checks that a plan is not replaced by one that does the same, with another message to the reviewer.
    fn judge_review(&mut self, world: &World, id: &str) {
        let now_s = world.clock.now_s();
        let records = world.records();
        let Some((previous, at_s)) = self.last_review.replace((id.to_owned(), now_s)) else { return };
        let (previous, current) = (&records.plans[&previous].plan, &records.plans[id].plan);
        let was_needless = previous.started_at.is_none() && matches!(previous.state.name.as_str(), "done" | "failed");
        let was_replaced = was_needless || matches!(previous.state.word(), "superseded" | "withdrawn");
        let is_same = previous.actions == current.actions && previous.required_acks == current.required_acks;
        let is_by_leader = previous.is_by_leader() && current.is_by_leader();
        let is_disturbed = world.journal.borrow().has_declined || world.journal.borrow().disturbed_s >= at_s;
        let is_soon = now_s < at_s + ANNOUNCEMENT_MAX_S;
        if was_replaced
            && is_same
            && is_by_leader
            && is_soon
            && !world.exempts(Exemption::ReviewIsDisturbed, is_disturbed)
        {
            world.report(Breach::AnnouncedTwice, "review", &format!("{} and {id}: {}", previous.id, current.title));
        }
    }

    /// Notes the end of a request, and the slots whose loss a plan or its rollout reports.
    /// Checks that a cache loses no values in a move, unless a server has stopped or a person has given one up.
    fn judge_cache_values(&mut self, world: &World, record: &PlanRecord) {
        self.has_had_lost_node |= world.records().nodes.iter().any(|node| node.state == "lost");
        let mut warnings = record.rollout.iter().flat_map(|rollout| &rollout.warnings);
        if let Some(warning) = warnings.find(|warning| warning.code == "values-left")
            && !self.has_had_lost_node
            && !world.servers.read().has_any_server_stopped()
        {
            world.report(Breach::ProblemWithoutFault, &warning.code, &warning.message);
        }
    }

    pub fn note_plan(&mut self, world: &World, record: &PlanRecord) {
        if record.is_newest() && record.outcome.is_final() {
            self.ended.insert(record.plan.id.clone());
        }
        for report in record.rollout.iter().flat_map(|rollout| &rollout.data_loss) {
            self.reported.insert_all(&report.slots);
        }
        self.judge_cache_values(world, record);
        let plan = &record.plan;
        for check in plan.checks.iter().filter(|check| LOSS_ACKS.contains(&check.code.as_str()) && check.level != "ok")
        {
            self.reported.insert_all(&check.ranges);
            self.reported.insert_all(&plan.list_abandoned_slots());
            self.reported.insert_all(&plan.actions.iter().filter_map(|action| action.slot).map(Slot::at).collect());
            self.note_named_shards(&world.records(), &check.message);
        }
    }

    fn note_named_shards(&mut self, records: &Records, message: &str) {
        for shard in records.shards.iter().filter(|shard| names_shard(records, &shard.id, message)) {
            self.reported.insert_all(&shard.ranges);
        }
    }

    pub fn judge(&mut self, world: &World, deadlines: &mut Deadlines) {
        let records = world.records();
        let outages = list_outages(world);
        let now_s = world.clock.awake_s();
        if is_view_partial(world) != self.is_view_partial {
            self.is_view_partial = !self.is_view_partial;
            self.view_changed_s = Some(now_s);
        }
        let has_view_changed = self.view_changed_s.is_some_and(|at_s| now_s < at_s + ANNOUNCEMENT_MAX_S);
        for shard in records.shards.iter().filter(|shard| !shard.ranges.is_empty()) {
            let primary = &records.find_node(&shard.primary).address;
            let trouble = if outages.contains(primary) { Some("outage") } else { self.find_lost_replica(world, shard) };
            let Some(trouble) = trouble else { continue };
            let mut problems = self.problems.iter();
            let is_announced = problems
                .any(|(problem, message)| names_shard(&records, &shard.id, &format!("{problem} {message}")))
                || world.exempts(
                    Exemption::ClusterProblemCoversShard,
                    self.problems.keys().any(|problem| problem.starts_with("cluster/")),
                )
                || world.exempts(Exemption::ServersAreNotProbed, world.setup.driver == DriverName::Manual);
            // Decision 0027: a new leader begins the grace period again.
            let term = *world.member.controller.leading().borrow();
            let limit_s = if trouble == FIRST_COPY_FAILS { STALL_S + ANNOUNCEMENT_MAX_S } else { ANNOUNCEMENT_MAX_S };
            if !is_announced && deadlines.is_overdue(format!("{} {trouble} {term:?}", shard.id), limit_s) {
                let situation = if has_view_changed { "view-changes" } else { trouble };
                world.report(Breach::Unannounced, situation, &format!("{trouble} in the shard of {primary}"));
            }
        }
        self.judge_keys(world, deadlines);
        self.judge_endings(world, deadlines);
    }

    /// Checks that the end of each request and each problem is announced, as `monitoring.md` says.
    fn judge_endings(&mut self, world: &World, deadlines: &mut Deadlines) {
        self.ended.retain(|plan| !world.journal.borrow().has_announced("request.finished", plan));
        for plan in &self.ended {
            if deadlines.is_overdue(format!("{plan} has ended"), ANNOUNCEMENT_MAX_S) {
                world.report(Breach::Unannounced, "end-of-request", &world.records().plans[plan].describe());
            }
        }
        if self.problems.len() > world.records().cluster.problems.len()
            && deadlines.is_overdue("a problem has ended".to_owned(), ANNOUNCEMENT_MAX_S)
        {
            world.report(Breach::Unannounced, "end-of-problem", &format!("{:?}", self.problems));
        }
    }

    /// Returns what is the matter if a shard has had a working replica, and now has none.
    fn find_lost_replica(&mut self, world: &World, shard: &Shard) -> Option<&'static str> {
        let records = world.records();
        let model = world.servers.read();
        let mut trouble = None;
        for replica in shard.replicas.iter().map(|id| records.find_node(id)).filter(|node| !node.unjoined) {
            let is_running = model.runs_node(&replica.id, &replica.address);
            let link = replica.server().filter(|_| is_running).map(|number| model.server(number).link);
            let has_maintenance =
                records.cluster.maintenance.iter().any(|entry| entry.addresses.contains(&replica.address));
            let is_useless = !matches!(link, Some(Link::Up | Link::Down));
            trouble = match link {
                _ if has_maintenance => {
                    world.exempts(Exemption::ReplicaIsInMaintenance, is_useless);
                    return None;
                }
                _ if world.exempts(Exemption::ReplicaIsOutOfService, is_useless && replica.state != "active") => {
                    continue;
                }
                Some(link) if link == Link::Up || world.setup.driver != DriverName::Redis => {
                    self.replicated.insert(shard.id.clone());
                    return None;
                }
                Some(Link::Copying { speed: CopySpeed::Failing, .. }) if is_being_added(&records, &replica.id) => {
                    Some(FIRST_COPY_FAILS)
                }
                Some(Link::Copying { speed: CopySpeed::Failing, .. }) => Some("last-replica-cannot-synchronize"),
                Some(Link::Copying { .. })
                    if world.exempts(Exemption::RolloutShowsFirstCopy, is_being_added(&records, &replica.id)) =>
                {
                    return None;
                }
                Some(Link::Copying { .. }) => Some("last-replica-synchronizes"),
                _ => trouble.or(Some("last-replica-is-down")),
            };
        }
        if trouble.is_none() {
            self.replicated.remove(&shard.id);
        }
        trouble.filter(|_| self.replicated.contains(&shard.id))
    }

    fn judge_keys(&mut self, world: &World, deadlines: &mut Deadlines) {
        let model = world.servers.read();
        if self.missing.1 != model.version {
            self.missing = (model.list_missing_keys(), model.version);
        }
        drop(model);
        // Once the cluster is at rest, a report no longer excuses the loss of a key that it still has.
        if is_at_rest(world) && world.servers.read().serves_all_slots() {
            self.reported = self.reported.intersection(&self.missing.0);
        }
        let mut unreported = self.missing.0.clone();
        unreported.remove_all(&self.reported);
        let first: Option<Slot> = unreported.iter().next();
        if let Some(slot) = first
            && deadlines.is_overdue(format!("the key of slot {slot} is missing"), ANNOUNCEMENT_MAX_S)
        {
            world.report(
                Breach::KeysLostWithoutReport,
                "",
                &format!("{} keys, the first in slot {slot}", unreported.len()),
            );
            self.reported.insert_all(&unreported);
        }
    }
}

fn is_being_added(records: &Records, node: &str) -> bool {
    let rollouts = records.list_unfinished().filter(|record| record.rollout.is_some());
    let mut actions = rollouts.flat_map(|record| &record.plan.actions);
    actions.any(|action| action.kind == "join" && action.node.as_deref() == Some(node))
}
