//! Adopting a running cluster: from what one of its nodes printed, or from the nodes themselves.

use std::sync::Arc;

use super::{Caller, Change, Cluster, ControlError, Controller, Op, Receipt, Versioned};
use crate::domain::{
    Address, ClusterName, DriverKind, Host, Node, NodeId, NodeState, Rejection, Shard, ShardId, SlotTable, Zones,
};
use crate::driver::nodes::Discovery;
use crate::nodes_text::{self, Adopted, NodesTextError};

/// How a cluster is adopted.
#[derive(Clone, Debug, Default)]
pub struct Adoption {
    /// The zones of its nodes.
    pub zones: Zones,
    /// In place of the table that there is, if any: clients go on with the new one.
    pub replace: bool,
}

/// A cluster that was adopted.
#[derive(Clone, Debug)]
pub struct Imported {
    /// The receipt.
    pub receipt: Receipt,
    /// The cluster afterwards.
    pub cluster: Arc<Cluster>,
    /// What a person should know of the cluster, a sentence each.
    pub notes: Vec<String>,
}

impl Controller {
    /// Adopts the nodes, shards and slots that a text of `CLUSTER NODES` tells of, as one new epoch. The cluster must
    /// have no shards yet, unless its table is to be replaced. `dialled` fills in for a node that does not know its own host.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] naming the line of a malformed text, [`Rejection::Conflict`] while a slot is open, and
    /// what [`Controller::change`] gives.
    pub async fn import_nodes_text(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        text: &[u8],
        dialled: Option<&Host>,
        how: &Adoption,
    ) -> Result<Imported, ControlError> {
        let mut replaced = None;
        if how.replace {
            if let Some(before) = self.imported_before(caller, cluster).await? {
                return Ok(before);
            }
            replaced = Some(self.cluster(cluster)?);
        }
        let adopted = nodes_text::adopt(text, dialled).map_err(|error| match error {
            NodesTextError::Malformed { .. } => Rejection::invalid("nodes_text", &error),
            NodesTextError::OpenSlot { .. } => Rejection::conflict(error.to_string()),
        })?;
        self.adopt(caller, cluster, adopted, how, replaced).await
    }

    /// The same from the nodes themselves, which any of them leads to: the views of all masters must agree. A cluster that
    /// is still empty becomes one of driver redis.
    ///
    /// # Errors
    /// [`Rejection::Conflict`] saying what does not answer or agree, and what [`Controller::change`] gives.
    pub async fn import_seed(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        seed: &Address,
        how: &Adoption,
    ) -> Result<Imported, ControlError> {
        if let Some(before) = self.imported_before(caller, cluster).await? {
            return Ok(before);
        }
        let before = self.cluster(cluster)?;
        let (name, shards, driver) = (&before.name, before.shards.len(), before.driver);
        if shards > 0 && !how.replace {
            let why = format!("cluster {name} has {shards} shards already: import needs an empty one, or --replace");
            return Err(Rejection::conflict(why).into());
        }
        if shards > 0 && !driver.capabilities().observes_nodes {
            let why = format!("cluster {name} has driver {}: cluster configure --driver redis first", driver.as_str());
            return Err(Rejection::conflict(why).into());
        }
        let Some(eyes) = self.eyes(DriverKind::Redis) else {
            return Err(Rejection::conflict("this controller has no driver that asks nodes").into());
        };
        let Discovery { mut adopted, keys } = eyes.nodes().discover(seed).await?;
        adopted.notes.push(format!("the masters hold {keys} keys"));
        if before.driver != DriverKind::Redis {
            adopted.notes.push(format!("the driver is redis now, and was {}", before.driver.as_str()));
            let caller = Caller { idempotency: None, ..caller.clone() };
            self.submit(&caller, as_redis(&before)).await?;
        }
        let replaced = how.replace.then_some(before);
        self.adopt(caller, cluster, adopted, how, replaced).await
    }

    /// What came of the same request before, at whichever member.
    async fn imported_before(&self, caller: &Caller, cluster: &ClusterName) -> Result<Option<Imported>, ControlError> {
        self.linearize().await?;
        let Some(receipt) = self.remembered(caller)? else { return Ok(None) };
        Ok(Some(Imported { receipt, cluster: self.cluster(cluster)?, notes: Vec::new() }))
    }

    async fn adopt(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        adopted: Adopted,
        how: &Adoption,
        before: Option<Arc<Cluster>>,
    ) -> Result<Imported, ControlError> {
        let Adopted { mut nodes, names, mut shards, table, mut notes } = adopted;
        // An empty table is replaced by any import.
        let before = before.filter(|before| !before.shards.is_empty());
        if let Some(before) = &before {
            self.check_same(before, &nodes, &shards, &table)?;
        }
        notes.extend(how.zones.assign(&mut nodes, &names));
        notes.extend(self.adopted_before(cluster, &nodes));
        if before.is_some() {
            // As it is now: bounds are no part of the version.
            notes.extend(keep(&*self.cluster(cluster)?, &mut nodes, &mut shards));
        }
        let replaces = before.map(|before| before.version());
        let change = Change::Import { nodes, shards, table, replaces };
        let changed = self.change(caller, cluster, vec![change], None, false).await?;
        let receipt = changed.receipt.expect("a change that is no dry run is committed");
        Ok(Imported { receipt, cluster: changed.cluster, notes })
    }
}

