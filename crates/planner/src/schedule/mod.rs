//! Turns the slot counts that the planner has chosen into a plan. `owners` picks a new owner for every slot.
//! `build_body` takes such a list, from `owners` or from another part of the planner, and builds the plan's body:
//!
//! 1. `actions` splits the changes of owner into *steps*, batches of slots between two shards, and orders them.
//! 2. `waves` groups the steps into waves. Each step becomes an action.
//! 3. This module adds the summary and the *certificate*, from which anyone can recompute the fewest moves that any
//!    plan needs. The certificate lists each shard's band. For example, a shard with 6000 slots and the band
//!    5461..=5462 must give up at least 538.
//!
//! `IndexedInput` is the cluster before the plan, with its shards numbered from 0. A list of owners has one such index
//! per slot. Unassigned slots have the index `no_owner`, which follows that of the last shard. `TargetCounts` has each
//! shard's band, and the slot count that the planner has chosen for it (`targets`). The module `eta` estimates how long
//! a finished plan takes.

use actions::{Span, Step, steps};
use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, Band, Certificate, Limits, LoadMetric, PlanBody, PlanMetrics, Quota, Shard,
    ShardChange, ShardState, Slot, SlotRange, Summary, differing_owners,
};
use waves::{Edge, colour};

use super::model::gain::{GainInput, Urgency};
use super::model::goal::TargetCounts;
use super::model::index::IndexedInput;
use super::ranges;
use super::ranges::runs::Transfers;

pub(crate) mod actions;
pub(crate) mod eta;
pub(crate) mod step_time;
pub(crate) mod waves;

/// Returns the new owner of every slot, such that each shard reaches its count in `desired` and the table has few
/// contiguous ranges. Moves only slots for which `may_move` returns true.
pub(crate) fn owners(indexed: &IndexedInput<'_>, desired: &TargetCounts, may_move: impl Fn(usize) -> bool) -> Vec<u16> {
    let mut give: Vec<u32> = indexed.counts.iter().zip(&desired.targets).map(|(c, t)| c.saturating_sub(*t)).collect();
    let mut take: Vec<u32> = indexed.counts.iter().zip(&desired.targets).map(|(c, t)| t.saturating_sub(*c)).collect();
    // The extra entry at index `no_owner` treats the unassigned slots like a shard that only gives.
    give.push(indexed.unassigned - desired.left_unassigned);
    take.push(0);
    if give.iter().all(|&slots| slots == 0) {
        return indexed.owners.clone();
    }
    ranges::choose(&indexed.owners, |slot| !may_move(slot), &Transfers { give, take })
}

/// Builds the plan that changes the current slot owners to those in `after`. `desired.targets` must equal the slot
/// counts of `after`.
pub(crate) fn build_body(
    indexed: &IndexedInput<'_>,
    desired: &TargetCounts,
    after: &[u16],
    limits: &Limits,
) -> PlanBody {
    body_from_steps(indexed, desired, after, &ordered_steps(indexed, after, limits), limits)
}

/// Like [`build_body`], but uses steps that the caller has already ordered.
pub(crate) fn body_from_steps(
    indexed: &IndexedInput<'_>,
    desired: &TargetCounts,
    after: &[u16],
    steps: &[Step],
    limits: &Limits,
) -> PlanBody {
    let (actions, waves) = schedule(indexed, steps, limits);
    let fewest = desired.bands.lower_bound(&indexed.counts, indexed.unassigned);
    let mut moved_slots = 0;
    let mut assigned_slots = 0;
    for step in steps {
        let slots = step.slot_count();
        if step.from == indexed.no_owner {
            assigned_slots += slots;
        } else {
            moved_slots += slots;
        }
    }
    let summary = Summary {
        slots: moved_slots,
        assigned: assigned_slots,
        ranges_before: count_ranges(&indexed.owners, indexed.no_owner),
        ranges_after: count_ranges(after, indexed.no_owner),
        lower_bound: fewest.moves,
        waves: u32::try_from(waves.len()).expect("a plan has at most one wave per slot"),
        // `colour` always finds the fewest waves, so their number is also the lower bound.
        waves_lower_bound: u32::try_from(waves.len()).expect("a plan has at most one wave per slot"),
        keys_est: moved(indexed, after, LoadMetric::Keys),
        bytes_est: moved(indexed, after, LoadMetric::Bytes),
        eta_seconds: None,
        worst_before: largest_deviation(indexed, &indexed.counts),
        worst_after: largest_deviation(indexed, &desired.targets),
    };
    let band = |(i, shard): (usize, &Shard)| Band {
        shard: shard.id.clone(),
        lo: desired.bands.lo[i],
        hi: desired.bands.hi[i],
    };
    let change = |((i, shard), quota): ((usize, &Shard), Quota)| ShardChange {
        id: shard.id.clone(),
        weight: shard.weight,
        state: shard.state,
        quota,
        before: indexed.counts[i],
        after: desired.targets[i],
        // The limits that are configured for the shard, as opposed to its band, which follows from the goal.
        bounds: shard.into(),
        memory: None,
    };
    let certificate = Certificate {
        surplus: fewest.surplus,
        deficit: fewest.deficit,
        unassigned: indexed.unassigned,
        bands: indexed.shards.iter().enumerate().map(band).collect(),
    };
    // A quota is a shard's ideal slot count by weight, as an exact fraction such as 16384/3.
    let shards = indexed.shards.iter().enumerate().zip(indexed.shares.quotas()).map(change).collect();
    let figures = PlanMetrics::default();
    PlanBody { summary, certificate, shards, actions, waves, figures, no_plan_reason: None }
}

