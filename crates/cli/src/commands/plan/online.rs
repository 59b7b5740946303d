//! The subcommands of `slotkeeper plan` that use a controller. They follow the life of a plan:
//!
//! 1. `create` sends a *request*, such as "add this node". The controller answers with a plan, the list of actions that
//!    fulfills it. A change that needs no action applies at once, without a plan.
//! 2. `list` and `show` display plans, and `approve`, `reject` and `withdraw` decide on them.
//! 3. `refresh` plans the same request again, after the cluster has changed.
//! 4. `start` begins the plan's execution, the *rollout*, or queues it behind other work.
//!
//! A *shortfall* is the controller's reason why a request cannot be fulfilled.
//!
//! A plan's *checks* test it for risks, and it cannot be approved if one fails. An approver names the plan by its
//! *digest*, a hash of its content, and accepts its warnings with `--ack`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use slotkeeper_client::{ClientError, PlanHandle};
use slotkeeper_core::domain::{Address, Digest, PlanId, PlanState, ShardId, Slot, WaitKind};
use slotkeeper_core::wire::plan::{PlanView, RebalanceView};
use slotkeeper_core::wire::{
    ApprovalRequest, NodeRef, PlanItem, PlanRequest, PlanResponse, ReasonRequest, ShardRef, StatisticsView, Timestamp,
};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::screen::fit;

use super::args::{ApproveArgs, PlanArgs, PlanCreateArgs, PlanEndArgs, PlanListArgs, PlanShowArgs, StartArgs};
use super::{ShowOptions, detailed_exit, offline, show, statistics};
use crate::api::{self, Api, CONTROLLER_WAIT, PLANNING, select_cluster};
use crate::commands::rollout;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::args::{limits_patch, parse_reason};
use crate::shared::node_spec::{parse_spec, parse_weight};
use crate::shared::prompt::{confirm, require_interactive};
use crate::shared::proposal::{describe_changes, require_approvable, review_url};
use crate::term::output::{OutputFormat, escape, format_explanation};
use crate::term::prefix::resolve_prefix;
use crate::term::table::{left, render, right};

/// The width of the title and reason columns of `plan list`, in characters.
const REASON_SHOWN: usize = 30;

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
    let add = args.add.iter().map(|text| parse_spec(text).map_err(|error| error.context("--add")));
    let add = add.collect::<Result<_, _>>()?;
    let mut body = PlanRequest {
        add,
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
    expand_shard_prefixes(&mut body, &api);
    // `api.node` and `api.shard` resolve an ID, an ID prefix or an address. An address that no node has is passed on,
    // because the controller also resolves host names, published ports and the addresses of removed nodes. If the text
    // is no address either, the first error is reported.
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

/// Fails if the plan cannot be approved, or if the request is not fulfilled although no plan can do more.
fn require_feasible(response: &PlanResponse) -> Result<(), CliError> {
    match &response.plan {
        Some(plan) => require_approvable(&plan.checks),
        None if response.shortfalls.is_empty() => Ok(()),
        None => Err(CliError::conflict("the request is not fulfilled, for the reasons above")),
    }
}

fn print_notes(response: &PlanResponse, settings: &Settings) {
    for note in response.notes.iter().chain(response.shortfalls.iter().map(|shortfall| &shortfall.message)) {
        settings.output.note(&format!("note: {}", escape(note)));
    }
}

/// Proposes a plan and shows it as `args` asks.
pub fn propose(api: &Api, body: &PlanRequest, args: &PlanCreateArgs, settings: &Settings) -> Result<(), CliError> {
    let response = api.call_while(PLANNING, api.cluster.propose(body, args.dry_run))?;
    print_notes(&response, settings);
    let not_empty = response.plan.is_some() || !response.changes.is_empty();
    show_response(api, &response, args.full, !args.dry_run, settings)?;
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

/// Prints the plan, or else the changes that need no plan, or else why nothing changes. `stored` is false in a dry run.
fn show_response(
    api: &Api,
    response: &PlanResponse,
    full: bool,
    stored: bool,
    settings: &Settings,
) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(response);
    }
    if let Some(plan) = &response.plan {
        return show(plan, &ShowOptions { cluster: &settings.cluster, full, stored }, settings);
    }
    if !response.changes.is_empty() {
        return settings.output.text(&describe_changes(&response.changes));
    }
    let message = response.no_plan_reason.as_deref().unwrap_or("no slots need to move");
    api.name_servers(settings).prose(&format!("No plan is needed: {}.", escape(message)))
}

