//! `plan diff`: compares the inputs, moves and final slot counts of two plans.

use std::fmt::Write as _;

use serde_json::Value;
use slotkeeper_core::domain::{Plan, PlanId};
use slotkeeper_core::wire::plan::MoveView;
use slotkeeper_core::wire::{PlanDiff, PlanView, ShardCount};
use slotkeeper_render::short_ids::ShortIds;

use super::args::{DiffArgs, is_file};
use super::check;
use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::input;
use crate::term::output::{Format, escape};
use crate::term::table::{left, render, right};

/// Fields of a plan's `base` (the topology that it was computed from) that the diff omits, because they are opaque
/// identifiers.
const OMITTED_FIELDS: [&str; 2] = ["cluster_id", "fingerprint"];

pub fn run(args: &DiffArgs, settings: &Settings) -> Result<(), CliError> {
    input::ensure_single_stdin("the two plans", [Some(&args.plan), Some(&args.other)])?;
    let read = |plan: &str| -> Result<(PlanView, Plan), CliError> {
        if is_file(plan) {
            return check::read_verified(plan);
        }
        let api = Api::open(settings)?;
        let view = api.call(api.cluster.plan(&PlanId::new(plan)?).show())?;
        let plan = Plan::try_from(view.clone()).map_err(|error| CliError::error(format!("{plan}: {error}")))?;
        Ok((view, plan))
    };
    let (first, one) = read(&args.plan)?;
    let (second, other) = read(&args.other)?;
    let diff = PlanDiff::between(&one, &other);
    if !settings.output.is_human_readable() {
        return settings.output.json(&diff);
    }
    // All offline plans have the same id, so add the file name to tell them apart.
    let name =
        |id: &PlanId, argument: &str| if is_file(argument) { format!("{id} ({argument})") } else { id.to_string() };
    let one = name(&diff.first, &args.plan);
    let other = name(&diff.second, &args.other);
    let body = text(&diff, [&first, &second], settings.output.format == Format::Wide);
    settings.output.text(&format!("first {one}, second {other}\n{body}"))
}

fn text(diff: &PlanDiff, [first, second]: [&PlanView; 2], wide: bool) -> String {
    let ids = [first, second].into_iter().flat_map(|plan| &plan.shards).map(|shard| shard.id.as_str());
    let names = if wide { ShortIds::full() } else { ShortIds::of(ids) };
    let mut text = String::new();
    let inputs = changed_inputs(first, second, &names);
    if !inputs.is_empty() {
        text += &render(&[left("INPUT"), left("FIRST"), left("SECOND")], &inputs);
    }
    for (which, moves, sign) in [("first", &diff.only_in_first, '-'), ("second", &diff.only_in_second, '+')] {
        if !moves.is_empty() {
            let slots: u32 = moves.iter().map(|entry| entry.slots).sum();
            let slots = if slots == 1 { "1 slot".to_owned() } else { format!("{slots} slots") };
            let _ = writeln!(text, "moved only by the {which}: {slots}");
            for entry in moves {
                text += &line(entry, sign, &names);
            }
        }
    }
    if diff.only_in_first.is_empty() && diff.only_in_second.is_empty() {
        text += if inputs.is_empty() {
            "The plans have identical inputs and moves.\n"
        } else {
            "Both move the same slots.\n"
        };
    }
    let number = |count: Option<u32>| count.map_or_else(|| "-".to_owned(), |count| count.to_string());
    let row = |shard: &ShardCount| {
        vec![names.show(shard.shard.as_str()).to_owned(), number(shard.first), number(shard.second)]
    };
    if !diff.shards.is_empty() {
        let columns = [left("SLOTS AFTER"), right("FIRST"), right("SECOND")];
        text += &render(&columns, &diff.shards.iter().map(row).collect::<Vec<_>>());
    }
    text
}

fn line(entry: &MoveView, sign: char, names: &ShortIds) -> String {
    let from = entry.from.as_ref().map_or("(unassigned)", |from| names.show(from.as_str()));
    let ranges: Vec<String> = entry.ranges.iter().map(ToString::to_string).collect();
    format!("  {sign} {from} -> {}  {}  {}\n", names.show(entry.to.as_str()), entry.slots, ranges.join(","))
}

/// Compares the `intent`, `base`, `limits` and `reverts` of two plans. Returns a table row
/// `[field, first value, second value]` for each field that differs.
fn changed_inputs(first: &PlanView, second: &PlanView, names: &ShortIds) -> Vec<Vec<String>> {
    let parts = |plan: &PlanView| {
        [
            ("", serde_json::to_value(&plan.intent)),
            ("base ", serde_json::to_value(&plan.base)),
            ("", serde_json::to_value(&plan.limits)),
            ("", serde_json::to_value(std::collections::BTreeMap::from([("reverts", &plan.reverts)]))),
        ]
    };
    let mut rows = Vec::new();
    for ((prefix, first), (_, second)) in parts(first).into_iter().zip(parts(second)) {
        let (Ok(Value::Object(first)), Ok(Value::Object(second))) = (first, second) else { continue };
        let mut keys: Vec<&String> = first.keys().chain(second.keys()).collect();
        keys.sort_unstable();
        keys.dedup();
        for key in keys {
            let a = first.get(key).unwrap_or(&Value::Null);
            let b = second.get(key).unwrap_or(&Value::Null);
            if a != b && !OMITTED_FIELDS.contains(&key.as_str()) {
                rows.push(vec![
                    format!("{prefix}{}", key.replace('_', " ")),
                    names.shorten(&format_value(a)),
                    names.shorten(&format_value(b)),
                ]);
            }
        }
    }
    rows
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => escape(text),
        Value::Array(list) if list.is_empty() => "-".to_owned(),
        Value::Array(list) => list.iter().map(format_value).collect::<Vec<_>>().join(","),
        Value::Object(fields) if fields.contains_key("shard") && fields.contains_key("weight") => {
            format!("{}={}", format_value(&fields["shard"]), fields["weight"])
        }
        Value::Object(fields) => fields.iter().map(|(_, value)| format_value(value)).collect::<Vec<_>>().join(" "),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}
