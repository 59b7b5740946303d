//! Begins and ends a maintenance.
//!
//! To replace a disk, an operator runs `slotkeeper maintenance begin --host 10.0.4.13`, which calls
//! [`begin_maintenance`]. Once that succeeds, they stop the servers, do the work, and start them again. They then run
//! `slotkeeper maintenance end --host 10.0.4.13`, which calls [`end_maintenance`]. A maintenance has three states:
//!
//! 1. `Requested`: the nodes are reserved. If some are primaries, a plan promotes replicas in their place.
//! 2. `Granted`: the nodes may be stopped. The maintenance can end once they are back and synchronized.
//! 3. `Restoring`: the nodes are back in service. If the caller asks for it, a plan makes the former primaries
//!    primaries again. Memcached servers are filled with their shard's values in this state.
//!
//! Each request takes the steps that are possible now, and succeeds only if its goal is reached. Otherwise the caller
//! repeats it, at any member. Its plans are in the queue, which starts them like any other.

mod begin;
mod cache;
mod end;
mod plan;

use std::sync::Arc;

use slotkeeper_core::domain::{
    ClusterName, Maintenance, MaintenanceKey, MaintenanceState, MaintenanceTarget, Rejection,
};
use slotkeeper_planner::Refusal;

pub use self::begin::{StopPermit, begin_maintenance};
pub use self::end::{EndOptions, end_maintenance};
use super::{Caller, Cluster, ControlError, Controller, Op, PlanRecord};
use crate::state::MaintenanceStep;

/// A request takes at most this many steps, including those that it repeats because the cluster has changed.
const STEPS_MAX: usize = 8;

/// One request to begin or end a maintenance.
pub(super) struct MaintenanceCall<'a> {
    pub(super) controller: &'a Controller,
    pub(super) caller: Caller,
    name: &'a ClusterName,
    /// Identifies the maintenance by its target and by the principal that began it.
    key: MaintenanceKey,
    roll: Option<&'a str>,
}

impl<'a> MaintenanceCall<'a> {
    /// Drops the idempotency key: a request commits several commands, and is safe to repeat without one.
    fn new(
        controller: &'a Controller,
        caller: &Caller,
        name: &'a ClusterName,
        target: &MaintenanceTarget,
        roll: Option<&'a str>,
    ) -> Self {
        let key = MaintenanceKey { target: target.clone(), by: caller.actor.principal.id() };
        Self { controller, caller: Caller { idempotency: None, ..caller.clone() }, name, key, roll }
    }

    /// Returns the latest committed state of the cluster. Fails if the caller's token or `If-Match` is no longer valid.
    async fn read_cluster(&self) -> Result<Arc<Cluster>, ControlError> {
        self.controller.tokens().linearize_for(&self.caller.actor).await?;
        let cluster = self.controller.cluster(self.name)?;
        self.caller.precondition.iter().try_for_each(|precondition| precondition.check(&cluster))?;
        Ok(cluster)
    }

    pub(super) async fn submit(&self, step: MaintenanceStep) -> Result<(), ControlError> {
        let op = Op::Maintain { cluster: self.name.clone(), key: self.key.clone(), step };
        self.controller.submit(&self.caller, op).await.map(drop)
    }
}

/// Returns whether the cluster is a cache. The leader's probes record the state of its servers, whereas the nodes of a
/// Redis cluster are queried for each request.
fn is_cache(cluster: &Cluster) -> bool {
    cluster.driver.capabilities().caches_values
}

const fn has_started(record: &PlanRecord) -> bool {
    record.rollout.is_some()
}

fn is_restoring(maintenance: &Maintenance) -> bool {
    maintenance.state == MaintenanceState::Restoring
}

fn refuse(Refusal { shard, reason }: Refusal) -> ControlError {
    Rejection::MaintenanceRefused { shard: shard.map(|shard| shard.to_string()), reason }.into()
}

fn keeps_changing() -> ControlError {
    Rejection::MaintenancePending { plan: None, reason: "other requests keep changing the cluster".to_owned() }.into()
}
