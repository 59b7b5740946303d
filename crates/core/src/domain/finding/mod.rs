//! Findings: the facts that slotkeeper reports about a plan or a cluster.
//!
//! [`Finding`] is a catalog in independent groups, so read only the group that you need. The last two groups are drift.
//! The variants hold only data. The tables in `classes`, `sentences`, `subjects`, `remedies` and `risk` interpret them.

mod blocking;
mod classes;
mod code;
mod details;
mod drift;
mod harm;
mod lists;
mod remedies;
mod risk;
mod sentences;
mod subjects;
mod summary;

use serde::{Deserialize, Serialize};

pub use self::blocking::{Operation, PlanEffects};
pub use self::classes::Severity;
pub use self::code::FindingCode;
pub use self::details::{Absence, MemoryUsage, MissedWrites, Name, Named, Outage, ReplicaShortage, Unready, WrongRole};
pub use self::drift::Drift;
pub use self::risk::Risk;
use crate::domain::{
    ActionId, Address, Check, Diagnosis, DriverKind, Exposure, LargeKey, LoadMetric, MethodChoice, MigrationMethod,
    NodeId, Principal, ServerVersion, ShardId, Slot, SlotRange, Window,
};

/// One fact about a plan or a cluster that an operator should know.
///
/// A finding is serialized as a [`Check`], which has its code and its text but not its variant. A controller can
/// therefore read the findings of any release, as [`Self::Recorded`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Check", into = "Check")]
pub enum Finding {
    /// A finding that was deserialized, for example because another member has sent it. Only its [`Check`] is known.
    Recorded(Check),

    // How good a plan is.
    /// The verifier has confirmed that no plan for the goal moves fewer slots.
    Minimal {
        /// The lower bound: no plan for the goal has fewer moves.
        bound: u32,
    },
    /// The plan moves more slots than the lower bound.
    NotMinimal {
        /// The number of slots that the plan moves.
        slots: u32,
        /// The lower bound: no plan for the goal has fewer moves.
        bound: u32,
    },
    /// A plan that balances load reaches its tolerance, with more moves than the lower bound. That is normal, because
    /// the search is heuristic and the bound may be unreachable.
    LoadBound {
        /// The number of slots that the plan moves.
        slots: u32,
        /// The lower bound: no plan for the goal has fewer moves.
        bound: u32,
    },
    /// A plan that balances load misses its tolerance, so its moves cannot be compared with the lower bound.
    ToleranceBound {
        /// The number of slots that the plan moves.
        slots: u32,
        /// The fewest moves that reaching the tolerance would take.
        bound: u32,
        /// Whether some slot has more load than any shard may have. `bound` then refers to balancing the other slots.
        has_hot_slots: bool,
    },
    /// The plan undoes the moves of another plan.
    Revert {
        /// The number of slots that return to their previous owners.
        slots: u32,
    },
    /// Every slot has an owner after the plan.
    AllSlotsOwned,
    /// These slots have no owner after the plan.
    Unassigned(Vec<SlotRange>),
    /// A shard stays noticeably far from its share.
    ShareMissed {
        /// The distance from the share.
        slots: u64,
        /// Whether the shard has too many slots, rather than too few.
        is_above: bool,
    },
    /// A plan that does not aim at balance, such as a revert, leaves the shards uneven.
    Deviation {
        /// The largest difference between a shard's slot count and its share. Negative if the shard has too few.
        slots: i64,
    },
    /// A plan that balances load misses its tolerance, for this reason.
    ToleranceNotReached(String),
    /// A revert takes all slots from these shards, but they remain active.
    Emptied(Vec<Name>),
    /// These draining shards keep their pinned slots, which no plan may move.
    OnlyPinsRemain(Vec<Name>),
    /// Draining shards keep slots that could move, for example because the number of moves is limited.
    SlotsRemain {
        /// The draining shards.
        shards: Vec<Name>,
        /// The number of slots that they keep in total.
        slots: u32,
    },
    /// Some shards own slots but have no load, which suggests that the statistics omit them.
    NoLoad {
        /// The kind of load that the plan balances.
        metric: LoadMetric,
        /// The shards without load.
        shards: Vec<Name>,
    },
    /// The statistics omit assigned slots, so the plan may lack its totals of keys and bytes.
    UnlistedSlots {
        /// The number of omitted slots.
        missing: usize,
        /// How many of the omitted slots move.
        moving: usize,
        /// The number of all slots that move.
        moved: u32,
    },
    /// A warning that arose while the cluster's topology was parsed.
    InputNote(String),

