//! Calls the HTTP router in memory.
//!
//! The types have only the fields that the people and the rules read. They are separate from the product's wire types,
//! so that the simulation sees what any client sees, and stops if a field that it relies on goes away.

use std::cell::RefCell;
use std::collections::BTreeMap;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use slotkeeper_core::domain::{Epoch, Generation, SlotRange, SlotSet, Version};
use tower::ServiceExt as _;

use crate::forgery::Forgery;
use crate::model::{ServerNumber, find_number};
use crate::timeline::{Healing, Person};

pub const CLUSTER: &str = "/v1/clusters/main";

pub struct Api {
    pub router: Router,
    pub tokens: BTreeMap<Person, String>,
    /// The faults that a test has planted between the controller and the rules.
    pub forgeries: RefCell<Vec<Forgery>>,
}

/// A request to the API.
#[derive(Clone, Debug)]
pub struct Message {
    pub by: Person,
    pub method: String,
    pub path: String,
    pub body: Value,
    /// The idempotency key.
    pub key: Option<String>,
}

impl Message {
    pub fn new(by: Person, method: &str, path: &str, body: Value) -> Self {
        Self { by, method: method.to_owned(), path: path.to_owned(), body, key: None }
    }
}

#[derive(Clone, Debug)]
pub struct Reply {
    pub status: StatusCode,
    pub body: Value,
}

impl Reply {
    pub fn is_success(&self) -> bool {
        self.status.is_success()
    }

    pub fn require_success(self) -> Value {
        assert!(self.is_success(), "the request has failed: {}", self.body);
        self.body
    }

    /// Returns the code of an error.
    pub fn code(&self) -> &str {
        self.body["code"].as_str().unwrap_or_default()
    }
}

impl Api {
    pub async fn send(&self, person: Person, method: &str, path: &str, body: &Value) -> Reply {
        self.deliver(Message::new(person, method, path, body.clone())).await
    }

    pub async fn deliver(&self, mut message: Message) -> Reply {
        self.forgeries.borrow().iter().for_each(|forgery| forgery.change_request(&mut message));
        let (status, bytes) = self.exchange(&message).await;
        let body = if bytes.is_empty() { Ok(Value::Null) } else { serde_json::from_slice(&bytes) };
        let mut reply = Reply { status, body: body.expect("the reply is JSON") };
        self.forgeries.borrow().iter().for_each(|forgery| forgery.change_reply(&message.path, &mut reply));
        reply
    }

    /// Reads a path below the cluster. Returns `None` while the group has no leader.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let message = Message::new(Person::Admin, "GET", &format!("{CLUSTER}{path}"), Value::Null);
        // A run spends most of its time here, so only a forged reply is parsed twice.
        let (status, bytes) = if self.forgeries.borrow().is_empty() {
            self.exchange(&message).await
        } else {
            let reply = self.deliver(message).await;
            (reply.status, reply.body.to_string().into())
        };
        if status == StatusCode::SERVICE_UNAVAILABLE {
            return None;
        }
        match serde_json::from_slice(&bytes) {
            Ok(value) => Some(value),
            Err(error) => panic!("cannot read {path}: {error}: {}", String::from_utf8_lossy(&bytes)),
        }
    }

    async fn exchange(&self, message: &Message) -> (StatusCode, Bytes) {
        let mut request = Request::builder()
            .method(message.method.as_str())
            .uri(&message.path)
            .header("host", "localhost")
            .header("authorization", format!("Bearer {}", self.tokens[&message.by]))
            .header("content-type", "application/json");
        if let Some(key) = &message.key {
            request = request.header("idempotency-key", key);
        }
        let body = if message.method == "GET" { Body::empty() } else { Body::from(message.body.to_string()) };
        let Ok(response) = self.router.clone().oneshot(request.body(body).unwrap()).await;
        (response.status(), to_bytes(response.into_body(), usize::MAX).await.unwrap())
    }
}

