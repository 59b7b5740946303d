//! Import, drift detection, preflight, repair and node membership on real servers.

mod addresses;
mod apply;
mod blocked_rollouts;
mod compatibility;
mod conditions;
mod credentials;
mod degraded;
mod drain;
mod drift;
mod healing;
mod import;
mod leadership;
mod load;
mod membership;
mod moved_keys;
mod new_servers;
mod outcomes;
mod pacing;
mod proposals;
mod reload;
mod scoped_tokens;
mod stats;
mod stops;
mod tls;
mod transport;
mod queue;
mod unassigned_slots;
mod warnings;

use std::path::Path;

use serde_json::{Value, json};

use crate::e2e::cli_json;
use crate::plan_state::{has_succeeded, state_of};
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::harness::{Member, eventually};

pub const CLUSTER: &str = "/v1/clusters/default";

/// A single controller and the cluster that it manages.
pub struct Fixture {
    pub member: Member,
    pub cluster: Cluster,
}

impl Fixture {
    async fn new(dir: &Path, primaries: usize, replicas: usize) -> Self {
        let cluster = Cluster::start(dir, primaries, replicas, &Options::default());
        let fixture = Self { member: controller(dir, "").await, cluster };
        fixture.import(0).await;
        fixture
    }

    pub async fn import(&self, seed: usize) -> Value {
        let seed = self.cluster.servers[seed].address().to_string();
        self.member.post(&format!("{CLUSTER}/adopt"), json!({"seed": seed})).await.expect(200)
    }

    async fn topology(&self) -> Value {
        self.member.get(&format!("{CLUSTER}/topology?consistency=linearizable")).await.expect(200)
    }

    pub async fn drift(&self) -> Vec<Value> {
        self.member.get(&format!("{CLUSTER}/drift")).await.expect(200)["drift"].as_array().unwrap().clone()
    }

    /// Waits until the drift report lists exactly these kinds, and returns its entries.
    pub async fn wait_for_drift(&self, kinds: &[&str]) -> Vec<Value> {
        eventually(&format!("drift {kinds:?}"), || async {
            let drift = self.drift().await;
            let found: Vec<&str> = drift.iter().map(|item| item["code"].as_str().unwrap()).collect();
            (found == kinds).then_some(drift)
        })
        .await
    }

    pub async fn propose(&self, request: Value) -> Value {
        self.member.propose(CLUSTER, request).await
    }

    /// Approves the plan with all acknowledgements, starts it and returns the path of its rollout.
    async fn start(&self, plan: &Value) -> String {
        self.approve(plan).await;
        let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
        // The plan is queued while the leader verifies the one before it.
        let response = self.member.post(&path, json!({})).await;
        if response.status == 202 {
            self.member.get(&format!("{path}?wait=55s")).await.expect(200);
        } else {
            response.expect(201);
        }
        path
    }

    /// Starts the plan and returns its rollout once that has succeeded.
    pub async fn execute(&self, plan: &Value) -> Value {
        let path = self.start(plan).await;
        self.wait_for_success(&path).await;
        self.member.get(&path).await.expect(200)
    }

    /// Runs a command that proposes a plan, executes the plan and returns its rollout.
    async fn apply(&self, command: &[&str]) -> Value {
        self.execute(&cli_json(&self.member, command)["plan"]).await
    }

    /// Joins a server as a primary that gets no slots.
    async fn join(&self, server: &Server) {
        self.apply(&["plan", "create", "--add", &format!("{},weight=0", server.address())]).await;
    }

    /// Removes a node and returns the rollout.
    async fn remove(&self, node: &str) -> Value {
        self.apply(&["node", "remove", node, "--yes"]).await
    }

    /// Waits until the rollout at `path` is in this state, and returns it.
    async fn wait_for_state(&self, path: &str, state: &str) -> Value {
        eventually(&format!("the rollout is {state}"), || async {
            Some(self.member.get(path).await.expect(200)).filter(|rollout| state_of(rollout) == state)
        })
        .await
    }

    /// Waits until the rollout at `path` succeeds. Panics if it blocks or stops making progress.
    async fn wait_for_success(&self, path: &str) {
        let mut last = Value::Null;
        while !has_succeeded(&last) {
            last = eventually("the rollout makes progress", || async {
                let rollout = self.member.get(path).await.expect(200);
                assert_ne!(rollout["state_reason"], "blocked", "{rollout}");
                let has_advanced = rollout["progress"]["slots_done"] != last["progress"]["slots_done"];
                (has_advanced || has_succeeded(&rollout)).then_some(rollout)
            })
            .await;
        }
    }

    pub async fn approve(&self, plan: &Value) {
        let body = json!({"digest": plan["digest"], "acks": plan["required_acks"]});
        self.member
            .post(&format!("{CLUSTER}/plans/{}/approvals", plan["id"].as_str().unwrap()), body)
            .await
            .expect(200);
    }
}

/// Starts a controller without authentication, with `text` as its configuration file.
pub async fn controller(dir: &Path, text: &str) -> Member {
    let config = dir.join("controller.toml");
    std::fs::write(&config, text).unwrap();
    let member = Member::serve(&dir.join("member"), &["--config", config.to_str().unwrap()], Vec::new());
    member.ready().await;
    member
}

/// Returns the plan's check with this name.
fn check<'a>(plan: &'a Value, name: &str) -> &'a Value {
    let mut checks = plan["checks"].as_array().unwrap().iter();
    checks.find(|check| check["code"] == name).unwrap_or_else(|| panic!("no check {name} in {}", plan["checks"]))
}
