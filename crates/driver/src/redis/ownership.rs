//! Checks that changing a slot's owner cannot delete keys. Moves, rollbacks and repairs all use this check.
//!
//! A node deletes its keys in a slot as soon as it learns that another node claims the slot with a higher config epoch.
//! The driver therefore never takes a slot from a node that holds keys in it, or that cannot be checked and might,
//! unless the operator has acknowledged the loss of that node. Every claim passes [`authorize_claim`] first.
//!
//! The check examines individual nodes, not shards: after a failover, a former primary can own slots that the promoted
//! replica has never received.

use std::collections::BTreeSet;

use futures::future::join_all;
use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{Ack, ActionKind, Node, NodeId, NodeState, Remedy, Slot, SlotSet};

use super::conn::pool::ConnectionPool;
use super::conn::reply::command;
use super::deadline::send_all;
use super::probe::{NodeError, NodeProbe, members};
use super::protocol::SlotState;
use super::setslot::{SetSlot, set_slot};
use crate::{Job, Loss, Reason};

/// The reason why claiming a slot could delete keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UnsafeClaim<N> {
    /// This node owns the slot and holds keys in it, or still accepts new keys.
    NotMigrated(N),
    /// This node is reported as the owner but could not be probed, so it may hold keys in the slot.
    Unchecked(N),
}

/// Checks that `claimant` can take a slot without deleting keys. `states` holds the state of the slot on every probed
/// node. An owner that was not probed fails the check, unless `is_exempt` returns `true` for it.
///
/// Each state is the view of one node, `me`: whom it sees as the owner, its own flag and its own key count. `N` is a
/// node ID, or a stand-in for one in the model tests.
pub(super) fn check_claim<N: Clone + Eq>(
    claimant: &N,
    states: &[SlotState<N>],
    is_exempt: impl Fn(&N) -> bool,
) -> Result<(), UnsafeClaim<N>> {
    for state in states {
        let Some(owner) = state.owner.as_ref().filter(|owner| *owner != claimant) else { continue };
        if *owner == state.me {
            // An owner that is `MIGRATING` to the claimant redirects new keys instead of storing them.
            let redirects_to_claimant = state.flag == Some(Flag::Migrating(claimant.clone()));
            if state.keys > 0 || !redirects_to_claimant {
                return Err(UnsafeClaim::NotMigrated(owner.clone()));
            }
            continue;
        }
        // An owner that was probed is judged only by its own state, above.
        let was_probed = states.iter().any(|probed| probed.me == *owner);
        if !was_probed && !is_exempt(owner) {
            return Err(UnsafeClaim::Unchecked(owner.clone()));
        }
    }
    Ok(())
}

/// Checks that `claimant` can take `slots` without deleting keys. First probes any additional node that `claimant` or
/// `others` report as an owner, then runs [`check_claim`] for each slot.
///
/// # Errors
/// Returns a transient error that names the node whose keys are at risk.
pub(super) async fn authorize_claim(
    pool: &ConnectionPool,
    job: &Job,
    claimant: &NodeProbe,
    others: &[&NodeProbe],
    slots: &[Slot],
) -> Result<(), NodeError> {
    let mut probes = [&[claimant], others].concat();
    let owners = probe_reported_owners(pool, job, &probes, slots).await;
    probes.extend(&owners);
    // The slots that may be claimed only because an operator has given up a node during the rollout. Unlike a loss that
    // was declared with `--lost`, the reviewers of the plan have not seen this one.
    let mut abandoned = SlotSet::new();
    for &slot in slots {
        let states: Vec<_> = probes.iter().map(|probe| probe.slot_state(slot)).collect();
        let is_exempt = |node: &NodeId| is_loss_acknowledged(job, node) || is_superseded(&probes, node, slot);
        check_claim(&claimant.id, &states, is_exempt).map_err(|error| describe(job, claimant, slot, &error))?;
        let was_exempt_in_plan = |node: &NodeId| is_declared_lost(job, node) || is_superseded(&probes, node, slot);
        if check_claim(&claimant.id, &states, was_exempt_in_plan).is_err() {
            abandoned.insert(slot);
        }
    }
    if !abandoned.is_empty() {
        job.report_data_loss(
            Loss::Possible,
            &abandoned,
            "the slots were taken from an unreachable node, as the operator acknowledged",
        );
    }
    Ok(())
}

/// Resolves slots with two owners: makes `loser` import `slots` from `winner` instead of claiming them. Otherwise,
/// `loser` would delete its keys once it heard of a claim with a higher epoch. For each slot, it runs:
///
/// 1. `DELSLOTS`, which gives up the slot but keeps its keys. Redis refuses the next command from an owner with keys.
/// 2. `SETSLOT NODE`, which records `winner` as the owner.
/// 3. `SETSLOT STABLE`, which clears any `MIGRATING` or `IMPORTING` flag.
/// 4. `SETSLOT IMPORTING`, because an importing node ignores the gossip that would make it delete the keys.
pub(super) async fn withdraw_claim(
    pool: &ConnectionPool,
    job: &Job,
    loser: &NodeProbe,
    winner: &NodeProbe,
    slots: &[Slot],
) -> Result<(), NodeError> {
    // A node that is cut off from the cluster bus still knows a promoted `winner` as a replica, and `SETSLOT` accepts
    // only primaries. Name the former primary of `winner` then, unless that is `loser` itself.
    let owner = match loser.entry(&winner.id).and_then(NodeEntry::followed_primary) {
        Some(former) if *former != loser.id => former,
        _ => &winner.id,
    };
    if !loser.sees_as_primary(owner) {
        // `SETSLOT NODE` would fail after `DELSLOTS` and leave the slots unassigned.
        return Err(NodeError::Transient(
            format!("{} does not know {} as a primary yet", loser.node, winner.node).into(),
        ));
    }
    let mut commands = Vec::new();
    for &slot in slots {
        commands.push(command(&["CLUSTER", "DELSLOTS", &slot.to_string()]));
        commands.extend(
            [SetSlot::Node(owner), SetSlot::Stable, SetSlot::Importing(owner)].map(|state| set_slot(slot, state)),
        );
    }
    send_all(pool, job, loser, commands).await
}