#[derive(Deserialize)]
pub struct Page<T> {
    pub items: Vec<T>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Cluster {
    pub policy: Policy,
    pub active_plan: Option<String>,
    #[serde(default)]
    pub problems: Vec<Finding>,
    #[serde(default)]
    pub maintenance: Vec<Maintenance>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Policy {
    pub healing: Healing,
    pub limits: Limits,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Finding {
    pub code: String,
    pub level: String,
    #[serde(default)]
    pub message: String,
    #[serde(default)]
    pub nodes: Vec<String>,
    #[serde(default)]
    pub ranges: SlotSet,
    pub remedy: Option<Remedy>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Remedy {
    pub kind: String,
    pub choices: Vec<Choice>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Choice {
    pub requests: Vec<Call>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Call {
    pub method: String,
    pub path: String,
    pub body: Value,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Maintenance {
    pub addresses: Vec<String>,
    pub target: Value,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Shard {
    pub id: String,
    pub primary: String,
    pub replicas: Vec<String>,
    pub ranges: SlotSet,
    pub weight: u64,
    pub max_slots: Option<usize>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Node {
    pub id: String,
    pub address: String,
    pub shard: String,
    pub role: String,
    pub state: String,
    #[serde(default)]
    pub unjoined: bool,
}

impl Node {
    /// Returns the node's server. A node that another one has replaced at its address has none.
    pub fn server(&self) -> Option<ServerNumber> {
        find_number(&self.address).filter(|_| !self.address.contains("replaced"))
    }
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Topology {
    pub generation: u64,
    pub epoch: u64,
    pub shards: Vec<TopologyShard>,
    pub unassigned: SlotSet,
    pub moving: Vec<Moving>,
    #[serde(default)]
    pub releasing: Vec<Releasing>,
    /// Each entry has the first slot, the last slot and their number.
    #[serde(default)]
    pub ownership: Vec<(usize, usize, u64)>,
}

impl Topology {
    pub const fn version(&self) -> Version {
        Version { generation: Generation(self.generation), epoch: Epoch(self.epoch) }
    }
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Releasing {
    pub host: String,
    pub ranges: SlotSet,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Moving {
    pub range: SlotRange,
    pub from: String,
    pub to: String,
    pub serving: String,
    /// The number that the slots had on their previous owner.
    pub ownership: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct TopologyShard {
    pub id: String,
    pub primary: TopologyNode,
    pub replicas: Vec<TopologyNode>,
    pub ranges: SlotSet,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct TopologyNode {
    pub host: String,
}

/// The state of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
pub struct State {
    #[serde(rename = "state")]
    pub name: String,
    #[serde(rename = "state_reason")]
    pub reason: Option<String>,
}

impl State {
    /// Returns the reason, or the state if it has none.
    pub fn word(&self) -> &str {
        self.reason.as_ref().unwrap_or(&self.name)
    }

    pub fn is(&self, word: &str) -> bool {
        self.word() == word
    }
}

/// A plan as a reviewer sees it.
#[derive(Clone, Debug, Deserialize)]
pub struct Plan {
    pub id: String,
    pub title: String,
    pub author: Principal,
    #[serde(flatten)]
    pub state: State,
    pub digest: String,
    pub supersedes: Option<String>,
    pub slots: usize,
    pub actions: Vec<Action>,
    pub shards: Vec<PlanShard>,
    pub checks: Vec<Finding>,
    pub required_acks: Vec<String>,
    pub approvals: Vec<Approval>,
    pub limits: Limits,
    pub freshness: Freshness,
    pub started_at: Option<String>,
    #[serde(default)]
    pub urgent: bool,
}

impl Plan {
    pub fn is_by_leader(&self) -> bool {
        self.author.kind == "system"
    }

    pub fn is_approved_by_leader(&self) -> bool {
        self.approvals.iter().any(|approval| approval.by.kind == "system")
    }

    pub fn has_action(&self, kind: &str) -> bool {
        self.actions.iter().any(|action| action.kind == kind)
    }

    pub fn requires_ack(&self, code: &str) -> bool {
        self.required_acks.iter().any(|ack| ack == code)
    }

    /// Returns the servers that the plan shows as nodes.
    pub fn list_servers(&self) -> impl Iterator<Item = ServerNumber> {
        self.shards.iter().flat_map(|shard| &shard.addresses).filter_map(|address| find_number(address))
    }

    /// Returns the slots that the plan takes from a lost shard.
    pub fn list_abandoned_slots(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        for action in self.actions.iter().filter(|action| action.kind == "assign_slots" && action.from.is_some()) {
            slots.insert_all(&action.ranges);
        }
        slots
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct Approval {
    pub by: Principal,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Principal {
    pub kind: String,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Action {
    pub kind: String,
    pub node: Option<String>,
    pub shard: Option<String>,
    pub from: Option<String>,
    pub to: Option<String>,
    pub slot: Option<usize>,
    #[serde(default)]
    pub ranges: SlotSet,
}

#[derive(Clone, Debug, Deserialize)]
pub struct PlanShard {
    pub id: String,
    /// The number of its slots before the plan.
    pub before: usize,
    #[serde(default)]
    pub nodes: Vec<String>,
    #[serde(default)]
    pub addresses: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Limits {
    pub slots_per_move: usize,
    pub slots_per_second: Option<usize>,
    #[serde(default)]
    pub windows: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Freshness {
    pub fresh: bool,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct PlanItem {
    pub id: String,
    #[serde(flatten)]
    pub state: State,
    #[serde(default)]
    pub starts_on_approval: bool,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Outcome {
    #[serde(flatten)]
    pub state: State,
    pub needs_person: bool,
    /// The newest plan of the request.
    pub plan: PlanItem,
    pub failures: Vec<Failure>,
    pub waiting_for: Option<Wait>,
}

impl Outcome {
    pub fn is_final(&self) -> bool {
        !matches!(self.state.name.as_str(), "proposed" | "approved" | "running" | "stopped")
    }

    /// Returns whether the request goes on without a person.
    pub fn is_in_progress(&self) -> bool {
        !self.is_final() && !self.needs_person
    }

    /// Returns whether the request needs a person for more than a review or a start.
    pub fn is_stuck(&self) -> bool {
        self.needs_person && !matches!(self.wait_code(), "review" | "start")
    }

    /// Returns the code of what the request waits for, or `nothing`.
    pub fn wait_code(&self) -> &str {
        self.waiting_for.as_ref().map_or("nothing", |wait| &wait.code)
    }
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Failure {
    pub code: String,
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Wait {
    pub code: String,
    pub message: String,
    pub plan: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Rollout {
    #[serde(flatten)]
    pub state: State,
    pub direction: String,
    pub ended_at: Option<String>,
    pub progress: Progress,
    pub cause: Option<Cause>,
    pub required_ack: Option<String>,
    pub overlap_ends_at: Option<String>,
    #[serde(default)]
    pub data_loss: Vec<DataLoss>,
    #[serde(default)]
    pub warnings: Vec<Failure>,
    /// The actions that are in flight or have failed.
    #[serde(default)]
    pub actions: Vec<RolloutAction>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct RolloutAction {
    pub id: String,
    pub fence: Option<String>,
    #[serde(flatten)]
    pub action: Action,
}

impl Rollout {
    /// An action is in flight during each attempt to undo it, and counts as done between the attempts.
    pub fn count_actions_in_effect(&self) -> usize {
        let reverting = if self.direction == "rollback" { self.progress.actions_in_flight } else { 0 };
        self.progress.actions_done + reverting
    }

    pub fn is_paused(&self) -> bool {
        self.state.is("paused") || self.state.is("pausing")
    }

    /// Returns whether every action has run, and no keys were lost.
    pub fn has_succeeded(&self) -> bool {
        self.ended_at.is_some() && self.direction == "forward" && self.data_loss.is_empty()
    }
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Cause {
    pub code: String,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Progress {
    pub actions_in_flight: usize,
    pub actions_done: usize,
    pub actions_failed: usize,
    pub slots_done: usize,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct DataLoss {
    pub slots: SlotSet,
}
