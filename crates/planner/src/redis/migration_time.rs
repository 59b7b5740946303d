//! Estimates how long the `redis` driver takes to move slots, and finds the slots that alone take seconds.
//! `schedule::eta` uses it for the duration of a plan.
//!
//! Classic migration repeats these steps for each turn:
//!
//! 1. The driver opens the slots with `CLUSTER SETSLOT IMPORTING` and `MIGRATING`.
//! 2. It sends the keys of each slot in batches, one `MIGRATE` each.
//! 3. It checks in `CLUSTER NODES` that enough nodes know the target's config epoch, and hands the slots over with
//!    `CLUSTER SETSLOT NODE`.
//!
//! `MIGRATE` deletes keys on the source, so a failover of the target loses those that its replicas lack. The driver
//! therefore lets only a *window* of keys (200 by default) be unreplicated, and then waits for the replicas to confirm
//! that they have caught up. The plan's pace scales batches, turns and the window.
//!
//! In atomic migration, the source forks once for each transfer.
//!
//! [`estimate_us`] computes the cost of each move, and simulates how the moves overlap under the concurrency limits.
//! All times are in microseconds.
//!
//! The controller sends all commands, so a *round trip* is one from the controller to a server. A *peer round trip* is
//! one from the source to the target.
//!
//! The constants restate the driver's behaviour and assume a typical server. They affect only estimates and warnings,
//! never a rollout, and they do not follow changes to the driver automatically. The tests at the end have worked
//! examples.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use slotkeeper_core::domain::{
    ActionKind, Finding, Limits, MigrationMethod, Pace, PlanBody, Shard, ShardId, Slot, WINDOW_BYTES, WINDOW_KEYS,
};

use crate::Facts;
use crate::schedule::eta::EtaInput;

/// The controller's round trips to begin and finish a classic action or an atomic transfer.
const ACTION_ROUND_TRIPS: u64 = 20;

/// The servers' time for each key of a `MIGRATE`, whatever its size.
const CLASSIC_KEY_US: u64 = 10;

/// The rate at which `MIGRATE` sends and restores the data of its keys.
const CLASSIC_BYTES_PER_US: u64 = 150;

/// The time to list and measure a key, and to copy it.
const LISTING_KEY_US: u64 = 20;

/// A `MIGRATE` may block the source for this many round trips to the target, even if `max_block_time` is shorter.
const BATCH_PEER_ROUND_TRIPS: u64 = 2;

/// The time from the end of a batch to its confirmation, in percent of the controller's round trip.
const CONFIRMATION_ROUND_TRIP_PERCENT: u64 = 125;

/// At the normal pace, a turn has at most this many slots. Empty slots do not count.
const TURN_SLOTS_MAX: u64 = 4;

/// At the normal pace, a turn has at most this many keys. A slot with more is a turn of its own.
const TURN_KEYS_MAX: u64 = 200;

/// The round trips to open a turn and hand it over.
const HAND_OVER_ROUND_TRIPS: u64 = 9;

/// The time that opening a turn and handing it over takes in addition to its round trips.
const HAND_OVER_US: u64 = 12_000;

/// The round trips of a hand-over during which the driver already sends the keys of the next turn.
const OVERLAPPED_ROUND_TRIPS: u64 = 5;

/// The time to read one line of a node's view, its `CLUSTER NODES` output, which has a line per node. The model assumes
/// that each hand-over reads the views of a quarter of the nodes.
const VIEW_LINE_US: u64 = 12;

/// The rate at which a target loads atomic transfers.
const ATOMIC_BYTES_PER_US: u64 = 130;

/// The time to copy a key before its transfer, whatever its size.
const COPY_KEY_US: u64 = 8;

/// The rate at which the data of a transfer is copied.
const COPY_BYTES_PER_US: u64 = 150;

/// The servers' time to start and finish a transfer, without the fork.
const TRANSFER_US: u64 = 100_000;

/// A fork takes about 10 ms per GB of the source's memory.
const FORK_BYTES_PER_US: u64 = 100_000;

