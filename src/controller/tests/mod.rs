//! Controller tests with an in-memory group and a manual clock.

mod background;
mod change;
mod course;
mod failover;
mod immediate;
mod interleaving;
mod maintenance;
mod requests;
mod placement;
mod plain_table;
mod review;
mod preflight;
mod scope;
mod sessions;
mod succession;
mod tokens;
mod queue;
mod revert;
mod rollback;

use std::sync::atomic::{AtomicU64, Ordering};

use slotkeeper_core::domain::{
    Address, DriverKind, Goal, Host, Node, NodeId, NodeState, Policy, Role, TokenId, Weight,
};

use super::*;
use crate::state::fixture::{actor, id};

/// The test clock's start time: 2026-01-01 in Unix milliseconds. The fixtures of the `state` module use the same time.
const START_MS: u64 = 1_767_225_600_000;

struct Fixture {
    group: InMemoryGroup,
    controller: Controller,
    clock_ms: Arc<AtomicU64>,
}

impl Fixture {
    fn empty() -> Self {
        let group = InMemoryGroup::new();
        let clock_ms = Arc::new(AtomicU64::new(START_MS));
        let clock = Arc::clone(&clock_ms);
        let controller =
            Controller::with_sources(group.clone(), move || Instant(clock.load(Ordering::Relaxed)), rand::random);
        Self { group, controller, clock_ms }
    }

    /// Creates a fixture with a cluster named `main`. Each `(shard id, slot ranges)` pair becomes a single-node shard.
    async fn of(driver: DriverKind, shards: &[(&str, &str)]) -> Self {
        let fixture = Self::empty();
        let policy = Policy { approvals: 1, author_may_approve: true, ..crate::state::fixture::policy(driver) };
        let create = Op::CreateCluster { name: main(), id: fixture.controller.random().cluster_id(), driver, policy };
        fixture.submit(create).await.unwrap();
        fixture.submit(crate::state::fixture::import("main", shards)).await.unwrap();
        fixture
    }

    async fn submit(&self, op: Op) -> Result<CommandReceipt, ControlError> {
        self.controller.submit(&admin(), op).await
    }

    /// Plans `submission` with the patch that asks for `changes`. Drained nodes stay in the cluster.
    async fn change(&self, changes: Vec<Change>, mut submission: Submission) -> Result<ChangeResult, ControlError> {
        if let RequestKind::Change(patch) | RequestKind::Rebalance { patch, .. } = &mut submission.request.kind {
            *patch = Patch { departure: Departure::Keep, ..Patch::of(&changes) };
            for change in &changes {
                if let Change::UndrainShard { shard } = change {
                    patch.undrain.extend(self.cluster().shards[shard].value.nodes().cloned());
                }
            }
        }
        self.controller.requests().plan(&admin(), &main(), &submission, false).await
    }

    async fn refresh(&self, plan: &PlanId) -> Arc<PlanRecord> {
        self.controller.requests().refresh(&admin(), &main(), plan, false).await.unwrap().plan.unwrap()
    }

    /// Returns a caller that uses the first role of a valid token.
    fn caller_with(&self, secret: &str) -> Caller {
        let known = self.controller.tokens().authenticate(&Bearer::read(secret).unwrap()).unwrap();
        let actor = Actor { principal: known.principal, role: known.grants.as_slice()[0].role, token: known.token };
        Caller { actor, ..admin() }
    }

    fn cluster(&self) -> Arc<Cluster> {
        self.controller.cluster(&main()).unwrap()
    }

    fn advance_ms(&self, ms: u64) {
        self.clock_ms.fetch_add(ms, Ordering::Relaxed);
    }

    /// Runs a plan of a `cache` cluster to completion by committing the commands that the executor would.
    async fn execute(&self, record: &PlanRecord) {
        self.begin(record, record.plan.body.actions.len()).await;
        let complete = Op::Complete { cluster: main(), plan: record.plan.id.clone() };
        self.controller.submit(&Caller::system("executor"), complete).await.unwrap();
    }

    /// Makes changes that add replicas to a balanced `cache` cluster, and runs the plan that joins them.
    async fn join(&self, changes: Vec<Change>) {
        self.execute(&self.change(changes, balance()).await.unwrap().plan.unwrap()).await;
    }

    /// Approves and starts a plan of a `cache` cluster, and executes its first `count` actions.
    async fn begin(&self, record: &PlanRecord, count: usize) {
        let (cluster, plan) = (main(), record.plan.id.clone());
        let acks = record.plan.required_acks().collect();
        let approve = Op::Approve { cluster: cluster.clone(), plan: plan.clone(), digest: record.digest, acks };
        self.submit(approve).await.unwrap();
        self.submit(Op::Start { cluster: cluster.clone(), plan: plan.clone() }).await.unwrap();
        for action in &record.plan.body.actions[..count] {
            let actions = vec![action.id];
            self.submit(Op::Begin { cluster: cluster.clone(), plan: plan.clone(), actions }).await.unwrap();
        }
    }
}

fn main() -> ClusterName {
    id("main")
}

fn admin() -> Caller {
    Caller { actor: actor("root", Role::Admin), reason: None, idempotency: None, precondition: None }
}

fn node(name: &str, port: u16) -> Node {
    let host = Host::new("10.0.0.1").unwrap();
    Node { id: id(name), host, port, zone: None, state: NodeState::Active, announced: None }
}

fn add(shard: &str, port: u16) -> Change {
    let place = Place::NewShard { shard: id(shard), weight: Weight::ONE };
    Change::AddNode { node: node(&format!("node-{shard}"), port), place }
}

fn submit(kind: RequestKind) -> Submission {
    Submission { reason: "capacity".to_owned(), ..Submission::new(Request { kind, limits: None }) }
}

fn ask_for(changes: &[Change]) -> Submission {
    submit(RequestKind::Change(Patch::of(changes)))
}

fn balance() -> Submission {
    ask_for(&[])
}

fn rebalance(goal: Goal) -> Submission {
    submit(RequestKind::Rebalance { patch: Patch::default(), goal, statistics_sha256: None })
}

fn repair() -> Submission {
    let repair =
        Repair { servers: Vec::new(), lost: Vec::new(), departure: Departure::Remove, discards_stray_keys: false };
    submit(RequestKind::Repair(repair))
}

/// Three shards with the slot ranges that redis-cli assigns.
const THIRDS: [(&str, &str); 3] = [("a", "0-5460"), ("b", "5461-10922"), ("c", "10923-16383")];
