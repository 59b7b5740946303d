//! Where the nodes are not as the table has them, from one survey: pure. The table is never changed by it, but for a
//! primary that changed inside its shard, which [`failovers`] tells apart.
//!
//! What a node owns is what it says of itself; of a node that does not answer, what most of the masters say of it.

mod claims;
mod kind;
mod members;
mod open;
mod owners;
mod seen;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

pub use self::kind::{DriftKind, UNANSWERED};
pub(super) use self::members::{is_itself, members, not_given_up};
use self::seen::Seen;
use super::nodes::Survey;
use crate::domain::{Address, NodeId, ShardId, Slot, SlotSet, Topology};
use crate::nodes_text::{Health, Role};

/// One difference between nodes and table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drift {
    /// What kind.
    pub kind: DriftKind,
    /// The node it is about, where it is about one.
    pub node: Option<NodeId>,
    /// Its shard, or the shard that should own the slots.
    pub shard: Option<ShardId>,
    /// The slots it is about.
    pub slots: SlotSet,
    /// What is so, a sentence that names nodes by their addresses.
    pub what: String,
    /// What to do.
    pub advice: Cow<'static, str>,
}

/// What is known to be under way, or was settled before.
#[derive(Clone, Debug, Default)]
pub struct Settled {
    /// Slots of actions in flight, open by order, each with the shards between which it moves.
    pub busy: BTreeMap<Slot, BTreeSet<ShardId>>,
    /// Nodes that were removed.
    pub removed: BTreeSet<NodeId>,
    /// Nodes whose role an action in flight changes, or that got another one while they were asked.
    pub roles: BTreeSet<NodeId>,
}

impl Settled {
    /// Whether it is by order, or was when the nodes were asked.
    fn promotes(&self, failover: &Failover) -> bool {
        [&failover.from, &failover.to].into_iter().all(|node| self.roles.contains(node))
    }
}

/// A primary that changed inside its shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failover {
    /// The shard.
    pub shard: ShardId,
    /// The primary by the table.
    pub from: NodeId,
    /// The primary by the nodes.
    pub to: NodeId,
}

/// Tells of a node whether it runs, whatever the table says: it answers as itself, lets nobody in or reads its data, or another
/// master has it connected.
pub fn runs<'a>(topology: &'a Topology, survey: &'a Survey) -> impl Fn(&NodeId) -> bool + 'a {
    let seen = Seen::new(topology, survey);
    move |node| {
        survey.answer(node).is_some_and(|answer| is_itself(node, answer))
            || survey.nodes.get(node).is_some_and(|node| node.denies || node.loading)
            || !seen.heard_by(node).is_empty()
    }
}

/// Every difference, the most urgent first.
#[must_use]
pub fn drift(topology: &Topology, survey: &Survey, settled: &Settled) -> Vec<Drift> {
    let seen = Seen::new(topology, survey);
    let mut found = owners::claims(&seen, settled);
    found.extend(owners::strangers(&seen, settled));
    found.extend(open::at_masters(&seen, settled));
    found.extend(open::at_replicas(&seen, settled));
    found.extend(silence(&seen));
    found.extend(roles(&seen, settled));
    found.extend(membership(&seen, settled));
    found.extend(owners::disagreement(&seen, settled));
    found.extend(down(&seen, &found));
    for drift in &mut found {
        if let Some(node) = drift.node.as_ref().filter(|_| drift.advice.contains(kind::NODE)) {
            drift.advice = drift.advice.replace(kind::NODE, &seen.name(node)).into();
        }
    }
    // Before anything else slots that nobody serves for want of their primary.
    let is_served = |drift: &Drift| drift.slots.is_empty() || !is_about_absence(drift.kind);
    found.sort_by(|a, b| (is_served(a), a.kind, &a.shard, &a.node).cmp(&(is_served(b), b.kind, &b.shard, &b.node)));
    found
}

