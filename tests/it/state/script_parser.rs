//! Parses one-line state machine commands for scripts and property tests. Plans are built without the planner, because
//! the state machine must validate plans from any source.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::str::FromStr;
use std::sync::Arc;

use slotkeeper::state::{
    Change, Closing, Cluster, Command, Derivation, Failover, HealthReport, Idempotency, LeaseReport, MaintenanceStep,
    ObservedAddress, Op, Patch, Place, Previous, Proposal, ReleaseReport, ReleaseResult, ReplicaMigration, Request,
    RequestKind, State, SteerVerb, Switchover,
};
use slotkeeper_core::domain::{
    Ack, Action, ActionId, ActionKind, Actor, Address, Base, CacheProcess, Cause, CauseCode, Certificate, Check,
    CheckLevel, ClusterName, ClusterScope, DriverKind, Epoch, Goal, HealthPolicy, Host, Instant, Intent, Limits,
    MaintenanceKey, Migrated, Node, NodeState, Plan, PlanBody, PlanId, PlanMetrics, Policy, Principal, PrincipalName,
    Quota, Role, Shard, ShardBounds, ShardChange, ShardId, SlotSet, SlotTable, Summary, Tolerance, Version, Weight,
    WorkerCount,
};

/// A line split into positional words and `key=value` pairs.
pub struct Words<'a> {
    pub line: &'a str,
    bare: Vec<&'a str>,
    pairs: Vec<(&'a str, &'a str)>,
}

impl<'a> Words<'a> {
    pub fn of(line: &'a str) -> Self {
        let (pairs, bare): (Vec<_>, Vec<_>) = line.split_whitespace().partition(|word| word.contains('='));
        Self { line, bare, pairs: pairs.iter().filter_map(|pair| pair.split_once('=')).collect() }
    }

    pub fn word(&self, place: usize) -> &'a str {
        self.bare.get(place).unwrap_or_else(|| panic!("{:?} has no word {place}", self.line))
    }

    fn has(&self, word: &str) -> bool {
        self.bare.contains(&word)
    }

    pub fn get<T: FromStr<Err: Debug>>(&self, key: &str) -> Option<T> {
        let (_, value) = self.pairs.iter().find(|(name, _)| *name == key)?;
        Some(value.parse().unwrap_or_else(|error| panic!("{}: {key}={value}: {error:?}", self.line)))
    }

    /// `key=none` clears, `key=5` sets.
    #[expect(clippy::option_option, reason = "matches the command fields")]
    fn clearable<T: FromStr<Err: Debug>>(&self, key: &str) -> Option<Option<T>> {
        self.get::<String>(key).map(|value| (value != "none").then(|| id(&value)))
    }

    fn list(&self, key: &str) -> BTreeSet<String> {
        self.get::<String>(key).map(|list| list.split(',').map(str::to_owned).collect()).unwrap_or_default()
    }

    fn acks(&self) -> BTreeSet<Ack> {
        self.list("ack").iter().map(|ack| id(ack)).collect()
    }

    fn actions(&self, place: usize) -> Vec<ActionId> {
        self.word(place).split(',').map(|number| ActionId(id(number))).collect()
    }
}

pub fn id<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().unwrap_or_else(|error| panic!("{text:?}: {error:?}"))
}

pub fn actor(name: &str, role: Role) -> Actor {
    Actor { principal: Principal::program(PrincipalName::new(name).unwrap()), role, token: None }
}

