//! Preflight checks: what the nodes themselves say against a plan, or ask for attention before it.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{DriftFact, Facts, NodeFacts};
use super::migration;
use super::review::{Finding, listed};
use crate::domain::{
    ASSUMED_NODE_TIMEOUT_MS, ActionKind, CheckLevel, MIGRATE_BYTES_PER_MS, NodeId, PlanBody, ServerVersion, Shard,
    ShardId, Slot, max_safe_key_bytes,
};

/// A replica that is farther behind would lose that much in a failover.
const LAG_MAX_BYTES: u64 = 16 << 20;
/// `MIGRATE` blocks a server; with a shorter timeout the others soon take it for dead.
const NODE_TIMEOUT_MIN_MS: u64 = 2_000;
/// The oldest servers whose `MIGRATE` moves many keys at once.
const VERSION_MIN: (u32, u32) = (4, 0);
/// Most findings of one kind that are told one by one.
const SENTENCES_MAX: usize = 3;

/// Why a plan may not start, by what the nodes say now: a sentence each.
#[must_use]
pub fn obstacles(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<String> {
    let failing = findings(body, shards, facts).into_iter().filter(|finding| finding.level == CheckLevel::Fail);
    failing.map(|finding| format!("{}: {}", finding.name, finding.text)).collect()
}

/// What the nodes say now that has to be acknowledged, and was not: a sentence each.
#[must_use]
pub fn unacknowledged(body: &PlanBody, shards: &[Shard], facts: &Facts, acks: &BTreeSet<String>) -> Vec<String> {
    let asked = findings(body, shards, facts).into_iter().filter(|finding| finding.needs_ack);
    let advice = "plan refresh, then approve it with --ack";
    let left = asked.filter(|finding| !acks.contains(finding.name));
    left.map(|Finding { name, text, .. }| format!("{name}: {text}: {advice} {name}")).collect()
}

/// What each check finds.
pub(super) fn findings(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let ends = Ends::of(body, shards, facts);
    let mut found =
        vec![reachable(shards, facts), agreement(body, shards, facts), durability(&ends), permissions(&ends)];
    found.extend(alive(body, shards, facts));
    found.extend(left_behind(body, facts));
    found.extend(out_of_step(body, shards, facts));
    found.extend(versions(&ends));
    found.extend(migration::findings(body, facts));
    found.extend(replica_lag(&ends, facts));
    found.extend(big_keys(&ends, body, facts));
    found.extend(memory(&ends, body, facts));
    found.extend(replica_migration(&ends, body, facts));
    found.extend(node_timeout(&ends));
    found.extend(unsampled(facts));
    found.extend(abort(body));
    found
}

/// What an abort would do: said before it is needed.
fn abort(body: &PlanBody) -> Option<Finding> {
    let moves = body.actions.iter().any(|action| matches!(action.kind, ActionKind::MoveSlots { .. }));
    let text = "an abort finishes the slots in flight that can go on; one that cannot is taken back, and keys that had left it are \
                missed until they are home";
    moves.then(|| Finding::ok("abort", text))
}

/// The primaries that slots leave and enter, and whose slots are repaired; only those that were heard of.
struct Ends<'a> {
    sources: BTreeMap<&'a ShardId, &'a NodeFacts>,
    targets: BTreeMap<&'a ShardId, &'a NodeFacts>,
    shards: BTreeMap<&'a ShardId, &'a Shard>,
}

impl<'a> Ends<'a> {
    fn of(body: &'a PlanBody, shards: &'a [Shard], facts: &'a Facts) -> Self {
        let shards: BTreeMap<&ShardId, &Shard> = shards.iter().map(|shard| (&shard.id, shard)).collect();
        let primary = |id: &ShardId| {
            let node = facts.nodes.get(&shards.get(id)?.primary)?;
            node.silent.is_none().then_some(node)
        };
        let (mut sources, mut targets) = (BTreeMap::new(), BTreeMap::new());
        for action in &body.actions {
            let (from, to) = match &action.kind {
                ActionKind::MoveSlots { from, to, .. } => (Some(from), Some(to)),
                ActionKind::AssignSlots { to, .. } => (None, Some(to)),
                ActionKind::RepairSlot { owner, .. } => (None, Some(owner)),
                ActionKind::Promote { shard, .. } | ActionKind::SetReplicaOf { shard, .. } => (None, Some(shard)),
            };
            sources.extend(from.and_then(|from| Some((from, primary(from)?))));
            targets.extend(to.and_then(|to| Some((to, primary(to)?))));
        }
        Self { sources, targets, shards }
    }

