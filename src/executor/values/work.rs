//! Reads from the replicated state which values of a cache the leader has yet to copy. Performs no I/O.
//!
//! The leader has three kinds of work:
//!
//! - `Move`: A rollout gives slot 7 from shard A to shard B at once, and the values stay behind on A. The leader moves
//!   the remaining values during the overlap.
//! - `Stranded`: If A or B fails, the overlap ends early, and the values on A may be outdated. The leader only reports
//!   these stranded values.
//! - `Fill`: The leader fills a new or restarted memcached replica.
//!
//! The module `supervisor` calls `list_work`, and runs one job for each entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{ActionState, Activity, Instant, NodeId, PlanId, PlanState, Rollout, ShardId, SlotSet};

use crate::controller::{Cluster, PlanRecord};
use crate::executor::scheduler::route_of;

/// Names the work of one job.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// The values that a rollout has left on the primary of `source`.
    Move { plan: PlanId, source: ShardId },
    /// Values that nobody may move any more, because a failure has ended their overlap.
    Stranded { plan: PlanId },
    /// The values of `primary` that `replica` lacks. `number` is the replica's ownership number. A replica that
    /// restarts gets a new number, so its next fill is another job.
    Fill { replica: NodeId, number: u64, primary: NodeId },
}

/// Work that the state asks for.
#[derive(Clone, Debug)]
pub(super) struct Work {
    /// The slots whose values must move or are stranded. Empty for a fill.
    pub slots: SlotSet,
    /// The plan whose limits and pauses apply. The fill of a replica that has restarted has none.
    pub record: Option<Arc<PlanRecord>>,
    /// Whether more slots are about to leave the same server. A cache server can list its keys only as a whole, so one
    /// scan should cover those slots too.
    pub will_grow: bool,
}

impl Work {
    pub fn rollout(&self) -> Option<&Rollout> {
        self.record.as_ref()?.rollout.as_ref()
    }

    /// Whether the work must wait, because the rollout is paused or it is outside the plan's time windows. A fill is
    /// urgent, and so ignores the windows.
    pub fn is_paused(&self, cluster: &Cluster, now: Instant) -> bool {
        let (Some(record), Some(rollout)) = (&self.record, self.rollout()) else { return false };
        let is_fill = self.slots.is_empty();
        match record.state() {
            // A rollout that was restored from a backup does nothing until an operator resumes it.
            state if state.is_restored() || state.is_paused() => true,
            // `is_ending` means that an abort or a rollback is under way. Those ignore the windows too.
            _ if rollout.is_ending() || is_fill => false,
            // This returns the next opening if all windows are closed.
            _ => cluster.find_windows(record).opens_at(now).is_some(),
        }
    }
}

/// Returns the moves of all unfinished rollouts, and the fills of all replicas that need one.
pub(super) fn list_work(cluster: &Cluster) -> BTreeMap<Subject, Work> {
    let mut work = BTreeMap::new();
    for record in cluster.list_rollouts() {
        add_moves(cluster, record, &mut work);
    }
    if !cluster.fills_replicas() {
        return work;
    }
    for shard in cluster.shards.values().map(|shard| &shard.value) {
        for replica in &shard.replicas {
            // Only a replica that lacks values, and whose primary is in service, needs a fill.
            let Some(number) = cluster.find_fill(replica) else { continue };
            let record = cluster.list_rollouts().find(|record| record.involves_node(replica)).cloned();
            let subject = Subject::Fill { replica: replica.clone(), number, primary: shard.primary.clone() };
            work.insert(subject, Work { slots: SlotSet::new(), record, will_grow: false });
        }
    }
    work
}

/// Adds one move for each shard on which the rollout of `record` has left values.
fn add_moves(cluster: &Cluster, record: &Arc<PlanRecord>, work: &mut BTreeMap<Subject, Work>) {
    let Some(rollout) = record.rollout.as_ref().filter(|rollout| !rollout.unmoved_values.is_empty()) else { return };
    let plan = &record.plan.id;
    // `published_moves` lists the slots whose overlap still lasts. All others with unmoved values are stranded.
    let mut stranded = rollout.unmoved_values.clone();
    let mut sources: BTreeMap<ShardId, SlotSet> = BTreeMap::new();
    for moving in cluster.published_moves() {
        for slot in moving.range.slots() {
            if stranded.remove(slot) {
                sources.entry(moving.from.clone()).or_default().insert(slot);
            }
        }
    }
    for (source, slots) in sources {
        // An interrupted rollout has made way for an urgent plan, such as a failover. It begins no moves, so waiting
        // for more slots would be useless.
        let will_grow = !cluster.is_interrupted(plan) && has_queued_move(record, rollout, &source);
        work.insert(
            Subject::Move { plan: plan.clone(), source },
            Work { slots, record: Some(Arc::clone(record)), will_grow },
        );
    }
    if !stranded.is_empty() {
        let record = Some(Arc::clone(record));
        work.insert(Subject::Stranded { plan: plan.clone() }, Work { slots: stranded, record, will_grow: false });
    }
}

/// Explains why the overlap of stranded slots has ended, with their previous owners as the plan knew them.
pub(super) fn describe_stranding(work: &Work) -> String {
    let mut sources = BTreeSet::new();
    if let (Some(record), Some(rollout)) = (&work.record, work.rollout()) {
        for action in &record.plan.body.actions {
            let is_reverted =
                matches!(rollout.state_of(action.id), Some(ActionState::Reverting | ActionState::Reverted));
            let Some((from, _)) = route_of(action, is_reverted) else { continue };
            if action.kind.ranges().iter().any(|range| work.slots.overlaps(*range)) {
                let primary = record.plan.nodes.get(&from).and_then(|members| members.first());
                sources.extend(primary.map(|primary| primary.address.to_string()));
            }
        }
    }
    let sources = Vec::from_iter(sources).join(" and ");
    format!(
        "the overlap with {sources} ended early, because that server or the new owner failed, or the \
         controller was restored"
    )
}

/// Returns whether the rollout has yet to begin a move that takes slots from `source`.
fn has_queued_move(record: &PlanRecord, rollout: &Rollout, source: &ShardId) -> bool {
    let is_reverting = match record.state_without_interruption() {
        PlanState::Running(Activity::Moving) => false,
        PlanState::Running(Activity::RollingBack) => true,
        _ => return false,
    };
    let mut queued = record.plan.body.actions.iter().filter(|action| rollout.is_queued(action.id));
    queued.any(|action| route_of(action, is_reverting).is_some_and(|(from, _)| from == *source))
}