/// Parses a command. Every command accepts `by=NAME:ROLE[:TOKEN]`, `reason=A_B`, `key=K` and `version=N`.
pub fn command(state: &State, line: &str, at: Instant) -> Command {
    let words = Words::of(line);
    let system = matches!(
        words.word(0),
        "set-time"
            | "block"
            | "complete"
            | "observe"
            | "migrations"
            | "expire"
            | "health"
            | "process"
            | "eject"
            | "readmit"
            | "end-overlaps"
            | "released"
            | "stopping"
    );
    let by = words.get::<String>("by").map_or_else(
        || if system { Actor::system("executor") } else { actor("root", Role::Admin) },
        |by| {
            let mut parts = by.split(':');
            let name = parts.next().unwrap();
            let role = parts.next().unwrap_or("admin");
            let caller = if role == "system" { Actor::system(name) } else { actor(name, id(role)) };
            Actor { token: parts.next().map(id), ..caller }
        },
    );
    let key = words.get::<String>("key");
    let op = op(state, &words, &by, at);
    let request: Vec<_> = line.split_whitespace().filter(|word| !word.starts_with("key=")).collect();
    let request = words.get("request").unwrap_or_else(|| request.join(" ").chars().take(128).collect());
    Command {
        version: words.get("version").unwrap_or(op.version()),
        at,
        by,
        reason: words.get::<String>("reason").map(|reason| reason.replace('_', " ")),
        idempotency: key.map(|key| Idempotency { key, request }),
        precondition: None,
        op,
    }
}

fn report_op(cluster: ClusterName, plan: PlanId, words: &Words<'_>) -> Op {
    let report =
        if words.word(0) == "renew" { LeaseReport::Working } else { LeaseReport::Interrupted("no reply".to_owned()) };
    Op::ReportLease {
        cluster,
        plan,
        action: words.actions(3)[0],
        fence: words.get("fence"),
        copied: Migrated::default(),
        report,
    }
}

fn finish_op(cluster: ClusterName, plan: PlanId, words: &Words<'_>) -> Op {
    Op::Finish { cluster, plan, actions: words.actions(3), undone: words.get("undone"), arrivals: Vec::new() }
}

/// Parses `stop CLUSTER PLAN ACTION UNMOVED_RANGE`.
fn stop_op(cluster: ClusterName, plan: PlanId, words: &Words<'_>) -> Op {
    let unmoved = vec![id(words.word(4))].try_into().unwrap();
    Op::Stop { cluster, plan, action: words.actions(3)[0], unmoved, arrivals: Vec::new() }
}

