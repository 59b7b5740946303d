//! Merges the `CLUSTER NODES` outputs of a running cluster, which may disagree, when slotkeeper imports the cluster.
//!
//! Each output is a view, and a *reporter* is a node that supplied a view. A reporter is trusted about its own role and
//! slots. For any other node, the views of its peers are used. The merge corrects the lines of the seed's view in these
//! steps:
//!
//! 1. Decide which node owns each slot.
//! 2. Add the nodes that the seed has forgotten.
//! 3. Give each line its slots and its role.
//! 4. Point each replica directly at a primary.
//! 5. Keep the dead primaries that may still hold keys.
//!
//! `Lines` maps each node ID to `(line number, parsed line)`. The caller then builds the cluster from these lines, as
//! if one node had printed them.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Host, NodeId, SLOT_COUNT, Slot, SlotRange, ranges_of};

use super::line::{Line, Lines};
use super::{FlagHealth, LineRole, NodeEntry, View};

/// The evidence that a node owns a slot, weakest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// Peers list the node as the owner, but the node's own view does not claim the slot. The node still gets the slot
    /// if there is no other candidate.
    Disowned,
    /// Peers list the node as the owner, and the node supplied no view of its own.
    Reported,
    /// The node claims the slot.
    Claimed,
}

/// One view's statement that a node owns some slots. The order of the fields makes the stronger claim the greater one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Claim<'a> {
    evidence: Evidence,
    config_epoch: u64,
    node: &'a NodeId,
    range: SlotRange,
}

/// Maps the ID of each node that answered `CLUSTER NODES` to the `myself` entry in its reply.
type Reporters<'a> = BTreeMap<&'a NodeId, &'a NodeEntry>;

/// Corrects the roles and slot owners in `lines`, the seed node's `CLUSTER NODES` output, using the output of all nodes
/// in `views`. Clears migrating and importing markers. Returns notes for the operator, and whether a slot has
/// competing claims.
pub(super) fn merge(lines: &mut Lines, views: &[&View]) -> (Vec<String>, bool) {
    let reporters: Reporters<'_> = views.iter().filter_map(|view| view.myself()).map(|me| (&me.id, me)).collect();
    let (mut owned, rivals) = resolve_owners(views, &reporters);
    // A node without slots may still hold keys if it has lost an ambiguous claim, or if a reporter replicates it or has
    // a slot open with it.
    let may_hold_keys = |id: &NodeId| rivals.contains(id) || views.iter().any(|view| view.depends_on(id));
    // The seed may have forgotten a node. Add it if it runs, owns slots or may hold keys.
    // It has no line number in the seed's output.
    for entry in views.iter().flat_map(|view| &view.nodes) {
        let id = &entry.id;
        if lines.contains_key(id) {
            continue;
        }
        if reporters.contains_key(id) || owned.contains_key(id) || may_hold_keys(id) {
            lines.insert(id.clone(), (0, Line::from(entry)));
        }
    }
    let mut notes = Vec::new();
    for (id, (_, line)) in lines.iter_mut() {
        line.ranges = ranges_of(owned.remove(id).unwrap_or_default());
        line.open = Vec::new();
        // This flag marks a running replica whose primary the seed does not know. The roles are decided again here.
        line.orphaned = false;
        let own_entry = reporters.get(id).copied();
        if let Some(text) = line.invalid_host.take() {
            notes.push(format!("node {id} announces {text:?}, which is no address; correct its cluster-announce-ip"));
            line.host = line.host.take().or_else(|| own_entry?.host.clone());
            if line.host.is_none() {
                line.health = FlagHealth::Addressless;
            }
        }
        correct_role(line, own_entry, views);
    }
    flatten_replication(lines);
    // A running replica whose primary no node knows is imported as an empty primary. A repair can attach it later.
    for (id, (_, line)) in lines.iter_mut() {
        if reporters.contains_key(id) && line.role == LineRole::Unknown {
            line.role = LineRole::Master;
        }
    }
    notes.extend(keep_dead_primaries(lines, may_hold_keys, &reporters));
    let is_contested = !rivals.is_empty();
    (notes, is_contested)
}

/// Sets the role in `line` from the best evidence: what the node says about itself, then whether it owns slots, and
/// then what any peer says.
///
/// `own_entry` is the node's `myself` line, if it is a reporter. It is used only if `line` has a host, because the node
/// then counts as healthy and must have an address.
fn correct_role(line: &mut Line, own_entry: Option<&NodeEntry>, views: &[&View]) {
    if let Some(own_entry) = own_entry
        && line.host.is_some()
    {
        line.role = own_entry.role.clone();
        line.health = FlagHealth::Good;
    } else if !line.ranges.is_empty() {
        line.role = LineRole::Master;
    } else if line.role == LineRole::Unknown {
        // If the seed joined after this replica failed, the seed does not know the replica's primary. Take the role
        // from another node's view.
        let mut entries = views.iter().filter_map(|view| view.node(&line.id));
        if let Some(entry) = entries.find(|entry| entry.role != LineRole::Unknown) {
            line.role = entry.role.clone();
        }
    }
}