/// The primaries that changed inside their shards by themselves: the new one says so, and so do most of the masters.
#[must_use]
pub fn failovers(topology: &Topology, survey: &Survey, settled: &Settled) -> Vec<Failover> {
    let seen = Seen::new(topology, survey);
    let found = topology.shards.iter().filter_map(|shard| seen.failover(shard));
    found.filter(|failover| !settled.promotes(failover)).collect()
}

/// What to do where a node that is not in the table owns slots: a repair would have it delete their keys.
pub(super) const RESHARD_STRANGER: &str = "redis-cli --cluster fix HOST:PORT where a slot is open, then redis-cli --cluster reshard HOST:PORT to bring its slots with their keys to their owners by the table; or, with no slot open, cluster import --replace --seed HOST:PORT, to go on with the cluster as it is";

/// What to do where such a node is down: after a repair it would delete them when it starts.
pub(super) const START_STRANGER: &str = "start that node, which may have all keys of its slots; where it is gone for good, redis-cli --cluster fix HOST:PORT --cluster-fix-with-unreachable-masters, which gives what it had to others; in both cases then cluster import --replace --seed HOST:PORT, to go on with the cluster as it is";

/// The slots that a repair would bring to their owners by the table, with the primaries' shards: open ones, those that
/// nobody or more than one owns, those that a node of another shard claims, and those of which a master has not heard.
/// What the table gives to nobody stays with the node that has it. Not those of a node that is not in the table, nor those
/// of a shard that is given up or copies another one: nothing can be brought there.
#[must_use]
pub fn repairs(topology: &Topology, survey: &Survey, settled: &Settled) -> BTreeMap<Slot, ShardId> {
    use DriftKind::{Disagreement, ForeignClaim, OpenSlot, TwoOwners, Uncovered};
    let kinds = [Uncovered, TwoOwners, ForeignClaim, OpenSlot, Disagreement];
    let found = drift(topology, survey, settled);
    let seen = Seen::new(topology, survey);
    let strange = seen.out_of_reach();
    let shards = topology.shards.iter().map(|shard| &shard.id);
    let takers: BTreeSet<&ShardId> =
        shards.filter(|shard| !seen.is_given_up(shard) && seen.gone_over(shard).is_none()).collect();
    let mut homes = BTreeMap::new();
    for drift in found.iter().filter(|drift| kinds.contains(&drift.kind)) {
        for slot in drift.slots.iter().filter(|slot| !strange.contains(*slot)) {
            let home = topology.table.owner(slot).or_else(|| seen.keeper(slot, drift.node.as_ref()));
            homes.extend(home.filter(|home| takers.contains(home)).map(|home| (slot, home.clone())));
        }
    }
    homes
}

/// What to do about slots, some of which may be those of a node that is not in the table.
fn advised_for(seen: &Seen<'_>, strange: &SlotSet, slots: &SlotSet, otherwise: &'static str) -> &'static str {
    let Some(slot) = slots.iter().find(|slot| strange.contains(*slot)) else { return otherwise };
    let is_down = seen.claims.of(slot).iter().any(|node| seen.is_stranger_down(node));
    if is_down { START_STRANGER } else { RESHARD_STRANGER }
}

/// Whether a node is not there as itself.
const fn is_about_absence(kind: DriftKind) -> bool {
    matches!(kind, DriftKind::Unreachable | DriftKind::OtherNode)
}

fn finding(kind: DriftKind, what: String) -> Drift {
    Drift { kind, node: None, shard: None, slots: SlotSet::new(), what, advice: kind.advice().into() }
}

/// How slots that somebody gave away are given back, where no keys went with them: to be run by hand.
#[must_use]
pub fn give_back(slot: Slot, more: bool, at: &impl Display, owner: &NodeId) -> String {
    let each = if more { " (the same for each of them)" } else { "" };
    format!("redis-cli --cluster call {at} CLUSTER SETSLOT {slot} NODE {owner} --cluster-only-masters{each}")
}

