//! `plan verify`: verifies a plan file against the topology that it was computed from (its "base"). Recomputes what the
//! plan claims about itself, such as its slot counts and that it moves the fewest slots.

mod shard_matching;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use serde::Serialize;
use slotkeeper_core::domain::{
    ActionKind, Address, Digest, Fingerprint, Goal, Node, NodeId, NodeState, Plan, PlanBody, PlanId, PlanNode,
    SLOT_COUNT, Shard, ShardChange, ShardId, ShardState, SlotSet, Statistics, plural,
};
use slotkeeper_core::wire::plan::{MoveView, PlanView};
use slotkeeper_planner::{self as planner, Input};

use super::args::VerifyArgs;
use super::cluster_file::{ClusterFile, OFFLINE};
use super::offline::new_shard;
use super::statistics;
use crate::error::{CliError, Exit};
use crate::shared::zones::ZoneArgs;
use crate::term::input;
use crate::term::output::{Output, Style, escape, format_explanation};

#[derive(Debug, Serialize)]
struct Report {
    ok: bool,
    plan: PlanId,
    verified: Vec<String>,
    /// Claims that cannot be verified from the input files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unchecked: Vec<String>,
    violations: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    explanation: Vec<String>,
}

/// Verifies a plan file and prints the report.
///
/// # Errors
/// Exits with [`Exit::Invalid`] for malformed or missing input, and with [`Exit::Conflict`] if the digest is wrong or
/// the plan was computed from a different topology. Exits with [`Exit::Error`] if any other check fails.
pub fn run(args: &VerifyArgs, output: Output) -> Result<(), CliError> {
    let stats = args.stats.as_ref();
    let files = [Some(&args.file), Some(&args.nodes), stats, args.revert.as_ref()];
    input::ensure_single_stdin("FILE, --nodes, --stats and --revert", files)?;
    let (view, plan) = read(&args.file)?;
    let source = ClusterFile::read(&args.nodes, &ZoneArgs::default())?;
    let (source, found) =
        if source.is_topology() { (source, None) } else { shard_matching::match_shards(&view, source)? };
    let source = with_unjoined_nodes(&plan, source);
    let mut verified = vec![format!(
        "format {}: {} in {}, no duplicate slots, no self-moves",
        view.format_version,
        plural(plan.body.actions.len(), "action"),
        plural(plan.body.waves.len(), "wave")
    )];
    verified.push(check_digest(&plan, view.digest)?);
    let shards = desired_shards(&plan, &source)?;
    let mut table = source.table.clone();
    for shard in &shards {
        table.insert_shard(shard.id.clone());
    }
    verified.push(check_base(&plan, &source, &with_planned_primaries(&view, &source, &shards))?);

    let lost = lost(&plan);
    let statistics = load_statistics(&plan, args)?;
    let input = Input { table: &table, shards: &shards, lost: &lost, statistics: statistics.as_ref() };
    let (body, mut unchecked) = without_estimates(&plan.body);
    unchecked.extend(found);
    let mut violations = check_move_list(&plan, &view);
    // A plan may reassign slots without migrating their keys only if all nodes of the source shard are lost. Offline
    // planning has no lost shards, so report such a reassignment as a violation. In a plan from a controller, report it
    // as unchecked, because the input files do not show which shards were lost.
    if plan.base.cluster_id.as_str() == OFFLINE { &mut violations } else { &mut unchecked }
        .extend(data_loss_notes(&plan));
    violations.extend(check_promotions(&plan, &source, &shards));
    let checked = match (original(&plan, args)?, &plan.intent.move_slots) {
        (Some(original), _) => planner::check_revert(&input, &original, &plan.limits, &body),
        (None, Some(named)) => planner::check_slot_move(&input, named, &plan.limits, &body),
        _ if !plan.implements_desired_state() => planner::check_repair(&input, &plan.limits, &body),
        _ => match plan.intent.scope.as_ref().filter(|_| plan.intent.goal == Goal::EXACT_BALANCE) {
            Some(scope) => planner::check_scoped(&input, scope, &plan.limits, &body),
            None => planner::check(&input, plan.intent.goal, &plan.limits, &body),
        },
    };
    match checked {
        Ok(()) => verified.extend(claims(&plan)),
        Err(found) => violations.extend(found),
    }
    let explanation = if args.slot.is_some() || args.shard.is_some() {
        super::explain::offline(&plan, &table, args.slot, args.shard.as_deref())?
    } else {
        Vec::new()
    };
    report(&Report { ok: violations.is_empty(), plan: plan.id, verified, unchecked, violations, explanation }, output)
}

