//! Collects the sizes and round trips from which `migration_time` estimates the duration of a slot move. Assumes a
//! value for what has not been measured.

use slotkeeper_core::domain::{MigrationMethod, PlanBody, Shard, Slot};

use super::migration_time::{Move, SlotSize};
use crate::Facts;

/// The round trip between two zones of a region, which is assumed where none can be measured.
pub(super) const REGION_ROUND_TRIP_US: u64 = 1_000;
/// The default of the setting `max_block_time`: how long one `MIGRATE` may block a server, which limits the size of a
/// batch. It is assumed if the plan is made without the driver's settings.
pub(super) const ASSUMED_BLOCK_US: u64 = 2_000;

/// Where the controller runs.
#[derive(Clone, Copy)]
pub(super) enum Location {
    /// Where it is now, with the round trips that it has measured.
    Measured,
    /// As close to the servers as they are to each other. This shows how much of the duration is due to distance.
    BesideServers,
}

/// Collects what the duration of one move depends on. Returns `None` if the size of a slot cannot be estimated.
pub(super) fn describe_move<'a>(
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
