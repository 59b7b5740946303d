//! `slotkeeper status`: shows the controller that answers, its place in the Raft group, and the group's clusters.
//!
//! It also works while the group has no leader, when an operator needs it most.

use std::fmt::Write as _;

use crate::api::Api;
use crate::commands::{cluster, whoami};
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::escape;

/// The number of characters of the state hash that are shown.
const STATE_HASH_SHOWN: usize = 19;

pub fn run(settings: &Settings) -> Result<(), CliError> {
    let api = Api::open(settings)?;
    let status = api.call(api.client.status())?;
    if !settings.output.is_human_readable() {
        return settings.output.json(&status);
    }
    let principal = api.call(api.client.whoami())?;
    // Read the contacted member's own, possibly stale, state, so that the command works without a quorum.
    let clusters = api.call(api.client.clusters_local())?;
    let leader = status.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string());
    let ready = if status.ready { "ready" } else { "NOT READY" };
    let mut text = format!(
        "controller {} | member {} of {}: {}, leader {leader}, term {} | {ready}\n",
        escape(&status.version),
        status.member_id,
        status.members.len(),
        escape(&status.role),
        status.term
    );
    let _ = writeln!(
        text,
        "committed {} | applied {} | state {} at {}",
        status.committed,
        status.applied,
        escape(status.state_hash.get(..STATE_HASH_SHOWN).unwrap_or(&status.state_hash)),
        status.state_hash_index
    );
    let _ = writeln!(text, "authenticated as {}\n", whoami::describe(&principal));
    if !status.ready {
        text += "warning: no contact with a leader; the following local state may be stale\n";
    }
    for warning in &status.warnings {
        let _ = writeln!(text, "warning: {}", escape(warning));
    }
    text += &cluster::list(&clusters, &status, &cluster::name_servers(&api, &clusters, settings));
    settings.output.text(&text)
}