/// Adds the nodes that a topology does not list yet: those that the plan adds, and the primaries of empty draining
/// shards.
fn with_unjoined_nodes(plan: &Plan, mut source: ClusterFile) -> ClusterFile {
    let joins = plan.body.actions.iter().filter(|action| matches!(action.kind, ActionKind::Join { .. }));
    let joining: BTreeSet<&NodeId> = joins.flat_map(|action| action.kind.nodes()).collect();
    // The other drivers add a node without an action.
    let needs_join = plan.driver.capabilities().observes_nodes || plan.base.cluster_id.as_str() == OFFLINE;
    for change in &plan.body.shards {
        let is_known = source.shards.binary_search_by(|shard| shard.id.cmp(&change.id)).is_ok();
        let is_unused = change.state == ShardState::Draining && change.before == 0;
        for (rank, PlanNode { id, address }) in plan.nodes.get(&change.id).into_iter().flatten().enumerate() {
            let is_added = joining.contains(id) || !needs_join && (is_known || change.before == 0);
            let is_unjoined = is_added || rank == 0 && is_unused;
            if !is_unjoined || source.nodes.iter().any(|node| node.id == *id) {
                continue;
            }
            match source.shards.binary_search_by(|shard| shard.id.cmp(&change.id)) {
                Ok(index) => {
                    source.shards[index].replicas.push(id.clone());
                    source.shards[index].replicas.sort();
                }
                Err(index) => {
                    let shard = Shard::new(change.id.clone(), id.clone(), change.weight);
                    source.shards.insert(index, Shard { state: change.state, ..shard });
                    source.table.insert_shard(change.id.clone());
                }
            }
            let state = if is_added { NodeState::Active } else { NodeState::Draining };
            let Address { host, port } = address.clone();
            source.nodes.push(Node { id: id.clone(), host, port, zone: None, state, announced: None });
        }
    }
    source.nodes.sort_by(|a, b| a.id.cmp(&b.id));
    source
}

fn needs_statistics(body: &PlanBody) -> bool {
    body.figures.costs.is_some() || body.figures.load.is_some()
}

/// Loads the `--stats` file, however old its statistics are. Returns `None` if the plan does not use statistics.
fn load_statistics(plan: &Plan, args: &VerifyArgs) -> Result<Option<Statistics>, CliError> {
    let needed = needs_statistics(&plan.body);
    let given = args.stats.as_deref().map(statistics::read_any_age).transpose()?;
    if needed && given.is_none() {
        return Err(CliError::invalid(
            "the plan uses per-slot statistics; pass them with --stats FILE. The controller does not store \
             statistics that it collects: to make a plan verifiable, run `slotkeeper cluster stats > FILE` and \
             propose it with --stats FILE",
        ));
    }
    Ok(given.filter(|_| needed))
}

/// Returns `body` without its estimates of keys and bytes moved, and a note that they were not checked. The controller
/// sampled them from live nodes, so they cannot be recomputed. A plan computed from per-slot statistics is returned
/// unchanged.
fn without_estimates(body: &PlanBody) -> (PlanBody, Vec<String>) {
    let mut body = body.clone();
    if needs_statistics(&body) {
        return (body, Vec::new());
    }
    let keys = body.summary.keys_est.take().map(|keys| plural(keys, "key"));
    let bytes = body.summary.bytes_est.take().map(|bytes| format!("{bytes} bytes"));
    let estimates: Vec<String> = keys.into_iter().chain(bytes).collect();
    let note = (!estimates.is_empty()).then(|| format!("{} move: estimates, not checked", estimates.join(" and ")));
    (body, note.into_iter().collect())
}

