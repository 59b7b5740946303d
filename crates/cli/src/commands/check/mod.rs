//! `slotkeeper check`: reports what is wrong with a cluster, and exits with 3 if anything is.
//!
//! The command normally asks a running group of controllers. With `--seed HOST:PORT`, it starts a temporary *local*
//! controller in this process instead, which reads the topology from that server and its peers.

mod drift;
mod health;
mod nodes;
mod report;

use clap::Args;

pub use self::drift::format_drift;
pub use self::health::HealthSummary;
use crate::error::{CliError, Exit};
use crate::local::StartLocal;
use crate::settings::Settings;
use crate::shared::session::{ServerArgs, Session, StateUse};

#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    #[command(flatten)]
    servers: ServerArgs,
}

/// Prints the report. Returns [`Exit::Conflict`] if it contains any problem. Warnings do not count.
pub fn run(args: &CheckArgs, settings: &Settings, start: StartLocal) -> Result<(), CliError> {
    let session = open_session(args, settings, start)?;
    let mut health = HealthSummary::read(&session.api)?;
    let mut node_table = None;
    if session.is_local() {
        health.look_for_forgotten_replica();
        // The users of a controller group have `node list` instead.
        node_table = Some(nodes::read_nodes(&session.api)?);
    }
    report::print(&health, node_table.as_deref(), &health.add_node_addresses(&session.settings))?;
    if health.is_ok() { Ok(()) } else { Err(CliError::Exit(Exit::Conflict, String::new())) }
}

/// Connects to the controller group, or starts a local controller and lets it read the servers.
fn open_session(args: &CheckArgs, settings: &Settings, start: StartLocal) -> Result<Session, CliError> {
    // The state directory is ignored, so that `check` works while `apply` has it open.
    let mut session = Session::open(&args.servers, Vec::new(), StateUse::Ignore, settings, start)?;
    // A primary without slots then counts as the replica that a shard lacks, so its role shows as drift.
    session.infers_replicas = true;
    session.read_cluster()?;
    if let Some(local) = &session.local {
        local.start_monitor();
    }
    Ok(session)
}
