//! Black-box test of scale-out and drain with replicas, client writes and failovers.
//!
//! Two rollouts fill a new shard and two drain it. Each suffers one fault on a source or target primary, shortly after
//! a disturbance that makes the fault worse. Keys that were replicated beforehand and never written again must survive,
//! and the rollout must need an operator only for decisions about data. The concurrent writes are not checked, because
//! asynchronous replication can lose them in any failover.
//!
//! `SLOTKEEPER_FAILOVER_SEED` selects the fault schedule. Node ids and process timing still vary between runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, test_on, until};
use tokio::time::sleep;

use super::load::pipeline;
use crate::plan_state::{has_succeeded, is_in_progress, state_of};
use crate::redis::client::{Client, Outcome, slot_of};
use crate::redis::cluster::Cluster;
use crate::redis::lifecycle::{CLUSTER, Fixture, controller};
use crate::redis::resp::Reply;
use crate::redis::server::{Options, Server};
use crate::support::harness::eventually;

const KEYS: u32 = 30_000;
const SLOTS_PER_ROLLOUT: usize = 720;
const SLOTS_PER_SECOND: usize = 128;
const DISTURBANCE_TIME: Duration = Duration::from_millis(1500);
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(120);
const NEW_SHARD: &str = "new";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    /// SIGKILL, with a restart after the replica's promotion.
    Kill,
    /// SIGKILL, with a restart that races with the election.
    Restart,
    /// SIGSTOP, with SIGCONT after the replica's promotion.
    Pause,
    /// `CLUSTER FAILOVER` on the replica.
    ManualFailover,
}

/// What happens before a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    /// The victim's replica loses its replication link.
    CutReplication,
    /// The victim's replica drops the cluster bus messages that announce new owners.
    CutBus,
    /// SIGSTOP of the victim's replica, which cuts both.
    FreezeReplica,
    /// The controller is killed and restarted, which begins a new term.
    ChangeLeader,
}

#[derive(Clone, Copy, Debug)]
struct Fault {
    disturbance: Disturbance,
    kind: FaultKind,
    /// Whether the fault hits the source of an action rather than its target.
    on_source: bool,
    /// Number of actions that complete first.
    after_actions: u64,
    /// Delay between observing an action in flight and injecting the fault.
    jitter: Duration,
    /// Delay before the old primary returns.
    recovery_delay: Duration,
}

/// Returns one fault of each kind. Both the scale-out and the drain lose a source and a target.
fn generate_faults(seed: u64) -> [Fault; 4] {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut kinds = [FaultKind::Kill, FaultKind::Restart, FaultKind::Pause, FaultKind::ManualFailover];
    kinds.shuffle(&mut rng);
    let mut on_source = [true, false, true, false];
    on_source.chunks_mut(2).for_each(|pair| pair.shuffle(&mut rng));
    let mut disturbances =
        [Disturbance::CutReplication, Disturbance::CutBus, Disturbance::FreezeReplica, Disturbance::ChangeLeader];
    disturbances.shuffle(&mut rng);
    std::array::from_fn(|index| Fault {
        disturbance: disturbances[index],
        kind: kinds[index],
        on_source: on_source[index],
        after_actions: rng.random_range(1..5),
        jitter: Duration::from_millis(rng.random_range(0..40)),
        recovery_delay: Duration::from_millis(rng.random_range(0..4000)),
    })
}

fn is_primary(server: &Server) -> bool {
    server.query(&["INFO", "replication"]).text().contains("role:master")
}

fn key_name(number: u32) -> Vec<u8> {
    format!("untouched:{number}").into_bytes()
}

fn value_of(key: &[u8]) -> Vec<u8> {
    [b"value of ", key].concat()
}

/// Starts a client and returns its count of acknowledged writes. The client stops when the counter is dropped.
fn start_writer(cluster: &Cluster) -> Arc<AtomicU64> {
    let mut client = Client::new(cluster.addresses(), &cluster.options.access);
    let counter = Arc::new(AtomicU64::new(0));
    let weak = Arc::downgrade(&counter);
    thread::spawn(move || {
        while let Some(counter) = weak.upgrade() {
            let key = format!("written:{}", counter.load(Ordering::Relaxed));
            if let Outcome::Done(Reply::Simple(_)) = client.call(key.as_bytes(), &["SET", &key, "value"]) {
                counter.fetch_add(1, Ordering::Relaxed);
            }
            thread::sleep(Duration::from_millis(3));
        }
    });
    counter
}

struct Scenario {
    fixture: Fixture,
    /// The indices of each shard's two servers, by shard id.
    shards: BTreeMap<String, [usize; 2]>,
    started: Instant,
}

