//! Remediation hints for specific kinds of drift.

use std::fmt::Display;

use slotkeeper_core::domain::{DriftKind, NodeId, Slot};

/// The placeholder that is replaced with the affected node's address.
pub const NODE: &str = "ADDRESS";

/// The hint for a replica whose primary is down and still owns slots.
pub const LAST_COPY: &str = "keep this node, which may have the last copy of its primary's slots; start the primary, \
    or run CLUSTER FAILOVER FORCE at ADDRESS";

/// The hint for an empty node that has no slots and was reset or joined another cluster. The reset gives it a new ID,
/// which matters because its peers ignore the old one for a minute after its removal.
pub const DEPARTED: &str = "run `node remove ADDRESS`; to add it again, run CLUSTER RESET HARD on it, then run `node \
    add ADDRESS` (with --replica-of for a replica)";

/// The hint for such a node if it holds keys, which may belong to another cluster.
pub const DEPARTED_WITH_KEYS: &str = "run `node remove ADDRESS`, which leaves the server and its keys unchanged";

/// The hint for two running servers with one node ID.
pub const DUPLICATE: &str = "clients can write to both; stop the one that was made from a copy, and keep its files";

/// The hint for a node that should own slots but was reset or joined another cluster.
pub const RESET: &str = "if the node was reset, add it back with CLUSTER MEET, then run `plan create --repair`; if \
    it joined another cluster, run CLUSTER FORGET on every other node and `redis-cli --cluster fix HOST:PORT` \
    against one of them (covers only database 0), then run `cluster import --replace --seed HOST:PORT`";

/// The hint for a replica that no longer replicates its shard, if a repair plan can fix that.
pub const REATTACH: &str = "run `plan create --repair`, which makes the node a replica of its shard again";

/// The hint for a dead node that the Redis cluster still lists but that is not in the topology.
pub const FORGET: &str = "if the node is permanently lost, run `plan create --repair`, which makes all nodes forget \
    it; otherwise start it first, because a forgotten node cannot take over from its primary";

/// The hint for the slots of a shard whose nodes are all marked as lost.
pub const REASSIGN: &str = "run `plan create`, which assigns the slots to other shards without the keys on \
    the lost nodes";

/// The hint for a lost primary that has a replica.
pub const PROMOTE: &str = "run `plan create`, which promotes a replica";

/// The hint for an unreachable node if no other node replies either.
pub const NO_WITNESS: &str = "no node can be reached at its recorded address, so check the network access from the \
    controller and start the nodes";

/// The hint for an unreachable node whose peers could not have learned a new address.
pub const MOVED: &str = "if it moved, run `node set ADDRESS --host HOST --port PORT` on a controller group, or else \
    apply a cluster file that has the new addresses";

/// The hint for slots that have no owner in the slot table and that only an unreachable node claims.
pub const UNREACHABLE_OWNER: &str = "restore access to the node that owns the slots; if it is permanently lost, \
    reassign all its slots with `redis-cli --cluster fix HOST:PORT --cluster-fix-with-unreachable-masters` (covers \
    only database 0), then run `cluster import --replace --seed HOST:PORT`";

/// The hint for slots owned by a node outside the topology. It does not suggest a repair plan, because reassigning the
/// slots would make that node delete their keys.
pub const RESHARD_UNKNOWN_NODE: &str = "close any open slots with `redis-cli --cluster fix HOST:PORT`, then move the \
    node's slots to their recorded owners with `redis-cli --cluster reshard HOST:PORT` (both cover only database 0); \
    or, with no slot open, accept the current topology with `cluster import --replace --seed HOST:PORT`";

/// The hint for slots owned by a failed node outside the topology. If a repair reassigned the slots, that node would
/// delete their keys when it restarts.
pub const START_UNKNOWN_NODE: &str = "start that node, which may still have the keys of its slots; if it is \
    permanently lost, reassign its slots with `redis-cli --cluster fix HOST:PORT \
    --cluster-fix-with-unreachable-masters` (covers only database 0); in both cases, then run `cluster import \
    --replace --seed HOST:PORT`";

/// Returns the command that assigns `slot` back to `owner`. It is safe only if no keys moved with the slot.
pub(crate) fn restore_owner_command(slot: Slot, has_more: bool, address: &impl Display, owner: &NodeId) -> String {
    let repeat = if has_more { " (repeat for each slot)" } else { "" };
    format!(
        "run `redis-cli --cluster call {address} CLUSTER SETSLOT {slot} NODE {owner} --cluster-only-masters`{repeat}"
    )
}

/// Returns the command that gives up several nodes. No plan could remove one of them while the others are down. Returns
/// `None` for a single node, and for more than a hint can list.
pub(crate) fn give_up_together(nodes: &[impl Display]) -> Option<String> {
    const NODES_MAX: usize = 32;
    let flags: Vec<String> = nodes.iter().map(|node| format!("--drain {node}")).collect();
    (2..=NODES_MAX).contains(&nodes.len()).then(|| format!("`plan create --lost {}`", flags.join(" ")))
}

/// Returns the default hint for a kind of drift.
#[must_use]
pub const fn for_kind(kind: DriftKind) -> &'static str {
    match kind {
        DriftKind::StaleAddress => {
            "run `plan create --repair`, which reconnects the nodes; during a rollout, the leader reconnects them"
        }
        DriftKind::ClusterDown => {
            "wait for gossip to converge; if this persists, check CLUSTER INFO and the logs of those nodes"
        }
        DriftKind::MarkedFailed => {
            "wait twice the cluster-node-timeout for the flag to clear; if it persists, check that the node's \
             cluster bus port is reachable"
        }
        DriftKind::Uncovered | DriftKind::TwoOwners | DriftKind::OpenSlot => "run `plan create --repair`",
        DriftKind::ForeignClaim => {
            "run `plan create --repair`, which returns the slots to their recorded owner; unassigned slots stay \
             in place and are added to the table"
        }
        DriftKind::Unreachable => {
            "start the node; if it is permanently lost, run `node drain --lost ADDRESS`, which promotes a \
             replica or else abandons its data"
        }
        DriftKind::OtherNode => {
            "if the node moved, run `node set ADDRESS --host HOST --port PORT`; if it is permanently lost, run \
             `node drain --lost ADDRESS`, complete that plan, and add the new server"
        }
        // The hint follows from the node's condition.
        DriftKind::UnhealthyNode => "",
        DriftKind::Failover => "no action needed: the topology is updated once a majority of the primaries agree",
        DriftKind::ReplicaElsewhere => {
            "run CLUSTER REPLICATE on the node with the ID of its recorded primary; to accept the change instead, \
             run `node remove ADDRESS`, then `node add ADDRESS` (with --replica-of for a replica)"
        }
        DriftKind::UnknownNode => "run CLUSTER FORGET with its ID on every node",
        DriftKind::MissingNode => {
            "run `node remove ADDRESS`, then run `node add ADDRESS` (with --replica-of for a replica)"
        }
        DriftKind::Disagreement => "wait for gossip to converge; if this persists, run `plan create --repair`",
        DriftKind::OpenAtReplica => {
            "run CLUSTER SETSLOT <slot> STABLE on the primary, which propagates it to its replicas"
        }
    }
}