pub fn list(args: &PlanListArgs, settings: &Settings) -> Result<(), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let mut plans = api.call(api.cluster.plans())?;
    if let Some(state) = &args.state {
        plans.retain(|plan| plan.state.as_str() == state);
    }
    plans.sort_by_key(|plan| std::cmp::Reverse(plan.created_at));
    if !settings.output.is_human_readable() {
        return settings.output.json_list(&plans);
    }
    let max_width = if settings.output.format == OutputFormat::Wide { usize::MAX } else { REASON_SHOWN };
    let row = |plan: &PlanItem| {
        let state = match plan.rollout_state {
            // The rollout's state says more, such as `paused` or `blocked`.
            Some(rollout_state) if plan.state == PlanState::Running => rollout_state.as_str(),
            _ if plan.shortfalls.is_empty() => plan.state.as_str(),
            _ => "not fulfilled",
        };
        vec![
            plan.id.to_string(),
            state.to_owned(),
            plan.slots.to_string(),
            format!("{}/{}", plan.approvals.len(), plan.approvals_required),
            plan.author.to_string(),
            plan.created_at.to_string(),
            fit(&plan.title, max_width),
            fit(&plan.reason, max_width),
        ]
    };
    let columns = [
        left("PLAN"),
        left("STATE"),
        right("SLOTS"),
        right("APPROVALS"),
        left("AUTHOR"),
        left("PROPOSED"),
        left("TITLE"),
        left("REASON"),
    ];
    let mut text = render(&columns, &plans.iter().map(row).collect::<Vec<_>>());
    // The table already shows the missing approvals.
    for plan in &plans {
        if let Some(wait) = plan.waiting_for.as_ref().filter(|wait| wait.code != WaitKind::Review) {
            text.extend([plan.id.as_str(), " waits for ", &escape(&wait.message), "\n"]);
        }
    }
    settings.output.text(&text)
}

/// Implements `plan show`. With `--slot` or `--shard`, it prints the planner's reasons instead of the plan.
pub fn show_one(args: &PlanShowArgs, settings: &Settings) -> Result<(), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let handle = api.cluster.plan(&PlanId::new(&args.plan)?);
    let plan = api.call(handle.show())?;
    if args.slot.is_some() || args.shard.is_some() {
        let slot = args.slot.map(Slot::new).transpose()?;
        let shard = args.shard.as_deref().map(|text| find_shard(&plan, text)).transpose()?;
        let response = api.call(handle.explain(slot, shard.as_ref()))?;
        if !settings.output.is_human_readable() {
            return settings.output.json(&response);
        }
        let addresses = api.name_servers(&settings.with_addresses(Addresses::of_plan(&plan))).addresses;
        return settings.output.text(&format_explanation(&response.explanation, settings.output, addresses));
    }
    if settings.output.format == OutputFormat::Html {
        super::print_html(&plan, Some(&api.call(api.cluster.topology())?.table), &settings.cluster, settings)
    } else if settings.output.is_human_readable() {
        show(&plan, &ShowOptions { cluster: &settings.cluster, full: args.full, stored: true }, settings)
    } else {
        settings.output.json(&plan)
    }
}

/// Resolves an ID, an ID prefix or an address among the shards of a plan. The cluster may not have them all.
fn find_shard(plan: &PlanView, text: &str) -> Result<ShardId, CliError> {
    if let Ok(address) = text.parse::<Address>()
        && let Some(shard) = plan.shards.iter().find(|shard| shard.addresses.contains(&address))
    {
        return Ok(shard.id.clone());
    }
    let ids = plan.shards.iter().map(|shard| shard.id.as_str());
    resolve_prefix("shard", text, ids, Exit::NotFound)?.parse().map_err(CliError::from)
}

pub fn approve(args: &ApproveArgs, settings: &Settings) -> Result<(), CliError> {
    let digest: Digest = args.digest.parse().map_err(|error| CliError::from(error).context("--digest"))?;
    let body = ApprovalRequest { digest, acks: args.ack.clone(), reason: parse_reason(args.reason.as_deref())? };
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let response =
        api.try_while(CONTROLLER_WAIT, plan.approve(&body)).map_err(|error| review_error(error, &plan, settings))?;
    show_state(&response, settings)
}

