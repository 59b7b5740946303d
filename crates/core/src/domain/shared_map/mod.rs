//! An ordered copy-on-write map with structural sharing.
//!
//! Entries are stored in small sorted chunks, called leaves. Cloning is O(1), an update copies one leaf, and diffing
//! two clones skips the leaves that they share. The leaves form a flat list, which is as fast as a tree for the few
//! thousand entries that a cluster can have.
//!
//! The `imbl` crate has an equivalent map, but using it would give every SDK user an MPL-licensed dependency.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::iter::FusedIterator;
use std::marker::PhantomData;
use std::ops::Index;
use std::sync::Arc;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum entries per leaf. A leaf that overflows is split.
const LEAF_MAX: usize = 32;

/// A chunk of entries, sorted by key. Never empty.
type Leaf<K, V> = Arc<Vec<(K, V)>>;

/// An ordered map whose clones share unchanged entries. Serialized as a map sorted by key.
pub struct SharedMap<K, V> {
    leaves: Arc<Vec<Leaf<K, V>>>,
    len: usize,
}

impl<K, V> SharedMap<K, V> {
    /// The empty map.
    #[must_use]
    pub fn new() -> Self {
        Self { leaves: Arc::default(), len: 0 }
    }

    /// Number of entries.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no entries.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The entries, sorted by key.
    #[must_use]
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { leaves: self.leaves.iter(), leaf: [].iter(), remaining: self.len }
    }

    /// The keys, ascending.
    #[must_use]
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// The values, in the order of their keys.
    #[must_use]
    pub fn values(&self) -> impl ExactSizeIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Whether both maps share the same storage, which implies that they are equal.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.leaves, &other.leaves)
    }
}

impl<K: Ord, V> SharedMap<K, V> {
    /// The value of a key.
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (leaf, offset) = self.find(key);
        let offset = offset.ok()?;
        Some(&self.leaves[leaf][offset].1)
    }

    /// Whether the key has a value.
    #[must_use]
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).1.is_ok()
    }

    /// Returns the index of the leaf for `key` (0 if the map is empty) and the binary search result within that leaf.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        // A key belongs to the last leaf that begins at or before it. One below all others belongs to the first leaf.
        let after = self.leaves.partition_point(|leaf| leaf[0].0.borrow() <= key);
        let leaf = after.saturating_sub(1);
        let offset = self.leaves.get(leaf).map_or(Err(0), |leaf| leaf.binary_search_by(|(at, _)| at.borrow().cmp(key)));
        (leaf, offset)
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Returns a mutable reference to a value, copying its leaf if it is shared.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (leaf, offset) = self.find(key);
        let offset = offset.ok()?;
        let leaf = Arc::make_mut(&mut Arc::make_mut(&mut self.leaves)[leaf]);
        Some(&mut leaf[offset].1)
    }

    /// Inserts an entry and returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (leaf_index, offset) = self.find(&key);
        let leaves = Arc::make_mut(&mut self.leaves);
        let Some(leaf) = leaves.get_mut(leaf_index).map(Arc::make_mut) else {
            // The map was empty.
            leaves.push(Arc::new(vec![(key, value)]));
            self.len = 1;
            return None;
        };
        let offset = match offset {
            Ok(offset) => return Some(std::mem::replace(&mut leaf[offset].1, value)),
            Err(offset) => offset,
        };
        leaf.insert(offset, (key, value));
        self.len += 1;
        if leaf.len() > LEAF_MAX {
            // Split at the end when appending, so that sorted inserts produce full leaves.
            let at = if offset + 1 == leaf.len() { LEAF_MAX } else { LEAF_MAX / 2 };
            let upper = leaf.split_off(at);
            leaves.insert(leaf_index + 1, Arc::new(upper));
        }
        None
    }

    /// Removes an entry and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (leaf_index, offset) = self.find(key);
        let offset = offset.ok()?;
        let leaves = Arc::make_mut(&mut self.leaves);
        let leaf = Arc::make_mut(&mut leaves[leaf_index]);
        let (_, value) = leaf.remove(offset);
        self.len -= 1;
        let remaining = leaf.len();
        if remaining == 0 {
            leaves.remove(leaf_index);
        } else if remaining <= LEAF_MAX / 4 {
            // Merge small neighbors to limit the number of leaves.
            if let Some(next) =
                leaves.get(leaf_index + 1).filter(|next| remaining + next.len() <= LEAF_MAX / 2).cloned()
            {
                Arc::make_mut(&mut leaves[leaf_index]).extend(next.iter().cloned());
                leaves.remove(leaf_index + 1);
            }
        }
        Some(value)
    }

    /// Keeps the entries for which `keep` holds.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        let removed: Vec<K> =
            self.iter().filter(|(key, value)| !keep(key, value)).map(|(key, _)| key.clone()).collect();
        for key in &removed {
            self.remove(key);
        }
    }
}