impl Scenario {
    fn log(&self, event: &str) {
        println!("[{:6.2}s] {event}", self.started.elapsed().as_secs_f64());
    }

    /// Returns the indices of the shard's current primary and replica.
    fn roles(&self, shard: &str) -> (usize, usize) {
        let [first, second] = self.shards[shard];
        if is_primary(&self.fixture.cluster.servers[first]) { (first, second) } else { (second, first) }
    }

    /// Waits until every shard can survive the loss of its primary.
    fn wait_for_replicas(&self) {
        let cluster = &self.fixture.cluster;
        cluster.wait_for_agreement();
        for shard in self.shards.keys() {
            until("the replica is in sync", || {
                let info = cluster.servers[self.roles(shard).1].query(&["INFO", "replication"]).text();
                if info.contains("master_link_status:up") { Ok(()) } else { Err(info) }
            });
            cluster.wait_for_replication(self.roles(shard).0);
        }
    }

    /// Runs repair plans until there is no drift.
    ///
    /// A primary that lost slots while it was down can return as a primary without slots. A source's replica keeps keys
    /// if it is promoted before it has received their deletion. The key check must pass without such keys.
    async fn repair(&self) {
        eventually("no drift remains", || async {
            let drift = self.fixture.drift().await;
            if drift.iter().any(|entry| entry["code"] == "replica-elsewhere" || entry["code"] == "stray-keys") {
                let request = json!({"repair": true, "discard_stray_keys": true});
                let response = self.fixture.member.post(&format!("{CLUSTER}/plans"), request).await;
                self.log(&format!("repairing {drift:?}"));
                // A failover that is still under way can refuse the plan, or make it unnecessary.
                let path =
                    Some(response).filter(|response| response.status == 201)?.expect(201)["plan"]["href"].clone();
                let plan = self.fixture.member.get(path.as_str()?).await.expect(200);
                if plan["checks"].as_array()?.iter().all(|check| check["level"] != "fail") {
                    self.fixture.execute(&plan).await;
                }
            }
            drift.is_empty().then_some(())
        })
        .await;
    }

    /// Waits for the follow-ups of earlier requests. Until they have ended, an equal request gets one of them.
    async fn wait_for_follow_ups(&self) {
        eventually("no plan is in progress", || async {
            let plans = self.fixture.member.get(&format!("{CLUSTER}/plans")).await.expect(200);
            (!plans["items"].as_array().unwrap().iter().any(is_in_progress)).then_some(())
        })
        .await;
    }

    /// Starts a rollout and returns its URL path.
    async fn start_rollout(&self, mut request: Value) -> String {
        // Small, rate-limited actions keep the rollout from finishing before the fault.
        request["limits"] = json!({"slots_per_move": 16, "slots_per_second": SLOTS_PER_SECOND});
        let plan = self.fixture.propose(request).await;
        self.wait_for_replicas();
        self.fixture.approve(&plan).await;
        let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
        self.fixture.member.post(&path, json!({})).await.expect(201);
        self.log(&format!("started {path}"));
        path
    }

    /// Waits until the fault is due and returns the primary and replica of the shard to hit.
    async fn select_victim(&self, path: &str, fault: Fault) -> (usize, usize) {
        eventually("an action to interrupt", || async {
            let rollout = self.fixture.member.get(path).await.expect(200);
            assert_eq!(rollout["state_reason"], "moving", "the rollout stopped before the fault: {rollout}");
            let overdue = rollout["progress"]["actions_done"].as_u64().unwrap().checked_sub(fault.after_actions)?;
            let find =
                |state: &str| rollout["actions"].as_array().unwrap().iter().find(|action| action["state"] == state);
            // On a fast machine, polling can miss every action in flight.
            let action = find("begun").or_else(|| find("pending").filter(|_| overdue > 4))?;
            let (primary, replica) = self.roles(action[if fault.on_source { "from" } else { "to" }].as_str().unwrap());
            // A replica starts an election only if it knows that its primary owns slots.
            let server = &self.fixture.cluster.servers[primary];
            let id = server.id();
            self.fixture.cluster.view(replica).iter().find(|node| node.id == id && !node.slots.is_empty())?;
            self.log(&format!("{:?} of {} during {action}", fault.kind, server.address()));
            Some((primary, replica))
        })
        .await
    }

