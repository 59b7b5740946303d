//! The interface that every hash family implements, and helpers that the families share.
//!
//! A [`KeyMapping`] is one family applied to one list of nodes. The metrics use only this trait, so they treat all
//! families alike.

use slotkeeper_core::domain::Zone;

use super::error::HashingError;
use super::key::Key;
use super::ownership::KeySpaceOwners;
use crate::{Family, PlacedNode};

/// A node in a comparison of hash families, with its numeric id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparedNode {
    /// The node's position in the sorted list of all node names, from both before and after the scaling event.
    pub id: u16,
    /// Name, weight and zone.
    pub node: PlacedNode,
}

impl ComparedNode {
    /// Returns the node name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.node.name.as_str()
    }
}

/// A mapping from keys to node ids.
pub trait KeyMapping: Send + Sync {
    /// Returns the id of the node that owns `key`. Bounded-load hashing ignores its capacity limits here.
    fn owner(&self, key: &Key) -> u16;

    /// Returns the node of each key, inserting the keys in order.
    fn place(&self, keys: &[Key]) -> Vec<u16> {
        keys.iter().map(|key| self.owner(key)).collect()
    }

    /// Returns the placement after the node list changes to `members`.
    ///
    /// # Errors
    /// If the family does not support the change.
    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError>;

    /// Returns the placement computed by a client that knows only `members`, for example because its node list is out
    /// of date. By default, this is the same as `with_members`. A family overrides it if such a client numbers the
    /// nodes differently, or can have a node list that `with_members` rejects.
    ///
    /// # Errors
    /// If the family does not support these members.
    fn client_view(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        self.with_members(members)
    }

    /// Returns, for each client, the node to which it sends each key. `clients` lists the nodes that each client knows.
    /// Omits clients for which [`Self::client_view`] fails.
    fn place_by_clients(&self, clients: &[Vec<ComparedNode>], keys: &[Key]) -> Vec<Vec<u16>> {
        clients.iter().filter_map(|known| self.client_view(known).ok()).map(|view| view.place(keys)).collect()
    }

    /// Returns exact ownership of the key space, or `None` if it is too costly to compute.
    fn ownership(&self) -> Option<KeySpaceOwners>;

    /// Visits the key's owner, then the candidates for its replicas in order of preference, until `visit` returns
    /// false. Nodes may repeat.
    fn walk(&self, key: &Key, visit: &mut dyn FnMut(u16) -> bool) {
        // A family without an order of its own hashes the key again for each further candidate.
        const TRIES: u64 = 4096;
        for number in 0..TRIES {
            if !visit(self.owner(&key.rehash(number))) {
                return;
            }
        }
    }

    /// Returns the slots moved by the last change, in migration order. Empty for families without slots.
    fn moved_slots(&self) -> &[u16] {
        &[]
    }

    /// Returns the size in bytes of a client's lookup structures.
    fn memory_bytes(&self) -> u64;

    /// Returns the size in bytes of the state that clients must receive in addition to the node list.
    fn metadata_bytes(&self) -> u64 {
        0
    }
}

/// Chooses `copies` distinct nodes to store a key, in distinct zones where possible, like the preference list of
/// Amazon's Dynamo. `zones` is indexed by node id, and `zone_count` is the number of distinct zones.
#[must_use]
pub fn preference(
    placement: &dyn KeyMapping,
    key: &Key,
    copies: usize,
    zones: &[Option<Zone>],
    zone_count: usize,
) -> Vec<u16> {
    let mut chosen = Vec::<u16>::new();
    // The zones of the chosen nodes.
    let mut used = Vec::<&Zone>::new();
    // The nodes that were skipped because their zone is used. They fill up the list if there are too few zones.
    let mut left_over = Vec::<u16>::new();
    let wanted_zones = copies.min(zone_count);
    placement.walk(key, &mut |node| {
        if chosen.contains(&node) || left_over.contains(&node) {
            return true;
        }
        match &zones[usize::from(node)] {
            Some(zone) if used.contains(&zone) => left_over.push(node),
            zone => {
                used.extend(zone);
                chosen.push(node);
            }
        }
        // Stop once enough nodes are chosen, or once all zones are used and the skipped nodes can make up the rest.
        let enough = chosen.len() >= copies || (used.len() >= wanted_zones && chosen.len() + left_over.len() >= copies);
        !enough
    });
    chosen.extend(left_over);
    chosen.truncate(copies);
    chosen
}

/// Fails unless all `members` have the same weight. There must be at least one.
pub fn require_equal_weights(family: Family, members: &[ComparedNode]) -> Result<(), HashingError> {
    let first = &members[0].node;
    let Some(other) = members.iter().map(|member| &member.node).find(|node| node.weight != first.weight) else {
        return Ok(());
    };
    let (heavier, lighter) = if first.weight > other.weight { (first, other) } else { (other, first) };
    Err(HashingError::WeightsUnsupported {
        family,
        heavier: heavier.name.clone(),
        heaviest: heavier.weight,
        lighter: lighter.name.clone(),
        lightest: lighter.weight,
    })
}

/// Returns the size of the elements of `slice`, for `KeyMapping::memory_bytes`.
pub fn bytes_of<T>(slice: &[T]) -> u64 {
    u64::try_from(size_of_val(slice)).expect("a slice's size in bytes fits in u64")
}
