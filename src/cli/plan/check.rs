//! `plan check`: verifies a plan file by itself, against the cluster it was made for. Trusts no figure in it.

mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::Serialize;

use super::args::CheckArgs;
use super::offline::new_shard;
use super::source::{OFFLINE, Source};
use super::statistics;
use crate::cli::fault::{Exit, Fault};
use crate::cli::input;
use crate::cli::output::{Output, Style, escape};
use crate::domain::{
    ActionKind, Digest, Fingerprint, NodeState, Plan, PlanBody, PlanId, SLOT_COUNT, Shard, ShardChange, ShardId,
    ShardState, SlotSet, Spread, Statistics,
};
use crate::plan::{self, Input, PlacementInput};
use crate::wire::plan::{MoveView, PlanView};

/// What was verified and what is wrong, a sentence each.
#[derive(Debug, Serialize)]
struct Report {
    ok: bool,
    plan: PlanId,
    verified: Vec<String>,
    /// What nobody can verify.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unchecked: Vec<String>,
    faults: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    messages: Vec<String>,
}

/// Checks the plan of the file and says what was verified.
///
/// # Errors
/// Invalid input when it is no plan, or what it was made with is missing; a conflict when digest or base differ; an error when
/// a claim is false.
pub fn run(args: &CheckArgs, output: Output) -> Result<(), Fault> {
    let (stats, zones) = (args.stats.as_ref(), args.zones.zones.as_ref());
    let files = [Some(&args.file), Some(&args.nodes), stats, args.reverts.as_ref(), zones];
    input::refuse_two_of_stdin("FILE, --nodes, --stats, --reverts and --zones", files)?;
    let (view, plan) = read(&args.file)?;
    let source = Source::read(&args.nodes, &args.zones)?;
    let (source, found) = if source.is_topology() { (source, None) } else { members::named(&view, source)? };
    let mut verified = vec![format!(
        "format {}: {} actions in {} waves, no slot twice, no shard to itself",
        view.format_version,
        plan.body.actions.len(),
        plan.body.waves.len()
    )];
    verified.push(check_digest(&plan, view.digest)?);
    let shards = cluster(&plan, &source)?;
    let mut table = source.table.clone();
    for shard in &shards {
        table.insert_shard(shard.id.clone());
    }
    verified.push(check_base(&plan, &source, &as_planned(&view, &source, &shards))?);

    needs_zones(&plan, &source)?;
    let lost = lost(&plan);
    let statistics = statistics_of(&plan, args)?;
    let input = Input { table: &table, shards: &shards, lost: &lost, statistics: statistics.as_ref() };
    let (body, mut unchecked) = without_estimates(&plan.body);
    unchecked.extend(found);
    let mut faults = moves_faults(&plan, &view);
    // A file knows no lost shards.
    if plan.base.cluster_id.as_str() == OFFLINE { &mut faults } else { &mut unchecked }.extend(given_up(&plan));
    let roles = role_faults(&plan, &source, &shards);
    let are_roles_sound = roles.is_empty();
    faults.extend(roles);
    let checked = match original(&plan, args)? {
        Some(original) => plan::check_revert(&input, &original, &plan.limits, &body),
        None if !body.repaired_slots().is_empty() => plan::check_repair(&input, &plan.limits, &body),
        None => plan::check(&input, plan.intent.goal, &plan.limits, &body),
    };
    match checked {
        Ok(()) => verified.extend(claims(&plan, are_roles_sound)),
        Err(found) => faults.extend(found),
    }
    let messages = if args.explain_slot.is_some() || args.explain_shard.is_some() {
        super::explain::offline(&plan, &table, args.explain_slot, args.explain_shard.as_deref())?
    } else {
        Vec::new()
    };
    report(&Report { ok: faults.is_empty(), plan: plan.id, verified, unchecked, faults, messages }, output)
}

/// Copies that are spread over zones cannot be looked at without them.
fn needs_zones(plan: &Plan, source: &Source) -> Result<(), Fault> {
    let spreads = plan.intent.placement.is_some_and(|goal| goal.spread == Spread::Zone);
    if spreads && !source.nodes.is_empty() && source.nodes.iter().all(|node| node.zone.is_none()) {
        return Err(Fault::invalid(
            "the plan spreads copies over zones, and no node has one here: give them with --zones FILE or --zone-pattern, as \
             the plan was made",
        ));
    }
    Ok(())
}

/// Whether statistics chose what moves: the plan tells costs or loads then.
fn needs_statistics(body: &PlanBody) -> bool {
    body.figures.costs.is_some() || body.figures.load.is_some()
}

