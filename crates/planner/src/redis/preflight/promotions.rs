//! Preflight checks of the replicas that a plan promotes to primaries, including who could no longer log in afterwards.
//!
//! A promotion is either a switchover from a running primary, or replaces a lost primary.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Finding, FindingCode, MissedWrites, Named, NodeFacts, NodeId, PlanBody, Shard, ShardChange, ShardId, Unready,
};

use super::{Facts, list_joining_nodes, list_promotions, name};
use crate::review::if_any;

pub(super) fn findings(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let mut findings = stale_replicas(body, facts);
    findings.extend(takeovers(body, shards, facts));
    findings.extend(lockouts(body, facts));
    findings.extend(unready_replicas(body, shards, facts));
    findings
}

/// Finds the successors of lost primaries that have missed writes, the stalest first.
fn stale_replicas(body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    for (from, to) in list_promotions(body) {
        let (Some(old), Some(new)) = (facts.nodes.get(from), facts.nodes.get(to)) else { continue };
        // A switchover from a running primary waits for the replica to catch up.
        if !old.lost {
            continue;
        }
        let primary = old.address.clone();
        let replica = name(to, new);
        let has_stopped_replicating = new.outage().is_none() && !new.is_replica();
        if has_stopped_replicating {
            // The node cannot tell how old its data is.
            found.push((MissedWrites::Unknown, Finding::DetachedReplica { replica, primary, keys: new.keys }));
            continue;
        }
        let Some(missed) = find_missed_writes(new) else { continue };
        found.push((missed, Finding::StaleReplica { replica, primary, missed }));
    }
    found.sort_by_key(|(missed, _)| Reverse(*missed));
    found.into_iter().map(|(_, finding)| finding).collect()
}

/// Returns `None` if the replica was in sync.
fn find_missed_writes(replica: &NodeFacts) -> Option<MissedWrites> {
    /// The value of `missed_s` for a replica that has not been connected to its primary since it started.
    const NEVER_LINKED: u64 = u64::MAX;
    Some(match replica.missed_s? {
        NEVER_LINKED if replica.is_empty() => MissedWrites::All,
        NEVER_LINKED => MissedWrites::Unknown,
        seconds => MissedWrites::Seconds(seconds),
    })
}

/// Finds the replicas that replace lost primaries although the other primaries cannot elect them. They need
/// `CLUSTER FAILOVER TAKEOVER`, which skips the vote. If the lost primary is only cut off, both then accept writes.
fn takeovers(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let minority = find_minority(body, shards, facts);
    // Even a majority does not vote on replacing a primary that it has forgotten.
    let has_forgotten_primary = body.shards.iter().any(|change| is_forgotten(change, facts));
    let can_elect = minority.is_none() && !has_forgotten_primary;
    if can_elect {
        return None;
    }
    let mut successors = Vec::new();
    for (from, to) in list_promotions(body) {
        if facts.is_lost(from) {
            successors.push(Named { id: to.clone(), name: facts.name_node(to) });
        }
    }
    if_any(successors, |successors| Finding::Takeover { successors, minority })
}

/// Returns the numbers of remaining and of all voters, if the remaining ones are no majority. In Redis Cluster, the
/// voters are the primaries that own slots.
fn find_minority(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<(usize, usize)> {
    let voters: BTreeSet<&ShardId> =
        body.shards.iter().filter(|change| change.before > 0).map(|change| &change.id).collect();
    let remaining = shards.iter().filter(|shard| voters.contains(&shard.id) && !facts.is_lost(&shard.primary)).count();
    if 2 * remaining > voters.len() { None } else { Some((remaining, voters.len())) }
}

/// Returns whether the nodes know no owner for any slot of the shard, which shows that they have forgotten its primary.
fn is_forgotten(shard: &ShardChange, facts: &Facts) -> bool {
    let slot_count = shard.before as usize;
    let mut uncovered = facts.drift.iter().filter(|drift| drift.code() == FindingCode::Uncovered);
    uncovered.any(|drift| drift.shard.as_ref() == Some(&shard.id) && drift.slots.len() == slot_count)
}

/// Finds who could not log in to the promoted replicas.
fn lockouts(body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (from, to) in list_promotions(body) {
        let (Some(primary), Some(replica)) = (facts.nodes.get(from), facts.nodes.get(to)) else { continue };
        let is_removed = body.removed_nodes().any(|removed| removed == from);
        let succession = if is_removed { Succession::PlannedWithRemoval } else { Succession::Planned };
        findings.extend(find_lockout(primary, (to, replica), succession));
    }
    findings
}

/// Finds the replicas to promote that are unreachable or do not replicate their running primary.
fn unready_replicas(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let joining = list_joining_nodes(body);
    let mut findings = Vec::new();
    for (from, to) in list_promotions(body) {
        // Skip replicas that the plan first adds, or moves from another shard. They cannot be in sync yet.
        let is_replica_today = shards.iter().any(|shard| shard.primary == *from && shard.replicas.contains(to));
        if joining.contains(to) || !is_replica_today {
            continue;
        }
        let (Some(primary), Some(replica)) = (facts.nodes.get(from), facts.nodes.get(to)) else { continue };
        let Some(reason) = find_unready_reason(replica, primary) else { continue };
        findings.push(Finding::ReplicaUnready {
            replica: replica.address.clone(),
            primary: primary.address.clone(),
            reason,
        });
    }
    findings
}

fn find_unready_reason(replica: &NodeFacts, primary: &NodeFacts) -> Option<Unready> {
    if let Some(outage) = replica.outage() {
        return Some(Unready::Unavailable(outage.clone()));
    }
    // No node can replicate a lost primary. `stale_replicas` judges its successor.
    if primary.lost {
        return None;
    }
    if !replica.is_replica() {
        return Some(Unready::NoReplica);
    }
    let is_primary_up = primary.outage().is_none();
    (is_primary_up && !replica.is_linked_replica()).then_some(Unready::Unlinked)
}

/// How a replica comes to replace its primary.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Succession {
    /// A plan promotes it, and keeps the old primary as a replica.
    Planned,
    /// A plan promotes it, and removes the old primary.
    PlannedWithRemoval,
    /// Only a failover would promote it.
    Failover,
}

/// Reports the users of `primary` that `replica` lacks, and whether it would refuse `primary` as its own replica. The
/// servers replicate neither ACL users nor settings, so a replica can lack some that its primary has.
pub(crate) fn find_lockout(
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
