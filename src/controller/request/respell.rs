//! Gives each server one spelling in a request: the one on record, or else the first that the request has.
//!
//! All later steps compare addresses as text, so they treat a second spelling exactly like the first. A Redis Cluster
//! needs none of this, because its servers report their node IDs.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Address, HealthStatus, Node, NodeRef, Rejection, ShardRef};

use crate::controller::nodes::spellings::{Match, Question, Relation, Standing};
use crate::controller::{
    Caller, Cluster, ControlError, Departure, DesiredNodes, NodeQueries, Patch, RequestKind, Switchover,
    UnresolvedRequest,
};

/// The most spellings that a response names.
const SHOWN_MAX: usize = 10;

/// The addresses that were replaced in a request.
#[derive(Default)]
pub(super) struct Respellings(Vec<Match>);

/// Replaces the second spellings in `request`.
pub(super) async fn respell(
    nodes: NodeQueries<'_>,
    caller: &Caller,
    cluster: &Cluster,
    request: &mut UnresolvedRequest,
) -> Result<Respellings, ControlError> {
    if cluster.driver.capabilities().observes_nodes {
        return Ok(Respellings::default());
    }
    let mut unknown = Vec::new();
    let mut seen = BTreeSet::new();
    visit_addresses(request, &mut |address| {
        if cluster.nodes.at(&address.host, address.port).is_none() && seen.insert(address.clone()) {
            unknown.push(address.clone());
        }
    });
    // An unchanged list ends here, without a lookup.
    if unknown.is_empty() {
        return Ok(Respellings::default());
    }
    let listed: BTreeSet<Address> = request.patch().map(Patch::list_servers).into_iter().flatten().collect();
    let mut departed: BTreeMap<Address, Standing> =
        cluster.list_departed().map(|(_, node)| (node.address.clone(), Standing::Stays)).collect();
    // A repeated drain means the node that has left, even if its name now leads to another one.
    unknown.retain(|address| listed.contains(address) || !departed.contains_key(address));

    let mut known = BTreeMap::new();
    for node in cluster.nodes.values().map(|node| &node.value) {
        let standing = request.patch().map_or(Standing::Stays, |patch| find_standing(cluster, patch, &listed, node));
        known.insert(Address::from(node), standing);
    }
    let mut matches = nodes.match_spellings(Some(caller), cluster, Question { new: unknown.clone(), known }).await?;
    // A drain can also be repeated under a second spelling.
    unknown.retain(|address| !listed.contains(address) && matches.iter().all(|found| found.address != *address));
    departed.retain(|address, _| cluster.nodes.at(&address.host, address.port).is_none());
    matches.extend(nodes.match_spellings(Some(caller), cluster, Question { new: unknown, known: departed }).await?);
    matches.retain(|found| found.relation == Relation::Same);

    let spellings: BTreeMap<&Address, &Address> = matches.iter().map(|found| (&found.address, &found.other)).collect();
    visit_addresses(request, &mut |address| {
        if let Some(first) = spellings.get(address) {
            address.clone_from(first);
        }
    });
    if cluster.driver.capabilities().fences_owners && !matches.is_empty() {
        remove_repeated_workers(request);
    }
    Ok(Respellings(matches))
}

impl Respellings {
    pub(super) fn list_notes(&self) -> Vec<String> {
        let mut notes: Vec<String> = self.0.iter().take(SHOWN_MAX).map(ToString::to_string).collect();
        if self.0.len() > SHOWN_MAX {
            notes.push(format!("{} more of the addresses are second spellings", self.0.len() - SHOWN_MAX));
        }
        notes
    }

    /// Adds the user's spellings to an error, which would otherwise name an address that the request does not have.
    pub(super) fn explain(&self, mut error: ControlError) -> ControlError {
        match &mut error {
            ControlError::Rejected(Rejection::Exists { what, id }) => {
                if let Some(found) = self.0.iter().find(|found| found.other.to_string() == *id) {
                    *what = format!("{found}, and {what}");
                }
            }
            ControlError::Rejected(Rejection::Conflict { reason, .. } | Rejection::Invalid { reason, .. })
            | ControlError::NodeUnreachable(reason)
                if !self.0.is_empty() =>
            {
                *reason = format!("{reason} ({})", self.list_notes().join("; "));
            }
            _ => {}
        }
        error
    }
}

