//! A cache cluster with invented nodes, and the surfaces through which requests reach it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::model::Layout;
use super::request::{Request, Surface};
use super::{items, text};
use crate::e2e::{CLUSTER, configure, set_limits};
use crate::plan_state::is_in_progress;
use crate::support::harness::{Member, eventually};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    DryRun,
    Real,
}

/// The part of an answer that must be the same on all surfaces, and in a dry run.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    Invalid,
    NotFound,
    Conflict,
    Nothing,
    AtOnce { changes: Value },
    Plan { request: Value, actions: Value, changes: Value },
}

impl Effect {
    pub const fn is_refusal(&self) -> bool {
        matches!(self, Self::Invalid | Self::NotFound | Self::Conflict)
    }
}

pub struct Answer {
    pub effect: Effect,
    /// The plan, or null.
    pub plan: Value,
}

impl Answer {
    fn refused(effect: Effect) -> Self {
        Self { effect, plan: Value::Null }
    }

    fn accepted(mut body: Value) -> Self {
        let plan = body["plan"].take();
        let effect = if plan.is_object() {
            assert!(plan["request"].is_object() && plan["actions"].is_array(), "{plan}");
            let [request, actions, changes] = ["request", "actions", "changes"].map(|field| plan[field].clone());
            Effect::Plan { request, actions, changes }
        } else if items(&body["changes"]).is_empty() {
            Effect::Nothing
        } else {
            Effect::AtOnce { changes: body["changes"].take() }
        };
        Self { effect, plan }
    }
}

pub struct Fleet {
    pub member: Member,
    dir: TempDir,
    /// The request that has got each stored plan, by the plan's ID.
    requests: RefCell<BTreeMap<String, Request>>,
}

impl Fleet {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let fleet = Self { member: Member::dev(dir.path()), dir, requests: RefCell::default() };
        fleet.member.ready().await;
        let policy = json!({"health": {"probe": "off"}, "limits": {"overlap": "0s"}, "author_may_approve": true});
        configure(&fleet.member, json!({"policy": policy})).await;
        fleet.speed_up().await;
        fleet
    }

    pub async fn speed_up(&self) {
        set_limits(&self.member, json!({"slots_per_second": null, "slots_per_move": 1024})).await;
    }

    async fn get(&self, path: &str) -> Value {
        self.member.get(&format!("{CLUSTER}/{path}")).await.expect(200)
    }

    pub async fn read_layout(&self) -> Layout {
        Layout::new(&self.get("nodes").await, &self.get("shards").await)
    }

    /// Returns the plans that await an approval, newest first.
    pub async fn list_open_plans(&self) -> Vec<Value> {
        items(&self.get("plans?state=proposed").await["items"]).to_vec()
    }

    /// Sends a request, and asserts that no other request has got the same plan. Only `apply` also runs the plan.
    pub async fn send(&self, request: &Request, surface: Surface, mode: Mode) -> Answer {
        let answer = match request.to_post(surface) {
            Some((path, body)) => self.post(&path, body, mode).await,
            None => self.run_command(request, surface, mode).await,
        };
        if let (Mode::Real, Some(id)) = (mode, answer.plan["id"].as_str()) {
            let earlier = self.requests.borrow_mut().insert(id.to_owned(), request.clone());
            assert_eq!(earlier.as_ref().unwrap_or(request), request, "{surface:?}: two requests share plan {id}");
        }
        answer
    }

    async fn post(&self, path: &str, body: Value, mode: Mode) -> Answer {
        let response = self.member.post(&format!("{CLUSTER}/{path}?dry_run={}", mode == Mode::DryRun), body).await;
        if !response.status.is_success() {
            println!("  POST {path}: {}", response.body);
        }
        match response.status.as_u16() {
            422 => Answer::refused(Effect::Invalid),
            404 => Answer::refused(Effect::NotFound),
            409 => Answer::refused(Effect::Conflict),
            _ => {
                let id = response.body["plan"]["id"].as_str();
                let is_new = mode == Mode::Real && id.is_some_and(|id| !self.requests.borrow().contains_key(id));
                Answer::accepted(response.expect(if is_new { 201 } else { 200 }))
            }
        }
    }

    async fn run_command(&self, request: &Request, surface: Surface, mode: Mode) -> Answer {
        let words = if surface == Surface::Apply { ["apply", "--yes"] } else { ["plan", "create"] };
        let mut command = self.member.command(&words);
        command.args(request.to_flags()).args(["-o", "json"]);
        if mode == Mode::DryRun {
            command.arg("--dry-run");
        }
        if let Some(file) = &request.file {
            let path = self.dir.path().join("cluster.toml");
            std::fs::write(&path, file.to_toml()).unwrap();
            command.arg("-f").arg(path);
        }
        let [stdout, stderr] = ["stdout", "stderr"].map(|name| self.dir.path().join(name));
        command.stdout(File::create(&stdout).unwrap()).stderr(File::create(&stderr).unwrap());
        let running = std::thread::spawn(move || command.status().unwrap());
        if surface == Surface::Apply && mode == Mode::Real {
            eventually("apply exits", || async {
                self.approve_scheduled_plans().await;
                running.is_finished().then_some(())
            })
            .await;
        }
        let status = running.join().unwrap();
        if !status.success() {
            println!("  {surface:?}: {}", std::fs::read_to_string(stderr).unwrap());
        }
        match status.code() {
            Some(0) => Answer::accepted(serde_json::from_slice(&std::fs::read(stdout).unwrap()).unwrap()),
            Some(2) => Answer::refused(Effect::Invalid),
            Some(3) => Answer::refused(Effect::Conflict),
            Some(5) => Answer::refused(Effect::NotFound),
            _ => panic!("{surface:?}: {status}"),
        }
    }

    /// Approves the plans that start on approval. The other open plans stay as they are.
    async fn approve_scheduled_plans(&self) {
        for plan in self.list_open_plans().await {
            if plan["starts_on_approval"] == true {
                let approval = json!({"digest": plan["digest"], "acks": items(&plan["required_acks"])});
                self.post_to_plan(&plan, "approvals", approval).await;
            }
        }
    }

    pub async fn post_to_plan(&self, plan: &Value, path: &str, body: Value) {
        let response = self.member.post(&format!("{}/{path}", text(&plan["href"])), body).await;
        assert!(response.status.is_success(), "POST {path}: {}", response.body);
    }

    pub async fn start_plan(&self, plan: &Value) {
        self.post_to_plan(plan, "rollout?on_approval=true", json!({})).await;
        self.approve_scheduled_plans().await;
    }

    pub async fn wait_until_done(&self, plan: &Value) {
        let path = format!("plans/{}/outcome?wait=1s", text(&plan["id"]));
        eventually("the request is done", || async {
            self.approve_scheduled_plans().await;
            let outcome = self.get(&path).await;
            assert!(outcome["state"] == "done" || is_in_progress(&outcome), "{outcome}");
            (outcome["state"] == "done").then_some(())
        })
        .await;
    }
}
