//! The kinds of differences between nodes and table, and what to do about each.

/// The kinds of differences, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DriftKind {
    /// Masters call the cluster down, and answer clients with `CLUSTERDOWN`.
    ClusterDown,
    /// A node that answers is taken for failed.
    MarkedFailed,
    /// Nobody owns slots that the table gives to somebody.
    Uncovered,
    /// Nodes of different shards say that they own a slot.
    TwoOwners,
    /// A node owns what the table gives to another shard, or to nobody.
    ForeignClaim,
    /// A slot is open and no action in flight is about it.
    OpenSlot,
    /// A node does not answer.
    Unreachable,
    /// Another node answers at the address.
    OtherNode,
    /// Another node of the shard is its primary.
    Failover,
    /// A node copies another shard than the table says, or none.
    ReplicaElsewhere,
    /// Nodes know one that is not in the table.
    UnknownNode,
    /// Nodes do not know one that is in the table, or it does not know them.
    MissingNode,
    /// A master takes another node for the owner of slots than that node does.
    Disagreement,
    /// A replica has a slot open that its primary has closed.
    OpenAtReplica,
}

/// Stands in what follows for the node that a difference is about: its address takes this place, so that commands can be typed.
pub(super) const NODE: &str = "ADDRESS";

/// Stands in why a node was not heard of that accepts connections and leaves questions open.
pub const UNANSWERED: &str = "did not answer within";

/// What to do about such a node. The others take it for failed after their node timeout, which is 15 s by default.
pub(super) const HANGS: &str = "it accepts connections and does not answer, so it hangs or is overloaded (or was cut off just now): wait 15 s, then look at its process, and start it anew where it stays so";

/// What to do about a node that copies one which is gone and whose slots are still its.
pub(super) const LAST_COPY: &str = "it may have the last copy of those slots, so keep it: start the one that it copies, or CLUSTER FAILOVER FORCE at ADDRESS";

/// What to do about a node without slots that does not know the cluster any more: its removal did not come to its end, or it was reset, or
/// went to another cluster.
pub(super) const ASTRAY: &str = "node remove ADDRESS; where it is to stay, then CLUSTER RESET HARD there and node add ADDRESS, with --replica-of where it copied a shard";

/// What to do about such a node where slots are still its.
pub(super) const RESET: &str = "where it was reset, CLUSTER MEET it from another node, then plan create --repair; where it is of another cluster by now, CLUSTER FORGET it on every other node and, with the address of one of those, redis-cli --cluster fix HOST:PORT, then cluster import --replace --seed HOST:PORT, to go on with the cluster as it is";

/// What to do about slots of a shard that is given up.
pub(super) const ANEW: &str = "plan create, which gives them to others, who begin with nothing";

/// What to do about open slots of such a shard: nobody adopts them as long as they are open.
pub(super) const ADOPT_CLOSED: &str = "their owner by the table is given up: redis-cli --cluster fix HOST:PORT, then cluster import --replace --seed HOST:PORT, to go on with the cluster as it is";

/// What to do where the table gives slots to nobody, and no node that answers has them.
pub(super) const UNHEARD: &str = "see first what is told of the node that has them; where it is gone for good, redis-cli --cluster fix HOST:PORT --cluster-fix-with-unreachable-masters gives all that it had to others, then cluster import --replace --seed HOST:PORT, to go on with that";

impl DriftKind {
    /// Its stable name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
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

    /// What to do about it where nothing more is known.
    pub(super) const fn advice(self) -> &'static str {
        match self {
            Self::ClusterDown => "wait for gossip; when it stays, see CLUSTER INFO and the log of those nodes",
            Self::MarkedFailed => {
                "wait: the others take a master back after twice their node timeout; when it stays, see whether they reach its bus port"
            }
            Self::Uncovered | Self::TwoOwners | Self::OpenSlot => "plan create --repair",
            Self::ForeignClaim => {
                "plan create --repair, which takes the slots to the table's owner; those without one stay, and are taken into the table"
            }
            Self::Unreachable => {
                "start it; node drain --lost ADDRESS, where it is gone for good: that gives it up with all that it holds"
            }
            Self::OtherNode => {
                "node set ADDRESS --host HOST --port PORT, where it has moved; where it is gone for good node drain --lost ADDRESS, then (once that plan is done) node remove ADDRESS, and add the new one"
            }
            Self::Failover => "nothing: it is followed when most masters agree",
            Self::ReplicaElsewhere => "CLUSTER REPLICATE it back, or remove it and add it where it is",
            Self::UnknownNode => "CLUSTER FORGET it on every node",
            Self::MissingNode => {
                "node remove ADDRESS, then node add ADDRESS, with --replica-of where it copied a shard"
            }
            Self::Disagreement => "wait for gossip; when it stays, plan create --repair",
            Self::OpenAtReplica => "CLUSTER SETSLOT … STABLE at its primary, which tells its replicas",
        }
    }

    /// The same where the slots' owner by the table is given up, so that nothing can be brought there.
    pub(super) const fn advice_without_owner(self) -> &'static str {
        match self {
            Self::Uncovered => ANEW,
            _ => {
                "their owner by the table is given up: cluster import --replace --seed HOST:PORT, to go on with the cluster as it is"
            }
        }
    }
}
