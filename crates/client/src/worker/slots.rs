//! Decides which slots a worker acquires, serves and releases. It performs no I/O and reads no clock.
//!
//! Each decision compares the latest topology with what the worker is doing, so a skipped version makes no difference.

use std::collections::BTreeMap;
use std::time::Duration;

use slotkeeper_core::domain::{Releasing, Slot, SlotNumbers, SlotRange, SlotSet};
use tokio::time::Instant;

use super::WorkerRange;

/// The slots that a worker owns or still works on.
#[derive(Debug, Default)]
pub(super) struct Slots {
    entries: BTreeMap<Slot, Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    claim: Option<Claim>,
    phase: Phase,
    /// The pieces of work in progress.
    jobs: u32,
}

/// What the topology says about a slot that the worker owns.
#[derive(Clone, Copy, Debug)]
struct Claim {
    ownership: u64,
    first_seen: Instant,
    /// When the worker stops waiting for the previous owner. `None` if it does not wait.
    held_until: Option<Instant>,
}

/// What the application knows of a slot. Each number is the one under which it has acquired the slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Acquiring(u64),
    Served(u64),
    Releasing,
}

/// The callbacks that are due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Work {
    pub acquire: Vec<WorkerRange>,
    pub release: Vec<WorkerRange>,
}

/// Whether a piece of work may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// It has begun, under this ownership number.
    Granted(u64),
    /// The slot is the worker's, but not served yet.
    Held,
    NotOwned,
}

impl Entry {
    fn wanted(&self) -> Option<u64> {
        self.claim.filter(|claim| claim.held_until.is_none()).map(|claim| claim.ownership)
    }

    fn served(&self) -> Option<u64> {
        self.wanted().filter(|ownership| self.phase == Phase::Served(*ownership))
    }
}

impl Slots {
    /// Takes over the `owned` slots of a topology, and its list of releases.
    pub fn apply(&mut self, owned: &SlotNumbers, releasing: &[Releasing], now: Instant) {
        for (slot, entry) in &mut self.entries {
            entry.claim.take_if(|claim| claim.ownership != owned.get(*slot));
        }
        let mut held = BTreeMap::<u64, SlotSet>::new();
        for entry in releasing {
            held.entry(entry.timeout_ms).or_default().insert_all(&entry.slots);
        }
        for (range, ownership) in owned.runs() {
            for slot in range.slots() {
                let claim = &mut self.entries.entry(slot).or_default().claim;
                let claim = claim.get_or_insert(Claim { ownership, first_seen: now, held_until: None });
                let longest = held.iter().rev().find(|(_, slots)| slots.contains(slot));
                claim.held_until = longest.map(|(timeout_ms, _)| claim.first_seen + Duration::from_millis(*timeout_ms));
            }
        }
    }

    /// Returns the callbacks that are due at `now`, and counts them as begun.
    pub fn take_work(&mut self, now: Instant) -> Work {
        let mut work = Work::default();
        self.entries.retain(|slot, entry| {
            if let Some(claim) = &mut entry.claim {
                claim.held_until.take_if(|end| *end <= now);
            }
            match (entry.phase, entry.wanted()) {
                (Phase::Idle, Some(ownership)) => {
                    entry.phase = Phase::Acquiring(ownership);
                    push(&mut work.acquire, *slot, ownership);
                }
                (Phase::Served(ownership), wanted) if wanted == Some(ownership) || entry.jobs > 0 => {}
                (Phase::Served(ownership), _) => {
                    entry.phase = Phase::Releasing;
                    push(&mut work.release, *slot, ownership);
                }
                (Phase::Idle | Phase::Acquiring(_) | Phase::Releasing, _) => {}
            }
            entry.phase != Phase::Idle || entry.claim.is_some()
        });
        work
    }

    /// Returns when the worker next stops waiting for a previous owner.
    pub fn find_next_timeout(&self) -> Option<Instant> {
        self.entries.values().filter_map(|entry| entry.claim?.held_until).min()
    }

    /// Records the end of the callback for `ranges`. A failed acquisition becomes due again.
    pub fn finish(&mut self, ranges: &[WorkerRange], has_succeeded: bool) {
        for WorkerRange { range, .. } in ranges {
            for (_, entry) in self.entries.range_mut(range.first()..=range.last()) {
                entry.phase = match entry.phase {
                    Phase::Acquiring(ownership) if has_succeeded => Phase::Served(ownership),
                    _ => Phase::Idle,
                };
            }
        }
    }

    /// Returns whether the worker wants `slot` under the number with which it is acquiring it.
    pub fn needs_acquisition(&self, slot: Slot) -> bool {
        self.entries.get(&slot).is_some_and(|entry| entry.wanted().map(Phase::Acquiring) == Some(entry.phase))
    }

    /// Begins a piece of work if the slot is served.
    pub fn enter(&mut self, slot: Slot) -> Admission {
        let Some(entry) = self.entries.get_mut(&slot).filter(|entry| entry.claim.is_some()) else {
            return Admission::NotOwned;
        };
        let Some(ownership) = entry.served() else { return Admission::Held };
        entry.jobs += 1;
        Admission::Granted(ownership)
    }

    /// Ends a piece of work. Returns whether that makes a release due.
    pub fn leave(&mut self, slot: Slot) -> bool {
        let entry = self.entries.get_mut(&slot).expect("a slot with work in progress is not released");
        entry.jobs -= 1;
        entry.jobs == 0 && entry.served().is_none()
    }

    /// Returns the ownership number of a served slot.
    pub fn find_served(&self, slot: Slot) -> Option<u64> {
        self.entries.get(&slot)?.served()
    }

    /// Returns the slots that are not idle.
    pub fn list_working(&self) -> SlotSet {
        self.entries.iter().filter(|(_, entry)| entry.phase != Phase::Idle).map(|(slot, _)| *slot).collect()
    }

