//! A simulated operator that proposes and reviews plans and starts, pauses, aborts and rolls back rollouts.

use std::sync::atomic::Ordering;

use axum::http::Method;
use rand::RngExt;
use serde_json::{Value, json};

use super::clients::Client;
use crate::plan_state::state_of;

impl Client {
    /// Rolls out one plan after another until healing.
    pub async fn roll_out(mut self) {
        let mut added: Vec<String> = Vec::new();
        while !self.shared.healed() {
            if let Some(plan) = self.propose(&mut added).await {
                self.supervise(&plan).await;
                self.shared.with_oracle(|oracle| oracle.counts.rollouts += 1);
            }
            self.pause(300).await;
        }
        // A request whose response was lost may have started a rollout. Finish that too.
        while !self.shared.stopped() {
            match self.get("/v1/clusters/default").await.map(|response| response.json["active_plan"].clone()) {
                Some(Value::Null) => self.shared.rollouts_done.store(true, Ordering::Relaxed),
                Some(Value::String(plan)) => self.supervise(&plan).await,
                _ => {}
            }
            self.pause(100).await;
        }
    }

    async fn propose(&mut self, added: &mut Vec<String>) -> Option<String> {
        let body = if added.len() >= 2 && self.rng.random_bool(0.5) {
            json!({"drain": [added.remove(0)], "reason": "scale in"})
        } else {
            let name = format!("n{}", self.shared.serial.fetch_add(1, Ordering::Relaxed));
            added.push(name.clone());
            json!({"add": [{"host": name, "port": 7000, "name": name}], "reason": "scale out"})
        };
        let response =
            self.send_with_retries(Method::POST, "/v1/clusters/default/plans", &[], &body.to_string()).await?;
        let plan = response.json["plan"]["id"].as_str()?.to_owned();
        let digest = response.json["plan"]["digest"].as_str()?.to_owned();
        self.shared.with_oracle(|oracle| oracle.record_proposal(&plan, &digest));
        let path = format!("/v1/clusters/default/plans/{plan}");
        if self.rng.random_bool(0.15) {
            // Close the plan, or leave it open.
            let verb = ["rejection", "withdrawal"].get(self.rng.random_range(0..3))?;
            self.send_with_retries(Method::POST, &format!("{path}/{verb}"), &[], "").await;
            return None;
        }
        if self.rng.random_bool(0.3) {
            let wrong = json!({"digest": format!("sha256:{}", "0".repeat(64))}).to_string();
            let response = self.send_with_retries(Method::POST, &format!("{path}/approvals"), &[], &wrong).await;
            if response.is_some_and(|response| response.status.is_success()) {
                self.shared.with_oracle(|oracle| oracle.violation("a plan was approved with the wrong digest"));
            }
        }
        let approval = json!({"digest": digest}).to_string();
        self.send_with_retries(Method::POST, &format!("{path}/approvals"), &[], &approval).await?;
        self.send_with_retries(Method::POST, &format!("{path}/rollout"), &[], "").await?;
        Some(plan)
    }

    /// Polls a rollout until it ends. Randomly interrupts it, and resumes it if it is paused or blocked.
    async fn supervise(&mut self, plan: &str) {
        let path = format!("/v1/clusters/default/plans/{plan}/rollout");
        while !self.shared.stopped() {
            self.pause(150).await;
            let Some(response) = self.get(&path).await else {
                if self.shared.healed() {
                    return;
                }
                continue;
            };
            let verb = match state_of(&response.json) {
                _ if response.json["ended_at"].is_string() => return,
                "pausing" | "paused" | "blocked" => "resume",
                "running" if !self.shared.healed() && self.rng.random_bool(0.08) => {
                    ["pause", "abort", "rollback"][self.rng.random_range(0..3)]
                }
                _ => continue,
            };
            self.send_with_retries(Method::POST, &format!("{path}/{verb}"), &[], "").await;
        }
    }
}
