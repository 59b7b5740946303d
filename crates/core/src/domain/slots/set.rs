//! Sets of slots, stored as 2 KiB bitmaps.
//!
//! There are only 16,384 slots, so one bit for each makes membership tests and comparisons cheap. It holds, for
//! example, the slots that a plan moves, or those that an operator has pinned to a shard.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::{Invalid, SLOT_COUNT, Slot, SlotRange};

const WORDS: usize = SLOT_COUNT / 64;

/// A set of slots. Serialized as ascending ranges, with adjacent slots merged.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<SlotRange>", into = "Vec<SlotRange>")]
pub struct SlotSet {
    /// One bit per slot. Allocated on the first insert, because most sets (each shard's pinned slots) stay empty.
    words: Option<Box<[u64; WORDS]>>,
}

impl SlotSet {
    /// The empty set.
    #[must_use]
    pub const fn new() -> Self {
        Self { words: None }
    }

    /// The union of ranges that do not overlap.
    ///
    /// # Errors
    /// Returns [`Invalid`] for the first slot that two ranges share.
    pub fn from_ranges(ranges: impl IntoIterator<Item = SlotRange>) -> Result<Self, Invalid> {
        let mut set = Self::new();
        for range in ranges {
            if set.overlaps(range) {
                let slot = range.slots().find(|slot| set.contains(*slot)).expect("the range overlaps the set");
                return Err(Invalid::new("slot ranges", format!("slot {slot} is listed twice (again in {range})")));
            }
            set.insert_range(range);
        }
        Ok(set)
    }

    /// Adds a slot. Returns `false` if it was already present.
    pub fn insert(&mut self, slot: Slot) -> bool {
        let (word, bit) = locate(slot);
        let words = self.words.get_or_insert_with(|| Box::new([0; WORDS]));
        let absent = words[word] & bit == 0;
        words[word] |= bit;
        absent
    }

    /// Adds every slot of a range.
    pub fn insert_range(&mut self, range: SlotRange) {
        let words = self.words.get_or_insert_with(|| Box::new([0; WORDS]));
        for (index, mask) in list_masks(range) {
            words[index] |= mask;
        }
    }

    /// Adds every slot of `other`.
    pub fn insert_all(&mut self, other: &Self) {
        let Some(added) = &other.words else { return };
        let words = self.words.get_or_insert_with(|| Box::new([0; WORDS]));
        for (word, added) in words.iter_mut().zip(added.iter()) {
            *word |= added;
        }
    }

    /// Removes every slot of `other`.
    pub fn remove_all(&mut self, other: &Self) {
        let (Some(words), Some(removed)) = (&mut self.words, &other.words) else { return };
        for (word, removed) in words.iter_mut().zip(removed.iter()) {
            *word &= !removed;
        }
    }

    /// Returns the slots that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let (Some(mut words), Some(others)) = (self.words.clone(), &other.words) else { return Self::new() };
        for (word, other) in words.iter_mut().zip(others.iter()) {
            *word &= other;
        }
        Self { words: Some(words) }
    }

    /// Removes a slot. Returns `false` if it was absent.
    pub fn remove(&mut self, slot: Slot) -> bool {
        let (word, bit) = locate(slot);
        let Some(words) = &mut self.words else { return false };
        let present = words[word] & bit != 0;
        words[word] &= !bit;
        present
    }

    /// Whether the slot is in the set.
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        let (word, bit) = locate(slot);
        self.words.as_ref().is_some_and(|words| words[word] & bit != 0)
    }

    /// Whether a slot of `range` is in the set.
    #[must_use]
    pub fn overlaps(&self, range: SlotRange) -> bool {
        self.words.as_ref().is_some_and(|words| list_masks(range).any(|(index, mask)| words[index] & mask != 0))
    }

    /// Whether every slot of this set is in `other`.
    #[must_use]
    pub fn is_subset(&self, other: &Self) -> bool {
        self.iter().all(|slot| other.contains(slot))
    }

    /// Number of slots.
    #[must_use]
    pub fn len(&self) -> usize {
        self.words().iter().map(|w| w.count_ones() as usize).sum()
    }

    /// Whether no slot is in the set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.words().iter().all(|&w| w == 0)
    }

    /// The slots, ascending.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        let words = self.words().iter().enumerate();
        words.flat_map(|(index, &word)| set_bits(word).map(move |bit| Slot::at(index * 64 + bit)))
    }

    /// Returns the bitmap, or an empty slice if it is not allocated.
    fn words(&self) -> &[u64] {
        self.words.as_ref().map_or(&[], |words| words.as_slice())
    }

    /// Returns the slots as ascending ranges, with adjacent slots merged.
    #[must_use]
    pub fn ranges(&self) -> Vec<SlotRange> {
        let mut ranges = Vec::new();
        let mut first = None;
        let mut previous_word = 0;
        // The empty word at the end closes a range that reaches the last slot.
        for (index, &word) in self.words().iter().chain(&[0]).enumerate() {
            // These bits differ from the bit before them, so a range begins there or has just ended.
            let edges = word ^ (word << 1 | previous_word >> 63);
            for bit in set_bits(edges) {
                let edge = index * 64 + bit;
                match first.take() {
                    None => first = Some(Slot::at(edge)),
                    Some(first) => ranges.push(SlotRange::new(first, Slot::at(edge - 1)).expect("the edges ascend")),
                }
            }
            previous_word = word;
        }
        ranges
    }
}

