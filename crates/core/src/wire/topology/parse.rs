//! Converts the JSON form of a topology, and checks that it describes a complete and consistent slot table.
//!
//! Nodes have ownership numbers as slots do, because a node can miss writes while its slots stay in place. Its number
//! rises when it returns after an outage. With plain keys, the slots have no numbers.
//!
//! The JSON has each number next to its slot range, node or move. A `Topology` collects them in its `KeyLayout`, which
//! describes how clients form the stored keys: `numbers` for slots, `nodes` for nodes, and `previous` for the numbers
//! that moved slots had on their former owner.
//!
//! The module `delta` shares the parsers here.

use std::collections::BTreeSet;
use std::fmt::Debug;

use super::{
    HASH_TAG, KEY_HASH, MovingBody, ReleasingBody, ShardChangeBody, TopologyBody, TopologyNodeBody, TopologyShardBody,
};
use crate::domain::{
    Address, ClusterId, Epoch, Generation, Host, Invalid, KeyLayout, Moving, Node, NodeId, NodeState, Releasing,
    SLOT_COUNT, Serving, ShardId, Slot, SlotNumbers, SlotRange, SlotSet, SlotTable, Topology, TopologyShard, Version,
    Weight, Zone,
};

/// Validates a topology response and converts it. The response has no node states, so every node is set to active.
impl TryFrom<TopologyBody> for Topology {
    type Error = Invalid;
    fn try_from(body: TopologyBody) -> Result<Self, Invalid> {
        expect_same("slots", body.slots, 16384)?;
        expect_same("key_hash", body.key_hash.as_str(), KEY_HASH)?;
        let mut layout = KeyLayout { hash_tags: !body.hash_tag.is_empty(), ..KeyLayout::default() };
        if layout.hash_tags {
            expect_same("hash_tag", body.hash_tag.as_str(), HASH_TAG)?;
        }
        layout.numbers = parse_slot_numbers(&body.ownership)?;
        let mut shards = Vec::with_capacity(body.shards.len());
        let mut ranges = Vec::with_capacity(body.shards.len());
        for shard in body.shards {
            ranges.push(shard.ranges.iter().map(|&bounds| parse_range(bounds)).collect::<Result<Vec<_>, _>>()?);
            // `ShardChangeBody` is a shard without its slot ranges, which is the form that a delta has too.
            let TopologyShardBody { id, weight, state, primary, replicas, .. } = shard;
            shards.push(parse_shard(ShardChangeBody { id, weight, state, primary, replicas }, &mut layout)?);
        }
        let unassigned = body.unassigned.iter().map(|&bounds| parse_range(bounds)).collect::<Result<Vec<_>, _>>()?;
        check_distinct_nodes(&shards)?;
        let table = build_table(&shards, &ranges, unassigned)?;
        shards.sort_by(|a, b| a.id.cmp(&b.id));
        let moving = parse_moving_ranges(body.moving, &table, &mut layout)?;
        let version = Version { generation: Generation(body.generation), epoch: Epoch(body.epoch) };
        let releasing = parse_releasing(body.releasing)?;
        let cluster_id = ClusterId::new(&body.cluster_id)?;
        Ok(Self { cluster_id, version, shards, table, moving, releasing, keys: layout })
    }
}

fn expect_same<T: PartialEq + Debug + Copy>(field: &'static str, actual: T, expected: T) -> Result<(), Invalid> {
    if actual == expected {
        Ok(())
    } else {
        Err(Invalid::new(field, format!("unsupported value {actual:?}: expected {expected:?}")))
    }
}

/// Parses the slots' ownership numbers, which must cover all slots in ascending order, or none.
fn parse_slot_numbers(triples: &[[u64; 3]]) -> Result<SlotNumbers, Invalid> {
    let runs = triples.iter().copied().map(parse_run).collect::<Result<Vec<_>, _>>()?;
    let covered: usize = runs.iter().map(|(range, _)| range.count()).sum();
    let is_ascending = runs.is_sorted_by(|(one, _), (next, _)| one.last() < next.first());
    if runs.is_empty() || (covered == SLOT_COUNT && is_ascending) {
        Ok(runs.into())
    } else {
        Err(Invalid::new("ownership", "ranges must list every slot once, in ascending order"))
    }
}

pub(super) fn parse_run([first, last, number]: [u64; 3]) -> Result<(SlotRange, u64), Invalid> {
    match (u16::try_from(first), u16::try_from(last)) {
        (Ok(first), Ok(last)) if number > 0 => Ok((parse_range([first, last])?, number)),
        _ => {
            Err(Invalid::new("ownership", format!("[{first}, {last}, {number}] is not a range with a positive number")))
        }
    }
}

pub(super) fn parse_range([first, last]: [u16; 2]) -> Result<SlotRange, Invalid> {
    SlotRange::new(Slot::new(first)?, Slot::new(last)?)
}

