//! Fits a list of workers to their health, so that one failing worker never keeps the rest of the list from taking
//! effect. A platform sends such a list every few seconds, and during a deploy it always has workers that start or
//! stop.
//!
//! | A listed worker that | Is |
//! |---|---|
//! | Is new and fails its probe, or is unhealthy | Ejected: it has no slots until it is healthy |
//! | Has only begun to fail its probes | Left with its slots, but gets no further ones |
//! | Was ejected and is still recovering | Left without slots, unless no other worker passes its probe |

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{DriverKind, HealthStatus, Instant, Node, NodeId, ShardState};
use slotkeeper_driver::health::ProbeError;

use super::Attempt;
use crate::controller::planning::task::{Difference, NodeActions};
use crate::controller::{Change, Cluster, ControlError, Request};
use crate::state::FailedProbe;

/// The most workers for which a response has a note.
const NOTES_MAX: usize = 10;

/// Returns whether `request` has a list of all workers of a cluster.
pub(super) fn lists_workers(driver: DriverKind, request: &Request) -> bool {
    driver.capabilities().fences_owners && request.lists_cluster()
}

impl Attempt<'_> {
    /// Returns whether [`Self::fit_to_health`] probes the nodes of this request, so that no later step has to.
    pub(super) fn probes_list(self, cluster: &Cluster) -> bool {
        cluster.probes_workers() && lists_workers(cluster.driver, &self.submission.request)
    }

    /// Probes the workers that the request lists, and changes `difference` so that those which fail get no slots. Does
    /// nothing for any other request.
    ///
    /// # Errors
    /// Fails if no listed worker passes its probe.
    pub(super) async fn fit_to_health(
        self,
        cluster: &Cluster,
        difference: &mut Difference,
    ) -> Result<(), ControlError> {
        if !self.probes_list(cluster) {
            return Ok(());
        }
        // Authorize first, because a probe can send a password to a new address.
        let mut additions = difference.changes.clone();
        additions.retain(|change| matches!(change, Change::AddNode { .. }));
        self.authorize_changes(cluster, &additions)?;

        let mut workers: Vec<Node> = additions.iter().flat_map(Change::new_nodes).cloned().collect();
        workers.extend(difference.listed.iter().filter_map(|id| Some(cluster.nodes.get(id)?.value.clone())));
        let errors = self.controller.nodes().probe_workers(self.caller, cluster, &workers).await?;
        check_some_pass(&workers, &errors)?;
        self.check_few_are_late(cluster, &workers, &errors).await?;
        // The probe of an address outside `allow_networks` is inconclusive.
        let is_forbidden = |node: &Node| matches!(errors.get(&node.id), Some(ProbeError::Inconclusive(_)));
        difference.is_approved_in_advance = cluster.is_within_worker_range(&self.submission.request)
            && !additions.iter().flat_map(Change::new_nodes).any(is_forbidden);
        let has_range = cluster.policy.auto_approve_workers.is_some() && cluster.policy.approvals > 0;
        if has_range && !difference.is_approved_in_advance {
            keep_ejected_workers(cluster, difference);
        }
        // A probe can take its whole timeout, in which the leader may have found more workers unhealthy.
        let latest = self.controller.cluster(&cluster.name)?;
        let fitting = Fitting { cluster, latest: &latest, errors: &errors, now: self.controller.now() };
        fitting.apply(&workers, difference);
        Ok(())
    }

    /// Refuses a list if more workers are slow than a failover may eject. They are probably overloaded, or the
    /// controller is, and their slots would only overload the others too.
    async fn check_few_are_late(
        self,
        cluster: &Cluster,
        workers: &[Node],
        errors: &BTreeMap<NodeId, ProbeError>,
    ) -> Result<(), ControlError> {
        let percent_max = usize::from(cluster.policy.health.max_ejected_percent);
        let are_too_many = |count: usize| count > 1 && count * 100 > workers.len() * percent_max;
        if !are_too_many(errors.len()) {
            return Ok(());
        }
        let failing = workers.iter().filter(|worker| errors.contains_key(&worker.id)).collect();
        let late = self.controller.nodes().list_late_workers(cluster, failing).await;
        match late.iter().find(|worker| !cluster.is_lost(&worker.id)) {
            Some(first) if are_too_many(late.len()) => Err(ControlError::NodeUnreachable(format!(
                "nothing was changed, because {} of the {} listed workers, such as {first}, reply too late, and the \
                 others would get all slots; relieve them, raise the probe's timeout, or leave them out of the list",
                late.len(),
                workers.len()
            ))),
            _ => Ok(()),
        }
    }

    /// Returns whether a list must move nothing, and says why in `difference`. A platform repeats its list every few
    /// seconds, which would undo each move of an operator at once.
    pub(super) fn keeps_operators_layout(self, cluster: &Cluster, difference: &mut Difference) -> bool {
        let request = &self.submission.request;
        let is_unchanged = difference.changes.is_empty() && difference.node_actions == NodeActions::default();
        if !lists_workers(cluster.driver, request) || request.count_plainly_listed().is_none() || !is_unchanged {
            return false;
        }
        let mut shards = cluster.shards.values().zip(cluster.table.counts());
        let has_draining_owner = shards.any(|(shard, slots)| slots > 0 && shard.value.state == ShardState::Draining);
        if has_draining_owner || cluster.table.unassigned_count() > 0 {
            return false;
        }
        let moves = cluster.plans.values().filter(|record| record.plan.body.touched() > 0);
        let started = moves.filter_map(|record| Some(((record.rollout.as_ref()?.started_at, record.sequence), record)));
        let Some((_, last)) = started.max_by_key(|(order, _)| *order) else { return false };
        if last.plan.author.is_system() || last.request.count_plainly_listed().is_some() {
            return false;
        }
        let plan = &last.plan.id;
        difference.notes.push(format!("the list has not changed, so the slots stay where plan {plan} has put them"));
        true
    }
}