/// Returns the index of the word that has `slot`, and the mask of its bit. Slot 130 is bit 2 of word 2.
const fn locate(slot: Slot) -> (usize, u64) {
    (slot.index() / 64, 1 << (slot.index() % 64))
}

/// Returns the index of each word that has slots of `range`, and the mask of those slots.
fn list_masks(range: SlotRange) -> impl Iterator<Item = (usize, u64)> {
    let (first_word, first_bit) = locate(range.first());
    let (last_word, last_bit) = locate(range.last());
    (first_word..=last_word).map(move |index| {
        let from_first = if index == first_word { !(first_bit - 1) } else { u64::MAX };
        let up_to_last = if index == last_word { last_bit | (last_bit - 1) } else { u64::MAX };
        (index, from_first & up_to_last)
    })
}

/// Returns the positions of the set bits, lowest first. `0b1010` gives 1 and 3.
fn set_bits(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        if word == 0 {
            return None;
        }
        let lowest = word.trailing_zeros() as usize;
        // Clear that bit.
        word &= word - 1;
        Some(lowest)
    })
}

/// Merges `slots`, which must be in ascending order, into as few ranges as possible.
#[must_use]
pub fn ranges_of(slots: impl IntoIterator<Item = Slot>) -> Vec<SlotRange> {
    let mut ranges: Vec<(Slot, Slot)> = Vec::new();
    for slot in slots {
        match ranges.last_mut() {
            Some((_, last)) if last.get() + 1 == slot.get() => *last = slot,
            _ => ranges.push((slot, slot)),
        }
    }
    ranges
        .into_iter()
        .map(|(first, last)| SlotRange::new(first, last).expect("ascending slots give ascending ranges"))
        .collect()
}

/// Compares only the slots, so two empty sets are equal whether or not their bitmaps are allocated.
impl PartialEq for SlotSet {
    fn eq(&self, other: &Self) -> bool {
        match (&self.words, &other.words) {
            (Some(mine), Some(theirs)) => mine == theirs,
            _ => self.is_empty() && other.is_empty(),
        }
    }
}

impl Eq for SlotSet {}

/// Formats the set as ranges, such as `0-3,7`, or as `none` if it is empty.
impl fmt::Display for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("none");
        }
        for (i, range) in self.ranges().into_iter().enumerate() {
            write!(f, "{}{range}", if i == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlotSet({self})")
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut set = Self::new();
        for slot in slots {
            set.insert(slot);
        }
        set
    }
}

impl TryFrom<Vec<SlotRange>> for SlotSet {
    type Error = Invalid;
    fn try_from(ranges: Vec<SlotRange>) -> Result<Self, Invalid> {
        Self::from_ranges(ranges)
    }
}

impl From<SlotSet> for Vec<SlotRange> {
    fn from(set: SlotSet) -> Self {
        set.ranges()
    }
}