/// Probes each node that is reported as an owner of `slots` in `probes` and has not been probed itself. Omits
/// unreachable and lost nodes.
pub(super) async fn probe_reported_owners(
    pool: &ConnectionPool,
    job: &Job,
    probes: &[&NodeProbe],
    slots: &[Slot],
) -> Vec<NodeProbe> {
    let mut owners = BTreeSet::new();
    for &slot in slots {
        for owner in probes.iter().filter_map(|probe| probe.owner(slot)) {
            if probes.iter().all(|probe| probe.id != owner.id) && !is_superseded(probes, &owner.id, slot) {
                owners.insert(&owner.id);
            }
        }
    }
    let mut pending = Vec::new();
    for id in owners {
        if let Some(node) = find_node(job, id).filter(|_| !is_declared_lost(job, id)) {
            pending.push(probe_node(pool, job, node, slots));
        }
    }
    join_all(pending).await.into_iter().flatten().collect()
}

/// Returns `None` if `node` does not reply, or another server has its address.
pub(super) async fn probe_node(pool: &ConnectionPool, job: &Job, node: &Node, slots: &[Slot]) -> Option<NodeProbe> {
    let conn = pool.shared(&job.cluster, node).await.ok()?;
    NodeProbe::fetch(&conn, node, slots).await.ok().filter(|probe| probe.id == node.id)
}

/// Returns whether `node` has already lost the slot to a probed node with a higher config epoch. Reports that `node` is
/// the owner are then outdated. They can persist, because a node that imports a slot ignores gossip about it.
fn is_superseded(probes: &[&NodeProbe], node: &NodeId, slot: Slot) -> bool {
    let epoch = probes.iter().filter_map(|probe| probe.entry(node)).map(|entry| entry.config_epoch).max();
    probes.iter().any(|probe| probe.owns(slot) && Some(probe.config_epoch()) > epoch)
}

/// Returns whether the operator declared `node` lost with `--lost` when requesting the plan. That includes all nodes of
/// the shard whose slots this action assigns to another.
fn is_declared_lost(job: &Job, node: &NodeId) -> bool {
    let replaced = match &job.action.kind {
        ActionKind::AssignSlots { from, .. } => from.as_ref(),
        _ => None,
    };
    job.topology.shards.iter().any(|shard| {
        let is_lost = |member: &Node| member.state == NodeState::Lost || replaced == Some(&shard.id);
        members(shard).any(|member| member.id == *node && is_lost(member))
    })
}

/// Returns whether the operator has given up `node`, either in the plan or by an acknowledgement during the rollout.
pub(super) fn is_loss_acknowledged(job: &Job, node: &NodeId) -> bool {
    is_declared_lost(job, node) || job.has_ack(&Ack::LostNode(node.clone()))
}

pub(super) fn find_node<'a>(job: &'a Job, id: &NodeId) -> Option<&'a Node> {
    job.topology.shards.iter().flat_map(members).find(|node| node.id == *id)
}

fn describe(job: &Job, claimant: &NodeProbe, slot: Slot, error: &UnsafeClaim<NodeId>) -> NodeError {
    let (UnsafeClaim::NotMigrated(id) | UnsafeClaim::Unchecked(id)) = error;
    let owner = find_node(job, id).map_or_else(|| id.to_string(), ToString::to_string);
    let prefix = format!("cannot assign slot {slot} to {}: its owner {owner}", claimant.node);
    NodeError::Transient(match error {
        UnsafeClaim::NotMigrated(_) => format!("{prefix} has not migrated its keys").into(),
        UnsafeClaim::Unchecked(_) => Reason::new(
            format!("{prefix} is unreachable and may hold the only copy of its keys"),
            Remedy::StartOwner(owner).or(Remedy::AcceptLoss(id.clone())),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(me: char, owner: char, migrating_to: Option<char>, keys: u64) -> SlotState<char> {
        SlotState { me, owner: Some(owner), flag: migrating_to.map(Flag::Migrating), keys }
    }

    #[test]
    fn owner_must_be_empty_and_redirect_new_keys() {
        let check = |owner| check_claim(&'t', &[state('t', 's', None, 3), owner], |_| true);
        assert_eq!(check(state('s', 's', Some('t'), 0)), Ok(()));
        for owner in [state('s', 's', Some('t'), 1), state('s', 's', None, 0), state('s', 's', Some('x'), 0)] {
            assert_eq!(check(owner), Err(UnsafeClaim::NotMigrated('s')));
        }
    }

    #[test]
    fn reported_owner_must_be_probed_or_exempt() {
        let mut states = vec![state('t', 's', None, 0), state('s', 'x', None, 0)];
        assert_eq!(check_claim(&'t', &states, |_| false), Err(UnsafeClaim::Unchecked('x')));
        assert_eq!(check_claim(&'t', &states, |node| *node == 'x'), Ok(()));
        states.push(state('x', 's', None, 0));
        assert_eq!(check_claim(&'t', &states, |_| false), Ok(()));
    }
}
