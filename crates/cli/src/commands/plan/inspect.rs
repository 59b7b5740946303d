//! `slotkeeper plan list`, `plan show` and `plan diff`, which print and compare the plans that a controller has stored.

use std::fmt::Write as _;

use slotkeeper_core::domain::{Address, NodeId, PlanId, ShardId, Slot, WaitKind};
use slotkeeper_core::wire::plan::MoveView;
use slotkeeper_core::wire::{FieldDiff, PlanDiff, PlanItem, PlanView, ShardCount};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::screen::fit;
use slotkeeper_render::short_ids::ShortIds;

use super::args::{DiffArgs, PlanListArgs, PlanShowArgs};
use super::{ShowOptions, show};
use crate::api::{Api, select_cluster};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::{OutputFormat, WIDTH, escape, format_explanation, resolve_prefix, wrap};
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

/// Compares two plans, for example a plan and the refresh that has replaced it.
///
/// The controller computes the difference. The command prints its three parts: the properties that differ, the slot
/// moves that only one plan has, and the number of slots that each plan leaves on each shard.
pub fn run(args: &DiffArgs, settings: &Settings) -> Result<(), CliError> {
    let (one, other) = (PlanId::new(&args.plan)?, PlanId::new(&args.other)?);
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let diff = api.call(api.cluster.plan(&one).diff(&other))?;
    if !settings.output.is_human_readable() {
        return settings.output.json(&diff);
    }
    // The plans have the addresses of the shards that the difference names.
    let first = api.call(api.cluster.plan(&one).show())?;
    let second = api.call(api.cluster.plan(&other).show())?;
    let body = format_diff(&diff, [&first, &second], settings.output.format == OutputFormat::Wide);
    settings.output.text(&format!("first {one}, second {other}\n{body}"))
}

/// Formats the three parts. With `wide`, IDs are shown in full and lines are not wrapped.
fn format_diff(diff: &PlanDiff, [first, second]: [&PlanView; 2], wide: bool) -> String {
    let shards = [first, second].into_iter().flat_map(|plan| &plan.shards);
    let ids = shards.flat_map(|shard| shard.nodes.iter().map(NodeId::as_str).chain([shard.id.as_str()]));
    let short_ids = if wide { ShortIds::full() } else { ShortIds::of(ids) };
    let addresses =
        if wide { Addresses::default() } else { Addresses::of_plan(first).merge(Addresses::of_plan(second)) };
    let by_address = short_ids.with_addresses(addresses.into());
    format_fields(diff, &by_address, wide) + &format_moves(diff, &by_address) + &format_slot_counts(diff, &by_address)
}

fn format_fields(diff: &PlanDiff, names: &ShortIds, wide: bool) -> String {
    let mut text = String::new();
    for FieldDiff { field, first, second } in &diff.fields {
        let _ = writeln!(text, "{}", names.shorten(field));
        for (sign, value) in [('-', first), ('+', second)] {
            let value = match value {
                None => "(none)".to_owned(),
                Some(value) if field == "reason" => escape(value),
                Some(value) => names.shorten(&escape(value)),
            };
            let lines = if wide { vec![value] } else { wrap(&value, WIDTH - 4) };
            let _ = writeln!(text, "  {sign} {}", lines.join("\n    "));
        }
    }
    text
}

fn format_moves(diff: &PlanDiff, names: &ShortIds) -> String {
    let mut text = String::new();
    for (which, moves, sign) in [("first", &diff.only_in_first, '-'), ("second", &diff.only_in_second, '+')] {
        if !moves.is_empty() {
            let slots: u32 = moves.iter().map(|entry| entry.slots).sum();
            let slots = if slots == 1 { "1 slot".to_owned() } else { format!("{slots} slots") };
            let _ = writeln!(text, "moved only by the {which}: {slots}");
            for entry in moves {
                text += &format_move(entry, sign, names);
            }
        }
    }
    if diff.only_in_first.is_empty() && diff.only_in_second.is_empty() {
        text += if diff.fields.is_empty() {
            "The plans have identical properties and moves.\n"
        } else {
            "Both move the same slots.\n"
        };
    }
    text
}

fn format_move(entry: &MoveView, sign: char, names: &ShortIds) -> String {
    let from = entry.from.as_ref().map_or("(unassigned)", |from| names.shard(from.as_str()));
    let ranges: Vec<String> = entry.ranges.iter().map(ToString::to_string).collect();
    format!("  {sign} {from} -> {}  {}  {}\n", names.shard(entry.to.as_str()), entry.slots, ranges.join(","))
}

fn format_slot_counts(diff: &PlanDiff, names: &ShortIds) -> String {
    if diff.shards.is_empty() {
        return String::new();
    }
    let number = |count: Option<u32>| count.map_or_else(|| "-".to_owned(), |count| count.to_string());
    let row = |shard: &ShardCount| {
        vec![names.shard(shard.shard.as_str()).to_owned(), number(shard.first), number(shard.second)]
    };
    let columns = [left("SLOTS AFTER"), right("FIRST"), right("SECOND")];
    render(&columns, &diff.shards.iter().map(row).collect::<Vec<_>>())
}