/// Loads the original plan from `--revert`, so that the verifier can check that `plan` undoes it. Returns `None` if
/// `plan` does not revert another plan.
fn original(plan: &Plan, args: &VerifyArgs) -> Result<Option<PlanBody>, CliError> {
    let Some(id) = &plan.reverts else { return Ok(None) };
    let Some(file) = &args.revert else {
        return Err(CliError::invalid(format!("the plan reverts {id}; pass that plan's JSON with --revert")));
    };
    let original = read(file)?.1;
    if original.id == *id {
        Ok(Some(original.body))
    } else {
        Err(CliError::conflict(format!("{file}: expected plan {id}, found {}", original.id)))
    }
}

/// Reads a plan file for display and verifies its digest. The digest does not cover `moves`, so that list is compared
/// with the actions. Otherwise, an edited file could trick a reviewer into approving a different plan.
pub fn read_verified(file: &str) -> Result<(PlanView, Plan), CliError> {
    let (view, plan) = read(file)?;
    check_digest(&plan, view.digest).map_err(|error| error.context(file))?;
    match check_move_list(&plan, &view).pop() {
        Some(error) => Err(CliError::conflict(error).context(file)),
        None => Ok((view, plan)),
    }
}

fn read(file: &str) -> Result<(PlanView, Plan), CliError> {
    let bytes = input::read_text(file)?;
    let context = |error: &dyn std::fmt::Display| CliError::invalid(error.to_string()).context(file);
    let view = PlanView::from_json(input::without_bom(&bytes)).map_err(|error| context(&error))?;
    let plan = Plan::try_from(view.clone()).map_err(|error| context(&error))?;
    Ok((view, plan))
}

fn report(report: &Report, output: Output) -> Result<(), CliError> {
    if output.is_human_readable() {
        let mut text = String::new();
        for line in &report.verified {
            let _ = writeln!(text, "{}    {}", output.paint(Style::Good, "ok"), escape(line));
        }
        for line in &report.unchecked {
            let _ = writeln!(text, "{}  {}", output.paint(Style::Warn, "note"), escape(line));
        }
        for line in &report.violations {
            let _ = writeln!(text, "{}  {}", output.paint(Style::Bad, "FAIL"), escape(line));
        }
        let verdict = if report.ok { "passed" } else { "FAILED" };
        let _ = writeln!(text, "Plan {} {verdict} verification.", report.plan);
        text += &format_explanation(&report.explanation, output, Arc::default());
        output.text(&text)?;
    } else {
        output.json(report)?;
    }
    if report.ok { Ok(()) } else { Err(CliError::Exit(Exit::Error, String::new())) }
}

fn check_digest(plan: &Plan, claimed: Digest) -> Result<String, CliError> {
    let actual = Digest::of_plan(plan);
    if actual == claimed {
        Ok(format!("digest {actual} (does not cover approvals or the text of checks)"))
    } else {
        Err(CliError::conflict(format!("digest mismatch: the file has {claimed}, computed {actual}")))
    }
}

