//! The collections of the state that have a secondary index: nodes by address, shards by node and idempotency records
//! by age. Each dereferences to its main map for reading.
//!
//! All mutation goes through this module, which keeps the indexes consistent. They are not serialized, but rebuilt on
//! deserialization. The maps are `SharedMap`s, whose clones share their unchanged entries, because each command works
//! on a copy of its cluster.

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Host, Instant, Node, NodeId, Shard, ShardId, SharedMap};

use super::CommandReceipt;

type NodeMap = SharedMap<NodeId, Arc<Versioned<Node>>>;
type ShardMap = SharedMap<ShardId, Arc<Versioned<Shard>>>;
type RecordMap = SharedMap<String, IdempotencyRecord>;

/// A value with the revision that serves as its `ETag`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned<T> {
    /// Increases with each change. It is never reused, even if the resource is removed and recreated.
    pub revision: u64,
    /// The value.
    pub value: T,
}

impl<T: PartialEq> Versioned<T> {
    /// Wraps a new resource with revision `removed + 1`. `removed` is the highest revision of any removed resource, so
    /// a recreated resource never reuses a revision.
    pub(super) const fn above(removed: u64, value: T) -> Self {
        Self { revision: removed + 1, value }
    }

    /// Returns the next revision with `value`, or `None` if the value is unchanged.
    pub(super) fn after(&self, value: T) -> Option<Self> {
        (self.value != value).then(|| Self { revision: self.revision + 1, value })
    }
}

/// The stored result of a request that had an `Idempotency-Key`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyRecord {
    /// Hash of the request.
    pub request: String,
    /// The original response.
    pub receipt: CommandReceipt,
    /// Time of the original request.
    pub at: Instant,
}

/// The nodes of a cluster by id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "NodeMap", into = "NodeMap")]
pub struct Nodes {
    all: NodeMap,
    addresses: SharedMap<(Host, u16), NodeId>,
}

/// The shards of a cluster by id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "ShardMap", into = "ShardMap")]
pub struct Shards {
    all: ShardMap,
    by_node: SharedMap<NodeId, ShardId>,
}

/// Idempotency records, keyed by `principal/cluster/key`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "RecordMap", into = "RecordMap")]
pub struct IdempotencyCache {
    all: RecordMap,
    by_age: SharedMap<(Instant, String), ()>,
}

impl Nodes {
    /// The node at an address.
    #[must_use]
    pub fn at(&self, host: &Host, port: u16) -> Option<&NodeId> {
        self.addresses.get(&(host.clone(), port))
    }

    /// Inserts or replaces a node. Returns `true` if it replaced one.
    pub(super) fn insert(&mut self, node: Versioned<Node>) -> bool {
        let value = &node.value;
        let id = value.id.clone();
        let address = (value.host.clone(), value.port);
        if let Some(old) = self.all.get(&id).filter(|old| old.value.host != address.0 || old.value.port != address.1) {
            let old = (old.value.host.clone(), old.value.port);
            remove_if_equal(&mut self.addresses, &old, &id);
        }
        self.addresses.insert(address, id.clone());
        self.all.insert(id, Arc::new(node)).is_some()
    }

    /// Updates an existing node and returns its revision, which increases only if the value changed.
    pub(super) fn set(&mut self, value: Node) -> u64 {
        let current = self.all.get(&value.id).expect("the caller checked that the node exists");
        let next = current.after(value);
        let revision = next.as_ref().map_or(current.revision, |next| next.revision);
        if let Some(next) = next {
            self.insert(next);
        }
        revision
    }

    pub(super) fn remove(&mut self, id: &NodeId) {
        if let Some(old) = self.all.remove(id) {
            remove_if_equal(&mut self.addresses, &(old.value.host.clone(), old.value.port), id);
        }
    }

    /// Whether the index matches the nodes.
    pub(super) fn is_consistent(&self) -> bool {
        self.addresses == Self::from(self.all.clone()).addresses
    }
}

impl Shards {
    /// Returns the id of the shard that contains `node`.
    #[must_use]
    pub fn containing(&self, node: &NodeId) -> Option<&ShardId> {
        self.by_node.get(node)
    }

