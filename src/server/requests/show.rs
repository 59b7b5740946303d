//! Rebuilds the JSON body of a [`Request`], so that a plan can display what was asked for. This reverses `read`.

use slotkeeper_core::domain::Goal;
use slotkeeper_core::wire::{
    self, BoundsPatch, DesiredState, NodeSpec, PlanRequest, SlotMoveRequest, SwitchoverRequest,
};

use crate::controller::{
    Addition, BoundsChange, Departure, DesiredNodes, Layout, Patch, Repair, Request, RequestKind, RequestedShard,
    Switchover,
};

/// Returns the body that asks for `request`, without uploaded statistics. No body can ask for the switchovers of
/// several named shards, which a maintenance can need.
pub fn show(request: &Request) -> Option<PlanRequest> {
    let Request { kind, limits } = request.clone();
    let mut body = PlanRequest { limits: limits.map(Into::into), ..PlanRequest::default() };
    match kind {
        // An empty body would ask for a rebalance.
        RequestKind::Change(patch) if patch == Patch::default() => body.desired = Some(DesiredState::default()),
        RequestKind::Change(patch) => show_patch(patch, &mut body),
        RequestKind::Rebalance { patch, goal, .. } => {
            show_patch(patch, &mut body);
            // Only the controller's own failover of a cache has the goal `DrainOnly`, which no body can express.
            if goal != Goal::DrainOnly {
                body.rebalance = Some(goal.into());
            }
        }
        RequestKind::MoveSlots { patch, ranges, to } => {
            show_patch(patch, &mut body);
            body.move_slots = Some(SlotMoveRequest { ranges, to });
        }
        RequestKind::Repair(Repair { servers, lost, departure, discards_stray_keys }) => {
            show_patch(Patch { lost: !lost.is_empty(), drain: lost, departure, ..Patch::default() }, &mut body);
            for (address, shard) in servers {
                body.add.push(NodeSpec {
                    address: Some(address),
                    replica_of: shard.map(Into::into),
                    ..NodeSpec::default()
                });
            }
            body.repair = true;
            body.discard_stray_keys = discards_stray_keys;
        }
        RequestKind::Switchover(Switchover::Shards(shards)) => {
            let [(shard, to)] = shards.as_slice() else { return None };
            body.switchover = Some(SwitchoverRequest { shard: shard.clone().into(), to: to.clone().map(Into::into) });
        }
        RequestKind::Switchover(Switchover::Balance) => body.balance_primaries = true,
        RequestKind::Revert(id) => body.revert = Some(id),
    }
    Some(body)
}

fn show_patch(patch: Patch, body: &mut PlanRequest) {
    body.desired = patch.layout.map(show_layout);
    for Addition { address, name, zone, replica_of, shard, weight } in patch.add {
        body.add.push(NodeSpec {
            name,
            address: Some(address),
            host: None,
            port: None,
            zone,
            weight,
            shard,
            replica_of,
        });
    }
    body.undrain = patch.undrain.into_iter().map(Into::into).collect();
    body.drain = patch.drain.into_iter().map(Into::into).collect();
    body.drain_shards = patch.drain_shards.into_iter().map(Into::into).collect();
    body.lost = patch.lost;
    body.keep = patch.departure == Departure::Keep;
    body.shutdown = patch.departure == Departure::Shutdown;
    for (shard, weight) in patch.weights {
        body.reweight.insert(shard.into(), weight);
    }
    for (shard, BoundsChange { min_slots, max_slots, pinned }) in patch.bounds {
        body.bounds.insert(shard.into(), BoundsPatch { min_slots, max_slots, pinned });
    }
}

fn show_layout(layout: Layout) -> DesiredState {
    let mut desired = DesiredState { prune: layout.prune, ..DesiredState::default() };
    match layout.members {
        DesiredNodes::Shards(shards) => {
            for RequestedShard { nodes, weight } in shards {
                desired.shards.push(wire::DesiredShard { nodes, weight });
            }
        }
        DesiredNodes::Pool { nodes, replicas } => {
            desired.nodes = nodes;
            desired.replicas = Some(replicas);
        }
    }
    for (server, zone) in layout.zones {
        desired.zones.entry(zone).or_default().push(server);
    }
    desired
}
