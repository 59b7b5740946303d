//! A map from each slot to a number, stored as runs of consecutive slots with the same number.
//!
//! A topology uses it for ownership numbers. Slots move in ranges, so there are few runs.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::domain::{Slot, SlotRange};

/// Maps each slot to a number, where zero means none. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(SlotRange, u64)>", into = "Vec<(SlotRange, u64)>")]
pub struct SlotNumbers {
    /// The first slot of each run, with its number. Adjacent runs differ, and the slots before the first entry have the
    /// number 0. If only the slots 100-199 have a number, 7, this is `{100: 7, 200: 0}`.
    starts: Arc<BTreeMap<Slot, u64>>,
}

impl SlotNumbers {
    /// Whether no slot has a number.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.starts.is_empty()
    }

    /// Returns the number of `slot`.
    #[must_use]
    pub fn get(&self, slot: Slot) -> u64 {
        self.starts.range(..=slot).next_back().map_or(0, |(_, number)| *number)
    }

    /// Sets the number of every slot in `range`.
    pub fn set(&mut self, range: SlotRange, number: u64) {
        let number_before = range.first().index().checked_sub(1).map_or(0, |index| self.get(Slot::at(index)));
        let slot_after = Slot::new(range.last().get() + 1).ok();
        let run_after = slot_after.map(|slot| (slot, self.get(slot)));

        // Remove all starts up to the slot after the range, and add back those at which the number changes.
        let starts = Arc::make_mut(&mut self.starts);
        let affected = range.first()..=slot_after.unwrap_or(Slot::LAST);
        while let Some((&start, _)) = starts.range(affected.clone()).next() {
            starts.remove(&start);
        }
        if number_before != number {
            starts.insert(range.first(), number);
        }
        if let Some((slot, number_after)) = run_after
            && number_after != number
        {
            starts.insert(slot, number_after);
        }
    }

    /// Returns the runs of slots that have a number, in ascending order.
    pub fn runs(&self) -> impl Iterator<Item = (SlotRange, u64)> {
        self.runs_in(SlotRange::ALL)
    }

    /// Returns the runs of slots within `part` that have a number, in ascending order.
    pub fn runs_in(&self, part: SlotRange) -> impl Iterator<Item = (SlotRange, u64)> {
        let later = self.starts.range((Excluded(part.first()), Included(part.last())));
        // Each run ends just before the next one starts, and the last one at the end of `part`.
        let ends = later.clone().map(|(next, _)| Slot::at(next.index() - 1)).chain([part.last()]);
        let first = (part.first(), self.get(part.first()));
        let runs = std::iter::once(first).chain(later.map(|(slot, number)| (*slot, *number))).zip(ends);
        runs.filter(|((_, number), _)| *number != 0)
            .filter_map(|((first, number), last)| Some((SlotRange::new(first, last).ok()?, number)))
    }
}

impl From<Vec<(SlotRange, u64)>> for SlotNumbers {
    fn from(runs: Vec<(SlotRange, u64)>) -> Self {
        let mut numbers = Self::default();
        for (range, number) in runs {
            numbers.set(range, number);
        }
        numbers
    }
}

impl From<SlotNumbers> for Vec<(SlotRange, u64)> {
    fn from(numbers: SlotNumbers) -> Self {
        numbers.runs().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::domain::SLOT_COUNT;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn runs_match_an_array(updates in prop::collection::vec((0..8_usize, 0..8_usize, 0..3_u64), 0..12)) {
            const EDGES: [usize; 8] = [0, 1, 2, 3, 100, 16381, 16382, 16383];
            let mut numbers = SlotNumbers::default();
            let mut expected = vec![0; SLOT_COUNT];
            for (one, other, number) in updates {
                let (first, last) = (EDGES[one.min(other)], EDGES[one.max(other)]);
                numbers.set(SlotRange::new(Slot::at(first), Slot::at(last)).unwrap(), number);
                expected[first..=last].fill(number);
            }
            for edge in EDGES {
                prop_assert_eq!(numbers.get(Slot::at(edge)), expected[edge]);
            }
            let runs = expected.chunk_by(u64::eq).filter(|run| run[0] != 0).map(|run| (run.len(), run[0]));
            prop_assert!(numbers.runs().map(|(range, number)| (range.count(), number)).eq(runs));
            prop_assert_eq!(&SlotNumbers::from(Vec::from(numbers.clone())), &numbers);
        }
    }
}