    /// Either end, each once.
    fn all(&self) -> BTreeMap<&'a ShardId, &'a NodeFacts> {
        self.sources.iter().chain(&self.targets).map(|(id, node)| (*id, *node)).collect()
    }
}

/// A primary that does not answer cannot agree to anything.
fn reachable(shards: &[Shard], facts: &Facts) -> Finding {
    let silent = |node: &crate::domain::NodeId| {
        let node = facts.nodes.get(node).filter(|node| !node.lost)?;
        node.silent.as_ref().map(|why| format!("{} ({why})", node.address))
    };
    let primaries: Vec<String> = shards.iter().filter_map(|shard| silent(&shard.primary)).collect();
    let replicas: Vec<String> = shards.iter().flat_map(|shard| &shard.replicas).filter_map(silent).collect();
    let names = |nodes: &[String]| listed(nodes.iter().map(String::as_str));
    match (primaries.as_slice(), replicas.as_slice()) {
        ([], []) => Finding::ok("reachable", "every node answers"),
        ([], _) => Finding::warn("reachable", format!("replicas do not answer: {}", names(&replicas))),
        _ => {
            let advice = "see cluster check; once they answer, plan refresh, or start it again where it is approved";
            Finding::fail("reachable", format!("primaries do not answer: {}: {advice}", names(&primaries)))
        }
    }
}

/// What was given up as lost and runs: its keys would be gone, and nothing but a word of a person has lost them.
fn alive(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let given_up = body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::AssignSlots { from: Some(from), .. } => Some(from),
        _ => None,
    });
    let given_up: BTreeSet<&ShardId> = given_up.collect();
    let nodes = shards.iter().filter(|shard| given_up.contains(&shard.id)).flat_map(Shard::nodes);
    let replaced = promotions(body).map(|(from, _)| from);
    let alive = nodes.chain(replaced).filter_map(|node| facts.nodes.get(node)).filter(|node| node.alive);
    let names: BTreeSet<&str> = alive.map(|node| node.address.as_str()).collect();
    (!names.is_empty()).then(|| {
        let text = format!(
            "{} is drained as lost, and runs: its keys would be gone; node undrain it, then drain it without --lost; where another server has its address by now, node set it to an address that nobody has",
            listed(names.iter().copied())
        );
        Finding::fail("lost-node-runs", text)
    })
}

/// Primaries that give way, and the replicas that take over.
fn promotions(body: &PlanBody) -> impl Iterator<Item = (&NodeId, &NodeId)> {
    body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Promote { from, to, .. } => Some((from, to)),
        _ => None,
    })
}

/// Replicas that take over from what is lost, which had gone on without them: what was written meanwhile goes with it.
fn left_behind(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let told = promotions(body).filter_map(|(from, to)| {
        let (from, to) = (facts.nodes.get(from).filter(|node| node.lost)?, facts.nodes.get(to)?);
        let missed_s = to.missed_s?;
        let since = match missed_s {
            u64::MAX => "nobody knows how old its copy is".to_owned(),
            seconds => format!("its copy ends {seconds} s before that one did"),
        };
        let text = format!(
            "{} takes over from {}, and {since}: start {} again if its data is there",
            to.address, from.address, from.address
        );
        Some((std::cmp::Reverse(missed_s), text))
    });
    let mut told: Vec<_> = told.collect();
    told.sort_by_key(|(most_first, _)| *most_first);
    let told: Vec<String> = told.into_iter().map(|(_, text)| text).collect();
    (!told.is_empty()).then(|| Finding::ack("stale-replica", first_of(&told)))
}

/// The first few sentences, and how many more there are.
fn first_of(told: &[String]) -> String {
    let more = told.len().saturating_sub(SENTENCES_MAX);
    let more = if more > 0 { format!("; and {more} more") } else { String::new() };
    told[..told.len().min(SENTENCES_MAX)].join("; ") + &more
}

/// Replicas that are to take over and cannot: they do not answer, or have no link to a primary that is still there.
fn out_of_step(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let told = promotions(body).filter_map(|(from, to)| {
        // One that the plan brings from another shard first has no link yet.
        shards.iter().find(|shard| shard.primary == *from && shard.replicas.contains(to))?;
        let (from, to) = (facts.nodes.get(from)?, facts.nodes.get(to)?);
        let why = match &to.silent {
            Some(why) => format!("does not answer ({why})"),
            // A primary that does not answer is told of by itself.
            // What it is a master of is nothing of that shard.
            None if to.link_up.is_none() => "copies nobody".to_owned(),
            None if !from.lost && from.silent.is_none() && to.link_up != Some(true) => "has no link to it".to_owned(),
            None => return None,
        };
        Some(format!("{} is to take over from {}, and {why}", to.address, from.address))
    });
    let told: Vec<String> = told.collect();
    (!told.is_empty()).then(|| {
        let advice = "wait where it is new (it copies everything first), else bring it back in step; then plan refresh; or drain it as well (--lost where the primary is), and the slots go to other shards";
        Finding::fail("replica-out-of-step", format!("{}: {advice}", first_of(&told)))
    })
}