    /// Begins or ends a disturbance of the shard with these servers.
    fn disturb(&mut self, disturbance: Disturbance, (primary, replica): (usize, usize), is_on: bool) {
        let servers = &self.fixture.cluster.servers;
        match (disturbance, is_on) {
            (Disturbance::CutReplication, true) => {
                servers[replica].query(&["CONFIG", "SET", "masteruser", "none", "masterauth", "wrong"]);
                servers[primary].query(&["CLIENT", "KILL", "TYPE", "replica"]);
            }
            (Disturbance::CutReplication, false) => {
                servers[replica].query(&["CONFIG", "SET", "masteruser", "", "masterauth", ""]);
            }
            // Packet type 1 is `PONG`.
            (Disturbance::CutBus, _) => {
                servers[replica].query(&["DEBUG", "DROP-CLUSTER-PACKET-FILTER", if is_on { "1" } else { "-1" }]);
            }
            (Disturbance::FreezeReplica, _) => servers[replica].signal(if is_on { "STOP" } else { "CONT" }),
            (Disturbance::ChangeLeader, true) => {
                self.fixture.member.kill_9();
                self.fixture.member.start();
            }
            (Disturbance::ChangeLeader, false) => {}
        }
    }

    /// Injects the fault and brings the old primary back. Returns whether the replica was promoted during the rollout.
    async fn inject(&mut self, path: &str, fault: Fault) -> bool {
        let (primary, replica) = self.select_victim(path, fault).await;
        self.disturb(fault.disturbance, (primary, replica), true);
        sleep(DISTURBANCE_TIME).await;
        self.fixture.member.ready().await;
        sleep(fault.jitter).await;
        let servers = &mut self.fixture.cluster.servers;
        match fault.kind {
            FaultKind::Kill | FaultKind::Restart => servers[primary].kill_9(),
            FaultKind::Pause => servers[primary].signal("STOP"),
            FaultKind::ManualFailover => {}
        }
        self.disturb(fault.disturbance, (primary, replica), false);
        let servers = &mut self.fixture.cluster.servers;
        let mut promoted_in_rollout = false;
        if fault.kind != FaultKind::Restart {
            let mut next_request = Instant::now();
            until("the replica is promoted", || {
                // The server abandons a manual failover after 5 s, for example if a migration raised the epoch.
                if fault.kind == FaultKind::ManualFailover && Instant::now() >= next_request {
                    servers[replica].call(&["CLUSTER", "FAILOVER"]).unwrap();
                    next_request += Duration::from_secs(6);
                }
                if is_primary(&servers[replica]) { Ok(()) } else { Err(servers[replica].address().to_string()) }
            });
            let progress = &self.fixture.member.get(path).await.expect(200)["progress"];
            promoted_in_rollout = progress["slots_done"] != progress["slots_total"];
            self.log(&format!("{} promoted at {progress}", self.fixture.cluster.servers[replica].address()));
        }
        if fault.kind != FaultKind::ManualFailover {
            sleep(fault.recovery_delay).await;
            let server = &mut self.fixture.cluster.servers[primary];
            if fault.kind == FaultKind::Pause {
                server.signal("CONT");
            } else {
                server.restart();
            }
            self.log("the old primary is back");
        }
        promoted_in_rollout
    }

    /// Makes the decisions about data: acknowledges data loss reports.
    ///
    /// Returns the rollout, without its actions, once it stops or times out.
    async fn finish_rollout(&self, path: &str) -> Value {
        let deadline = Instant::now() + ROLLOUT_TIMEOUT;
        loop {
            let mut rollout = self.fixture.member.get(path).await.expect(200);
            rollout.as_object_mut().unwrap().remove("actions");
            match Some(state_of(&rollout)).filter(|_| Instant::now() < deadline) {
                Some("blocked") if rollout["required_ack"].is_string() => {
                    let body = json!({"acks": [rollout["required_ack"]]});
                    let response = self.fixture.member.post(&format!("{path}/resume"), body).await;
                    self.log(&format!("blocked: {}; resume returned {}", rollout["cause"], response.status));
                }
                Some("running" | "interrupted" | "blocked") => sleep(Duration::from_millis(200)).await,
                _ => {
                    self.log(&format!("result: {rollout}"));
                    return rollout;
                }
            }
        }
    }

    fn find_lost_keys(&self) -> Vec<Vec<u8>> {
        // A late election can still change the roles, so retry after a redirect. A missing key is never retried.
        let replies = until("the owners serve all slots", || {
            self.fixture.cluster.wait_for_agreement();
            let reads = (0..KEYS).map(key_name).map(|key| (key.clone(), vec![b"GET".to_vec(), key]));
            let replies = pipeline(&self.fixture.cluster, reads.collect());
            match replies.iter().find(|(_, reply)| matches!(reply, Reply::Error(_))) {
                Some((_, error)) => Err(format!("{error:?}")),
                None => Ok(replies),
            }
        });
        replies.into_iter().filter(|(key, reply)| *reply != Reply::Bulk(value_of(key))).map(|(key, _)| key).collect()
    }

