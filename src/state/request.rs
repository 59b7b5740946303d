//! The types that store what a user asks of a cluster, and what the controller derives from that.
//!
//! For example, a user asks that `10.0.0.7:6379` be a member:
//!
//! 1. The [`Request`] holds only that wish.
//! 2. The controller compares it with the cluster, and computes a plan: join the server, and move slots to it. The
//!    plan's [`Derivation`] has the changes to the recorded nodes and shards, here one more of each.
//! 3. A rollout executes the plan once it is approved.
//! 4. The leader queries the servers, and checks the plan's [`Expectation`]: the new node runs in its shard. If work
//!    remains, it proposes a follow-up.
//!
//! Each plan keeps its request, so that the controller can plan it again if the cluster changes before the rollout.
//!
//! A cluster file lists all servers that the cluster should have.
//!
//! The type parameters `N` and `S` say how a request names existing nodes and shards. It arrives with IDs or addresses,
//! and the controller resolves them to IDs once. A server that the cluster should have keeps its address, because it
//! gets a new ID whenever it is reset.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    ActionKind, Address, FindingCode, Goal, NodeId, NodeRef, Plan, PlanId, RequestedLimits, ShardId, ShardRef,
    SlotRange, Weight, Zone, double_option,
};

use super::{Change, Place};

/// What a user asks of a cluster. Equal values are the same request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request<N = NodeId, S = ShardId> {
    /// What to do.
    pub kind: RequestKind<N, S>,
    /// The limits in which the rollout differs from the cluster's policy.
    pub limits: Option<RequestedLimits>,
}

/// A request as it arrives, which can name nodes and shards by address.
pub type UnresolvedRequest = Request<NodeRef, ShardRef>;

/// The things that a user can ask for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestKind<N = NodeId, S = ShardId> {
    /// Apply a patch, and move only the slots that it needs.
    Change(Patch<N, S>),
    /// Apply a patch, and even out all shards.
    Rebalance {
        /// The patch, which may be empty.
        patch: Patch<N, S>,
        /// What to even out, and how far.
        goal: Goal,
        /// If the moves depend on per-slot statistics that the user has uploaded, their SHA-256. The statistics are too
        /// large to store, so the hash is what tells two such requests apart.
        statistics_sha256: Option<String>,
    },
    /// Apply a patch, and move the named slots and no others.
    MoveSlots {
        /// The patch, which may be empty.
        patch: Patch<N, S>,
        /// The slots.
        ranges: Vec<SlotRange>,
        /// Their new owner. After the IDs are resolved, this remains an address only if it names a new server that the
        /// patch adds.
        to: ShardRef,
    },
    /// Make the servers match the topology.
    Repair(Repair<N, S>),
    /// Change primaries.
    Switchover(Switchover<N, S>),
    /// Undo what a finished plan has done.
    Revert(PlanId),
}

/// A patch of the desired state. It says what should hold, so a part that already holds changes nothing.
#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
pub struct Patch<N = NodeId, S = ShardId> {
    /// The servers of a cluster file.
    pub layout: Option<Layout>,
    /// Single servers that the cluster should have.
    pub add: Vec<Addition>,
    /// Draining or lost nodes that return to service.
    pub undrain: Vec<N>,
    /// Nodes to drain.
    pub drain: Vec<N>,
    /// Shards to drain with all their nodes.
    pub drain_shards: Vec<S>,
    /// Whether the drained nodes are dead.
    pub lost: bool,
    /// What becomes of the drained nodes.
    pub departure: Departure,
    /// New weights.
    pub weights: Vec<(S, Weight)>,
    /// New slot limits and pins.
    pub bounds: Vec<(S, BoundsChange)>,
}

/// The servers of a cluster file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The servers that the cluster should have.
    pub members: DesiredNodes,
    /// The zones of some of the members.
    pub zones: BTreeMap<Address, Zone>,
    /// Whether to drain every node that is not among the members. This also permits removing a member in order to add
    /// it again in another shard, where it cannot change its shard directly.
    pub prune: bool,
}

/// The servers that a cluster should have.
#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
pub enum DesiredNodes {
    /// Servers that are already grouped.
    Shards(Vec<RequestedShard>),
    /// Servers to group into shards of equal size.
    Pool {
        /// The servers. Their number is a multiple of `replicas + 1`.
        nodes: Vec<Address>,
        /// The number of replicas in each shard.
        replicas: u8,
    },
}