/// The statistics that the plan was made with, however old they are by now; none where it was made without.
fn statistics_of(plan: &Plan, args: &CheckArgs) -> Result<Option<Statistics>, Fault> {
    let needed = needs_statistics(&plan.body);
    let given = args.stats.as_deref().map(statistics::of_any_age).transpose()?;
    if needed && given.is_none() {
        return Err(Fault::invalid(
            "the plan was made with statistics of each slot: give them with --stats FILE. Those that the controller measures by \
             itself are not kept: to check such a plan, write them first (slotkeeper cluster stats > FILE) and propose it with \
             --stats FILE",
        ));
    }
    Ok(given.filter(|_| needed))
}

/// The body without the keys and bytes that a controller estimates by a sample of its nodes, and a sentence about them: there is
/// nothing to add them up from.
fn without_estimates(body: &PlanBody) -> (PlanBody, Vec<String>) {
    let mut body = body.clone();
    if needs_statistics(&body) {
        return (body, Vec::new());
    }
    let keys = body.summary.keys_est.take().map(|keys| format!("{keys} keys"));
    let bytes = body.summary.bytes_est.take().map(|bytes| format!("{bytes} bytes"));
    let told: Vec<String> = keys.into_iter().chain(bytes).collect();
    let sentence = (!told.is_empty()).then(|| format!("{} move: estimates, not checked", told.join(" and ")));
    (body, sentence.into_iter().collect())
}

/// The plan that this one undoes: its claims are about that one, not about a goal.
fn original(plan: &Plan, args: &CheckArgs) -> Result<Option<PlanBody>, Fault> {
    let Some(id) = &plan.reverts else { return Ok(None) };
    let Some(file) = &args.reverts else {
        return Err(Fault::invalid(format!("the plan undoes {id}: give that plan as JSON with --reverts")));
    };
    let original = read(file)?.1;
    if original.id == *id {
        Ok(Some(original.body))
    } else {
        Err(Fault::conflict(format!("{file}: the plan undoes {id}, this is {}", original.id)))
    }
}

/// The plan of a file as it is to be shown: its digest is that of its contents, so that nobody approves another one by it.
///
/// # Errors
/// Invalid input when it is no plan, a conflict when the digest differs, or the moves listed, which it does not cover.
pub fn shown(file: &str) -> Result<(PlanView, Plan), Fault> {
    let (view, plan) = read(file)?;
    check_digest(&plan, view.digest).map_err(|fault| fault.about(file))?;
    match moves_faults(&plan, &view).pop() {
        Some(fault) => Err(Fault::conflict(fault).about(file)),
        None => Ok((view, plan)),
    }
}

fn read(file: &str) -> Result<(PlanView, Plan), Fault> {
    let bytes = input::read_text(file)?;
    let about = |fault: &dyn std::fmt::Display| Fault::invalid(fault.to_string()).about(file);
    let view = PlanView::from_json(input::without_bom(&bytes)).map_err(|fault| about(&fault))?;
    let plan = Plan::try_from(view.clone()).map_err(|fault| about(&fault))?;
    Ok((view, plan))
}

fn report(report: &Report, output: Output) -> Result<(), Fault> {
    if output.is_for_people() {
        let mut text = String::new();
        for line in &report.verified {
            let _ = writeln!(text, "{}    {}", output.paint(Style::Good, "ok"), escape(line));
        }
        for line in &report.unchecked {
            let _ = writeln!(text, "{}  {}", output.paint(Style::Warn, "note"), escape(line));
        }
        for line in &report.faults {
            let _ = writeln!(text, "{}  {}", output.paint(Style::Bad, "FAIL"), escape(line));
        }
        let verdict = if report.ok { "is" } else { "is NOT" };
        let _ = writeln!(text, "Plan {} {verdict} what it says it is.", report.plan);
        text += &super::explain::text(&report.messages, output);
        output.text(&text)?;
    } else {
        output.json(report)?;
    }
    if report.ok { Ok(()) } else { Err(Fault::Exit(Exit::Error, String::new())) }
}

fn check_digest(plan: &Plan, claimed: Digest) -> Result<String, Fault> {
    let actual = Digest::of_plan(plan);
    if actual == claimed {
        Ok(format!("digest {actual}: of what is done, not of who approved it or what was warned of"))
    } else {
        Err(Fault::conflict(format!("digest mismatch: the file says {claimed}, its contents give {actual}")))
    }
}

