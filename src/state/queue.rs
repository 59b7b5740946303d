//! Decides which work goes first in a cluster, so that a failover does not wait hours for a rebalance to end.
//!
//! Only the active rollout may act. It yields to two kinds of work, and is interrupted until they have ended:
//!
//! - A queued plan that is urgent. Replacing a dead node, adding a replica and switching a primary over are urgent, and
//!   rebalancing is not. The undo log shows which nodes and shards a plan adds or changes.
//! - A maintenance, if the rollout has yet to change the shards of its nodes.
//!
//! An urgent plan that ends an outage, by giving unserved slots an owner, also goes before other urgent work.
//!
//! This file has only queries. After every command, `apply::queue` asks [`Cluster::find_precedence`] again and acts on
//! the answer, so a leader can fail between any two steps.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    Ack, ActionKind, ActionState, Activity, CauseCode, FindingCode, Maintenance, MaintenanceState, NodeId, NodeState,
    PlanBody, PlanId, PlanState, Rejection, Rollout, Shard, ShardId, ShardState,
};

use super::{Cluster, Edit, PlanRecord, UndoLog};

/// Maximum number of interrupted rollouts. A second one occurs if an urgent rollout yields, because it is paused or
/// blocked, or another plan ends an outage. At the limit, the active rollout yields only to the end of an outage.
const INTERRUPTIONS_MAX: usize = 8;

/// A rollout that has yielded. It has no action in flight.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interruption {
    /// Its plan.
    pub plan: PlanId,
    /// Its undo log, which is set aside so that the urgent plan has its own.
    pub undo: UndoLog,
}

