//! Compares two Redis servers: a replica with its primary, or a new server with a member of the cluster.

use crate::domain::{Durability, Finding, MemoryFacts, NodeFacts};

/// The `maxmemory` of a server without a limit.
const UNLIMITED: u64 = 0;

impl NodeFacts {
    /// Returns whether the node is a disconnected replica that may have more keys than its running `primary`. It loses
    /// the difference when it reconnects, for example to a primary that has restarted without persistence.
    #[must_use]
    pub fn is_ahead_of(&self, primary: &Self) -> bool {
        // An unknown count is taken in the way that is least safe: as many on this node, and as none on the primary.
        let may_have_more = self.keys.is_none_or(|keys| keys > primary.keys.unwrap_or(0));
        self.is_unlinked_replica() && self.is_in_service() && primary.is_in_service() && may_have_more
    }

    /// Reports this replica if it could not hold the data of `primary`.
    ///
    /// A replica ignores its `maxmemory` until it is promoted. A full cache with the same limit on both is no problem.
    #[must_use]
    pub fn find_memory_shortage(&self, primary: &Self) -> Option<Finding> {
        let MemoryFacts { used_bytes, max_bytes, .. } = *self.memory.as_ref()?;
        let primary_max_bytes = primary.memory.as_ref().map_or(UNLIMITED, |memory| memory.max_bytes);
        let has_lower_limit =
            max_bytes != UNLIMITED && (primary_max_bytes == UNLIMITED || max_bytes < primary_max_bytes);
        let is_too_small = has_lower_limit && primary.outage().is_none() && used_bytes > max_bytes;
        is_too_small.then(|| Finding::ReplicaTooSmall { node: self.address.clone(), used_bytes, max_bytes })
    }

    /// Returns the ACL users that `member` has and this server is known to lack.
    #[must_use]
    pub fn list_missing_users<'a>(&'a self, member: &'a Self) -> Vec<&'a String> {
        let (Some(own), Some(expected)) = (&self.users, &member.users) else { return Vec::new() };
        // The controller can have another user on each server.
        expected.difference(own).filter(|user| member.user.as_ref() != Some(*user)).collect()
    }

    /// Describes each way in which this new server would serve clients worse than `member`, or differently. Every
    /// entry is a phrase whose subject is the new server. [`Self::list_unknown`] has what cannot be compared.
    #[must_use]
    pub fn compare_with(&self, member: &Self) -> Vec<String> {
        let users = self.list_missing_users(member).into_iter();
        let mut differences: Vec<String> = users.map(|user| format!("lacks the ACL user {user:?}")).collect();
        if let (Some(own), Some(expected)) = (&self.memory, &member.memory) {
            differences.extend(compare_memory(own, expected));
        }
        if let (Some(own), Some(expected)) = (self.bulk_max_bytes, member.bulk_max_bytes)
            && own < expected
        {
            differences.push(format!("has proto-max-bulk-len {own} instead of {expected}"));
        }
        if let (Some(own), Some(expected)) = (&self.keyspace_events, &member.keyspace_events)
            && !expected.chars().all(|class| own.contains(class))
        {
            differences.push(format!("has notify-keyspace-events {own:?} instead of {expected:?}"));
        }
        differences
    }

    /// Like [`Self::compare_with`], for a replica that may take over from `primary`.
    #[must_use]
    pub fn compare_with_primary(&self, primary: &Self) -> Vec<String> {
        let mut differences = self.compare_with(primary);
        if self.durability != Durability::Unknown && self.durability < primary.durability {
            differences.push(format!("has {} instead of {}", self.durability.as_str(), primary.durability.as_str()));
        }
        if self.min_replicas > primary.min_replicas {
            let (own, expected) = (self.min_replicas, primary.min_replicas);
            differences.push(format!("has min-replicas-to-write {own} instead of {expected}"));
        }
        differences
    }
}

fn compare_memory(own: &MemoryFacts, expected: &MemoryFacts) -> Vec<String> {
    let mut differences = Vec::new();
    // More memory is a common reason to add a server, but no limit at all lets it exhaust its host.
    let has_worse_limit = match (own.max_bytes, expected.max_bytes) {
        (UNLIMITED, UNLIMITED) => false,
        (UNLIMITED, _) | (_, UNLIMITED) => true,
        (own, expected) => own < expected,
    };
    if has_worse_limit {
        differences.push(format!("has maxmemory {} instead of {}", own.max_bytes, expected.max_bytes));
    }
    let (own, expected) = (&own.eviction_policy, &expected.eviction_policy);
    if own != expected {
        differences.push(format!("has maxmemory-policy {own:?} instead of {expected:?}"));
    }
    differences
}