/// The shards of the cluster as the plan's intent wants them. Their weights, states and number must be those of the plan.
fn cluster(plan: &Plan, source: &Source) -> Result<Vec<Shard>, Fault> {
    let mut shards = source.shards.clone();
    for (id, weight) in &plan.intent.add {
        match shards.binary_search_by(|shard| shard.id.cmp(id)) {
            Ok(index) => shards[index].weight = *weight,
            Err(index) => shards.insert(index, new_shard(id, *weight)),
        }
    }
    if shards.len() > SLOT_COUNT {
        return Err(Fault::invalid(format!("{} shards are more than the {SLOT_COUNT} slots there are", shards.len())));
    }
    // CLUSTER NODES knows no weights: those of a controller's plan are taken as they are.
    let knows_weights = source.is_topology() || plan.base.cluster_id.as_str() == OFFLINE;
    for shard in &mut shards {
        let Some(change) = plan.body.shards.iter().find(|change| change.id == shard.id) else {
            return Err(base_mismatch(&format!("the plan does not know shard {}", shard.id)));
        };
        if plan.intent.drain.contains(&shard.id) {
            shard.state = ShardState::Draining;
        }
        if let Some((_, weight)) = plan.intent.reweight.iter().find(|(id, _)| *id == shard.id) {
            shard.weight = *weight;
        }
        if !knows_weights {
            (shard.weight, shard.state) = (change.weight, change.state);
        }
        if (shard.weight, shard.state) != (change.weight, change.state) {
            return Err(base_mismatch(&format!("shard {} has another weight or state than in the plan", shard.id)));
        }
        bind(shard, change);
    }
    let unknown = plan.body.shards.iter().find(|change| shards.iter().all(|shard| shard.id != change.id));
    unknown.map_or(Ok(shards), |change| Err(base_mismatch(&format!("the cluster has no shard {}", change.id))))
}

fn bind(shard: &mut Shard, change: &ShardChange) {
    (shard.min_slots, shard.max_slots) = (change.bounds.min_slots, change.bounds.max_slots);
    shard.pinned = SlotSet::new();
    change.bounds.pinned.iter().for_each(|range| shard.pinned.insert_range(*range));
}

/// The shards with the primaries that they had when the plan was made, which its fingerprint covers. `CLUSTER NODES` may tell of a
/// failover since: slots move from shard to shard, whoever serves them.
fn as_planned(view: &PlanView, source: &Source, shards: &[Shard]) -> Vec<Shard> {
    let mut shards = shards.to_vec();
    for shard in shards.iter_mut().filter(|_| !source.is_topology()) {
        let listed = view.shards.binary_search_by(|change| change.id.cmp(&shard.id)).ok();
        if let Some(primary) = listed.and_then(|index| view.shards[index].nodes.first()) {
            shard.primary = primary.clone();
        }
    }
    shards
}

/// Identity, version and fingerprint, as far as the file tells them.
fn check_base(plan: &Plan, source: &Source, shards: &[Shard]) -> Result<String, Fault> {
    let base = &plan.base;
    let offline = base.cluster_id.as_str() == OFFLINE;
    if source.is_topology() || offline {
        if base.cluster_id != source.cluster_id {
            return Err(base_mismatch(&format!("it is of cluster {}, not {}", base.cluster_id, source.cluster_id)));
        }
        let (then, now) = (base.version.generation, source.version.generation);
        if then != now {
            return Err(base_mismatch(&format!("it is of generation {then}, the cluster is at {now}")));
        }
        let fingerprint = Fingerprint::of(&source.table, shards, &plan.body.moved_slots());
        if fingerprint != base.fingerprint {
            return Err(base_mismatch("owners of moved slots, primaries, weights or drain flags are others"));
        }
        let version = if offline { String::new() } else { format!(" at {}, now {}", base.version, source.version) };
        return Ok(format!("base: cluster {}{version}, the same fingerprint", base.cluster_id));
    }
    for action in &plan.body.actions {
        for slot in action.kind.ranges().iter().flat_map(|range| range.slots()) {
            let owner = source.table.owner(slot);
            if owner != action.kind.source() {
                let owner = owner.map_or("nobody", ShardId::as_str);
                return Err(base_mismatch(&format!("slot {slot} of {} belongs to {owner}", action.id)));
            }
        }
    }
    Ok("base: every moved slot has the owner the plan says (CLUSTER NODES tells no version to compare)".to_owned())
}

fn base_mismatch(why: &str) -> Fault {
    Fault::conflict(format!("base mismatch: the plan was made for another cluster or state: {why}"))
}

/// Dead shards: their slots are assigned, not moved.
fn lost(plan: &Plan) -> BTreeSet<ShardId> {
    let assigned = plan.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::AssignSlots { from, .. } => from.clone(),
        _ => None,
    });
    assigned.collect()
}

