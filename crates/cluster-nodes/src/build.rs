//! Turns the lines of `CLUSTER NODES` output into what the rest of slotkeeper uses.
//!
//! [`view`] only checks the lines against each other. The driver uses it whenever it reads a node.
//!
//! [`adopt`] imports a cluster, which means building its nodes, shards and slot table:
//!
//! 1. Parse the output of the *seed*, the node from which the import starts.
//! 2. If the cluster is running, correct that output with what the other nodes report.
//! 3. Reject output that contradicts itself, or that shows a migration in progress.
//! 4. Select the *members*, the nodes to import. Skip leftovers, such as a dead primary without slots.
//! 5. Make a shard of each primary and its replicas, and fill the slot table.
//!
//! Whatever is skipped or corrected gets a *note* for the operator. Line number 0 in an error means the whole text.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Host, Node, NodeId, NodeState, Shard, ShardId, Slot, SlotRange, SlotTable, Weight, inflect, plural,
};

use super::line::{self, FlagHealth, Line, LineRole, Lines, quote};
use super::{ImportedCluster, Located, NodeEntry, ParseError, TEXT_MAX_BYTES, View};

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
        // also clears open slots and the `orphaned` marks, so the checks for those below can fail only for a file.
        let notes;
        (notes, is_contested) = super::merge::merge(&mut lines, &views);
        corrections.extend(notes);
    }

    // `orphaned` marks a healthy replica whose primary field is `-`.
    if let Some((number, _)) = lines.values().find(|(_, line)| line.orphaned) {
        return Err(malformed(*number, "the replica has no primary ID"));
    }
    check_roles(&lines)?;
    check_primaries(&lines)?;
    check_ranges(&lines)?;
    let (members, mut notes) = members(&lines, running.is_some())?;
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

/// Parses one node's `CLUSTER NODES` output into a `View`. Unlike an import, accepts replicas of replicas and replicas
/// of unknown nodes, because both occur briefly after a failover.
pub(super) fn view(text: &[u8], default_host: Option<&Host>) -> Result<View, ParseError> {
    let lines = parse_lines(text, default_host)?;
    check_roles(&lines)?;
    check_ranges(&lines)?;
    let nodes: Vec<NodeEntry> = lines.into_values().map(|(_, line)| line.into()).collect();
    let myself = nodes.iter().position(|node| node.myself);
    Ok(View { nodes, myself })
}

impl From<Line> for NodeEntry {
    fn from(line: Line) -> Self {
        let Line {
            id,
            host,
            name,
            port,
            myself,
            role,
            health,
            ping_sent_ms,
            pong_received_ms,
            config_epoch,
            connected,
            ranges,
            open,
            ..
        } = line;
        Self {
            id,
            host,
            hostname: name,
            port,
            myself,
            role,
            health,
            ping_sent_ms,
            pong_received_ms,
            config_epoch,
            connected,
            ranges,
            open,
        }
    }
}

/// A node to import.
struct Member<'a> {
    node: Node,
    /// The line number, for errors.
    number: usize,
    line: &'a Line,
}

fn malformed(line: usize, reason: impl Into<String>) -> ParseError {
    ParseError::Malformed { line, reason: reason.into() }
}

