//! A rollout on a three-member Raft group continues after its leader stops.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use slotkeeper::controller::{
    Bearer, BootstrapConfig, Caller, Change, Cluster, ControlError, Controller, Op, Patch, Place, PlanRecord, Request,
    RequestKind, Submission,
};
use slotkeeper::executor;
use slotkeeper::raft::{FatalHook, MemberConfig, Raft, Tuning};
use slotkeeper_core::domain::{
    ActionState, Actor, ClusterName, DriverKind, HealthPolicy, Host, Limits, Node, NodeState, PlanState, Policy,
    Principal, PrincipalName, Role, Shard, SlotTable, Version, Weight,
};
use slotkeeper_driver::{Driver, TableOnly};
use slotkeeper_test_support::eventually_every;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::state::script_parser::id;

const DEADLINE: Duration = Duration::from_secs(60);

struct Member {
    raft: Raft,
    controller: Controller,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    serving: JoinHandle<()>,
}

impl Member {
    async fn start(config: MemberConfig) -> Self {
        let address: SocketAddr = config.peer_address.parse().unwrap();
        let (raft, router) = Raft::open(config).await.unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(address).unwrap();
        let listener = socket.listen(64).unwrap();
        let serving = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        let controller = Controller::new(raft.clone());
        let (stop, stopping) = watch::channel(false);
        let drivers = executor::drivers([Arc::new(TableOnly) as Arc<dyn Driver>]);
        let executing = executor::spawn(controller.clone(), drivers, stopping.clone());
        let tasks = vec![controller.spawn_background(stopping), executing];
        Self { raft, controller, stop, tasks, serving }
    }

    async fn stop(self) {
        self.serving.abort();
        self.stop.send(true).unwrap();
        for task in self.tasks {
            task.await.unwrap();
        }
        self.raft.shutdown().await;
    }

    fn cluster(&self) -> Arc<Cluster> {
        self.controller.cluster(&default_cluster()).unwrap()
    }

    fn record(&self) -> Arc<PlanRecord> {
        self.cluster().plans.values().next().unwrap().clone()
    }

    /// Collects every version that this member publishes, and asserts that they increase.
    fn watch_versions(&self) -> JoinHandle<Vec<Version>> {
        let publisher = self.controller.publisher().clone();
        tokio::spawn(async move {
            let (name, mut versions) = (default_cluster(), vec![Version::default()]);
            while let Some(next) =
                publisher.wait_newer(&name, versions[versions.len() - 1], Duration::from_secs(4)).await
            {
                assert!(next.topology.version > versions[versions.len() - 1]);
                versions.push(next.topology.version);
            }
            versions
        })
    }
}

fn default_cluster() -> ClusterName {
    id("default")
}

fn admin() -> Caller {
    let actor =
        Actor { principal: Principal::program(PrincipalName::new("root").unwrap()), role: Role::Admin, token: None };
    Caller { actor, reason: None, idempotency: None, precondition: None }
}

async fn start_three_members() -> (Vec<TempDir>, Vec<Member>) {
    let dirs: Vec<TempDir> = (0..3).map(|_| TempDir::new().unwrap()).collect();
    let addresses: Vec<String> =
        (0..3).map(|_| format!("127.0.0.1:{}", slotkeeper_test_support::free_port())).collect();
    let initial_members: BTreeMap<u64, String> = (1..).zip(addresses.clone()).collect();
    let tuning = Tuning { heartbeat_ms: 50, election_min_ms: 200, election_max_ms: 400, ..Tuning::default() };
    let mut members = Vec::new();
    for (dir, address) in dirs.iter().zip(&addresses) {
        let (initial_members, tuning) = (initial_members.clone(), tuning.clone());
        let on_fatal = FatalHook::new(|reason| panic!("fatal: {reason}"));
        let config = MemberConfig { initial_members, tuning, on_fatal, ..MemberConfig::new(dir.path(), address) };
        members.push(Member::start(config).await);
    }
    (dirs, members)
}

/// Retries a request while the group has no leader, as a client would.
async fn retry_until_leader<T, F: Future<Output = Result<T, ControlError>>>(mut request: impl FnMut() -> F) -> T {
    eventually_every(20, "the group has a leader", || {
        let response = request();
        async {
            match response.await {
                Err(error @ ControlError::Unavailable(_)) => Err(format!("{error:?}")),
                other => Ok(other.unwrap()),
            }
        }
    })
    .await
}