/// Nodes that do not answer, or that others answer for.
fn silence(seen: &Seen<'_>) -> Vec<Drift> {
    let about = |node: &NodeId, kind, what| Drift {
        node: Some(node.clone()),
        shard: seen.shard_of(node).cloned(),
        ..finding(kind, what)
    };
    let mut found = Vec::new();
    for (id, node) in &seen.survey.nodes {
        let (kind, what) = match node.answer.as_ref().map(|answer| answer.view.myself()) {
            Ok(Some(_)) if seen.view(id).is_some() => continue,
            Ok(Some(me)) if me.id == *id => {
                (DriftKind::OtherNode, format!("{} does not know this cluster", node.address))
            }
            Ok(Some(me)) => (DriftKind::OtherNode, format!("{} answers as {}, not as {id}", node.address, me.id)),
            Ok(None) => (DriftKind::OtherNode, format!("{} does not say which node it is", node.address)),
            Err(why) => (DriftKind::Unreachable, format!("{}: {why}", node.address)),
        };
        if seen.is_lost(id) {
            // Whoever has its address by now: it is gone.
            if seen.owns(id) {
                let what = format!("{what}; it is given up, and its slots are still its");
                let (slots, advice) = (seen.unserved(id), kind::ANEW.into());
                found.push(Drift { slots, advice, ..about(id, DriftKind::Unreachable, what) });
            }
            continue;
        }
        if seen.is_astray(id) && !seen.owns(id) {
            found.push(Drift { advice: kind::ASTRAY.into(), ..about(id, DriftKind::MissingNode, what) });
            continue;
        }
        let (mut drift, by) = (about(id, kind, what), seen.heard_by(id));
        let is_reset = seen.survey.answer(id).is_some_and(|answer| is_itself(id, answer));
        if is_reset || by.is_empty() && !node.denies {
            drift.slots = seen.unserved(id);
            drift.what += &outage(seen, id, drift.slots.len());
        }
        if is_reset {
            drift.advice = kind::RESET.into();
        } else if let Some(Address { host, port }) = by.first().and_then(|by| seen.moved(id, by)) {
            let set = format!("node set {} --host {host} --port {port}, where it has moved", kind::NODE);
            let by = seen.names(&by);
            drift.advice =
                format!("it runs, {by} has it connected elsewhere: {set}; else let this controller in").into();
        } else if node.answer.as_ref().is_err_and(|why| why.contains(UNANSWERED)) {
            drift.advice = kind::HANGS.into();
        } else if kind == DriftKind::Unreachable && !by.is_empty() {
            let (by, look) = (seen.names(&by), "see its password, its users and the network");
            drift.advice = format!("it runs, {by} has it connected: let this controller in ({look})").into();
        } else if kind == DriftKind::Unreachable && node.loading {
            drift.advice = "it runs: wait until it has read its data".into();
        } else if kind == DriftKind::Unreachable && node.denies {
            drift.advice = "it runs: let this controller in (see its password and its users)".into();
        }
        found.push(drift);
    }
    found
}

/// What it means that a primary is not there whose slots are still its; empty of any other node.
fn outage(seen: &Seen<'_>, node: &NodeId, slots: usize) -> String {
    let home = seen.topology.shards.iter().find(|shard| shard.primary.id == *node && slots > 0);
    home.map_or_else(String::new, |home| {
        let answers = home.replicas.iter().any(|replica| seen.view(&replica.id).is_some());
        let copies = if answers { "" } else { ", and no replica answers" };
        let others = if seen.masters().any(|(other, _)| seen.serves(other) == Some(false)) {
            "; other primaries answer CLUSTERDOWN for it"
        } else {
            ""
        };
        format!("; primary of shard {}: its {slots} slots are served by nobody who answers{copies}{others}", home.id)
    })
}

