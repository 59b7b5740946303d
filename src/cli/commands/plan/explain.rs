//! Explains a plan's decision for one slot or shard.

use crate::cli::error::CliError;
use crate::cli::term::output::{Output, format_explanation};
use crate::domain::{Plan, ShardId, Slot, SlotTable};
use crate::plan::{self, Known};

/// Explains a plan without a controller. `table` is the plan's base slot table.
pub fn offline(
    plan: &Plan,
    table: &SlotTable,
    slot: Option<u16>,
    shard: Option<&str>,
) -> Result<Vec<String>, CliError> {
    let mut lines = Vec::new();
    if let Some(slot) = slot.map(Slot::new).transpose()? {
        // Ownership history is not available offline.
        lines.extend(plan::explain_slot(plan, &Known { owner: table.owner(slot), earlier: None }, slot));
    }
    if let Some(text) = shard {
        let mut known = plan.body.shards.iter().map(|change| &change.id);
        let mut prefixed = known.clone().filter(|id| id.as_str().starts_with(text));
        let id: Option<&ShardId> = known.find(|id| id.as_str() == text).or_else(|| {
            let first = prefixed.next();
            if prefixed.next().is_none() { first } else { None }
        });
        let unknown = || CliError::invalid(format!("--explain-shard: shard {text:?} is unknown or ambiguous"));
        lines.extend(plan::explain_shard(plan, id.ok_or_else(unknown)?).ok_or_else(unknown)?);
    }
    Ok(lines)
}

pub fn show(explanation: &[String], output: Output) -> Result<(), CliError> {
    if output.is_human_readable() {
        return output.text(&format_explanation(explanation, output));
    }
    output.json(&serde_json::json!({ "explanation": explanation }))
}
