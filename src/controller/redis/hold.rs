//! Holds a Redis cluster while this group changes it, so that no other slotkeeper does.
//!
//! The hold consists of named connections to the cluster's servers. Another controller group, or an `apply` command,
//! sees those names and refuses to start. The driver implements it, and this module decides when to have it:
//!
//! - A request that starts a plan or a maintenance calls [`take_hold`] before it checks the nodes.
//! - [`keep_holds`] runs on every member, and holds each cluster that has a rollout or a maintenance. A leader change
//!   therefore leaves no gap.
//!
//! `LINGER` is the short time for which a hold outlasts one step, so that no other slotkeeper gets in before the next.

use std::collections::BTreeMap;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterName, Node, NodeState, PlanId};
use slotkeeper_driver::hold::{Hold, HoldRequest, HoldState, Holder, LINGER};
use tokio::time::{Instant, sleep, timeout};

use crate::controller::{Cluster, Controller};

/// The minimum time between two updates of the holds.
const UPDATE_INTERVAL: Duration = Duration::from_millis(50);
/// A member that has had no leader for this long lets go. The rollout may have ended without its knowledge.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);

/// Keeps a hold for [`LINGER`] after it is dropped. That bridges the time until the next request takes the hold, or
/// until [`keep_holds`] sees the new rollout.
pub(in crate::controller) struct Lingering(Option<Hold>);

impl Drop for Lingering {
    fn drop(&mut self) {
        if let (Some(hold), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(async move {
                sleep(LINGER).await;
                drop(hold);
            });
        }
    }
}

/// Requests the hold if `cluster` has a rollout or a maintenance, and its driver can hold it.
#[must_use]
pub fn hold_if_busy(controller: &Controller, cluster: &Cluster) -> Option<Hold> {
    // A rollout that was restored from a backup has no hold until an operator resumes it.
    let plan = cluster.first_rollout().filter(|record| !record.state().is_restored()).map(|record| &record.plan.id);
    if plan.is_none() && cluster.maintenance.is_empty() {
        return None;
    }
    request_hold(controller, cluster, plan)
}

/// Holds all busy clusters until the future is dropped or the Raft group shuts down.
pub async fn keep_holds(controller: &Controller) {
    let mut applied = controller.applied();
    let mut holds: BTreeMap<ClusterName, Hold> = BTreeMap::new();
    let mut leaderless_since: Option<Instant> = None;
    loop {
        applied.borrow_and_update();
        let standing = controller.standing();
        if standing.leader.is_some() {
            leaderless_since = None;
        } else if leaderless_since.is_none() {
            leaderless_since = Some(Instant::now());
        }
        // A member that has not caught up since its start (`recovered`), or has long had no leader, may see rollouts
        // that have ended. It holds nothing, or it could block other slotkeepers for good.
        let is_state_current = standing.recovered && leaderless_since.is_none_or(|at| at.elapsed() < LEADERLESS_MAX);

        // Request the new holds before the old ones are dropped, so that a cluster that stays busy is never released.
        let mut next = BTreeMap::new();
        if is_state_current {
            for cluster in controller.clusters() {
                if let Some(hold) = hold_if_busy(controller, &cluster) {
                    next.insert(cluster.name.clone(), hold);
                }
            }
        }
        drop(std::mem::replace(&mut holds, next));

        // The timeout lets this loop notice a lost leader. The channel fails once the Raft group has shut down.
        if let Ok(Err(_)) = timeout(LINGER, applied.changed()).await {
            return;
        }
        sleep(UPDATE_INTERVAL).await;
    }
}

/// Takes the hold for a request, which must read the nodes afterwards. `plan` is `None` for maintenance.
///
/// # Errors
/// Returns the slotkeeper that has the hold.
pub(in crate::controller) async fn take_hold(
    controller: &Controller,
    cluster: &Cluster,
    plan: Option<&PlanId>,
) -> Result<Lingering, Holder> {
    let mut hold = request_hold(controller, cluster, plan);
    if let Some(hold) = &mut hold
        && let HoldState::Refused(holder) = hold.wait_for_answer().await
    {
        return Err(holder);
    }
    Ok(Lingering(hold))
}

/// Keeps the hold of a busy cluster until shortly after the result is dropped.
pub(in crate::controller) fn prolong_hold(controller: &Controller, cluster: &Cluster) -> Lingering {
    Lingering(hold_if_busy(controller, cluster))
}

/// Asks the driver for the hold, without waiting for the servers' answer. Returns `None` if the driver has no hold. The
/// hold lasts until the result is dropped.
fn request_hold(controller: &Controller, cluster: &Cluster, plan: Option<&PlanId>) -> Option<Hold> {
    let inspector = controller.nodes().find_inspector(cluster)?;
    let nodes = cluster.nodes.values().map(|node| node.value.clone()).filter(|node| node.state != NodeState::Lost);
    let (joined, unjoined): (Vec<Node>, Vec<Node>) = nodes.partition(|node| cluster.has_joined(&node.id));
    // A cluster that is being created has only servers that have yet to join.
    let nodes = if joined.is_empty() { unjoined } else { joined };
    inspector.driver().hold(&cluster.name, HoldRequest { cluster: cluster.id.clone(), nodes, plan: plan.cloned() })
}