fn op(state: &State, words: &Words<'_>, by: &Actor, at: Instant) -> Op {
    let name = || id(words.word(1));
    let plan = || id(words.word(2));
    let steer = |verb| Op::Steer { cluster: name(), plan: plan(), verb, acks: words.acks() };
    let rest = |from: usize| words.bare[from..].join(" ");
    match words.word(0) {
        "create" => {
            let driver = words.get("driver").map_or(DriverKind::Cache, |driver: String| driver_kind(&driver));
            let mut base = Policy {
                health: HealthPolicy::default(),
                limits: driver.default_limits(),
                ..Policy::default_for(driver)
            };
            // A cache move is one command unless the script sets an overlap.
            base.limits.overlap_ms = 0;
            let policy = policy(words, &base);
            let id = words.get("id").unwrap_or_else(|| id(&format!("id-{}", words.word(1))));
            Op::CreateCluster { name: name(), id, driver, policy }
        }
        "configure" => {
            let current = state.clusters.get::<slotkeeper_core::domain::ClusterName>(&name());
            let driver = words.get("driver").map(|driver: String| driver_kind(&driver));
            let policy = current.map(|cluster| changed_policy(words, cluster, driver));
            Op::ConfigureCluster { name: name(), if_match: words.get("if"), driver, policy }
        }
        "delete" => Op::DeleteCluster { name: name(), if_match: words.get("if") },
        "change" | "plan" => change(state, words, by, at),
        "settle" => settle(state, words, by, at),
        "approve" => {
            let digest = words.get("digest").unwrap_or_else(|| {
                let cluster = state.clusters.get::<slotkeeper_core::domain::ClusterName>(&name());
                let record = cluster.and_then(|c| c.plans.get::<slotkeeper_core::domain::PlanId>(&plan()));
                record.map_or_else(|| id(&format!("sha256:{}", "0".repeat(64))), |record| record.digest)
            });
            Op::Approve { cluster: name(), plan: plan(), digest, acks: words.acks() }
        }
        "reject" => Op::Reject { cluster: name(), plan: plan() },
        "withdraw" => Op::Withdraw { cluster: name(), plan: plan() },
        "start" => Op::Start { cluster: name(), plan: plan() },
        "schedule" => Op::ScheduleStart { cluster: name(), plan: plan(), failure: None },
        "pause" => steer(SteerVerb::Pause),
        "resume" => steer(SteerVerb::Resume),
        "abort" => steer(SteerVerb::Abort),
        "rollback" => steer(SteerVerb::RollBack),
        "throttle" => {
            let slots_per_second = words.clearable("rate").expect("rate=N or rate=none");
            Op::Throttle { cluster: name(), plan: plan(), slots_per_second }
        }
        "begin" => Op::Begin { cluster: name(), plan: plan(), actions: words.actions(3) },
        "begin-merged" => Op::BeginMerged { cluster: name(), plan: plan(), actions: words.actions(3) },
        "renew" | "release" => report_op(name(), plan(), words),
        "finish" => finish_op(name(), plan(), words),
        "stop" => stop_op(name(), plan(), words),
        "fail" => Op::Fail {
            cluster: name(),
            plan: plan(),
            action: ActionId(id(words.word(3))),
            error: Cause::new(CauseCode::ActionFailed, rest(4)),
        },
        "block" => Op::Block { cluster: name(), plan: plan(), cause: Cause::new(CauseCode::ActionFailed, rest(3)) },
        "complete" => Op::Complete { cluster: name(), plan: plan() },
        "maintain" => maintain(state, words, by, at),
        "observe" => Op::Observe { cluster: name(), failovers: parse_failovers(&words.bare[2..]) },
        "migrations" => Op::ObserveMigrations { cluster: name(), migrations: parse_migrations(&words.bare[2..]) },
        "addresses" => Op::ObserveAddresses { cluster: name(), addresses: observed_addresses(&words.bare[2..]) },
        "expire" if words.has("leases") => Op::ExpireLeases { cluster: id(&words.get::<String>("in").unwrap()) },
        "expire" => Op::Expire,
        "set-time" => Op::SetTimeBack { to: at },
        "end-overlaps" => Op::EndOverlaps { cluster: name(), shard: id(words.word(2)) },
        "token" => Op::CreateToken {
            id: id(words.word(1)),
            name: id(words.word(2)),
            role: id(words.word(3)),
            clusters: words
                .get("clusters")
                .map_or(ClusterScope::ALL, |names: String| ClusterScope::only(names.split(',').map(id))),
            secret_sha256: words.get("secret").unwrap_or_else(|| "ab".repeat(32)),
            expires_at: words.get("expires").map(|seconds: u64| Instant(seconds * 1000)),
        },
        "revoke" => Op::RevokeToken { id: id(words.word(1)), may_be_last: !words.has("keep") },
        _ => health_op(state, words, by, at),
    }
}

/// `released C NODE epoch=N [working=RANGE | failed | timed-out]`.
fn release_report(state: &State, words: &Words<'_>) -> ReleaseReport {
    let generation = state.clusters.get(&id::<ClusterName>(words.word(1))).map(|cluster| cluster.generation);
    let version = Version { generation: generation.unwrap_or_default(), epoch: Epoch(words.get("epoch").unwrap()) };
    let result = if words.has("failed") {
        ReleaseResult::Failed
    } else if words.has("timed-out") {
        ReleaseResult::TimedOut
    } else {
        ReleaseResult::Released { working: SlotSet::from_ranges(words.get("working")).unwrap() }
    };
    ReleaseReport { worker: Address::from(&node_at(words.word(2), None, None)), version, result }
}

