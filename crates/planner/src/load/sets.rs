//! Two small set types for the inner loops of the search that balances load.
//!
//! The search changes its sets on each of up to millions of steps. [`SparseSet`] lets simulated annealing draw a random
//! member in constant time. [`SortedVec`] serves as a priority queue whose entries can be changed and searched.

const ABSENT: u16 = u16::MAX;

/// An unordered set of small integers, whose members are also available as a slice.
pub(super) struct SparseSet {
    entries: Vec<u16>,
    /// The position of each value in `entries`, or [`ABSENT`].
    at: Vec<u16>,
}

impl SparseSet {
    /// Creates an empty set for values below `limit`, with O(1) insertion, removal and sampling.
    pub fn new(limit: usize) -> Self {
        Self { entries: Vec::new(), at: vec![ABSENT; limit] }
    }

    pub fn entries(&self) -> &[u16] {
        &self.entries
    }

    /// Inserts `entry` if `is_in` is set, otherwise removes it.
    pub fn set(&mut self, entry: u16, is_in: bool) {
        let at = self.at[usize::from(entry)];
        if is_in && at == ABSENT {
            self.at[usize::from(entry)] = u16::try_from(self.entries.len()).expect("the set has at most 16384 entries");
            self.entries.push(entry);
        } else if !is_in && at != ABSENT {
            self.entries.swap_remove(usize::from(at));
            if let Some(&other) = self.entries.get(usize::from(at)) {
                self.at[usize::from(other)] = at;
            }
            self.at[usize::from(entry)] = ABSENT;
        }
    }
}

/// An ordered set in a vector. At the sizes used here, shifting elements is several times faster than a `BTreeSet`.
#[derive(Clone, Default)]
pub(super) struct SortedVec<T>(Vec<T>);

impl<T: Ord + Copy> SortedVec<T> {
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    pub fn insert(&mut self, entry: T) {
        if let Err(at) = self.0.binary_search(&entry) {
            self.0.insert(at, entry);
        }
    }

    pub fn remove(&mut self, entry: T) {
        if let Ok(at) = self.0.binary_search(&entry) {
            self.0.remove(at);
        }
    }

    /// Replaces `before` with `now`, shifting only the elements between their sorted positions. `now` must not be
    /// another entry of the set, or the set would have it twice.
    pub fn replace(&mut self, before: T, now: T) {
        let Ok(from) = self.0.binary_search(&before) else { return self.insert(now) };
        let to = self.0.partition_point(|entry| *entry < now);
        if from < to {
            self.0.copy_within(from + 1..to, from);
            self.0[to - 1] = now;
        } else {
            self.0.copy_within(to..from, to + 1);
            self.0[to] = now;
        }
    }

    /// Splits the entries into those `<= at` and those `> at`.
    pub fn split(&self, at: T) -> (&[T], &[T]) {
        self.0.split_at(self.0.partition_point(|entry| *entry <= at))
    }

    pub fn iter(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }

    pub const fn len(&self) -> usize {
        self.0.len()
    }
}
