//! The data types of the replicated state, and queries on them. Only the `apply` module and a restore modify them.
//!
//! [`State`] is the root, and has a [`Cluster`] for each managed cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    ActionId, ActionKind, ActionState, Actor, Address, ClusterId, ClusterName, DriverKind, Epoch, Generation, Grants,
    HealthStatus, Instant, Maintenance, Moving, Node, NodeId, NodeState, Plan, PlanId, PlanNode, Policy, Principal,
    PrincipalId, Shard, ShardId, SharedMap, SlotTable, TokenId, Version,
};
pub use slotkeeper_core::domain::{NODES_MAX, SHARDS_MAX};

use super::sessions::{Account, AccountId};
use super::{
    Approval, AuditHead, Change, IdempotencyCache, Interruption, LastingProblem, Members, Nodes, Ownership, PlanRecord,
    Previous, Release, Shards, StateVersion, Transitions, UndoLog, Versioned,
};

/// Maximum number of clusters.
pub const CLUSTERS_MAX: usize = 256;
/// Maximum number of finished plans kept per cluster. Superseded plans are dropped first, then the oldest.
pub const FINISHED_PLANS_MAX: usize = 100;
/// Upper limit on a cluster's number of finished plans multiplied by its number of shards. Every plan lists all shards,
/// so a large cluster keeps fewer than `FINISHED_PLANS_MAX` plans to bound the size of the state.
pub const FINISHED_PLAN_SHARDS_MAX: usize = 100_000;
/// Maximum number of removed node ids kept in `Cluster::removed`. The oldest are dropped first.
pub const REMOVED_MAX: usize = 256;
/// Maximum number of tokens, without sessions.
pub const TOKENS_MAX: usize = 1024;
/// Maximum number of idempotency keys. The oldest are dropped first.
pub const IDEMPOTENCY_KEYS_MAX: usize = 4096;
/// How long an idempotency key is kept.
pub const IDEMPOTENCY_TTL_MS: u64 = 24 * 3600 * 1000;

/// The state replicated through Raft.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The format of the state, which rises with the first command of a newer version.
    pub version: StateVersion,
    /// The state machine's clock: the highest timestamp of any command since the last `Op::SetTimeBack`.
    pub now: Instant,
    /// Clusters by name. Readers share each `Arc`, so a command modifies a copy and then replaces the entry.
    pub clusters: BTreeMap<ClusterName, Arc<Cluster>>,
    /// The highest `Cluster::generation` assigned so far. A new cluster gets a higher one.
    pub generation_high: Generation,
    /// The highest revision used in any deleted cluster. Revisions in new clusters start above this value, so that an
    /// old `ETag` cannot match a recreated cluster.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision_high: u64,
    /// Tokens by id.
    pub tokens: SharedMap<TokenId, Token>,
    /// The people and tokens that have signed in.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub accounts: SharedMap<AccountId, Account>,
    /// Saved results of requests that had an `Idempotency-Key` header. A retry receives the saved result.
    pub idempotency: IdempotencyCache,
    /// The sequence number and hash of the latest audit record.
    pub audit_head: AuditHead,
    /// Member ids allocated or removed since the group was bootstrapped.
    #[serde(default, skip_serializing_if = "Members::is_empty")]
    pub members: Members,
    /// The Raft term of the latest leader to start an executor. Commands from executors of earlier terms are rejected.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub executor_term: u64,
    /// Recent state changes of plans and rollouts.
    pub transitions: Transitions,
}