/// The work that goes before a rollout.
#[derive(Clone, Copy, Debug)]
pub enum Precedence<'a> {
    /// An urgent plan that is about to start, runs, or awaits its verdict.
    Plan(&'a PlanRecord),
    /// A maintenance in a shard that the rollout has yet to change.
    Maintenance(&'a Maintenance),
}

impl Cluster {
    /// Returns the plans whose rollouts have not ended, in the order in which they go on.
    pub fn list_rollouts(&self) -> impl Iterator<Item = &Arc<PlanRecord>> {
        let interrupted = self.interrupted.iter().rev().map(|interruption| &interruption.plan);
        self.active.iter().chain(interrupted).map(|id| &self.plans[id])
    }

    /// Returns the plan whose rollout is active, or else the one that continues next.
    #[must_use]
    pub fn first_rollout(&self) -> Option<&Arc<PlanRecord>> {
        self.list_rollouts().next()
    }

    /// Returns the unfinished rollout whose plan removes `node`, unless that rollout is aborting or rolling back.
    #[must_use]
    pub fn find_rollout_that_removes(&self, node: &NodeId) -> Option<&Rollout> {
        let removal = ActionKind::Remove { node: node.clone() };
        for record in self.list_rollouts() {
            if let Some(rollout) = &record.rollout
                && !rollout.is_ending()
                && record.plan.body.actions.iter().any(|action| action.kind == removal)
            {
                return Some(rollout);
            }
        }
        None
    }

    /// Returns whether any rollout has not ended.
    #[must_use]
    pub const fn has_rollout(&self) -> bool {
        self.active.is_some() || !self.interrupted.is_empty()
    }

    /// Returns whether the rollout of plan `id` has yielded, and has not continued yet.
    #[must_use]
    pub fn is_interrupted(&self, id: &PlanId) -> bool {
        self.interrupted.iter().any(|interruption| interruption.plan == *id)
    }

    /// Returns whether an interrupted rollout has added the node, and is now rolling back.
    #[must_use]
    pub fn is_rolled_back(&self, node: &NodeId) -> bool {
        self.interrupted.iter().any(|Interruption { plan, undo }| {
            self.plans[plan].rollout.as_ref().is_some_and(Rollout::is_rolling_back) && undo.added.contains_key(node)
        })
    }

    /// Rejects a command that must wait until all rollouts, active or interrupted, have ended.
    pub(crate) fn ensure_no_rollout(&self) -> Result<(), Rejection> {
        self.first_rollout().map_or(Ok(()), |record| Err(self.refuse_during(record)))
    }

    /// Returns the rollout that keeps the plan of `record` from starting. An urgent plan waits only for the one that is
    /// acting now, and any other also for the interrupted ones.
    pub(super) fn find_rollout_ahead(&self, record: &PlanRecord) -> Option<&PlanRecord> {
        if record.is_urgent { self.active_plan() } else { self.first_rollout() }.map(AsRef::as_ref)
    }

    /// Checks that no rollout keeps the plan of `record` from starting.
    pub(crate) fn ensure_no_earlier_work(&self, record: &PlanRecord) -> Result<(), Rejection> {
        self.find_rollout_ahead(record).map_or(Ok(()), |running| Err(self.refuse_during(running)))
    }

    /// Returns the rejection of a command that must wait for the rollout of `running`.
    pub(super) fn refuse_during(&self, running: &PlanRecord) -> Rejection {
        Rejection::RolloutActive { cluster: self.name.to_string(), plan: running.plan.id.to_string() }
    }

    /// Returns the open plans in the order in which they would start.
    #[must_use]
    pub fn list_waiting_plans(&self) -> Vec<&Arc<PlanRecord>> {
        let mut waiting: Vec<_> = self.open_plans().collect();
        waiting.sort_by_key(|open| {
            // Each of these flags sends a plan behind those that lack it. The earlier flags weigh more.
            let is_not_queued = !open.is_queued();
            let is_ordinary = !open.is_urgent;
            // An urgent plan that cannot start lets the next one pass, which may be the one that removes the obstacle.
            let is_delayed = open.is_urgent && open.is_delayed();
            let is_no_repair = !open.request.is_repair();
            // Otherwise the oldest goes first. If a request is planned again, the new plan has a new sequence number
            // but the old expiry time, so it keeps its place.
            let age = (open.plan.expires_at, open.sequence);
            (is_not_queued, is_ordinary, is_delayed, !open.ends_outage, is_no_repair, age)
        });
        waiting
    }

    /// Returns whether plan `id` is the latest plan of a maintenance.
    #[must_use]
    pub fn is_for_maintenance(&self, id: &PlanId) -> bool {
        self.maintenance.iter().any(|maintenance| maintenance.plan.as_ref() == Some(id))
    }

    fn list_ready_urgent_plans(&self) -> impl Iterator<Item = &Arc<PlanRecord>> {
        self.open_plans().filter(|open| open.is_urgent && open.is_queued())
    }

    /// Returns whether the active rollout must yield. It then begins no further action, and is interrupted once those
    /// in flight have ended.
    #[must_use]
    pub fn must_yield(&self) -> bool {
        let Some(record) = self.active_plan() else { return false };
        let has_room = self.interrupted.len() < INTERRUPTIONS_MAX
            || self.list_ready_urgent_plans().any(|ready| ready.ends_outage && ready.has_rules_of_18());
        has_room && self.find_precedence(record).is_some()
    }

    /// Returns the work that goes before the unfinished rollout of `record`. Returns `None` if that rollout may go on.
    #[must_use]
    pub fn find_precedence(&self, record: &PlanRecord) -> Option<Precedence<'_>> {
        let is_interrupted = self.is_interrupted(&record.plan.id);
        // An interrupted rollout waits for the active one, and for those that were interrupted after it.
        if is_interrupted
            && let Some(first) = self.first_rollout()
            && first.plan.id != record.plan.id
        {
            return Some(Precedence::Plan(first));
        }
        let has_urgent_work = record.has_urgent_work();
        match record.state().without_interruption(record.rollout.as_ref()?.direction) {
            // An abort ends by itself within a minute.
            PlanState::Running(Activity::Aborting) => return None,
            // Urgent work that is paused or blocked yields to the next urgent plan, which may remove its obstacle.
            PlanState::Running(Activity::Moving | Activity::RollingBack) if has_urgent_work => {
                return self.find_more_urgent_plan(record).map(Precedence::Plan);
            }
            _ => {}
        }
        if let Some(ready) = self.list_ready_urgent_plans().min_by_key(|ready| ready.sequence) {
            return Some(Precedence::Plan(ready));
        }
        // A plan that ends an outage keeps its place during a second review. More moves would make it stale again.
        let is_reviewed_again =
            |open: &&Arc<PlanRecord>| open.ends_outage && open.excess.is_some() && open.starts_on_approval();
        if is_interrupted && let Some(open) = self.open_plans().find(is_reviewed_again) {
            return Some(Precedence::Plan(open));
        }
        // After an urgent rollout, the leader checks the servers for its verdict. No slots may be moving then, and the
        // check can lead to another urgent plan.
        if is_interrupted && let Some(done) = self.plans.values().find(|done| done.is_urgent && done.awaits_verdict()) {
            return Some(Precedence::Plan(done));
        }
        // Urgent work does not wait for a maintenance.
        if has_urgent_work {
            return None;
        }
        self.find_holding_maintenance(record).map(Precedence::Maintenance)
    }

    /// Returns the urgent plan to which the running urgent work of `record` yields.
    fn find_more_urgent_plan(&self, record: &PlanRecord) -> Option<&PlanRecord> {
        let is_interrupted = self.is_interrupted(&record.plan.id);
        let cause = record.rollout.as_ref()?.cause.as_ref();
        let is_waiting = is_interrupted || cause.is_some();
        let is_stalled = is_interrupted || cause.is_some_and(|cause| cause.code == CauseCode::ActionStalled);
        for ready in self.list_ready_urgent_plans() {
            let is_delayed = ready.is_delayed();
            let goes_first = match (ready.ends_outage, record.ends_outage) {
                // The rollout may remove what delays the plan, so it goes on while it makes progress.
                (true, false) => !is_delayed || is_waiting,
                (true, true) => !is_delayed && is_waiting,
                (false, false) => !is_delayed && is_stalled,
                (false, true) => false,
            };
            if goes_first {
                return Some(ready);
            }
        }
        None
    }

    /// Returns a maintenance that may stop a server in a shard which the rollout has yet to change. A maintenance that
    /// is older than the rollout does not count, because the checks at the rollout's start have allowed for it.
    fn find_holding_maintenance(&self, record: &PlanRecord) -> Option<&Maintenance> {
        let started_at = record.rollout.as_ref()?.started_at;
        for maintenance in &self.maintenance {
            // No node is stopped before the maintenance permits that, and its caller may never ask again.
            let may_stop_nodes = maintenance.state != MaintenanceState::Requested;
            let is_own = maintenance.plan.as_ref() == Some(&record.plan.id);
            if maintenance.began_at < started_at || !may_stop_nodes || is_own {
                continue;
            }
            let changing = self.list_changing_shards(record);
            let mut shards = maintenance.nodes.iter().filter_map(|node| self.shards.containing(node));
            if shards.any(|shard| changing.contains(shard)) {
                return Some(maintenance);
            }
        }
        None
    }

    /// Returns the shards of the actions that the rollout of `record` has yet to run or to revert.
    fn list_changing_shards<'a>(&'a self, record: &'a PlanRecord) -> BTreeSet<&'a ShardId> {
        let mut shards = BTreeSet::new();
        let Some(rollout) = &record.rollout else { return shards };
        for action in &record.plan.body.actions {
            let state = rollout.state_of(action.id);
            // During an abort or a rollback, the actions that are in effect or in flight count. Otherwise, those that
            // are not done count.
            let is_left = if rollout.is_ending() {
                rollout.is_revertible(action.id) || state.is_some_and(ActionState::is_in_flight)
            } else {
                state != Some(ActionState::Done)
            };
            if !is_left {
                continue;
            }
            // All servers take part when one joins or leaves, so every shard is affected.
            if action.kind.changes_membership() {
                return self.shards.keys().collect();
            }
            shards.extend(action.kind.source());
            shards.extend(action.kind.target());
            shards.extend(action.kind.nodes().into_iter().filter_map(|node| self.shards.containing(node)));
            if let ActionKind::SetReplicaOf { shard, .. } = &action.kind {
                shards.insert(shard);
            }
        }
        shards
    }

    /// Returns the acknowledgements under which the actions of the active plan `record` run. They include the nodes
    /// that a waiting urgent plan declares lost. Otherwise a move could wait forever for such a node, and the urgent
    /// plan would wait for that move.
    #[must_use]
    pub fn list_acks(&self, record: &PlanRecord) -> BTreeSet<Ack> {
        let mut acks = record.acks.clone();
        for ready in self.list_ready_urgent_plans() {
            for edit in ready.edits.iter() {
                if let Edit::SetState { node, to: NodeState::Lost, .. } = edit {
                    acks.insert(Ack::LostNode(node.clone()));
                }
            }
        }
        // A removal that waits for the dead node must not go on if it would now erase a copy that the shard needs.
        if acks.iter().any(|ack| matches!(ack, Ack::LostNode(_)))
            && !record.rollout.as_ref().is_some_and(Rollout::is_ending)
        {
            for shard in self.list_new_exposures(record, &acks).keys() {
                for node in self.shards[shard].value.nodes() {
                    acks.remove(&Ack::LostNode(node.clone()));
                }
            }
        }
        acks
    }

    /// Returns whether the active rollout yields to a plan that ends an outage.
    #[must_use]
    pub fn yields_to_outage(&self) -> bool {
        self.must_yield() && self.list_ready_urgent_plans().any(|ready| ready.ends_outage)
    }

    /// Returns whether the active rollout yields to a plan that repairs or assigns slots. The executor may then give up
    /// on a stuck move, because that plan closes the slots which the move leaves open.
    #[must_use]
    pub fn yields_to_repair(&self) -> bool {
        let mut ready = self.list_ready_urgent_plans();
        self.must_yield() && ready.any(|ready| ready.plan.body.has_repairs() || ready.plan.body.has_assignments())
    }
}