/// Imports the shards a, b and c with the slot ranges that redis-cli assigns.
fn import_three_shards() -> Change {
    let (mut table, mut nodes, mut shards) = (SlotTable::new(), Vec::new(), Vec::new());
    for (name, range, port) in [("a", "0-5460", 7001), ("b", "5461-10922", 7002), ("c", "10923-16383", 7003)] {
        table.insert_shard(id(name));
        table.assign(id(range), Some(&id(name))).unwrap();
        nodes.push(node(name, port));
        shards.push(Shard::new(id(name), id(&format!("node-{name}")), Weight::ONE));
    }
    Change::Import { nodes, shards, table, replaces: None }
}

fn node(shard: &str, port: u16) -> Node {
    let host = Host::new("10.0.0.1").unwrap();
    Node { id: id(&format!("node-{shard}")), host, port, zone: None, state: NodeState::Active, announced: None }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_continues_after_the_leader_stops() {
    let (_dirs, mut members) = start_three_members().await;
    let limits = Limits { slots_per_second: Some(1024), overlap_ms: 0, ..DriverKind::Cache.default_limits() };
    let policy =
        Policy { approvals: 0, limits, health: HealthPolicy::default(), ..Policy::default_for(DriverKind::Cache) };
    let first = BootstrapConfig { cluster: Some((DriverKind::Cache, policy)), admin_token: None };
    let tokens = Arc::new(Mutex::new(Vec::new()));
    let starts = members.iter().map(|member| {
        let (controller, first, tokens) = (member.controller.clone(), first.clone(), Arc::clone(&tokens));
        tokio::spawn(async move {
            controller
                .member_admin()
                .bootstrap(&first, |bearer| {
                    tokens.lock().unwrap().push(bearer.to_owned());
                    Ok(())
                })
                .await
                .unwrap();
        })
    });
    for start in starts.collect::<Vec<_>>() {
        timeout(DEADLINE, start).await.expect("bootstrap finishes in time").unwrap();
    }
    let tokens = tokens.lock().unwrap().clone();
    let works = |text: &String| {
        let bearer = Bearer::read(text).unwrap();
        members.iter().all(|member| member.controller.tokens().authenticate(&bearer).is_some())
    };
    eventually_every(5, "the first token works everywhere", || async {
        tokens.iter().filter(|bearer| works(bearer)).count() == 1
    })
    .await;

    let is_leader = |member: &Member| member.raft.leading().borrow().is_some();
    let leader = members.iter().position(is_leader).expect("a leader");
    let follower = members[(leader + 1) % 3].controller.clone();
    let (root, name) = (admin(), default_cluster());
    retry_until_leader(|| follower.requests().change(&root, &name, vec![import_three_shards()], false)).await;
    let place = Place::NewShard { shard: id("d"), weight: Weight::ONE };
    let add = Change::AddNode { node: node("d", 7004), place };
    let submission = Submission::new(Request { kind: RequestKind::Change(Patch::of(&[add])), limits: None });
    let changed = retry_until_leader(|| follower.requests().plan(&root, &name, &submission, false)).await;
    let record = changed.plan.expect("a plan");
    assert_eq!(record.plan.body.summary.slots, 4096);
    let start = Op::Start { cluster: default_cluster(), plan: record.plan.id.clone() };
    let watchers: Vec<_> = members.iter().map(Member::watch_versions).collect();
    retry_until_leader(|| follower.submit(&root, start.clone())).await;

    let moved = |member: &Member| member.cluster().table.count_of(&id("d"));
    eventually_every(5, "a quarter moved", || async { moved(&members[leader]) >= 1024 }).await;
    let old_leader = members.remove(leader);
    let before = moved(&old_leader);
    old_leader.stop().await;
    assert!(before < 4096, "the leader must stop during the rollout");
    let state = |member: &Member| member.record().state();
    eventually_every(5, "done", || async { members.iter().all(|member| state(member) == PlanState::Done) }).await;

    for member in &members {
        assert_eq!(moved(member), 4096);
        let record = member.record();
        let rollout = record.rollout.as_ref().unwrap();
        assert_eq!(rollout.in_state(&[ActionState::Done]).count(), record.plan.body.actions.len());
        assert!(rollout.actions.values().all(|action| action.attempts == 1), "no action was begun twice");
        assert_eq!(member.cluster().moving, []);
    }
    assert_eq!(members[0].controller.storage().state_hash().1, members[1].controller.storage().state_hash().1);
    let last = members[0].cluster().version();
    for (number, versions) in watchers.into_iter().enumerate() {
        let versions = versions.await.expect("versions only grow");
        assert!(number == leader || *versions.last().unwrap() == last, "the last version is published");
    }
    for member in members {
        member.stop().await;
    }
}