impl From<&NodeEntry> for Line {
    fn from(entry: &NodeEntry) -> Self {
        Self {
            id: entry.id.clone(),
            host: entry.host.clone(),
            invalid_host: entry.invalid_host.clone(),
            name: None,
            port: entry.port,
            myself: false,
            role: entry.role.clone(),
            health: entry.health,
            orphaned: false,
            ping_sent_ms: entry.ping_sent_ms,
            pong_received_ms: entry.pong_received_ms,
            config_epoch: entry.config_epoch,
            connected: entry.connected,
            ranges: Vec::new(),
            open: Vec::new(),
        }
    }
}

/// Decides which node owns each slot. If the views disagree, the node with the strongest `Evidence` wins, and then the
/// one with the highest config epoch.
///
/// Returns the slots of each node, and the *rivals*: the nodes that have lost a slot but may have keys in it. For
/// example, if A with epoch 7 and B with epoch 5 both claim slot 1, A is the owner and B is a rival.
fn resolve_owners<'a>(
    views: &[&'a View],
    reporters: &Reporters<'a>,
) -> (BTreeMap<&'a NodeId, Vec<Slot>>, BTreeSet<&'a NodeId>) {
    let claims = list_claims(views, reporters);
    let mut winners: Vec<Option<Claim<'a>>> = vec![None; SLOT_COUNT];
    let mut rivals = BTreeSet::new();
    // The strongest claims come first, so the first claim to a slot wins.
    for claim in claims.into_iter().rev() {
        for slot in claim.range.slots() {
            let winner = *winners[slot.index()].get_or_insert(claim);
            let is_equally_supported = claim.evidence == winner.evidence;
            // Redis gives the slot back to an unreachable node with a higher config epoch when that returns.
            let wins_on_return = claim.evidence == Evidence::Reported && claim.config_epoch > winner.config_epoch;
            if claim.node != winner.node && (is_equally_supported || wins_on_return) {
                rivals.insert(claim.node);
            }
        }
    }
    let mut slots: BTreeMap<&NodeId, Vec<Slot>> = BTreeMap::new();
    for (slot, winner) in Slot::all().zip(winners) {
        if let Some(winner) = winner {
            slots.entry(winner.node).or_default().push(slot);
        }
    }
    (slots, rivals)
}

fn list_claims<'a>(views: &[&'a View], reporters: &Reporters<'a>) -> BTreeSet<Claim<'a>> {
    let mut claims = BTreeSet::new();
    for entry in views.iter().flat_map(|view| &view.nodes).filter(|entry| !entry.ranges.is_empty()) {
        let evidence = match reporters.get(&entry.id) {
            _ if entry.myself => Evidence::Claimed,
            Some(me) if me.role == LineRole::Master => Evidence::Disowned,
            // The node itself says that it is no primary, so the slots that this peer lists for it are outdated.
            Some(_) => continue,
            None => Evidence::Reported,
        };
        for range in &entry.ranges {
            claims.insert(Claim { evidence, config_epoch: entry.config_epoch, node: &entry.id, range: *range });
        }
    }
    claims
}

/// Points each replica at the primary at the end of its replication chain. If the chain does not end at a primary, the
/// replica's role becomes unknown.
fn flatten_replication(lines: &mut Lines) {
    let roles: BTreeMap<NodeId, LineRole> =
        lines.iter().map(|(id, (_, line))| (id.clone(), line.role.clone())).collect();
    for (id, (_, line)) in lines.iter_mut().filter(|(_, (_, line))| matches!(line.role, LineRole::ReplicaOf(_))) {
        let chain = std::iter::successors(Some(id), |id| match roles.get(*id) {
            Some(LineRole::ReplicaOf(primary)) => Some(primary),
            _ => None,
        });
        // The limit ends the walk if replicas follow each other in a cycle.
        let primary = chain.take(roles.len()).find(|id| roles.get(*id) == Some(&LineRole::Master));
        line.role = primary.cloned().map_or(LineRole::Unknown, LineRole::ReplicaOf);
    }
}

