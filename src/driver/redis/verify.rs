//! Whether the servers agree with the table.

use std::collections::BTreeMap;

use super::links::Links;
use super::sight::{Fault, Sight, member_ids, members, primaries_of, primary};
use super::value::{command, field, text};
use crate::cluster_nodes::{Flag, Health, Open};
use crate::domain::{
    Node, NodeId, SLOT_COUNT, Slot, SlotSet, Topology, UNASSIGNED, advised, differing_owners, ranges_of,
};

/// A node of no shard, where shards have numbers: not one of them, nor nobody.
const STRANGER: u16 = UNASSIGNED - 1;

/// Every primary owns what the table gives to its shard, by the view of each, none has a slot open, and all of them serve.
pub(super) async fn verify(links: &Links, topology: &Topology) -> Result<(), Fault> {
    let mut sights = Vec::new();
    for (shard, sight) in primaries_of(links, None, topology, None, &[]).await {
        match sight {
            Ok(sight) => sights.push(sight),
            // Whoever owns nothing may be gone, or copy another by now.
            Err(_) if topology.table.count_of(&shard.id) == 0 => {}
            Err(fault) => return Err(fault),
        }
    }
    let homes = topology.shards.iter().filter_map(|shard| Some((shard, topology.table.index_of(&shard.id)?)));
    let homes = homes.flat_map(|(shard, index)| members(shard).map(move |node| (&node.id, index))).collect();
    for sight in &sights {
        if let Some(open) = sight.view.myself().and_then(|myself| myself.open.first()) {
            return Err(Fault::Passing(format!("{} has slot {} open: {}", sight.node, open.slot, open.flag)));
        }
        if let Some(why) = disagreement(sight, topology, &homes) {
            return Err(Fault::Passing(why));
        }
        let failed = |other: &&Sight| sight.view.node(&other.id).is_some_and(|seen| seen.health == Health::Failed);
        if let Some(other) = sights.iter().find(failed) {
            return Err(Fault::Passing(format!("{} has {} marked fail, which answers", sight.node, other.node)));
        }
        // Servers that want to serve all or nothing (`cluster-require-full-coverage`) are down where the table has slots of nobody.
        if topology.table.unassigned_count() > 0 {
            continue;
        }
        let link = links.shared_at(None, &sight.node.host, sight.node.port).await?;
        let info = link.call(&command(&["CLUSTER", "INFO"])).await?;
        if text(&info).and_then(|info| field(info, "cluster_state")) == Some("fail") {
            let why = format!("{} calls the cluster down, and answers clients with CLUSTERDOWN", sight.node);
            return Err(Fault::Passing(why));
        }
    }
    Ok(())
}

/// None of these slots is open at a primary that answers. Nothing is known of one that does not: what it has open is told as
/// drift when it is back.
pub(super) async fn closed(links: &Links, topology: &Topology, slots: &SlotSet) -> Result<(), Fault> {
    for (shard, look) in primaries_of(links, None, topology, None, &[]).await {
        let Ok(sight) = look else { continue };
        let flags = sight.view.myself().into_iter().flat_map(|myself| &myself.open);
        let open: Vec<_> = flags.filter(|open| slots.contains(open.slot)).collect();
        let Some(first) = open.first() else { continue };
        let numbers: Vec<Slot> = open.iter().map(|open| open.slot).collect();
        let counted = primary(links, None, shard, &sight.id, &numbers).await?;
        let imported = |open: &&Open| matches!(open.flag, Flag::Importing(_)) && counted.end(open.slot).keys > 0;
        // The key counts cover only database 0, and so does `redis-cli --cluster fix`.
        let link = links.shared_at(None, &sight.node.host, sight.node.port).await?;
        let advice = if sight.has_one_database(&link).await.is_err() {
            super::method::MULTI_DATABASE_HINT.to_owned()
        } else if open.iter().any(imported) || has_given_keys(links, topology, &open).await {
            format!("redis-cli --cluster fix {}, and afterwards plan create --repair", sight.node)
        } else {
            let Node { host, port, .. } = &sight.node;
            let close = format!("redis-cli -h {host} -p {port} CLUSTER SETSLOT {} STABLE", first.slot);
            if numbers.len() > 1 { format!("{close} (the same for each of them)") } else { close }
        };
        let ranges: Vec<String> = ranges_of(numbers).iter().take(4).map(ToString::to_string).collect();
        let why = format!("{} has slots {} of the plan open ({})", sight.node, ranges.join(","), first.flag);
        return Err(Fault::Passing(advised(&why, &advice)));
    }
    Ok(())
}

/// Whether anybody has keys of the slots that are on their way to him, or cannot be asked: closed where they come from, nobody could
/// reach them.
async fn has_given_keys(links: &Links, topology: &Topology, open: &[&Open]) -> bool {
    let mut given: BTreeMap<&NodeId, Vec<Slot>> = BTreeMap::new();
    for open in open {
        if let Flag::Migrating(to) = &open.flag {
            given.entry(to).or_default().push(open.slot);
        }
    }
    for (to, slots) in given {
        let Some(shard) = topology.shards.iter().find(|shard| member_ids(shard).contains(to)) else { return true };
        let Ok(there) = primary(links, None, shard, to, &slots).await else { return true };
        if slots.iter().any(|slot| there.end(*slot).keys > 0) {
            return true;
        }
    }
    false
}

/// What a server says of the owners that the table does not. `homes`: the shard of each node, by its index in the table.
fn disagreement(sight: &Sight, topology: &Topology, homes: &BTreeMap<&NodeId, u16>) -> Option<String> {
    let mut said = vec![UNASSIGNED; SLOT_COUNT];
    for line in sight.view.nodes.iter().filter(|line| !line.ranges.is_empty()) {
        let home = homes.get(&line.id).copied().unwrap_or(STRANGER);
        for range in &line.ranges {
            said[range.first().index()..=range.last().index()].fill(home);
        }
    }
    let first = differing_owners(topology.table.owners(), &said).next().map(Slot::at)?;
    let owner = sight.view.owner(first).map(|line| &line.id);
    let wrong = differing_owners(topology.table.owners(), &said).map(Slot::at);
    let alike = wrong.filter(|slot| sight.view.owner(*slot).map(|line| &line.id) == owner);
    let ranges: Vec<String> = ranges_of(alike).iter().take(4).map(ToString::to_string).collect();
    let named = |owner: Option<&str>| owner.unwrap_or("nobody").to_owned();
    Some(format!(
        "{} says that {} owns slot {}, and the table gives it to {}",
        sight.node,
        named(owner.map(NodeId::as_str)),
        ranges.join(","),
        named(topology.table.owner(first).map(crate::domain::ShardId::as_str)),
    ))
}
