//! Everything in the controller that talks to the data nodes: the Redis servers, cache servers and workers.
//!
//! [`NodeQueries`] queries them afresh for one request, on any member. [`Observer`] polls them on the Raft leader, and
//! shows the results on every member. Both only borrow the controller, and the submodules add their methods. A *driver*
//! knows how to talk to one kind of node, and only the `redis` driver can query (*inspect*) its nodes. Other nodes only
//! get health probes.
//!
//! | Purpose | Modules |
//! |---|---|
//! | Read the nodes for a check or a plan | `survey`, `slot_stats` |
//! | Ask whether the actions of a plan can run | `migration`, `repair_probe`, `replica_reads` |
//! | Check the servers that a request names | `identify`, `identifier`, `membership`, `returning`, `address` |
//! | Check cache servers and workers | `probes`, `target_probes`, `fitness`, `duplicates` |
//! | Poll on the leader, and share results | `monitor`, `observed`, `relocation`, `status`, `readings`, `leader_call` |
//! | Import an existing cluster | `import`, `succession` |
//! | Keep other slotkeepers from changing a cluster | `hold` |
//! | Move the leadership to a member that reaches the nodes | `takeover` |

pub(super) mod address;
mod duplicates;
pub(super) mod fitness;
pub(super) mod hold;
mod identifier;
mod identify;
pub(super) mod import;
mod key_counts;
mod leader_call;
pub(super) mod membership;
pub(super) mod migration;
pub(super) mod monitor;
pub(super) mod observed;
mod probes;
pub(super) mod readings;
mod relocation;
mod repair_probe;
mod replica_reads;
mod returning;
pub(super) mod slot_stats;
pub(super) mod status;
pub(super) mod succession;
pub(super) mod survey;
pub(super) mod takeover;
mod target_probes;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use slotkeeper_core::domain::{DriverKind, Rejection};
use slotkeeper_driver::health::Prober;

use self::leader_call::register_leader_handler;
use self::observed::Observed;
use self::readings::Readings;
use self::survey::{Drivers, NodeInspector};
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
    prober: OnceLock<Arc<dyn Prober>>,
    is_local: AtomicBool,
}

/// Polls the nodes on the leader, and shows the leader's observations on every member.
#[derive(Clone, Copy)]
pub struct Observer<'a> {
    pub(super) controller: &'a Controller,
    pub(super) observed: &'a Observed,
    pub(super) readings: &'a Readings,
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
