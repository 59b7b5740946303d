//! Reduces the number of slot ranges in a planned table, after the greedy heuristic of `ranges` has run.
//!
//! The table is a list of [`Section`]s. An *exchange* swaps the new owners of two equally long groups of consecutive
//! slots. It preserves every shard's slot count and the number of moves, but can join or split ranges. For example, if
//! the planned owners are `AA BB AA CC`, swapping `BB` with the second `AA` turns four ranges into three.
//!
//! The search is best-first with a fixed evaluation budget: it always continues from the exchange that leaves the
//! fewest ranges. It also follows neutral and slightly worse exchanges to escape local minima.
//!
//! A section's `before` is its present owner, and `after` its planned one. `Transfers` has the number of slots that
//! each shard gives or takes.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use super::runs::{OwnerRun, Segment, Side, Transfers};

/// The maximum number of exchanges to evaluate, which takes about 1 ms. For tables of 60 slot ranges, doubling this
/// limit would save less than 0.5 ranges on average.
const EVALUATIONS_MAX: usize = 5_000;

/// The maximum number of slot ranges that one exchange may add to the table.
const LOSS_MAX: i32 = 1;

/// Consecutive slots that all have the owner `before` now and the owner `after` once the plan has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Section {
    before: u16,
    after: u16,
    /// Whether the slots are pinned, and therefore may not move.
    fixed: bool,
    len: u32,
}

/// The slots at one end of a `Section`. They may cover the entire section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SubRange {
    section: usize,
    side: Side,
}

/// A swap of the new owners of `len` slots at `a` and `len` slots at `b` in `Search::tables[table]`. `a` precedes `b`
/// in slot order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Exchange {
    table: usize,
    a: SubRange,
    b: SubRange,
    len: u32,
}

/// Improves the candidate slot tables in `layouts` by local search and returns the table with the fewest ranges. Each
/// candidate must be a result of applying `transfers` to the current table `before`.
pub(crate) fn fewest_ranges(before: &[Segment], transfers: &Transfers, layouts: &[Vec<OwnerRun>]) -> Vec<OwnerRun> {
    let mut search =
        Search { transfers, tables: Vec::new(), visited: BTreeSet::new(), queue: BinaryHeap::new(), evaluations: 0 };
    let mut layouts: Vec<Vec<Section>> = layouts.iter().map(|after| sections(before, after)).collect();
    layouts.sort_by_key(|table| count_ranges(table));
    let mut best = layouts[0].clone();
    // Lower bound: one range per non-empty shard.
    let fewest = i32::try_from(best.iter().map(|section| section.after).collect::<BTreeSet<_>>().len())
        .expect("shard count fits in i32");
    for table in layouts {
        search.expand(table);
    }
    while search.evaluations < EVALUATIONS_MAX
        && count_ranges(&best) > fewest
        && let Some(Reverse((count, exchange))) = search.queue.pop()
    {
        let table = apply_exchange(&search.tables[exchange.table], exchange);
        assert_eq!(count, count_ranges(&table), "the predicted range count must match the result");
        if count < count_ranges(&best) {
            best.clone_from(&table);
        }
        search.expand(table);
    }
    best.iter().map(|section| (section.after, section.len)).collect()
}

/// Overlays the current table with the planned one, and splits it wherever either changes.
fn sections(before: &[Segment], after: &[OwnerRun]) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut after = after.iter().copied();
    // The planned owner of the current range of `after`, and how many of its slots are left.
    let mut receiver = 0;
    let mut run = 0;
    for &Segment { owner: before, fixed, len: mut left } in before {
        while left > 0 {
            if run == 0 {
                (receiver, run) = after.next().expect("both tables cover the same slots");
            }
            let len = left.min(run);
            sections.push(Section { before, after: receiver, fixed, len });
            left -= len;
            run -= len;
        }
    }
    merged(sections.into_iter())
}

/// Drops empty sections, and joins adjacent ones that differ only in their length.
fn merged(sections: impl Iterator<Item = Section>) -> Vec<Section> {
    let mut merged: Vec<Section> = Vec::new();
    for section in sections.filter(|section| section.len > 0) {
        match merged.last_mut() {
            Some(last) if *last == (Section { len: last.len, ..section }) => last.len += section.len,
            _ => merged.push(section),
        }
    }
    merged
}

fn count_ranges(table: &[Section]) -> i32 {
    i32::try_from(table.chunk_by(|a, b| a.after == b.after).count()).expect("there are at most 16384 ranges")
}

struct Search<'a> {
    transfers: &'a Transfers,
    /// The candidate slot tables whose possible exchanges have been queued.
    tables: Vec<Vec<Section>>,
    visited: BTreeSet<Vec<Section>>,
    /// The exchanges still to try, ordered by the number of slot ranges that each would leave.
    queue: BinaryHeap<Reverse<(i32, Exchange)>>,
    evaluations: usize,
}