/// Parses a shard, and records the ownership numbers and run IDs of its nodes in `layout`. With a delta, that starts
/// with those of the earlier topology, so what a node no longer has is removed.
pub(super) fn parse_shard(body: ShardChangeBody, layout: &mut KeyLayout) -> Result<TopologyShard, Invalid> {
    let mut parse = |mut body: TopologyNodeBody| {
        let (number, run_id) = (body.ownership, body.run_id.take());
        let node = parse_node(body)?;
        layout.nodes.remove(&node.id);
        layout.nodes.extend(number.map(|number| (node.id.clone(), number)));
        layout.run_ids.remove(&node.id);
        layout.run_ids.extend(run_id.map(|run_id| (node.id.clone(), run_id)));
        Ok::<_, Invalid>(node)
    };
    Ok(TopologyShard {
        id: ShardId::try_from(body.id)?,
        weight: Weight::new(body.weight)?,
        state: body.state,
        primary: parse(body.primary)?,
        replicas: body.replicas.into_iter().map(parse).collect::<Result<_, _>>()?,
    })
}

fn parse_node(body: TopologyNodeBody) -> Result<Node, Invalid> {
    if body.port == 0 {
        return Err(Invalid::new("port", format!("node {:?} has port 0", body.id)));
    }
    Ok(Node {
        id: NodeId::try_from(body.id)?,
        host: Host::try_from(body.host)?,
        port: body.port,
        zone: body.zone.map(Zone::try_from).transpose()?,
        state: NodeState::Active,
        announced: None,
    })
}

pub(super) fn check_distinct_nodes(shards: &[TopologyShard]) -> Result<(), Invalid> {
    let mut listed = BTreeSet::new();
    for node in shards.iter().flat_map(TopologyShard::nodes) {
        if !listed.insert(&node.id) {
            return Err(Invalid::new("node", format!("{} is listed twice", node.id)));
        }
    }
    Ok(())
}

/// Builds the slot table. Every slot must be listed exactly once, by a shard or as unassigned.
fn build_table(
    shards: &[TopologyShard],
    ranges: &[Vec<SlotRange>],
    unassigned: Vec<SlotRange>,
) -> Result<SlotTable, Invalid> {
    let mut table = SlotTable::with_shards(shards.iter().map(|shard| shard.id.clone()).collect())?;
    let listed = SlotSet::from_ranges(ranges.iter().flatten().copied().chain(unassigned))?;
    if let Some(missing) = Slot::all().find(|&slot| !listed.contains(slot)) {
        let others = SLOT_COUNT - listed.len() - 1;
        let reason = format!("slot {missing} (and {others} others) is listed neither by a shard nor as unassigned");
        return Err(Invalid::new("slot ranges", reason));
    }
    for (shard, ranges) in shards.iter().zip(ranges) {
        for &range in ranges {
            table.assign(range, Some(&shard.id))?;
        }
    }
    Ok(table)
}

pub(super) fn parse_releasing(bodies: Vec<ReleasingBody>) -> Result<Vec<Releasing>, Invalid> {
    let mut entries = Vec::with_capacity(bodies.len());
    for ReleasingBody { host, port, ranges, timeout_ms } in bodies {
        let mut slots = SlotSet::new();
        for bounds in ranges {
            slots.insert_range(parse_range(bounds)?);
        }
        entries.push(Releasing { worker: Address { host: Host::try_from(host)?, port }, slots, timeout_ms });
    }
    Ok(entries)
}

/// Parses the moving ranges, which must be sorted and disjoint, and replaces `layout.previous`.
pub(super) fn parse_moving_ranges(
    bodies: Vec<MovingBody>,
    table: &SlotTable,
    layout: &mut KeyLayout,
) -> Result<Vec<Moving>, Invalid> {
    layout.previous = SlotNumbers::default();
    let mut moving = Vec::with_capacity(bodies.len());
    for body in bodies {
        let number_on_source = body.ownership.filter(|number| *number > 0);
        let parsed = parse_moving_range(body, table)?;
        // `Serving::To` means that the move's target already serves the range, under a new ownership number. After a
        // miss there, a client tries the source, whose keys still start with the former number. The move must therefore
        // state that number, unless keys are plain.
        if parsed.serving == Serving::To && !layout.is_plain() {
            let missing = || Invalid::new("moving", format!("{} has no ownership number", parsed.range));
            layout.previous.set(parsed.range, number_on_source.ok_or_else(missing)?);
        }
        moving.push(parsed);
    }
    if moving.is_sorted_by(|a, b| a.range.last() < b.range.first()) {
        Ok(moving)
    } else {
        Err(Invalid::new("moving", "ranges must be sorted and disjoint"))
    }
}

fn parse_moving_range(body: MovingBody, table: &SlotTable) -> Result<Moving, Invalid> {
    let moving = Moving {
        range: parse_range(body.range)?,
        from: ShardId::try_from(body.from)?,
        to: ShardId::try_from(body.to)?,
        serving: body.serving,
    };
    for shard in [&moving.from, &moving.to] {
        if table.index_of(shard).is_none() {
            return Err(Invalid::new("moving", format!("{}: unknown shard {shard}", moving.range)));
        }
    }
    let serving = if moving.serving == Serving::From { &moving.from } else { &moving.to };
    if moving.from == moving.to || !moving.range.slots().all(|slot| table.owner(slot) == Some(serving)) {
        return Err(Invalid::new("moving", format!("{} is not owned by the shard that serves it", moving.range)));
    }
    Ok(moving)
}
