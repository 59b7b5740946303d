//! Finds the slots that have so many keys that one alone takes seconds to move.
//!
//! *Classic* migration moves a slot key by key, and the slot is *open* (split between two nodes) until its last key has
//! moved.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, Finding, Shard, ShardId, Slot};

use super::eta::EtaInput;
use super::migration_time::{self, Move};
use super::move_facts::{ASSUMED_BLOCK_US, Location, describe_move};

/// A plan reports a slot whose keys take this long to move.
const CROWDED_SECONDS_MIN: u64 = 2;

/// Sorts the slowest slot first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CrowdedSlot {
    seconds: Reverse<u64>,
    slot: Slot,
    keys: u64,
    /// Whether the byte rate limit is the cause.
    is_rate_limited: bool,
}

/// Warns of the slots that classic migration keeps open for seconds, the slowest first.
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
        let estimate_us = |slots| migration_time::estimate_us(&[Move { slots, ..route }], limits, max_block_us);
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
