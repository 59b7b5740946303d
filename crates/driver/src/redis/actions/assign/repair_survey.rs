//! Reads the state of one slot on all primaries, before each step of its repair.
//!
//! When a repair gives the slot an owner, any other node that owned it deletes its keys in the slot. The survey
//! therefore fails if a node that it has not read might hold such keys.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{NodeId, NodeState, Remedy, Slot, TopologyShard};
use tokio::time::timeout;

use super::SlotAssignment;
use super::slot_survey::SlotSurvey;
use crate::Reason;
use crate::redis::conn::reply::{command, text};
use crate::redis::ownership::probe_reported_owners;
use crate::redis::probe::{LOST_NODE_TIMEOUT, NodeError, NodeProbe, member_ids, members};

impl SlotAssignment<'_> {
    /// Reads the slot's state from all primaries. Fails if a node that was not queried might hold keys of the slot.
    pub(super) async fn survey_slot(&self, slot: Slot) -> Result<SlotSurvey, NodeError> {
        let mut others = self.required_primaries(&[slot]).await?;
        let recorded_owner = self.to;
        let Some(index) = others.iter().position(|probe| member_ids(recorded_owner).contains(&probe.id)) else {
            return Err(NodeError::Transient("cannot probe the slot's owner".into()));
        };
        let target = others.swap_remove(index);
        let mut survey = SlotSurvey { slot, is_detour: false, target, others };
        self.take_detour_if_half_moved(&mut survey);
        // `MIGRATE` and the key counts cover only database 0, so a Valkey server with several databases is refused.
        for probe in survey.all() {
            probe.check_single_database(&*self.pool.shared(&self.job.cluster, &probe.node).await?).await?;
        }
        self.check_no_holder_is_missing(&survey).await?;
        // A primary that was cut off may not know that a failover has replaced it. Check that for the target, the
        // owners and the nodes with keys, because the next step can send commands to any of them.
        for server in survey.all() {
            let state = server.slot_state(slot);
            if server.id == survey.target.id || state.keys > 0 || state.is_owner() {
                self.check_not_replaced(server, survey.all())?;
            }
        }
        Ok(survey)
    }

    /// Probes all primaries and fails if one that may hold keys is unreachable. A shard needs no reachable primary if
    /// it was declared lost, if all its nodes have become replicas (`cluster-allow-replica-migration`), or if it has no
    /// slots and another server has taken its primary's address.
    async fn required_primaries(&self, slots: &[Slot]) -> Result<Vec<NodeProbe>, NodeError> {
        let mut reachable = Vec::new();
        let mut failures = Vec::new();
        for (shard, result) in self.probe_all(slots).await {
            match result {
                Ok(probe) => reachable.push(probe),
                Err(error) => failures.push((shard, error)),
            }
        }
        failures.retain(|(shard, _)| !members(shard).all(|node| node.state == NodeState::Lost));
        failures.retain(|(shard, _)| !reachable.iter().all(|probe| probe.sees_as_replicas(shard)));
        for (shard, error) in failures {
            if !self.is_empty_and_gone(shard, &reachable).await {
                return Err(error);
            }
        }
        Ok(reachable)
    }

    /// Returns whether `shard` is empty and its primary is gone: no node in `reachable` sees that primary running, and
    /// a server with a different node id replies at its address.
    async fn is_empty_and_gone(&self, shard: &TopologyShard, reachable: &[NodeProbe]) -> bool {
        let primary = &shard.primary;
        let has_slots = |probe: &NodeProbe| {
            let mut entries = members(shard).filter_map(|node| probe.entry(&node.id));
            entries.any(NodeEntry::has_slots)
        };
        if self.job.topology.table.count_of(&shard.id) > 0
            || reachable.iter().any(|probe| has_slots(probe) || probe.sees_as_running(&primary.id))
        {
            return false;
        }
        let has_other_id = async {
            let conn = self.pool.connect(&self.job.cluster, primary).await.ok()?;
            let id = conn.request(&command(&["CLUSTER", "MYID"]), LOST_NODE_TIMEOUT).await.ok()?.ok()?;
            text(&id).map(|id| id != primary.id.as_str())
        };
        matches!(timeout(LOST_NODE_TIMEOUT, has_other_id).await, Ok(Some(true)))
    }

    /// Makes the receiver of a half-moved slot the target of the repair, unless that detour has already failed or the
    /// plan deletes the receiver's keys.
    fn take_detour_if_half_moved(&self, survey: &mut SlotSurvey) {
        if self.returns_directly.load(Ordering::Relaxed) {
            return;
        }
        let Some(index) = survey.find_receiver() else { return };
        if !self.discards(&survey.others[index], survey.slot) {
            std::mem::swap(&mut survey.target, &mut survey.others[index]);
            survey.is_detour = true;
        }
    }

    /// Fails if a node that is not in `survey` may hold keys of the slot.
    async fn check_no_holder_is_missing(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let slot = survey.slot;
        if let Some(owner) = self.find_unknown_holder(survey) {
            let down = if survey.all().any(|probe| probe.sees_as_running(&owner)) { "" } else { " and is down" };
            let reason = format!(
                "node {owner} holds all or part of slot {slot} but is not in the topology{down}: its keys \
                 would be lost"
            );
            return Err(NodeError::Permanent(Reason::new(reason, Remedy::AbortAndCheck)));
        }
        if let Some(owner) = self.find_unprobed_owner(survey).await {
            let reason =
                format!("node {owner} owns slot {slot} but is not the primary of its shard: its keys would be lost");
            return Err(NodeError::Transient(Reason::new(reason, Remedy::AbortAndCheck)));
        }
        Ok(())
    }

    /// Finds a node outside the topology that may hold keys of the slot: at least half of the primaries report it as
    /// the owner, or it is running and a `MIGRATING` or `IMPORTING` flag names it. The driver cannot count its keys,
    /// and claiming the slot would make it delete them.
    fn find_unknown_holder(&self, survey: &SlotSurvey) -> Option<NodeId> {
        let mut votes: BTreeMap<NodeId, usize> = BTreeMap::new();
        for probe in survey.all() {
            let state = probe.slot_state(survey.slot);
            if let Some(Flag::Migrating(other) | Flag::Importing(other)) = state.flag
                && !self.is_in_topology(&other)
                && probe.sees_as_running(&other)
            {
                return Some(other);
            }
            if let Some(owner) = state.owner.filter(|owner| !self.is_in_topology(owner)) {
                *votes.entry(owner).or_default() += 1;
            }
        }
        let primary_count = survey.all().count();
        votes.into_iter().find(|(_, count)| count * 2 >= primary_count).map(|(owner, _)| owner)
    }

    /// Finds a running node of the topology that other nodes report as a primary and as the slot's owner, but that is
    /// not in `survey`. This happens if a shard has two primaries, because only one node per shard is probed. A node
    /// that denies owning the slot does not count, because a claim does not make it delete its keys.
    async fn find_unprobed_owner(&self, survey: &SlotSurvey) -> Option<NodeId> {
        let slot = survey.slot;
        let suspect = survey.all().find_map(|probe| {
            let owner = probe.slot_state(slot).owner.filter(|owner| survey.all().all(|probed| probed.id != *owner))?;
            let is_primary = probe.entry(&owner)?.is_primary();
            (self.is_in_topology(&owner) && is_primary && probe.sees_as_running(&owner)).then_some(owner)
        })?;
        let probes: Vec<&NodeProbe> = survey.all().collect();
        // Ask the reported owners themselves. The suspect is cleared only if it replies, and none of them claims the
        // slot.
        let reported = probe_reported_owners(self.pool, self.job, &probes, &[slot]).await;
        let is_disowned =
            reported.iter().any(|probe| probe.id == suspect) && !reported.iter().any(|probe| probe.owns(slot));
        (!is_disowned).then_some(suspect)
    }

    fn is_in_topology(&self, node: &NodeId) -> bool {
        self.job.topology.shards.iter().any(|shard| member_ids(shard).contains(node))
    }
}