/// `health C NODE STATUS`, `process C NODE [redis=RUN_ID|memcached=RUN_ID]`, `stopping C NODE`,
/// `eject C NODE => P ACTION…`, `readmit C NODE [flushed] => P ACTION…`.
fn health_op(state: &State, words: &Words<'_>, by: &Actor, at: Instant) -> Op {
    let (cluster, node) = (id(words.word(1)), node_at(words.word(2), None, None));
    let nodes = vec![node.id.clone()];
    let propose = |request, change: Change| {
        let before = &state.clusters[&id::<slotkeeper_core::domain::ClusterName>(words.word(1))];
        let after = before.with_changes(std::slice::from_ref(&change)).unwrap();
        let plan = parse_plan(&after, &Words::of(words.line.split_once("=>").unwrap().1), by, at);
        Proposal::queued(request, vec![change], plan)
    };
    match words.word(0) {
        "health" => {
            let (address, status) = ((&node).into(), variant(words.word(3).to_owned()));
            Op::ReportHealth { cluster, reports: vec![HealthReport { node: node.id, address, status, error: None }] }
        }
        "process" => {
            let redis = words.get("redis").map(CacheProcess::Redis);
            let process = redis.or_else(|| words.get("memcached").map(CacheProcess::Memcached));
            Op::ReportProcesses {
                cluster,
                processes: vec![((&node).into(), process.unwrap_or(CacheProcess::Unidentified))],
            }
        }
        "stopping" => Op::ReportStopping { cluster, workers: vec![(&node).into()] },
        "released" => Op::EndReleases { cluster, reports: vec![release_report(state, words)] },
        "elect" => {
            let shard = variant(words.word(3).to_owned());
            let from = variant(words.word(4).to_owned());
            Op::ReportElection { cluster, failover: Failover { shard, from, to: node.id } }
        }
        "eject" => {
            let proposal = propose(Request::failover(nodes.clone()), Change::DrainNode { node: node.id, lost: true });
            Op::Eject { cluster, nodes, proposal: Some(proposal) }
        }
        "readmit" => {
            let mut proposal = propose(Request::readmission(nodes.clone()), Change::UndrainNode { node: node.id });
            Arc::make_mut(&mut proposal.derivation).has_flushed_nodes = words.has("flushed");
            Op::Readmit { cluster, nodes, proposal }
        }
        other => panic!("unknown command {other:?}"),
    }
}

/// `maintain C begin|end KIND:NAME [of=OWNER] [base=V] [duration=MS] [forced] [=> P ACTION…]`.
fn maintain(state: &State, words: &Words<'_>, by: &Actor, at: Instant) -> Op {
    let cluster: ClusterName = id(words.word(1));
    let current = &state.clusters[&cluster];
    let (kind, name) = words.word(3).split_once(':').unwrap();
    let target = serde_json::from_value(serde_json::json!({kind: name})).unwrap();
    let proposal = words.line.split_once("=>").map(|(_, line)| {
        let mut plan = parse_plan(current, &Words::of(line), by, at);
        plan.intent.switchover = true;
        let kind = RequestKind::Switchover(Switchover::of(plan.body.actions.iter().map(|action| &action.kind)));
        Proposal::queued(Request { kind, limits: None }, Vec::new(), plan)
    });
    let step = match words.word(2) {
        "begin" => {
            let base = words.get("base").unwrap_or_else(|| current.version());
            MaintenanceStep::Begin { base, duration_ms: words.get("duration"), proposal }
        }
        _ => MaintenanceStep::End { proposal, forced: words.has("forced") },
    };
    Op::Maintain {
        cluster,
        key: MaintenanceKey {
            target,
            by: words.get("of").map_or_else(|| by.principal.clone(), Principal::program).id(),
        },
        step,
    }
}

fn variant<T: serde::de::DeserializeOwned>(name: String) -> T {
    serde_json::from_value(name.into()).unwrap()
}

fn driver_kind(name: &str) -> DriverKind {
    match name {
        "cache" => DriverKind::Cache,
        "manual" => DriverKind::Manual,
        "none" => DriverKind::None,
        "redis" => DriverKind::Redis,
        other => panic!("unknown driver {other:?}"),
    }
}

fn policy(words: &Words<'_>, base: &Policy) -> Policy {
    Policy {
        approvals: words.get("approvals").unwrap_or(base.approvals),
        author_may_approve: words.get("author_may_approve").unwrap_or(base.author_may_approve),
        tokens_may_approve: base.tokens_may_approve,
        ttl_ms: words.get("ttl").map_or(base.ttl_ms, |seconds: u64| seconds * 1000),
        auto_approve_max_slots: words.get("auto").or(base.auto_approve_max_slots),
        auto_approve_workers: words.get("workers").map(|max| WorkerCount { min: 1, max }).or(base.auto_approve_workers),
        healing: words.get("healing").map_or(base.healing, variant),
        health: HealthPolicy {
            probe: words.get("probe").map_or(base.health.probe, variant),
            flush_on_return: words.get("flush").unwrap_or(base.health.flush_on_return),
            ..base.health.clone()
        },
        limits: limits(words, &base.limits),
        max_transfer_bytes: base.max_transfer_bytes,
        backoff: base.backoff,
        hash_tags: words.get("hash_tags").unwrap_or(base.hash_tags),
        plain_keys: words.get("plain_keys").unwrap_or(base.plain_keys),
        lease_timeout_ms: words.get("lease_timeout").map_or(base.lease_timeout_ms, |seconds: u64| seconds * 1000),
    }
}