impl Cluster {
    /// Returns whether a plan restores service or redundancy, or changes a primary. The cluster must have the changes
    /// of the plan, as after [`Self::with_changes`].
    #[must_use]
    pub fn is_urgent(&self, body: &PlanBody) -> bool {
        // An assignment gives an owner to slots that no node serves. That ends an outage, whatever else the plan does.
        if body.has_assignments() {
            return true;
        }
        // A plan that rebalances is ordinary work, even if it also adds a replica.
        if body.has_moves() || self.changes_shares() {
            return false;
        }
        body.actions.iter().any(|action| match &action.kind {
            // A replica adds redundancy only to a shard that is already in service.
            ActionKind::Join { replica_of: Some(shard), .. } => {
                self.shards.get(shard).is_some_and(|shard| self.has_joined(&shard.value.primary))
            }
            // A rollout can be waiting for the dead node.
            ActionKind::Remove { node } => self.is_lost(node),
            ActionKind::Promote { .. }
            | ActionKind::SetReplicaOf { .. }
            | ActionKind::RepairSlot { .. }
            | ActionKind::RepairNode { .. } => true,
            ActionKind::Join { replica_of: None, .. }
            | ActionKind::MoveSlots { .. }
            | ActionKind::AssignSlots { .. } => false,
        })
    }

