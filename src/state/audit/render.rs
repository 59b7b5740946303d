//! Turns audit events into the messages that operators read in the audit log, with one match arm per event.
//!
//! The log stores only the typed events, and their text is rendered on each read. It can therefore be changed freely,
//! without breaking the hashes that chain the records.

use std::fmt::{self, Display, Formatter, Write as _};

use serde_json::Value;
use slotkeeper_core::domain::{Address, NodeId, NodeState, SLOT_COUNT, ShardId, Zone, is_generated_id, plural};

use super::{ActionBatch, AuditEvent, MovedSlots, Moves, Names, ProposedPlan, RestoreSource, SettingChange};
use crate::state::{Edit, SteerVerb};

/// Maximum number of routes that the message of a move lists.
const ROUTES_SHOWN: usize = 3;
/// Maximum number of ranges that it lists for each route.
const RANGES_SHOWN: usize = 3;

impl AuditEvent {
    /// Returns the message, which calls nodes and shards by their `names`.
    pub(super) fn describe(&self, names: &Names) -> String {
        let mut text = String::new();
        self.write(&mut text, names).expect("a string accepts all text");
        text
    }

    #[expect(clippy::too_many_lines, reason = "one match arm per event")]
    fn write(&self, f: &mut String, names: &Names) -> fmt::Result {
        let describe = |change: &Edit| change.describe(|id| names.node(id), |id| names.shard(id));
        match self {
            Self::ClusterCreated { driver, generation } => {
                write!(f, "created with driver {}, generation {generation}", driver.as_str())
            }
            Self::ClusterConfigured { changes } if changes.is_empty() => f.write_str("configuration unchanged"),
            Self::ClusterConfigured { changes } => f.write_str(&join(changes, "; ")),
            Self::ClusterImported { shards, nodes, unassigned, replaces } => {
                let shards = plural(*shards, "shard");
                let nodes = plural(*nodes, "node");
                let owned = SLOT_COUNT.saturating_sub(*unassigned);
                write!(f, "adopted {shards} with {nodes}, {owned} slots owned, {unassigned} unassigned")?;
                replaces.map_or(Ok(()), |version| write!(f, ", replacing version {version}"))
            }
            Self::ClusterDeleted { shards, epoch } => {
                write!(f, "deleted with {} at epoch {epoch}", plural(*shards, "shard"))
            }

            Self::NodeAdded { node, address, shard, new_shard_weight } => {
                write!(f, "node {} added ", label(node, address))?;
                match new_shard_weight {
                    Some(weight) => write!(f, "with weight {}", weight.get()),
                    None => write!(f, "as a replica of {}", names.shard(shard)),
                }
            }
            Self::NodeMoved { node, from, to } => write!(f, "node {} has the new address {to}", label(node, from)),
            Self::NodeAnnounced { node, address } => {
                write!(f, "node {} announces {address} to clients", names.node(node))
            }
            Self::NodeUpdated { node, address, zone } => {
                write!(f, "node {} is in zone {}", label(node, address), zone.as_ref().map_or("none", Zone::as_str))
            }
            Self::NodeStateChanged { node, state, .. } => {
                write!(f, "node {} marked {}", names.node(node), state_name(*state))
            }
            Self::NodeHealthChanged { node, status, error } => {
                write!(f, "node {} is {}", names.node(node), status.as_str())?;
                error.as_ref().map_or(Ok(()), |error| write!(f, ": {error}"))
            }
            Self::RunIdRecorded { node } => write!(f, "the process of node {} was recorded", names.node(node)),
            Self::NodeRestarted { node } => write!(f, "node {} restarted", names.node(node)),
            Self::ReplicaFilled { node, is_complete: true } => {
                write!(f, "replica {} has its shard's values", names.node(node))
            }
            Self::ReplicaFilled { node, is_complete: false } => {
                write!(f, "replica {} could not be filled", names.node(node))
            }
            Self::MaintenanceRefilling { target } => write!(f, "{target} is back in service and is being filled"),
            Self::ValuesMoved { slots, left_slots } => {
                write!(f, "the values of {} moved, and those of {left_slots} were left", plural(*slots, "slot"))
            }
            Self::NodeFlushed { node } => write!(f, "node {} flushed", names.node(node)),
            Self::NodeRecovered { node } => write!(f, "node {} is no longer marked lost", names.node(node)),
            Self::NodeJoined { node, address } => write!(f, "node {} joined the cluster", label(node, address)),
            Self::NodeLeft { node, address } => write!(f, "node {} left the cluster", label(node, address)),
            Self::NodeRemoved { node, shard_removed: true, .. } => {
                write!(f, "node {} removed", names.node(node))
            }
            Self::NodeRemoved { node, shard, .. } => {
                write!(f, "replica {} removed from shard {}", names.node(node), names.shard(shard))
            }

            Self::ShardConfigured { shard, changes } if changes.is_empty() => {
                write!(f, "{}: unchanged", names.shard(shard))
            }
            Self::ShardConfigured { shard, changes } => write!(f, "{}: {}", names.shard(shard), join(changes, ", ")),
            Self::ShardDraining { shard, slots } => {
                write!(f, "{} is draining ({})", names.shard(shard), plural(*slots, "slot"))
            }
            Self::ShardReactivated { shard } => write!(f, "{} is active again", names.shard(shard)),
            Self::MigrationObserved { node, from, to } => {
                let [from, to] = [from, to].map(|shard| names.shard(shard));
                write!(f, "replica {} migrated from shard {from} to shard {to}", names.node(node))
            }
            Self::FailoverObserved { from, to, .. } => {
                write!(f, "failover from {} to {}", names.node(from), names.node(to))
            }

            Self::MaintenanceRequested { target } => write!(f, "maintenance of {target} requested"),
            Self::MaintenanceGranted { target } => write!(f, "maintenance of {target} granted"),
            Self::MaintenanceEnded { target, forced } => {
                write!(f, "maintenance of {target} ended{}", if *forced { " without a check" } else { "" })
            }

            Self::PlanProposed(plan) => write!(f, "{plan}"),
            Self::PlanApproved { approvals, required, acks, digest } => {
                write!(f, "approval {approvals} of {required}")?;
                if !acks.is_empty() {
                    write!(f, ", acknowledging {}", join(acks, ", "))?;
                }
                write!(f, ", {digest}")
            }
            Self::PlanRejected => f.write_str("rejected"),
            Self::PlanWithdrawn => f.write_str("withdrawn"),
            Self::StartScheduled { failure: None } => f.write_str("starts once it is approved"),
            Self::StartScheduled { failure: Some(failure) } => write!(f, "did not start: {failure}"),
            Self::StartDelayed { reason } => write!(f, "cannot start yet: {reason}"),
            Self::PlanExpired { cluster, plan } => write!(f, "plan {cluster}/{plan} expired"),
            Self::PlanObsolete { plan } => write!(f, "plan {plan} withdrawn: it is no longer needed"),
            Self::PlanPreempted { plan } => write!(f, "a lost node takes priority over plan {plan}"),
            // The approval of a roll's first plan, `reviewed`, covers the later ones.
            Self::RollContinued { reviewed } => write!(f, "approved with the roll of plan {reviewed}"),
            Self::LeaderApproved => f.write_str("approved by the leader"),
            Self::ProblemBegan { finding } => write!(f, "problem began: {finding}"),
            Self::KeysCounted => f.write_str("the keys of the primaries were counted"),
            Self::KeysLost { shard } => {
                write!(f, "the primary of shard {} has none of the shard's keys", names.shard(shard))
            }
            Self::ProblemChanged => f.write_str("the finding of a problem changed"),
            Self::ProblemEnded { finding } => write!(f, "problem ended: {finding}"),
            Self::ApprovalsCarriedOver { reviewed } => write!(f, "keeps the approvals of plan {reviewed}"),
            Self::RequestFulfilled => f.write_str("the request is fulfilled"),
            Self::RequestUnfulfilled { reason } => write!(f, "the request is not fulfilled: {reason}"),
            Self::ChangeRequested { change } => write!(f, "requested: {}", describe(change)),
            Self::ChangeDiscarded { change } => write!(f, "discarded: {}", describe(change)),

            Self::RolloutStarted { actions, slots } => {
                write!(f, "rollout started: {}, {}", plural(*actions, "action"), plural(*slots, "slot"))
            }
            Self::RolloutInterrupted { plan } => write!(f, "the rollout of plan {plan} yields to urgent work"),
            Self::RolloutContinued { plan } => write!(f, "the rollout of plan {plan} continues"),
            Self::RiskAcknowledged { ack } => write!(f, "{ack} acknowledged"),
            Self::ValueLossAcknowledged { node } => {
                write!(f, "loss of conflicting values on {} acknowledged", names.node(node))
            }
            Self::NodeLossAcknowledged { node } => write!(f, "loss of node {} acknowledged", names.node(node)),
            Self::RolloutControlled { command, in_flight } => {
                let state = match command {
                    SteerVerb::Pause => "paused",
                    SteerVerb::Resume => "resumed",
                    SteerVerb::Abort => "aborting",
                    SteerVerb::RollBack => "rolling back",
                };
                write!(f, "rollout {state}, {} in flight", plural(*in_flight, "action"))
            }
            Self::RolloutBlocked { cause } => write!(f, "rollout blocked: {cause}"),
            Self::RolloutWaiting { cause: Some(cause) } => write!(f, "rollout waiting: {cause}"),
            Self::RolloutWaiting { cause: None } => f.write_str("rollout no longer waiting"),
            Self::RolloutWarning { warning } => write!(f, "warning: {warning}"),
            Self::CheckpointAdded { node, .. } => write!(f, "recorded a checkpoint on {}", names.node(node)),
            // The event records that the target of a Redis move is about to claim these slots.
            Self::SlotsClaimed { action, slots } if slots.is_empty() => write!(f, "action {action} withdrew its claim"),
            Self::SlotsClaimed { action, slots } => write!(f, "action {action} hands over slots {slots}"),
            Self::MemoryMeasured { shard, .. } => write!(f, "measured the memory of shard {}", names.shard(shard)),
            Self::KeysMigrated { keys, bytes } => write!(f, "moved {} ({bytes} bytes) so far", plural(*keys, "key")),
            Self::DataLossReported { report } => write!(f, "{report}"),
            Self::RolloutCompleted { actions, data_loss } => {
                let loss = if *data_loss { " with data loss" } else { "" };
                write!(f, "rollout complete{loss}: {}", plural(*actions, "action"))
            }
            Self::RolloutAborted => f.write_str("rollout aborted"),
            Self::RolloutRolledBack => f.write_str("rollout rolled back"),
            Self::LeasesRenewed { actions } | Self::ClaimsRenewed { actions } => {
                write!(f, "renewed the lease on {}", plural(actions.len(), "action"))
            }
            Self::LeaseExpired { action, mover } | Self::ClaimExpired { action, mover } => match mover {
                Some(mover) => write!(f, "the lease of {mover} on {action} expired"),
                None => write!(f, "the lease on {action} expired"),
            },
            Self::NodeStopping { node } => write!(f, "node {} is stopping", names.node(node)),
            Self::SlotsReleased { slots } => write!(f, "{} released", plural(*slots, "slot")),
            Self::ReleaseFailed { worker, slots } => {
                write!(f, "{worker} has failed before it released {}", plural(*slots, "slot"))
            }
            Self::ReleaseTimedOut { worker, slots } => {
                write!(f, "{worker} has not released {} in time", plural(*slots, "slot"))
            }
            Self::OverlapEnded { slots } => write!(f, "the overlap of {} ended", plural(*slots, "slot")),
            Self::ThrottleSet { slots_per_second } => write!(f, "throttled to {slots_per_second} slots/s"),
            Self::ThrottleCleared { slots_per_second: Some(rate) } => {
                write!(f, "throttle cleared: limit is {rate} slots/s")
            }
            Self::ThrottleCleared { slots_per_second: None } => f.write_str("throttle cleared: no limit"),

            Self::ActionsStarted(batch) => {
                write!(f, "{} {batch}", if batch.reverting { "reverting" } else { "started" })
            }
            Self::ActionsFinished(batch) => {
                write!(f, "{} {batch}", if batch.reverting { "reverted" } else { "completed" })
            }
            Self::ActionStopped { action, unmoved_slots } => {
                write!(f, "{action} stopped with {} left", plural(*unmoved_slots, "slot"))
            }
            Self::ActionFailed { action, slots, reverting, error } => {
                let result = if *reverting { "could not be reverted" } else { "failed" };
                write!(f, "{action} {result} ({}): {}", plural(*slots, "slot"), error.message)
            }

            Self::TokenCreated { principal, grants } => write!(f, "token created for {principal}, role {grants}"),
            Self::SignedIn { principal, grants, source } => {
                write!(f, "{principal} signed in from {source} with role {grants}")
            }
            Self::TokenRevoked { principal, grants } => write!(f, "token revoked for {principal}, role {grants}"),

            Self::AuthenticationAllowed { address } => {
                write!(f, "controller may send its Redis credentials to {address}, which is not a node")
            }

            Self::MemberAdded { member, address } => write!(f, "member {member} at {address} invited to join"),
            Self::MemberPromoted { member } => write!(f, "member {member} promoted to voter"),
            Self::MemberRemovalRequested { member, forced } => {
                write!(f, "member {member} marked for removal{}", if *forced { " (forced)" } else { "" })
            }
            Self::AddressChangeRequested { member, address } => {
                write!(f, "address change of member {member} to {address} requested")
            }
            Self::LeaderTransferRequested { member } => write!(f, "leadership transfer to member {member} requested"),
            Self::BackupRequested => f.write_str("backup requested"),
            Self::TimeSetBack { by_ms } => write!(f, "group time set back by {} s", by_ms / 1000),

            Self::GroupRestored { source } => write!(f, "{source}"),
            Self::GenerationRaised { cluster, from, to } => write!(f, "{cluster}: generation {from} to {to}"),
            Self::RolloutSuspended { cluster, plan } => write!(f, "{cluster}: rollout of {plan} paused"),

            Self::SlotsMoved(moves) => write!(f, "{moves}"),
            Self::Names(_) => Ok(()),
            Self::Omitted { count } => write!(f, "and {count} more"),
        }
    }
}