impl Controller {
    /// A table is replaced by one of the same cluster only: clients would write to the servers of another one.
    fn check_same(
        &self,
        before: &Cluster,
        nodes: &[Node],
        shards: &[Shard],
        table: &SlotTable,
    ) -> Result<(), Rejection> {
        let known = |to: &Cluster| shards.iter().filter(|shard| to.nodes.contains_key(&shard.primary)).count();
        let others = self.clusters();
        let other = others.iter().find(|other| other.name != before.name && known(other) > known(before));
        if other.is_none() && is_same(before, nodes, shards, table) {
            return Ok(());
        }
        let whose = other.map_or_else(|| "another cluster".to_owned(), |other| format!("cluster {}", other.name));
        let theirs = nodes.iter().filter(|node| shards.iter().any(|shard| shard.primary == node.id));
        let mine = before.shards.values().map(|shard| &before.nodes[&shard.value.primary].value);
        Err(Rejection::conflict(format!(
            "these are the nodes of {whose}, with primaries such as {}; cluster {} has {}: name a node of the same cluster; where most of its primaries are other servers by now, cluster delete, cluster create and cluster import",
            few(theirs),
            before.name,
            few(mine)
        )))
    }

    /// Who else has these nodes: two tables that command the same servers undo each other's moves.
    fn adopted_before(&self, cluster: &ClusterName, nodes: &[Node]) -> Vec<String> {
        let is_theirs = |other: &Cluster| nodes.iter().any(|node| other.nodes.contains_key(&node.id));
        let others = self.clusters();
        let others = others.iter().filter(|other| other.name != *cluster && is_theirs(other));
        others
            .map(|other| {
                format!(
                    "cluster {} has the same nodes: keep one of the two, since each would undo what the other does",
                    other.name
                )
            })
            .collect()
    }
}

/// Whether at least half of the owners of slots are nodes still, or of those that own slots now were nodes before: without any yet, where
/// the table is that of a backup. One of three says nothing: a server keeps its id when it goes to another cluster.
fn is_same(before: &Cluster, nodes: &[Node], shards: &[Shard], table: &SlotTable) -> bool {
    let owned_nothing = before.table.range_count() == 0;
    let owned = |shard: &ShardId| owned_nothing || before.table.count_of(shard) > 0;
    let old = before.shards.values().map(|shard| &shard.value).filter(|shard| owned(&shard.id));
    let new = shards.iter().filter(|shard| table.count_of(&shard.id) > 0);
    half(old.map(|shard| &shard.primary), |id| nodes.iter().any(|node| node.id == *id))
        || half(new.map(|shard| &shard.primary), |id| before.shards.containing(id).is_some())
}

fn half<'a>(nodes: impl Iterator<Item = &'a NodeId>, is_known: impl Fn(&NodeId) -> bool) -> bool {
    let (known, others): (Vec<&NodeId>, Vec<&NodeId>) = nodes.partition(|id| is_known(id));
    !known.is_empty() && known.len() >= others.len()
}

/// The addresses of the first nodes.
fn few<'a>(nodes: impl Iterator<Item = &'a Node>) -> String {
    let shown: Vec<String> = nodes.take(3).map(ToString::to_string).collect();
    shown.join(", ")
}

/// Zones, weights and drains are not the nodes' to tell: those that were set stay. What does not stay is told.
fn keep(before: &Cluster, nodes: &mut [Node], shards: &mut [Shard]) -> Option<String> {
    for node in nodes {
        let Some(Versioned { value: old, .. }) = before.nodes.get(&node.id).map(|old| &**old) else { continue };
        node.zone = node.zone.take().or_else(|| old.zone.clone());
        if node.state == NodeState::Active && old.state == NodeState::Draining {
            node.state = NodeState::Draining;
        }
    }
    for shard in shards {
        if let Some(home) = before.shards.containing(&shard.primary).and_then(|home| before.shards.get(home)) {
            shard.weight = home.value.weight;
        }
    }
    let is_bound = |shard: &Shard| shard.min_slots.or(shard.max_slots).is_some() || !shard.pinned.is_empty();
    let bound: Vec<&str> =
        before.shards.values().map(|old| &old.value).filter(|old| is_bound(old)).map(|old| old.id.as_str()).collect();
    (!bound.is_empty()).then(|| format!("bounds and pins are gone that were set for {}", bound.join(", ")))
}

/// Makes an empty cluster one of driver redis; a pace that was the other driver's default becomes this one's.
fn as_redis(cluster: &Cluster) -> Op {
    let driver = DriverKind::Redis;
    let policy = Some(cluster.policy.clone().with_driver(cluster.driver, driver));
    let (name, if_match) = (cluster.name.clone(), Some(cluster.revision));
    Op::ConfigureCluster { name, if_match, driver: Some(driver), policy }
}