/// Primaries and replicas against the table, but for those that are on their way by order.
fn roles(seen: &Seen<'_>, settled: &Settled) -> Vec<Drift> {
    let mut found = Vec::new();
    for shard in &seen.topology.shards {
        let failover = seen.failover(shard);
        if let Some(Failover { from, to, .. }) = failover.as_ref().filter(|failover| !settled.promotes(failover)) {
            let what = format!("{} is primary of shard {}, not {}", seen.name(to), shard.id, seen.name(from));
            let (node, shard) = (Some(to.clone()), Some(shard.id.clone()));
            found.push(Drift { node, shard, ..finding(DriftKind::Failover, what) });
        }
        let nodes = std::iter::once(&shard.primary).chain(&shard.replicas);
        for node in nodes.filter(|node| !settled.roles.contains(&node.id)) {
            let Some(role) = seen.role(&node.id) else { continue };
            let is_primary = failover.as_ref().map_or(node.id == shard.primary.id, |failover| failover.to == node.id);
            let name = seen.name(&node.id);
            let what = match role {
                Role::ReplicaOf(master) if seen.shard_of(master) != Some(&shard.id) => {
                    format!("{name} of shard {} copies {}", shard.id, seen.name(master))
                }
                Role::ReplicaOf(_) if is_primary && failover.is_none() => {
                    format!("{name} is primary of shard {} by the table, and copies another node of it", shard.id)
                }
                Role::Master if !is_primary => {
                    format!("{name} copies shard {} by the table, and says that it is a master", shard.id)
                }
                _ => continue,
            };
            let (id, home) = (Some(node.id.clone()), Some(shard.id.clone()));
            let mut drift = Drift { node: id, shard: home, ..finding(DriftKind::ReplicaElsewhere, what) };
            if let Role::ReplicaOf(master) = role
                && seen.is_gone_with_slots(master)
            {
                drift.advice = kind::LAST_COPY.into();
            // Its shard has no other node to copy, and no slot that anybody would miss.
            } else if shard.replicas.is_empty() && seen.topology.table.count_of(&shard.id) == 0 {
                drift.advice = "it was emptied and copies another shard by itself: node remove ADDRESS".into();
            }
            found.push(drift);
        }
    }
    found
}

/// Who is a member for the nodes, against the table.
fn membership(seen: &Seen<'_>, settled: &Settled) -> Vec<Drift> {
    let mut unknown: BTreeMap<&NodeId, (Option<String>, bool, Vec<&NodeId>)> = BTreeMap::new();
    let mut missing: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (at, view) in &seen.views {
        // Both ascend.
        let (mut lines, mut members) = (view.nodes.iter().peekable(), seen.members.keys().peekable());
        loop {
            let order = match (lines.peek(), members.peek()) {
                (Some(line), Some(member)) => line.id.cmp(member),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => break,
            };
            let line = lines.next_if(|_| order != Ordering::Greater);
            let member = members.next_if(|_| order != Ordering::Less);
            match (line, member) {
                (Some(node), None) => {
                    let address = node.host.as_ref().map(|host| format!("{host}:{}", node.port));
                    let handshake = node.role == Role::Handshake;
                    unknown.entry(&node.id).or_insert((address, handshake, Vec::new())).2.push(at);
                }
                (None, Some(node)) if !seen.is_lost(node) && !seen.is_astray(node) => {
                    missing.entry(node).or_default().push(at);
                }
                _ => {}
            }
        }
    }
    let tell = |(node, (known_at, handshake, by)): (&NodeId, (Option<String>, bool, Vec<&NodeId>))| {
        let (by, address) = (seen.names(&by), known_at.as_deref().unwrap_or("no address"));
        let is_down = seen.is_stranger_down(node);
        let down = if is_down { "; it is down, and slots are its" } else { "" };
        let what = match (handshake, settled.removed.contains(node)) {
            (true, _) => format!("a node at {address} is in handshake, known to {by}"),
            (false, true) => format!("node {node} at {address} was removed and is known to {by}{down}"),
            (false, false) => format!("node {node} at {address} is not in the table, and known to {by}{down}"),
        };
        // Forgotten, it would take its slots and their keys with it.
        let advice = match (seen.claims.has(node), &known_at) {
            (true, _) if is_down => START_STRANGER.into(),
            (true, _) => RESHARD_STRANGER.into(),
            (false, Some(address)) => format!("node add {address}, or {}", DriftKind::UnknownNode.advice()).into(),
            (false, None) => DriftKind::UnknownNode.advice().into(),
        };
        Drift { node: Some(node.clone()), advice, ..finding(DriftKind::UnknownNode, what) }
    };
    let mut found: Vec<Drift> = unknown.into_iter().map(tell).collect();
    found.extend(missing.into_iter().map(|(node, by)| {
        let what = format!("{} does not know {}", seen.names(&by), seen.name(node));
        let shard = seen.shard_of(node).cloned();
        Drift { node: Some(node.clone()), shard, ..finding(DriftKind::MissingNode, what) }
    }));
    found
}