/// Converts the API error from `plan approve` or `plan start` to a CLI error that suggests which command to run next.
fn review_error(error: ClientError, plan: &PlanHandle, settings: &Settings) -> CliError {
    api::with_next_command(error, settings, |problem| match (problem.code.as_str(), problem.state.as_deref()) {
        ("plan-stale", _) => Some(format!("plan refresh {}", plan.id())),
        // `plan show` prints the approval command with the digest and required acknowledgements.
        ("invalid-plan-state", Some("proposed")) => Some(format!("plan show {}", plan.id())),
        // A plan keeps the approval policy that it was created under. A policy change therefore takes effect only after
        // `plan refresh`.
        ("self-approval", _) => Some(format!(
            "cluster set --author-may-approve true && slotkeeper{} plan refresh {}    # only if no other \
             approver is available: requires an admin and applies to all later plans",
            settings.global_flags(),
            plan.id()
        )),
        _ => None,
    })
}

/// Implements `plan withdraw`, or without `withdraw`, `plan reject`.
pub fn end(args: &PlanEndArgs, withdraw: bool, settings: &Settings) -> Result<(), CliError> {
    let body = ReasonRequest { reason: parse_reason(args.reason.as_deref())? };
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let response = if withdraw { api.call(plan.withdraw(&body)) } else { api.call(plan.reject(&body)) }?;
    show_state(&response, settings)
}

/// Prints a plan's state after it was approved, rejected or withdrawn, and suggests which command to run next.
fn show_state(response: &PlanResponse, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(response);
    }
    let Some(plan) = &response.plan else { return settings.output.text("Done.") };
    let mut text = format!("Plan {} is {}", plan.id, plan.state.as_str());
    if matches!(plan.state, PlanState::Proposed | PlanState::Approved) {
        let _ = write!(text, " ({} of {} approvals)", plan.approvals.len(), plan.approvals_required);
    }
    text += ".\n";
    for line in slotkeeper_render::screen::next(plan, &settings.global_flags()) {
        let _ = writeln!(text, "{line}");
    }
    settings.output.text(&text)
}

pub fn refresh(args: &PlanArgs, settings: &Settings) -> Result<(), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let response = api.call_while(PLANNING, plan.refresh(&ReasonRequest::default()))?;
    print_notes(&response, settings);
    show_response(&api, &response, false, true, settings)?;
    require_feasible(&response)
}

/// Prints what a plan waits for, after its start has been queued.
fn show_queued(api: &Api, handle: &PlanHandle, settings: &Settings) -> Result<(), CliError> {
    let outcome = api.call(handle.outcome())?;
    if !settings.output.is_human_readable() {
        return settings.output.json(&outcome);
    }
    let plan = &outcome.plan.id;
    let wait = outcome.waiting_for.map(|wait| format!(" It waits for {}.", escape(&wait.message))).unwrap_or_default();
    let global_flags = settings.global_flags();
    settings.output.text(&format!("Plan {plan} starts in its turn.{wait}\nNext: slotkeeper{global_flags} plan list"))
}

pub fn start(args: &StartArgs, settings: &Settings) -> Result<(), CliError> {
    require_interactive(settings)?;
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let handle = api.cluster.plan(&PlanId::new(&args.plan)?);
    let body = ReasonRequest { reason: parse_reason(args.reason.as_deref())? };
    if !settings.yes {
        let plan = api.call(handle.show())?;
        // Assigned slots had no owner, and get one without a migration.
        let slots = plan.summary.slots + plan.summary.assigned;
        confirm(settings, &format!("Start {} and move {slots} slots in cluster {}?", plan.id, settings.cluster))?;
    }
    let response = api
        .try_while("checking the nodes and rehearsing the moves", handle.start(&body))
        .map_err(|error| review_error(error, &handle, settings))?;
    // There is no response if the plan has been queued instead of started.
    if args.watch {
        let started = if response.is_some() { handle } else { rollout::wait_for_start(&api, &handle, settings)? };
        return rollout::watch(&api, &started, settings);
    }
    let Some(response) = response else { return show_queued(&api, &handle, settings) };
    if !settings.output.is_human_readable() {
        return settings.output.json(&response);
    }
    let plan = handle.id();
    let global_flags = settings.global_flags();
    settings.output.text(&format!(
        "The rollout of {plan} is {}.\nNext: slotkeeper{global_flags} rollout watch {plan}",
        response.rollout.state.as_str()
    ))
}
