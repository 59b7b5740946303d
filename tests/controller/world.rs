//! Everything that the parts of a run share: the controller, the servers, the clock, and what is due when.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};

use crate::api::{CLUSTER, Node, Outcome, Plan};
use crate::clock::Clock;
use crate::member::{Member, Notification};
use crate::model::{SERVER_COUNT, ServerNumber, Servers, make_address};
use crate::people::Task;
use crate::records::Records;
use crate::rules::Violation;
use crate::timeline::{DriverName, Person, Setup, format_time};

/// Above the default, because further moves of the same kind cost time and show nothing new.
const SLOTS_PER_MOVE: usize = 256;

pub struct World {
    pub setup: Setup,
    pub member: Member,
    pub servers: Servers,
    pub clock: Clock,
    /// What the API showed after the last log entry.
    pub records: RefCell<Records>,
    pub journal: RefCell<Journal>,
    /// The tasks that are due, by their time in seconds and the order in which they were added.
    agenda: RefCell<BTreeMap<(u64, usize), Task>>,
}

/// What the people have done and been told.
#[derive(Default)]
pub struct Journal {
    /// The plans that a reviewer has found stale.
    pub stale_reviews: BTreeSet<String>,
    pub requests: Vec<SentRequest>,
    /// The plans as the reviewer saw them.
    pub approvals: Vec<Plan>,
    pub notifications: Vec<Notification>,
    /// The servers that a person has removed with another tool, until the rules have noted that.
    pub removed_servers: Vec<ServerNumber>,
    /// Whether a person has rejected, withdrawn or stopped a plan of the leader since the cluster last had no problem.
    pub has_declined: bool,
    /// The remedies that the operator on call has followed since the cluster last had no problem.
    pub remedies: usize,
    /// Whether the controller has accepted the last of those remedies.
    pub was_remedy_accepted: Option<bool>,
    /// The plans whose rollout a person has throttled.
    pub throttled: BTreeSet<String>,
    pub has_faults: bool,
    /// When a fault has last happened, or a person has last steered a plan.
    pub disturbed_s: u64,
    /// Counts the events, and the starts of servers.
    pub events: usize,
    pub reviewer_returns_s: u64,
    pub violations: Vec<Violation>,
    /// The kinds of request, state and wait that have occurred.
    pub coverage: BTreeSet<String>,
    pub log: Vec<String>,
    tasks: usize,
}

pub struct SentRequest {
    pub name: String,
    pub by: Person,
    pub body: Value,
    pub answer: Answer,
    /// The nodes at that time.
    pub nodes: Vec<Node>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Plan(String),
    /// The controller says that the request holds, and needs no plan.
    Holds,
    /// The controller has no plan, and names failures.
    FallsShort,
    /// Has the code of the error.
    Refused(String),
}

impl World {
    /// Starts the controller, and creates the cluster of `setup`.
    pub async fn new(setup: Setup) -> Self {
        let clock = Clock::start();
        let servers = Servers::new();
        let member = Member::start(Arc::new(servers.clone()), Arc::new(servers.clone())).await;
        create_cluster(&member, &servers, &setup).await;
        let mut records = Records::new(&member.api).await.expect("the group has a leader");
        records.update(&member.api, true, &mut Vec::new()).await;
        let records = RefCell::new(records);
        Self { setup, member, servers, clock, records, journal: RefCell::default(), agenda: RefCell::default() }
    }