/// To share the cost of a fork, the controller merges several moves between the same two shards into one transfer, of
/// up to this many slots. Their first move always runs alone.
const TRANSFER_SLOTS_MAX: u64 = 1024;

/// A merged transfer also has no more data than the target loads in this time.
const TRANSFER_DURATION_US: u64 = 5_000_000;

/// Larger counts of keys or bytes are cut to this, so that no product overflows.
const SIZE_MAX: u64 = 1 << 40;

/// The round trip between two zones of a region, which is assumed where none can be measured.
pub(crate) const REGION_ROUND_TRIP_US: u64 = 1_000;

/// The default of the setting `max_block_time`: how long one `MIGRATE` may block a server, which limits the size of a
/// batch. It is assumed if the plan is made without the driver's settings.
pub(crate) const ASSUMED_BLOCK_US: u64 = 2_000;

/// A plan reports a slot whose keys take this long to move.
const CROWDED_SECONDS_MIN: u64 = 2;

/// The contents of a slot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlotSize {
    pub keys: u64,
    pub bytes: u64,
}

/// An action that moves slots, with everything that its duration depends on.
#[derive(Clone, Debug)]
pub(crate) struct Move<'a> {
    pub source: &'a ShardId,
    pub target: &'a ShardId,
    pub slots: Vec<SlotSize>,
    pub method: MigrationMethod,
    /// From the controller to the two primaries.
    pub round_trip_us: u64,
    /// From the source to the target.
    pub peer_round_trip_us: u64,
    pub source_memory_bytes: u64,
    pub target_has_replicas: bool,
    /// The number of nodes in the cluster.
    pub nodes: usize,
}

/// The time that one move takes.
struct Cost {
    /// The duration of a move that runs alone.
    alone_us: u64,
    /// The part of the move that cannot overlap with other moves to the same target. They all share the target's window
    /// and its capacity to load data, and its hand-overs run one at a time. These times therefore add up, even if the
    /// moves run concurrently.
    target_us: u64,
}

