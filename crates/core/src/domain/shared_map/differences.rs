//! Lists the entries in which two [`SharedMap`]s differ, without reading the chunks of entries (*leaves*) that they
//! share.

use std::cmp::Ordering;
use std::sync::Arc;

use super::{Leaf, SharedMap};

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
