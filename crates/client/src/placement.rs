//! Tells the client of a cache cluster on which servers, and under which names, the value of a key is stored. The
//! caller sends the commands. `docs/reference/cache-protocol.md` specifies the rules.
//!
//! For a while after a slot has moved, its values can still be on the previous owner. They can also be at an *adopted*
//! location, where the application's former client library has put them. A client that finds a value at either place
//! moves it to the owner. Meanwhile it holds the *move lock*, a key with a TTL, so that no other client does the same.

use slotkeeper_core::domain::{Address, Node, TopologyShard};

use crate::Routes;
use crate::stored_key::{ServerKind, is_reserved, prefix_key};

/// A server and the stored key under which it keeps a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The server.
    pub address: Address,
    /// The stored key.
    pub key: Vec<u8>,
}

/// Where the value of one key is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The owner, followed by any memcached replicas. Write to every copy, and read from the first that responds.
    pub copies: Vec<Location>,
    /// Where the value may still be: the previous owner, then the adopted server. Move the value after a miss and
    /// before a write.
    pub sources: Vec<Location>,
    /// The stored key of the move lock on the owner, or `None` if there are no sources.
    pub lock: Option<Vec<u8>>,
}

impl Routes {
    /// Returns where `key` is stored, or `None` if its slot is unassigned. `adopted` is where the application's former
    /// client stores the key.
    #[must_use]
    pub fn locate(&self, key: &[u8], kind: ServerKind, adopted: Option<Location>) -> Option<Placement> {
        let layout = &self.topology().keys;
        let slot = self.slot_of(key);
        let shard = self.shard(slot)?;
        let slot_number = layout.numbers.get(slot);

        let mut copies = Vec::new();
        for node in self.list_copy_nodes(shard, kind) {
            copies.push(self.locate_on(node, slot_number, key, kind));
        }

        let mut sources = Vec::new();
        if let Some(previous_owner) = self.previous_node(slot) {
            sources.push(self.locate_on(previous_owner, layout.previous.get(slot), key, kind));
        }
        if let Some(adopted) = adopted {
            // Moving a value deletes it from its source, which must therefore not be in use for anything else.
            let is_in_use = is_reserved(&adopted.key) || copies.contains(&adopted) || sources.contains(&adopted);
            if !is_in_use {
                sources.push(adopted);
            }
        }

        let lock = (!sources.is_empty()).then(|| prefix_key(&format!("lock:{slot_number}"), key, kind));
        Some(Placement { copies, sources, lock })
    }

    /// Returns the nodes to which a client writes, primary first. Redis replicates by itself, and memcached does not.
    fn list_copy_nodes<'a>(&'a self, shard: &'a TopologyShard, kind: ServerKind) -> impl Iterator<Item = &'a Node> {
        // The controller removes a replica's ownership number while the replica is lost, unhealthy or in maintenance.
        let is_in_service = move |replica: &Node| self.topology().keys.nodes.contains_key(&replica.id);
        let replicas = shard.replicas.iter();
        let replicas = replicas.filter(move |&replica| kind == ServerKind::Memcached && is_in_service(replica));
        std::iter::once(&shard.primary).chain(replicas)
    }

    /// Returns where `node` stores `key`, given the ownership number that the key's slot has or had on that node.
    fn locate_on(&self, node: &Node, slot_number: u64, key: &[u8], kind: ServerKind) -> Location {
        let layout = &self.topology().keys;
        if layout.is_plain() {
            return Location { address: node.into(), key: key.to_vec() };
        }
        // A memcached node has its own number too, which rises when it returns after an outage. That hides the values
        // whose updates it has missed.
        let node_number = match kind {
            ServerKind::Memcached => layout.nodes.get(&node.id).copied().unwrap_or(0),
            ServerKind::Redis => 0,
        };
        let number = slot_number.max(node_number);
        Location { address: node.into(), key: prefix_key(&number.to_string(), key, kind) }
    }
}
