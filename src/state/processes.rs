//! Tells which process runs each server of a cache, and whether a command has recorded a restart.
//!
//! `Op::ReportProcesses` stores the processes in `Ownership::processes`. Its predecessor, `Op::ReportRunIds`, knows
//! only memcached, and stores the run ID with the node's health.

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_core::domain::{Address, CacheProcess, NodeId, ProbeKind, SharedMap};

use crate::state::Cluster;

impl Cluster {
    /// Whether the leader reads the run IDs of the servers.
    #[must_use]
    pub const fn tracks_processes(&self) -> bool {
        self.driver.capabilities().caches_values
            && matches!(self.policy.health.probe, ProbeKind::Auto | ProbeKind::Memcached | ProbeKind::Redis)
    }

    /// Returns the process that last replied for `node`.
    #[must_use]
    pub fn process(&self, node: &NodeId) -> Option<CacheProcess> {
        if let Some(process) = self.ownership.processes.get(node) {
            return Some(process.clone());
        }
        self.health.get(node)?.run_id.clone().map(CacheProcess::Memcached)
    }

    /// Returns the run ID of the process that last replied for `node`.
    #[must_use]
    pub fn run_id(&self, node: &NodeId) -> Option<&str> {
        match self.ownership.processes.get(node) {
            Some(process) => process.run_id(),
            None => self.health.get(node)?.run_id.as_deref(),
        }
    }

    /// Whether `node` is known to be a memcached server.
    #[must_use]
    pub fn is_memcached(&self, node: &NodeId) -> bool {
        matches!(self.process(node), Some(CacheProcess::Memcached(_)))
    }

    /// Whether either operation has recorded another process for a memcached server since `before`.
    pub(super) fn has_memcached_restarted(&self, before: &Self, node: &NodeId) -> bool {
        self.is_memcached(node) && before.run_id(node).is_some_and(|earlier| self.run_id(node) != Some(earlier))
    }

    /// Whether `Op::ReportProcesses` has recorded another process for `node` since `before`.
    pub(super) fn has_new_process(&self, before: &Self, node: &NodeId) -> bool {
        self.ownership.processes.get(node).is_some_and(|process| process.replaces(before.run_id(node)))
    }

    /// Forgets the processes that the leader no longer reads. Clients would refuse a server for good if its published
    /// run ID did not follow a restart.
    pub(super) fn prune_processes(&mut self, before: &Self) {
        if self.ownership.processes.is_empty() {
            return;
        }
        if !self.tracks_processes() {
            self.ownership.processes = SharedMap::new();
        }
        for (id, old, new) in before.nodes.differences(&self.nodes, Arc::ptr_eq) {
            if old.map(|old| Address::from(&old.value)) != new.map(|new| Address::from(&new.value)) {
                self.ownership.processes.remove(id);
            }
        }
    }

    /// Returns the run IDs that clients compare with those of the servers. Only Redis can load outdated values.
    pub(super) fn publish_run_ids(&self) -> BTreeMap<NodeId, String> {
        let mut run_ids = BTreeMap::new();
        for (id, process) in &self.ownership.processes {
            if let CacheProcess::Redis(run_id) = process
                && self.has_joined(id)
            {
                run_ids.insert(id.clone(), run_id.clone());
            }
        }
        run_ids
    }
}
