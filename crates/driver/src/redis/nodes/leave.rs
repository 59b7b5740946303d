//! Removes a node from a Redis cluster. A plan does this after the node has given up its slots and its replicas.
//!
//! 1. [`start_removal`] waits until no slot or replica depends on the node, and sends it `CLUSTER RESET HARD`.
//! 2. [`Removal::forget`] sends `CLUSTER FORGET` to all other nodes.
//! 3. [`Removal::confirm`] checks that the server has not met the cluster again under its new ID.
//!
//! Every step can be repeated after a crash.

use std::collections::BTreeSet;

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Address, Node, NodeId, Topology};

use super::forget::{FORGET_TIMEOUT, RETRY_INTERVAL, forget_everywhere};
use super::members::{address_of, has_expected_id, is_member, members};
use super::removable::{self, is_lost, wait_until_removable};
use super::{Servers, marks};
use crate::nodes::{Depth, LeaseGuard, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::wait::PollTimer;

const RESET: [&str; 3] = ["CLUSTER", "RESET", "HARD"];

/// A removal in which the other nodes have yet to forget the node.
pub(in crate::redis) struct Removal<'a> {
    servers: &'a Servers,
    guard: &'a LeaseGuard,
    topology: &'a Topology,
    id: &'a NodeId,
    /// The survey from before the reset.
    survey: Survey,
    warnings: Vec<String>,
}

/// Waits until the node can be removed, and resets it if it is reachable. Refuses a lost node that is running.
/// Idempotent.
///
/// A reset that fails or is skipped only adds a warning. Call `forget` and then `confirm` on the result.
pub(in crate::redis) async fn start_removal<'a>(
    servers: &'a Servers,
    guard: &'a LeaseGuard,
    topology: &'a Topology,
    id: &'a NodeId,
) -> Result<Removal<'a>, NodesError> {
    let address = address_of(topology, id)?;
    let survey = wait_until_removable(servers, topology, id).await?;
    let mut removal = Removal { servers, guard, topology, id, survey, warnings: Vec::new() };
    if is_member(topology, &removal.survey, id) {
        removal.reset(&address).await?;
    } else if !is_lost(topology, id) {
        // A lost node is not expected to be reset: it is dead, or its server is a member under a new ID.
        let warning = removal.explain_skipped_reset(&address);
        removal.warnings.push(warning);
    }
    Ok(removal)
}