    pub fn records(&self) -> Ref<'_, Records> {
        self.records.borrow()
    }

    /// Returns the addresses of the running servers that no node and no unfinished plan has.
    pub fn list_spares(&self) -> Vec<String> {
        let model = self.servers.read();
        let records = self.records();
        let spares = (1..=SERVER_COUNT).filter(|number| model.is_unused(*number) && !records.is_in_use(*number));
        spares.map(|number| model.server(number).address.to_string()).collect()
    }

    pub fn schedule(&self, delay_s: u64, task: Task) {
        let mut journal = self.journal.borrow_mut();
        journal.tasks += 1;
        self.agenda.borrow_mut().insert((self.clock.now_s() + delay_s, journal.tasks), task);
    }

    /// Removes the tasks that match from the agenda, and returns them.
    pub fn cancel(&self, is_match: impl Fn(&Task) -> bool) -> Vec<Task> {
        let mut agenda = self.agenda.borrow_mut();
        let (matching, others) = std::mem::take(&mut *agenda).into_iter().partition(|(_, task)| is_match(task));
        *agenda = others;
        BTreeMap::into_values(matching).collect()
    }

    pub fn take_due_task(&self) -> Option<Task> {
        let mut agenda = self.agenda.borrow_mut();
        let first = agenda.first_entry().filter(|entry| entry.key().0 <= self.clock.now_s())?;
        Some(first.remove())
    }

    pub fn find_next_task_s(&self) -> Option<u64> {
        self.agenda.borrow().first_key_value().map(|((at_s, _), _)| *at_s)
    }

    pub fn log(&self, line: &str) {
        self.journal.borrow_mut().log.push(format!("{} {line}", format_time(self.clock.now_s())));
    }

    pub fn cover(&self, what: &str, which: &str) {
        self.journal.borrow_mut().coverage.insert(format!("{what} {which}"));
    }

    /// Records a violation of a rule, unless the run has one with this `name` already.
    pub fn report(&self, rule: u8, name: &str, detail: &str) {
        if self.journal.borrow().violations.iter().all(|violation| violation.name != name) {
            self.log(&format!("VIOLATION of rule {rule}, {name}: {detail}"));
            let violation =
                Violation { rule, name: name.to_owned(), detail: detail.to_owned(), at_s: self.clock.now_s() };
            self.journal.borrow_mut().violations.push(violation);
        }
    }
}

async fn create_cluster(member: &Member, servers: &Servers, setup: &Setup) {
    let send =
        async |method, path: &str, body| member.api.send(Person::Admin, method, path, &body).await.require_success();
    let mut policy = json!({"approvals": 0});
    if setup.driver == DriverName::None {
        policy["health"] = json!({"probe": "http"});
    } else {
        policy["limits"] = json!({"slots_per_move": SLOTS_PER_MOVE});
    }
    send("POST", "/v1/clusters", json!({"name": "main", "driver": setup.driver, "policy": policy})).await;
    if setup.driver == DriverName::Redis {
        servers.change(|model| model.form_cluster(setup.shards, setup.replicas));
        send("POST", &format!("{CLUSTER}/adopt"), json!({"seed": make_address(0, 1)})).await;
    } else {
        let mut nodes = Vec::new();
        for index in 0..setup.shards * (1 + setup.replicas) {
            let mut node = json!({"address": make_address(0, index + 1)});
            if index >= setup.shards {
                node["replica_of"] = json!(make_address(0, index % setup.shards + 1));
            }
            nodes.push(node);
        }
        let created = send("POST", &format!("{CLUSTER}/plans"), json!({"add": nodes, "start": true})).await;
        let path = format!("/plans/{}/outcome?wait=55s", created["plan"]["id"].as_str().unwrap());
        let outcome: Outcome = member.api.get(&path).await.expect("the group has a leader");
        assert_eq!(outcome.state.name, "done", "the first nodes were not added: {outcome:?}");
    }
    let Setup { approvals, healing, auto_approve_max_slots, .. } = setup;
    let policy = json!({"approvals": approvals, "healing": healing, "auto_approve_max_slots": auto_approve_max_slots});
    send("PATCH", CLUSTER, json!({"policy": policy})).await;
}

impl Journal {
    /// Returns whether the webhook has had a message of this type about `plan`.
    pub fn has_announced(&self, kind: &str, plan: &str) -> bool {
        self.notifications.iter().any(|notification| notification.kind == kind && notification.field("plan") == plan)
    }

    /// Returns whether a reviewer has been sent the plan, or an equal one whose page leads to it.
    pub fn has_asked_for_review(&self, records: &Records, plan: &Plan) -> bool {
        let equal = plan.supersedes.as_ref().and_then(|id| records.plans.get(id)).map(|old| &old.plan);
        let equal = equal.filter(|old| old.actions == plan.actions && old.required_acks == plan.required_acks);
        self.has_announced("plan.awaiting_review", &plan.id)
            || equal.is_some_and(|old| self.has_asked_for_review(records, old))
    }

    pub fn find_newest_list(&self) -> Option<&SentRequest> {
        self.requests.iter().rev().find(|request| request.by == Person::Autoscaler)
    }
}