/// Returns the expected duration of `moves`, which begin in this order as the concurrency limits allow.
///
/// The result is the end of the last move, or the largest sum of `target_us` on one target if that is later.
/// `max_block_us` is the driver's `max_block_time`: how long one `MIGRATE` may keep the source from serving clients.
pub(crate) fn estimate_us(moves: &[Move<'_>], limits: &Limits, max_block_us: u64) -> u64 {
    let mut sources: BTreeMap<&ShardId, EndTimes> = BTreeMap::new();
    // Each target also has the sum of the `target_us` of its moves.
    let mut targets: BTreeMap<&ShardId, (EndTimes, u64)> = BTreeMap::new();
    let mut routes = BTreeSet::new();
    let mut total_us = 0;
    for action in moves {
        // The first move between two shards is never merged with others.
        let is_first = routes.insert((action.source, action.target));
        let cost = match action.method {
            MigrationMethod::Classic => estimate_classic(action, limits.pace, max_block_us),
            MigrationMethod::Atomic => estimate_atomic(action, limits.pace, is_first),
        };
        let source = sources.entry(action.source).or_default();
        let (target, target_us) = targets.entry(action.target).or_default();
        // The move starts once both of its shards are below their limits.
        let start_us =
            wait_for_capacity(source, limits.moves_per_source).max(wait_for_capacity(target, limits.moves_per_target));
        let end_us = start_us.saturating_add(cost.alone_us);
        source.push(Reverse(end_us));
        target.push(Reverse(end_us));
        *target_us = target_us.saturating_add(cost.target_us);
        total_us = total_us.max(end_us).max(*target_us);
    }
    total_us
}

/// When each of a shard's moves in flight ends.
type EndTimes = BinaryHeap<Reverse<u64>>;

/// Returns the time at which a shard has fewer than `limit` moves in flight, or 0 if it has already. Removes the move
/// that ends at that time.
fn wait_for_capacity(ends: &mut EndTimes, limit: u32) -> u64 {
    if ends.len() < limit as usize { 0 } else { ends.pop().map_or(0, |end| end.0) }
}

/// Adds up the batches of each slot, the hand-over of each turn, and the fixed cost of the action.
fn estimate_classic(action: &Move<'_>, pace: Pace, max_block_us: u64) -> Cost {
    let round_trip_us = action.round_trip_us;
    // Every node takes part in a hand-over, so `turn_width` grows with the cluster as well as with the pace.
    let turns = count_turns(&action.slots, pace.turn_width(action.nodes));
    // One hand-over reads `nodes / 4` views of `nodes` lines each.
    let views_us = (action.nodes as u64).pow(2) / 4 * VIEW_LINE_US;
    let mut batches_us = 0_u64;
    let mut target_us = turns * views_us;
    for slot in action.slots.iter().filter(|slot| slot.keys > 0) {
        let size = SlotSize { keys: slot.keys.min(SIZE_MAX), bytes: slot.bytes.min(SIZE_MAX) };
        let batches = split_into_batches(action, size, pace, max_block_us);
        batches_us = batches_us.saturating_add(batches.count.saturating_mul(batches.each_us));
        if action.target_has_replicas {
            target_us = target_us.saturating_add(estimate_window_us(action, size, batches));
        }
    }
    let hand_overs_us = turns * (HAND_OVER_ROUND_TRIPS * round_trip_us + HAND_OVER_US + views_us);
    // Each hand-over but the first and the last overlaps with the batches of the next turn. It cannot save more time
    // than those batches take.
    let overlapped_us = turns.saturating_sub(2) * (OVERLAPPED_ROUND_TRIPS * round_trip_us).min(batches_us / turns);
    // The action reads the views once more, in addition to its hand-overs.
    let fixed_us = ACTION_ROUND_TRIPS * round_trip_us + views_us + hand_overs_us - overlapped_us;
    Cost { alone_us: batches_us.saturating_add(fixed_us), target_us }
}

/// The `MIGRATE` commands that move one slot.
#[derive(Clone, Copy)]
struct Batches {
    count: u64,
    each_us: u64,
}

/// A batch has as many keys as the servers can process in the time for which it may block the source.
fn split_into_batches(action: &Move<'_>, size: SlotSize, pace: Pace, max_block_us: u64) -> Batches {
    let Move { round_trip_us, peer_round_trip_us, .. } = *action;
    let block_us =
        (max_block_us * u64::from(pace.block_percent()) / 100).max(BATCH_PEER_ROUND_TRIPS * peer_round_trip_us);
    // One peer round trip of that time is spent waiting.
    let batch_work_us = block_us.saturating_sub(peer_round_trip_us);
    let slot_work_us = size.keys * CLASSIC_KEY_US + size.bytes / CLASSIC_BYTES_PER_US;
    let keys_max = pace.batch_keys();
    let batch_keys = (batch_work_us.saturating_mul(size.keys) / slot_work_us.max(1)).clamp(1, keys_max);
    let count = size.keys.div_ceil(batch_keys);
    // The controller sends the `MIGRATE`, the source contacts the target, and both process the batch's keys.
    let each_us = round_trip_us + peer_round_trip_us + (slot_work_us + size.keys * LISTING_KEY_US) / count;
    Batches { count, each_us }
}

/// Returns how long one slot occupies the window of a target with replicas.
fn estimate_window_us(action: &Move<'_>, size: SlotSize, batches: Batches) -> u64 {
    // Each cycle of sending and confirming lets one window through. The window limits both keys and bytes.
    let cycle_us = batches.each_us + action.round_trip_us * CONFIRMATION_ROUND_TRIP_PERCENT / 100;
    let by_keys_us = cycle_us.saturating_mul(size.keys) / WINDOW_KEYS;
    let by_bytes_us = cycle_us.saturating_mul(size.bytes) / WINDOW_BYTES;
    // A key that is larger than the window still takes only one cycle.
    by_keys_us.max(by_bytes_us).min(cycle_us.saturating_mul(batches.count))
}

/// Counts the turns in which `slots` move. `width` is the factor by which the pace enlarges a turn.
///
/// The result is at least 1, because even empty slots need a hand-over.
fn count_turns(slots: &[SlotSize], width: u64) -> u64 {
    let mut turns = 1;
    let mut turn_slots = 0;
    let mut turn_keys = 0;
    for keys in slots.iter().map(|slot| slot.keys.min(SIZE_MAX)).filter(|keys| *keys > 0) {
        let has_all_slots = turn_slots == width * TURN_SLOTS_MAX;
        let would_overflow = turn_slots > 0 && turn_keys + keys > width * TURN_KEYS_MAX;
        if has_all_slots || would_overflow {
            turns += 1;
            turn_slots = 0;
            turn_keys = 0;
        }
        turn_slots += 1;
        turn_keys += keys;
    }
    turns
}

/// Adds the time to copy and to load the data, and the move's part of the fixed cost of a transfer, which merged moves
/// share.
fn estimate_atomic(action: &Move<'_>, pace: Pace, is_first: bool) -> Cost {
    let data_us = action.slots.iter().map(|slot| slot.bytes.min(SIZE_MAX)).sum::<u64>() / ATOMIC_BYTES_PER_US;
    let fork_us = action.source_memory_bytes.min(SIZE_MAX) / FORK_BYTES_PER_US;
    let transfer_us = TRANSFER_US + fork_us + ACTION_ROUND_TRIPS * action.round_trip_us;
    // How many moves like this one fit into a transfer, by each of its two limits.
    let fit_by_slots = TRANSFER_SLOTS_MAX / (action.slots.len() as u64).max(1);
    let fit_by_time = TRANSFER_DURATION_US / data_us.max(1);
    let moves_per_transfer = if is_first { 1 } else { fit_by_slots.min(fit_by_time).max(1) };
    let copy_us =
        |slot: &SlotSize| slot.keys.min(SIZE_MAX) * COPY_KEY_US + slot.bytes.min(SIZE_MAX) / COPY_BYTES_PER_US;
    let is_copied = action.target_has_replicas && pace.keeps_copies();
    let copy_us: u64 = if is_copied { action.slots.iter().map(copy_us).sum() } else { 0 };
    Cost { alone_us: copy_us + data_us + transfer_us / moves_per_transfer, target_us: data_us }
}

/// Where the controller runs.
#[derive(Clone, Copy)]
pub(crate) enum Location {
    /// Where it is now, with the round trips that it has measured.
    Measured,
    /// As close to the servers as they are to each other. This shows how much of the duration is due to distance.
    BesideServers,
}

/// Collects what the duration of one move depends on, and assumes a value for what has not been measured. Returns
/// `None` if the size of a slot cannot be estimated.
pub(crate) fn describe_move<'a>(
    body: &PlanBody,
    facts: &Facts,
    [source, target]: [&'a Shard; 2],
    slots: impl Iterator<Item = Slot>,
    location: Location,
) -> Option<Move<'a>> {
    let measured_us = |shard: &Shard| facts.timing.round_trips_us.get(&shard.id).copied();
    let source_us = measured_us(source).or(measured_us(target)).unwrap_or(REGION_ROUND_TRIP_US);
    let target_us = measured_us(target).unwrap_or(source_us);
    // Only sending a key would measure the path between the servers, and a proposal must not do that. They are at least
    // as far apart as their distances from the controller differ, and rarely farther than the controller is.
    let peer_round_trip_us = REGION_ROUND_TRIP_US.clamp(source_us.abs_diff(target_us), source_us.max(target_us));
    let average = find_average_size(body, facts, source);
    let size = |slot| match facts.sample.keys_in([slot]) {
        Some(keys) => {
            let bytes = facts.sample.bytes_in([slot]).or(average.map(|size| size.bytes));
            Some(SlotSize { keys, bytes: bytes.unwrap_or(0) })
        }
        None => average,
    };
    // If no method was determined for this pair of shards, classic migration is assumed.
    let choice = facts.methods.get(&(source.id.clone(), target.id.clone())).and_then(|choice| choice.as_ref().ok());
    Some(Move {
        source: &source.id,
        target: &target.id,
        slots: slots.map(size).collect::<Option<_>>()?,
        method: choice.map_or(MigrationMethod::Classic, |choice| choice.method),
        round_trip_us: match location {
            Location::Measured => source_us.midpoint(target_us),
            Location::BesideServers => peer_round_trip_us,
        },
        peer_round_trip_us,
        source_memory_bytes: facts
            .nodes
            .get(&source.primary)
            .and_then(|node| node.memory.as_ref())
            .map_or(0, |memory| memory.used_bytes),
        nodes: facts.nodes.len(),
        target_has_replicas: !target.replicas.is_empty(),
    })
}

