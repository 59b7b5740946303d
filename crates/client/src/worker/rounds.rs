//! Cuts the slots of a failed callback into smaller calls. See "Failed callbacks" in
//! `docs/reference/worker-protocol.md`.

use slotkeeper_core::domain::{Slot, SlotSet};
use tokio::time::Instant;

use super::WorkerRange;

const CALLS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Callback {
    Acquire,
    Release,
}

/// Calls that begin at the same time.
#[derive(Debug)]
pub(super) struct Round {
    pub callback: Callback,
    pub rounds: Rounds,
    pub parts: Vec<Vec<WorkerRange>>,
}

/// Slots that have failed, and pause until their next round.
#[derive(Debug)]
pub(super) struct Retry {
    pub callback: Callback,
    pub rounds: Rounds,
    pub ranges: Vec<WorkerRange>,
    pub due: Instant,
    pub cause: String,
}

impl Retry {
    /// Slots that pause at the same time share their next round, so that many batches do not multiply the calls. None
    /// of them gets fewer tries or a longer pause for that.
    pub fn join(mut self, paused: &mut Vec<Self>) {
        if let Some(index) = paused.iter().position(|other| other.callback == self.callback) {
            let other = paused.swap_remove(index);
            self.rounds.failures = self.rounds.failures.min(other.rounds.failures);
            self.due = self.due.min(other.due);
            self.ranges.extend(other.ranges);
        }
        paused.push(self);
    }
}

/// One call of the application and its repetitions. The first round is that call alone.
#[derive(Debug)]
pub(super) struct Rounds {
    /// The rounds in a row in which no call has succeeded.
    pub failures: u32,
    size: usize,
    first_slot: Slot,
}

impl Rounds {
    pub fn new() -> Self {
        Self { failures: 0, size: usize::MAX, first_slot: Slot::at(0) }
    }

    /// Records the end of a round in which `successes` calls have succeeded.
    pub fn finish(&mut self, successes: usize) {
        self.failures = if successes == 0 { self.failures + 1 } else { 0 };
        self.size = if successes >= CALLS_MAX / 2 { self.size * 2 } else { (self.size / 2).max(1) };
    }

    /// Begins a round for `slots`, which must not be empty, and returns the slots of each of its calls.
    pub fn cut(&mut self, slots: &SlotSet) -> Vec<SlotSet> {
        self.size = self.size.min(slots.len().div_ceil(CALLS_MAX));
        let mut queue: Vec<Slot> = slots.iter().collect();
        let turn = queue.partition_point(|slot| *slot < self.first_slot);
        queue.rotate_left(turn);
        // The last call takes the rest, so that one round is enough after an outage. The next round begins there.
        let calls = queue.len().div_ceil(self.size).min(CALLS_MAX);
        let (small, rest) = queue.split_at((calls - 1) * self.size);
        self.first_slot = rest[0];
        small.chunks(self.size).chain([rest]).map(|part| part.iter().copied().collect()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails every call in the first `outage` rounds, and then those that have a slot of `poisoned`. Returns the number
    /// of rounds after the outage until only those slots are left.
    fn count_rounds(outage: usize, poisoned: &SlotSet) -> usize {
        let mut rounds = Rounds::new();
        let mut parts: Vec<SlotSet> = vec![(0..16384).map(Slot::at).collect()];
        for round in 0..200 {
            assert!(parts.len() <= 16);
            let calls = parts.len();
            parts.retain(|part| round < outage || !part.intersection(poisoned).is_empty());
            let failed: SlotSet = parts.iter().flat_map(SlotSet::iter).collect();
            if failed == *poisoned {
                return round + 1 - outage;
            }
            rounds.finish(calls - parts.len());
            assert!(round < outage + 10 || rounds.failures < 10, "a release would be given up");
            parts = rounds.cut(&failed);
            assert_eq!(parts.iter().map(SlotSet::len).sum::<usize>(), failed.len());
        }
        panic!("slots that do not fail are still held up");
    }

    #[test]
    fn slot_that_fails_is_alone_after_four_repetitions() {
        for slot in [0, 5000, 16383] {
            assert!(count_rounds(0, &SlotSet::from_iter([Slot::at(slot)])) <= 5);
        }
    }

    #[test]
    fn one_round_is_enough_after_an_outage() {
        assert_eq!(count_rounds(50, &SlotSet::new()), 1);
    }

    #[test]
    fn more_slots_can_fail_than_a_round_has_calls() {
        let poisoned = (0..16384).step_by(500).map(Slot::at).collect();
        assert!(count_rounds(0, &poisoned) < 60);
        assert!(count_rounds(50, &poisoned) < 70);
    }
}