    // How a plan runs.
    /// This driver can execute every action of the plan.
    DriverSupports(DriverKind),
    /// The cluster's driver cannot execute one of the plan's actions.
    UnsupportedAction {
        /// The driver.
        driver: DriverKind,
        /// The first such action.
        action: ActionId,
    },
    /// The plan has rate limits that the cluster's driver ignores.
    UnenforcedLimits {
        /// The driver.
        driver: DriverKind,
        /// The slot rate limit, if it is ignored.
        slots_per_second: Option<u32>,
        /// The byte rate limit, if it is ignored.
        bytes_per_second: Option<u64>,
    },
    /// Actions start only within these weekly periods.
    TimeWindows(Vec<Window>),
    /// At the plan's pace, the driver keeps no copy of the keys that move by these methods. A failover of a target can
    /// lose those that its replicas have not confirmed.
    NoKeyCopies(Vec<MigrationMethod>),
    /// No slot is being migrated.
    NoOpenSlots,
    /// An earlier rollout is still migrating slots.
    StillMigrating {
        /// The number of slot ranges in migration.
        ranges: usize,
    },
    /// The plan closes slots and returns them, with their keys, to the owners in the slot table.
    SlotRepairs {
        /// The number of repaired slots.
        repaired: usize,
        /// The number of unassigned slots that get an owner.
        assigned: u32,
    },
    /// The plan has actions that a rollback cannot undo.
    Irreversible {
        /// The number of slots that get an owner without a migration.
        assigned_slots: usize,
        /// The number of slots that are repaired.
        repaired_slots: usize,
        /// The number of node repairs.
        repaired_nodes: usize,
        /// The number of nodes that are reset and removed.
        removed_nodes: usize,
    },
    /// Tells the reviewer what an abort does with the slots that are being moved.
    AbortEffects,
    /// An approval of this plan also covers the later switchovers of a roll.
    CoversRoll {
        /// Who may make those switchovers.
        author: Box<Principal>,
        /// The number of nodes that the roll covers.
        nodes: usize,
    },
    /// The rollout would be much faster if the controller ran near the servers.
    Distance {
        /// The longest measured round trip from the controller to a server.
        round_trip_ms: u64,
        /// How many times as fast the rollout would be.
        factor: u64,
    },
    /// Some slots have so many keys that they stay open for seconds. Commands that use several keys of an open slot can
    /// fail.
    CrowdedSlots {
        /// The slots with their numbers of keys, the slowest first.
        slots: Vec<(Slot, u64)>,
        /// How long the slowest slot stays open.
        seconds: u64,
        /// Whether `bytes_per_second` determines that time.
        is_rate_limited: bool,
    },

    // What the clients of a cache see.
    /// The slots of lost cache shards get new owners, which have none of their values.
    EmptyCache {
        /// The number of those slots.
        slots: usize,
        /// The lost shards.
        shards: Vec<Name>,
    },
    /// Says whether the cached values move with their slots.
    CacheValues(super::ValueHandling),
    /// The controller copies the existing values to these new replicas.
    FilledReplicas(Vec<Name>),
    /// The controller cannot copy the existing values to these new replicas.
    UnfilledReplicas(Vec<Name>),
    /// These replicas become primaries without first getting the values that they lack.
    CachePromotion(Vec<Name>),
    /// A revert returns slots to shards that may still have outdated values for them. See [`Self::PlainKeys`].
    StaleAfterRevert,
    /// These nodes were marked as lost and return without a flush, so they may have outdated values.
    StaleAfterOutage(Vec<Name>),
    /// Clients store keys without an ownership number, so they would find old values on a slot's new owner. Lists the
    /// shards that gain slots or nodes, if any.
    PlainKeys(Vec<Name>),

