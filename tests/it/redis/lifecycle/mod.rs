//! A live cluster around its moves, end to end on real redis-server processes: adopted by a seed, watched, repaired, checked
//! before a plan, and its nodes as they come and go.

mod blocked_rollouts;
mod compatibility;
mod drain;
mod drift;
mod import;
mod leadership;
mod membership;
mod stats;
mod tls;
mod unassigned_slots;

use std::path::Path;

use serde_json::{Value, json};

use crate::harness::{Member, eventually};
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;

pub const CLUSTER: &str = "/v1/clusters/default";

/// A controller of one member that adopted a cluster of real servers.
pub struct Stage {
    pub member: Member,
    pub cluster: Cluster,
}

impl Stage {
    async fn new(folder: &Path, primaries: usize, replicas: usize) -> Self {
        let cluster = Cluster::start(folder, primaries, replicas, &Options::default());
        let stage = Self { member: controller(folder, "").await, cluster };
        stage.adopt(0).await;
        stage
    }

    pub async fn adopt(&self, seed: usize) -> Value {
        let seed = self.cluster.servers[seed].address().to_string();
        self.member.post(&format!("{CLUSTER}/import"), json!({"seed": seed})).await.expect(200)
    }

    async fn topology(&self) -> Value {
        self.member.get(&format!("{CLUSTER}/topology?consistency=linearizable")).await.expect(200)
    }

    async fn drift(&self) -> Vec<Value> {
        self.member.get(&format!("{CLUSTER}/drift")).await.expect(200)["drift"].as_array().unwrap().clone()
    }

    /// Waits until the differences are of these kinds, and gives them.
    pub async fn until_drift(&self, kinds: &[&str]) -> Vec<Value> {
        eventually(&format!("drift {kinds:?}"), || async {
            let drift = self.drift().await;
            let found: Vec<&str> = drift.iter().map(|item| item["kind"].as_str().unwrap()).collect();
            (found == kinds).then_some(drift)
        })
        .await
    }

    pub async fn propose(&self, request: Value) -> Value {
        self.member.post(&format!("{CLUSTER}/plans"), request).await.expect(201)["plan"].clone()
    }

    /// What `plan check` says of a plan that is true, by its file and the topology alone.
    async fn checked(&self, folder: &Path, plan: &Value) -> String {
        let (file, nodes) = (folder.join("plan.json"), folder.join("topology.json"));
        std::fs::write(&file, plan.to_string()).unwrap();
        std::fs::write(&nodes, self.topology().await.to_string()).unwrap();
        self.member.cli_ok(&["plan", "check", file.to_str().unwrap(), "--nodes", nodes.to_str().unwrap()])
    }

    /// Approves with every acknowledgement, starts, and waits for the end.
    async fn carry_out(&self, plan: &Value) {
        self.approve(plan).await;
        let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
        self.member.post(&path, json!({})).await.expect(201);
        self.until_succeeded(&path).await;
    }

    /// Waits for the end of the rollout at this path.
    async fn until_succeeded(&self, path: &str) {
        eventually("the rollout has succeeded", || async {
            let rollout = self.member.get(path).await.expect(200);
            assert_ne!(rollout["state"], "blocked", "{rollout}");
            (rollout["state"] == "succeeded").then_some(())
        })
        .await;
    }

    pub async fn approve(&self, plan: &Value) {
        let checks = plan["checks"].as_array().unwrap();
        let acks: Vec<&Value> = checks.iter().filter(|c| c["needs_ack"] == true).map(|c| &c["code"]).collect();
        let body = json!({"digest": plan["digest"], "acks": acks});
        self.member
            .post(&format!("{CLUSTER}/plans/{}/approvals", plan["id"].as_str().unwrap()), body)
            .await
            .expect(200);
    }
}

/// A controller without tokens, with this text in its configuration.
pub async fn controller(folder: &Path, text: &str) -> Member {
    let config = folder.join("controller.toml");
    std::fs::write(&config, text).unwrap();
    let member = Member::serve(&folder.join("member"), &["--config", config.to_str().unwrap()], Vec::new());
    member.ready().await;
    member
}

/// The check with this name.
fn check<'a>(plan: &'a Value, name: &str) -> &'a Value {
    let mut checks = plan["checks"].as_array().unwrap().iter();
    checks.find(|check| check["name"] == name).unwrap_or_else(|| panic!("no check {name} in {}", plan["checks"]))
}
