//! `slotkeeper plan list` and `plan show`, which print the plans that a controller has stored.

use slotkeeper_core::domain::{Address, PlanId, ShardId, Slot, WaitKind};
use slotkeeper_core::wire::PlanItem;
use slotkeeper_core::wire::plan::PlanView;
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::screen::fit;

use super::args::{PlanListArgs, PlanShowArgs};
use super::{ShowOptions, show};
use crate::api::{Api, select_cluster};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::{OutputFormat, escape, format_explanation};
use crate::term::prefix::resolve_prefix;
use crate::term::table::{left, render, right};

/// The width of the title and reason columns of `plan list`, in characters.
const REASON_SHOWN: usize = 30;

pub fn list(args: &PlanListArgs, settings: &Settings) -> Result<(), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let mut plans = api.call(api.cluster.plans())?;
    if let Some(state) = &args.state {
        plans.retain(|plan| state.matches(plan.state));
    }
    plans.sort_by_key(|plan| std::cmp::Reverse(plan.created_at));
    if !settings.output.is_human_readable() {
        return settings.output.json_list(&plans);
    }
    let max_width = if settings.output.format == OutputFormat::Wide { usize::MAX } else { REASON_SHOWN };
    let row = |plan: &PlanItem| {
        vec![
            plan.id.to_string(),
            plan.state.to_string(),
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
        let addresses = api.add_node_addresses(&settings.with_addresses(Addresses::of_plan(&plan))).addresses;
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
