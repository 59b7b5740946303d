//! `slotkeeper plan create` and `plan refresh`, with a controller.
//!
//! `create` sends a request, and the controller answers with a plan unless the change applies at once. `refresh` plans
//! the same request again, after the cluster has changed.

use std::collections::BTreeMap;

use slotkeeper_core::domain::PlanId;
use slotkeeper_core::wire::plan::RebalanceView;
use slotkeeper_core::wire::{NodeRef, PlanRequest, PlanResponse, ReasonRequest, ShardRef, StatisticsView, Timestamp};

use super::args::{PlanArgs, PlanCreateArgs};
use super::{ShowOptions, detailed_exit, offline, show, statistics};
use crate::api::{Api, PLANNING, select_cluster};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::args::{limits_patch, parse_reason};
use crate::shared::hints;
use crate::shared::node_spec::{check_additions, parse_additions, parse_weight};
use crate::shared::proposal::{describe_changes, require_approvable, review_url};
use crate::term::output::escape;

/// Builds a request from the flags, and proposes it.
pub fn create(args: &PlanCreateArgs, settings: &Settings) -> Result<(), CliError> {
    if !args.zones.is_empty() {
        return Err(CliError::invalid(
            "--zones and --zone-pattern describe the file of --offline. With a controller, run: slotkeeper node set \
             NODE --zone ZONE",
        ));
    }
    // The goal says how to rebalance all shards. It is `None` if no flag asks for a rebalance.
    let goal = offline::goal(args)?;
    let statistics = args.stats.as_deref().map(statistics::read).transpose()?;
    let additions = parse_additions(&args.add)?;
    let mut body = PlanRequest {
        add: additions.iter().map(|added| added.spec.clone()).collect(),
        move_slots: args.moves.request()?,
        repair: args.repair,
        discard_stray_keys: args.discard_stray_keys,
        lost: args.lost,
        keep: args.keep,
        shutdown: args.shutdown,
        balance_primaries: args.balance_primaries,
        rebalance: goal.map(RebalanceView::from),
        statistics: statistics.map(|statistics| StatisticsView::new(&statistics, Timestamp(super::now()))),
        limits: limits_patch(&args.limits),
        replaces: args.replaces.as_deref().map(PlanId::new).transpose()?,
        revert: args.revert.as_deref().map(PlanId::new).transpose()?,
        reason: parse_reason(args.reason.as_deref())?,
        ..PlanRequest::default()
    };
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    check_additions(&additions, &api, settings.output)?;
    expand_shard_prefixes(&mut body, &api);
    resolve_drains(&mut body, args, &api)?;
    body.reweight = parse_weights(&args.weight, &api)?;
    body.validate().map_err(|error| CliError::invalid(error.to_string()))?;
    propose(&api, &body, args, settings)
}

/// Expands the abbreviated shard IDs in `replica-of` and `--to`. One that matches no shard stays as it is, because it
/// may name a shard that the request adds.
fn expand_shard_prefixes(request: &mut PlanRequest, api: &Api) {
    let replicated_shards = request.add.iter_mut().filter_map(|node| node.replica_of.as_mut());
    let move_target = request.move_slots.as_mut().map(|slot_move| &mut slot_move.to);
    for reference in replicated_shards.chain(move_target) {
        if let ShardRef::Id(id) = reference
            && let Ok(shard) = api.shard(id.as_str())
        {
            *id = shard;
        }
    }
}

/// Adds `--drain` and `--drain-shard` to the request. Each value is an ID, an ID prefix or an address.
///
/// An address that no node has is passed on, because the controller also resolves host names, published ports and the
/// addresses of removed nodes. If the text is no address either, the first error is reported.
fn resolve_drains(body: &mut PlanRequest, args: &PlanCreateArgs, api: &Api) -> Result<(), CliError> {
    for text in &args.drain {
        let node = match api.node(text) {
            Ok(id) => id.into(),
            Err(error) => NodeRef::Address(text.parse().or(Err(error))?),
        };
        body.drain.push(node);
    }
    for text in &args.drain_shard {
        let shard = match api.shard(text) {
            Ok(id) => id.into(),
            Err(error) => ShardRef::Address(text.parse().or(Err(error))?),
        };
        body.drain_shards.push(shard);
    }
    Ok(())
}

