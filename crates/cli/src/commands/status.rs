//! `slotkeeper status`: shows the controller that answers, its place in the Raft group, and the group's clusters.
//!
//! It also works while the group has no leader, when an operator needs it most.

use std::fmt::Write as _;

use crate::api::Api;
use crate::commands::{cluster, whoami};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::hints;
use crate::term::output::escape;

/// How many of the 64 hex digits of the state hash the text output shows. The JSON output has all of them.
///
/// The hash is the SHA-256 of the member's replicated state. An operator compares it by eye between members, which must
/// agree at the same log index. A short prefix is enough for that, and its exact length has no meaning.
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
    // A member is ready if it has caught up with the group since its start, and knows a leader.
    let ready = if status.ready { "ready" } else { "NOT READY" };
    // `escape` neutralizes control characters, because these strings come from the network and go to a terminal.
    let mut text = format!(
        "controller {} | member {} in a group of {}: {}, leader {leader}, term {} | {ready}\n",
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
    text += &hints::lines(&status.remedies, settings);
    // Below the table of clusters, `list` says why a rollout is stalled. Those messages name Redis servers by their
    // 40-digit node IDs. `add_node_addresses` fetches the addresses, so that the output shows `HOST:PORT`.
    let settings_with_addresses = cluster::add_node_addresses(&api, &clusters, settings);
    text += &cluster::list(&clusters, &status, &settings_with_addresses);
    settings.output.text(&text)
}
