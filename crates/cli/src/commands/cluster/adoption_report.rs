//! The output of `slotkeeper cluster adopt`, the command that imports an existing cluster into a controller group.
//!
//! It says what was imported and what to do next. After an import from a running server, it also lists the *drift*: the
//! problems that the controller finds when it compares the servers with the imported topology.

use std::fmt::Write as _;

use slotkeeper_core::wire::AdoptResponse;

use crate::api::Api;
use crate::commands::check::format_drift;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::plural;
use crate::term::table;

/// What an import has read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ImportSource {
    /// A running server, from which the controller has found the others.
    Seed,
    /// A file with the output of `CLUSTER NODES`.
    ClusterNodes,
    /// A file with the JSON topology of a cluster in another controller group.
    Topology,
}

/// Prints the result of an import, and after one from a seed also the problems of the cluster.
pub fn report(response: &AdoptResponse, source: ImportSource, api: &Api, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(response);
    }
    // With these settings, messages show nodes by address instead of by ID.
    let settings = &api.add_node_addresses(settings);
    let cluster = &response.cluster;
    let mut text = format!(
        "Cluster {} adopted: {} in {}, {} unassigned; epoch {}.\n",
        cluster.name,
        plural(cluster.nodes, "node"),
        plural(cluster.shards, "shard"),
        plural(cluster.unassigned, "slot"),
        response.epoch
    );
    // The input describes a Redis cluster, but the cluster's driver, which executes its plans, would not migrate any
    // key. The user has probably created the cluster with the wrong driver.
    if !cluster.driver.capabilities().moves_data && source == ImportSource::ClusterNodes {
        let _ = writeln!(
            text,
            "The cache driver only updates the slot table and sends nothing to the servers. To migrate their \
             slots, run:\n  slotkeeper{} cluster set {} --driver redis",
            settings.global_flags(),
            cluster.name
        );
    }
    text += &table::notes(&response.notes);
    settings.prose(&text)?;
    if source != ImportSource::Seed {
        return Ok(());
    }
    show_problems(api, settings).map_err(|error| error.context("the cluster was adopted, but it could not be checked"))
}

/// Adds a hint to the conflict error of `cluster adopt --replace`. The controller refuses to replace the topology while
/// a plan waits for approval or for its start, so the hint shows how to withdraw that plan. Returns any other error
/// unchanged.
pub fn add_withdrawal_hint(error: CliError, api: &Api, settings: &Settings) -> CliError {
    let CliError::Exit(Exit::Conflict, message) = &error else { return error };
    let plans = api.call(api.cluster.plans()).unwrap_or_default();
    let mut waiting = plans.iter().filter(|plan| plan.state.is_open());
    let Some(plan) = waiting.next() else { return error };
    let command = format!("slotkeeper{} plan withdraw {}", settings.global_flags(), plan.id);
    CliError::conflict(format!(
        "{message}\n  hint: if the waiting plan is not needed, run `{command}` and repeat this command"
    ))
}

/// Prints the drift of the imported cluster and the commands that fix it.
fn show_problems(api: &Api, settings: &Settings) -> Result<(), CliError> {
    let topology = api.call(api.cluster.topology_linearizable())?;
    let create = format!("Next: slotkeeper{} plan create", settings.global_flags());
    // No slot has an owner, so the servers are new. That is not a degraded cluster.
    if topology.table.range_count() == 0 {
        return settings.output.text(&format!(
            "No server owns a slot yet. To include more servers, append --add HOST:PORT[,replica-of=HOST:PORT].\n\
             {create}"
        ));
    }
    let drift = api.call_while("checking the nodes", api.cluster.drift())?.drift;
    let unassigned = topology.table.unassigned_count();
    if drift.is_empty() && unassigned == 0 {
        return Ok(());
    }
    settings.output.text("The cluster is degraded. The adoption changed nothing on the servers.")?;
    // The only problem is unassigned slots, and a plan assigns them.
    if drift.is_empty() {
        return settings.output.text(&create);
    }
    settings.output.text(&format_drift(&topology, &drift, settings).render(settings))
}