/// Parses the `--weight SHARD=W` values. A weight sets the shard's share of the slots.
fn parse_weights(
    values: &[String],
    api: &Api,
) -> Result<BTreeMap<ShardRef, slotkeeper_core::domain::Weight>, CliError> {
    let mut weights = BTreeMap::new();
    for value in values {
        let (shard, number) = value
            .rsplit_once('=')
            .ok_or_else(|| CliError::invalid(format!("--weight {value:?}: expected SHARD=NUMBER")))?;
        let number = parse_weight(number).map_err(|error| error.context("--weight"))?;
        weights.insert(api.shard(shard)?.into(), number);
    }
    Ok(weights)
}

/// Proposes a plan and shows it as `args` asks.
pub fn propose(api: &Api, body: &PlanRequest, args: &PlanCreateArgs, settings: &Settings) -> Result<(), CliError> {
    let response = api.call_while(PLANNING, api.cluster.propose(body, args.dry_run))?;
    print_notes(&response, settings);
    let not_empty = response.plan.is_some() || !response.changes.is_empty();
    let options = ShowOptions { cluster: &settings.cluster, full: args.full, stored: !args.dry_run };
    show_response(api, &response, &options, settings)?;
    if !args.dry_run
        && settings.output.is_human_readable()
        && let Some(plan) = &response.plan
    {
        settings.output.text(&format!("Review: {}", review_url(plan, settings)))?;
    }
    require_feasible(&response)?;
    // With `--detailed-exitcode`, exit code 10 tells a script that the request changes something.
    detailed_exit(args.detailed_exitcode && not_empty)
}

pub fn refresh(args: &PlanArgs, settings: &Settings) -> Result<(), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let response = api.call_while(PLANNING, plan.refresh(&ReasonRequest::default()))?;
    print_notes(&response, settings);
    let options = ShowOptions { cluster: &settings.cluster, full: false, stored: true };
    show_response(&api, &response, &options, settings)?;
    require_feasible(&response)
}

fn print_notes(response: &PlanResponse, settings: &Settings) {
    for note in response.notes.iter().chain(response.failures.iter().map(|failure| &failure.message)) {
        settings.output.note(&format!("note: {}", escape(note)));
    }
    for hint in hints::lines(&response.remedies, settings).lines() {
        settings.output.note(hint);
    }
    if let Some(remedy) = response.failures.iter().find_map(|failure| failure.remedy.as_ref()?.data.as_ref()) {
        settings.output.note(&format!("hint: {}", hints::render(remedy, settings)));
    }
}

/// Prints the plan, or else the changes that need no plan, or else why nothing changes.
fn show_response(
    api: &Api,
    response: &PlanResponse,
    options: &ShowOptions<'_>,
    settings: &Settings,
) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(response);
    }
    if let Some(plan) = &response.plan {
        return show(plan, options, settings);
    }
    if !response.changes.is_empty() {
        return settings.output.text(&describe_changes(&response.changes));
    }
    let message = response.no_plan_reason.as_deref().unwrap_or("no slots need to move");
    api.add_node_addresses(settings).prose(&format!("No plan is needed: {}.", escape(message)))
}

/// Fails if the plan cannot be approved, or if the request is not fulfilled although no plan can do more.
fn require_feasible(response: &PlanResponse) -> Result<(), CliError> {
    match &response.plan {
        Some(plan) => require_approvable(&plan.checks),
        None if response.failures.is_empty() => Ok(()),
        None => Err(CliError::conflict("the request is not fulfilled, for the reasons above")),
    }
}