    // Keys that a plan gives up or puts at risk.
    /// The slots of lost shards get new owners without their keys.
    AbandonedKeys {
        /// The number of those slots.
        slots: usize,
        /// The lost shards.
        shards: Vec<Name>,
    },
    /// A repair returns these slots to their owners, but some of their keys had already moved to a node that is lost.
    MovedKeysLost(Vec<SlotRange>),
    /// These servers take over the slots of lost primaries without having any of their keys.
    EmptyHeirs(Vec<Name>),
    /// The plan assigns these slots, which no known node owns. If a forgotten server does, it deletes their keys.
    UnknownOwner(Vec<SlotRange>),
    /// These nodes are marked as lost but are running. A plan would disregard their keys.
    LostNodesRunning(Vec<Name>),
    /// These nodes are marked as lost, and accept connections without replying.
    LostNodesFrozen(Vec<Name>),
    /// The failure of one node or one zone can take down whole shards.
    Exposed {
        /// Which kind of failure.
        exposure: Exposure,
        /// The shards at risk.
        shards: Vec<Name>,
        /// Whether a reviewer must acknowledge the risk, which a plan introduces.
        needs_ack: bool,
    },
    /// Some shards have all of their nodes on one host.
    OnOneHost {
        /// The shards at risk.
        shards: Vec<Name>,
        /// Whether a reviewer must acknowledge the risk, which a plan introduces.
        needs_ack: bool,
    },
    /// All replicas of these shards are replaced at once, so none is in sync until a new one has copied the data.
    AllReplicasReplaced(Vec<Name>),
    /// Keys move from a shard with a replica to a shard without one.
    NoReplica {
        /// The shard that receives the keys.
        target: Named<ShardId>,
        /// The primary that they come from.
        source: Name,
    },
    /// A shard that receives keys has replicas, but none of them is reachable to confirm the keys.
    NoReachableReplica {
        /// The shard's primary.
        target: Name,
        /// The unreachable replicas.
        replicas: Vec<NodeId>,
    },
    /// Keys move from a server that writes them to disk to one that does not.
    NoPersistence {
        /// The primary that receives the keys.
        target: Named<NodeId>,
        /// The primary that they come from.
        source: Name,
        /// False if the target's persistence settings could not be read.
        is_known: bool,
    },
    /// Some nodes run a Redis release that can delete the keys of a slot that returns to them.
    SlotLossBug {
        /// The nodes with such a release.
        nodes: Vec<Named<NodeId>>,
        /// The slots that a plan gives to a node which has owned or imported them before.
        returning: Vec<SlotRange>,
    },