/// Nodes that answer and are taken for failed by masters, and masters that serve nobody, where nothing that was found explains it.
fn down(seen: &Seen<'_>, found: &[Drift]) -> Vec<Drift> {
    let is_primary = |node: &NodeId| seen.topology.shards.iter().any(|shard| shard.primary.id == *node);
    let explains = |drift: &Drift| match drift.kind {
        DriftKind::Uncovered | DriftKind::TwoOwners => true,
        kind => is_about_absence(kind) && drift.node.as_ref().is_some_and(is_primary),
    };
    let mut failed: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (at, view) in seen.masters() {
        for node in view.nodes.iter().filter(|node| node.health == Health::Failed).map(|node| &node.id) {
            if seen.view(node).is_some() && !seen.is_lost(node) {
                failed.entry(node).or_default().push(at);
            }
        }
    }
    let mut told: Vec<Drift> = Vec::new();
    for (node, by) in failed {
        let what = format!("{} answers, and {} has it marked fail", seen.name(node), seen.names(&by));
        let (node, shard) = (Some(node.clone()), seen.shard_of(node).cloned());
        told.push(Drift { node, shard, ..finding(DriftKind::MarkedFailed, what) });
    }
    // Who takes one that is dead for the owner of slots is down for want of it, and a repair ends both.
    let errs = |node: &NodeId| {
        found.iter().any(|drift| drift.kind == DriftKind::Disagreement && drift.node.as_ref() == Some(node))
    };
    let down = seen.masters().map(|(node, _)| node).filter(|node| seen.serves(node) == Some(false) && !errs(node));
    let down: Vec<&NodeId> = down.collect();
    if !down.is_empty() && !found.iter().any(explains) {
        let what = format!("{} calls the cluster down: clients are answered CLUSTERDOWN there", seen.names(&down));
        let is_nobodys = |slot: &Slot| seen.claims.of(*slot).is_empty() && seen.topology.table.owner(*slot).is_none();
        let slots: SlotSet = Slot::all().filter(is_nobodys).collect();
        told.push(if slots.is_empty() {
            finding(DriftKind::ClusterDown, what)
        } else {
            let what = format!("{what}; {} have no owner, by the table neither", named(&slots));
            Drift { slots, advice: "plan create, which gives them one".into(), ..finding(DriftKind::ClusterDown, what) }
        });
    }
    told
}

/// `slot 5`, `7 slots (5-9,11,13)`.
fn named(slots: &SlotSet) -> String {
    const RANGES_MAX: usize = 4;
    let ranges = slots.ranges();
    let shown: Vec<String> = ranges.iter().take(RANGES_MAX).map(ToString::to_string).collect();
    let more = if ranges.len() > RANGES_MAX { ",…" } else { "" };
    match slots.len() {
        1 => format!("slot {}", shown.join("")),
        count => format!("{count} slots ({}{more})", shown.join(",")),
    }
}

#[cfg(test)]
mod tests;
