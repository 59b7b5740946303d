//! Lets `slotkeeper apply --seed` continue a change that an earlier, interrupted run has left half done.
//!
//! That command runs a local controller, which reads the topology from the servers. Suppose that it is killed after
//! `CLUSTER MEET` for a new server, or while a slot is `MIGRATING`. The user repeats the command, perhaps on another
//! machine that has no record of the first run. This module therefore finds the traces of that run on the servers,
//! before the request is planned:
//!
//! - `check_drained_shards` refuses a repeated drain whose addresses could now mean another shard.
//! - `clean_up` proposes a repair of open slots and unfinished removals. The request itself is planned after it.
//! - `forget_half_joined` takes the *half-joined* servers, whose join may have been cut short, out of the topology, so
//!   that they join again.
//!
//! A controller that runs as a service needs none of this, because its Raft log has the progress.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{
    Address, ClusterName, Drift, Finding, FindingCode, NodeId, NodeState, Rejection, ShardState, Weight,
};

use crate::controller::planning::task::{Difference, Strategy};
use crate::controller::request::{Attempt, ChangeResult, Commit, Requests};
use crate::controller::{
    Caller, Change, Cluster, ControlError, DesiredNodes, FollowUp, ImportOptions, Op, Patch, Previous, import_seed,
};

impl Attempt<'_> {
    /// Proposes a plan that reconnects nodes, closes open slots and finishes removals. The user's request is planned
    /// after that plan has run. Returns `None` if no clean-up is needed or possible, and the caller then plans the
    /// request at once.
    pub(in crate::controller) async fn clean_up(
        self,
        cluster: &Cluster,
        patch: &Patch,
    ) -> Result<Option<ChangeResult>, ControlError> {
        // A follow-up comes after a plan of this same run, so any clean-up has already happened.
        let is_follow_up = matches!(self.submission.previous, Some(Previous::Finished(_)));
        if cluster.nodes.is_empty() || is_follow_up {
            return Ok(None);
        }
        let drift = self.controller.nodes().drift(&cluster.name).await?.drift;
        let half_joined = self.find_half_joined(cluster, patch).await;
        let has_leftovers = drift.iter().any(|item| is_leftover(item, patch, &half_joined));
        if !has_leftovers {
            return Ok(None);
        }
        // The clean-up changes nothing in the topology. `Remainder` has the request planned again right after it.
        let difference = Difference { follow_up: Some(FollowUp::Remainder), ..Difference::default() };
        // A dead primary that has failed over is in no shard, so the request itself cannot drain it.
        let forgets_failed_nodes = patch.prunes() && patch.lost && !drift.iter().any(|item| is_listed(item, patch));
        let task = self.create_task(cluster, Strategy::CleanUp { forgets_failed_nodes }, difference)?;
        // Try a dry run first, and skip the clean-up if its plan cannot run. The request itself may remove the
        // obstacle, as the drain of a dead node does.
        let preview = Self { commit: Commit::Nothing, ..self };
        let mut result = Box::pin(preview.propose(cluster, task.clone())).await?;
        let can_run = result.plan.as_ref().is_some_and(|record| record.plan.list_failures().is_empty());
        if !can_run {
            return Ok(None);
        }
        if self.commit != Commit::Nothing {
            result = Box::pin(self.propose(cluster, task)).await?;
        }
        let is_apart = drift.iter().any(|item| item.code() == FindingCode::StaleAddress);
        let cause = if is_apart {
            "the nodes are not connected"
        } else if forgets_failed_nodes {
            "the servers have open slots, or list a node that is gone"
        } else {
            "an earlier change was interrupted"
        };
        result.notes.push(format!("{cause}: a repair comes first, and the request is planned after it"));
        Ok(result.plan.is_some().then_some(result))
    }

    /// Takes the half-joined servers out of the topology, so that the plan joins them again. This only corrects how the
    /// servers were read, so a dry run does it too.
    pub(in crate::controller) async fn forget_half_joined(
        self,
        cluster: Arc<Cluster>,
        patch: &Patch,
    ) -> Result<Arc<Cluster>, ControlError> {
        let half_joined = self.find_half_joined(&cluster, patch).await;
        if half_joined.is_empty() {
            return Ok(cluster);
        }
        let mut nodes: Vec<_> = cluster.nodes.values().map(|node| node.value.clone()).collect();
        nodes.retain(|node| !half_joined.contains(&node.id));
        let mut shards = Vec::new();
        let mut table = cluster.table.clone();
        for shard in cluster.shards.values() {
            if half_joined.contains(&shard.value.primary) {
                table.remove_shard(&shard.value.id).expect("the shard has no slots");
            } else {
                shards.push(shard.value.clone());
            }
        }
        let changes = vec![Change::Import { nodes, shards, table, replaces: Some(cluster.version()) }];
        let op = Op::Change { cluster: cluster.name.clone(), changes };
        self.controller.submit(&self.caller.for_later_command(), op).await?;
        self.controller.cluster(&cluster.name)
    }

    /// Returns the half-joined servers that `patch` lists. After `CLUSTER MEET`, every server is an empty primary
    /// without replicas, even if `CLUSTER REPLICATE` was to follow. Left in the topology, it would be taken for a shard
    /// of its own.
    async fn find_half_joined(self, cluster: &Cluster, patch: &Patch) -> BTreeSet<NodeId> {
        let mut empty = BTreeSet::new();
        for (shard, slots) in cluster.shards.values().zip(cluster.table.counts()) {
            let shard = &shard.value;
            let primary = &cluster.nodes[&shard.primary].value;
            // A recorded weight, zone or drain shows that the join has finished.
            let has_defaults =
                shard.weight == Weight::ONE && primary.zone.is_none() && primary.state == NodeState::Active;
            if slots == 0 && shard.replicas.is_empty() && has_defaults {
                empty.insert(primary.id.clone());
            }
        }
        if empty.is_empty() {
            return empty;
        }
        let mut listed = BTreeSet::new();
        for address in patch.list_servers() {
            if !stays_empty(patch, &address) {
                listed.extend(self.controller.nodes().find_node(self.caller, cluster, &address).await);
            }
        }
        let half_joined = &empty & &listed;
        // The topology must keep at least one node.
        if half_joined.len() == cluster.nodes.len() { BTreeSet::new() } else { half_joined }
    }
}