impl Removal<'_> {
    /// Resets the node, so that it gets a new ID and can be added again immediately: `CLUSTER FORGET` bans the old ID
    /// for a minute, and Redis 7.2 and later gossip the ban. If the reset fails, the node keeps its keys and is still
    /// removed.
    async fn reset(&mut self, address: &Address) -> Result<(), NodesError> {
        let Self { servers, guard, topology, id, .. } = *self;
        // Leave a note with the node's ID in the server's script cache. If the user has asked to shut the server down,
        // that step recognizes it by the note after the reset has changed its ID. A failure is ignored here, because
        // the shutdown reports a missing note.
        drop(marks::write_removal(&servers.links, address, id).await);
        let reset = servers.client(address).execute(guard, &RESET, "before-reset").await;
        if let Err(error) = reset {
            // If the reset has failed because this controller is no longer the leader, stop here.
            guard.confirm().await?;
            // The reset may have failed because the node was just promoted, so check again that it can be removed.
            self.survey = servers.survey_cluster(topology, Depth::Views).await;
            removable::check(topology, &self.survey, id)?;
            self.warnings.push(format!(
                "{address} was not reset and keeps its keys ({error}); stop it, and start it with an empty directory \
                 if you use it again"
            ));
        } else if let Err(error) = servers.client(address).rewrite_data_files(guard).await {
            self.warnings.push(format!(
                "{address} was reset, but its data files may still hold keys ({error}); start it with an empty \
                 directory if you use it again"
            ));
        }
        Ok(())
    }

    /// Returns the warning for a node that has not replied as a member of the cluster, and is therefore not reset.
    fn explain_skipped_reset(&self, address: &Address) -> String {
        let reason = match &self.survey.nodes[self.id].report {
            // A server that knows no other node was reset by an earlier attempt.
            Ok(report) if has_expected_id(self.id, report) || report.node_count() == 1 => {
                let advice =
                    if report.facts.is_empty() { "; start it with an empty directory if you use it again" } else { "" };
                return format!("{address} needed no reset because it no longer knows this cluster{advice}");
            }
            Ok(_) => "another node is at that address".to_owned(),
            Err(error) => error.to_string(),
        };
        format!(
            "{address} was not reset ({reason}); keep it from contacting the other nodes, and start it with an \
             empty directory if you use it again"
        )
    }

    /// Makes all other nodes forget the node.
    pub(in crate::redis) async fn forget(&self) -> Result<(), NodesError> {
        forget_everywhere(self.servers, self.guard, self.topology, &self.survey, self.id).await
    }

    /// Checks that the reset server has stayed out of the cluster, and removes it again if not. Call this after
    /// [`Self::forget`]. Returns warnings for the operator.
    ///
    /// A peer may begin a handshake with the node's address just as the node is reset. Valkey 9 does so by itself when
    /// only one of two nodes knows the other. The handshake then adds the server under its new ID, which the ban of
    /// `CLUSTER FORGET` does not cover.
    pub(in crate::redis) async fn confirm(self) -> Result<Vec<String>, NodesError> {
        let Self { servers, guard, topology, id, .. } = self;
        // A node that did not reply with its ID was not reset by this removal.
        let Some(before) = self.survey.report(id).filter(|report| has_expected_id(id, report)) else {
            return Ok(self.warnings);
        };
        let address = &self.survey.nodes[id].address;
        let mut timer = PollTimer::start(RETRY_INTERVAL);
        loop {
            let survey = servers.survey_cluster(topology, Depth::Views).await;
            // Only the same process under a new ID can have met the cluster again.
            let is_reset = |now: &&Reading| now.facts.run_id == before.facts.run_id && !has_expected_id(id, now);
            let Some(server) = survey.report(id).filter(is_reset) else { break };
            let entries = self.list_entries_at_address(&survey);
            let knows_member = topology.nodes().any(|node| server.knows(&node.id));
            let mut related = server.entries().chain(entries.iter().copied());
            let is_meeting = related.any(NodeEntry::is_in_handshake);
            let has_stayed_out = entries.is_empty() && !knows_member && !is_meeting;
            if has_stayed_out {
                break;
            }
            // A server that has gained slots or a primary is in use again, and another reset could lose data.
            let is_unused = server.has_primary_role() && !server.has_slots();
            if !is_unused || timer.has_lasted(FORGET_TIMEOUT) {
                return Err(NodesError::Refused(format!("{address} has met the cluster again since its reset")));
            }
            // A handshake must end first, because it would bring the server back once more.
            if !is_meeting {
                let returned: BTreeSet<&NodeId> = entries.iter().map(|entry| &entry.id).collect();
                servers.client(address).execute(guard, &RESET, "before-reset").await?;
                for id in returned.into_iter().chain(&server.facts.id) {
                    forget_everywhere(servers, guard, topology, &survey, id).await?;
                }
            }
            timer.pause().await;
        }
        Ok(self.warnings)
    }

    /// Returns what the members in `survey` list at the addresses that the node had. Leaves out other recorded nodes,
    /// which may have taken over such an address.
    fn list_entries_at_address<'s>(&self, survey: &'s Survey) -> Vec<&'s NodeEntry> {
        let former = self.survey.reports().filter_map(|(_, report)| report.entry(self.id));
        let addresses: BTreeSet<_> = former.filter_map(|entry| Some((entry.host.as_ref()?, entry.port))).collect();
        let is_there = |entry: &&NodeEntry| {
            entry.host.as_ref().is_some_and(|host| addresses.contains(&(host, entry.port)))
                && (entry.id == *self.id || !survey.nodes.contains_key(&entry.id))
        };
        members(self.topology, survey).into_iter().flat_map(|(_, report)| report.entries()).filter(is_there).collect()
    }
}

impl Servers {
    /// Resets a node if it is reachable, and makes all other nodes forget it. Returns warnings for the operator.
    /// Idempotent.
    pub(in crate::redis) async fn forget(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        id: &NodeId,
    ) -> Result<Vec<String>, NodesError> {
        let removal = start_removal(self, guard, topology, id).await?;
        removal.forget().await?;
        removal.confirm().await
    }

    /// Takes a newly added node out again when its plan is rolled back. Like [`Self::forget`], but refuses a primary
    /// that holds keys. A replica may hold keys, because they are copies.
    pub(in crate::redis) async fn undo_join(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        node: &Node,
    ) -> Result<Vec<String>, NodesError> {
        if let Ok(report) = self.client(&node.into()).report(Depth::Status).await
            && report.facts.id.as_ref() == Some(&node.id)
            && !report.facts.is_replica()
            && report.facts.keys != Some(0)
        {
            let keys = report.facts.describe_keys();
            return Err(NodesError::Refused(format!("{node} cannot leave the cluster: it holds {keys}")));
        }
        self.forget(guard, topology, &node.id).await
    }
}
