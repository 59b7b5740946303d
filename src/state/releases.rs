//! Keeps the next owner of a slot waiting until the worker that has lost it has released it. See decision 0025.
//!
//! Like the ownership numbers, a [`Release`] is derived after each command, so that no command can skip it. Every
//! worker that loses a slot gets one, also a worker that was still waiting for that slot: the controller cannot know
//! whether it has started.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Address, Epoch, HealthStatus, NodeId, ProbeKind, Releasing, SlotSet, Version};

use super::Cluster;

/// Slots that a worker has lost, and may still work on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// What the topology shows. The worker may have left the cluster.
    pub releasing: Releasing,
    /// The version in which the worker has lost the slots. A worker that has not seen it can still start on them.
    pub since: Version,
}

/// The result of asking a worker for its releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseReport {
    /// The worker.
    pub worker: Address,
    /// The report covers the releases up to this version.
    pub version: Version,
    /// What has become of them.
    pub result: ReleaseResult,
}

/// Why the leader stops waiting for a worker's slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseResult {
    /// The worker has released all slots but these.
    Released {
        /// The slots on which it still works.
        working: SlotSet,
    },
    /// The worker fails its probes.
    Failed,
    /// The worker replies, but has not released the slots in time.
    TimedOut,
}

impl ReleaseReport {
    /// Returns the slots of `release` for which nobody has to wait any more.
    #[must_use]
    pub fn list_freed(&self, release: &Release) -> SlotSet {
        if release.releasing.worker != self.worker || release.since > self.version {
            return SlotSet::new();
        }
        let mut freed = release.releasing.slots.clone();
        if let ReleaseResult::Released { working } = &self.result {
            freed.remove_all(working);
        }
        freed
    }
}

impl Cluster {
    /// Returns whether the nodes are workers whose probe can carry a report.
    #[must_use]
    pub const fn hands_slots_over(&self) -> bool {
        self.driver.capabilities().fences_owners
            && matches!(self.policy.health.probe, ProbeKind::Http | ProbeKind::Https)
    }

    /// Returns whether the node is a worker that has said that it is stopping, and has not served again since.
    #[must_use]
    pub fn has_stopped(&self, node: &NodeId) -> bool {
        self.health.get(node).is_some_and(|health| health.has_stopped)
    }

    /// Returns whether there are `nodes`, and [`Self::has_stopped`] holds for each.
    #[must_use]
    pub fn have_all_stopped<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> bool {
        let mut nodes = nodes.into_iter().peekable();
        nodes.peek().is_some() && nodes.all(|node| self.has_stopped(node))
    }

    /// Returns whether the node has said that it is stopping, and has not passed a probe since.
    #[must_use]
    pub fn is_stopping(&self, node: &NodeId) -> bool {
        self.has_stopped(node) && self.health_status(node) == HealthStatus::Unhealthy
    }

    /// Returns whether the node is unhealthy, unless it has only stopped and left its slots to others.
    #[must_use]
    pub fn has_failed(&self, node: &NodeId) -> bool {
        self.health_status(node) == HealthStatus::Unhealthy && (!self.has_stopped(node) || self.serves_slots(node))
    }

    /// Adds a release for each worker whose slots a command has given new ownership numbers. `before` is the cluster
    /// before that command.
    pub(super) fn add_releases(&mut self, before: &Self) {
        if !before.hands_slots_over() {
            return;
        }
        let mut lost = BTreeMap::<&NodeId, SlotSet>::new();
        for range in self.ownership.list_renewed_since(&before.ownership) {
            for (shard, part) in before.table.runs_in(range) {
                if let Some(shard) = shard {
                    lost.entry(&before.shards[shard].value.primary).or_default().insert_range(part);
                }
            }
        }
        // New numbers always raise the epoch.
        let since = Version { generation: self.generation, epoch: Epoch(before.epoch.0 + 1) };
        for (node, slots) in lost {
            let is_dead = before.health_status(node) == HealthStatus::Unhealthy && !before.has_stopped(node);
            if !is_dead {
                let worker = Address::from(&before.nodes[node].value);
                let releasing = Releasing { worker, slots, timeout_ms: self.policy.health.release_timeout_ms };
                self.releases.push(Release { releasing, since });
            }
        }
    }
}