/// Returns the steps from the current owners to `after`, the most useful first. Slots that no node serves come first,
/// then those of shards that are being emptied, and then the steps that improve the balance most.
fn ordered_steps(indexed: &IndexedInput<'_>, after: &[u16], limits: &Limits) -> Vec<Step> {
    let weights: Vec<u32> = indexed.bounds.iter().map(|shard| shard.weight.max(1)).collect();
    let mut urgency: Vec<Urgency> = (0..indexed.shards.len()).map(|shard| indexed.urgency(shard)).collect();
    // The unassigned slots act as one more shard, at index `no_owner`, so `urgency` and `counts` each get an entry for
    // them.
    urgency.push(Urgency::Unserved);
    let mut counts = indexed.counts.clone();
    counts.push(indexed.unassigned);
    let gain_input = GainInput { shares: &indexed.shares, weights: &weights, urgency: &urgency };
    steps(&indexed.owners, after, &counts, &|from| indexed.limit_action(from, limits.slots_per_move), &gain_input)
}

/// Converts each step to an action and groups the actions into waves that respect the concurrency limits. Action ids
/// follow wave order, then step order.
fn schedule(indexed: &IndexedInput<'_>, steps: &[Step], limits: &Limits) -> (Vec<Action>, Vec<Vec<ActionId>>) {
    let edges: Vec<Edge> =
        steps.iter().map(|s| Edge { from: (s.from != indexed.no_owner).then_some(s.from), to: s.to }).collect();
    // `colour` solves this as an edge colouring: shards are vertices, steps are edges, and each colour is a wave.
    let (wave_of_step, wave_count) =
        colour(&edges, indexed.shards.len(), limits.moves_per_source, limits.moves_per_target);
    let mut waves: Vec<Vec<ActionId>> = vec![Vec::new(); wave_count as usize];
    let mut order: Vec<usize> = (0..steps.len()).collect();
    order.sort_by_key(|&step| wave_of_step[step]);
    let mut actions = Vec::with_capacity(steps.len());
    for (number, step) in (1..).zip(order) {
        let id = ActionId(number);
        waves[wave_of_step[step] as usize].push(id);
        actions.push(Action { id, kind: action(indexed, &steps[step]) });
    }
    (actions, waves)
}

fn action(indexed: &IndexedInput<'_>, step: &Step) -> ActionKind {
    let slot = |number: u32| Slot::at(number as usize);
    let range = |&Span { first, last }: &Span| {
        SlotRange::new(slot(first), slot(last)).expect("a step's slot ranges are not empty")
    };
    let slot_ranges = step.spans.iter().map(range).collect();
    let from = indexed.shards.get(usize::from(step.from)).map(|shard| shard.id.clone());
    let to = indexed.shards[usize::from(step.to)].id.clone();
    match from {
        Some(from) if !indexed.lost[usize::from(step.from)] => ActionKind::MoveSlots { from, to, ranges: slot_ranges },
        // The slots are unassigned or their shard is lost, so there are no keys to migrate.
        from => ActionKind::AssignSlots { from, to, ranges: slot_ranges },
    }
}

/// Counts the contiguous ranges of assigned slots.
pub(crate) fn count_ranges(owners: &[u16], no_owner: u16) -> u32 {
    // Branch-free 16-bit arithmetic lets the compiler vectorize this loop.
    let begins = |(before, owner): (&u16, &u16)| u16::from(before != owner && *owner != no_owner);
    let first = owners.first().is_some_and(|owner| *owner != no_owner);
    u32::from(first) + u32::from(owners.iter().zip(owners.get(1..).unwrap_or_default()).map(begins).sum::<u16>())
}

/// Sums `metric`, such as keys or bytes, over the slots that move from one shard to another. Returns `None` if there
/// are no statistics for it, or if they omit any of those slots.
pub(crate) fn moved(indexed: &IndexedInput<'_>, after: &[u16], metric: LoadMetric) -> Option<u64> {
    let statistics = indexed.statistics?;
    let figures = statistics.of(metric)?;
    let figure = |slot: usize| statistics.listed().contains(Slot::at(slot)).then(|| figures[slot]);
    let differing = differing_owners(&indexed.owners, after);
    differing.filter(|&slot| indexed.owners[slot] != indexed.no_owner).map(figure).sum()
}

/// Returns how many slots the least balanced shard owns above (positive) or below (negative) its ideal count. Ties go
/// to the first shard.
fn largest_deviation(indexed: &IndexedInput<'_>, counts: &[u32]) -> i64 {
    let deviations = counts.iter().enumerate().map(|(i, &count)| indexed.shares.deviation(i, count));
    let farthest = deviations.reduce(|largest, next| if next.abs() > largest.abs() { next } else { largest });
    // `deviation` counts in fractions of a slot, of which `unit` make one slot.
    farthest.unwrap_or(0) / indexed.shares.unit
}

/// Returns the indexes of the shards that are being taken out of the cluster.
pub(crate) fn draining_shards<'a>(indexed: &'a IndexedInput<'_>) -> impl Iterator<Item = usize> + 'a {
    (0..indexed.shards.len()).filter(|&i| indexed.shards[i].state == ShardState::Draining)
}