fn limits(words: &Words<'_>, base: &Limits) -> Limits {
    Limits {
        moves_per_source: words.get("per_source").unwrap_or(base.moves_per_source),
        moves_per_target: words.get("per_target").unwrap_or(base.moves_per_target),
        slots_per_move: words.get("per_move").unwrap_or(base.slots_per_move),
        slots_per_second: words.clearable("rate").unwrap_or(base.slots_per_second),
        bytes_per_second: words.clearable("bytes").unwrap_or(base.bytes_per_second),
        overlap_ms: words.get("overlap").unwrap_or(base.overlap_ms),
        pace: base.pace,
        windows: words.get::<String>("windows").map_or_else(
            || base.windows.clone(),
            |list| list.split(',').filter(|text| *text != "none").map(|text| id(&text.replace('_', " "))).collect(),
        ),
    }
}

/// `change C SPEC; SPEC… [=> P ACTION…]`, `plan C P ACTION…`. A plan accepts `amends=P` or `refreshes=P`.
fn change(state: &State, words: &Words<'_>, by: &Actor, at: Instant) -> Op {
    let cluster = id(words.word(1));
    let rest = words.line.split_once(words.word(1)).unwrap().1;
    let (specs, plan) = match words.word(0) {
        "plan" => ("", Some(rest)),
        _ => rest.split_once("=>").map_or((rest, None), |(specs, plan)| (specs, Some(plan))),
    };
    let specs = specs.split(';').map(str::trim).filter(|spec| !spec.is_empty());
    let changes: Vec<_> = specs.map(|spec| parse_change(&Words::of(spec))).collect();
    let plan = plan.and_then(|line| {
        let before = state.clusters.get(&cluster)?;
        // If the changes are invalid, the command is rejected regardless of the plan's base.
        let after = before.with_changes(&changes).unwrap_or_else(|_| Cluster::clone(before));
        Some(Arc::new(parse_plan(&after, &Words::of(line), by, at)))
    });
    let Some(plan) = plan else { return Op::Change { cluster, changes } };
    let request = Arc::new(Request { kind: RequestKind::Change(Patch::of(&changes)), limits: None });
    let amended = words.get("amends").map(Previous::Amended);
    let previous = words.get("refreshes").map(Previous::Refreshed).or(amended);
    let derivation = Derivation { previous, changes, ..Derivation::default() };
    Op::Propose { cluster, request, derivation: Arc::new(derivation), plan }
}

/// `settle C SPEC; SPEC… [remove=NODE,…] [withdraw=P]`.
fn settle(state: &State, words: &Words<'_>, by: &Actor, at: Instant) -> Op {
    let changes = change(state, words, by, at).changes().to_vec();
    let removals = words.list("remove").iter().map(|node| id(node)).collect();
    Op::Settle { cluster: id(words.word(1)), changes, removals, closing: words.get("withdraw").map(Closing::Withdraw) }
}