    // Whether the servers are ready for a plan.
    /// Every node that the plan needs is reachable.
    AllReachable,
    /// These replicas of the plan's shards do not run commands, each for the given reason.
    UnavailableReplicas(Vec<(Name, Diagnosis)>),
    /// Some primaries do not run commands.
    UnavailablePrimaries {
        /// Each such primary, with the reason.
        nodes: Vec<(Name, Diagnosis)>,
        /// Whether one of them is being drained, so that the operator could declare it lost instead.
        includes_drained: bool,
    },
    /// No drift stands in the way of the plan.
    NoDrift,
    /// This drift must be resolved before the plan can start.
    BlockingDrift(Vec<Drift>),
    /// Evidence that another tool or controller is or may be migrating slots.
    OtherMigration(String),
    /// Every new server is unused and compatible with the cluster.
    ServersCanJoin,
    /// The plan only removes nodes, and no slot or replica depends on them.
    NodesCanLeave,
    /// The plan removes the drained nodes at its end, so a rollback is possible until then.
    NodesLeaveLast,
    /// The reason why a server cannot join or leave as the plan requires.
    MembershipError(String),
    /// A source or a target rejects writes, so no key can move.
    RejectsWrites {
        /// The primary.
        node: Name,
        /// The reason for the rejection.
        detail: String,
    },
    /// This primary cannot write to its disk, and therefore rejects the replica that the plan gives it.
    RejectsReplica(Name),
    /// A shard would have fewer replicas than `min-replicas-to-write` requires, and so reject writes.
    TooFewReplicas {
        /// The shard's primary.
        primary: Name,
        /// How many replicas it needs, and how many it would have.
        shortage: ReplicaShortage,
        /// Whether that ends before the rollout does.
        is_temporary: bool,
        /// Whether the change would stop the writes. Otherwise they have stopped already, and it does not end that.
        is_planned: bool,
    },
    /// The controller's ACL user may run all required commands.
    AllPermitted,
    /// The controller's ACL user may not run the commands that test its permissions.
    PermissionsHidden,
    /// Permissions cannot be tested in advance, because a server is older than Redis 7.
    PermissionsUncheckable,
    /// The controller's ACL user may not run some required commands.
    CommandsDenied {
        /// The node.
        node: Name,
        /// The user, if its name is known.
        user: Option<String>,
        /// The denied commands.
        commands: Vec<String>,
    },
    /// Some settings or `INFO` fields of a node could not be read.
    UnknownFacts {
        /// The node.
        node: Name,
        /// Their names.
        facts: Vec<&'static str>,
    },
    /// The `cluster-node-timeout` of these nodes, in milliseconds, is so short that a migration may cause a failover.
    ShortNodeTimeouts(Vec<(Name, u64)>),
    /// A server would serve clients differently from the one whose slots or role it takes over.
    DifferentSettings {
        /// The server that takes over.
        node: Name,
        /// The server that it is compared with.
        model: Name,
        /// One phrase per difference, whose subject is `node`.
        differences: Vec<String>,
    },
    /// A node gets the slots or keys of a server that has a module which the node lacks.
    MissingModule {
        /// The node without the module.
        node: Named<NodeId>,
        /// The server with the module.
        source: Name,
        /// The name of the module.
        module: String,
        /// False if the node's modules could not be read.
        is_known: bool,
    },

    // Versions and migration methods.
    /// No target runs an older release series than a source. A series is a major and a minor version.
    CompatibleVersions {
        /// The newest version among the sources.
        newest: String,
    },
    /// Some servers are older than slotkeeper supports.
    UnsupportedVersions {
        /// Each such server, with its version.
        nodes: Vec<(Name, String)>,
        /// The oldest supported major and minor version.
        oldest: (u32, u32),
    },
    /// A target runs an older release series than a source, so it may be unable to restore the keys.
    OlderTarget {
        /// The newest source, with its version.
        source: (Name, String),
        /// The oldest target, with its version.
        target: (Name, String),
    },
    /// A target is known to be unable to read the data format of a source.
    UnreadableKeys {
        /// The source, with its product and version.
        source: (Name, String),
        /// The target, with its product and version.
        target: (Name, String),
    },
    /// After a promotion, a node of the shard could not load a full copy from the new primary.
    UnloadableCopy {
        /// That node, with its release.
        node: (Name, ServerVersion),
        /// The new primary, with its release.
        primary: (Name, ServerVersion),
    },
    /// Says whether slots move atomically or key by key. A plan has one such finding per distinct choice.
    Method {
        /// The method, and the reason for it.
        choice: MethodChoice,
        /// The number of source and target pairs that use it.
        routes: usize,
        /// The number of all such pairs in the plan.
        all_routes: usize,
        /// Whether all choices of the plan are verified, not only this one.
        is_verified: bool,
    },
    /// The reason why no migration method works for a move or a repair of the plan.
    NoMethod(String),
    /// The reason why a rollback could not move the keys back.
    NoWayBack(String),