/// The primaries that get slots, and those that are to become some.
fn receivers<'a>(body: &'a PlanBody, shards: &'a [Shard]) -> BTreeSet<&'a NodeId> {
    let targets: BTreeSet<&ShardId> = body.actions.iter().filter_map(|action| action.kind.target()).collect();
    let homes = shards.iter().filter(|shard| targets.contains(&shard.id)).map(|shard| &shard.primary);
    homes.chain(promotions(body).map(|(_, to)| to)).collect()
}

/// What is not as the table has it stands against every plan but the one that repairs it.
fn agreement(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Finding {
    let repaired: BTreeSet<Slot> = body.repaired_slots().iter().collect();
    let assigned = body.actions.iter().filter(|action| matches!(action.kind, ActionKind::AssignSlots { .. }));
    let assigned = assigned.flat_map(|action| action.kind.ranges()).flat_map(|range| range.slots()).collect();
    let receivers = receivers(body, shards);
    let stands = |fact: &&DriftFact| {
        let mended = match fact.kind.as_str() {
            // For want of owners, which a plan gives that repairs nothing.
            "cluster-down" => !repaired.is_empty() || fact.slots.is_subset(&assigned),
            "uncovered" => fact.slots.is_subset(&repaired) || fact.slots.is_subset(&assigned),
            "other-node" => false,
            _ => fact.slots.is_subset(&repaired),
        };
        match fact.kind.as_str() {
            "unreachable" | "unknown-node" | "replica-elsewhere" => false,
            // No client would be sent there, or those of a slot in a circle.
            "missing-node" | "open-at-replica" => fact.node.as_ref().is_some_and(|node| receivers.contains(node)),
            _ => fact.slots.is_empty() || !mended,
        }
    };
    let found: Vec<&DriftFact> = facts.drift.iter().filter(stands).collect();
    if found.is_empty() {
        return Finding::ok(
            "nodes-agree",
            "the nodes agree with the table, and no slot is open that the plan leaves open",
        );
    }
    let told: Vec<String> = found.iter().map(|fact| fact.what.clone()).collect();
    let more = if told.len() > SENTENCES_MAX { ": see cluster check" } else { "" };
    let name = if found.iter().all(|fact| fact.kind == "open-slot") { "open-slots" } else { "nodes-disagree" };
    Finding::fail(name, first_of(&told) + more)
}

fn durability(ends: &Ends<'_>) -> Finding {
    let ends = ends.all();
    let lossy = |node: &&NodeFacts| node.lossy.as_ref().map(|how| format!("{} ({how})", node.address));
    let names: Vec<String> = ends.values().filter_map(lossy).collect();
    if names.is_empty() {
        return Finding::ok("durability", "what a node acknowledges survives its crash: appendfsync always");
    }
    let text = format!("lossy on crash: {}", listed(names.iter().map(String::as_str)));
    Finding::warn("durability", text)
}

fn permissions(ends: &Ends<'_>) -> Finding {
    let ends = ends.all();
    let denied = ends.values().filter(|node| !node.denied.is_empty());
    let names: Vec<String> = denied
        .map(|node| {
            let user = node.user.as_deref().unwrap_or("the user");
            format!("{}: {user} may not {}", node.address, node.denied.join(", "))
        })
        .collect();
    match names.first() {
        None if ends.values().any(|node| node.acl_hidden) => {
            let text = "could not be checked: the controller's user needs +acl|whoami +acl|dryrun for it";
            Finding::warn("acl-permissions", text)
        }
        None => Finding::ok("acl-permissions", "the controller's user may give every command of a move"),
        Some(_) => Finding::fail("acl-permissions", listed(names.iter().map(String::as_str))),
    }
}

fn number(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// Servers that are known to refuse each other's keys.
fn unreadable(ends: &Ends<'_>) -> Option<String> {
    let rdb = |node: &NodeFacts| ServerVersion::parse(&node.server, &node.version)?.rdb_version();
    let pairs = ends.sources.values().flat_map(|source| ends.targets.values().map(move |target| (source, target)));
    let refuses = |(source, target): &(&&NodeFacts, &&NodeFacts)| {
        rdb(source).zip(rdb(target)).is_some_and(|(from, to)| !to.can_read(from))
    };
    let (source, target) = pairs.into_iter().find(refuses)?;
    Some(format!(
        "{} ({} {}) refuses the keys that {} ({} {}) sends: upgrade it, or take another server",
        target.address, target.server, target.version, source.address, source.server, source.version
    ))
}

/// A server reads what an older one wrote, not the other way round.
fn versions(ends: &Ends<'_>) -> Option<Finding> {
    let all = ends.all();
    let too_old = |node: &&&NodeFacts| number(&node.version).is_none_or(|version| version < VERSION_MIN);
    let old: Vec<String> = all.values().filter(too_old).map(|n| format!("{} ({})", n.address, n.version)).collect();
    if !old.is_empty() {
        let names = listed(old.iter().map(String::as_str));
        let text = format!("servers before {}.{}: {names}", VERSION_MIN.0, VERSION_MIN.1);
        return Some(Finding::fail("versions", text));
    }
    if let Some(refused) = unreadable(ends) {
        return Some(Finding::fail("versions", refused));
    }
    let newest = ends.sources.values().max_by_key(|node| number(&node.version))?;
    let oldest = ends.targets.values().min_by_key(|node| number(&node.version))?;
    if number(&newest.version) > number(&oldest.version) {
        let text = format!(
            "{} runs {} and {} runs {}: an older server may not read what a newer one sends",
            newest.address, newest.version, oldest.address, oldest.version
        );
        return Some(Finding::warn("versions", text));
    }
    Some(Finding::ok("versions", format!("every server that takes slots is as new as {}", newest.version)))
}

fn replica_lag(ends: &Ends<'_>, facts: &Facts) -> Option<Finding> {
    let mut behind = Vec::new();
    for (id, primary) in ends.all() {
        let replicas = ends.shards.get(id).into_iter().flat_map(|shard| &shard.replicas);
        for node in replicas.filter_map(|node| facts.nodes.get(node)).filter(|node| node.silent.is_none() && !node.lost)
        {
            let lag = primary.offset.saturating_sub(node.offset);
            if node.link_up == Some(false) {
                behind.push(format!("{} has no link to its primary", node.address));
            } else if lag > LAG_MAX_BYTES {
                behind.push(format!("{} is {} MiB behind (limit {})", node.address, lag >> 20, LAG_MAX_BYTES >> 20));
            }
        }
    }
    (!behind.is_empty()).then(|| Finding::warn("replica-lag", listed(behind.iter().map(String::as_str))))
}

/// Keys that are large by the settings, or block their nodes for half of the time after which the others take these for dead.
fn big_keys(ends: &Ends<'_>, body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let timeout_ms = ends.all().values().map(|node| node.node_timeout_ms.unwrap_or(ASSUMED_NODE_TIMEOUT_MS)).min();
    let bearable = timeout_ms.map_or(u64::MAX, max_safe_key_bytes);
    let limit = facts.big_key_bytes.min(bearable);
    let big: Vec<_> = facts.sample.largest.iter().filter(|(.., bytes)| *bytes > limit).collect();
    let Some((.., largest)) = big.first() else {
        let (measured, most) = (facts.sample.measured.0, mebibytes(limit));
        if measured > 0 {
            return Some(Finding::ok("big-key", format!("none of {measured} keys sampled is above {most}")));
        }
        if facts.sample.keys.values().any(|keys| *keys > 0) {
            let text = format!("key sizes are unknown, so keys above {most} may block both nodes: allow MEMORY USAGE");
            return Some(Finding::ack("big-key", text));
        }
        // Whoever meets one later is told to acknowledge this check, which has to be there for it.
        let sends = |kind: &ActionKind| matches!(kind, ActionKind::MoveSlots { .. } | ActionKind::RepairSlot { .. });
        let text = format!("no key was looked at: one above {most} is sent only where this is acknowledged");
        return body.actions.iter().any(|action| sends(&action.kind)).then(|| Finding::ok("big-key", text));
    };
    let names: Vec<String> =
        big.iter().map(|(slot, name, bytes)| format!("slot {slot}: \"{name}\" {}", mebibytes(*bytes))).collect();
    let timeout = timeout_ms.map(|timeout| format!(" (cluster-node-timeout: {timeout} ms)")).unwrap_or_default();
    let text = format!(
        "{}; their move blocks both nodes, for up to {} ms{timeout}",
        listed(names.iter().map(String::as_str)),
        largest / MIGRATE_BYTES_PER_MS
    );
    Some(Finding::ack("big-key", text))
}

/// Whether what a target gets fits into what it may use, or into its host where nothing is set.
fn memory(ends: &Ends<'_>, body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let mut entering: BTreeMap<&ShardId, Vec<Slot>> = BTreeMap::new();
    for action in &body.actions {
        if let ActionKind::MoveSlots { to, ranges, .. } = &action.kind {
            entering.entry(to).or_default().extend(ranges.iter().flat_map(|range| range.slots()));
        }
    }
    let (mut over, mut evicted, mut close, mut bounded) = (Vec::new(), Vec::new(), Vec::new(), false);
    for (id, slots) in entering {
        let Some(node) = ends.targets.get(id) else { continue };
        if node.unknown.iter().any(|name| matches!(*name, "used_memory" | "maxmemory")) {
            close.push(format!("the free memory of {} is unknown", node.address));
            continue;
        }
        let (most, of) = match node.max_bytes {
            0 => (node.host_bytes, " that its host has (no maxmemory is set)"),
            most => (most, ""),
        };
        if most == 0 {
            continue;
        }
        let bytes = facts.sample.keys_in(slots).and_then(|keys| facts.sample.bytes_of(keys));
        let Some(bytes) = bytes else { continue };
        bounded = true;
        let after = node.used_bytes.saturating_add(bytes);
        let text = format!("{} would use {} of {}{of}", node.address, mebibytes(after), mebibytes(most));
        if after > most && node.max_bytes > 0 && node.evicts {
            evicted.push(format!("{text}, and drop keys (maxmemory-policy)"));
        } else if after > most {
            over.push(text);
        } else if after > most / 10 * 9 {
            close.push(text);
        }
    }
    let names = |texts: &[String]| listed(texts.iter().map(String::as_str));
    match (over.as_slice(), close.as_slice()) {
        ([], _) if !evicted.is_empty() => Some(Finding::ack("memory", names(&evicted))),
        ([], []) => bounded.then(|| Finding::ok("memory", "every target has room for what it gets, by a sample")),
        ([], _) => Some(Finding::warn("memory", names(&close))),
        _ => Some(Finding::fail("memory", names(&over))),
    }
}

/// An empty primary that may migrate becomes a replica of the last target.
fn replica_migration(ends: &Ends<'_>, body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let repairs = body.actions.iter().any(|action| matches!(action.kind, ActionKind::RepairSlot { .. }));
    // A repair takes from whoever has what is not his.
    let emptied = body.shards.iter().filter(|change| (change.before > 0 || repairs) && change.after == 0);
    let migrates = |node: &&NodeFacts| node.replica_migration != Some(false);
    let primary = |id: &ShardId| facts.nodes.get(&ends.shards.get(id)?.primary).filter(|node| node.silent.is_none());
    let nodes = emptied.filter_map(|change| primary(&change.id)).filter(migrates);
    let names: Vec<&str> = nodes.map(|node| node.address.as_str()).collect();
    (!names.is_empty()).then(|| {
        let names = listed(names.iter().copied());
        let text = format!("{names} will copy another shard once empty: CONFIG SET cluster-allow-replica-migration no");
        Finding::warn("replica-migration", text)
    })
}

fn node_timeout(ends: &Ends<'_>) -> Option<Finding> {
    let short = |node: &&NodeFacts| node.node_timeout_ms.is_some_and(|timeout| timeout < NODE_TIMEOUT_MIN_MS);
    let all = ends.all();
    let names: Vec<String> = all
        .values()
        .filter(|node| short(node))
        .map(|node| format!("{} ({} ms)", node.address, node.node_timeout_ms.unwrap_or(0)))
        .collect();
    (!names.is_empty()).then(|| {
        let names = listed(names.iter().map(String::as_str));
        let text = format!("a move may look like a failure where cluster-node-timeout is short: {names}");
        Finding::warn("node-timeout", text)
    })
}

fn unsampled(facts: &Facts) -> Option<Finding> {
    let faults = &facts.sample.faults;
    (!faults.is_empty()).then(|| {
        let names = listed(faults.iter().map(String::as_str));
        Finding::warn("unsampled", format!("keys could not be looked at: {names}"))
    })
}

fn mebibytes(bytes: u64) -> String {
    if bytes < 10 << 20 { format!("{} KiB", bytes >> 10) } else { format!("{} MiB", bytes >> 20) }
}