/// Servers that should form one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedShard {
    /// The servers. Not empty.
    pub nodes: Vec<Address>,
    /// The weight, or `None` to keep it.
    pub weight: Option<Weight>,
}

/// A server that the cluster should have. If it is a member already, a field that is `None` keeps its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addition {
    /// The server.
    pub address: Address,
    /// Its node ID. By default, the server reports one or the controller generates one.
    pub name: Option<NodeId>,
    /// Its zone.
    pub zone: Option<Zone>,
    /// The shard that it joins, or `None` if it starts one. After the IDs are resolved, this remains an address only if
    /// it names another server that the same request adds.
    pub replica_of: Option<ShardRef>,
    /// The ID of the shard that it starts.
    pub shard: Option<ShardId>,
    /// The weight of the shard that it starts.
    pub weight: Option<Weight>,
}

/// What becomes of a node once it is drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Departure {
    /// It leaves the cluster.
    Remove,
    /// It leaves the cluster, and its server stops.
    Shutdown,
    /// It stays in the cluster.
    Keep,
}

/// New slot limits and pins of a shard. `None` keeps a value, and `Some(None)` removes a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundsChange {
    /// The minimum slot count.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    pub min_slots: Option<Option<u16>>,
    /// The maximum slot count.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    pub max_slots: Option<Option<u16>>,
    /// The slots that must stay on the shard.
    pub pinned: Option<Vec<SlotRange>>,
}

/// The choices of a repair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair<N = NodeId, S = ShardId> {
    /// Servers that are not recorded, and that should join without losing their keys. Each is paired with its shard if
    /// the request names one.
    pub servers: Vec<(Address, Option<S>)>,
    /// The dead nodes to give up.
    pub lost: Vec<N>,
    /// What becomes of those nodes.
    pub departure: Departure,
    /// Whether to delete stray keys instead of moving them to the owner of their slot.
    pub discards_stray_keys: bool,
}

/// The primaries to change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Switchover<N = NodeId, S = ShardId> {
    /// The primaries of these shards. Each shard is paired with the replica to promote, if the request names one.
    Shards(Vec<(S, Option<N>)>),
    /// As few primaries as are needed to spread them evenly over zones and hosts.
    Balance,
}

/// A request with its plan, as a failover or a maintenance submits it within a command of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// What the plan was asked to do.
    pub request: Arc<Request>,
    /// The changes that the start of the plan applies.
    pub derivation: Arc<Derivation>,
    /// The plan, computed from the state after those changes.
    pub plan: Arc<Plan>,
}

/// What the controller has derived from a request for one plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct Derivation {
    /// The plan from which this one follows.
    pub previous: Option<Previous>,
    /// The changes that the start of the rollout applies, in order.
    pub changes: Vec<Change>,
    /// What the leader verifies after the rollout. `None` if it cannot query or probe the servers and no follow-up is
    /// due. The request is then done as soon as the rollout has succeeded.
    pub expectation: Option<Expectation>,
    /// Whether the author has asked that each plan of the request start as soon as it is approved.
    pub starts_on_approval: bool,
    /// Whether the plan waits for a rollout that was unfinished when it was made. It was then computed for the cluster
    /// as that rollout will leave it.
    pub follows_rollout: bool,
    /// Whether the plan is a follow-up that repairs a fault which the leader found after an earlier rollout of the same
    /// request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_follow_up_repair: bool,
    /// Whether the leader has deleted all values on the cache servers that the plan returns to service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_flushed_nodes: bool,
    /// The replicas whose copy the plan gives up without an action; see `Cluster::list_abandoned_replicas`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub abandoned_replicas: Vec<NodeId>,
}

/// The plan from which a new one follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Previous {
    /// An open or aborted plan whose request is planned again.
    Refreshed(PlanId),
    /// An open plan that its author replaces with another request.
    Amended(PlanId),
    /// A plan that has succeeded, and whose request needs a follow-up.
    Finished(PlanId),
}