    // What the clients of Redis see.
    /// Replicas could answer nil for moved keys, but no client reads from replicas now.
    NoReplicaReaders,
    /// A client that reads from replicas can get nil for an existing key during the rollout.
    ReplicaReads {
        /// True if such clients were seen, and false if it is unknown whether there are any.
        has_readers: bool,
        /// The replicas of sources that do not redirect reads of moved keys.
        sources: Vec<Name>,
        /// The servers that may copy another shard once theirs is empty.
        emptied: Vec<Name>,
    },
    /// Clients cache replies of these nodes of a source. A cached nil of a moved slot is never invalidated.
    CachingClients(Vec<Name>),
    /// Clients may follow keyspace events on these nodes of a source. A move can report its keys as deleted.
    KeyspaceSubscribers(Vec<Name>),
    /// Clients use sharded channels on these nodes of a source. A subscription ends when its slot moves.
    ShardedChannels(Vec<Name>),

    // The sizes of keys, and memory.
    /// No sampled key is big.
    NoBigKeys {
        /// The number of keys that were measured.
        measured: u64,
        /// The size above which a key counts as big.
        limit_bytes: u64,
    },
    /// No key was found to sample. A reviewer can acknowledge this finding to allow big keys that appear later.
    NoKeysSampled {
        /// The size above which a key counts as big.
        limit_bytes: u64,
    },
    /// The sources have keys, but none could be measured.
    UnknownKeySizes {
        /// The size above which a key counts as big.
        limit_bytes: u64,
        /// All sources of the plan.
        sources: Vec<ShardId>,
    },
    /// Some keys are so big that migrating one blocks the source and the target noticeably.
    BigKeys {
        /// The big keys, the largest first.
        keys: Vec<LargeKey>,
        /// The shortest `cluster-node-timeout` among the primaries involved.
        node_timeout_ms: Option<u64>,
        /// The shards from which such keys move.
        sources: Vec<ShardId>,
    },
    /// One error per shard whose keys could not be sampled.
    SampleErrors(Vec<String>),
    /// These servers have this many bytes of data that the sampled keys do not account for.
    UnexplainedMemory(Vec<(Address, u64)>),
    /// Every target has enough memory for the keys that it receives.
    EnoughMemory,
    /// The memory of this target could not be read.
    UnknownMemory(Name),
    /// A target would be nearly full, or could overflow if the sample has missed data.
    LittleMemory {
        /// The expected use after the plan.
        usage: MemoryUsage,
        /// The use in the worst case, if that exceeds the capacity.
        worst_bytes: Option<u64>,
    },
    /// A target would reach its `maxmemory` and evict keys.
    Eviction {
        /// The highest expected use.
        usage: MemoryUsage,
        /// The target's shard.
        shard: ShardId,
    },
    /// A target would exceed its capacity, even after evicting all keys that it may evict.
    OutOfMemory(MemoryUsage),
    /// A replica to promote uses more memory than its `maxmemory`, which takes effect once it is a primary.
    ReplicaTooSmall {
        /// The replica.
        node: Name,
        /// The memory that it uses.
        used_bytes: u64,
        /// Its `maxmemory`.
        max_bytes: u64,
    },
    /// The keys that a repair sends to these shards may make them evict other keys.
    ReturningKeysEvict(Vec<Named<ShardId>>),

