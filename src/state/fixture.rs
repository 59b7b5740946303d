//! Builders for test commands and plans. They use fixed timestamps and do not run the planner.

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, Actor, Base, Certificate, ClusterId, ClusterName, DriverKind, Goal, Host, Instant,
    Intent, Node, NodeId, NodeState, Plan, PlanBody, PlanId, PlanMetrics, Policy, Principal, PrincipalName, ProbeKind,
    Quota, Role, Shard, ShardBounds, ShardChange, ShardId, SlotTable, Summary, Tolerance, Weight,
};

use super::{Change, Cluster, Command, Op};

/// Parses an id of any type.
pub(crate) fn id<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

/// A program without a token.
pub(crate) fn actor(name: &str, role: Role) -> Actor {
    Actor { principal: Principal::program(PrincipalName::new(name).unwrap()), role, token: None }
}

/// Builds a command from the admin `root`, timestamped `seconds` after 2026-01-01.
pub(crate) fn command(seconds: u64, op: Op) -> Command {
    let at = Instant(1_767_225_600_000 + seconds * 1000);
    let by = actor("root", Role::Admin);
    Command { version: op.version(), at, by, reason: None, idempotency: None, precondition: None, op }
}

/// Returns the default policy without probes, and without an overlap, so that a cache move finishes when it begins.
pub(crate) fn policy(driver: DriverKind) -> Policy {
    let mut policy = Policy::default_for(driver);
    policy.health.probe = ProbeKind::Off;
    policy.limits = driver.default_limits();
    policy.limits.overlap_ms = 0;
    policy
}

/// Creates a cluster whose plans need no approval.
pub(crate) fn create(name: &str, driver: DriverKind) -> Op {
    let policy = Policy { approvals: 0, ..policy(driver) };
    Op::CreateCluster { name: id(name), id: ClusterId::new(&format!("id-{name}")).unwrap(), driver, policy }
}

/// Builds an import with one single-node shard per `(shard name, slot ranges)` pair. Ranges look like `0-99,200`.
pub(crate) fn import(cluster: &str, shards: &[(&str, &str)]) -> Op {
    let mut table = SlotTable::new();
    let (mut nodes, mut values) = (Vec::new(), Vec::new());
    for ((name, ranges), port) in shards.iter().zip(7000..) {
        let (shard, node): (ShardId, NodeId) = (id(name), id(&format!("node-{name}")));
        table.insert_shard(shard.clone());
        for range in ranges.split(',').filter(|range| !range.is_empty()) {
            table.assign(id(range), Some(&shard)).unwrap();
        }
        let host = Host::new("127.0.0.1").unwrap();
        nodes.push(Node { id: node.clone(), host, port, zone: None, state: NodeState::Active, announced: None });
        values.push(Shard::new(shard, node, Weight::ONE));
    }
    let changes = vec![Change::Import { nodes, shards: values, table, replaces: None }];
    Op::Change { cluster: ClusterName::new(cluster).unwrap(), changes }
}

/// Builds a plan for the current cluster state, with one action per `(from, to, range)`.
pub(crate) fn plan(cluster: &Cluster, name: &str, moves: &[(&str, &str, &str)]) -> Plan {
    let actions: Vec<_> = (1..)
        .zip(moves)
        .map(|(number, (from, to, range))| Action {
            id: ActionId(number),
            kind: ActionKind::MoveSlots { from: id(from), to: id(to), ranges: vec![id(range)] },
        })
        .collect();
    let shards = cluster.shards.values().map(|shard| ShardChange {
        id: shard.value.id.clone(),
        weight: shard.value.weight,
        state: shard.value.state,
        quota: Quota { numerator: 1, denominator: 1 },
        before: cluster.table.count_of(&shard.value.id),
        after: 0,
        bounds: ShardBounds::default(),
        memory: None,
    });
    let body = PlanBody {
        summary: Summary::default(),
        certificate: Certificate { surplus: 0, deficit: 0, unassigned: 0, bands: Vec::new() },
        shards: shards.collect(),
        waves: actions.iter().map(|action| vec![action.id]).collect(),
        actions,
        figures: PlanMetrics::default(),
        no_plan_reason: None,
    };
    let fingerprint = cluster.fingerprint(&body.moved_slots());
    let goal = Goal::Balance { tolerance: Tolerance(0) };
    let now = command(0, Op::Expire).at;
    Plan {
        id: PlanId::new(name).unwrap(),
        supersedes: None,
        driver: cluster.driver,
        nodes: cluster.plan_nodes(),
        reverts: None,
        intent: Intent {
            scope: None,
            move_slots: None,
            switchover: false,
            shutdown: false,
            roll: None,
            goal,
            add: Vec::new(),
            drain: Vec::new(),
            remove: Vec::new(),
            reweight: Vec::new(),
            reason: String::new(),
        },
        base: Base { cluster_id: cluster.id.clone(), version: cluster.version(), fingerprint },
        body,
        checks: Vec::new(),
        limits: cluster.policy.limits.clone(),
        approvals_required: cluster.policy.approvals,
        author_may_approve: cluster.policy.author_may_approve,
        tokens_may_approve: cluster.policy.tokens_may_approve,
        author: actor("root", Role::Admin).principal,
        created_at: now,
        expires_at: now.plus_ms(cluster.policy.ttl_ms),
    }
}
