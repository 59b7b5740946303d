//! The roles that a caller of the API has on each cluster.
//!
//! A *grant* is one role on some or all clusters. A token has one grant, and a person who has signed in can have
//! several. The server asks [`Grants`] whether any of them permits a request.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ClusterScope, Permission, Role};
use crate::domain::ClusterName;

/// A role on some or all clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The role.
    pub role: Role,
    /// The clusters on which it applies.
    #[serde(default)]
    pub clusters: ClusterScope,
}

/// Writes `viewer` for all clusters, and otherwise `viewer on a,b`.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { role, clusters } = self;
        if clusters.is_all() { write!(f, "{role}") } else { write!(f, "{role} on {clusters}") }
    }
}

/// Grants that add up: a request is permitted if any of them permits it. Cheap to clone.
///
/// Collecting grants merges those with the same role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Grants(Arc<[Grant]>);

impl Grants {
    /// Returns a single grant.
    #[must_use]
    pub fn one(role: Role, clusters: ClusterScope) -> Self {
        Self(Arc::new([Grant { role, clusters }]))
    }

    /// Returns the grants, those with the most powerful roles first.
    #[must_use]
    pub fn as_slice(&self) -> &[Grant] {
        &self.0
    }

    /// Returns the grants that apply to `cluster`.
    #[must_use]
    pub fn on(&self, cluster: &ClusterName) -> Self {
        self.0.iter().filter(|grant| grant.clusters.allows(cluster)).cloned().collect()
    }

    /// Returns whether any grant has `permission`, on whichever cluster.
    #[must_use]
    pub fn may(&self, permission: Permission) -> bool {
        self.select_role(permission, None).is_some()
    }

    /// Returns the clusters on which the grants have `permission`.
    #[must_use]
    pub fn scope(&self, permission: Permission) -> ClusterScope {
        let permitting = self.0.iter().filter(|grant| grant.role.may(permission));
        let scopes = permitting.map(|grant| grant.clusters.clone());
        scopes.reduce(|all, next| all.union(&next)).unwrap_or_else(|| ClusterScope::only([]))
    }

    /// Returns the role with which to use `permission` on `cluster`, or on any cluster if that is `None`.
    ///
    /// Some operations do more for a more powerful role, so this selects the most powerful one.
    #[must_use]
    pub fn select_role(&self, permission: Permission, cluster: Option<&ClusterName>) -> Option<Role> {
        let applying = self.0.iter().filter(|grant| cluster.is_none_or(|cluster| grant.clusters.allows(cluster)));
        applying.map(|grant| grant.role).filter(|role| role.may(permission)).max()
    }
}

impl FromIterator<Grant> for Grants {
    fn from_iter<I: IntoIterator<Item = Grant>>(grants: I) -> Self {
        let mut scopes: BTreeMap<Role, ClusterScope> = BTreeMap::new();
        for Grant { role, clusters } in grants {
            scopes.entry(role).and_modify(|scope| *scope = scope.union(&clusters)).or_insert(clusters);
        }
        Self(scopes.into_iter().rev().map(|(role, clusters)| Grant { role, clusters }).collect())
    }
}

/// Writes the grants separated by semicolons: `engineer on shop; viewer`.
impl fmt::Display for Grants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0.iter().map(Grant::to_string).collect::<Vec<_>>().join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, the role that [`Grants::select_role`] returns could do less than another role of the same person.
    #[test]
    fn later_role_with_a_permission_to_change_includes_the_earlier_ones() {
        for permission in [Permission::Move, Permission::Maintain, Permission::Operate, Permission::Review] {
            let mut roles: Vec<Role> = Role::OF_TOKENS.into_iter().filter(|role| role.may(permission)).collect();
            roles.sort_unstable();
            for pair in roles.windows(2) {
                assert!(Permission::ALL.into_iter().all(|other| pair[1].may(other) || !pair[0].may(other)), "{pair:?}");
            }
        }
    }
}