    /// Checks what `fault` has cost against the guarantees.
    fn assert_no_loss(&self, fault: Fault, rollout: &Value) {
        let lost = self.find_lost_keys();
        let slots: BTreeSet<u16> = lost.iter().map(|key| slot_of(key)).collect();
        assert!(lost.is_empty(), "{} keys are lost in slots {slots:?}: {rollout:#}", lost.len());
        let reports = rollout["data_loss"].as_array().cloned().unwrap_or_default();
        if reports.is_empty() || fault.on_source {
            assert!(has_succeeded(rollout), "{rollout:#}");
        } else if reports.iter().any(|report| report["evidence"]["code"] == "data-loss") {
            assert_eq!(state_of(rollout), "data-loss", "{rollout:#}");
        } else {
            assert_eq!(state_of(rollout), "possible-data-loss", "{rollout:#}");
        }
    }
}

fn write_keys(cluster: &Cluster, keys: Vec<Vec<u8>>) {
    let writes = keys.into_iter().map(|key| (key.clone(), vec![b"SET".to_vec(), key.clone(), value_of(&key)]));
    assert!(pipeline(cluster, writes.collect()).iter().all(|(_, reply)| matches!(reply, Reply::Simple(_))));
}

async fn failovers_during_rollouts_keep_replicated_keys(flavor: Flavor) {
    let seed = std::env::var("SLOTKEEPER_FAILOVER_SEED").map_or(1, |seed| seed.parse().expect("an integer seed"));
    let faults = generate_faults(seed);
    let extra_args =
        ["--cluster-replica-validity-factor", "0", "--enable-debug-command", "yes"].map(str::to_owned).into();
    let options = Options { binary: flavor.binary(), node_timeout_ms: 2000, extra_args, ..Options::default() };
    let dir = tempfile::tempdir().unwrap().keep();
    println!("SLOTKEEPER_FAILOVER_SEED={seed}; after a failure, logs and data remain in {}", dir.display());
    for fault in &faults {
        println!("{fault:?}");
    }

    let mut cluster = Cluster::start(&dir, 3, 1, &options);
    write_keys(&cluster, (0..KEYS).map(key_name).collect());
    let writes = start_writer(&cluster);
    let added = [cluster.add_server(), cluster.add_server()];
    let nodes = json!([
        {"host": "127.0.0.1", "port": cluster.servers[added[0]].port, "shard": NEW_SHARD},
        {"host": "127.0.0.1", "port": cluster.servers[added[1]].port, "replica_of": NEW_SHARD},
    ]);
    let shards = (0..3).map(|index| (cluster.servers[index].id(), [index, index + 3]));
    let shards = shards.chain([(NEW_SHARD.to_owned(), added)]).collect();
    let fixture = Fixture { member: controller(&dir, "").await, cluster };
    fixture.import(0).await;
    let joins = fixture.propose(json!({"add": nodes, "rebalance": {"max_moves": 0}})).await;
    fixture.execute(&joins).await;
    let mut scenario = Scenario { fixture, shards, started: Instant::now() };

    let goal = json!({"max_moves": SLOTS_PER_ROLLOUT});
    let steps = [
        (json!({"rebalance": goal}), SLOTS_PER_ROLLOUT),
        (json!({"rebalance": goal}), 2 * SLOTS_PER_ROLLOUT),
        (json!({"drain_shards": [NEW_SHARD], "keep": true, "rebalance": goal}), SLOTS_PER_ROLLOUT),
        (json!({"drain_shards": [NEW_SHARD], "keep": true}), 0),
    ];
    let mut failovers = 0;
    for ((request, expected_slots), fault) in steps.into_iter().zip(faults) {
        let path = scenario.start_rollout(request).await;
        let writes_before = writes.load(Ordering::Relaxed);
        failovers += u32::from(scenario.inject(&path, fault).await);
        let rollout = scenario.finish_rollout(&path).await;
        scenario.repair().await;
        scenario.wait_for_follow_ups().await;
        scenario.assert_no_loss(fault, &rollout);
        assert!(writes.load(Ordering::Relaxed) > writes_before, "no write was acknowledged during the rollout");
        scenario.wait_for_replicas();
        let primaries = scenario.fixture.cluster.primaries();
        let owned = primaries.iter().filter(|(index, _)| added.contains(index)).map(|(_, node)| node.slots.len());
        assert_eq!(owned.sum::<usize>(), expected_slots, "slots of the new shard");
    }
    // `Kill` and `Pause` stall the rollout until the promotion. A manual failover may complete after the rollout.
    assert!(failovers >= 2, "only {failovers} failovers happened during a rollout");
    drop(writes);
    assert_eq!(scenario.find_lost_keys().len(), 0);
    drop(scenario);
    std::fs::remove_dir_all(dir).unwrap();
}
test_on!(failovers_during_rollouts_keep_replicated_keys: redis7, redis8; matrix: valkey);
