//! Finds the data nodes that a request names, for every kind of cluster.
//!
//! [`NodeQueries`] has the clients through which this member reaches the nodes. Only the `redis` driver has an
//! *inspector*, which reads the state of its nodes, and the module `redis` adds the methods for that. Other nodes only
//! get the probes of `probes_and_failover`.

pub(super) mod address;
mod duplicates;
mod identify;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use slotkeeper_core::domain::{DriverKind, Rejection};
use slotkeeper_driver::health::Prober;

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
    pub(super) prober: OnceLock<Arc<dyn Prober>>,
    is_local: AtomicBool,
}

impl NodeQueries<'_> {
    /// Installs the drivers. Call this once, before serving requests.
    pub fn set_drivers(self, drivers: Drivers) {
        // Ignore the error from a repeated call: the drivers from the first call stay installed.
        drop(self.access.drivers.set(drivers));
        register_leader_handler(self.controller);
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

    /// Returns the driver of this kind, if it can query nodes.
    pub(super) fn inspector(self, driver: DriverKind) -> Option<NodeInspector> {
        let driver = self.access.drivers.get()?.get(&driver)?;
        driver.nodes().map(|_| NodeInspector(Arc::clone(driver)))
    }

    /// Returns the cluster's driver. Fails with `Rejection::Conflict` if that driver cannot query nodes.
    pub(super) fn require_inspector(self, cluster: &Cluster) -> Result<NodeInspector, ControlError> {
        self.inspector(cluster.driver).ok_or_else(|| {
            let name = &cluster.name;
            let driver = cluster.driver.as_str();
            Rejection::conflict(format!("cluster {name} has driver {driver}, which does not query nodes")).into()
        })
    }
}