    /// Returns whether a callback is about to make a slot idle, so that a report would soon be out of date.
    pub fn is_releasing(&self) -> bool {
        self.entries.values().any(|entry| match entry.phase {
            Phase::Releasing => true,
            Phase::Served(_) => entry.served().is_none() && entry.jobs == 0,
            _ => false,
        })
    }

    /// Returns whether the worker owns no slot and works on none.
    pub fn is_empty(&self) -> bool {
        self.entries.values().all(|entry| entry.claim.is_none() && entry.phase == Phase::Idle)
    }
}

/// Returns the parts of the ascending `ranges` that are in `slots`.
pub(super) fn select(ranges: &[WorkerRange], slots: &SlotSet) -> Vec<WorkerRange> {
    let mut selected = Vec::new();
    for WorkerRange { range, ownership } in ranges {
        for slot in range.slots().filter(|slot| slots.contains(*slot)) {
            push(&mut selected, slot, *ownership);
        }
    }
    selected
}

/// Appends `slot`, which must be greater than those in `ranges`.
fn push(ranges: &mut Vec<WorkerRange>, slot: Slot, ownership: u64) {
    match ranges.last_mut() {
        Some(last) if last.ownership == ownership && last.range.last().index() + 1 == slot.index() => {
            last.range = SlotRange::new(last.range.first(), slot).expect("the slots are ascending");
        }
        _ => ranges.push(WorkerRange { range: SlotRange::single(slot), ownership }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn range(text: &str, ownership: u64) -> WorkerRange {
        WorkerRange { range: text.parse().unwrap(), ownership }
    }

    fn set(text: &str) -> SlotSet {
        SlotSet::from_ranges([text.parse().unwrap()]).unwrap()
    }

    fn apply(slots: &mut Slots, owned: &[WorkerRange], held: Option<&str>, now: Instant) -> Work {
        let numbers: Vec<_> = owned.iter().map(|owned| (owned.range, owned.ownership)).collect();
        let entry = |text| Releasing { worker: "10.0.0.1:1".parse().unwrap(), slots: set(text), timeout_ms: 30_000 };
        slots.apply(&numbers.into(), held.map(entry).as_slice(), now);
        slots.take_work(now)
    }

    fn serving(owned: WorkerRange) -> Slots {
        let mut slots = Slots::default();
        assert_eq!(apply(&mut slots, &[owned], None, Instant::now()).acquire, [owned]);
        slots.finish(&[owned], true);
        slots
    }

    #[test]
    fn slow_job_delays_only_its_own_slot() {
        let now = Instant::now();
        let mut slots = serving(range("0-9", 1));
        assert_eq!(slots.enter(Slot::at(4)), Admission::Granted(1));
        let released = apply(&mut slots, &[], None, now).release;
        assert_eq!(released, [range("0-3", 1), range("5-9", 1)]);
        assert_eq!((slots.enter(Slot::at(4)), slots.list_working()), (Admission::NotOwned, set("0-9")));
        slots.finish(&released, true);
        assert_eq!((slots.list_working(), slots.is_releasing()), (set("4"), false));
        assert!(slots.leave(Slot::at(4)));
        assert_eq!(slots.take_work(now).release, [range("4", 1)]);
    }

    #[test]
    fn slot_that_returns_in_skipped_versions_is_released_first() {
        let now = Instant::now();
        let mut slots = serving(range("7", 1));
        let work = apply(&mut slots, &[range("7", 3)], None, now);
        assert_eq!(work, Work { acquire: Vec::new(), release: vec![range("7", 1)] });
        assert_eq!(slots.enter(Slot::at(7)), Admission::Held);
        slots.finish(&work.release, true);
        assert_eq!(slots.take_work(now).acquire, [range("7", 3)]);
    }

    #[test]
    fn held_slot_starts_after_the_timeout_whatever_versions_follow() {
        let start = Instant::now();
        let mut slots = Slots::default();
        assert_eq!(apply(&mut slots, &[range("0-1", 2)], Some("1"), start).acquire, [range("0", 2)]);
        assert_eq!(apply(&mut slots, &[range("0-1", 2)], Some("1"), start + TIMEOUT / 2), Work::default());
        assert_eq!((slots.enter(Slot::at(1)), slots.find_next_timeout()), (Admission::Held, Some(start + TIMEOUT)));
        assert_eq!(slots.take_work(start + TIMEOUT).acquire, [range("1", 2)]);
        slots.finish(&[range("0-1", 2)], true);
        apply(&mut slots, &[range("0-1", 2)], Some("1"), start + TIMEOUT * 2);
        assert_eq!(slots.find_served(Slot::at(1)), Some(2));
    }

    #[test]
    fn acquisition_is_needless_once_the_slot_is_lost_or_has_a_new_number() {
        let now = Instant::now();
        let mut slots = Slots::default();
        apply(&mut slots, &[range("0-2", 1)], None, now);
        apply(&mut slots, &[range("0", 1), range("1", 3)], None, now);
        assert_eq!([0, 1, 2].map(|slot| slots.needs_acquisition(Slot::at(slot))), [true, false, false]);
    }

    #[test]
    fn failed_acquisition_is_repeated_while_the_slot_is_wanted() {
        let now = Instant::now();
        let mut slots = Slots::default();
        let work = apply(&mut slots, &[range("0-1", 1)], None, now);
        slots.finish(&work.acquire, false);
        assert_eq!((slots.enter(Slot::at(0)), slots.take_work(now)), (Admission::Held, work));
        slots.finish(&[range("0-1", 1)], false);
        assert_eq!((apply(&mut slots, &[], None, now), slots.is_empty()), (Work::default(), true));
    }
}