    // Replicas and promotions.
    /// This replica is still copying the data of its primary.
    ReplicaSynchronizing(Name),
    /// The replication link of this replica is down.
    ReplicaUnlinked(Name),
    /// A replica lags far behind its primary.
    ReplicaBehind {
        /// The replica.
        node: Name,
        /// How much of the replication stream it has not applied.
        lag_bytes: u64,
    },
    /// A replica that the plan promotes cannot take over now.
    ReplicaUnready {
        /// The replica.
        replica: Name,
        /// Its primary.
        primary: Name,
        /// What prevents the promotion.
        reason: Unready,
    },
    /// A replica replaces a lost primary although it has missed writes.
    StaleReplica {
        /// The replica.
        replica: Named<NodeId>,
        /// The lost primary.
        primary: Name,
        /// How much the replica has missed.
        missed: MissedWrites,
    },
    /// A node replaces a lost primary although it is no longer a replica, so the age of its keys is unknown.
    DetachedReplica {
        /// The node that takes over.
        replica: Named<NodeId>,
        /// The lost primary.
        primary: Name,
        /// The node's number of keys, if known.
        keys: Option<u64>,
    },
    /// The other primaries cannot elect replicas in place of lost primaries, so the plan promotes them without a vote.
    /// If a lost primary is only cut off, both sides then accept writes.
    Takeover {
        /// The promoted replicas.
        successors: Vec<Named<NodeId>>,
        /// The numbers of remaining and of all primaries, if the remaining ones are no majority. `None` if the cause is
        /// that the primaries have forgotten a lost node.
        minority: Option<(usize, usize)>,
    },
    /// As a primary, a replica would refuse logins that its present primary accepts.
    Lockout {
        /// The replica.
        replica: Named<NodeId>,
        /// Its primary.
        primary: Name,
        /// The ACL users that the replica lacks.
        users: Vec<String>,
        /// Whether the present primary could not replicate it, for lack of `masterauth`.
        refuses_primary: bool,
        /// Whether a plan promotes the replica. Otherwise the risk arises with a failover.
        is_planned: bool,
    },
    /// These primaries will have no replica, so Redis may move a spare replica of another shard to them by itself.
    OrphanedPrimaries(Vec<Name>),
    /// Primaries lose their last slot, and Redis would turn each into a replica of the node that takes it.
    EmptiedNodesFollow {
        /// The emptied primaries.
        nodes: Vec<Name>,
        /// Whether the plan is a repair, which lets that happen. Other rollouts try to prevent it.
        is_repair: bool,
    },

    // Stray keys, and what a repair does.
    /// Drift that a repair is to end.
    Fault(Box<Finding>),
    /// The server at this address has lost its node ID, and is no longer a member of the cluster.
    Restarted(Name),
    /// The plan takes back this server, although all other nodes have forgotten it. No crash does that, so someone may
    /// have removed it on purpose.
    Forgotten(Name),
    /// The request declares this node lost.
    GivenUp(Name),
    /// The stray keys of this node could not be counted, and the change could delete them.
    UncountedStrayKeys(Name),
    /// These sources have at least this many stray keys, which they can delete once they are drained.
    StrayKeysOnSources(Vec<(Named<ShardId>, u64)>),
    /// A repair returns slots to the shard of this replica, which may have stray keys in them. No check could find
    /// those keys afterwards.
    StrayKeysOnReplica(Name),
    /// This node cannot give up its stray keys, because `min-replicas-to-write` makes it reject writes.
    StrayKeysNeedReplica(Name),
    /// The plan moves this many stray keys from each node to the owners of their slots. That brings back any of them
    /// that clients have deleted there.
    CollectedKeys(Vec<(Named<NodeId>, u64)>),
    /// The plan deletes stray keys, which may be the only copies.
    DiscardedKeys {
        /// Each node, with its number of stray keys and the slots in which they can be.
        holders: Vec<(Named<NodeId>, u64, Vec<SlotRange>)>,
        /// Whether the plan also moves slots. A node keeps its stray keys in the slots that it receives.
        moves_slots: bool,
    },
    /// The plan promotes Valkey replicas, which delete their stray keys when they take over.
    KeysLostOnPromotion {
        /// Each replica, with the number of keys that it would delete.
        replicas: Vec<(Name, u64)>,
        /// Whether their primaries have stray keys too, which a repair could save first.
        can_repair: bool,
    },
    /// The plan takes back servers that have lost their node IDs or their peers, with any keys that they have.
    NewIdentities {
        /// Each server, with its number of keys if that is known.
        servers: Vec<(Named<NodeId>, Option<u64>)>,
        /// Whether all of them are known to be empty.
        are_empty: bool,
    },
    /// The plan reconnects a replica that may have more keys than its primary. The resync deletes the difference.
    ReplicaAhead {
        /// The replica.
        replica: Named<NodeId>,
        /// The replica's number of keys, if known.
        keys: Option<u64>,
        /// Its primary.
        primary: Name,
        /// The primary's number of keys, if known.
        primary_keys: Option<u64>,
    },
    /// The plan reconnects a replica that cannot be read to an empty primary. The resync deletes any keys that it has.
    UnreadReplica {
        /// The replica.
        replica: Named<NodeId>,
        /// Its primary.
        empty_primary: Name,
    },

