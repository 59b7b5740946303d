//! Moves the Raft leadership to a member that can reach the Redis nodes, if a rollout is stalled because the leader
//! cannot.
//!
//! Only the leader runs a rollout, so a network fault between the leader and some nodes stops it, although another
//! member could go on. Every member runs [`transfer_loop`] in the background.
//!
//! The followers decide, because only they know what they can reach. A follower takes over only if it reaches more
//! nodes than the leader, so an outage of the nodes themselves causes no election.

use std::time::Duration;

use slotkeeper_core::domain::{ClusterName, FindingCode, MemberId, PlanState, StopReason};
use tokio::time::sleep;
use tracing::{debug, info};

use crate::controller::events::read_leader_drift;
use crate::controller::{Caller, Cluster, Controller};

/// The time between two comparisons. A follower takes over after two, because the leader's counts can be outdated.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Takes over the leadership once two comparisons in a row have found the same advantage over the same leader.
pub(in crate::controller) async fn transfer_loop(controller: &Controller) {
    let mut previous = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let found = find_advantage(controller).await;
        if found == previous
            && let Some((leader, cluster)) = &found
        {
            take_over(controller, *leader, cluster).await;
            previous = None;
        } else {
            previous = found;
        }
    }
}

async fn take_over(controller: &Controller, leader: MemberId, cluster: &ClusterName) {
    info!(%cluster, leader, "taking over because the leader cannot reach nodes that this member reaches");
    let reason = format!("member {leader} cannot reach nodes of cluster {cluster}");
    let caller = Caller { reason: Some(reason), ..Caller::system("observer") };
    if let Err(error) = controller.member_admin().transfer_leadership(&caller, controller.status().id).await {
        debug!(%cluster, %error, "could not take over the leadership");
    }
}

/// Returns the leader, and a cluster with a stalled rollout of which this member reaches more nodes than the leader.
async fn find_advantage(controller: &Controller) -> Option<(MemberId, ClusterName)> {
    let mut stalled = controller.clusters();
    stalled.retain(|cluster| is_stalled(cluster) && controller.nodes().find_inspector(cluster).is_some());
    if stalled.is_empty() || controller.leading().borrow().is_some() {
        return None;
    }
    let leader = controller.status().leader?;
    let leader_drift = read_leader_drift(controller.group()).await;
    for cluster in stalled {
        let Some(&leader_missed) =
            leader_drift.get(&cluster.name).and_then(|kinds| kinds.get(&FindingCode::Unreachable))
        else {
            continue;
        };
        let Ok(own) = controller.nodes().drift(&cluster.name).await else { continue };
        let own_missed = own.drift.iter().filter(|drift| drift.code() == FindingCode::Unreachable).count();
        // The leader may have changed while this member queried the nodes.
        if (own_missed as u64) < leader_missed && controller.status().leader == Some(leader) {
            return Some((leader, cluster.name.clone()));
        }
    }
    None
}

/// Returns whether the leader has recorded an obstacle (`cause`) for which the rollout waits, such as a node that is
/// down. A rollout that an operator has paused would not go on under another leader either.
fn is_stalled(cluster: &Cluster) -> bool {
    let Some(record) = cluster.active_plan() else { return false };
    let has_cause = record.rollout.as_ref().is_some_and(|rollout| rollout.cause.is_some());
    has_cause && record.state() != PlanState::Stopped(StopReason::Paused)
}