fn parse_change(words: &Words<'_>) -> Change {
    let node = || id(words.word(1));
    let shard = || id(words.word(1));
    match words.word(0) {
        "import" => import(words),
        "add" => Change::AddNode {
            node: node_at(words.word(1), words.get("host"), words.get("port")),
            place: match words.get("replica") {
                Some(shard) => Place::ReplicaOf { shard },
                None => Place::NewShard {
                    shard: words.get("shard").expect("shard= or replica="),
                    weight: words.get("weight").map_or(Weight::ONE, |weight: u32| Weight::new(weight).unwrap()),
                },
            },
        },
        "node" => Change::SetNode {
            node: node(),
            if_match: words.get("if"),
            host: words.get("host").map(|host: String| Host::new(&host).unwrap()),
            port: words.get("port"),
            zone: words.clearable("zone"),
            verified: words.get("verified").unwrap_or(false),
        },
        "drain" => Change::DrainNode { node: node(), lost: words.has("lost") },
        "undrain" => Change::UndrainNode { node: node() },
        "remove" => Change::RemoveNode { node: node(), if_match: words.get("if") },
        "shard" => Change::SetShard {
            shard: shard(),
            if_match: words.get("if"),
            weight: words.get("weight").map(|weight: u32| Weight::new(weight).unwrap()),
            min_slots: words.clearable("min"),
            max_slots: words.clearable("max"),
            pinned: words.get::<String>("pin").map(|pins| pins.split(',').filter(|p| *p != "none").map(id).collect()),
        },
        "drain-shard" => Change::DrainShard { shard: shard() },
        "undrain-shard" => Change::UndrainShard { shard: shard() },
        other => panic!("unknown change {other:?}"),
    }
}

/// Parses shards such as `a=0-99,200` or, with replicas, `a=0-99+r1+r2`. The primary of shard `a` is `node-a`.
fn import(words: &Words<'_>) -> Change {
    let mut table = SlotTable::new();
    let (mut nodes, mut shards) = (Vec::new(), Vec::new());
    for (name, value) in words.pairs.iter().filter(|(name, _)| !["by", "key", "reason", "replaces"].contains(name)) {
        let mut parts = value.split('+');
        let shard: ShardId = id(name);
        table.insert_shard(shard.clone());
        for range in parts.next().unwrap().split(',').filter(|range| !range.is_empty() && *range != "none") {
            table.assign(id(range), Some(&shard)).unwrap();
        }
        let primary = node_at(&format!("node-{name}"), None, None);
        let mut value = Shard::new(shard, primary.id.clone(), Weight::ONE);
        nodes.push(primary);
        for replica in parts {
            nodes.push(node_at(replica, None, None));
            value.replicas.push(id(replica));
        }
        shards.push(value);
    }
    Change::Import { nodes, shards, table, replaces: words.get("replaces") }
}

/// Builds an active node. The host defaults to its name.
pub fn node_at(name: &str, host: Option<String>, port: Option<u16>) -> Node {
    let host = Host::new(&host.unwrap_or_else(|| name.to_owned())).unwrap();
    Node { id: id(name), host, port: port.unwrap_or(6379), zone: None, state: NodeState::Active, announced: None }
}

/// Parses `PLAN ACTION…`. An action is `FROM>TO:RANGES`, `!LOST>TO:RANGES`, `>TO:RANGES`, `promote:SHARD:FROM:TO`,
/// `replica:NODE:SHARD` or `repair:SLOT:SHARD`.
fn parse_plan(cluster: &Cluster, words: &Words<'_>, by: &Actor, at: Instant) -> Plan {
    let kinds = words.bare[1..].iter().map(|word| action(cluster, word)).collect();
    let mut plan = plan(cluster, words.word(0), kinds, by, at);
    plan.intent.roll = words.get("roll");
    plan.supersedes = ["supersedes", "amends", "refreshes"].into_iter().find_map(|key| words.get(key));
    plan.reverts = words.get("reverts");
    plan.limits = limits(words, &plan.limits);
    plan.approvals_required = words.get("required").unwrap_or(plan.approvals_required);
    plan.author_may_approve = words.get("author_approves").unwrap_or(plan.author_may_approve);
    plan.intent.drain = words.list("drained").iter().map(|shard| id(shard)).collect();
    plan.intent.add = words.list("added").iter().map(|shard| (id(shard), Weight::ONE)).collect();
    if let Some(author) = words.get::<String>("author") {
        plan.author = Principal::program(id(&author));
    }
    for (key, level) in [("warning", CheckLevel::Warn), ("ack_needed", CheckLevel::Warn), ("failing", CheckLevel::Fail)]
    {
        for name in words.list(key) {
            let (text, needs_ack) = (format!("{name} was found"), key == "ack_needed");
            plan.checks.push(Check {
                name: id(&name),
                level,
                text,
                needs_ack,
                risks: [].into(),
                nodes: Vec::new(),
                remedy: None,
            });
        }
    }
    plan
}