/// What nothing but the loss of a shard is a reason for.
fn given_up(plan: &Plan) -> impl Iterator<Item = String> {
    lost(plan).into_iter().map(|shard| {
        format!(
            "slots of {shard} are assigned and not moved, their keys are given up: right only if all its nodes are lost"
        )
    })
}

/// What a reviewer reads must be what is carried out.
fn moves_faults(plan: &Plan, view: &PlanView) -> Vec<String> {
    let actual: Vec<MoveView> = plan.body.moves().into_iter().map(MoveView::from).collect();
    if actual == view.moves { Vec::new() } else { vec!["the moves listed are not those of the actions".to_owned()] }
}

/// Promotions of replicas that are there, or a placement as a whole.
fn role_faults(plan: &Plan, source: &Source, shards: &[Shard]) -> Vec<String> {
    let (Some(goal), Some(placement)) = (plan.intent.placement, &plan.body.placement) else {
        let one = plan.intent.placement.is_some() != plan.body.placement.is_some();
        let mut faults = promotion_faults(plan, source, shards);
        faults.extend(one.then(|| "a placement is asked for or told of, but not both".to_owned()));
        return faults;
    };
    let mut nodes = source.nodes.clone();
    // The file does not tell which nodes are draining.
    for node in nodes.iter_mut().filter(|node| placement.left_out.contains(&node.id)) {
        node.state = NodeState::Draining;
    }
    let nodes: BTreeMap<_, _> = nodes.iter().map(|node| (&node.id, node)).collect();
    plan::check_placement(&PlacementInput { shards, nodes: &nodes }, goal, &plan.body).err().unwrap_or_default()
}

fn promotion_faults(plan: &Plan, source: &Source, shards: &[Shard]) -> Vec<String> {
    let mut faults = Vec::new();
    for action in &plan.body.actions {
        if let ActionKind::Promote { shard: id, from, to } = &action.kind {
            let known = shards.iter().find(|shard| shard.id == *id);
            if known.is_none_or(|shard| shard.primary != *from || !shard.replicas.contains(to)) {
                faults.push(format!("{}: {to} does not copy {from} in shard {id}", action.id));
            } else if !source.serves(to) {
                faults.push(format!("{}: node {to} is failing", action.id));
            }
        }
    }
    faults
}

/// What was verified of the slots, and of the copies where nothing is wrong with them.
fn claims(plan: &Plan, are_roles_sound: bool) -> Vec<String> {
    let (summary, certificate) = (&plan.body.summary, &plan.body.certificate);
    let unreached = plan.body.figures.load.as_ref().is_some_and(|load| load.unreached.is_some());
    let verdict = if unreached {
        "the tolerance is not reached".to_owned()
    } else if summary.slots == summary.lower_bound {
        "MINIMAL".to_owned()
    } else {
        format!("gap {}", i64::from(summary.slots) - i64::from(summary.lower_bound))
    };
    let placed = plan.body.placement.as_ref().filter(|_| are_roles_sound).map(|placement| {
        format!(
            "placement: {} copies of each shard, apart as asked; no other changes fewer than {} nodes, nor fails over \
             fewer than {} shards",
            u32::from(placement.goal.replicas) + 1,
            placement.changes,
            placement.failovers
        )
    });
    let (slots, bound) = (summary.slots, summary.lower_bound);
    let bounded = match &plan.body.figures.load {
        None if !plan.body.repaired_slots().is_empty() => format!(
            "repair: {} slots are closed at their owners by the table{}; no slot gets another owner",
            plan.body.repaired_slots().len(),
            match summary.assigned {
                0 => String::new(),
                adopted => format!(", which gave {adopted} of them to nobody until then"),
            }
        ),
        None => format!(
            "certificate: A {}, B {}, unassigned {}: no plan moves fewer than {bound}; this one moves {slots}: {verdict}",
            certificate.surplus, certificate.deficit, certificate.unassigned
        ),
        // Where a hot slot goes is a choice: the bound is one on what follows from it.
        Some(load) if !load.hot.is_empty() => format!(
            "certificate: with the slots hotter than a band where it has them, no plan that shares the other {} as asked moves \
             fewer than {bound}; this one moves {slots}: {verdict}",
            load.metric.as_str()
        ),
        Some(load) => format!(
            "certificate: no plan that balances {} as asked moves fewer than {bound}; this one moves {slots}: {verdict}",
            load.metric.as_str()
        ),
    };
    let mut claims = vec![
        bounded,
        format!(
            "table: every shard ends with the slots it says, in {} ranges before and {} after",
            summary.ranges_before, summary.ranges_after
        ),
        format!("waves: {} of at least {}, within the limits", summary.waves, summary.waves_lower_bound),
    ];
    claims.extend(placed);
    claims
}
