//! Imports a cluster from `CLUSTER NODES` output, which means building its nodes, shards and slot table:
//!
//! 1. Parse the output of the seed.
//! 2. If the cluster is running, correct that output with what the other nodes report.
//! 3. Reject output that contradicts itself, or that shows a migration in progress.
//! 4. Select the nodes to import. Skip leftovers, such as a dead primary without slots.
//! 5. Make a shard of each primary and its replicas, and fill the slot table.
//!
//! Whatever is skipped or corrected gets a note for the operator.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Host, NodeId, Shard, ShardId, SlotTable, Weight, inflect};

use super::line::{FlagHealth, Line, LineRole, Lines};
use super::members::{self, Member, Source, check_addresses, list_failed};
use super::parse::{check_ranges, check_roles, malformed, parse_lines, view};
use super::{ImportedCluster, Located, ParseError, View};

/// Builds a cluster from the `CLUSTER NODES` output in `text`. When importing a live cluster, `running` holds the
/// parsed output of the other reachable nodes. It is `None` when importing a file.
///
/// `located` has the running nodes that were found at an address which the seed does not list. `default_host` is the
/// host for a `myself` line that has none.
pub(super) fn adopt(
    text: &[u8],
    default_host: Option<&Host>,
    running: Option<&[&View]>,
    located: &[Located],
) -> Result<ImportedCluster, ParseError> {
    let mut lines = parse_lines(text, default_host)?;
    let mut corrections = Vec::new();
    let mut is_contested = false;
    if let Some(others) = running {
        corrections.extend(relocate(&mut lines, others));
        for node in located {
            corrections.extend(insert_located(&mut lines, node)?);
        }
        let seed = view(text, default_host)?;
        let views = [&[&seed], others].concat();
        // The merge corrects roles and slot owners, and `is_contested` tells whether two nodes claim the same slot. It
        // also clears open slots, invalid hosts and `orphaned` marks, so their checks below can fail only for a file.
        let notes;
        (notes, is_contested) = super::merge::merge(&mut lines, &views);
        corrections.extend(notes);
    }

    check_hosts(&lines)?;
    check_no_orphans(&lines)?;
    check_roles(&lines)?;
    check_primaries(&lines)?;
    check_ranges(&lines)?;
    let source = if running.is_some() { Source::RunningCluster } else { Source::File };
    let (members, mut notes) = members::select(&lines, source)?;
    notes.extend(corrections);
    check_addresses(&members)?;
    check_no_open_slots(&lines)?;

    let mut shards = shards(&members);
    if let Some(others) = running {
        notes.extend(limit_unreachable_empty_primaries(&mut shards, &members, others));
    }
    if shards.is_empty() {
        return Err(malformed(0, "there is no primary to adopt"));
    }
    let table = table(&shards, &members).map_err(|reason| malformed(0, reason))?;
    let uncovered = table.unassigned_count();
    if uncovered > 0 {
        notes.push(format!("{} unassigned: {}", inflect(uncovered, "slot is", "slots are"), table.unassigned()));
    }
    let name = |member: &Member<'_>| Some((member.node.id.clone(), member.line.name.clone()?));
    let names = members.values().filter_map(name).collect();
    Ok(ImportedCluster {
        is_contested,
        failed: list_failed(&lines, &members),
        nodes: members.into_values().map(|member| member.node).collect(),
        names,
        shards,
        table,
        notes,
    })
}

/// Replaces the host in the `myself` line if all peers connected to that node agree on a different host. A node that
/// restarted on a new host can still report its old one. Returns a note for the operator if the host was replaced.
fn relocate(lines: &mut Lines, others: &[&View]) -> Option<String> {
    let (id, (_, me)) = lines.iter_mut().find(|(_, (_, line))| line.myself)?;
    let known = others.iter().filter_map(|view| view.node(id));
    let hosts: BTreeSet<&Host> = known
        .filter(|entry| !entry.myself && entry.connected && entry.health == FlagHealth::Good)
        .filter_map(|entry| entry.host.as_ref())
        .collect();
    if hosts.len() > 1 {
        return None;
    }
    let host = *hosts.first()?;
    let old = me.host.as_ref()?;
    if host == old {
        return None;
    }
    let note = format!("node {id} reports host {old}, but its peers report {host}: using the latter");
    me.host = Some(host.clone());
    Some(note)
}

/// Adds or replaces the line of a node that was found at an address which the seed does not list. The new line is the
/// `myself` line of that node's own output. Returns a note for the operator, or `None` if there is no such line.
fn insert_located(lines: &mut Lines, Located { address, text }: &Located) -> Result<Option<String>, ParseError> {
    let own = parse_lines(text, Some(&address.host))?;
    let Some((number, line)) = own.into_values().find(|(_, line)| line.myself) else { return Ok(None) };
    let note = format!("node {} was found at {address}", line.id);
    let myself = lines.get(&line.id).is_some_and(|(_, known)| known.myself);
    let line = Line { host: Some(address.host.clone()), port: address.port, myself, ..line };
    lines.insert(line.id.clone(), (number, line));
    Ok(Some(note))
}