/// Returns the size to assume for a slot that was not sampled: the average of its source, or else of the moved slots.
fn find_average_size(body: &PlanBody, facts: &Facts, source: &Shard) -> Option<SlotSize> {
    let (keys, bytes, slots) = match facts.nodes.get(&source.primary).filter(|node| node.outage().is_none()) {
        Some(node) => {
            let index = body.shards.binary_search_by(|shard| shard.id.cmp(&source.id)).ok()?;
            (node.keys?, node.memory.as_ref()?.used_bytes, body.shards[index].before)
        }
        None => (body.summary.keys_est?, body.summary.bytes_est.unwrap_or(0), body.summary.slots),
    };
    let slots = u64::from(slots.max(1));
    Some(SlotSize { keys: keys.div_ceil(slots), bytes: bytes / slots })
}

/// Sorts the slowest slot first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CrowdedSlot {
    seconds: Reverse<u64>,
    slot: Slot,
    keys: u64,
    /// Whether the byte rate limit is the cause.
    is_rate_limited: bool,
}

/// Warns of the slots that classic migration keeps open for seconds, the slowest first. A slot stays open until its
/// last key has moved.
pub(crate) fn check_crowded_slots(input: &EtaInput<'_>) -> Option<Finding> {
    let EtaInput { body, limits, shards, .. } = *input;
    let facts = input.facts?;
    let max_block_us = facts.timing.max_block_us.unwrap_or(ASSUMED_BLOCK_US);
    let shards: BTreeMap<&ShardId, &Shard> = shards.iter().map(|shard| (&shard.id, shard)).collect();
    let mut crowded = Vec::new();
    for action in &body.actions {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
        let slots = || ranges.iter().flat_map(|range| range.slots());
        if !facts.is_classic(&(from.clone(), to.clone())) || facts.sample.keys_in(slots()).is_none() {
            continue;
        }
        let route = describe_move(body, facts, [shards.get(from)?, shards.get(to)?], slots(), Location::Measured)?;
        let estimate_us = |slots| estimate_us(&[Move { slots, ..route }], limits, max_block_us);
        // Subtract the time that a move takes even without slots, because the slot is not open during that time.
        let overhead_us = estimate_us(Vec::new());
        // A slot with one key is never split between two nodes.
        for (slot, size) in slots().zip(&route.slots).filter(|(_, size)| size.keys > 1) {
            let unlimited_seconds = estimate_us(vec![*size]).saturating_sub(overhead_us) / 1_000_000;
            let limited_seconds = limits.bytes_per_second.map_or(0, |rate| size.bytes / rate);
            let seconds = unlimited_seconds.max(limited_seconds);
            if seconds >= CROWDED_SECONDS_MIN {
                let is_rate_limited = limited_seconds > unlimited_seconds;
                crowded.push(CrowdedSlot { seconds: Reverse(seconds), slot, keys: size.keys, is_rate_limited });
            }
        }
    }
    crowded.sort_unstable();
    let &CrowdedSlot { seconds: Reverse(seconds), is_rate_limited, .. } = crowded.first()?;
    let slots = crowded.into_iter().map(|entry| (entry.slot, entry.keys)).collect();
    Some(Finding::CrowdedSlots { slots, seconds, is_rate_limited })
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::DriverKind;

    use super::*;

    /// Estimates one move of 64 slots with 1,000 small keys for each route, such as `"ab"` from shard a to shard b.
    fn estimate(routes: &[&str], change: impl Fn(&mut Move<'_>)) -> u64 {
        estimate_at(Pace::Normal, routes, change)
    }

    fn estimate_at(pace: Pace, routes: &[&str], change: impl Fn(&mut Move<'_>)) -> u64 {
        let ids: Vec<[ShardId; 2]> =
            routes.iter().map(|route| [&route[..1], &route[1..]].map(|id| id.parse().unwrap())).collect();
        let moves = ids.iter().map(|[source, target]| Move {
            source,
            target,
            slots: vec![SlotSize { keys: 1000, bytes: 150_000 }; 64],
            method: MigrationMethod::Classic,
            round_trip_us: 20_000,
            peer_round_trip_us: 200,
            source_memory_bytes: 0,
            target_has_replicas: false,
            nodes: 0,
        });
        let mut moves: Vec<_> = moves.collect();
        moves.iter_mut().for_each(change);
        estimate_us(&moves, &Limits { moves_per_target: 2, pace, ..DriverKind::Redis.default_limits() }, 2_000)
    }

    #[test]
    fn classic_move_pays_for_each_batch_and_hand_over() {
        // A slot takes ten batches of 20 + 0.2 + 3 + 0.1 ms and a hand-over of 192 ms. The action adds 400 ms.
        // All hand-overs but the first and the last overlap with 100 ms of batches.
        assert_eq!(estimate(&["ab"], |_| {}), 64 * (233_000 + 192_000) + 400_000 - 62 * 100_000);
        assert_eq!(estimate(&["ab"], |action| action.slots.fill(SlotSize { keys: 0, bytes: 0 })), 592_000);
    }

    #[test]
    fn concurrency_limits_serialize_moves() {
        let one = estimate(&["ab"], |_| {});
        for (routes, waves) in [("ab cd", 1), ("ad bd", 1), ("ab ac", 2), ("ad bd cd", 2), ("ad bd cd ad bd cd", 3)] {
            assert_eq!(estimate(&routes.split(' ').collect::<Vec<_>>(), |_| {}), waves * one, "{routes}");
        }
    }

    #[test]
    fn moves_share_the_window_of_a_replicated_target() {
        let replicated = |action: &mut Move<'_>| {
            action.slots = vec![SlotSize { keys: 100_000, bytes: 15_000_000 }];
            action.target_has_replicas = true;
        };
        // 100 windows of 2,000 keys, each with a batch of 20.2 + 3,100 / 113 ms and a confirmation of 25 ms.
        assert_eq!(estimate_at(Pace::Fast, &["ac", "bc"], replicated), 100 * (47_633 + 25_000));
    }

    #[test]
    fn turns_end_at_four_slots_or_200_keys() {
        let count =
            |keys: &[u64]| count_turns(&keys.iter().map(|&keys| SlotSize { keys, bytes: 0 }).collect::<Vec<_>>(), 1);
        assert_eq!([count(&[1; 13]), count(&[100, 0, 100, 1]), count(&[0, 900, 0]), count(&[1, 900, 1])], [4, 2, 1, 3]);
    }

    #[test]
    fn merged_atomic_moves_share_a_fork() {
        let atomic = |action: &mut Move<'_>| {
            action.method = MigrationMethod::Atomic;
            action.slots.fill(SlotSize { keys: 1000, bytes: 130_000 });
            action.source_memory_bytes = 30_000_000_000;
        };
        // Each slot takes 1 ms. There are two transfers, each with 100 ms, a fork of 300 ms and 400 ms of round trips.
        assert_eq!(estimate(&["ab"; 17], atomic), 17 * 64_000 + 2 * 800_000);
        let replicated = |action: &mut Move<'_>| {
            atomic(action);
            action.target_has_replicas = true;
        };
        // The copy of a slot takes 8 ms for its keys and 0.866 ms for their data.
        let [normal, fast] = [Pace::Normal, Pace::Fast].map(|pace| estimate_at(pace, &["ab"], replicated));
        assert_eq!(normal - fast, 64 * 8_866);
    }

    #[test]
    fn absurd_sizes_do_not_overflow() {
        for method in [MigrationMethod::Classic, MigrationMethod::Atomic] {
            let huge = |action: &mut Move<'_>| {
                action.slots.fill(SlotSize { keys: u64::MAX, bytes: u64::MAX });
                action.method = method;
                action.target_has_replicas = true;
            };
            assert!(estimate(&["ab"; 256], huge) > 1 << 40);
        }
    }
}
