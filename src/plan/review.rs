//! What a reviewer should know before approving: the checks that come with a plan, wherever it is made.

mod copies;
mod statistics;

use std::collections::{BTreeMap, BTreeSet};

use super::facts::Facts;
use super::{Input, preflight};
use crate::domain::{
    ActionId, ActionKind, Check, CheckLevel, DriverKind, Goal, Limits, Node, NodeId, PlacedShard, PlanBody, Shard,
    ShardChange, ShardId, ShardState, SlotSet,
};

/// Most names listed in one sentence.
const NAMES_MAX: usize = 5;

/// Most ranges listed in one sentence.
const RANGES_MAX: usize = 4;

/// What the checks look at: the cluster as desired, and the plan's body.
#[derive(Clone, Copy, Debug)]
pub struct Looked<'a> {
    /// What was planned from.
    pub input: Input<'a>,
    /// The nodes of the shards; one that is not known yet is taken for a good one.
    pub nodes: &'a BTreeMap<&'a NodeId, &'a Node>,
    /// Ranges that are still on their way from an earlier rollout.
    pub moving: usize,
    /// Remarks on where the cluster was read from, a sentence each.
    pub notes: &'a [String],
    /// How the slots will move.
    pub driver: DriverKind,
    /// What the plan does.
    pub body: &'a PlanBody,
    /// For what.
    pub goal: Goal,
    /// How fast.
    pub limits: &'a Limits,
    /// Whether it undoes another plan.
    pub reverts: bool,
    /// What was seen of the nodes; none where nobody looked.
    pub facts: Option<&'a Facts>,
}

/// What one check found, without its code.
pub(super) struct Finding {
    pub name: &'static str,
    pub level: CheckLevel,
    pub text: String,
    pub needs_ack: bool,
}

impl Finding {
    pub fn ok(name: &'static str, text: impl Into<String>) -> Self {
        Self { name, level: CheckLevel::Ok, text: text.into(), needs_ack: false }
    }

    pub fn warn(name: &'static str, text: impl Into<String>) -> Self {
        Self { level: CheckLevel::Warn, ..Self::ok(name, text) }
    }

    pub fn ack(name: &'static str, text: impl Into<String>) -> Self {
        Self { needs_ack: true, ..Self::warn(name, text) }
    }

    pub fn fail(name: &'static str, text: impl Into<String>) -> Self {
        Self { level: CheckLevel::Fail, ..Self::ok(name, text) }
    }
}

/// Every check, the failing ones first, then warnings; numbered within their level.
#[must_use]
pub fn checks(looked: &Looked<'_>) -> Vec<Check> {
    let mut findings = vec![
        Some(minimal(looked)),
        placement(looked),
        unobserved(looked),
        Some(driver_able(looked)),
        data_loss(looked),
        emptied(looked),
        not_emptied(looked),
        statistics::without_figures(looked),
        statistics::left_out(looked),
        bare(looked),
        stale_cache(looked),
        unfenced(looked),
        unenforced(looked),
        Some(coverage(looked)),
        windows(looked),
        off_balance(looked),
        unreached(looked),
        copies::single_node(looked),
        copies::one_zone(looked),
        large(looked),
        open_slots(looked),
        repairs(looked),
        one_way(looked),
    ];
    if let Some(facts) = looked.facts {
        findings.extend(preflight::findings(looked.body, looked.input.shards, facts).into_iter().map(Some));
    }
    findings.extend(looked.notes.iter().map(|note| Some(Finding::warn("nodes", note.clone()))));
    findings.sort_by_key(|finding| finding.as_ref().map(|finding| std::cmp::Reverse(finding.level)));
    let mut numbers = [0_u32; 3];
    findings
        .into_iter()
        .flatten()
        .map(|finding| {
            let letter = ['C', 'W', 'F'][finding.level as usize];
            let number = &mut numbers[finding.level as usize];
            *number += 1;
            Check {
                code: format!("{letter}{number}"),
                name: finding.name.to_owned(),
                level: finding.level,
                text: finding.text,
                needs_ack: finding.needs_ack,
            }
        })
        .collect()
}