/// Marks dead primaries that may hold keys as healthy, because only an operator may decide to give up their keys. The
/// import would otherwise skip a failed primary without slots, and reject one that has slots but no address.
///
/// Returns notes for the operator.
fn keep_dead_primaries(
    lines: &mut Lines,
    may_hold_keys: impl Fn(&NodeId) -> bool,
    reporters: &Reporters<'_>,
) -> Vec<String> {
    let running = lines.iter().filter(|(id, _)| reporters.contains_key(id));
    // The addresses in use. Each dead primary that is kept adds its own, so that no two nodes share one.
    let mut addresses: BTreeSet<_> = running.map(|(_, (_, line))| (line.host.clone(), line.port)).collect();
    let mut notes = Vec::new();
    for (id, (_, line)) in lines.iter_mut().filter(|(id, _)| !reporters.contains_key(id)) {
        if line.role != LineRole::Master {
            continue;
        }
        if line.ranges.is_empty() && !may_hold_keys(id) {
            continue;
        }
        if line.health == FlagHealth::Addressless || !addresses.insert((line.host.clone(), line.port)) {
            // The node has no address, or another node has taken it, so give it a placeholder host. A name under
            // `.invalid` never resolves (RFC 6761).
            let Ok(host) = Host::new(&format!("{id}.invalid")) else { continue };
            notes.push(format!("primary {id} has no address: recorded with a placeholder that ends in .invalid"));
            line.host = Some(host);
            // The port is a placeholder too.
            line.port = 1;
        }
        line.health = FlagHealth::Good;
    }
    notes
}

#[cfg(test)]
mod tests {
    use crate::{ImportedCluster, ParseError, adopt, adopt_running, view};
    use slotkeeper_core::domain::Slot;

    const HEALTHY: &str = include_str!("../../../tests/fixtures/redis/01-3m3r.nodes.txt");
    const FIRST: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";

    /// Imports the view of the first primary together with that of the second. The third is unreachable.
    fn import(seed: &str, second: &str) -> Result<ImportedCluster, ParseError> {
        let second = second.replace("myself,", "").replace("31001 master", "31001 myself,master");
        adopt_running(seed.as_bytes(), None, &[&view(second.as_bytes(), None).unwrap()], &[])
    }

    #[test]
    fn differences_that_leave_one_owner_are_accepted() {
        let expected = adopt(HEALTHY.as_bytes(), None).unwrap();
        let extra = |line: &str| format!("{HEALTHY}{} {line}\n", "a".repeat(40));
        let without = HEALTHY.lines().filter(|line| !line.starts_with("58f6a")).collect::<Vec<_>>().join("\n");
        let replica = format!("slave {FIRST}");
        for (seed, second) in [
            (HEALTHY, HEALTHY),
            (&extra(":0@0 master,noaddr - 0 0 0 disconnected"), HEALTHY),
            (&extra("127.0.0.1:1@2 handshake - 0 0 0 connected"), HEALTHY),
            (HEALTHY, &without),
            (HEALTHY, &HEALTHY.replace(&replica, "master -")),
            (&HEALTHY.replace(&replica, "slave,fail -"), HEALTHY),
            (HEALTHY, &HEALTHY.replace("0-5460", "1-5460")),
            (&HEALTHY.replace("5461-10922", "5470-10922"), HEALTHY),
            (&HEALTHY.replace("0-5460", "1-5460"), HEALTHY),
            (&HEALTHY.replace("31002 master", "31002 master,fail"), HEALTHY),
            (include_str!("../../../tests/fixtures/redis/02-midmigration-source.nodes.txt"), HEALTHY),
        ] {
            let imported = import(seed, second).unwrap();
            assert_eq!((&imported.table, &imported.shards), (&expected.table, &expected.shards), "{seed}\n{second}");
        }
        let holes = HEALTHY.replace("10923-16383", "10923-16000");
        assert_eq!(import(&holes, &holes).unwrap().notes, ["383 slots are unassigned: 16001-16383"]);
    }

    #[test]
    fn competing_claims_are_recorded_for_a_running_claimant() {
        // The second node replies and has a higher config epoch than the seed. The third node does not reply.
        for (range, neighbor) in [("5461-10922", 5461), ("10923-16383", 2)] {
            let second = HEALTHY.replace("0-5460", "2-5460").replace(range, &format!("0-1 {range}"));
            let imported = import(HEALTHY, &second).unwrap();
            assert!(imported.is_contested);
            assert_eq!(imported.table.owner(Slot::at(0)), imported.table.owner(Slot::at(neighbor)));
        }
    }

    #[test]
    fn dead_migration_target_stays_a_member() {
        let target = "a".repeat(40);
        let dead = format!("{HEALTHY}{target} 127.0.0.1:1@2 master,fail - 0 0 0 disconnected\n");
        assert_eq!(import(&dead, &dead).unwrap().shards.len(), 3);
        let open = dead.replace("0-5460", &format!("0-5460 [5->-{target}]"));
        assert_eq!(import(&open, &dead).unwrap().shards.len(), 4);
    }
}