/// Returns what `patch` does with `node`, if none of its `listed` servers is that node under another spelling.
fn find_standing(
    cluster: &Cluster,
    patch: &Patch<NodeRef, ShardRef>,
    listed: &BTreeSet<Address>,
    node: &Node,
) -> Standing {
    let address = Address::from(node);
    let is_omitted = patch.prunes() && !listed.contains(&address);
    let is_drained = patch.drain.iter().any(|named| match named {
        NodeRef::Id(id) => *id == node.id,
        NodeRef::Address(named) => *named == address,
    });
    let is_failing_worker =
        cluster.driver.capabilities().fences_owners && cluster.health_status(&node.id) == HealthStatus::Unhealthy;
    let is_dead = cluster.is_lost(&node.id) || is_failing_worker || (patch.lost && is_drained);
    if is_dead && (is_omitted || is_drained) && patch.departure != Departure::Keep {
        Standing::GivenUp
    } else if is_omitted {
        Standing::Omitted
    } else {
        Standing::Stays
    }
}

/// Keeps one entry for each worker of a plain list. While DNS is stale, a platform can list one worker under two names,
/// and that must not keep the rest of its list from taking effect.
fn remove_repeated_workers(request: &mut UnresolvedRequest) {
    let (RequestKind::Change(patch) | RequestKind::Rebalance { patch, .. }) = &mut request.kind else { return };
    let mut seen = BTreeSet::new();
    match patch.layout.as_mut().map(|layout| &mut layout.members) {
        Some(DesiredNodes::Pool { nodes, replicas: 0 }) => nodes.retain(|address| seen.insert(address.clone())),
        Some(DesiredNodes::Shards(shards)) => {
            shards
                .retain(|shard| shard.nodes.len() > 1 || shard.weight.is_some() || seen.insert(shard.nodes[0].clone()));
        }
        Some(DesiredNodes::Pool { .. }) | None => {}
    }
}

/// Calls `visit` with each address in `request`, beginning with the listed servers.
fn visit_addresses(request: &mut UnresolvedRequest, visit: &mut impl FnMut(&mut Address)) {
    let mut nodes: Vec<&mut NodeRef> = Vec::new();
    let mut shards: Vec<&mut ShardRef> = Vec::new();
    let patch = match &mut request.kind {
        RequestKind::Change(patch) | RequestKind::Rebalance { patch, .. } => Some(patch),
        RequestKind::MoveSlots { patch, to, .. } => {
            shards.push(to);
            Some(patch)
        }
        RequestKind::Repair(repair) => {
            for (address, shard) in &mut repair.servers {
                visit(address);
                shards.extend(shard);
            }
            nodes.extend(&mut repair.lost);
            None
        }
        RequestKind::Switchover(Switchover::Shards(named)) => {
            for (shard, primary) in named {
                shards.push(shard);
                nodes.extend(primary);
            }
            None
        }
        RequestKind::Switchover(Switchover::Balance) | RequestKind::Revert(_) => None,
    };
    if let Some(Patch { layout, add, undrain, drain, drain_shards, lost: _, departure: _, weights, bounds }) = patch {
        if let Some(layout) = layout {
            match &mut layout.members {
                DesiredNodes::Shards(listed) => {
                    listed.iter_mut().flat_map(|shard| &mut shard.nodes).for_each(&mut *visit);
                }
                DesiredNodes::Pool { nodes, .. } => nodes.iter_mut().for_each(&mut *visit),
            }
            for (mut address, zone) in std::mem::take(&mut layout.zones) {
                visit(&mut address);
                layout.zones.insert(address, zone);
            }
        }
        for addition in add {
            visit(&mut addition.address);
            shards.extend(&mut addition.replica_of);
        }
        nodes.extend(undrain.iter_mut().chain(drain));
        shards.extend(drain_shards);
        shards.extend(weights.iter_mut().map(|(shard, _)| shard));
        shards.extend(bounds.iter_mut().map(|(shard, _)| shard));
    }
    for node in nodes {
        if let NodeRef::Address(address) = node {
            visit(address);
        }
    }
    for shard in shards {
        if let ShardRef::Address(address) = shard {
            visit(address);
        }
    }
}
