//! Applies the flags of `plan create --offline` to a cluster that was read from a file: adds shards, marks nodes and
//! shards as *draining* (to be emptied), and changes the *weights* that set each shard's share of the slots.
//!
//! A *shard* is a primary with its replicas. Draining a shard moves its slots away. Draining only its primary promotes
//! a replica instead, and moves no slot.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ActionKind, NodeId, NodeState, SLOT_COUNT, Shard, ShardId, ShardState, Weight};

use crate::commands::plan::args::PlanCreateArgs;
use crate::commands::plan::cluster_file::ClusterFile;
use crate::error::CliError;

/// Maximum shard count for one `--add`.
const ADD_MAX: u32 = 4096;
/// The length of a Redis node ID, and of its abbreviation in the output.
const REDIS_ID_LEN: usize = 40;
const SHORT_ID_LEN: usize = 8;

/// The cluster with the requested changes applied, and a record of those changes.
pub(super) struct DesiredCluster {
    /// The cluster from the file, which the methods below change in place. The owners of the slots stay as they are.
    pub source: ClusterFile,
    /// The new shards.
    pub add: Vec<(ShardId, Weight)>,
    /// The existing shards whose weight has changed, with the new weight.
    pub reweight: Vec<(ShardId, Weight)>,
    /// The shards before the changes.
    pub former: Vec<Shard>,
    /// One promotion for each drained primary whose shard keeps its slots.
    pub promotions: Vec<ActionKind>,
    /// Drained replicas, which require no slot moves.
    pub replicas: Vec<NodeId>,
}

impl DesiredCluster {
    pub(super) fn new(source: ClusterFile) -> Self {
        Self {
            former: source.shards.clone(),
            source,
            add: Vec::new(),
            reweight: Vec::new(),
            promotions: Vec::new(),
            replicas: Vec::new(),
        }
    }

    /// Applies the `--add` values. A number `N` adds `N` shards of weight 1, and `NAME=WEIGHT` adds one named shard.
    pub(super) fn add(&mut self, values: &[String]) -> Result<(), CliError> {
        for value in values {
            if let Some((name, weight)) = value.split_once('=') {
                let name = ShardId::new(name).map_err(|error| CliError::invalid(format!("--add {value}: {error}")))?;
                self.add_shard(name, parse_weight("--add", value, weight)?)?;
                continue;
            }
            let count = value.parse::<u32>().ok().filter(|count| (1..=ADD_MAX).contains(count)).ok_or_else(|| {
                CliError::invalid(format!("--add {value:?}: expected a count in 1..={ADD_MAX} or NAME=WEIGHT"))
            })?;
            self.add_numbered_shards(count)?;
        }
        Ok(())
    }

    /// Adds `count` shards named `new-1`, `new-2` and so on, skipping the names that are taken.
    fn add_numbered_shards(&mut self, count: u32) -> Result<(), CliError> {
        let mut number = 0;
        for _ in 0..count {
            let free = loop {
                number += 1;
                let name = ShardId::new(&format!("new-{number}"))?;
                if self.source.shards.iter().all(|shard| shard.id != name) {
                    break name;
                }
            };
            self.add_shard(free, Weight::ONE)?;
        }
        Ok(())
    }

    /// Adds an empty shard, and keeps the shards sorted by ID.
    fn add_shard(&mut self, id: ShardId, weight: Weight) -> Result<(), CliError> {
        let shards = &mut self.source.shards;
        let Err(position) = shards.binary_search_by(|shard| shard.id.cmp(&id)) else {
            return Err(CliError::invalid(format!("--add: shard {id} already exists")));
        };
        // Redis ids are displayed as 8-character prefixes. Reject a name that equals such a prefix, because the two
        // shards would look the same in the output.
        let is_short_for = |shard: &&Shard| {
            id.as_str().len() == SHORT_ID_LEN
                && shard.id.as_str().len() == REDIS_ID_LEN
                && shard.id.as_str().starts_with(id.as_str())
        };
        if let Some(existing) = shards.iter().find(is_short_for) {
            return Err(CliError::invalid(format!(
                "--add: {id} is the abbreviated id of existing shard {}",
                existing.id
            )));
        }
        if shards.len() == SLOT_COUNT {
            return Err(CliError::invalid(format!("--add {id}: too many shards (limit {SLOT_COUNT})")));
        }
        shards.insert(position, new_shard(&id, weight));
        self.source.table.insert_shard(id.clone());
        self.add.push((id, weight));
        Ok(())
    }

