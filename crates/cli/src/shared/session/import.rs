//! Makes a *local* controller, which runs in this process, *import* the topology from the Redis servers. They can have
//! changed since the last command. The import begins at one server, the *seed*.

use slotkeeper_core::domain::{Address, DriverKind};
use slotkeeper_core::wire::{AdoptRequest, ClusterCreate, PolicyPatch, ReasonRequest};

use super::{READING, Session};
use crate::error::CliError;

impl Session {
    /// Reads a local controller's topology from the servers again, and keeps its weights and zones. Does nothing
    /// for a controller group, or while a rollout is unfinished.
    pub fn read_cluster(&self) -> Result<(), CliError> {
        let Some(local) = &self.local else { return Ok(()) };
        if self.api.call(self.api.cluster.show())?.active_plan.is_some() {
            return Ok(());
        }
        // Suppose that the user has reset all servers to start afresh. A soft `CLUSTER RESET` keeps the node IDs, by
        // which the state directory is found. The seed now knows no slot owner, so that state describes a cluster that
        // no longer exists.
        if !local.seed().has_slots {
            self.forget_cluster()?;
        }
        self.import(&local.seed().address)
    }

    /// Replaces the local controller's topology with the one that `seed` reports.
    pub fn import(&self, seed: &Address) -> Result<(), CliError> {
        let Self { api, .. } = self;
        self.withdraw_open_plan()?;
        api.call_while(READING, api.cluster.adopt(&self.import_request(seed))).map(drop)
    }

    /// Returns the request with which the controller reads the topology from `seed`, and replaces its own.
    pub fn import_request(&self, seed: &Address) -> AdoptRequest {
        let other_seeds = self.named.clone();
        let keep_failed = self.lost.clone();
        AdoptRequest {
            seed: Some(seed.clone()),
            other_seeds,
            keep_failed,
            infer_replicas: self.infers_replicas,
            replace: true,
            ..AdoptRequest::default()
        }
    }

    /// Empties the local controller's cluster, by deleting it and creating it again. Changes no server.
    pub fn forget_cluster(&self) -> Result<(), CliError> {
        let Self { api, .. } = self;
        self.withdraw_open_plan()?;
        let cluster = api.call(api.cluster.show())?;
        if cluster.nodes > 0 {
            api.call(api.cluster.delete(cluster.revision))?;
            // The only user of a local controller both proposes and approves its plans.
            let policy = Some(PolicyPatch { author_may_approve: Some(true), ..PolicyPatch::default() });
            let request = ClusterCreate { name: cluster.name, driver: DriverKind::Redis, policy, reason: None };
            api.call(api.client.create_cluster(&request))?;
        }
        Ok(())
    }

    /// Withdraws the plans that an earlier run has stored but not started. The controller replaces no topology while a
    /// plan waits.
    fn withdraw_open_plan(&self) -> Result<(), CliError> {
        let Self { api, .. } = self;
        for plan in api.call(api.cluster.plans())?.iter().filter(|plan| plan.state.is_open()) {
            api.call(api.cluster.plan(&plan.id).withdraw(&ReasonRequest::default()))?;
        }
        Ok(())
    }
}