fn minimal(looked: &Looked<'_>) -> Finding {
    let (summary, reverts) = (&looked.body.summary, looked.reverts);
    if reverts {
        return Finding::ok("checked", format!("{} slots go back to where they were", summary.slots));
    }
    let (slots, bound) = (summary.slots, summary.lower_bound);
    let unreached = looked.body.figures.load.as_ref().filter(|load| load.unreached.is_some());
    if let Some(load) = unreached {
        // Beside hot slots nobody reaches it: there the bound is one on what is left to choose.
        let told = if load.hot.is_empty() {
            format!(
                "no plan that reaches the tolerance moves fewer than {bound}; this one does not reach it and moves {slots}"
            )
        } else {
            format!(
                "no plan with its hot slots at the same shards and the rest balanced as asked moves fewer than {bound}; \
                 this one moves {slots}"
            )
        };
        Finding::ok("checked", format!("the independent checker agrees: {told}"))
    } else if matches!(looked.goal, Goal::BalanceLoad { .. }) && slots != bound {
        Finding::ok(
            "checked",
            format!("the independent checker agrees; no plan moves fewer than {bound}, this one {slots}"),
        )
    } else if slots > bound {
        Finding::warn("not-minimal", format!("{slots} slots move where {bound} might do"))
    } else {
        Finding::ok(
            "checked",
            format!("the independent checker agrees: no plan for this goal moves fewer than {bound}"),
        )
    }
}

fn placement(looked: &Looked<'_>) -> Option<Finding> {
    let placement = looked.body.placement.as_ref()?;
    let (changes, failovers) = (placement.changes, placement.failovers);
    let text = format!(
        "the independent checker agrees: no placement of {} replicas changes fewer than {changes} nodes, and then \
         primaries cannot be spread as evenly with fewer than {failovers} failovers",
        placement.goal.replicas
    );
    Some(Finding::ok("placement", text))
}

/// Who is in sync only a driver that sees the nodes could tell.
fn unobserved(looked: &Looked<'_>) -> Option<Finding> {
    let promoted: Vec<&str> = looked
        .body
        .actions
        .iter()
        .filter_map(|action| if let ActionKind::Promote { to, .. } = &action.kind { Some(to.as_str()) } else { None })
        .collect();
    if promoted.is_empty() || looked.driver.capabilities().observes_nodes {
        return None;
    }
    let names = listed(promoted.iter().copied());
    Some(if looked.driver.capabilities().moves_data {
        Finding::warn("unobserved-sync", format!("nothing here sees whether {names} are in sync: make sure first"))
    } else {
        Finding::ok("promotion", format!("{names} start with what they have cached"))
    })
}

fn driver_able(looked: &Looked<'_>) -> Finding {
    let name = looked.driver.as_str();
    let refused = looked.body.actions.iter().find(|action| !looked.driver.can(&action.kind));
    match refused {
        None => Finding::ok("driver", format!("driver {name} can carry out every action")),
        Some(action) => Finding::fail("driver", format!("driver {name} cannot carry out action {}", action.id)),
    }
}

fn data_loss(looked: &Looked<'_>) -> Option<Finding> {
    let assigned = looked.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::AssignSlots { from: Some(from), .. } if looked.input.lost.contains(from) => {
            Some((from, action.kind.slots()))
        }
        _ => None,
    });
    let (from, slots): (BTreeSet<&ShardId>, Vec<usize>) = assigned.unzip();
    let (count, names) = (slots.iter().sum::<usize>(), listed(from.iter().map(|shard| shard.as_str())));
    match (!from.is_empty(), looked.driver.capabilities().moves_data) {
        (false, _) => None,
        (true, false) => {
            Some(Finding::warn("data-loss", format!("{count} slots of {names} start with an empty cache")))
        }
        (true, true) => Some(Finding::ack(
            "data-loss",
            format!(
                "the keys in {count} slots of {names} are lost: the slots are assigned without reading their source"
            ),
        )),
    }
}

/// Undoing takes slots back, not shards: what was added for the undone plan stays, with nothing to serve.
fn emptied(looked: &Looked<'_>) -> Option<Finding> {
    let changes = looked.body.shards.iter().filter(|_| looked.reverts);
    let emptied = changes.filter(|change| change.before > 0 && change.after == 0);
    let names: Vec<&str> = emptied.map(|change| change.id.as_str()).collect();
    (!names.is_empty()).then(|| {
        let text =
            format!("{} end without slots and stay, active: drain or remove them", listed(names.iter().copied()));
        Finding::ok("emptied", text)
    })
}

