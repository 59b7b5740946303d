//! The slot table as a doubly linked list of runs.
//!
//! The heuristic that chooses which slots move keeps reassigning a run or one of its ends, and looking at its
//! neighbours. In this list, each of those operations takes O(1). The runs live in a vector and refer to each other by
//! index. An index stays valid after its run has been merged into another, so the heuristic can keep indexes in its
//! queues.
//!
//! A run is `fixed` if its slots are pinned. A `Segment` is the input form of a run, without its position and links.
//!
//! When slots get a new owner, they merge with that owner's adjacent runs, and `fixed` is not compared. That is safe
//! because no shard both gives and receives slots, and the caller sets `fixed` only on shards that give. Neither the
//! slots that move nor the runs of their new owner are therefore fixed.

use slotkeeper_core::domain::owner_runs;

/// The value of `prev` or `next` at the ends of the list.
const NONE: u32 = u32::MAX;

/// Consecutive slots with one owner.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    pub owner: u16,
    /// Whether the slots are pinned.
    pub fixed: bool,
    pub first: u32,
    /// The slot count, or 0 after this run is merged into a neighbour.
    pub len: u32,
    pub prev: u32,
    pub next: u32,
}

/// Consecutive slots with the same owner and pin state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub owner: u16,
    pub fixed: bool,
    pub len: u32,
}

/// Splits the slot table wherever the owner or the pin state changes.
pub(super) fn segments(owners: &[u16], pinned: impl Fn(usize) -> bool) -> Vec<Segment> {
    let mut segments = Vec::new();
    for (owner, slots) in owner_runs(owners) {
        let mut first = slots.start;
        while first < slots.end {
            let fixed = pinned(first);
            let end = (first + 1..slots.end).find(|&slot| pinned(slot) != fixed).unwrap_or(slots.end);
            segments.push(Segment { owner, fixed, len: index(end - first) });
            first = end;
        }
    }
    segments
}

/// One end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Left,
    Right,
}

/// The table's runs, linked in slot order.
pub(crate) struct Runs {
    runs: Vec<Run>,
    head: u32,
}

impl Runs {
    /// Builds the list of runs, merging adjacent segments that have the same owner and pin state.
    pub fn new(segments: impl Iterator<Item = Segment>) -> Self {
        let mut runs: Vec<Run> = Vec::with_capacity(segments.size_hint().0);
        let mut first = 0;
        for Segment { owner, fixed, len } in segments {
            match runs.last_mut() {
                Some(run) if (run.owner, run.fixed) == (owner, fixed) => run.len += len,
                _ => {
                    let this = index(runs.len());
                    if let Some(run) = runs.last_mut() {
                        run.next = this;
                    }
                    // For the first run, this wraps around to `NONE`.
                    let prev = this.wrapping_sub(1);
                    runs.push(Run { owner, fixed, first, len, prev, next: NONE });
                }
            }
            first += len;
        }
        let head = if runs.is_empty() { NONE } else { 0 };
        Self { runs, head }
    }

    /// Returns the run at index `run`. A run that was merged into a neighbour keeps its index and has length 0.
    pub fn get(&self, run: u32) -> Run {
        self.runs[run as usize]
    }

    pub fn neighbour(&self, run: u32, side: Side) -> Option<u32> {
        let neighbour = match side {
            Side::Left => self.runs[run as usize].prev,
            Side::Right => self.runs[run as usize].next,
        };
        (neighbour != NONE).then_some(neighbour)
    }

    /// Returns the indexes of the non-empty runs in unspecified order.
    pub fn alive(&self) -> impl Iterator<Item = u32> + '_ {
        (0..index(self.runs.len())).filter(|&run| self.runs[run as usize].len > 0)
    }

    /// Returns the indexes of the runs in slot order.
    pub fn in_order(&self) -> impl Iterator<Item = u32> + '_ {
        std::iter::successors((self.head != NONE).then_some(self.head), |&run| self.neighbour(run, Side::Right))
    }

    /// Assigns the whole of `run` to `owner` and merges it with that owner's adjacent runs. Returns the index of the
    /// resulting run.
    pub fn give_whole(&mut self, run: u32, owner: u16) -> u32 {
        self.runs[run as usize].owner = owner;
        if let Some(next) = self.neighbour(run, Side::Right).filter(|&next| self.get(next).owner == owner) {
            self.merge(run, next);
        }
        match self.neighbour(run, Side::Left).filter(|&prev| self.get(prev).owner == owner) {
            Some(prev) => {
                self.merge(prev, run);
                prev
            }
            None => run,
        }
    }

    /// Assigns `count` slots at one end of `run` to `owner`, and returns the index of the run that now contains them.
    /// `count` must be less than the length of `run`.
    pub fn give_end(&mut self, run: u32, side: Side, count: u32, owner: u16) -> u32 {
        let old = self.get(run);
        assert!(0 < count && count < old.len, "splitting the slot range would leave an empty part");
        self.runs[run as usize].len -= count;
        if side == Side::Left {
            self.runs[run as usize].first += count;
        }
        let neighbour = self.neighbour(run, side);
        if let Some(neighbour) = neighbour.filter(|&neighbour| self.get(neighbour).owner == owner) {
            self.runs[neighbour as usize].len += count;
            if side == Side::Right {
                self.runs[neighbour as usize].first -= count;
            }
            return neighbour;
        }
        self.insert_adjacent(run, side, old, count, owner)
    }

    /// Links a new run of `count` slots next to `run`, and returns its index. `old` is `run` before it lost those
    /// slots.
    fn insert_adjacent(&mut self, run: u32, side: Side, old: Run, count: u32, owner: u16) -> u32 {
        let inserted = index(self.runs.len());
        let (first, prev, next) = match side {
            Side::Left => (old.first, old.prev, run),
            Side::Right => (old.first + old.len - count, run, old.next),
        };
        self.runs.push(Run { owner, fixed: false, first, len: count, prev, next });
        match prev {
            NONE => self.head = inserted,
            prev => self.runs[prev as usize].next = inserted,
        }
        if next != NONE {
            self.runs[next as usize].prev = inserted;
        }
        inserted
    }

    /// Merges `right` into its predecessor `left`.
    fn merge(&mut self, left: u32, right: u32) {
        let removed = self.get(right);
        self.runs[left as usize].len += removed.len;
        self.runs[left as usize].next = removed.next;
        if removed.next != NONE {
            self.runs[removed.next as usize].prev = left;
        }
        self.runs[right as usize].len = 0;
    }
}

fn index(length: usize) -> u32 {
    u32::try_from(length).expect("slot and range counts fit in u32")
}

/// The number of slots that each shard gives and receives. The extra last entry represents unassigned slots.
#[derive(Clone, Debug)]
pub(crate) struct Transfers {
    pub give: Vec<u32>,
    pub take: Vec<u32>,
}

/// A run of the planned table, as `(owner, length)`. Adjacent runs may have the same owner.
pub(crate) type OwnerRun = (u16, u32);
