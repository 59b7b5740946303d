//! Adds advice to the error that stops `slotkeeper maintenance roll` in the middle of a *step*, the restart of one node
//! or host. Those nodes may then still be reserved at the controller, *in maintenance*.

use slotkeeper_core::domain::Condition;
use slotkeeper_core::wire::{NodeRole, NodeView};

use super::step::RollStep;
use crate::api::Api;
use crate::commands::maintenance::format_command;
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::session::Session;

/// Adds where the roll has stopped, and how to go on.
pub(super) fn explain_stop(error: CliError, step: &RollStep, api: &Api, settings: &Settings) -> CliError {
    let CliError::Exit(exit, message) = error else { return error };
    let begun = api.call(api.cluster.show()).map(|cluster| cluster.maintenance).unwrap_or_default();
    let held = match begun.iter().find(|maintenance| maintenance.target == step.target) {
        Some(maintenance) => {
            format!("\n  it stays in maintenance; to end that: {}", format_command("end", maintenance, settings))
        }
        None => String::new(),
    };
    CliError::Exit(exit, format!("stopped at {}: {message}\n  run the same command to continue{held}", step.title()))
}

/// Adds advice to `error` for each server of `step` that has not returned at its address. Nothing identifies a server
/// that has lost both its ID and its address, so repeating the roll would not find it.
pub(super) fn explain_absence(error: CliError, step: &RollStep, session: &Session) -> CliError {
    let CliError::Exit(exit, message) = error else { return error };
    let Session { api, settings, .. } = session;
    let nodes = api.call(api.cluster.nodes()).unwrap_or_default();
    // The advice repeats the flags with which this run has reached the cluster.
    let apply = match &settings.seed_flags {
        Some(flags) => format!("slotkeeper apply{flags}"),
        None => format!("slotkeeper{} apply", settings.global_flags()),
    };
    let may_be_gone = |node: &&NodeView| {
        let condition = node.status.as_ref().map_or(Condition::Unknown, |status| status.condition);
        step.ids().contains(&node.id) && matches!(condition, Condition::Unreachable | Condition::Unknown)
    };
    let advice = nodes.iter().filter(may_be_gone).filter_map(|node| {
        let primary = nodes.iter().find(|other| other.shard == node.shard && other.role == NodeRole::Primary)?;
        let (old, primary) = (node.address.clone(), primary.address.clone());
        Some(format!(
            "\n  if {old} has restarted empty at a NEW address, a roll cannot find it; replace the node instead:\
             \n    {apply} --drain {old} --lost\n    {apply} --add NEW,replica-of={primary}"
        ))
    });
    CliError::Exit(exit, message + &advice.collect::<String>())
}
