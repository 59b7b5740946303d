//! Reads which of a rollout's temporary changes are in place on the servers, so that an operator learns what an
//! interrupted rollout has left behind. `docs/guarantees.md` lists them all.
//!
//! These changes are slots that are `MIGRATING` or `IMPORTING`, running atomic migrations,
//! `cluster-allow-replica-migration no`, and vetoes (see `actions::veto`). A veto shows as a disagreement about a
//! slot's owner.

use futures::future::join_all;
use slotkeeper_core::domain::{Address, FindingCode, Node, Topology};

use super::members::live_shards;
use super::{REPLICA_MIGRATION, Servers, marks, other_migrations};
use crate::drift::{ExpectedChanges, drift};
use crate::nodes::{Depth, Survey};

impl Servers {
    /// Describes the open slots, vetoes, atomic migrations and changed settings, one per line. Changes nothing.
    pub async fn list_temporary_changes(&self, topology: &Topology) -> Vec<String> {
        let survey = self.survey_cluster(topology, Depth::Views).await;
        // With no expected changes, drift detection reports the rollout's own open slots and vetoes too.
        let mut found = drift(topology, &survey, &ExpectedChanges::default());
        found.retain(|finding| matches!(finding.code(), FindingCode::OpenSlot | FindingCode::Disagreement));
        let mut changes: Vec<String> = found.into_iter().map(|finding| finding.to_string()).collect();
        let (reached, silent): (Vec<&Node>, Vec<&Node>) =
            live_shards(topology).map(|shard| &shard.primary).partition(|node| survey.report(&node.id).is_some());
        // Either side of a move shows its open slots, so they can be missed only if two primaries do not reply.
        if let [one, other, ..] = silent[..] {
            changes.push(format!("slots may be open on {one} and {other}, which do not reply"));
        }
        let addresses: Vec<Address> = reached.into_iter().map(Address::from).collect();
        let tasks = join_all(addresses.iter().map(|address| other_migrations::find_task(self, address))).await;
        // A failed query is listed too, because a migration may be running there.
        changes.extend(tasks.into_iter().filter_map(|task| task.unwrap_or_else(Some)));
        changes.extend(list_changed_settings(self, topology, &survey).await);
        changes
    }
}

/// Describes each node on which slotkeeper, and not an operator, has turned replica migration off.
pub(super) async fn list_changed_settings(servers: &Servers, topology: &Topology, survey: &Survey) -> Vec<String> {
    // The setting does not show who has changed it. Only the mark that slotkeeper leaves on the server does.
    let may_be_off =
        |node: &&Node| survey.report(&node.id).is_some_and(|report| report.facts.replica_migration != Some(true));
    let candidates = topology.nodes().filter(may_be_off).collect();
    let suspended = marks::list_suspended(&servers.links, candidates).await;
    suspended.into_iter().map(|node| format!("slotkeeper has turned {REPLICA_MIGRATION} off on {node}")).collect()
}