    /// Applies `--drain` and `--drain-shard`. Draining all active nodes of a shard drains the shard. If the primary is
    /// drained but an active replica remains, the shard keeps its slots and that replica is promoted.
    pub(super) fn drain(&mut self, args: &PlanCreateArgs) -> Result<(), CliError> {
        let mut nodes: BTreeSet<NodeId> = BTreeSet::new();
        for text in &args.drain {
            nodes.insert(self.source.node(text).map_err(|error| error.context("--drain"))?);
        }
        let mut shards: BTreeSet<ShardId> = BTreeSet::new();
        for text in &args.drain_shard {
            shards.insert(self.source.shard(text).map_err(|error| error.context("--drain-shard"))?);
        }
        for i in 0..self.source.shards.len() {
            let shard = &self.source.shards[i];
            // The first node that stays and is active (`serves`). If the primary is drained, this is a replica.
            let successor = shard.nodes().find(|node| !nodes.contains(*node) && self.source.serves(node));
            let loses_nodes = shard.nodes().any(|node| nodes.contains(node));
            if shards.contains(&shard.id) || (loses_nodes && successor.is_none()) {
                self.source.shards[i].state = ShardState::Draining;
                continue;
            }
            self.replicas.extend(shard.replicas.iter().filter(|node| nodes.contains(*node)).cloned());
            if nodes.contains(&shard.primary)
                && let Some(successor) = successor
            {
                let from = shard.primary.clone();
                let to = successor.clone();
                self.promotions.push(ActionKind::Promote { shard: shard.id.clone(), from, to });
            }
        }
        for node in self.source.nodes.iter_mut().filter(|node| nodes.contains(&node.id)) {
            node.state = NodeState::Draining;
        }
        Ok(())
    }

    /// Describes the drained replicas: `replica r-1` or `3 replicas`.
    pub(super) fn describe_drained_replicas(&self) -> Option<String> {
        match self.replicas.as_slice() {
            [] => None,
            [one] => Some(format!("replica {one}")),
            several => Some(format!("{} replicas", several.len())),
        }
    }

    /// Applies the `--weight SHARD=W` values. If a shard is named twice, the last value counts.
    pub(super) fn reweight(&mut self, values: &[String]) -> Result<(), CliError> {
        for value in values {
            let (index, weight) = self.shard_and_value("--weight", value)?;
            let weight = parse_weight("--weight", value, weight)?;
            let shard = &mut self.source.shards[index];
            // A new shard is simply added with this weight. Only an existing shard counts as reweighted.
            if let Some((_, added_weight)) = self.add.iter_mut().find(|(id, _)| *id == shard.id) {
                *added_weight = weight;
            } else if shard.weight != weight {
                self.reweight.retain(|(id, _)| *id != shard.id);
                self.reweight.push((shard.id.clone(), weight));
            }
            shard.weight = weight;
        }
        Ok(())
    }

    /// Parses `SHARD=VALUE` into the shard's index and the value.
    fn shard_and_value<'a>(&self, flag: &str, text: &'a str) -> Result<(usize, &'a str), CliError> {
        let (shard, value) = text
            .rsplit_once('=')
            .ok_or_else(|| CliError::invalid(format!("{flag} {text:?}: expected SHARD=NUMBER")))?;
        let id = self.source.shard(shard).map_err(|error| error.context(flag))?;
        let index = self.source.shards.iter().position(|shard| shard.id == id).expect("the resolved shard exists");
        Ok((index, value))
    }
}

/// Creates a shard for offline planning, with a placeholder primary named after it.
fn new_shard(id: &ShardId, weight: Weight) -> Shard {
    let node = NodeId::new(id.as_str()).expect("shard ids and node ids have the same syntax");
    Shard::new(id.clone(), node, weight)
}

/// Parses `weight`, which is a part of the `value` of `flag`. The other two arguments are for the error message.
fn parse_weight(flag: &str, value: &str, weight: &str) -> Result<Weight, CliError> {
    // `parse` alone would also accept a leading `+`.
    let number = weight.bytes().all(|b| b.is_ascii_digit()).then(|| weight.parse().ok()).flatten();
    number
        .and_then(|number| Weight::new(number).ok())
        .ok_or_else(|| CliError::invalid(format!("{flag} {value}: weight must be an integer in 0..=10000")))
}