/// Pins hold, whatever is drained, and a budget of moves may end before a shard is empty.
fn not_emptied(looked: &Looked<'_>) -> Option<Finding> {
    let pins = |change: &ShardChange| change.bounds.pinned.iter().map(|range| range.count()).sum::<usize>();
    let drained = looked.body.shards.iter().filter(|c| c.state == ShardState::Draining && c.after > 0);
    let (held, left): (Vec<_>, Vec<_>) = drained.partition(|change| change.after as usize == pins(change));
    let names = |changes: Vec<&ShardChange>| listed(changes.iter().map(|change| change.id.as_str()));
    let held =
        (!held.is_empty()).then(|| format!("{}: drained, but for pinned slots; unpin them to empty it", names(held)));
    let slots: u32 = left.iter().map(|change| change.after).sum();
    let left = (!left.is_empty())
        .then(|| format!("{}: not empty yet; {slots} slots stay for another plan, and have to be served", names(left)));
    let told: Vec<String> = held.into_iter().chain(left).collect();
    (!told.is_empty()).then(|| Finding::warn("not-emptied", told.join("; ")))
}

/// Nodes that change shard copy everything anew; where all the replicas of a shard come anew there is none until then, unless
/// the last one that was there leaves in a later wave than the first new one comes in.
fn bare(looked: &Looked<'_>) -> Option<Finding> {
    let placement = looked.body.placement.as_ref().filter(|_| looked.driver.capabilities().moves_data)?;
    let now: BTreeMap<&ShardId, &Shard> = looked.input.shards.iter().map(|shard| (&shard.id, shard)).collect();
    let waves = looked.body.waves.iter().zip(0_usize..);
    let waves: BTreeMap<ActionId, usize> =
        waves.flat_map(|(ids, wave)| ids.iter().map(move |id| (*id, wave))).collect();
    let moves = looked.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::SetReplicaOf { node, shard } => Some((node, shard, *waves.get(&action.id)?)),
        _ => None,
    });
    let moves: Vec<(&NodeId, &ShardId, usize)> = moves.collect();
    let is_relieved = |shard: &Shard| {
        let comes = moves.iter().filter(|(_, to, _)| **to == shard.id).map(|(.., wave)| wave).min();
        let leaves =
            moves.iter().filter(|(node, ..)| shard.nodes().any(|had| had == *node)).map(|(.., wave)| wave).max();
        comes.is_some() && comes < leaves
    };
    let loses_all = |placed: &&PlacedShard| {
        let Some(shard) = now.get(&placed.shard).filter(|shard| !shard.replicas.is_empty()) else { return false };
        let stay = std::iter::once(&placed.primary)
            .chain(&placed.replicas)
            .filter(|node| shard.nodes().any(|had| had == *node));
        stay.count() < 2 && !is_relieved(shard)
    };
    let names: Vec<&str> = placement.shards.iter().filter(loses_all).map(|placed| placed.shard.as_str()).collect();
    (!names.is_empty()).then(|| {
        let text = format!(
            "{}: all replicas are exchanged, and none is in sync until they have copied their primary",
            listed(names.iter().copied())
        );
        Finding::warn("no-replica-meanwhile", text)
    })
}

fn stale_cache(looked: &Looked<'_>) -> Option<Finding> {
    if looked.driver.capabilities().moves_data {
        return None;
    }
    Some(if looked.reverts {
        Finding::ack("stale-cache", "slots go back to shards that may still cache values from before they left")
    } else {
        Finding::ok("stale-cache", "rolling back would revive what the sources still cache, and asks for it by name")
    })
}

/// Told by who asks the nodes: nobody else knows.
fn unfenced(looked: &Looked<'_>) -> Option<Finding> {
    looked.facts.filter(|facts| !facts.fenced).map(|_| {
        Finding::warn("unfenced", "a controller that was stopped can still send the nodes what it had in hand")
    })
}

/// A limit that nobody keeps must not look like one that is kept.
fn unenforced(looked: &Looked<'_>) -> Option<Finding> {
    let (driver, limits) = (looked.driver, looked.limits);
    // Movers begin whenever they like.
    let slots = limits.slots_per_second.filter(|_| driver.capabilities().external_movers);
    let bytes = limits.bytes_per_second.filter(|_| !driver.capabilities().counts_bytes);
    let slots = slots.map(|pace| format!("slots_per_second {pace}"));
    let unkept: Vec<String> = slots.into_iter().chain(bytes.map(|pace| format!("bytes_per_second {pace}"))).collect();
    let text = format!("driver {} does not keep to {}", driver.as_str(), unkept.join(", nor to "));
    (!unkept.is_empty()).then(|| Finding::warn("unenforced-limit", text))
}