fn action(cluster: &Cluster, word: &str) -> ActionKind {
    if let Some((source, ranges)) = word.split_once('>').and_then(|(from, rest)| Some((from, rest.split_once(':')?))) {
        let (to, ranges) = (id(ranges.0), ranges.1.split(',').map(id).collect());
        let lost = |from: &ShardId| {
            let primary = cluster.shards.get(from).map(|shard| &shard.value.primary);
            primary.is_some_and(|primary| cluster.nodes[primary].value.state == NodeState::Lost)
        };
        return match source {
            "" => ActionKind::AssignSlots { from: None, to, ranges },
            from if from.starts_with('!') || lost(&id(from)) => {
                ActionKind::AssignSlots { from: Some(id(from.trim_start_matches('!'))), to, ranges }
            }
            from => ActionKind::MoveSlots { from: id(from), to, ranges },
        };
    }
    let parts: Vec<_> = word.split(':').collect();
    match parts.as_slice() {
        ["promote", shard, from, to] => ActionKind::Promote { shard: id(shard), from: id(from), to: id(to) },
        ["join", node] => ActionKind::Join { node: id(node), replica_of: None },
        ["join", node, shard] => ActionKind::Join { node: id(node), replica_of: Some(id(shard)) },
        ["remove", node] => ActionKind::Remove { node: id(node) },
        ["replica", node, shard] => ActionKind::SetReplicaOf { node: id(node), shard: id(shard) },
        ["repair", slot, owner] => {
            ActionKind::RepairSlot { slot: slotkeeper_core::domain::Slot::new(id(slot)).unwrap(), owner: id(owner) }
        }
        _ => panic!("unknown action {word:?}"),
    }
}

/// Builds a plan for the current cluster state, with one wave per action.
pub fn plan(cluster: &Cluster, name: &str, kinds: Vec<ActionKind>, by: &Actor, at: Instant) -> Plan {
    let actions: Vec<_> = (1..).zip(kinds).map(|(number, kind)| Action { id: ActionId(number), kind }).collect();
    let shards = cluster.shards.values().map(|shard| ShardChange {
        id: shard.value.id.clone(),
        weight: shard.value.weight,
        state: shard.value.state,
        quota: Quota { numerator: 1, denominator: 1 },
        before: cluster.table.count_of(&shard.value.id),
        after: 0,
        bounds: ShardBounds::from(&shard.value),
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
    let created_at = at;
    Plan {
        id: id(name),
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
        author: by.principal.clone(),
        created_at,
        expires_at: created_at.plus_ms(cluster.policy.ttl_ms),
    }
}

/// Parses words of the form `NODE,REVISION,ADDRESS[,ANNOUNCED]`.
fn observed_addresses(words: &[&str]) -> Vec<ObservedAddress> {
    let parse = |word: &&str| {
        let parts: Vec<_> = word.split(',').collect();
        let announced = parts.get(3).copied().map(id);
        ObservedAddress { node: id(parts[0]), revision: id(parts[1]), address: id(parts[2]), announced }
    };
    words.iter().map(parse).collect()
}

/// As in the API, a new driver brings its own default for `healing`, because that of another driver can be invalid.
fn changed_policy(words: &Words<'_>, cluster: &Cluster, driver: Option<DriverKind>) -> Policy {
    let base = cluster.policy.clone().with_driver(cluster.driver, driver.unwrap_or(cluster.driver));
    policy(words, &base)
}

/// Parses words of the form `SHARD:FROM:TO`.
fn parse_failovers(words: &[&str]) -> Vec<Failover> {
    let mut failovers = Vec::new();
    for word in words {
        let parts: Vec<_> = word.split(':').collect();
        failovers.push(Failover { shard: id(parts[0]), from: id(parts[1]), to: id(parts[2]) });
    }
    failovers
}

/// Parses words of the form `NODE:FROM:TO`.
fn parse_migrations(words: &[&str]) -> Vec<ReplicaMigration> {
    let mut migrations = Vec::new();
    for word in words {
        let parts: Vec<_> = word.split(':').collect();
        migrations.push(ReplicaMigration { node: id(parts[0]), from: id(parts[1]), to: id(parts[2]) });
    }
    migrations
}