impl Display for Moves {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "moved {}", join(self.routes.iter().take(ROUTES_SHOWN), ", "))?;
        let rest = self.routes.iter().skip(ROUTES_SHOWN).flat_map(|route| &route.ranges);
        match rest.map(|range| range.count()).sum::<usize>() {
            0 => Ok(()),
            slots => write!(f, ", and {}", plural(slots, "other slot")),
        }
    }
}

impl Display for MovedSlots {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&join(self.ranges.iter().take(RANGES_SHOWN), ","))?;
        if self.ranges.len() > RANGES_SHOWN {
            f.write_str(",…")?;
        }
        if let Some(from) = &self.from {
            write!(f, " from {from}")?;
        }
        if let Some(to) = &self.to {
            write!(f, " to {to}")?;
        }
        write!(f, " ({})", self.cause.as_str())
    }
}

impl Display for SettingChange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} -> {}", self.name, format_value(&self.from), format_value(&self.to))
    }
}

impl Display for ProposedPlan {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let state = if self.auto_approved { "approved by policy" } else { "proposed" };
        let actions = plural(self.actions, "action");
        let slots = plural(self.slots, "slot");
        write!(f, "plan {} {state}: {actions}, {slots}, base epoch {}", self.plan, self.base_epoch)?;
        if let Some(old) = &self.supersedes {
            write!(f, ", superseding {old}")?;
        }
        write!(f, ", {}", self.digest)
    }
}