    // Risks that a cluster has without any plan.
    /// These nodes are in maintenance, so they may be stopped.
    InMaintenance(Vec<Name>),
    /// A primary is close to its memory limit and cannot evict enough keys, so it will soon refuse writes.
    NearlyFull {
        /// The present use.
        usage: MemoryUsage,
        /// Whether every shard would have room after a rebalance by memory.
        can_rebalance: bool,
    },
    /// These primaries have no persistence, so a restart loses all of their keys.
    Volatile(Vec<Name>),
    /// A primary feeds more replicas than its shard has, for example a forgotten node or a backup tool.
    UnknownReplica {
        /// The primary.
        primary: Name,
        /// The number of its replicas in the topology.
        replicas: usize,
        /// The addresses of all servers that replicate it.
        downstream: Vec<Address>,
    },
    /// One zone or host has so many primaries that its failure leaves no majority to elect their replicas.
    PrimariesConcentrated {
        /// The zone or the host.
        domain: Name,
        /// The number of primaries in it.
        primaries: usize,
        /// The number of primaries in the cluster.
        all_primaries: usize,
        /// Whether switchovers could spread the primaries better.
        can_spread: bool,
    },
    /// Another controller holds the cluster in order to change it. The text describes that controller.
    HeldByOther(String),
    /// A server setting that a rollout has changed and not restored.
    LeftoverSetting(String),
    /// A server announces a port that does not lead to it. The text names both.
    WrongPort(String),

    // Drift of slots.
    /// No node claims slots.
    Uncovered {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// The shard that owns the slots in the slot table, if any.
        owner: Option<Name>,
    },
    /// Several nodes claim the same slots.
    TwoOwners {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// The nodes that claim them.
        claimants: Vec<Name>,
        /// The shard that owns the slots in the slot table, if any.
        owner: Option<Name>,
    },
    /// A node outside the recorded shard claims slots.
    ForeignClaim {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// The nodes that claim them.
        claimants: Vec<Name>,
        /// The shard that owns the slots in the slot table, if any.
        owner: Option<Name>,
    },
    /// A node of the recorded shard claims slots, although it is not that shard's primary.
    SecondPrimary {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// The nodes that claim them.
        claimants: Vec<Name>,
        /// The shard that owns the slots in the slot table.
        owner: Name,
    },
    /// Slots are being migrated, but a node that is neither their source nor their target claims them.
    ThirdPartyClaim {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// That node.
        claimant: Name,
        /// The shard that owns the slots in the slot table, if any.
        owner: Option<Name>,
    },
    /// A node has an outdated view of who owns slots.
    StaleView {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// The node.
        node: Name,
        /// Whether it replies with `CLUSTERDOWN`.
        is_down: bool,
    },
    /// A node has slots marked `MIGRATING`.
    Migrating {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// The node.
        node: Name,
        /// The target that the mark names.
        to: Name,
    },
    /// A node has slots marked `IMPORTING`.
    Importing {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// The node.
        node: Name,
        /// The source that the mark names.
        from: Name,
    },
    /// Slots are open on a replica, but closed on its primary.
    OpenAtReplica {
        /// The affected slots.
        slots: Vec<SlotRange>,
        /// The replica.
        replica: Name,
        /// Its primary.
        primary: Name,
    },
    /// A node has keys in slots that it does not own, where clients cannot read them.
    StrayKeys {
        /// The node.
        node: Name,
        /// The number of such keys.
        keys: u64,
    },
    /// Primaries reply with `CLUSTERDOWN`, and no other drift explains why.
    ClusterDown {
        /// Those primaries.
        primaries: Vec<Name>,
        /// The slots that have no owner, neither on the nodes nor in the slot table.
        unassigned: Vec<SlotRange>,
    },

