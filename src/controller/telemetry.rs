//! Counters that this member keeps in memory for its Prometheus metrics.
//!
//! The webhook sender and the drivers that move keys increase them, and the metrics endpoint reads them. They are not
//! replicated, and start at zero with each process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use slotkeeper_core::domain::ClusterName;
use slotkeeper_driver::MigrationCounters;

/// Counters for this member's webhook deliveries and migrated data since the process started.
#[derive(Debug, Default)]
pub struct Counters {
    /// Notifications that the receiver accepted.
    pub webhook_delivered: AtomicU64,
    /// Failed delivery attempts.
    pub webhook_failures: AtomicU64,
    /// Notifications that will never be delivered.
    pub webhook_dropped: AtomicU64,
    migrations: Mutex<BTreeMap<ClusterName, Arc<MigrationCounters>>>,
}

impl Counters {
    /// Returns the counters of the keys and bytes moved in `cluster`.
    #[must_use]
    pub fn migration(&self, cluster: &ClusterName) -> Arc<MigrationCounters> {
        Arc::clone(self.migrations.lock().entry(cluster.clone()).or_default())
    }
}