    /// Inserts or replaces a shard. Returns `true` if it replaced one.
    pub(super) fn insert(&mut self, shard: Versioned<Shard>) -> bool {
        let id = shard.value.id.clone();
        let old = self.all.get(&id).cloned();
        if old.as_ref().is_none_or(|old| !old.value.nodes().eq(shard.value.nodes())) {
            for node in old.iter().flat_map(|old| old.value.nodes()) {
                remove_if_equal(&mut self.by_node, node, &id);
            }
            for node in shard.value.nodes() {
                self.by_node.insert(node.clone(), id.clone());
            }
        }
        self.all.insert(id, Arc::new(shard)).is_some()
    }

    /// Updates an existing shard and returns its revision, which increases only if the value changed.
    pub(super) fn set(&mut self, value: Shard) -> u64 {
        let current = self.all.get(&value.id).expect("the caller checked that the shard exists");
        let next = current.after(value);
        let revision = next.as_ref().map_or(current.revision, |next| next.revision);
        if let Some(next) = next {
            self.insert(next);
        }
        revision
    }

    pub(super) fn remove(&mut self, id: &ShardId) {
        if let Some(old) = self.all.remove(id) {
            for node in old.value.nodes() {
                remove_if_equal(&mut self.by_node, node, id);
            }
        }
    }

    /// Whether the index matches the shards.
    pub(super) fn is_consistent(&self) -> bool {
        self.by_node == Self::from(self.all.clone()).by_node
    }
}

impl IdempotencyCache {
    pub(super) fn insert(&mut self, key: String, record: IdempotencyRecord) {
        self.remove(&key);
        self.by_age.insert((record.at, key.clone()), ());
        self.all.insert(key, record);
    }

    /// Returns the time and key of the oldest record. Ties are broken by key.
    #[must_use]
    pub fn oldest(&self) -> Option<&(Instant, String)> {
        self.by_age.keys().next()
    }

    pub(super) fn remove(&mut self, key: &str) {
        if let Some(old) = self.all.remove(key) {
            self.by_age.remove(&(old.at, key.to_owned()));
        }
    }

    /// Whether the index matches the records.
    pub(super) fn is_consistent(&self) -> bool {
        self.by_age == Self::from(self.all.clone()).by_age
    }
}

/// Removes `key` from `index` if it still maps to `value`. Another entry may have taken the key already, for example
/// when two nodes swap their addresses and are updated one after the other.
fn remove_if_equal<K: Ord + Clone, V: Eq + Clone>(index: &mut SharedMap<K, V>, key: &K, value: &V) {
    if index.get(key) == Some(value) {
        index.remove(key);
    }
}

impl From<NodeMap> for Nodes {
    fn from(all: NodeMap) -> Self {
        let address = |node: &Arc<Versioned<Node>>| (node.value.host.clone(), node.value.port);
        let addresses = all.iter().map(|(id, node)| (address(node), id.clone())).collect();
        Self { all, addresses }
    }
}

impl From<ShardMap> for Shards {
    fn from(all: ShardMap) -> Self {
        let nodes = |shard: &Arc<Versioned<Shard>>| shard.value.nodes().cloned().collect::<Vec<_>>();
        let by_node = all.iter().flat_map(|(id, shard)| nodes(shard).into_iter().map(|node| (node, id.clone())));
        let by_node = by_node.collect();
        Self { all, by_node }
    }
}

impl From<RecordMap> for IdempotencyCache {
    fn from(all: RecordMap) -> Self {
        let by_age = all.iter().map(|(key, record)| ((record.at, key.clone()), ())).collect();
        Self { all, by_age }
    }
}

macro_rules! map_of {
    ($name:ident, $map:ident, $key:ty, $value:ty) => {
        impl Deref for $name {
            type Target = $map;
            fn deref(&self) -> &$map {
                &self.all
            }
        }

        impl From<$name> for $map {
            fn from(indexed: $name) -> Self {
                indexed.all
            }
        }

        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                self.all == other.all
            }
        }

        impl Eq for $name {}

        impl<'a> IntoIterator for &'a $name {
            type Item = (&'a $key, &'a $value);
            type IntoIter = <&'a $map as IntoIterator>::IntoIter;
            fn into_iter(self) -> Self::IntoIter {
                self.all.into_iter()
            }
        }
    };
}

map_of!(Nodes, NodeMap, NodeId, Arc<Versioned<Node>>);
map_of!(Shards, ShardMap, ShardId, Arc<Versioned<Shard>>);
map_of!(IdempotencyCache, RecordMap, String, IdempotencyRecord);