impl Search<'_> {
    /// Queues each exchange in `table` that adds at most `LOSS_MAX` ranges. Does nothing if `table` was already
    /// visited.
    fn expand(&mut self, table: Vec<Section>) {
        if !self.visited.insert(table.clone()) {
            return;
        }
        let count = count_ranges(&table);
        for (first, of_a) in table.iter().enumerate() {
            for (second, of_b) in table.iter().enumerate().skip(first + 1) {
                if !self.may_exchange(of_a, of_b) {
                    continue;
                }
                // Swap all of the shorter section with the start or the end of the longer one.
                let len = of_a.len.min(of_b.len);
                for a in sub_ranges(first, of_a, len) {
                    for b in sub_ranges(second, of_b, len) {
                        let exchange = Exchange { table: self.tables.len(), a, b, len };
                        let gain = gain(&table, exchange);
                        if gain >= -LOSS_MAX {
                            self.queue.push(Reverse((count - gain, exchange)));
                        }
                        self.evaluations += 1;
                    }
                }
            }
        }
        self.tables.push(table);
    }

    fn may_exchange(&self, a: &Section, b: &Section) -> bool {
        a.after != b.after && self.may_assign(a, b.after) && self.may_assign(b, a.after)
    }

    /// Returns whether `owner` may get slots of `section`: it already has them, or they go from a donor to a receiver.
    fn may_assign(&self, section: &Section, owner: u16) -> bool {
        let gives = self.transfers.give[usize::from(section.before)] > 0 && !section.fixed;
        section.before == owner || (gives && self.transfers.take[usize::from(owner)] > 0)
    }
}

/// Yields the first `len` slots of the `section` at `index`, and also its last ones unless those are the same.
fn sub_ranges(index: usize, section: &Section, len: u32) -> impl Iterator<Item = SubRange> + use<> {
    let right = (len < section.len).then_some(Side::Right);
    std::iter::once(Side::Left).chain(right).map(move |side| SubRange { section: index, side })
}

/// Returns how many slot ranges the exchange removes from `table`. The result is negative if it adds ranges.
fn gain(table: &[Section], Exchange { a, b, len, .. }: Exchange) -> i32 {
    let (a_left, a_right) = find_neighbours(table, a, len);
    let (b_left, b_right) = find_neighbours(table, b, len);
    let a_reaches_end = a.side == Side::Right || len == table[a.section].len;
    let are_adjacent = a.section + 1 == b.section && a_reaches_end && b.side == Side::Left;
    // Only the boundaries at the ends of the two groups can change. Count them for the given owners of the groups.
    let count_boundaries = |of_a: u16, of_b: u16| {
        let between = if are_adjacent { 1 } else { count_boundary(a_right, of_a) + count_boundary(b_left, of_b) };
        count_boundary(a_left, of_a) + between + count_boundary(b_right, of_b)
    };
    let of_a = table[a.section].after;
    let of_b = table[b.section].after;
    count_boundaries(of_a, of_b) - count_boundaries(of_b, of_a)
}

/// Returns the planned owners of the slots just before and after the `len` slots at `sub_range`.
fn find_neighbours(table: &[Section], sub_range: SubRange, len: u32) -> (Option<u16>, Option<u16>) {
    let section = table[sub_range.section];
    // If the slots are only a part of their section, the rest of that section is one of their neighbours.
    let rest = (len < section.len).then_some(section.after);
    let left = sub_range.section.checked_sub(1).map(|left| table[left].after);
    let right = table.get(sub_range.section + 1).map(|right| right.after);
    match sub_range.side {
        Side::Left => (left, rest.or(right)),
        Side::Right => (rest, right),
    }
}

/// Returns 1 if a range of `owner` ends at this `neighbour`, and otherwise 0.
fn count_boundary(neighbour: Option<u16>, owner: u16) -> i32 {
    i32::from(neighbour.is_some_and(|neighbour| neighbour != owner))
}

/// Returns the table after the exchange. Each section is cut into two parts, and `merged` drops the empty ones.
fn apply_exchange(table: &[Section], Exchange { a, b, len, .. }: Exchange) -> Vec<Section> {
    let cut = |(index, section): (usize, &Section)| {
        let (sub_range, owner) = match index {
            index if index == a.section => (a, table[b.section].after),
            index if index == b.section => (b, table[a.section].after),
            _ => return [*section, Section { len: 0, ..*section }],
        };
        let given = Section { after: owner, len, ..*section };
        let rest = Section { len: section.len - len, ..*section };
        match sub_range.side {
            Side::Left => [given, rest],
            Side::Right => [rest, given],
        }
    };
    merged(table.iter().enumerate().flat_map(cut))
}
