//! Checks the replicas that a plan promotes, and the primaries that it gives up.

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
    findings.extend(list_promotions(body).filter_map(|(from, to)| {
        let stays = body.removed_nodes().all(|removed| removed != from);
        find_lockout(facts.nodes.get(from)?, facts.nodes.get_key_value(to)?, stays, true)
    }));
    findings.extend(unready_replicas(body, shards, facts));
    findings
}

/// Finds the successors of lost primaries that have missed writes, the stalest first.
fn stale_replicas(body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let found = list_promotions(body).filter_map(|(from, to)| {
        let primary = facts.nodes.get(from).filter(|node| node.lost)?.address.clone();
        let node = facts.nodes.get(to)?;
        let replica = name(to, node);
        if node.outage().is_none() && !node.is_replica() {
            return Some((MissedWrites::Unknown, Finding::DetachedReplica { replica, primary, keys: node.keys }));
        }
        let missed = match node.missed_s? {
            u64::MAX if node.is_empty() => MissedWrites::All,
            u64::MAX => MissedWrites::Unknown,
            seconds => MissedWrites::Seconds(seconds),
        };
        Some((missed, Finding::StaleReplica { replica, primary, missed }))
    });
    let mut found: Vec<_> = found.collect();
    found.sort_by_key(|(missed, _)| Reverse(*missed));
    found.into_iter().map(|(_, finding)| finding).collect()
}

/// Finds the replicas that replace lost primaries although the other primaries cannot elect them.
fn takeovers(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let is_lost = |id: &NodeId| facts.nodes.get(id).is_some_and(|node| node.lost);
    let owners: BTreeSet<&ShardId> =
        body.shards.iter().filter(|change| change.before > 0).map(|change| &change.id).collect();
    let left = shards.iter().filter(|shard| owners.contains(&shard.id) && !is_lost(&shard.primary)).count();
    let minority = (2 * left <= owners.len()).then_some((left, owners.len()));
    // The primaries do not vote on a node that they have forgotten.
    let is_forgotten = |change: &ShardChange| {
        let mut uncovered = facts.drift.iter().filter(|drift| drift.code() == FindingCode::Uncovered);
        uncovered.any(|drift| drift.shard.as_ref() == Some(&change.id) && drift.slots.len() == change.before as usize)
    };
    if minority.is_none() && !body.shards.iter().any(is_forgotten) {
        return None;
    }
    let successors = list_promotions(body).filter(|(from, _)| is_lost(from));
    let successors = successors.map(|(_, to)| Named { id: to.clone(), name: facts.name_node(to) });
    if_any(successors, |successors| Finding::Takeover { successors, minority })
}

/// Finds who could not log in to `replica` once it has replaced `primary`, because the servers replicate neither ACL
/// users nor settings. `stays` says whether `primary` then replicates it.
pub(in crate::review) fn find_lockout(
    primary: &NodeFacts,
    (id, replica): (&NodeId, &NodeFacts),
    stays: bool,
    is_planned: bool,
) -> Option<Finding> {
    let users: Vec<String> = replica.list_missing_users(primary).into_iter().cloned().collect();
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
    let findings = list_promotions(body).filter(|(_, to)| !joining.contains(to)).filter_map(|(from, to)| {
        // Skip replicas that the plan first moves from another shard.
        shards.iter().find(|shard| shard.primary == *from && shard.replicas.contains(to))?;
        let from = facts.nodes.get(from)?;
        let to = facts.nodes.get(to)?;
        let reason = match to.outage() {
            Some(outage) => Unready::Unavailable(outage.clone()),
            None if !to.is_replica() && !from.lost => Unready::NoReplica,
            None if !from.lost && from.outage().is_none() && !to.is_linked_replica() => Unready::Unlinked,
            None => return None,
        };
        Some(Finding::ReplicaUnready { replica: to.address.clone(), primary: from.address.clone(), reason })
    });
    findings.collect()
}