/// Parses all lines and checks that IDs are unique and at most one line is `myself`.
fn parse_lines(text: &[u8], default_host: Option<&Host>) -> Result<Lines, ParseError> {
    if text.len() > TEXT_MAX_BYTES {
        return Err(malformed(0, format!("the CLUSTER NODES output is longer than {TEXT_MAX_BYTES} bytes")));
    }
    // Skip a UTF-8 byte order mark.
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    let mut lines = Lines::new();
    let mut myself: Option<usize> = None;
    for (number, bytes) in (1..).zip(text.split(|&b| b == b'\n')) {
        let bytes = bytes.strip_suffix(b"\r").unwrap_or(bytes);
        if bytes.contains(&0) {
            return Err(malformed(number, format!("unexpected NUL byte in {}", quote(bytes))));
        }
        if bytes.is_empty() {
            continue;
        }
        let line = line::parse(bytes, default_host).map_err(|reason| malformed(number, reason))?;
        if line.myself {
            if let Some(first) = myself {
                return Err(malformed(number, format!("duplicate myself flag; line {first} is the first")));
            }
            myself = Some(number);
        }
        let id = line.id.clone();
        if let Some((first, _)) = lines.insert(id.clone(), (number, line)) {
            return Err(malformed(number, format!("node {id} is listed twice; line {first} is the first")));
        }
    }
    if lines.is_empty() {
        return Err(malformed(0, "the CLUSTER NODES output is empty"));
    }
    Ok(lines)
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

/// Checks that only primaries own slots.
fn check_roles(lines: &Lines) -> Result<(), ParseError> {
    for (id, (number, line)) in lines {
        if !matches!(line.role, LineRole::Master)
            && let Some(range) = line.ranges.first()
        {
            return Err(malformed(*number, format!("node {id} is not a primary but lists the slots {range}")));
        }
    }
    Ok(())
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

/// Checks that no slot is listed twice. Compares whole ranges instead of single slots for speed, because a migration
/// parses `CLUSTER NODES` output frequently.
fn check_ranges(lines: &Lines) -> Result<(), ParseError> {
    let mut ranges: Vec<(SlotRange, &NodeId)> = Vec::new();
    for (id, (_, line)) in lines {
        ranges.extend(line.ranges.iter().map(|range| (*range, id)));
    }
    ranges.sort_unstable_by(|(range, id), (other, other_id)| (range.first(), id).cmp(&(other.first(), other_id)));
    for pair in ranges.windows(2) {
        let (before, one) = pair[0];
        let (range, other) = pair[1];
        let slot = range.first();
        if slot <= before.last() {
            return Err(if one == other {
                malformed(lines[one].0, format!("slot {slot} is listed twice by {one}"))
            } else {
                two_owners(lines, slot, one, other)
            });
        }
    }
    Ok(())
}

fn two_owners(lines: &Lines, slot: Slot, a: &NodeId, b: &NodeId) -> ParseError {
    let (line_a, _) = &lines[a];
    let (line_b, _) = &lines[b];
    let (first, later) = if line_a < line_b { ((line_a, a), (line_b, b)) } else { ((line_b, b), (line_a, a)) };
    let reason = format!("slot {slot} is owned by two primaries: {} (line {}) and {}", first.1, first.0, later.1);
    malformed(*later.0, reason)
}

/// Returns the addresses of healthy nodes, which are used to recognize stale entries: a server that restarts with a new
/// ID leaves its old entry behind at the same address.
fn healthy_addresses(lines: &Lines) -> BTreeSet<(&Host, u16)> {
    let is_member = |line: &&Line| matches!(line.role, LineRole::Master | LineRole::ReplicaOf(_));
    let healthy = lines.values().map(|(_, line)| line).filter(is_member).filter(|line| line.health == FlagHealth::Good);
    healthy.filter_map(|line| Some((line.host.as_ref()?, line.port))).collect()
}

/// Selects the nodes to import, with a note for each skipped or unhealthy node.
///
/// `is_live` is set for a running cluster. Its failed replicas stay active, because drift detection will report them. A
/// file allows no such check, so they are imported as *lost*, which keeps plans from promoting them.
fn members(lines: &Lines, is_live: bool) -> Result<(BTreeMap<&NodeId, Member<'_>>, Vec<String>), ParseError> {
    let mut members = BTreeMap::new();
    let mut notes = Vec::new();
    let healthy = healthy_addresses(lines);
    for (id, (number, line)) in lines {
        let owned: usize = line.ranges.iter().map(|range| range.count()).sum();
        let flag = line.health.flag();
        let state = match (&line.role, line.health) {
            (LineRole::Handshake, _) => {
                notes.push(format!("node {id} is in handshake: skipped"));
                continue;
            }
            (LineRole::Unknown, FlagHealth::Suspected | FlagHealth::Failed) => {
                notes.push(format!("node {id} is marked {flag} and its primary is unknown: skipped"));
                continue;
            }
            (LineRole::Unknown, _) => {
                notes.push(format!("node {id} has no role yet: skipped"));
                continue;
            }
            (LineRole::Master, FlagHealth::Good) => NodeState::Active,
            (LineRole::Master, FlagHealth::Addressless) if owned > 0 => {
                let reason = format!("primary {id} has no address (noaddr) but owns {}", plural(owned, "slot"));
                return Err(malformed(*number, reason));
            }
            (LineRole::Master, _) if owned == 0 => {
                notes.push(format!("primary {id} is marked {flag} and owns no slots: skipped"));
                continue;
            }
            (LineRole::Master, _) => {
                notes.push(format!(
                    "primary {id} is marked {flag} and owns {}: adopted with max_slots {owned}; its \
                     slots cannot move until it recovers or fails over; remove the limit afterwards",
                    plural(owned, "slot")
                ));
                NodeState::Active
            }
            (LineRole::ReplicaOf(primary), _) if is_skipped(&lines[primary].1) => {
                notes.push(format!("replica {id} replicates the skipped primary {primary}: skipped"));
                continue;
            }
            (LineRole::ReplicaOf(_), FlagHealth::Good) => NodeState::Active,
            (LineRole::ReplicaOf(_), FlagHealth::Addressless) => {
                notes.push(format!("replica {id} has no address (noaddr): skipped"));
                continue;
            }
            (LineRole::ReplicaOf(_), _)
                if line.host.as_ref().is_some_and(|host| healthy.contains(&(host, line.port))) =>
            {
                notes.push(format!("replica {id} is marked {flag} and its address belongs to another node: skipped"));
                continue;
            }
            (LineRole::ReplicaOf(primary), FlagHealth::Suspected | FlagHealth::Failed) if is_live => {
                notes.push(format!("replica {id} of {primary} is marked {flag}: adopted as active; check the cluster"));
                NodeState::Active
            }
            (LineRole::ReplicaOf(primary), FlagHealth::Suspected | FlagHealth::Failed) => {
                notes.push(format!(
                    "replica {id} of {primary} is marked {flag}: adopted as lost; undrain it when it recovers"
                ));
                NodeState::Lost
            }
        };
        if line.port == 0 {
            return Err(malformed(*number, format!("port 0: node {id} has no client port")));
        }
        let host = line.host.clone().expect("only noaddr nodes lack a host");
        let node = Node { id: id.clone(), host, port: line.port, zone: None, state, announced: None };
        members.insert(id, Member { node, number: *number, line });
    }
    Ok((members, notes))
}

/// Returns the failed primaries without slots that the import skips, unless another node has their address. The
/// controller imports such a node after all if the request names its address.
fn list_failed(lines: &Lines, members: &BTreeMap<&NodeId, Member<'_>>) -> Vec<Node> {
    let mut taken: BTreeSet<(&Host, u16)> =
        members.values().map(|member| (&member.node.host, member.node.port)).collect();
    let mut failed = Vec::new();
    for (_, line) in lines.values() {
        if line.role != LineRole::Master || !is_skipped(line) || line.port == 0 {
            continue;
        }
        let Some(host) = &line.host else { continue };
        if taken.insert((host, line.port)) {
            let (id, host) = (line.id.clone(), host.clone());
            failed.push(Node { id, host, port: line.port, zone: None, state: NodeState::Active, announced: None });
        }
    }
    failed
}

/// Whether the import leaves this primary out, because it is unhealthy and owns no slots.
fn is_skipped(primary: &Line) -> bool {
    primary.health != FlagHealth::Good && primary.ranges.is_empty()
}

/// Checks that addresses are unique.
fn check_addresses(members: &BTreeMap<&NodeId, Member<'_>>) -> Result<(), ParseError> {
    let mut by_address: BTreeMap<(&Host, u16), &Member<'_>> = BTreeMap::new();
    let mut in_order: Vec<_> = members.values().collect();
    in_order.sort_by_key(|member| member.number);
    for member in in_order {
        let Node { id, host, port, .. } = &member.node;
        if let Some(other) = by_address.insert((host, *port), member) {
            let reason = format!(
                "nodes {} (line {}) and {id} have the same address, {}",
                other.node.id, other.number, member.node
            );
            return Err(malformed(member.number, reason));
        }
    }
    Ok(())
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
