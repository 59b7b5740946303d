//! What all steps of a classic (key-by-key) migration share: the connections, the action and its two shards.
//!
//! The migration loop in the parent module creates one [`Context`] for each attempt, and each step keeps a copy. A
//! `NodeProbe` is a fresh reading of one node.

use std::sync::Arc;

use slotkeeper_core::domain::{Slot, TopologyShard};

use crate::Job;
use crate::redis::actions::loss_check::LossCheck;
use crate::redis::confirm::Replicas;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::keys::in_doubt;
use crate::redis::migration_state::MigrationState;
use crate::redis::probe::{NodeError, NodeProbe};

/// The action, its two shards, and the driver's state.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) pool: &'a Arc<ConnectionPool>,
    /// The state that this action shares with the others that run at the same time.
    pub(super) migrations: &'a MigrationState,
    pub(super) job: &'a Job,
    pub(super) from: &'a TopologyShard,
    pub(super) to: &'a TopologyShard,
    /// What is known about the action's keys, to detect their loss.
    pub(super) loss_check: &'a LossCheck,
}

impl Context<'_> {
    /// Waits until the replicas of `primary` have everything that it has received.
    ///
    /// The keys that this action has sent to `primary` then no longer count as at risk in a failover, and the *window*,
    /// which limits the unreplicated keys of all actions on that node, has room again.
    pub(super) async fn confirm_keys(&self, primary: &NodeProbe) -> Result<(), NodeError> {
        let replicas = Replicas::of(self.pool, self.job, primary);
        if !replicas.is_empty() {
            let confirmed = self.migrations.window(&primary.id).confirm(&replicas).await?;
            self.loss_check.transit.confirm(self.job, primary, &confirmed);
        }
        Ok(())
    }

    /// Removes the stale copies that a `MIGRATE` with an unknown outcome may have left in `slots` on the target.
    ///
    /// It recognizes such a slot by a `MIGRATING` flag that names a third node. Call it before the source's flag is set
    /// or cleared.
    pub(super) async fn resolve_in_doubt(
        &self,
        source: &NodeProbe,
        target: &NodeProbe,
        slots: &[Slot],
    ) -> Result<(), NodeError> {
        in_doubt::resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, source, target, slots).await
    }
}
