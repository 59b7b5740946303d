//! What slotkeeper finds out about a plan or a cluster.
//!
//! The planner's checks and the driver's diagnosis both produce a [`Finding`], which holds only data. `classes` gives
//! it a code, a severity and the risks that an acknowledgement covers, and `sentences` gives it words.

mod blocking;
mod classes;
mod code;
mod drift;
mod risk;
mod sentences;
mod subjects;
mod summary;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::blocking::{Operation, PlanEffects};
pub use self::classes::Severity;
pub use self::code::FindingCode;
pub use self::drift::Drift;
pub use self::risk::Risk;
use crate::domain::{
    ActionId, Address, Check, Diagnosis, DriverKind, Exposure, LargeKey, LoadMetric, MethodChoice, NodeId, Pace,
    Principal, ServerVersion, ShardId, Slot, SlotRange, Window,
};

/// How a sentence names a node or a shard: by an address, unless it has a name that people chose.
pub type Name = String;

/// A node or a shard that an acknowledgement refers to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named<Id> {
    /// What the acknowledgement records.
    pub id: Id,
    /// What the reviewer reads.
    pub name: Name,
}

impl<Id> fmt::Display for Named<Id> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// One fact about a plan or a cluster that an operator should know.
///
/// A field of type `String` has evidence from a server or a lower layer, such as an error message. A finding is
/// serialized as its [`Check`], so a member can read the findings of any release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Check", into = "Check")]
#[expect(missing_docs, reason = "the sentence of each variant in `sentences.rs` explains it and its fields")]
pub enum Finding {
    /// A finding that another member has sent.
    Recorded(Check),

    // How good a plan is. `bound` is the fewest moves that any plan for the goal has.
    Minimal {
        bound: u32,
    },
    NotMinimal {
        slots: u32,
        bound: u32,
    },
    LoadBound {
        slots: u32,
        bound: u32,
    },
    ToleranceBound {
        slots: u32,
        bound: u32,
        has_hot_slots: bool,
    },
    Revert {
        slots: u32,
    },
    AllSlotsOwned,
    Unassigned(Vec<SlotRange>),
    ShareMissed {
        slots: u64,
        is_above: bool,
    },
    Deviation {
        slots: i64,
    },
    ToleranceNotReached(String),
    Emptied(Vec<Name>),
    OnlyPinsRemain(Vec<Name>),
    SlotsRemain {
        shards: Vec<Name>,
        slots: u32,
    },
    NoLoad {
        metric: LoadMetric,
        shards: Vec<Name>,
    },
    UnlistedSlots {
        missing: usize,
        moving: usize,
        moved: u32,
    },
    InputNote(String),

    // How a plan runs.
    DriverSupports(DriverKind),
    UnsupportedAction {
        driver: DriverKind,
        action: ActionId,
    },
    UnenforcedLimits {
        driver: DriverKind,
        slots_per_second: Option<u32>,
        bytes_per_second: Option<u64>,
    },
    TimeWindows(Vec<Window>),
    WideWindow(Pace),
    NoOpenSlots,
    StillMigrating {
        ranges: usize,
    },
    SlotRepairs {
        repaired: usize,
        assigned: u32,
    },
    Irreversible {
        assigned_slots: usize,
        repaired_slots: usize,
        repaired_nodes: usize,
        removed_nodes: usize,
    },
    AbortEffects,
    CoversRoll {
        author: Box<Principal>,
        nodes: usize,
    },
    Distance {
        round_trip_ms: u64,
        factor: u64,
    },
    /// The slots with their numbers of keys, the slowest first. `seconds` is the time for that one.
    CrowdedSlots {
        slots: Vec<(Slot, u64)>,
        seconds: u64,
        is_rate_limited: bool,
    },

    // What the clients of a cache see.
    EmptyCache {
        slots: usize,
        shards: Vec<Name>,
    },
    CacheValues(super::ValueHandling),
    /// The new replicas of a cache that the controller fills.
    FilledReplicas(Vec<Name>),
    /// The new replicas of a cache that it cannot fill.
    UnfilledReplicas(Vec<Name>),
    CachePromotion(Vec<Name>),
    StaleAfterRevert,
    StaleAfterOutage(Vec<Name>),
    /// The shards that gain slots or nodes, if any.
    PlainKeys(Vec<Name>),

