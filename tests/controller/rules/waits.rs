//! Rule 7: whatever a request waits for exists, can move, and does not wait for that request. A wait for a person has
//! been announced.

use std::collections::BTreeSet;

use super::Deadlines;
use crate::api::{Node, Rollout};
use crate::clock::is_window_open;
use crate::model::Link;
use crate::records::{PlanRecord, Records};
use crate::timeline::DriverName;
use crate::world::World;

/// A verdict can take two minutes, and the leader repeats the checks of a start for three.
const WAIT_MAX_S: u64 = 220;

#[derive(Default)]
pub struct Waits {
    /// The approved plans that last said that they only wait in the queue.
    queued: BTreeSet<String>,
    /// Those of them that have been stale for too long.
    stale: BTreeSet<String>,
}

impl Waits {
    /// Checks that a plan which only waited in the queue does not turn out to have waited in vain.
    pub fn judge_plan(&mut self, world: &World, record: &PlanRecord) {
        let id = &record.plan.id;
        let was_queued = self.queued.remove(id);
        if is_queued(record) {
            self.queued.insert(id.clone());
        } else if was_queued && record.plan.state.is("expired") {
            world.report(7, "queued-approval-lapses:expired", &record.describe());
        } else if was_queued
            && self.stale.contains(id)
            && record.outcome.plan.state.is("proposed")
            && !record.plan.is_by_leader()
        {
            world.report(7, "queued-approval-lapses:stale", &record.describe());
        }
    }

    pub fn judge(&mut self, world: &World, deadlines: &mut Deadlines) {
        let records = world.records();
        for record in records.list_unfinished() {
            let id = &record.plan.id;
            if is_queued(record) && !record.plan.freshness.fresh && deadlines.is_overdue(format!("{id} is stale"), 30) {
                self.stale.insert(id.clone());
            }
            let Some(fault) = find_fault(world, &records, record) else { continue };
            let progress = record.rollout.as_ref().map(|rollout| (&rollout.state, &rollout.progress));
            // The leader repeats the checks of one plan at a time.
            let delayed = records.list_unfinished().filter(|other| other.outcome.wait_code() == "server").count();
            // A plan that becomes the next one has the whole time for its checks again.
            let is_behind = is_behind_rollout(&records, record);
            if deadlines.is_overdue(format!("{id} {fault} {progress:?} {delayed} {is_behind}"), WAIT_MAX_S) {
                world.report(7, &fault, &record.describe());
            }
        }
    }
}

fn is_behind_rollout(records: &Records, record: &PlanRecord) -> bool {
    record.rollout.is_none() && records.list_unfinished().any(|other| other.rollout.is_some())
}

fn is_queue_held(records: &Records) -> bool {
    let mut rollouts = records.list_unfinished().filter_map(|record| record.rollout.as_ref());
    !records.cluster.maintenance.is_empty() || rollouts.any(|rollout| rollout.cause.is_some())
}

fn is_queued(record: &PlanRecord) -> bool {
    let waits_in_queue = matches!(record.outcome.wait_code(), "request" | "window" | "maintenance" | "nothing");
    record.is_newest() && record.plan.state.is("approved") && record.outcome.is_in_progress() && waits_in_queue
}

/// Returns what is wrong if the request stays as it is.
fn find_fault(world: &World, records: &Records, record: &PlanRecord) -> Option<String> {
    let journal = world.journal.borrow();
    let plan = &record.plan;
    let state = plan.state.word();
    let code = record.outcome.wait_code();
    let is_justified = match code {
        "nothing" if record.rollout.as_ref().is_some_and(|rollout| rollout.overlap_ends_at.is_some()) => {
            !records.topology.moving.is_empty()
        }
        "nothing" => return Some(format!("request-stands-still:{state}")),
        "request" => return find_dead_end(records, record).map(str::to_owned),
        "review" => journal.has_asked_for_review(records, plan),
        "operator" | "start" => {
            // A person who has paused a rollout, or has not asked for a start, needs no message.
            let is_paused = record.rollout.as_ref().is_some_and(Rollout::is_paused);
            let is_known = !plan.state.is("proposed") || journal.has_asked_for_review(records, plan);
            let is_unscheduled = record.rollout.is_none() && !record.outcome.plan.starts_on_approval && is_known;
            is_paused || is_unscheduled || journal.has_announced("request.blocked", &plan.id)
        }
        "maintenance" => !records.cluster.maintenance.is_empty(),
        "window" => !is_window_open(&record.windows, world.clock.now_s()),
        // The plan could not start anyway, and keeps its place.
        "server" if is_behind_rollout(records, record) && is_queue_held(records) => true,
        "server" => has_server_trouble(world, records),
        _ => false,
    };
    (!is_justified).then(|| format!("waits-in-vain:{code}:{state}"))
}

/// Follows the requests that wait for each other. Returns what is wrong, unless the last one waits for something else.
fn find_dead_end<'a>(records: &'a Records, mut record: &'a PlanRecord) -> Option<&'static str> {
    let mut visited = BTreeSet::new();
    while visited.insert(&record.request) {
        let other = record.outcome.waiting_for.as_ref()?.plan.as_ref()?;
        match records.find_newest(other) {
            Some(other) if other.is_unfinished() => record = other,
            _ => return Some("waits-for-ended-request"),
        }
    }
    Some("requests-wait-for-each-other")
}

fn has_server_trouble(world: &World, records: &Records) -> bool {
    let model = world.servers.read();
    let is_troubled = |number| !model.is_running(number) || matches!(model.server(number).link, Link::Copying { .. });
    let has_left = |node: &Node| !node.unjoined && node.server().is_some_and(|number| model.is_unused(number));
    let mut planned = records.list_unfinished().flat_map(|record| record.plan.list_servers());
    let mut nodes = records.nodes.iter().filter(|node| node.state != "lost");
    // The values of a cache move for as long as the overlap lasts.
    let has_overlap = world.setup.driver == DriverName::Cache && !records.topology.moving.is_empty();
    has_overlap
        || (world.setup.driver == DriverName::Redis && nodes.clone().any(has_left))
        || !records.cluster.problems.is_empty()
        || planned.any(is_troubled)
        || nodes.any(|node| !model.runs_node(&node.id, &node.address) || node.server().is_some_and(is_troubled))
}