/// Returns the shards in `source` after the additions, drains and weight changes in `plan.intent`. Fails if the result
/// differs from the shards that the plan lists.
fn desired_shards(plan: &Plan, source: &ClusterFile) -> Result<Vec<Shard>, CliError> {
    let mut shards = source.shards.clone();
    for (id, weight) in &plan.intent.add {
        match shards.binary_search_by(|shard| shard.id.cmp(id)) {
            Ok(index) => shards[index].weight = *weight,
            Err(index) => shards.insert(index, new_shard(id, *weight)),
        }
    }
    if shards.len() > SLOT_COUNT {
        return Err(CliError::invalid(format!("too many shards: {} (limit {SLOT_COUNT})", shards.len())));
    }
    // `CLUSTER NODES` output has no shard weights, so it cannot confirm the weights in a plan from a controller.
    let knows_weights = source.is_topology() || plan.base.cluster_id.as_str() == OFFLINE;
    // The intent lists neither undrains nor the drains of empty shards. At its base version, only the plan causes them.
    let is_base = source.version == plan.base.version && plan.base.cluster_id.as_str() != OFFLINE;
    for shard in &mut shards {
        let Some(change) = plan.body.shards.iter().find(|change| change.id == shard.id) else {
            return Err(base_mismatch(&format!("shard {} is not in the plan", shard.id)));
        };
        if plan.intent.drain.contains(&shard.id) {
            shard.state = ShardState::Draining;
        }
        if let Some((_, weight)) = plan.intent.reweight.iter().find(|(id, _)| *id == shard.id) {
            shard.weight = *weight;
        }
        if !knows_weights {
            shard.weight = change.weight;
        }
        if !knows_weights || is_base {
            shard.state = change.state;
        }
        if (shard.weight, shard.state) != (change.weight, change.state) {
            return Err(base_mismatch(&format!("shard {} has a different weight or state", shard.id)));
        }
        apply_bounds(shard, change);
    }
    let unknown = plan.body.shards.iter().find(|change| shards.iter().all(|shard| shard.id != change.id));
    unknown.map_or(Ok(shards), |change| Err(base_mismatch(&format!("the cluster has no shard {}", change.id))))
}

fn apply_bounds(shard: &mut Shard, change: &ShardChange) {
    shard.min_slots = change.bounds.min_slots;
    shard.max_slots = change.bounds.max_slots;
    shard.pinned = SlotSet::new();
    change.bounds.pinned.iter().for_each(|range| shard.pinned.insert_range(*range));
}

/// Returns `shards` with each primary reset to the one that the plan lists, if `source` is `CLUSTER NODES` output. The
/// topology fingerprint includes the primaries, so a failover after planning would otherwise fail the check, although
/// the slot moves are still valid.
fn with_planned_primaries(view: &PlanView, source: &ClusterFile, shards: &[Shard]) -> Vec<Shard> {
    let mut shards = shards.to_vec();
    for shard in shards.iter_mut().filter(|_| !source.is_topology()) {
        let listed = view.shards.binary_search_by(|change| change.id.cmp(&shard.id)).ok();
        if let Some(primary) = listed.and_then(|index| view.shards[index].nodes.first()) {
            shard.primary = primary.clone();
        }
    }
    shards
}

/// Checks that `source` is the topology that the plan was computed from, by comparing the cluster ID, generation and
/// fingerprint. For a controller's plan and `CLUSTER NODES` output, which lacks these values, compares only the owners
/// of the moved slots.
fn check_base(plan: &Plan, source: &ClusterFile, shards: &[Shard]) -> Result<String, CliError> {
    let base = &plan.base;
    let offline = base.cluster_id.as_str() == OFFLINE;
    if source.is_topology() || offline {
        if base.cluster_id != source.cluster_id {
            return Err(base_mismatch(&format!("expected cluster {}, found {}", base.cluster_id, source.cluster_id)));
        }
        let expected = base.version.generation;
        let actual = source.version.generation;
        if expected != actual {
            return Err(base_mismatch(&format!("expected generation {expected}, found {actual}")));
        }
        let fingerprint = Fingerprint::of(&source.table, shards, &plan.body.moved_slots());
        if fingerprint != base.fingerprint {
            return Err(base_mismatch(
                "a moved slot's owner, or a shard's primary, weight or drain state, has changed",
            ));
        }
        let version = if offline { String::new() } else { format!(" at {}, now {}", base.version, source.version) };
        return Ok(format!("base: cluster {}{version}, fingerprint matches", base.cluster_id));
    }
    for action in &plan.body.actions {
        for slot in action.kind.ranges().iter().flat_map(|range| range.slots()) {
            let owner = source.table.owner(slot);
            if owner != action.kind.source() {
                let owner = owner.map_or("no shard", ShardId::as_str);
                return Err(base_mismatch(&format!("slot {slot} of {} belongs to {owner}", action.id)));
            }
        }
    }
    Ok("base: owners of all moved slots match (CLUSTER NODES has no version to compare)".to_owned())
}

