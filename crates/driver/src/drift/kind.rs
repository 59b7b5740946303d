//! Drift kinds and their default hints.

use super::hints;

/// The kinds of drift, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DriftKind {
    /// Peers cannot reach a running node because they have an outdated address for it, or none.
    StaleAddress,
    /// Primaries reply to clients with `CLUSTERDOWN`.
    ClusterDown,
    /// The controller can reach a node that other nodes flag as failed in `CLUSTER NODES`.
    MarkedFailed,
    /// No node owns slots that the table assigns to a shard.
    Uncovered,
    /// Nodes of different shards claim the same slot.
    TwoOwners,
    /// A node owns slots that the table does not assign to its shard.
    ForeignClaim,
    /// A slot is marked as migrating or importing, but no rollout action is moving it.
    OpenSlot,
    /// A node cannot be queried.
    Unreachable,
    /// The server at a node's address has another ID or has left the cluster.
    OtherNode,
    /// A replica has become the primary of its shard.
    Failover,
    /// A node has the wrong role or replicates the wrong shard.
    ReplicaElsewhere,
    /// The cluster contains a node that is not in the topology.
    UnknownNode,
    /// A node of the topology is unknown to other nodes, or does not know them.
    MissingNode,
    /// A primary has a stale view of slot ownership.
    Disagreement,
    /// A replica still marks a slot as migrating or importing, but its primary no longer does.
    OpenAtReplica,
}

impl DriftKind {
    /// Returns the stable name used in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::StaleAddress => "stale-address",
            Self::ClusterDown => "cluster-down",
            Self::MarkedFailed => "marked-failed",
            Self::Uncovered => "uncovered",
            Self::TwoOwners => "two-owners",
            Self::ForeignClaim => "foreign-claim",
            Self::OpenSlot => "open-slot",
            Self::Unreachable => "unreachable",
            Self::OtherNode => "other-node",
            Self::Failover => "failover",
            Self::ReplicaElsewhere => "replica-elsewhere",
            Self::UnknownNode => "unknown-node",
            Self::MissingNode => "missing-node",
            Self::Disagreement => "disagreement",
            Self::OpenAtReplica => "open-at-replica",
        }
    }

    /// Returns the default hint.
    pub(super) const fn hint(self) -> &'static str {
        match self {
            Self::StaleAddress => {
                "run `plan create --repair`, which reconnects the nodes; during a rollout, the leader reconnects them"
            }
            Self::ClusterDown => {
                "wait for gossip to converge; if this persists, check CLUSTER INFO and the logs of those nodes"
            }
            Self::MarkedFailed => {
                "wait twice the cluster-node-timeout for the flag to clear; if it persists, check that the node's \
                 cluster bus port is reachable"
            }
            Self::Uncovered | Self::TwoOwners | Self::OpenSlot => "run `plan create --repair`",
            Self::ForeignClaim => {
                "run `plan create --repair`, which returns the slots to their recorded owner; unassigned slots stay \
                 in place and are added to the table"
            }
            Self::Unreachable => {
                "start the node; if it is permanently lost, run `node drain --lost ADDRESS`, which abandons its data"
            }
            Self::OtherNode => {
                "if the node moved, run `node set ADDRESS --host HOST --port PORT`; if it is permanently lost, run \
                 `node drain --lost ADDRESS`, complete that plan, run `node remove ADDRESS`, and add the new server"
            }
            Self::Failover => "no action needed: the topology is updated once a majority of the primaries agree",
            Self::ReplicaElsewhere => {
                "run CLUSTER REPLICATE on the node with the ID of its recorded primary; to accept the change instead, \
                 run `node remove ADDRESS`, then `node add ADDRESS` (with --replica-of for a replica)"
            }
            Self::UnknownNode => "run CLUSTER FORGET with its ID on every node",
            Self::MissingNode => {
                "run `node remove ADDRESS`, then run `node add ADDRESS` (with --replica-of for a replica)"
            }
            Self::Disagreement => "wait for gossip to converge; if this persists, run `plan create --repair`",
            Self::OpenAtReplica => {
                "run CLUSTER SETSLOT <slot> STABLE on the primary, which propagates it to its replicas"
            }
        }
    }

    /// Returns the hint for slots whose recorded owner is lost.
    pub(super) const fn hint_for_lost_owner(self) -> &'static str {
        match self {
            Self::Uncovered => hints::REASSIGN,
            _ => {
                "the recorded owner is marked as lost; to accept the current owners, run `cluster import --replace \
                 --seed HOST:PORT`"
            }
        }
    }
}