    // Keys that a plan gives up or puts at risk.
    AbandonedKeys {
        slots: usize,
        shards: Vec<Name>,
    },
    MovedKeysLost(Vec<SlotRange>),
    EmptyHeirs(Vec<Name>),
    UnknownOwner(Vec<SlotRange>),
    LostNodesRunning(Vec<Name>),
    Exposed {
        exposure: Exposure,
        shards: Vec<Name>,
        needs_ack: bool,
    },
    OnOneHost {
        shards: Vec<Name>,
        needs_ack: bool,
    },
    AllReplicasReplaced(Vec<Name>),
    NoReplica {
        target: Named<ShardId>,
        source: Name,
    },
    NoReachableReplica {
        target: Name,
        replicas: Vec<NodeId>,
    },
    NoPersistence {
        target: Named<NodeId>,
        source: Name,
        is_known: bool,
    },
    /// `returning` has the slots that a plan gives to a node which has owned or imported them before.
    SlotLossBug {
        nodes: Vec<Named<NodeId>>,
        returning: Vec<SlotRange>,
    },

    // Whether the servers are ready for a plan.
    AllReachable,
    UnavailableReplicas(Vec<(Name, Diagnosis)>),
    UnavailablePrimaries {
        nodes: Vec<(Name, Diagnosis)>,
        includes_drained: bool,
    },
    NoDrift,
    BlockingDrift(Vec<Finding>),
    OtherMigration(String),
    ServersCanJoin,
    NodesCanLeave,
    NodesLeaveLast,
    MembershipError(String),
    RejectsWrites {
        node: Name,
        detail: String,
    },
    RejectsReplica(Name),
    AllPermitted,
    PermissionsHidden,
    PermissionsUncheckable,
    CommandsDenied {
        node: Name,
        user: Option<String>,
        commands: Vec<String>,
    },
    UnknownFacts {
        node: Name,
        facts: Vec<&'static str>,
    },
    ShortNodeTimeouts(Vec<(Name, u64)>),
    DifferentSettings {
        node: Name,
        model: Name,
        differences: Vec<String>,
    },
    MissingModule {
        node: Named<NodeId>,
        source: Name,
        module: String,
        is_known: bool,
    },

    // Versions and migration methods.
    CompatibleVersions {
        newest: String,
    },
    /// Each server with its version, and the oldest supported release series.
    UnsupportedVersions {
        nodes: Vec<(Name, String)>,
        oldest: (u32, u32),
    },
    OlderTarget {
        source: (Name, String),
        target: (Name, String),
    },
    UnreadableKeys {
        source: (Name, String),
        target: (Name, String),
    },
    UnloadableCopy {
        node: (Name, ServerVersion),
        primary: (Name, ServerVersion),
    },
    /// `is_verified` is about all methods of the plan.
    Method {
        choice: MethodChoice,
        routes: usize,
        all_routes: usize,
        is_verified: bool,
    },
    NoMethod(String),
    NoWayBack(String),

    // What the clients of Redis see.
    NoReplicaReaders,
    ReplicaReads {
        has_readers: bool,
        sources: Vec<Name>,
        emptied: Vec<Name>,
    },
    CachingClients(Vec<Name>),
    KeyspaceSubscribers(Vec<Name>),
    ShardedChannels(Vec<Name>),

    // The sizes of keys, and memory.
    NoBigKeys {
        measured: u64,
        limit_bytes: u64,
    },
    NoKeysSampled {
        limit_bytes: u64,
    },
    UnknownKeySizes {
        limit_bytes: u64,
        sources: Vec<ShardId>,
    },
    /// The largest key comes first.
    BigKeys {
        keys: Vec<LargeKey>,
        node_timeout_ms: Option<u64>,
        sources: Vec<ShardId>,
    },
    SampleErrors(Vec<String>),
    UnexplainedMemory(Vec<(Address, u64)>),
    EnoughMemory,
    UnknownMemory(Name),
    LittleMemory {
        usage: MemoryUsage,
        worst_bytes: Option<u64>,
    },
    Eviction {
        usage: MemoryUsage,
        shard: ShardId,
    },
    OutOfMemory(MemoryUsage),
    ReplicaTooSmall {
        node: Name,
        used_bytes: u64,
        max_bytes: u64,
    },
    ReturningKeysEvict(Vec<Named<ShardId>>),

