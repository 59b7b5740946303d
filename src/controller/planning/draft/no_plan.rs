//! Explains why a request needs no plan.

use slotkeeper_core::domain::{PlanBody, ShardChange, ShardState};
use slotkeeper_planner::{Facts, Roles};

use crate::controller::Cluster;
use crate::controller::planning::scope::MoveScope;
use crate::controller::planning::task::Strategy;

/// Tells the user why `body` has no actions. Adds a warning if one zone or host has too many of the primaries.
pub(super) fn describe_no_plan(
    cluster: &Cluster,
    strategy: &Strategy,
    body: PlanBody,
    scope: &MoveScope,
    facts: Option<&Facts>,
) -> String {
    // The planner's reason is about shares. It explains nothing if the user has not asked for a balance, and all shards
    // have their shares anyway.
    let is_only_about_servers = *strategy == Strategy::Resize && body.shards.iter().all(has_its_share);
    let reason = if scope.forbids_moves || is_only_about_servers {
        "no slot has to move, and no server needs an action".to_owned()
    } else {
        body.no_plan_reason.unwrap_or_else(|| "every shard has its share".to_owned())
    };
    let roles = Roles { topology: &cluster.topology(), facts, reserved: &cluster.reserved_nodes() };
    match roles.check_concentration() {
        Some(risk) => format!("{reason}; but {risk}"),
        None => reason,
    }
}

/// Returns whether a shard ends with the slots that it should have: none if it is draining, and otherwise its share.
fn has_its_share(shard: &ShardChange) -> bool {
    if shard.state == ShardState::Draining {
        return shard.after == 0;
    }
    (shard.quota.floor()..=shard.quota.ceil()).contains(&shard.after.into())
}