/// A managed cluster. Cloning is cheap because clones share unchanged data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The unique id.
    pub id: ClusterId,
    /// The name.
    pub name: ClusterName,
    /// The first part of the topology version. It increases when the cluster is recreated or restored from a backup.
    pub generation: Generation,
    /// The second part of the topology version. It increases with each topology change that clients can see.
    pub epoch: Epoch,
    /// The last epoch in which a node or a shard has changed, and not only the owner of a slot.
    pub members_epoch: Epoch,
    /// The revision that `If-Match` is compared with. Driver changes, policy changes and imports increment it.
    pub revision: u64,
    /// The highest revision of any removed node or shard. Revisions of new nodes and shards start above this value, so
    /// that an old `ETag` cannot match one that was added again.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision_high: u64,
    /// Creation time.
    pub created_at: Instant,
    /// What executes the actions: `redis` migrates keys in a Redis Cluster, `cache` manages independent cache servers,
    /// `manual` leaves the data to external programs, and `none` only changes the slot table.
    pub driver: DriverKind,
    /// Approval rules and rollout limits.
    pub policy: Policy,
    /// Nodes by id.
    pub nodes: Nodes,
    /// Shards by id: the same ids as `table.shards()`.
    pub shards: Shards,
    /// Owner of each slot.
    pub table: SlotTable,
    /// The slot ranges that are being migrated, sorted and without overlaps.
    pub moving: Vec<Moving>,
    /// The ownership numbers of a `cache` or `none` cluster. The number of a slot rises when it gets a new owner. Cache
    /// clients put it into their keys, so that they never read a value from an earlier ownership.
    #[serde(default, skip_serializing_if = "Ownership::is_unused")]
    pub ownership: Ownership,
    /// Plans by id, including finished ones.
    pub plans: SharedMap<PlanId, Arc<PlanRecord>>,
    /// Number of plans ever proposed: the next record's `sequence`.
    pub plans_proposed: u64,
    /// The plan whose rollout may act on the nodes. Only one may at a time.
    pub active: Option<PlanId>,
    /// The rollouts that wait because an urgent plan, such as a failover, has interrupted them. The last one continues
    /// first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interrupted: Vec<Interruption>,
    /// The node states and shard settings from before the active plan, which its abort or rollback restores.
    pub undo: UndoLog,
    /// The set of nodes that are recorded but not in service. They own no slots and are not in [`Self::topology`],
    /// until an action of a plan joins them. They are new Redis nodes, new cache replicas of shards with slots, and
    /// replicas of a `manual` cluster that lack a copy of the data.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub unjoined: SharedMap<NodeId, ()>,
    /// The ids of removed nodes, oldest first, so that the leader can report one that shows up in `CLUSTER NODES`
    /// again. Recorded only for the driver `redis`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<NodeId>,
    /// The results of the health checks. Empty if the policy configures none.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub health: SharedMap<NodeId, NodeHealth>,
    /// Each maintenance that has not ended, oldest first. No two have the same identifying key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenance: Vec<Maintenance>,
    /// The last nodes that a drain has removed without a plan, each with its former shard, latest first. See
    /// `list_departed` for their use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub departed: Vec<(ShardId, PlanNode)>,
    /// The latest approved roll of each principal.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub rolls: SharedMap<PrincipalId, ApprovedRoll>,
    /// What the leader has found wrong with the cluster for at least 30 s, such as an unreachable node, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<LastingProblem>,
    /// Roughly how many keys the primary of each Redis shard has, so that any leader notices if it loses them.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub key_counts: SharedMap<ShardId, KeyCount>,
    /// How often a shard has lost its keys outside a rollout.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub key_losses: u64,
    /// The slots that workers have lost and not yet released, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub releases: Vec<Release>,
    /// How often a worker has not released its slots in time.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub release_timeouts: u64,
}

/// The number of keys that one server process has had at some time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCount {
    /// The run ID of the process.
    pub run_id: String,
    /// Its number of keys.
    pub keys: u64,
}

impl KeyCount {
    /// A count is recorded again once it has changed by this factor, so that writes cause few log entries.
    const CHANGE_FACTOR: u64 = 4;

    /// Returns whether the count `now` should replace this recorded one.
    #[must_use]
    pub fn is_outdated_by(&self, now: &Self) -> bool {
        let (fewer, more) = (self.keys.min(now.keys), self.keys.max(now.keys));
        self.run_id != now.run_id || more > fewer.saturating_mul(Self::CHANGE_FACTOR)
    }

    /// Returns whether a server with `keys` lacks nearly all of the recorded ones. Clients may have written a few since
    /// it started empty.
    #[must_use]
    pub const fn are_missing_among(&self, keys: u64) -> bool {
        keys.saturating_mul(Self::CHANGE_FACTOR * Self::CHANGE_FACTOR) < self.keys
    }

    /// Returns whether another process has taken over with the count `now`, and without the recorded keys.
    #[must_use]
    pub fn is_lost_in(&self, now: &Self) -> bool {
        self.run_id != now.run_id && self.are_missing_among(now.keys)
    }
}