    // Replicas and promotions.
    ReplicaSynchronizing(Name),
    ReplicaUnlinked(Name),
    ReplicaBehind {
        node: Name,
        lag_bytes: u64,
    },
    ReplicaUnready {
        replica: Name,
        primary: Name,
        reason: Unready,
    },
    StaleReplica {
        replica: Named<NodeId>,
        primary: Name,
        missed: MissedWrites,
    },
    DetachedReplica {
        replica: Named<NodeId>,
        primary: Name,
        keys: Option<u64>,
    },
    /// `minority` has the numbers of remaining and of all primaries, unless the cause is a forgotten node.
    Takeover {
        successors: Vec<Named<NodeId>>,
        minority: Option<(usize, usize)>,
    },
    /// `is_planned` says whether a plan promotes the replica.
    Lockout {
        replica: Named<NodeId>,
        primary: Name,
        users: Vec<String>,
        refuses_primary: bool,
        is_planned: bool,
    },
    OrphanedPrimaries(Vec<Name>),
    EmptiedNodesFollow {
        nodes: Vec<Name>,
        is_repair: bool,
    },

    // Stray keys, and what a repair does.
    /// Drift that a repair is to end.
    Fault(Box<Finding>),
    /// The server at this address has a new node ID.
    Restarted(Name),
    /// The request declares this node lost.
    GivenUp(Name),
    UncountedStrayKeys(Name),
    StrayKeysOnSources(Vec<(Named<ShardId>, u64)>),
    StrayKeysOnReplica(Name),
    StrayKeysNeedReplica(Name),
    CollectedKeys(Vec<(Named<NodeId>, u64)>),
    DiscardedKeys {
        holders: Vec<(Named<NodeId>, u64, Vec<SlotRange>)>,
        moves_slots: bool,
    },
    KeysLostOnPromotion {
        replicas: Vec<(Name, u64)>,
        can_repair: bool,
    },
    NewIdentities {
        servers: Vec<(Named<NodeId>, Option<u64>)>,
        are_empty: bool,
    },
    ReplicaAhead {
        replica: Named<NodeId>,
        keys: Option<u64>,
        primary: Name,
        primary_keys: Option<u64>,
    },
    UnreadReplica {
        replica: Named<NodeId>,
        empty_primary: Name,
    },

    // Risks that a cluster has without any plan.
    InMaintenance(Vec<Name>),
    /// A primary that cannot evict enough keys. `can_rebalance` says whether the other shards have room for them.
    NearlyFull {
        usage: MemoryUsage,
        can_rebalance: bool,
    },
    Volatile(Vec<Name>),
    UnknownReplica {
        primary: Name,
        replicas: usize,
        downstream: Vec<Address>,
    },
    /// `domain` is a zone or a host.
    PrimariesConcentrated {
        domain: Name,
        primaries: usize,
        all_primaries: usize,
        can_spread: bool,
    },
    HeldByOther(String),
    LeftoverSetting(String),