/// What must hold before a request is done, besides a cluster that serves all slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expectation {
    /// The nodes that must be running in their shards.
    pub nodes: BTreeSet<NodeId>,
    /// The drift that existed before the plan, by its kind and its node. It does not make the request fail, unless the
    /// request is a repair.
    pub known_drift: BTreeSet<(FindingCode, Option<NodeId>)>,
    /// Whether the plan removes nodes. A removed server that finds its way back has a new ID, so the leader then takes
    /// an unknown node in the cluster for a failed removal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removes_nodes: bool,
    /// Whether `nodes` must also be healthy, because the request lists the whole cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_health: bool,
    /// Set if it is already known that this plan may not be enough.
    pub follow_up: Option<FollowUp>,
}

/// When a request is planned again after a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowUp {
    /// Only if drift remains. A repair can uncover more of it, such as stray keys on a replica that it has promoted.
    Repair,
    /// Always, because the plan does only a part. For example, it removes a server, and the follow-up adds that server
    /// to another shard.
    Remainder,
}

impl<N, S> Request<N, S> {
    /// Returns the patch of the desired state, if this kind of request has one.
    #[must_use]
    pub const fn patch(&self) -> Option<&Patch<N, S>> {
        match &self.kind {
            RequestKind::Change(patch)
            | RequestKind::Rebalance { patch, .. }
            | RequestKind::MoveSlots { patch, .. } => Some(patch),
            RequestKind::Repair(_) | RequestKind::Switchover(_) | RequestKind::Revert(_) => None,
        }
    }

    /// Returns whether the request is to end all drift.
    #[must_use]
    pub const fn is_repair(&self) -> bool {
        matches!(self.kind, RequestKind::Repair(_))
    }
}

impl Request {
    /// Returns whether the request has a list of the cluster's servers, as from a cluster file.
    #[must_use]
    pub fn lists_cluster(&self) -> bool {
        self.patch().is_some_and(|patch| patch.layout.is_some())
    }

    /// Returns the number of servers if the request is a list of all of them, each with a shard of its own, and asks
    /// for nothing else but even shares.
    #[must_use]
    pub fn count_plainly_listed(&self) -> Option<usize> {
        let (RequestKind::Change(patch) | RequestKind::Rebalance { patch, goal: Goal::EXACT_BALANCE, .. }) = &self.kind
        else {
            return None;
        };
        let layout = patch.layout.as_ref()?;
        let is_plain = match &layout.members {
            DesiredNodes::Pool { replicas, .. } => *replicas == 0,
            DesiredNodes::Shards(shards) => shards.iter().all(|shard| shard.nodes.len() == 1 && shard.weight.is_none()),
        };
        let has_only_list = Patch { layout: None, ..patch.clone() } == Patch::default();
        (is_plain && has_only_list && layout.prune).then(|| patch.list_servers().len())
    }

    /// Returns the request with which the leader takes the dead `nodes` of a cache or a plain table out of service.
    #[must_use]
    pub fn failover(nodes: Vec<NodeId>) -> Self {
        let patch = Patch { drain: nodes, lost: true, departure: Departure::Keep, ..Patch::default() };
        Self { kind: RequestKind::Rebalance { patch, goal: Goal::DrainOnly, statistics_sha256: None }, limits: None }
    }

    /// Returns the request with which the leader returns the recovered `nodes` to service.
    #[must_use]
    pub fn readmission(nodes: Vec<NodeId>) -> Self {
        let patch = Patch { undrain: nodes, departure: Departure::Keep, ..Patch::default() };
        Self { kind: RequestKind::Change(patch), limits: None }
    }
}

impl Proposal {
    /// Returns the proposal of a plan that starts as soon as it is approved, and whose start applies `changes`.
    #[must_use]
    pub fn queued(request: Request, changes: Vec<Change>, plan: Plan) -> Self {
        let derivation = Derivation { changes, starts_on_approval: true, ..Derivation::default() };
        Self { request: Arc::new(request), derivation: Arc::new(derivation), plan: Arc::new(plan) }
    }
}

impl<N, S> Default for Repair<N, S> {
    fn default() -> Self {
        Self { servers: Vec::new(), lost: Vec::new(), departure: Departure::Remove, discards_stray_keys: false }
    }
}

/// The order of `add` decides which names new nodes get, so it is kept. No order makes another request.
impl<N: PartialEq, S: PartialEq> PartialEq for Patch<N, S> {
    fn eq(&self, other: &Self) -> bool {
        let Self { layout, add, undrain, drain, drain_shards, lost, departure, weights, bounds } = self;
        has_same_entries(add, &other.add)
            && has_same_entries(undrain, &other.undrain)
            && has_same_entries(drain, &other.drain)
            && has_same_entries(drain_shards, &other.drain_shards)
            && (layout, lost, departure) == (&other.layout, &other.lost, &other.departure)
            && (weights, bounds) == (&other.weights, &other.bounds)
    }
}