/// The approval of a roll.
///
/// A roll takes many plans, but reviewers approve only the first, and the later ones reuse these approvals. They are
/// copied here because a long roll can outlast the record of that first plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApprovedRoll {
    /// The plan that the reviewers saw.
    pub reviewed: Arc<Plan>,
    /// Their approvals.
    pub approvals: Vec<Approval>,
    /// The last plan that has started under these approvals.
    pub latest: PlanId,
    /// The number of planned promotions that have started in each shard. The approval covers two: away from the primary
    /// and back.
    pub switchovers: BTreeMap<ShardId, u8>,
}

/// The replicated health of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct NodeHealth {
    /// The current status.
    pub status: HealthStatus,
    /// Time of the last status change.
    pub since: Instant,
    /// The error that caused the status.
    pub error: Option<String>,
    /// The number of recent outages. Each one after the first doubles how long the node must pass its probes to become
    /// healthy again.
    pub outages: u8,
    /// Whether the node was marked as lost because it failed its health checks, and not by an operator. If so, the
    /// leader proposes to return it to service when it recovers.
    pub ejected: bool,
    /// Whether a person has rejected, withdrawn or stopped the leader's plan to mark this failed node as lost. The
    /// leader then does not try again, even if the policy (`healing`) lets it act by itself. The node's recovery clears
    /// this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_declined: bool,
    /// Whether the share of this lost node comes from a change that has had no review, although the policy requires
    /// one. Its return then needs the approvals of an ordinary plan.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unreviewed_share: bool,
    /// Whether the node is a worker whose outage began because it said that it is stopping. That is no failure, so the
    /// leader takes it out of service and returns it under any setting of `healing`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_stopped: bool,
    /// The run ID of a memcached server, if `Op::ReportRunIds` has recorded it. See `Cluster::process`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_id: Option<String>,
}

/// An API token. Only the hash of its secret is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The id.
    pub id: TokenId,
    /// The holder.
    pub principal: Principal,
    /// What the holder may do.
    pub grants: Grants,
    /// SHA-256 (hex) of the secret.
    pub secret_sha256: String,
    /// Creation time.
    pub created_at: Instant,
    /// Expiry time.
    pub expires_at: Option<Instant>,
    /// The account that signed in, if the token is a session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_of: Option<AccountId>,
}

impl Token {
    /// Returns whether the token has not expired at `now`.
    #[must_use]
    pub fn is_valid(&self, now: Instant) -> bool {
        self.expires_at.is_none_or(|end| now < end)
    }

    /// Returns whether the token has not expired at `now`, and has the role that `actor` uses.
    #[must_use]
    pub fn is_valid_for(&self, actor: &Actor, now: Instant) -> bool {
        self.is_valid(now) && self.grants.as_slice().iter().any(|grant| grant.role == actor.role)
    }
}

impl Cluster {
    /// Returns the topology version, which consists of the generation and the epoch.
    #[must_use]
    pub const fn version(&self) -> Version {
        Version { generation: self.generation, epoch: self.epoch }
    }

    /// The record of the running rollout's plan.
    #[must_use]
    pub fn active_plan(&self) -> Option<&Arc<PlanRecord>> {
        self.plans.get(self.active.as_ref()?)
    }

    /// The plans that are proposed or approved.
    pub fn open_plans(&self) -> impl Iterator<Item = &Arc<PlanRecord>> {
        self.plans.values().filter(|record| record.is_open())
    }

    /// Returns the plan whose author a new plan inherits. `previous` says how the new plan came about. A refresh
    /// inherits from the open plan that it replaces, and a follow-up from the finished plan that awaits its verdict. An
    /// amended plan has a new request, so it inherits from none.
    #[must_use]
    pub fn find_predecessor(&self, previous: Option<&Previous>) -> Option<&Arc<PlanRecord>> {
        match previous? {
            Previous::Refreshed(id) => self.plans.get(id).filter(|record| record.is_open()),
            Previous::Finished(id) => self.plans.get(id).filter(|record| record.awaits_verdict()),
            Previous::Amended(_) => None,
        }
    }

