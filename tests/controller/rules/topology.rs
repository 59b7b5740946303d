//! Rule 6: every topology passes the checks on its content in `client-protocol.md`, and ownership numbers only rise.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{SLOT_COUNT, Slot, SlotRange, SlotSet};

use super::{Breach, Exemption};
use crate::api::{Moving, Topology};
use crate::timeline::DriverName;
use crate::world::World;

pub struct Topologies {
    previous: Topology,
}

impl Topologies {
    pub fn new(world: &World) -> Self {
        Self { previous: world.records().topology.clone() }
    }

    pub fn judge(&mut self, world: &World) {
        let records = world.records();
        let topology = &records.topology;
        if *topology == self.previous {
            return;
        }
        if let Some(fault) =
            find_fault(topology, world.setup.driver).or_else(|| find_regression(world, &self.previous, topology))
        {
            world.report(Breach::InvalidTopology, fault, &format!("epoch {}", topology.epoch));
        }
        self.previous = topology.clone();
    }
}

fn find_fault(topology: &Topology, driver: DriverName) -> Option<&'static str> {
    let mut covered = topology.unassigned.clone();
    let mut count = covered.len();
    let mut hosts = BTreeSet::new();
    let mut shards = BTreeMap::new();
    for shard in &topology.shards {
        covered.insert_all(&shard.ranges);
        count += shard.ranges.len();
        if !shard.replicas.iter().chain([&shard.primary]).all(|node| hosts.insert(&node.host)) {
            return Some("address-twice");
        }
        if shards.insert(&shard.id, &shard.ranges).is_some() {
            return Some("shard-twice");
        }
    }
    if covered.len() != SLOT_COUNT || count != SLOT_COUNT {
        return Some("slots");
    }
    let mut previous = None;
    for Moving { range, from, to, serving, .. } in &topology.moving {
        let (serving, other) = if serving == "from" { (from, to) } else { (to, from) };
        let is_served =
            shards.get(serving).is_some_and(|slots| slots.intersection(&collect(*range)).len() == range.count());
        if !is_served || from == to || !shards.contains_key(other) || previous >= Some(range.first()) {
            return Some("moving");
        }
        previous = Some(range.last());
    }
    let mut next = 0;
    for (first, last, number) in &topology.ownership {
        if *first != next || *number == 0 {
            return Some("ownership");
        }
        next = last + 1;
    }
    // Caches and workers have a number for each slot.
    (matches!(driver, DriverName::Cache | DriverName::None) && next != SLOT_COUNT).then_some("ownership")
}

fn collect(range: SlotRange) -> SlotSet {
    SlotSet::from_ranges([range]).expect("one range has no slot twice")
}

fn find_regression(world: &World, before: &Topology, after: &Topology) -> Option<&'static str> {
    if after.epoch <= before.epoch {
        return Some("epoch");
    }
    let mut moved = SlotSet::new();
    for shard in &after.shards {
        for former in before.shards.iter().filter(|former| former.id != shard.id) {
            moved.insert_all(&former.ranges.intersection(&shard.ranges));
        }
    }
    for (first, last, number) in &after.ownership {
        for (first_before, last_before, number_before) in &before.ownership {
            let Ok(common) = SlotRange::new(Slot::at(*first.max(first_before)), Slot::at(*last.min(last_before)))
            else {
                continue;
            };
            let mut overlaps = before.moving.iter().filter(|moving| moving.range.contains(common.first()));
            let has_returned = overlaps.any(|moving| moving.ownership == Some(*number));
            if (number < number_before && !world.exempts(Exemption::SlotReturnsInOverlap, has_returned))
                || (number == number_before && moved.overlaps(common))
            {
                return Some("ownership");
            }
        }
    }
    None
}