/// The entries of a [`SharedMap`], sorted by key.
pub struct Iter<'a, K, V> {
    leaves: std::slice::Iter<'a, Leaf<K, V>>,
    leaf: std::slice::Iter<'a, (K, V)>,
    remaining: usize,
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { leaves: self.leaves.clone(), leaf: self.leaf.clone(), remaining: self.remaining }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, value) = if let Some(entry) = self.leaf.next() {
            entry
        } else {
            self.leaf = self.leaves.next()?.iter();
            self.leaf.next()?
        };
        self.remaining -= 1;
        Some((key, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}
impl<K, V> FusedIterator for Iter<'_, K, V> {}

impl<'a, K, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;
    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self { leaves: Arc::clone(&self.leaves), len: self.len }
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.is_same(other) || (self.len == other.len && self.differences(other, V::eq).next().is_none())
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord + Borrow<Q>, V, Q: Ord + ?Sized> Index<&Q> for SharedMap<K, V> {
    type Output = V;
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Serialize, V: Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self)
    }
}

impl<'de, K: Deserialize<'de> + Ord + Clone, V: Deserialize<'de> + Clone> Deserialize<'de> for SharedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Entries(PhantomData))
    }
}

struct Entries<K, V>(PhantomData<(K, V)>);

impl<'de, K: Deserialize<'de> + Ord + Clone, V: Deserialize<'de> + Clone> Visitor<'de> for Entries<K, V> {
    type Value = SharedMap<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut map = SharedMap::new();
        while let Some((key, value)) = entries.next_entry()? {
            map.insert(key, value);
        }
        Ok(map)
    }
}

impl<K: Ord, V> SharedMap<K, V> {
    /// Yields `(key, old, new)` for each entry that differs between `self` and `after`, in key order. `same` tests two
    /// values for equality. It is not called for entries whose storage the two maps share.
    pub fn differences<'a>(
        &'a self,
        after: &'a Self,
        same: impl Fn(&V, &V) -> bool + 'a,
    ) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> + 'a {
        let mut old_cursor = Cursor::of(self);
        let mut new_cursor = Cursor::of(after);
        std::iter::from_fn(move || {
            loop {
                old_cursor.skip_shared(&mut new_cursor);
                // Merge the two sorted sequences. Take the entry with the lower key, or both if the keys are equal.
                let order = match (old_cursor.entry(), new_cursor.entry()) {
                    (None, None) => return None,
                    (Some(_), None) => Ordering::Less,
                    (None, Some(_)) => Ordering::Greater,
                    (Some(a), Some(b)) => a.0.cmp(&b.0),
                };
                let old = if order.is_le() { old_cursor.take() } else { None };
                let new = if order.is_ge() { new_cursor.take() } else { None };
                match (old, new) {
                    (Some((_, old)), Some((_, new))) if same(old, new) => {}
                    (old, new) => {
                        let (key, _) = new.or(old).expect("at least one cursor has an entry");
                        return Some((key, old.map(|(_, value)| value), new.map(|(_, value)| value)));
                    }
                }
            }
        })
    }
}

/// A position in a map. `leaves` are those not yet passed, and `offset` is the position in the first of them.
struct Cursor<'a, K, V> {
    leaves: &'a [Leaf<K, V>],
    offset: usize,
}

impl<'a, K, V> Cursor<'a, K, V> {
    fn of(map: &'a SharedMap<K, V>) -> Self {
        Self { leaves: &map.leaves, offset: 0 }
    }

    fn entry(&self) -> Option<&'a (K, V)> {
        self.leaves.first().map(|leaf| &leaf[self.offset])
    }

    fn take(&mut self) -> Option<&'a (K, V)> {
        let entry = self.entry()?;
        self.offset += 1;
        if self.offset == self.leaves[0].len() {
            self.leaves = &self.leaves[1..];
            self.offset = 0;
        }
        Some(entry)
    }

    /// Advances both cursors past the leaves that their maps share. The cursors advance in key order, so they reach a
    /// shared leaf at the same time.
    fn skip_shared(&mut self, other: &mut Self) {
        while self.offset == 0
            && other.offset == 0
            && let [mine, rest @ ..] = self.leaves
            && let [theirs, others @ ..] = other.leaves
            && Arc::ptr_eq(mine, theirs)
        {
            self.leaves = rest;
            other.leaves = others;
        }
    }
}

#[cfg(test)]
mod tests;