/// A platform can list the same servers in another order each time.
impl PartialEq for DesiredNodes {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Shards(shards), Self::Shards(others)) => has_same_entries(shards, others),
            (Self::Pool { nodes, replicas }, Self::Pool { nodes: others, replicas: other_replicas }) => {
                replicas == other_replicas && has_same_entries(nodes, others)
            }
            _ => false,
        }
    }
}

fn has_same_entries<T: PartialEq>(left: &[T], right: &[T]) -> bool {
    let contains_all = |whole: &[T], part: &[T]| part.iter().all(|entry| whole.contains(entry));
    left == right || (left.len() == right.len() && contains_all(left, right) && contains_all(right, left))
}

impl<N, S> Default for Patch<N, S> {
    fn default() -> Self {
        Self {
            layout: None,
            add: Vec::new(),
            undrain: Vec::new(),
            drain: Vec::new(),
            drain_shards: Vec::new(),
            lost: false,
            departure: Departure::Remove,
            weights: Vec::new(),
            bounds: Vec::new(),
        }
    }
}

impl<N, S> Patch<N, S> {
    /// Returns the servers that the cluster should have.
    #[must_use]
    pub fn list_servers(&self) -> Vec<Address> {
        let mut servers = match self.layout.as_ref().map(|layout| &layout.members) {
            Some(DesiredNodes::Shards(shards)) => shards.iter().flat_map(|shard| &shard.nodes).cloned().collect(),
            Some(DesiredNodes::Pool { nodes, .. }) => nodes.clone(),
            None => Vec::new(),
        };
        servers.extend(self.add.iter().map(|addition| addition.address.clone()));
        servers
    }

    /// Returns whether the patch drains every node that it does not list.
    #[must_use]
    pub fn prunes(&self) -> bool {
        self.layout.as_ref().is_some_and(|layout| layout.prune)
    }
}

impl Patch {
    /// Returns the patch that asks for the additions, drains, returns and shard settings among `changes`.
    #[must_use]
    pub fn of(changes: &[Change]) -> Self {
        let mut patch = Self::default();
        for change in changes.iter().cloned() {
            match change {
                Change::AddNode { node, place } => {
                    let (replica_of, shard, weight) = match place {
                        Place::NewShard { shard, weight } => (None, Some(shard), Some(weight)),
                        Place::ReplicaOf { shard } => (Some(shard.into()), None, None),
                    };
                    let address = Address::from(&node);
                    patch.add.push(Addition {
                        address,
                        name: Some(node.id),
                        zone: node.zone,
                        replica_of,
                        shard,
                        weight,
                    });
                }
                Change::DrainNode { node, lost } => {
                    patch.drain.push(node);
                    patch.lost |= lost;
                }
                Change::DrainShard { shard } => patch.drain_shards.push(shard),
                Change::UndrainNode { node } => patch.undrain.push(node),
                Change::SetShard { shard, weight, min_slots, max_slots, pinned, .. } => {
                    patch.weights.extend(weight.map(|weight| (shard.clone(), weight)));
                    patch.bounds.push((shard, BoundsChange { min_slots, max_slots, pinned }));
                }
                Change::Import { .. }
                | Change::SetNode { .. }
                | Change::EjectNode { .. }
                | Change::RemoveNode { .. }
                | Change::UndrainShard { .. } => {}
            }
        }
        patch
    }
}

impl Switchover {
    /// Returns the request that repeats the promotions among `actions`.
    pub fn of<'a>(actions: impl IntoIterator<Item = &'a ActionKind>) -> Self {
        let mut shards = Vec::new();
        for action in actions {
            if let ActionKind::Promote { shard, to, .. } = action {
                shards.push((shard.clone(), Some(to.clone())));
            }
        }
        Self::Shards(shards)
    }
}

impl Previous {
    /// Returns the plan that the new one supersedes.
    #[must_use]
    pub const fn superseded(&self) -> Option<&PlanId> {
        match self {
            Self::Refreshed(id) | Self::Amended(id) => Some(id),
            Self::Finished(_) => None,
        }
    }
}
