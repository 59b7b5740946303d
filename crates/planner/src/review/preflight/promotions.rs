//! Checks the replicas that a plan promotes to primaries.
//!
//! These are preflight checks: they compare a plan with what the controller has read from the nodes, once for the
//! plan's review and again at its start. A promotion is either a switchover from a running primary, or replaces a
//! *lost* primary, which has been declared dead. The checks ask whether the replica has all writes, whether the other
//! primaries can elect it, whether clients can log in to it, and whether it is ready.
//!
//! `Facts` is what the controller has read, and a `Finding` is one result for the reviewer. A node has an *outage* if
//! it does not run the controller's commands. A replica is *linked* while its connection to its primary is up.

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
    for (from, to) in list_promotions(body) {
        // Here and below, a promotion is skipped if `facts` has no entry for one of its nodes.
        let (Some(primary), Some(replica)) = (facts.nodes.get(from), facts.nodes.get_key_value(to)) else { continue };
        let primary_stays = body.removed_nodes().all(|removed| removed != from);
        findings.extend(find_lockout(primary, replica, primary_stays, true));
    }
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
        if new.outage().is_none() && !new.is_replica() {
            // The node has stopped replicating, so it cannot tell how old its data is.
            found.push((MissedWrites::Unknown, Finding::DetachedReplica { replica, primary, keys: new.keys }));
            continue;
        }
        let missed = match new.missed_s {
            // The replica was in sync.
            None => continue,
            // `u64::MAX` means that the replica has had no link since it started. Without keys, it has missed
            // everything. With keys, their age is unknown.
            Some(u64::MAX) if new.is_empty() => MissedWrites::All,
            Some(u64::MAX) => MissedWrites::Unknown,
            Some(seconds) => MissedWrites::Seconds(seconds),
        };
        found.push((missed, Finding::StaleReplica { replica, primary, missed }));
    }
    found.sort_by_key(|(missed, _)| Reverse(*missed));
    found.into_iter().map(|(_, finding)| finding).collect()
}

/// Finds the replicas that replace lost primaries although the other primaries cannot elect them. They need
/// `CLUSTER FAILOVER TAKEOVER`, which skips the vote. If the lost primary is only cut off, both then accept writes.
fn takeovers(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let minority = find_minority(body, shards, facts);
    // Even a majority does not vote on replacing a primary that it has forgotten.
    let has_forgotten_primary = body.shards.iter().any(|change| is_forgotten(change, facts));
    if minority.is_none() && !has_forgotten_primary {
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
    // `drift` has the differences between the nodes and the recorded topology. An `Uncovered` one lists the slots of a
    // shard for which the nodes report no owner. `before` is the number of slots that the shard has now.
    let mut uncovered = facts.drift.iter().filter(|drift| drift.code() == FindingCode::Uncovered);
    uncovered.any(|drift| drift.shard.as_ref() == Some(&shard.id) && drift.slots.len() == shard.before as usize)
}

/// Finds who could not log in to `replica` once it has replaced `primary`, because the servers replicate neither ACL
/// users nor settings. `stays` says whether `primary` then replicates it. `is_planned` says whether a plan promotes the
/// replica, or only a failover would.
pub(in crate::review) fn find_lockout(
    primary: &NodeFacts,
    (id, replica): (&NodeId, &NodeFacts),
    stays: bool,
    is_planned: bool,
) -> Option<Finding> {
    let users: Vec<String> = replica.list_missing_users(primary).into_iter().cloned().collect();
    // The old primary must log in to its successor to replicate it. If only the successor has `masterauth`, the cluster
    // uses a password for replication that the old primary lacks.
    let refuses_primary = stays && replica.has_primary_auth == Some(true) && primary.has_primary_auth == Some(false);
    if users.is_empty() && !refuses_primary {
        return None;
    }
    let primary = primary.address.clone();
    Some(Finding::Lockout { replica: name(id, replica), primary, users, refuses_primary, is_planned })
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
        let reason = match replica.outage() {
            Some(outage) => Unready::Unavailable(outage.clone()),
            // No node can replicate a lost primary. `stale_replicas` judges its successor.
            None if primary.lost => continue,
            None if !replica.is_replica() => Unready::NoReplica,
            None if primary.outage().is_none() && !replica.is_linked_replica() => Unready::Unlinked,
            None => continue,
        };
        findings.push(Finding::ReplicaUnready {
            replica: replica.address.clone(),
            primary: primary.address.clone(),
            reason,
        });
    }
    findings
}