    /// Returns whether the plan of `record` restores service. The cluster must have the changes of the plan.
    pub(super) fn is_outage_ended_by(&self, record: &PlanRecord) -> bool {
        let effects = record.effects();
        let replaces_dead_primary = effects.promotions.values().any(|(from, _)| self.is_lost(from));
        let mut drift = record.derivation.expectation.iter().flat_map(|expectation| &expectation.known_drift);
        let is_down = drift.any(|(code, _)| matches!(code, FindingCode::ClusterDown | FindingCode::Uncovered));
        replaces_dead_primary || !effects.given_up.is_empty() || (is_down && record.request.is_repair())
    }

    /// Returns whether the edits in the undo log change the share of the slots that a shard should own: they add, drain
    /// or resize a shard. The loss of a primary does not count.
    #[must_use]
    pub fn changes_shares(&self) -> bool {
        let changes_shard_settings = !self.undo.settings.is_empty();
        if changes_shard_settings {
            return true;
        }
        for node in self.undo.added.keys().chain(self.undo.states.keys()) {
            let shard = &self.shard_of(node).expect("every node is in a shard").value;
            let was_active = shard.nodes().any(|id| self.was_active(id));
            let is_active = shard.state == ShardState::Active;
            // A shard is active if any of its nodes is, and only an active shard gets a share.
            if was_active != is_active && !self.is_lost(&shard.primary) {
                return true;
            }
        }
        false
    }

    /// Returns whether the edits in the undo log add a node to `shard`, or change the state of one.
    #[must_use]
    pub fn changes_nodes_of(&self, shard: &Shard) -> bool {
        shard.nodes().any(|id| self.changes_node(id))
    }

    /// Returns whether the edits in the undo log add the node, or change its state.
    #[must_use]
    pub fn changes_node(&self, node: &NodeId) -> bool {
        self.undo.added.contains_key(node) || self.undo.states.contains_key(node)
    }

    /// Returns whether the edits in the undo log add the node, or change the settings of any shard.
    #[must_use]
    pub fn changes_share_of(&self, node: &NodeId) -> bool {
        self.undo.added.contains_key(node) || !self.undo.settings.is_empty()
    }

    /// Returns whether the node was active before the edits in the undo log.
    fn was_active(&self, node: &NodeId) -> bool {
        let state = self.undo.states.get(node).copied().unwrap_or(self.nodes[node].value.state);
        state == NodeState::Active && !self.undo.added.contains_key(node)
    }

    /// Returns whether the node exists and is marked as lost.
    #[must_use]
    pub fn is_lost(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|node| node.value.state == NodeState::Lost)
    }
}

impl PlanRecord {
    /// Returns whether the plan is urgent, and has not yet done what makes it so. The slot moves that a plan has
    /// besides its assignments and repairs are ordinary work.
    #[must_use]
    pub fn has_urgent_work(&self) -> bool {
        if !self.is_urgent || !self.plan.body.has_moves() {
            return self.is_urgent;
        }
        let Some(rollout) = &self.rollout else { return true };
        self.plan.body.actions.iter().any(|action| {
            let ends_outage = action.kind.is_repair() || matches!(action.kind, ActionKind::AssignSlots { .. });
            ends_outage && rollout.state_of(action.id) != Some(ActionState::Done)
        })
    }
}