fn base_mismatch(message: &str) -> CliError {
    CliError::conflict(format!("base mismatch: the plan was created for a different topology: {message}"))
}

/// Returns the shards whose slots the plan reassigns without migrating keys.
fn lost(plan: &Plan) -> BTreeSet<ShardId> {
    let assigned = plan.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::AssignSlots { from, .. } => from.clone(),
        _ => None,
    });
    assigned.collect()
}

fn data_loss_notes(plan: &Plan) -> impl Iterator<Item = String> {
    lost(plan).into_iter().map(|shard| {
        format!("slots of {shard} are reassigned without their keys; this is valid only if all its nodes are lost")
    })
}

/// Checks that the move list shown to reviewers matches the actions that will run.
fn check_move_list(plan: &Plan, view: &PlanView) -> Vec<String> {
    let actual: Vec<MoveView> = plan.body.moves().into_iter().map(MoveView::from).collect();
    if actual == view.moves { Vec::new() } else { vec!["the move list does not match the actions".to_owned()] }
}

fn check_promotions(plan: &Plan, source: &ClusterFile, shards: &[Shard]) -> Vec<String> {
    let mut violations = Vec::new();
    let mut moved = BTreeMap::new();
    for action in &plan.body.actions {
        if let ActionKind::SetReplicaOf { node, shard } = &action.kind {
            moved.insert(node, shard);
        }
        if let ActionKind::Promote { shard: id, from, to } = &action.kind {
            let known = shards.iter().find(|shard| shard.id == *id);
            let is_replica = match moved.get(to) {
                Some(shard) => *shard == id,
                None => known.is_some_and(|shard| shard.replicas.contains(to)),
            };
            if !is_replica || known.is_none_or(|shard| shard.primary != *from) {
                violations.push(format!("{}: {to} is not a replica of {from} in shard {id}", action.id));
            } else if !source.serves(to) {
                violations.push(format!("{}: node {to} is failing", action.id));
            }
        }
    }
    violations
}

/// Returns one report line for each property of the plan that the verifier confirmed.
fn claims(plan: &Plan) -> Vec<String> {
    let summary = &plan.body.summary;
    let certificate = &plan.body.certificate;
    let unreached = plan.body.figures.load.as_ref().is_some_and(|load| load.unreached.is_some());
    let verdict = if unreached {
        "the tolerance is not reached".to_owned()
    } else if plan.body.is_minimal() {
        "MINIMAL".to_owned()
    } else {
        format!("gap {}", i64::from(summary.slots) - i64::from(summary.lower_bound))
    };
    let slots = summary.slots;
    let bound = summary.lower_bound;
    let bounded = match &plan.body.figures.load {
        None if plan.body.is_repair() => format!(
            "repair: {} slots are restored to their table owners{}; no slot changes owner",
            plan.body.repaired_slots().len(),
            match summary.assigned {
                0 => String::new(),
                adopted => format!(" ({adopted} previously unassigned)"),
            }
        ),
        None => format!(
            "certificate: surplus {}, deficit {}, unassigned {}: no plan moves fewer than {bound}; this one moves {slots}: {verdict}",
            certificate.surplus, certificate.deficit, certificate.unassigned
        ),
        // The planner places hot (heavily loaded) slots first. The lower bound on slot moves therefore holds only for
        // plans that put those slots on the same shards as this plan does.
        Some(load) if !load.hot.is_empty() => format!(
            "certificate: given this placement of hot slots, no plan that balances the remaining {} moves fewer \
             than {bound}; this one moves {slots}: {verdict}",
            load.metric.as_str()
        ),
        Some(load) => format!(
            "certificate: no plan that balances {} as requested moves fewer than {bound}; this one moves {slots}: {verdict}",
            load.metric.as_str()
        ),
    };
    vec![
        bounded,
        format!(
            "table: final slot counts match; {} ranges before and {} after",
            summary.ranges_before, summary.ranges_after
        ),
        format!("waves: {} (lower bound {}), within the limits", summary.waves, summary.waves_lower_bound),
    ]
}