    /// Returns the newest plan of the request to which plan `id` belongs, even if plan `id` is no longer retained.
    #[must_use]
    pub fn find_latest(&self, id: &PlanId) -> Option<&Arc<PlanRecord>> {
        let related = self.plans.values().filter(|record| record.plan.id == *id || record.earlier.contains(id));
        related.max_by_key(|record| record.sequence)
    }

    /// Returns the plan that has taken the place of plan `id` in refreshes, or else `id`.
    #[must_use]
    pub fn follow_refreshes<'a>(&'a self, id: &'a PlanId) -> &'a PlanId {
        // The later plans of one that has run are follow-ups, and do not take its place.
        if self.plans.get(id).is_some_and(|record| record.rollout.is_some()) {
            return id;
        }
        self.find_latest(id).map_or(id, |latest| &latest.plan.id)
    }

    /// Returns the nodes that the open plans add, each with its plan.
    pub fn list_planned_nodes(&self) -> impl Iterator<Item = (&PlanId, &Node)> {
        self.open_plans().flat_map(|open| {
            open.derivation.changes.iter().flat_map(Change::new_nodes).map(|node| (&open.plan.id, node))
        })
    }

    /// The shard a node belongs to.
    #[must_use]
    pub fn shard_of(&self, node: &NodeId) -> Option<&Versioned<Shard>> {
        self.shards.get(self.shards.containing(node)?).map(AsRef::as_ref)
    }

    /// Whether the node is in a shard of [`Self::topology`].
    #[must_use]
    pub fn has_joined(&self, node: &NodeId) -> bool {
        self.nodes.contains_key(node) && !self.unjoined.contains_key(node)
    }

    /// Returns the node that has this address or announces it.
    #[must_use]
    pub fn find_at(&self, address: &Address) -> Option<&NodeId> {
        let announcing = || self.nodes.values().find(|node| node.value.announced.as_ref() == Some(address));
        self.nodes.at(&address.host, address.port).or_else(|| Some(&announcing()?.value.id))
    }