/// Rejects a host that is neither an IP address nor a host name.
fn check_hosts(lines: &Lines) -> Result<(), ParseError> {
    for (number, line) in lines.values() {
        if let Some(text) = &line.invalid_host {
            Host::new(text).map_err(|invalid| malformed(*number, invalid.to_string()))?;
        }
    }
    Ok(())
}

/// Rejects a healthy replica whose primary field is `-`.
fn check_no_orphans(lines: &Lines) -> Result<(), ParseError> {
    match lines.values().find(|(_, line)| line.orphaned) {
        Some((number, _)) => Err(malformed(*number, "the replica has no primary ID")),
        None => Ok(()),
    }
}

/// Checks that each replica refers to a listed primary.
fn check_primaries(lines: &Lines) -> Result<(), ParseError> {
    for (id, (number, line)) in lines {
        if let LineRole::ReplicaOf(primary) = &line.role {
            match lines.get(primary) {
                Some((_, Line { role: LineRole::Master, .. })) => {}
                Some((other, _)) => {
                    let reason = format!("replica {id} replicates {primary}, which is not a primary (line {other})");
                    return Err(malformed(*number, reason));
                }
                None => {
                    return Err(malformed(*number, format!("replica {id} refers to unknown primary {primary}")));
                }
            }
        }
    }
    Ok(())
}

/// Rejects a migrating or importing slot, but only on a primary. A replica can still show the marker of a finished
/// migration.
fn check_no_open_slots(lines: &Lines) -> Result<(), ParseError> {
    let primaries = lines.values().filter(|(_, line)| line.role == LineRole::Master);
    let open = primaries.filter_map(|(number, line)| Some((*number, line.open.first()?)));
    match open.min_by_key(|(number, _)| *number) {
        Some((line, open)) => Err(ParseError::OpenSlot { line, slot: open.slot.get(), reason: open.flag.to_string() }),
        None => Ok(()),
    }
}

/// Sets `max_slots` to 0 for each shard whose primary owns no slots and has not replied. Returns a note for each.
///
/// Such a node is usually a former primary whose replica took over. Without the limit, the planner would mistake it for
/// a new shard and move slots to it.
fn limit_unreachable_empty_primaries(
    shards: &mut [Shard],
    members: &BTreeMap<&NodeId, Member<'_>>,
    others: &[&View],
) -> Vec<String> {
    let mut notes = Vec::new();
    for shard in shards {
        let id = &shard.primary;
        let line = members[id].line;
        if !line.ranges.is_empty() {
            continue;
        }
        let has_replied = line.myself || others.iter().any(|view| view.myself().is_some_and(|me| me.id == *id));
        if !has_replied {
            notes.push(format!(
                "primary {id} is unreachable and owns no slots: adopted with max_slots 0; if it is a new shard, \
                 remove that limit when it recovers"
            ));
            shard.max_slots = Some(0);
        }
    }
    notes
}

/// Makes a shard of each primary and its replicas, named after the primary's ID.
fn shards(members: &BTreeMap<&NodeId, Member<'_>>) -> Vec<Shard> {
    let mut shards: BTreeMap<&NodeId, Shard> = BTreeMap::new();
    for (&id, member) in members {
        if matches!(member.line.role, LineRole::Master) {
            let mut shard = Shard::new(shard_id(id), id.clone(), Weight::ONE);
            // A primary that is down must not receive more slots.
            if member.line.health != FlagHealth::Good {
                let owned: usize = member.line.ranges.iter().map(|range| range.count()).sum();
                shard.max_slots = Some(u16::try_from(owned).expect("a node owns at most 16384 slots"));
            }
            shards.insert(id, shard);
        }
    }
    for (&id, member) in members {
        if let LineRole::ReplicaOf(primary) = &member.line.role {
            shards.get_mut(primary).expect("an imported replica's primary is imported").replicas.push(id.clone());
        }
    }
    shards.into_values().collect()
}

fn shard_id(primary: &NodeId) -> ShardId {
    ShardId::new(primary.as_str()).expect("node IDs and shard IDs have the same syntax")
}

/// Assigns the slots of each shard's primary to that shard.
fn table(shards: &[Shard], members: &BTreeMap<&NodeId, Member<'_>>) -> Result<SlotTable, String> {
    let mut table =
        SlotTable::with_shards(shards.iter().map(|shard| shard.id.clone()).collect()).map_err(|e| e.to_string())?;
    for shard in shards {
        for &range in &members[&shard.primary].line.ranges {
            table.assign(range, Some(&shard.id)).expect("the slot table contains every imported shard");
        }
    }
    Ok(table)
}