/// Keeps on record the ejected workers that a list outside the approved range omits. Their removal would need no
/// review, but their return would then need one.
fn keep_ejected_workers(cluster: &Cluster, difference: &mut Difference) {
    let is_ejected = |node: &NodeId| cluster.health.get(node).is_some_and(|health| health.ejected);
    let (kept, removed): (Vec<_>, _) = difference.node_actions.removals.iter().cloned().partition(is_ejected);
    difference.node_actions.removals = removed;
    let kept_shards: BTreeSet<_> = kept.iter().filter_map(|node| cluster.shards.containing(node)).collect();
    difference
        .changes
        .retain(|change| !matches!(change, Change::SetShard { shard, .. } if kept_shards.contains(shard)));
    if !kept.is_empty() {
        difference.notes.push("the list is not approved in advance, so the ejected workers stay on record".to_owned());
    }
}

/// Refuses a list in which every worker has an error. The fault may then be in the controller's own network.
fn check_some_pass(workers: &[Node], errors: &BTreeMap<NodeId, ProbeError>) -> Result<(), ControlError> {
    if workers.iter().any(|worker| !errors.contains_key(&worker.id)) {
        return Ok(());
    }
    let Some(first) = workers.first() else { return Ok(()) };
    let error = &errors[&first.id];
    let reason = format!("nothing was changed, because no listed worker passes its probe; {first} fails with: {error}");
    Err(ControlError::NodeUnreachable(reason))
}

/// What is known about the health of the listed workers.
struct Fitting<'a> {
    /// The cluster with which the list was compared.
    cluster: &'a Cluster,
    /// The cluster after the probes, which has the most recent health.
    latest: &'a Cluster,
    /// The error of each listed worker that fails its probe.
    errors: &'a BTreeMap<NodeId, ProbeError>,
    now: Instant,
}

impl Fitting<'_> {
    fn apply(&self, workers: &[Node], difference: &mut Difference) {
        difference.failing = self.errors.keys().cloned().collect();
        difference.changes.retain(|change| match change {
            Change::UndrainNode { node } => !(self.cluster.is_lost(node) && self.errors.contains_key(node)),
            _ => true,
        });
        for change in &mut difference.changes {
            // No worker serves the slots of an unhealthy one. As a loss, its removal does not wait for a time window.
            if let Change::DrainNode { node, lost } = change {
                *lost |= self.latest.health_status(node) == HealthStatus::Unhealthy;
            }
        }

        let mut notes = Vec::new();
        let mut recovering = Vec::new();
        let mut has_ready_worker = false;
        for worker in workers {
            let return_to_service = Change::UndrainNode { node: worker.id.clone() };
            match self.errors.get(&worker.id) {
                Some(error) => notes.push(self.exclude(worker, error, &mut difference.changes)),
                None if self.cluster.is_lost(&worker.id) && !difference.changes.contains(&return_to_service) => {
                    recovering.push((worker, return_to_service));
                }
                None => has_ready_worker = true,
            }
        }
        for (worker, return_to_service) in recovering {
            if has_ready_worker {
                notes.push(format!("{worker} is recovering, and gets slots once it has passed its probes for longer"));
            } else {
                difference.changes.push(return_to_service);
            }
        }
        let omitted = notes.len().saturating_sub(NOTES_MAX);
        difference.notes.extend(notes.into_iter().take(NOTES_MAX));
        if omitted > 0 {
            difference.notes.push(format!("the same applies to {omitted} more of the listed workers"));
        }
    }

    /// Ejects a failing worker, unless it has only begun to fail. Returns the note for the user.
    fn exclude(&self, worker: &Node, error: &ProbeError, changes: &mut Vec<Change>) -> String {
        let id = &worker.id;
        let is_new = !self.cluster.nodes.contains_key(id);
        if !self.cluster.is_lost(id) {
            if self.latest.is_ejection_declined(id) {
                return format!(
                    "{worker} fails its probe, but keeps its slots because a person has rejected its failover; to move \
                     them, leave it out of the list"
                );
            }
            if !is_new && self.latest.health_status(id) != HealthStatus::Unhealthy {
                return format!("{worker} gets no further slots until it passes its probe: {error}");
            }
            let probe = FailedProbe { at: self.now, error: error.to_string() };
            changes.push(Change::EjectNode { node: id.clone(), probe });
        }
        format!("{worker} gets no slots until it passes its probe: {error}")
    }
}

/// Returns `changes` without those that eject a worker, or add one that they eject.
pub(super) fn omit_ejections(changes: &[Change]) -> Vec<Change> {
    let mut ejected = BTreeSet::new();
    for change in changes {
        if let Change::EjectNode { node, .. } = change {
            ejected.insert(node);
        }
    }
    let mut remaining = Vec::new();
    for change in changes {
        match change {
            Change::AddNode { node, .. } if ejected.contains(&node.id) => {}
            Change::EjectNode { .. } => {}
            _ => remaining.push(change.clone()),
        }
    }
    remaining
}