    // Drift of nodes.
    /// A node of the topology does not answer as a member of the cluster.
    Absent {
        /// The node.
        node: Name,
        /// What happened when the node was queried.
        absence: Absence,
        /// The effect on clients, if slots are unavailable.
        outage: Option<Outage>,
    },
    /// A node that is marked as lost is absent, and still owns slots.
    LostOwner {
        /// The node.
        node: Name,
        /// What happened when the node was queried.
        absence: Absence,
    },
    /// A node without slots has left the cluster, but is still in the topology.
    Departed {
        /// The node.
        node: Name,
        /// What happened when the node was queried.
        absence: Absence,
    },
    /// Two servers run with the same node ID.
    Duplicate {
        /// The shared ID.
        id: NodeId,
        /// The server that the topology lists.
        node: Name,
        /// The address of the second server.
        duplicate: Address,
    },
    /// A node is in a condition that needs attention, for example because it refuses writes.
    Unhealthy {
        /// The node.
        node: Name,
        /// The evidence.
        detail: String,
    },
    /// A replica still flags an owner of slots as failed, and therefore replies with `CLUSTERDOWN`.
    OwnerFlaggedFailed {
        /// The replica.
        replica: Name,
        /// The flagged primary.
        owner: Name,
    },
    /// A replica knows no owner of some slots, and therefore replies with `CLUSTERDOWN`.
    OwnerUnknownToReplica {
        /// The replica.
        replica: Name,
        /// The affected slots.
        slots: Vec<SlotRange>,
    },
    /// A node is reachable, but other nodes mark it as failed.
    MarkedFailed {
        /// The node.
        node: Name,
        /// The nodes that mark it.
        peers: Vec<Name>,
    },
    /// Other nodes do not know the current address of a node.
    StaleAddress {
        /// The node.
        node: Name,
        /// The nodes that lack the address.
        peers: Vec<Name>,
    },
    /// Other nodes do not know a node of the topology.
    UnknownToPeers {
        /// The node.
        node: Name,
        /// The nodes that do not know it.
        peers: Vec<Name>,
    },
    /// Nodes list a server with which they have not completed the handshake.
    Handshake {
        /// The address of that server, if they list one.
        address: Option<String>,
        /// The nodes that list it.
        peers: Vec<Name>,
    },
    /// Nodes know a node that is not in the topology.
    UnknownNode {
        /// The ID of that node.
        id: NodeId,
        /// Its address, if it has one.
        address: Option<String>,
        /// The nodes that know it.
        peers: Vec<Name>,
        /// Whether it was removed from the topology earlier.
        was_removed: bool,
        /// Whether it is down and owns slots.
        is_dead_owner: bool,
    },
    /// A shard has another primary than the topology records.
    Failover {
        /// The shard.
        shard: ShardId,
        /// The recorded primary.
        from: Name,
        /// The actual primary.
        to: Name,
    },
    /// The role of a node, or the server that it replicates, differs from the topology.
    WrongRole {
        /// The node.
        node: Name,
        /// The node's shard in the topology.
        shard: ShardId,
        /// The difference.
        role: WrongRole,
    },
}
