//! The slot table while its slots are handed from donors to receivers.
//!
//! A run is identified by its index in [`Runs`]. A receiver *absorbs* a donor's slots by growing one of its own runs
//! into them, which adds no run to the table. For example, if A gives 2 slots to B, `AAAABBBB` becomes `AABBBBBB`.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::runs::{OwnerRun, Runs, Segment, Side, Transfers};
use super::shards_by_count::{ShardCount, ShardsByCount};

pub(super) struct Layout {
    pub runs: Runs,
    /// The slots that each shard has yet to give or take.
    pub transfers: Transfers,
    /// The shards that still need slots. Empty until [`Self::list_receivers`] has run, and up to date from then on.
    pub receivers: ShardsByCount,
    /// The runs that receivers may be able to absorb. An entry can be outdated.
    absorbable: BinaryHeap<Reverse<Absorption>>,
}

/// A donor's run that an adjacent receiver can grow into. Lower values go first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Absorption {
    effect: Effect,
    run: u32,
}

/// What an absorption does to the table, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    /// The entire run moves, and joins the receiver's runs on both sides. The shortest goes first.
    RemovesTwoRuns { len: u32 },
    /// The entire run moves. The shortest goes first.
    RemovesOneRun { len: u32 },
    /// A part of the run moves. The largest goes first.
    ShiftsBoundary { slots: Reverse<u32> },
}

impl Layout {
    pub fn new<'a>(segments: impl Iterator<Item = &'a Segment>, transfers: Transfers) -> Self {
        // Ignore pins on shards that give no slots, because none of their slots can move anyway.
        let is_fixed = |segment: &Segment| segment.fixed && transfers.give[usize::from(segment.owner)] > 0;
        let runs = Runs::new(segments.map(|segment| Segment { fixed: is_fixed(segment), ..*segment }));
        Self { runs, transfers, receivers: ShardsByCount::default(), absorbable: BinaryHeap::new() }
    }

    pub fn list_receivers(&mut self) {
        self.receivers = ShardsByCount::new(&self.transfers.take);
    }

    /// Returns the table as it is now.
    pub fn table(&self) -> Vec<OwnerRun> {
        self.runs.in_order().map(|run| (self.owner(run), self.run_len(run))).collect()
    }

    pub fn owner(&self, run: u32) -> u16 {
        self.runs.get(run).owner
    }

    /// Returns the number of slots in `run`, which is 0 once the run has been merged into a neighbour.
    pub fn run_len(&self, run: u32) -> u32 {
        self.runs.get(run).len
    }

    /// Returns how many slots the owner of `run` has yet to give, or 0 if the run is pinned or no longer exists.
    pub fn surplus_of(&self, run: u32) -> u32 {
        let run = self.runs.get(run);
        if run.len == 0 || run.fixed { 0 } else { self.transfers.give[usize::from(run.owner)] }
    }

    /// Lets the receivers absorb slots anywhere in the table, until none can grow.
    pub fn absorb_everywhere(&mut self) {
        self.absorbable = self.runs.alive().filter_map(|run| self.rate_absorption(run)).map(Reverse).collect();
        self.absorb_queued();
    }

    /// Gives `count` slots from one end of `run` to the shard `to`. Then lets receivers absorb what that has made
    /// possible.
    pub fn transfer_and_absorb(&mut self, run: u32, side: Side, count: u32, to: u16) {
        self.transfer(run, side, count, to);
        self.absorb_queued();
    }

    fn absorb_queued(&mut self) {
        while let Some(Reverse(queued)) = self.absorbable.pop() {
            let run = queued.run;
            let Some(current) = self.rate_absorption(run) else { continue };
            if current > queued {
                // Other transfers have made this entry worse, so another may now be better.
                self.absorbable.push(Reverse(current));
                continue;
            }
            // Of two adjacent receivers, the one that needs more slots grows.
            let (receiver, side) = match (self.receiver_at(run, Side::Left), self.receiver_at(run, Side::Right)) {
                (Some(left), Some(right)) if right.count > left.count => (right, Side::Right),
                (Some(left), _) => (left, Side::Left),
                (None, right) => (right.expect("the slot range borders a shard that needs slots"), Side::Right),
            };
            let count = self.surplus_of(run).min(receiver.count).min(self.run_len(run));
            self.transfer(run, side, count, receiver.shard);
        }
    }

    /// Returns `None` if the run has nothing to give, or borders no shard that needs slots.
    fn rate_absorption(&self, run: u32) -> Option<Absorption> {
        let surplus = self.surplus_of(run);
        if surplus == 0 {
            return None;
        }
        let receivers = [self.receiver_at(run, Side::Left), self.receiver_at(run, Side::Right)];
        let largest_need = receivers.iter().flatten().map(|receiver| receiver.count).max()?;
        let movable = surplus.min(largest_need);
        let len = self.run_len(run);
        let effect = match receivers {
            _ if movable < len => Effect::ShiftsBoundary { slots: Reverse(movable) },
            [Some(left), Some(right)] if left.shard == right.shard => Effect::RemovesTwoRuns { len },
            _ => Effect::RemovesOneRun { len },
        };
        Some(Absorption { effect, run })
    }

    /// Returns the shard on that `side` of `run`, if it still needs slots.
    fn receiver_at(&self, run: u32, side: Side) -> Option<ShardCount> {
        let shard = self.owner(self.runs.neighbour(run, side)?);
        let count = self.transfers.take[usize::from(shard)];
        (count > 0).then_some(ShardCount { shard, count })
    }

    /// Gives `count` slots from one end of `run` to the shard `to`, and queues the runs that may now be absorbed.
    fn transfer(&mut self, run: u32, side: Side, count: u32, to: u16) {
        let old = self.runs.get(run);
        assert!(0 < count && count <= old.len, "the slot count to transfer is 0 or exceeds the range's length");
        self.transfers.give[usize::from(old.owner)] -= count;
        let need = &mut self.transfers.take[usize::from(to)];
        let was_listed = self.receivers.remove(to, *need);
        *need -= count;
        if was_listed {
            self.receivers.insert(to, *need);
        }
        let is_whole = count == old.len;
        let given = if is_whole { self.runs.give_whole(run, to) } else { self.runs.give_end(run, side, count, to) };
        for end in [Side::Left, Side::Right] {
            if let Some(neighbour) = self.runs.neighbour(given, end) {
                self.enqueue(neighbour);
            }
        }
        if !is_whole {
            // The other end of what is left may border another receiver.
            self.enqueue(run);
        }
    }

    fn enqueue(&mut self, run: u32) {
        if let Some(absorption) = self.rate_absorption(run) {
            self.absorbable.push(Reverse(absorption));
        }
    }
}