/// A repair brings what nodes say back to what the table says, and moves keys where that takes it.
fn repairs(looked: &Looked<'_>) -> Option<Finding> {
    let repaired = looked.body.repaired_slots().len();
    let adopted = match looked.body.summary.assigned {
        0 => String::new(),
        slots => format!("; {slots} that the table gives to nobody are then those of the shards that have them"),
    };
    let text =
        format!("{repaired} slots are closed so that their owners by the table own them; their keys go there{adopted}");
    (repaired > 0).then(|| Finding::ok("repair", text))
}

/// What a rollback does not take back: said before somebody approves it.
fn one_way(looked: &Looked<'_>) -> Option<Finding> {
    if !looked.driver.capabilities().observes_nodes {
        return None;
    }
    let (mut assigned, mut repaired) = (0, 0);
    for action in &looked.body.actions {
        match &action.kind {
            ActionKind::AssignSlots { .. } => assigned += action.kind.slots(),
            ActionKind::RepairSlot { .. } => repaired += 1,
            _ => {}
        }
    }
    let parts = [(assigned, "assigned without a move"), (repaired, "repaired")];
    let told: Vec<String> =
        parts.iter().filter(|(slots, _)| *slots > 0).map(|(slots, how)| format!("{slots} slots are {how}")).collect();
    let text = format!("{}: a rollback does not undo that", told.join(", and "));
    (!told.is_empty()).then(|| Finding::warn("one-way", text))
}

fn windows(looked: &Looked<'_>) -> Option<Finding> {
    let texts: Vec<String> = looked.limits.windows.iter().map(ToString::to_string).collect();
    (!texts.is_empty()).then(|| Finding::ok("time-windows", format!("actions start {} UTC only", texts.join(", "))))
}

fn coverage(looked: &Looked<'_>) -> Finding {
    let mut left = looked.input.table.unassigned();
    looked.body.moved_slots().iter().chain(looked.body.repaired_slots().iter()).for_each(|slot| {
        left.remove(slot);
    });
    if left.is_empty() {
        return Finding::ok("coverage", "every slot has an owner afterwards");
    }
    let text = format!("{} slots have no owner, also after this plan: {}", left.len(), ranges(&left));
    Finding::warn("unassigned", text)
}

fn ranges(slots: &SlotSet) -> String {
    let ranges = slots.ranges();
    let first: Vec<String> = ranges.iter().take(RANGES_MAX).map(ToString::to_string).collect();
    let more = if ranges.len() > RANGES_MAX { ",…" } else { "" };
    format!("{}{more}", first.join(","))
}

fn open_slots(looked: &Looked<'_>) -> Option<Finding> {
    let at_nodes = looked.facts.is_some_and(|facts| facts.drift.iter().any(|drift| drift.kind == "open-slot"));
    match looked.moving {
        // The nodes' own are told by what was seen of them.
        0 if at_nodes => None,
        0 => Some(Finding::ok("open-slots", "no slot is open")),
        moving => Some(Finding::warn("open-slots", format!("{moving} ranges are still on their way"))),
    }
}

fn off_balance(looked: &Looked<'_>) -> Option<Finding> {
    let away = looked.body.summary.worst_after;
    let by_goal = matches!(looked.goal, Goal::Balance { .. } | Goal::BalanceLoad { .. });
    let meant = by_goal && !looked.reverts;
    (away.abs() > 1 && !meant)
        .then(|| Finding::warn("off-balance", format!("the farthest shard is then {away:+} slots from its share")))
}

fn unreached(looked: &Looked<'_>) -> Option<Finding> {
    let load = looked.body.figures.load.as_ref()?;
    load.unreached.as_ref().map(|why| Finding::warn("not-reached", why.clone()))
}

fn large(looked: &Looked<'_>) -> Option<Finding> {
    let slots = looked.body.summary.slots;
    (slots > 8192).then(|| Finding::warn("large-move", format!("{slots} of 16384 slots move: more than half")))
}

pub(super) fn listed<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let count = names.len();
    let shown = names.take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    if count > NAMES_MAX { format!("{shown} and {} more", count - NAMES_MAX) } else { shown }
}