impl Requests<'_> {
    /// Replaces the topology with a new reading of the servers. The first reading of a broken cluster can lack nodes
    /// that a repair has reconnected.
    pub(in crate::controller) async fn read_servers_again(
        self,
        caller: &Caller,
        name: &ClusterName,
    ) -> Result<(), ControlError> {
        let topology = self.controller.cluster(name)?.topology();
        let options = ImportOptions { replace: true, infer_replicas: true, ..ImportOptions::default() };
        let mut result = Ok(());
        for shard in &topology.shards {
            if topology.table.count_of(&shard.id) == 0 {
                continue;
            }
            let seed = Address::from(&shard.primary);
            result = import_seed(self.controller, caller, name, &seed, &options).await.map(drop);
            // One reachable primary is enough to read the whole cluster.
            if !matches!(result, Err(ControlError::NodeUnreachable(_))) {
                break;
            }
        }
        result
    }
}

/// Returns whether an interrupted run of `patch` can have caused `drift`, and a clean-up must end it.
fn is_leftover(drift: &Drift, patch: &Patch, half_joined: &BTreeSet<NodeId>) -> bool {
    match drift.code() {
        // With `StaleAddress`, some peers still look for a node at an address that it has left.
        FindingCode::OpenSlot | FindingCode::StaleAddress => true,
        // A half-joined server may not have met every primary yet. It needs no repair, because it joins again.
        FindingCode::Disagreement => drift.node.as_ref().is_none_or(|node| !half_joined.contains(node)),
        // An interrupted removal leaves a node that some servers have not forgotten.
        FindingCode::UnknownNode => patch.prunes() || !patch.drain.is_empty() || !patch.drain_shards.is_empty(),
        _ => false,
    }
}