    // Drift of slots. `owner` is the shard in the slot table.
    Uncovered {
        slots: Vec<SlotRange>,
        owner: Option<Name>,
    },
    TwoOwners {
        slots: Vec<SlotRange>,
        claimants: Vec<Name>,
        owner: Option<Name>,
    },
    ForeignClaim {
        slots: Vec<SlotRange>,
        claimants: Vec<Name>,
        owner: Option<Name>,
    },
    SecondPrimary {
        slots: Vec<SlotRange>,
        claimants: Vec<Name>,
        owner: Name,
    },
    ThirdPartyClaim {
        slots: Vec<SlotRange>,
        claimant: Name,
        owner: Option<Name>,
    },
    StaleView {
        slots: Vec<SlotRange>,
        node: Name,
        is_down: bool,
    },
    Migrating {
        slots: Vec<SlotRange>,
        node: Name,
        to: Name,
    },
    Importing {
        slots: Vec<SlotRange>,
        node: Name,
        from: Name,
    },
    OpenAtReplica {
        slots: Vec<SlotRange>,
        replica: Name,
        primary: Name,
    },
    StrayKeys {
        node: Name,
        keys: u64,
    },
    ClusterDown {
        primaries: Vec<Name>,
        unassigned: Vec<SlotRange>,
    },

    // Drift of nodes.
    Absent {
        node: Name,
        absence: Absence,
        outage: Option<Outage>,
    },
    LostOwner {
        node: Name,
        absence: Absence,
    },
    Departed {
        node: Name,
        absence: Absence,
    },
    Duplicate {
        id: NodeId,
        node: Name,
        duplicate: Address,
    },
    Unhealthy {
        node: Name,
        detail: String,
    },
    OwnerFlaggedFailed {
        replica: Name,
        owner: Name,
    },
    OwnerUnknownToReplica {
        replica: Name,
        slots: Vec<SlotRange>,
    },
    MarkedFailed {
        node: Name,
        peers: Vec<Name>,
    },
    StaleAddress {
        node: Name,
        peers: Vec<Name>,
    },
    UnknownToPeers {
        node: Name,
        peers: Vec<Name>,
    },
    Handshake {
        address: Option<String>,
        peers: Vec<Name>,
    },
    UnknownNode {
        id: NodeId,
        address: Option<String>,
        peers: Vec<Name>,
        was_removed: bool,
        is_dead_owner: bool,
    },
    Failover {
        shard: ShardId,
        from: Name,
        to: Name,
    },
    WrongRole {
        node: Name,
        shard: ShardId,
        role: WrongRole,
    },
}

/// How much memory a primary uses, or would use after a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The primary.
    pub node: Name,
    /// The estimated use.
    pub bytes: u64,
    /// `maxmemory`, or the host's memory if that is not set.
    pub capacity_bytes: u64,
    /// Whether the capacity is the host's memory.
    pub is_host_memory: bool,
}

/// Why a replica cannot be promoted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unready {
    /// It does not run the controller's commands.
    Unavailable(Diagnosis),
    /// It replicates no server.
    NoReplica,
    /// Its replication link is down.
    Unlinked,
}

/// What a replica has missed of the writes of its lost primary, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissedWrites {
    /// The writes of this many seconds.
    Seconds(u64),
    /// The replica cannot tell when it was last in sync.
    Unknown,
    /// The replica is empty.
    All,
}

/// What happened when a node was asked for its view of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The query failed with this error.
    NoReply(String),
    /// Another server has taken the node's address, so there was nothing to query.
    NoAddress,
    /// The server has the node's ID, but belongs to no cluster or to another.
    Outside,
    /// The server has another ID.
    OtherId {
        /// The ID that the server reports.
        reported: NodeId,
        /// The ID in the topology.
        expected: NodeId,
    },
    /// The server reports no ID.
    NoId,
}

/// What the absence of a primary means for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The primary's shard.
    pub shard: ShardId,
    /// The number of slots that no node serves.
    pub slots: usize,
    /// Whether a replica of the shard is reachable.
    pub has_replica: bool,
    /// Whether other primaries reply with `CLUSTERDOWN`.
    pub stops_cluster: bool,
}

/// How the role of a node differs from the topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WrongRole {
    /// The recorded primary is a replica.
    Demoted,
    /// A recorded replica is a primary.
    Promoted,
    /// The node is a replica, but its peers take it for a primary.
    TakenForPrimary,
    /// The node replicates this node of another shard.
    FollowsOtherShard(Name),
    /// The node replicates this node of its shard, which is not the primary.
    FollowsReplica(Name),
    /// The node tries to reach this primary at an old address.
    FollowsOldAddress(Name),
}
