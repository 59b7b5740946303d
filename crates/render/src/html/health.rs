//! What the web console knows about the health of a cluster's nodes.
//!
//! That knowledge comes from drift for Redis servers, and from probes for other servers such as caches.

use std::sync::Arc;

use slotkeeper_core::domain::{FindingCode, NodeId};
use slotkeeper_core::wire::{ClusterHealthView, DriftView, FindingView};

/// The result of querying a cluster's nodes.
#[derive(Clone)]
pub enum ClusterCheck {
    /// The driver does not query nodes, or the cluster has none.
    Unmonitored,
    /// The node query has not finished or has failed. The string explains which, for display.
    Unknown(String),
    /// The drift and the warnings that a query of the Redis servers has found.
    Checked(Arc<DriftView>),
    /// The results of a cache cluster's health checks.
    Probed(ClusterHealthView),
}

impl ClusterCheck {
    /// Returns the text of the health badge.
    pub(super) fn state(&self) -> &'static str {
        match self {
            Self::Unmonitored => "not monitored",
            Self::Unknown(_) => "unknown",
            Self::Checked(view) if view.drift.is_empty() && self.list_nearly_full().next().is_some() => "at risk",
            Self::Checked(view) if view.drift.is_empty() => "healthy",
            Self::Checked(_) if self.has_unhealthy_node() => "unhealthy",
            Self::Checked(_) => "drift",
            Self::Probed(health) => health.status.as_str(),
        }
    }

    pub(super) fn drift(&self) -> &[FindingView] {
        if let Self::Checked(view) = self { &view.drift } else { &[] }
    }

    pub(super) fn warnings(&self) -> &[FindingView] {
        if let Self::Checked(view) = self { &view.warnings } else { &[] }
    }

    pub(super) fn problems(&self) -> &[String] {
        if let Self::Probed(health) = self { &health.problems } else { &[] }
    }

    /// Returns whether some drift is about a node's health. Only such drift has a `condition`, such as `unreachable`.
    pub(super) fn has_unhealthy_node(&self) -> bool {
        self.drift().iter().any(|item| item.condition.is_some())
    }

    /// Returns whether the server of `node` is gone, so that its keys cannot be moved.
    pub(super) fn is_dead(&self, node: &NodeId) -> bool {
        self.drift().iter().any(|item| {
            matches!(item.code, FindingCode::Unreachable | FindingCode::OtherNode) && item.nodes.first() == Some(node)
        })
    }

    /// Returns the warnings of the primaries that will soon refuse writes.
    pub(super) fn list_nearly_full(&self) -> impl Iterator<Item = &FindingView> {
        self.warnings().iter().filter(|warning| warning.code == FindingCode::Memory)
    }
}
