//! A target loses keys after their action has finished.

use std::path::Path;

use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, test_on, until};

use super::{CLUSTER, Fixture, controller};
use crate::plan_state::state_of;
use crate::redis::client::slot_of;
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;
use crate::support::harness::eventually;

const SOURCE: usize = 0;
const TARGET: usize = 1;
const TARGET_REPLICA: usize = 3;

/// A paused rollout whose first action has moved a key to the target.
struct PausedRollout {
    fixture: Fixture,
    path: String,
    slot: u64,
}

impl PausedRollout {
    /// If the target has a replica, that replica receives nothing, and the rollout does not wait for it.
    async fn start(dir: &Path, options: &Options, replicas: usize) -> Self {
        let fixture = Fixture { cluster: Cluster::start(dir, 2, replicas, options), member: controller(dir, "").await };
        fixture.import(0).await;
        let source = &fixture.cluster.servers[SOURCE];
        // The rate limit leaves time to pause after the first action.
        let (goal, limits) = (json!({"max_moves": 12}), json!({"slots_per_second": 1, "slots_per_move": 4}));
        let plan = fixture.propose(json!({"reweight": {(source.id()): 0}, "rebalance": goal, "limits": limits})).await;
        let slot = plan["actions"][0]["ranges"][0][0].as_u64().unwrap();
        let key = (0..1_000_000).map(|n| n.to_string()).find(|key| u64::from(slot_of(key.as_bytes())) == slot).unwrap();
        source.query(&["SET", &key, "value"]);
        if replicas > 0 {
            fixture.cluster.servers[TARGET_REPLICA].query(&["CONFIG", "SET", "masteruser", "none", "masterauth", "x"]);
            fixture.cluster.servers[TARGET].query(&["CLIENT", "KILL", "TYPE", "replica"]);
        }
        fixture.approve(&plan).await;
        let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
        fixture.member.post(&path, json!({})).await.expect(201);
        let rollout = Self { fixture, path, slot };
        if replicas > 0 {
            let waiting = rollout.wait_for("the action waits", |rollout| rollout["cause"].is_object()).await;
            let ack = format!("lost-node:{}", rollout.fixture.cluster.servers[TARGET_REPLICA].id());
            assert!(waiting["cause"]["hint"].as_str().unwrap().contains(&ack), "{waiting}");
            rollout.post("resume", json!({"acks": [ack]})).await;
        }
        rollout.wait_for("the first action is done", |rollout| rollout["progress"]["actions_done"] != 0).await;
        rollout.post("pause", json!({})).await;
        rollout.wait_for("the rollout is paused", |rollout| rollout["state_reason"] == "paused").await;
        rollout.wait_for("no action is in flight", |rollout| rollout["actions"] == json!([])).await;
        rollout
    }

    async fn post(&self, verb: &str, body: Value) {
        self.fixture.member.post(&format!("{}/{verb}", self.path), body).await.expect(200);
    }

    async fn wait_for(&self, condition: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(condition, || async { Some(self.fixture.member.get(&self.path).await.expect(200)).filter(&holds) })
            .await
    }

    /// Resumes the rollout and returns it once it is blocked or has finished.
    async fn resume(&self, body: Value) -> Value {
        self.post("resume", body).await;
        self.wait_for("the rollout stops", |rollout| rollout["state"] != "running").await
    }

    fn restart(&mut self, index: usize) {
        let server = &mut self.fixture.cluster.servers[index];
        server.kill_9();
        server.restart();
        self.fixture.cluster.wait_for_agreement();
    }

    async fn assert_loss_is_reported(&self) {
        let blocked = self.wait_for("the loss is found", |rollout| state_of(rollout) != "paused").await;
        assert_eq!(
            (&blocked["state_reason"], &blocked["cause"]["code"]),
            (&json!("blocked"), &json!("data-loss")),
            "{blocked}"
        );
        assert!(blocked["cause"]["message"].as_str().unwrap().contains(&format!("slots {}", self.slot)), "{blocked}");
        assert_eq!(self.resume(json!({"acks": ["keys-lost-1"]})).await["state_reason"], "data-loss");
    }
}

test_on!(restart_without_persistence_is_data_loss: redis7, redis8; matrix: valkey);
async fn restart_without_persistence_is_data_loss(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { binary: flavor.binary(), durable: false, ..Options::default() };
    let mut rollout = PausedRollout::start(dir.path(), &options, 0).await;
    // The next leader must find the loss from the committed evidence.
    rollout.fixture.member.kill_9();
    rollout.restart(TARGET);
    rollout.fixture.member.start();
    rollout.fixture.member.ready().await;
    rollout.assert_loss_is_reported().await;
}

test_on!(failover_to_a_disconnected_replica_is_data_loss: redis7, valkey; matrix: redis8);
async fn failover_to_a_disconnected_replica_is_data_loss(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let rollout = PausedRollout::start(dir.path(), &Options { binary: flavor.binary(), ..Options::default() }, 1).await;
    let cluster = &rollout.fixture.cluster;
    cluster.servers[TARGET_REPLICA].query(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    until("the former primary follows its replica", || {
        let info = cluster.servers[TARGET].query(&["INFO", "replication"]).text();
        if info.contains("master_link_status:up") { Ok(()) } else { Err(info) }
    });
    cluster.wait_for_agreement();
    rollout.assert_loss_is_reported().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_with_persistence_is_not_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut rollout = PausedRollout::start(dir.path(), &Options::default(), 0).await;
    rollout.restart(TARGET);
    let finished = rollout.resume(json!({})).await;
    assert_eq!(finished["state"], "done", "{finished}");
    assert!(finished["warnings"].as_array().is_none_or(Vec::is_empty), "{finished}");
}