impl Display for ActionBatch {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let actions = plural(self.actions, "action");
        let slots = plural(self.slots, "slot");
        let ellipsis = if self.actions > self.first_ids.len() { ", …" } else { "" };
        write!(f, "{actions} ({slots}): {}{ellipsis}", join(&self.first_ids, ", "))
    }
}

impl Edit {
    /// Describes the change, and calls each node and shard what `name_node` and `name_shard` return for it.
    pub fn describe(&self, name_node: impl Fn(&NodeId) -> String, name_shard: impl Fn(&ShardId) -> String) -> String {
        match self {
            Self::AddNode { node, address, shard } => {
                let name = label(node, address);
                let shard_name = name_shard(shard);
                // A shard that is named after the node needs no mention.
                if node.as_str() == shard.as_str() || shard_name == address.to_string() {
                    format!("add node {name}")
                } else {
                    format!("add node {name} to shard {shard_name}")
                }
            }
            Self::SetState { node, to: NodeState::Active, .. } => format!("undrain node {}", name_node(node)),
            Self::SetState { node, to: NodeState::Draining, .. } => format!("drain node {}", name_node(node)),
            Self::SetState { node, to: NodeState::Lost, .. } => format!("mark node {} as lost", name_node(node)),
            Self::SetZone { node, to: Some(zone) } => format!("set the zone of node {} to {zone}", name_node(node)),
            Self::SetZone { node, to: None } => format!("clear the zone of node {}", name_node(node)),
            Self::SetAddress { node, to } => match name_node(node) {
                name if name == to.to_string() => format!("set the address of a node to {to}"),
                name => format!("set the address of node {name} to {to}"),
            },
            Self::RemoveNode { address, .. } => format!("remove node {address}"),
            Self::SetShard { shard, from, to } => {
                format!("set {}: {}", name_shard(shard), join(SettingChange::between(from, to), ", "))
            }
        }
    }
}

impl Display for Edit {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(ToString::to_string, ToString::to_string))
    }
}

impl Display for RestoreSource {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot { group, index } => write!(f, "restored from a snapshot of group {group} at index {index}"),
            Self::Store { member, group, index } => {
                write!(f, "forced a new group from member {member} of group {group} at index {index}")
            }
        }
    }
}

/// Returns the address of a node, after its ID if a person has chosen that.
fn label(node: &NodeId, address: &Address) -> String {
    if is_generated_id(node.as_str()) { address.to_string() } else { format!("{node} at {address}") }
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Array(items) if !items.is_empty() => join(items.iter().map(format_value), ", "),
        Value::Null | Value::Array(_) => "none".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn join(items: impl IntoIterator<Item: Display>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}

const fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Lost => "lost",
    }
}
