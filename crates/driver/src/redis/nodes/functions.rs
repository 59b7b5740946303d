//! Copies the libraries of `FUNCTION LOAD` to a new primary, because Redis does not spread them across shards.

use slotkeeper_core::domain::{Address, Topology, TopologyShard};

use super::Servers;
use super::introduction::{JOIN_TIMEOUT, POLL_INTERVAL};
use super::members::live_shards;
use crate::nodes::{Depth, LeaseGuard, NodesError};
use crate::redis::wait::PollTimer;

impl Servers {
    /// Copies the cluster's Lua function libraries (`FUNCTION DUMP`) to a new primary. Replicas get them through
    /// replication.
    pub(super) async fn copy_functions(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        to: &Address,
    ) -> Result<(), NodesError> {
        let owner = live_shards(topology).find(|shard| topology.table.count_of(&shard.id) > 0);
        if let Some(shard) = owner.or_else(|| live_shards(topology).next())
            && let Some(functions) = self.client(&Address::from(&shard.primary)).functions().await?
        {
            self.client(to).restore_functions(guard, &functions).await?;
        }
        Ok(())
    }

    /// Copies the functions to a new shard whose primary could not take them when it joined, because of
    /// `min-replicas-to-write`. Call this after each first sync of a replica. It does nothing while too few are linked.
    pub(in crate::redis) async fn copy_deferred_functions(
        &self,
        guard: &LeaseGuard,
        planned: &Topology,
        shard: &TopologyShard,
    ) -> Result<(), NodesError> {
        let address = Address::from(&shard.primary);
        let mut timer = PollTimer::start(POLL_INTERVAL);
        let mut facts = self.client(&address).report(Depth::Status).await?.facts;
        // Without `min-replicas-to-write`, the primary got the functions when it joined.
        if facts.min_replicas == 0 {
            return Ok(());
        }
        let survey = self.survey_cluster(planned, Depth::Status).await;
        let replicas = planned.shards.iter().filter(|other| other.id == shard.id).flat_map(|shard| &shard.replicas);
        let linked = replicas.filter(|node| survey.report(&node.id).is_some_and(|at| at.facts.is_linked_replica()));
        if (linked.count() as u64) < facts.min_replicas {
            return Ok(());
        }
        // The primary counts a replica only after its first acknowledgement, up to a second later. Until then, its
        // diagnosis says that it refuses writes. After the timeout, the copy itself reports the error.
        while facts.diagnosis.is_some() && !timer.has_lasted(JOIN_TIMEOUT) {
            timer.pause().await;
            facts = self.client(&address).report(Depth::Status).await?.facts;
        }
        self.copy_functions(guard, planned, &address).await
    }
}
