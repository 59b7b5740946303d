//! Decides whether a plan is *urgent*, and so may interrupt a running rollout instead of waiting for its end.
//!
//! Replacing a dead node, adding a replica and switching a primary over are urgent. Rebalancing is not.
//!
//! The queries of `Cluster` here read its *undo log*, which lists the nodes and shards that a plan adds or changes.

use slotkeeper_core::domain::{
    ActionKind, ActionState, FindingCode, HealthStatus, Instant, NodeId, NodeState, PlanBody, Shard, ShardState,
    Window, opens_at,
};

use super::{Cluster, Edit, PlanRecord};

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

    /// Returns when the next time window opens, if the plan of `record` runs at once and cannot start before then.
    #[must_use]
    pub fn find_start_window(&self, record: &PlanRecord, now: Instant) -> Option<Instant> {
        if !self.driver.capabilities().runs_at_once {
            return None;
        }
        let opens_at = opens_at(record.windows(), now)?;
        // The failover of an unhealthy owner may need the nodes that wait for their return.
        let is_needed_for_failover = record.is_return() && self.has_unhealthy_owner();
        if is_needed_for_failover { None } else { Some(opens_at) }
    }

    fn has_unhealthy_owner(&self) -> bool {
        let mut shards = self.shards.values().zip(self.table.counts());
        shards.any(|(shard, slots)| slots > 0 && self.health_status(&shard.value.primary) == HealthStatus::Unhealthy)
    }
}

impl PlanRecord {
    /// Returns whether this is a plan with which the leader returns lost nodes to service.
    fn is_return(&self) -> bool {
        let returns_node = |edit: &Edit| matches!(edit, Edit::SetState { from: NodeState::Lost, .. });
        self.plan.author.is_system() && self.edits.iter().any(returns_node)
    }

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

    /// Returns the time windows to which the next actions are confined. An empty list means any time.
    #[must_use]
    pub fn windows(&self) -> &[Window] {
        if self.has_urgent_work() { &[] } else { self.ordinary_windows() }
    }

    /// Returns the time windows for the work of the plan that is not urgent.
    pub(super) fn ordinary_windows(&self) -> &[Window] {
        self.later_windows.as_ref().unwrap_or(&self.plan.limits.windows)
    }

    /// Returns whether the time is over in which this open plan had to be approved and asked to start. A queued plan
    /// does not expire, just like a rollout that waits.
    #[must_use]
    pub fn has_expired(&self, now: Instant) -> bool {
        now >= self.plan.expires_at && !self.is_queued()
    }
}