    /// Whether the node exists and is draining or lost.
    #[must_use]
    pub fn is_drained(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|node| node.value.state != NodeState::Active)
    }

    /// Whether the node is the primary of a shard.
    #[must_use]
    pub fn is_primary(&self, node: &NodeId) -> bool {
        self.shard_of(node).is_some_and(|shard| shard.value.primary == *node)
    }

    /// Returns the nodes that drains and the retained plans have removed, each with its former shard, latest plan
    /// first.
    ///
    /// Callers use this to recognize a node that has left. For example, its name is not given to a new node, or a
    /// repeated request to drain it would drain the new one.
    pub fn list_departed(&self) -> impl Iterator<Item = (&ShardId, &PlanNode)> {
        let started = self.plans.values().filter(|record| record.rollout.is_some());
        let mut records: Vec<_> = started.filter(|record| record.plan.list_removals().next().is_some()).collect();
        records.sort_by_key(|record| std::cmp::Reverse(record.sequence));
        let planned = records.into_iter().flat_map(|record| self.list_removed_by(record));
        let unplanned = self.departed.iter().filter(|(_, node)| !self.nodes.contains_key(&node.id));
        planned.chain(unplanned.map(|(shard, node)| (shard, node)))
    }

    /// Returns the nodes that the plan of `record` has removed, each with its former shard.
    fn list_removed_by<'a>(&self, record: &'a PlanRecord) -> Vec<(&'a ShardId, &'a PlanNode)> {
        let mut removed: BTreeSet<_> = record.plan.list_removals().filter(|id| !self.nodes.contains_key(*id)).collect();
        // A node whose removal never began is gone for another reason: it was dead, and was dropped by an import. It
        // was not drained, and its shard can still have slots.
        for action in &record.plan.body.actions {
            if let ActionKind::Remove { node } = &action.kind
                && record.rollout.as_ref().is_some_and(|rollout| rollout.is_pending(action.id))
            {
                removed.remove(node);
            }
        }
        let mut departed = Vec::new();
        for (shard, nodes) in &record.plan.nodes {
            for node in nodes.iter().filter(|node| removed.contains(&node.id)) {
                departed.push((shard, node));
            }
        }
        departed
    }

    /// Whether both states have the same nodes and shards, apart from their revisions.
    #[must_use]
    pub fn has_same_members(&self, other: &Self) -> bool {
        self.shards.values().map(|shard| &shard.value).eq(other.shards.values().map(|shard| &shard.value))
            && self.nodes.values().map(|node| &node.value).eq(other.nodes.values().map(|node| &node.value))
    }

    /// Whether the node may have a copy of its shard's keys: it has joined and is not lost.
    #[must_use]
    pub fn may_hold_data(&self, node: &NodeId) -> bool {
        self.has_joined(node) && self.nodes[node].value.state != NodeState::Lost
    }

    /// Whether only a plan may remove the node. That holds for a joined Redis node, which the other servers must be
    /// instructed to forget.
    #[must_use]
    pub fn needs_plan_to_remove(&self, node: &NodeId) -> bool {
        self.driver.capabilities().changes_membership && self.has_joined(node)
    }

    /// Returns the node that has lost `address` to another server, and has not been removed yet. For example, a server
    /// restarts at `10.0.0.1:6379` with a new ID. Two nodes cannot share an address, so the old node is then stored
    /// under the placeholder `former.10.0.0.1.invalid:6379`.
    #[must_use]
    pub fn find_replaced_at(&self, address: &Address) -> Option<&NodeId> {
        let former = address.to_former()?;
        self.nodes.at(&former.host, former.port)
    }

    /// Returns the node to which a retained plan has given the address of node `id`, because its server had a new ID.
    #[must_use]
    pub fn find_successor(&self, id: &NodeId) -> Option<&NodeId> {
        for record in self.plans.values().filter(|record| record.rollout.is_some()) {
            let Some(old) = record.plan.nodes.values().flatten().find(|node| node.id == *id) else { continue };
            for new in record.derivation.changes.iter().flat_map(Change::new_nodes) {
                if Address::from(new).to_former().as_ref() == Some(&old.address) {
                    return self.find_at(&Address::from(new)).filter(|present| *present != id);
                }
            }
        }
        None
    }

    /// Whether `node` is draining, and has taken the address of another node. A repair adds such a node to a draining
    /// shard, so that the shard's remaining slots keep all their copies.
    #[must_use]
    pub fn continues_drain(&self, node: &Node) -> bool {
        node.state == NodeState::Draining && self.find_replaced_at(&Address::from(node)).is_some()
    }

    /// Returns which of the source and target shards of action `id` have had a failover since the action started.
    #[must_use]
    pub fn failovers_during(&self, record: &PlanRecord, id: ActionId) -> BTreeSet<ShardId> {
        let mut shards = BTreeSet::new();
        let Some(action) = record.plan.body.action(id) else { return shards };
        let Some(progress) = record.rollout.as_ref().and_then(|rollout| rollout.actions.get(&id)) else {
            return shards;
        };
        for shard in [action.kind.source(), action.kind.target()].into_iter().flatten() {
            let failed_over_at = self.shards.get(shard).and_then(|shard| shard.value.failed_over_at);
            if failed_over_at.is_some_and(|at| at >= progress.since) {
                shards.insert(shard.clone());
            }
        }
        shards
    }

    /// If action `id` is a promotion, returns when a retained plan last replaced the shard's present primary.
    ///
    /// A promotion can have to wait, because Redis primaries do not vote twice on replacing the same node within two
    /// node timeouts. The driver uses this time to recognize that. Returns `None` for other actions, and if no retained
    /// plan has replaced that primary.
    #[must_use]
    pub fn find_last_replacement(&self, record: &PlanRecord, id: ActionId) -> Option<Instant> {
        let ActionKind::Promote { shard, .. } = &record.plan.body.action(id)?.kind else { return None };
        let primary = &self.shards.get(shard)?.value.primary;
        let mut latest = None;
        for other in self.plans.values() {
            let Some(rollout) = &other.rollout else { continue };
            for action in &other.plan.body.actions {
                let ActionKind::Promote { from, to, .. } = &action.kind else { continue };
                let Some(progress) = rollout.actions.get(&action.id) else { continue };
                let was_replaced = match progress.state {
                    ActionState::Done => from == primary,
                    // The promotion has replaced `from`, and its rollback has replaced `to`.
                    ActionState::Reverted => from == primary || to == primary,
                    _ => false,
                };
                if was_replaced {
                    latest = latest.max(Some(progress.since));
                }
            }
        }
        latest
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}
