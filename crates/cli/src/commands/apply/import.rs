//! Makes the *local* controller of `slotkeeper apply --seed` read the topology from the servers. It begins at the
//! *seed*, the Redis server that the user has named.

use slotkeeper_core::domain::Address;
use slotkeeper_core::wire::{DesiredState, PlanRequest};

use super::Apply;
use crate::error::CliError;

impl Apply<'_> {
    /// Makes a local controller read the topology from the servers. Does nothing for a group.
    ///
    /// If the seed knows no node with slots, there is no cluster to read. That is an error, unless the file of `-f`
    /// lists the seed. The command then creates a new cluster from that file.
    pub(super) fn read_cluster(&self, request: &PlanRequest) -> Result<(), CliError> {
        let seed = match &self.session.local {
            Some(local) if !local.seed().has_slots => local.seed(),
            _ => return self.session.read_cluster(),
        };
        let listed: Vec<&Address> = request.desired.iter().flat_map(DesiredState::listed).collect();
        if self.args.file.is_some() && listed.contains(&&seed.address) {
            // Clear the controller's records, so that the servers take their roles from the file alone.
            return self.session.forget_cluster();
        }
        if request.drains() {
            return Err(CliError::conflict(format!(
                "{} belongs to no cluster that has slots. If an earlier run has removed it, run the same command with \
                 a remaining node as --seed",
                seed.address
            )));
        }
        // `--add` never creates a cluster: a seed name that resolves to all servers can lead to the new, empty one.
        Err(CliError::conflict(format!(
            "{} belongs to no cluster that has slots: use a node of the cluster as the seed, or create a cluster with \
             -f and a file that lists this server",
            seed.address
        )))
    }

    /// Replaces a local controller's topology with that of the servers, after a rollout that may have removed `seed`.
    pub(super) fn read_cluster_again(&self, seed: &Address) -> Result<(), CliError> {
        self.session.import(&self.choose_seed(seed)?)
    }

    /// Returns `seed` if it is still a node, and otherwise a primary.
    fn choose_seed(&self, seed: &Address) -> Result<Address, CliError> {
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let topology = self.api.call(self.api.cluster.topology_linearizable())?;
        if nodes.iter().any(|node| node.address == *seed) {
            return Ok(seed.clone());
        }
        let owner = topology.shards.iter().find(|shard| topology.table.count_of(&shard.id) > 0);
        Ok(owner.map_or_else(|| seed.clone(), |shard| Address::from(&shard.primary)))
    }
}
