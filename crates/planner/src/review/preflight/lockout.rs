//! Finds who could not log in to a replica once it has replaced its primary. The servers replicate neither ACL users
//! nor settings, so a replica can lack some that its primary has.

use slotkeeper_core::domain::{Finding, NodeFacts, NodeId};

use super::name;

/// How a replica comes to replace its primary.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::review) enum Succession {
    /// A plan promotes it, and keeps the old primary as a replica.
    Planned,
    /// A plan promotes it, and removes the old primary.
    PlannedWithRemoval,
    /// Only a failover would promote it.
    Failover,
}

/// Reports the users of `primary` that `replica` lacks, and whether it would refuse `primary` as its own replica.
pub(in crate::review) fn find_lockout(
    primary: &NodeFacts,
    (id, replica): (&NodeId, &NodeFacts),
    succession: Succession,
) -> Option<Finding> {
    let users: Vec<String> = replica.list_missing_users(primary).into_iter().cloned().collect();
    let primary_becomes_replica = succession != Succession::PlannedWithRemoval;
    // If only the replica has `masterauth`, the cluster uses a password for replication that the primary lacks.
    let primary_lacks_password = replica.has_primary_auth == Some(true) && primary.has_primary_auth == Some(false);
    let refuses_primary = primary_becomes_replica && primary_lacks_password;
    if users.is_empty() && !refuses_primary {
        return None;
    }
    let primary = primary.address.clone();
    let is_planned = succession != Succession::Failover;
    Some(Finding::Lockout { replica: name(id, replica), primary, users, refuses_primary, is_planned })
}