/// Returns whether `patch` makes the server at `address` the primary of a shard of weight 0. Such a server is meant to
/// be an empty primary, so that is no sign of an interrupted join.
fn stays_empty(patch: &Patch, address: &Address) -> bool {
    let weight = match patch.layout.as_ref().map(|layout| &layout.members) {
        Some(DesiredNodes::Shards(shards)) => {
            shards.iter().find(|shard| shard.nodes.first() == Some(address)).and_then(|shard| shard.weight)
        }
        _ => patch.add.iter().find(|addition| addition.address == *address).and_then(|addition| addition.weight),
    };
    weight.is_some_and(|weight| weight.get() == 0)
}

/// Refuses to drain shards if an earlier run may have half done that, and the same request could now mean something
/// else. `servers` are the addresses by which the request names the shards, each with its node ID. `named` has all
/// nodes that the request is about.
pub(in crate::controller) fn check_drained_shards(
    cluster: &Cluster,
    servers: &[(Address, NodeId)],
    named: &BTreeSet<NodeId>,
) -> Result<(), Rejection> {
    for (address, id) in servers {
        let Some(shard) = cluster.shard_of(id).map(|shard| &shard.value) else {
            check_no_shard_is_left(cluster, address, named)?;
            continue;
        };
        // Suppose that `--drain-shard A` is interrupted after A has lost its last slot. By default, Redis then makes A
        // a replica of another primary B, and nothing records that. The repeated command would now drain the shard of
        // B. It is therefore accepted only if it names the primary, or if the shard is already draining or empty.
        let names_primary = servers.iter().any(|(_, id)| *id == shard.primary);
        if names_primary || shard.state == ShardState::Draining || cluster.table.count_of(&shard.id) == 0 {
            continue;
        }
        let primary = &cluster.nodes[&shard.primary].value;
        return Err(Rejection::conflict(format!(
            "cannot drain the shard of {address}: it is a replica of {primary}, and an earlier drain may have made it \
             one. To finish that drain, use `--drain {address}` and also name its former replicas. If its shard has \
             only failed over, or to drain the shard that it is in now, use `--drain-shard {primary}`"
        )));
    }
    Ok(())
}

/// Refuses a drain whose server at `address` has left the cluster, while an empty shard remains that the request is not
/// about.
///
/// Suppose that the shard of A fails over to its replica B during `--drain-shard A`. The run removes A, and is
/// interrupted before it removes B. The repeated command finds no A, and would take B for an empty shard that should
/// get slots.
fn check_no_shard_is_left(cluster: &Cluster, address: &Address, named: &BTreeSet<NodeId>) -> Result<(), Rejection> {
    for (shard, slots) in cluster.shards.values().zip(cluster.table.counts()) {
        let shard = &shard.value;
        if slots > 0 || shard.weight.get() == 0 || shard.nodes().any(|id| named.contains(id)) {
            continue;
        }
        let primary = &cluster.nodes[&shard.primary].value;
        return Err(Rejection::conflict(format!(
            "{address} is not in the cluster, and the empty primary {primary} may be the rest of its shard. To finish \
             that drain, use `--drain-shard {primary}`. To give it slots, use `--add {primary}`"
        )));
    }
    Ok(())
}

/// Returns whether `item` is about a node outside the topology that `patch` may still list.
fn is_listed(item: &Drift, patch: &Patch) -> bool {
    let Finding::UnknownNode { address: Some(address), .. } = &item.finding else { return false };
    patch.list_servers().iter().any(|listed| listed.to_string() == *address)
}
