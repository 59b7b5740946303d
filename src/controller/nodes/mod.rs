//! Finds the data nodes that a request names, for every kind of cluster.
//!
//! [`NodeQueries`] has the clients through which this member reaches the nodes. Only the `redis` driver has an
//! *inspector*, which reads the state of its nodes, and the module `redis` adds the methods for that. Other nodes only
//! get the probes of `probes_and_failover`.
//!
//! Clusters can have different credentials, so each one has its own Redis driver and its own prober.

pub(super) mod address;
pub(super) mod credentials;
mod duplicates;
mod identify;
pub(super) mod spellings;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, DriverKind, Rejection};
use slotkeeper_driver::Driver;
use slotkeeper_driver::health::Prober;
use slotkeeper_driver::redis::{ConnectionPool, Redis};

use self::spellings::RecentMatches;
use super::redis::leader_call::register_leader_handler;
use super::redis::survey::{Drivers, NodeInspector};
use super::{Cluster, ControlError, Controller};

/// Queries the data nodes afresh, on this member. It commits nothing.
#[derive(Clone, Copy)]
pub struct NodeQueries<'a> {
    pub(super) controller: &'a Controller,
    pub(super) access: &'a NodeAccess,
}

/// The clients through which this member reaches the nodes.
#[derive(Default)]
pub(super) struct NodeAccess {
    drivers: OnceLock<Drivers>,
    /// The pool with the credentials of all clusters. A local controller has only one cluster, and does not set it.
    pool: OnceLock<Arc<ConnectionPool>>,
    /// The Redis driver of each cluster, if `pool` is set.
    redis_drivers: Mutex<BTreeMap<ClusterName, Arc<dyn Driver>>>,
    prober: OnceLock<Arc<dyn Prober>>,
    recent_matches: RecentMatches,
    is_local: AtomicBool,
}

impl NodeQueries<'_> {
    /// Installs the drivers. Call this once, before serving requests.
    pub fn set_drivers(self, drivers: Drivers) {
        // Ignore the error from a repeated call: the drivers from the first call stay installed.
        drop(self.access.drivers.set(drivers));
        register_leader_handler(self.controller);
    }

    /// Sets the pool from which each cluster gets its credentials. Call this once, before serving requests.
    pub fn set_pool(self, pool: Arc<ConnectionPool>) {
        _ = self.access.pool.set(pool);
    }

    /// Returns the driver that does the work of `driver` in `cluster`, with the credentials of that cluster.
    #[must_use]
    pub fn narrow_driver(self, driver: &Arc<dyn Driver>, cluster: &ClusterName) -> Arc<dyn Driver> {
        match self.access.pool.get() {
            Some(pool) if driver.kind() == DriverKind::Redis => {
                let mut drivers = self.access.redis_drivers.lock();
                let own = drivers.entry(cluster.clone());
                Arc::clone(own.or_insert_with(|| Arc::new(Redis::new(pool.for_cluster(cluster)))))
            }
            _ => Arc::clone(driver),
        }
    }

    /// Calls [`Driver::step_down`] on the drivers that [`Self::narrow_driver`] has created.
    pub fn step_down(self) {
        self.access.redis_drivers.lock().values().for_each(|driver| driver.step_down());
    }

    /// Sets the prober with which requests check new cache servers. Only the first call has an effect.
    pub fn set_prober(self, prober: Arc<dyn Prober>) {
        _ = self.access.prober.set(prober);
    }

    /// Declares that this controller runs inside the command `apply`. Its topology is then only what it has read from
    /// the servers, and it may have no record of an earlier attempt at a request.
    pub fn set_local(self) {
        self.access.is_local.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_local(self) -> bool {
        self.access.is_local.load(Ordering::Relaxed)
    }

    /// Returns the cluster's prober, or `None` if this process runs no health checks.
    pub(super) fn find_prober(self, cluster: &Cluster) -> Option<Arc<dyn Prober>> {
        Some(self.access.prober.get()?.for_cluster(&cluster.name))
    }

    /// Returns the cluster's driver, if it can query nodes.
    pub(super) fn find_inspector(self, cluster: &Cluster) -> Option<NodeInspector> {
        self.find_inspector_of_kind(cluster.driver, &cluster.name)
    }

    /// Like [`Self::find_inspector`], for a cluster that may not have a driver of this `kind` yet.
    pub(super) fn find_inspector_of_kind(self, kind: DriverKind, cluster: &ClusterName) -> Option<NodeInspector> {
        let driver = self.access.drivers.get()?.get(&kind)?;
        driver.nodes().map(|_| NodeInspector(self.narrow_driver(driver, cluster)))
    }

    /// Returns the cluster's driver. Fails with `Rejection::Conflict` if that driver cannot query nodes.
    pub(super) fn require_inspector(self, cluster: &Cluster) -> Result<NodeInspector, ControlError> {
        self.find_inspector(cluster).ok_or_else(|| {
            let name = &cluster.name;
            let driver = cluster.driver.as_str();
            Rejection::conflict(format!("cluster {name} has driver {driver}, which does not query nodes")).into()
        })
    }
}
