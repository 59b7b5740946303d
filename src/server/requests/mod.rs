//! Converts the JSON body that proposes a plan to the controller's [`Request`]. `show` does the reverse.
//!
//! In JSON, a request is one flat object (`PlanRequest`) with many optional fields. The controller has an enum with one
//! variant per kind of request instead, so [`read`] finds out which kind a body means. Several kinds include a `Patch`,
//! which is the change to the cluster's servers.

pub(super) mod show;

use std::collections::BTreeMap;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{Goal, Limits, NODES_MAX, NodeRef, ShardRef, Statistics, hex};
use slotkeeper_core::wire::{
    BoundsPatch, DesiredState, FieldError, NodeSpec, PlanRequest, StatisticsView, SwitchoverRequest,
};

use crate::controller::{
    Addition, BoundsChange, Departure, DesiredNodes, Layout, Patch, Previous, Repair, Request, RequestKind,
    RequestedShard, StartMode, Submission, Switchover, UnresolvedRequest,
};

pub use self::show::show;

/// Validates a request body and converts it. The limits in the body override `policy_limits`.
pub fn read(body: &PlanRequest, policy_limits: &Limits) -> Result<Submission<UnresolvedRequest>, FieldError> {
    // The controller would look up every server before it finds that they do not fit.
    if body.add.len() > NODES_MAX {
        return Err(FieldError::new("add", format!("has {} nodes, but the limit is {NODES_MAX}", body.add.len())));
    }
    body.validate()?;
    let kind = read_kind(body)?;
    if let Some(patch) = &body.limits {
        patch.apply("limits", policy_limits)?;
    }
    let statistics = body.statistics.as_ref().map(Statistics::try_from).transpose();
    let statistics =
        statistics.map_err(|invalid| FieldError::in_field(format!("statistics.{}", invalid.what), &invalid))?;
    Ok(Submission {
        request: Request { kind, limits: body.limits.clone().map(Into::into) },
        reason: body.reason.as_ref().map_or_else(String::new, |text| text.as_str().to_owned()),
        start: if body.start { StartMode::OnApproval } else { StartMode::Manual },
        // The author can replace a waiting plan of their own with this request.
        previous: body.replaces.clone().map(Previous::Amended),
        statistics: statistics.map(Arc::new),
    })
}

/// Converts a valid body, which has the fields of only one kind.
fn read_kind(body: &PlanRequest) -> Result<RequestKind<NodeRef, ShardRef>, FieldError> {
    if let Some(id) = &body.revert {
        return Ok(RequestKind::Revert(id.clone()));
    }
    if let Some(SwitchoverRequest { shard, to }) = body.switchover.clone() {
        return Ok(RequestKind::Switchover(Switchover::Shards(vec![(shard, to)])));
    }
    if body.balance_primaries {
        return Ok(RequestKind::Switchover(Switchover::Balance));
    }
    // The remaining kinds can change the servers. A repair reads two lists differently: `add` has servers that have
    // dropped out of the cluster and return with their keys, and `drain` has dead nodes.
    let patch = read_patch(body)?;
    if body.repair {
        return Ok(RequestKind::Repair(Repair {
            servers: patch.add.into_iter().map(|addition| (addition.address, addition.replica_of)).collect(),
            lost: patch.drain,
            departure: patch.departure,
            discards_stray_keys: body.discard_stray_keys,
        }));
    }
    if let Some(named) = &body.move_slots {
        return Ok(RequestKind::MoveSlots { patch, ranges: named.slots()?.ranges(), to: named.to.clone() });
    }
    // `departure` says whether drained servers are removed, shut down or kept, so by itself it changes nothing.
    let empty_patch = Patch { departure: patch.departure, ..Patch::default() };
    let is_empty = body.desired.is_none() && patch == empty_patch;
    let goal = match body.rebalance {
        Some(view) => Goal::try_from(view)
            .map_err(|invalid| FieldError::in_field(format!("rebalance.{}", invalid.what), &invalid))?,
        // With nothing else to plan, the request can only mean a rebalance. That does not hold if the plan is to start
        // by itself: a script whose lists happen to be empty must not start a rebalance.
        None if is_empty && !body.start => Goal::EXACT_BALANCE,
        None => return Ok(RequestKind::Change(patch)),
    };
    // The request keeps only a hash of uploaded statistics, which tells it apart from one with other numbers.
    let statistics_sha256 = match goal {
        Goal::BalanceLoad { .. } => body.statistics.as_ref().map(hash_statistics),
        _ => None,
    };
    Ok(RequestKind::Rebalance { patch, goal, statistics_sha256 })
}

