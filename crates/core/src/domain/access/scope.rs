//! The clusters on which a role applies.
//!
//! A role applies either to all clusters or to a list of named ones. A token with such a list can see and change only
//! those clusters.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::domain::ClusterName;

/// All clusters, or the clusters with the given names, which need not exist. Cheap to clone.
///
/// Serialized as `null` for all clusters, and otherwise as an array of names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterScope(Option<Arc<BTreeSet<ClusterName>>>);

impl ClusterScope {
    /// Allows access to every cluster, and to resources that belong to no cluster: tokens, Raft members and snapshots.
    pub const ALL: Self = Self(None);

    /// Creates a scope that contains only `names`. Without names, it allows nothing.
    #[must_use]
    pub fn only(names: impl IntoIterator<Item = ClusterName>) -> Self {
        Self(Some(Arc::new(names.into_iter().collect())))
    }

    /// Returns whether this is [`Self::ALL`].
    #[must_use]
    pub const fn is_all(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the cluster names, or `None` for [`Self::ALL`].
    #[must_use]
    pub fn names(&self) -> Option<&BTreeSet<ClusterName>> {
        self.0.as_deref()
    }

    /// Returns the clusters that are in either scope.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        match (self.names(), other.names()) {
            (Some(one), Some(other)) => Self::only(one.union(other).cloned()),
            _ => Self::ALL,
        }
    }

    /// Returns whether the scope contains `cluster`.
    #[must_use]
    pub fn allows(&self, cluster: &ClusterName) -> bool {
        self.names().is_none_or(|names| names.contains(cluster))
    }

    /// Like [`Self::allows`], but `None` means a resource that belongs to no cluster, such as a token. Only the
    /// unrestricted scope allows those.
    #[must_use]
    pub fn allows_resource(&self, cluster: Option<&ClusterName>) -> bool {
        cluster.map_or(self.is_all(), |cluster| self.allows(cluster))
    }
}

/// Writes `*` for all clusters, and otherwise the names separated by commas.
impl fmt::Display for ClusterScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(names) = self.names() else { return f.pad("*") };
        f.pad(&names.iter().map(ClusterName::as_str).collect::<Vec<_>>().join(","))
    }
}
