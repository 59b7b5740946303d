//! Holds one version of a topology with its responses: the full topology, and the deltas for clients that have a recent
//! version.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use slotkeeper_core::domain::{Epoch, Topology, Version};
use slotkeeper_core::wire;

use super::changes::Changes;
use super::rendered::Rendered;

/// Maximum cached deltas per snapshot. Polling clients are usually only a few epochs behind.
const DELTAS_MAX: usize = 64;

/// One version of a cluster's topology, with its rendered responses.
#[derive(Debug)]
pub struct Snapshot {
    /// The topology that was rendered.
    pub topology: Topology,
    /// The rendered [`wire::TopologyBody`].
    pub full: Rendered,
    /// Which slots and shards have changed in the recent versions. Deltas are built from this.
    changes: Changes,
    /// Cached deltas to this version, keyed by the epoch that the client has. `None` means that the client needs the
    /// full topology.
    pub(super) deltas: Mutex<BTreeMap<Epoch, Option<Arc<Rendered>>>>,
}

impl Snapshot {
    /// Renders a topology without a change history.
    #[must_use]
    pub fn render(topology: Topology) -> Self {
        Self::with_changes(topology, Changes::default())
    }

    /// Renders the next topology. Also renders the delta from `self` to it, which pending long polls will request.
    pub(super) fn render_next(&self, topology: Topology) -> Self {
        let changes = self.changes.with_publication(&self.topology, &topology);
        let next = Self::with_changes(topology, changes);
        _ = next.since(self.topology.version);
        next
    }

    fn with_changes(topology: Topology, changes: Changes) -> Self {
        let full = Rendered::new(&topology, to_json(&wire::TopologyBody::from(&topology)));
        Self { topology, full, changes, deltas: Mutex::default() }
    }

    /// Returns the rendered [`wire::TopologyDelta`] from `version`. Returns `None` if the version is unknown, the delta
    /// is not smaller than the full topology, or the cache is full. The client then needs [`Self::full`].
    #[must_use]
    pub fn since(&self, version: Version) -> Option<Arc<Rendered>> {
        if version.generation != self.topology.version.generation {
            return None;
        }
        let mut deltas = self.deltas.lock();
        if let Some(known) = deltas.get(&version.epoch) {
            return known.clone();
        }
        if deltas.len() == DELTAS_MAX {
            return None;
        }
        let delta = self.render_delta(version);
        deltas.insert(version.epoch, delta.clone());
        delta
    }

    /// Calls `read` with the delta from `base` if there is one, and otherwise with the full topology.
    pub fn with_body<T>(&self, base: Option<Version>, read: impl FnOnce(&Rendered) -> T) -> T {
        let delta = base.and_then(|base| self.since(base));
        read(delta.as_deref().unwrap_or(&self.full))
    }

    fn render_delta(&self, base: Version) -> Option<Arc<Rendered>> {
        let (slots, shards) = self.changes.since(base)?;
        let json = to_json(&wire::TopologyDelta::new(base.epoch, &self.topology, &slots, &shards));
        if json.len() >= self.full.json.len() {
            return None;
        }
        Some(Arc::new(Rendered::new(&self.topology, json)))
    }
}

fn to_json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("a topology serializes to JSON because all of its map keys are strings")
}