/// Hashes the numbers without their timestamp, which a client may set anew for each upload.
fn hash_statistics(statistics: &StatisticsView) -> String {
    let json = serde_json::to_vec(&statistics.slots).expect("statistics serialize to JSON");
    hex(&Sha256::digest(json))
}

fn read_patch(body: &PlanRequest) -> Result<Patch<NodeRef, ShardRef>, FieldError> {
    let mut add = Vec::new();
    for (index, spec) in body.add.iter().enumerate() {
        add.push(read_addition(body, index, spec)?);
    }
    let mut bounds = Vec::new();
    for (shard, BoundsPatch { min_slots, max_slots, pinned }) in body.bounds.clone() {
        bounds.push((shard, BoundsChange { min_slots, max_slots, pinned }));
    }
    let departure = if body.keep {
        Departure::Keep
    } else if body.shutdown {
        Departure::Shutdown
    } else {
        Departure::Remove
    };
    Ok(Patch {
        layout: body.desired.as_ref().and_then(read_layout),
        add,
        undrain: body.undrain.clone(),
        drain: body.drain.clone(),
        drain_shards: body.drain_shards.clone(),
        lost: body.lost,
        departure,
        weights: body.reweight.clone().into_iter().collect(),
        bounds,
    })
}

/// Converts `spec`, which is `body.add[index]`.
fn read_addition(body: &PlanRequest, index: usize, spec: &NodeSpec) -> Result<Addition, FieldError> {
    let field = format!("add[{index}]");
    let prefix = format!("{field}.");
    spec.validate(&prefix)?;
    let NodeSpec { name, zone, weight, shard, replica_of, .. } = spec.clone();
    let address = spec.address(&prefix)?;
    let describes_new_node = name.is_some() || zone.is_some() || weight.is_some() || shard.is_some();
    if body.repair && describes_new_node {
        return Err(FieldError::new(field, "can have only address and replica_of in a repair"));
    }
    if !body.repair && body.drain.contains(&NodeRef::Address(address.clone())) {
        return Err(FieldError::new(field, format!("{address} cannot be both added and drained")));
    }
    Ok(Addition { address, name, zone, replica_of, shard, weight })
}

/// Returns `None` if `desired` lists no server. A `Pool` is a flat list, from which the controller forms the shards.
fn read_layout(desired: &DesiredState) -> Option<Layout> {
    let members = if !desired.nodes.is_empty() {
        DesiredNodes::Pool { nodes: desired.nodes.clone(), replicas: desired.replicas.unwrap_or(0) }
    } else if !desired.shards.is_empty() {
        let shards =
            desired.shards.iter().map(|shard| RequestedShard { nodes: shard.nodes.clone(), weight: shard.weight });
        DesiredNodes::Shards(shards.collect())
    } else {
        return None;
    };
    let mut zones = BTreeMap::new();
    for (zone, servers) in &desired.zones {
        zones.extend(servers.iter().map(|server| (server.clone(), zone.clone())));
    }
    Some(Layout { members, zones, prune: desired.prune })
}

/// Returns the field of `body` that names a node or a shard as `name`, such as `drain[2]`. If the controller does not
/// find `name`, the API uses this to point its error at that field.
pub fn find_field(body: &PlanRequest, name: &str) -> Option<String> {
    let mut fields: Vec<(String, String)> = Vec::new();
    for (list, nodes) in [("drain", &body.drain), ("undrain", &body.undrain)] {
        for (index, node) in nodes.iter().enumerate() {
            fields.push((format!("{list}[{index}]"), node.clone().into()));
        }
    }
    for (index, shard) in body.drain_shards.iter().enumerate() {
        fields.push((format!("drain_shards[{index}]"), shard.to_string()));
    }
    for (index, spec) in body.add.iter().enumerate() {
        fields.extend(spec.replica_of.iter().map(|shard| (format!("add[{index}].replica_of"), shard.to_string())));
    }
    fields.extend(body.reweight.keys().map(|shard| (format!("reweight.{shard}"), shard.to_string())));
    fields.extend(body.bounds.keys().map(|shard| (format!("bounds.{shard}"), shard.to_string())));
    fields.extend(body.move_slots.iter().map(|named| ("move_slots.to".to_owned(), named.to.to_string())));
    if let Some(SwitchoverRequest { shard, to }) = body.switchover.clone() {
        fields.push(("switchover.shard".to_owned(), shard.into()));
        fields.extend(to.map(|node| ("switchover.to".to_owned(), node.into())));
    }
    fields.into_iter().find(|(_, named)| named == name).map(|(field, _)| field)
}
