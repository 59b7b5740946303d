//! Everything that the parts of a run share: the controller, the servers, the clock, and what is due when.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};
use slotkeeper_core::domain::SLOT_COUNT;

use crate::api::{CLUSTER, Node, Outcome, Plan};
use crate::clock::{Clock, HOUR_S, HOURS_PER_WEEK, is_window_open};
use crate::member::{Member, Notification};
use crate::model::{SERVER_COUNT, ServerNumber, Servers, make_address};
use crate::movers::{LEASE_TIMEOUT_S, Movers};
use crate::people::Task;
use crate::records::{PlanRecord, Records};
use crate::retries::Loss;
use crate::rules::{Breach, Exemption, Violation};
use crate::timeline::{DriverName, Person, Setup, format_time, name_of};

/// Above the default, because further moves of the same kind cost time and show nothing new.
const SLOTS_PER_MOVE: usize = 256;
/// What the wall clock shows at the start. It is a whole number of weeks, and leaves room for steps back.
const WALL_CLOCK_START_S: u64 = 1000 * HOURS_PER_WEEK * HOUR_S;
/// For how long after its return the controller may still act on the failure of a server.
const FAILURE_MEMORY_S: u64 = 60;

pub struct World {
    pub setup: Setup,
    pub member: Member,
    pub servers: Servers,
    pub clock: Clock,
    /// What the API showed after the last log entry.
    pub records: RefCell<Records>,
    pub journal: RefCell<Journal>,
    pub movers: RefCell<Movers>,
    /// The kinds of request, state and wait that have occurred, and the exemptions that the rules have needed.
    pub coverage: RefCell<BTreeSet<String>>,
    /// When each server was last down, in the controller's time awake.
    down_at_s: RefCell<BTreeMap<ServerNumber, u64>>,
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
    /// The plans whose rollout a person has resumed with an acknowledgement, and its text.
    pub acknowledged: BTreeSet<(String, String)>,
    /// Counts the writes that people have begun or ended.
    pub calls: usize,
    pub open_calls: usize,
    /// The requests that are not in `requests` yet, because they have no reply.
    pub unanswered: usize,
    pub loss: Option<Loss>,
    pub clock_stepped_s: Option<u64>,
    pub has_faults: bool,
    /// When a fault has last happened, or a person has last steered a plan.
    pub disturbed_s: u64,
    /// Counts the events, and the starts of servers.
    pub events: usize,
    pub reviewer_returns_s: u64,
    pub violations: Vec<Violation>,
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

/// The limits that a request names.
#[derive(Default, Deserialize)]
pub struct NamedLimits {
    pub slots_per_second: Option<usize>,
    #[serde(default)]
    pub windows: Vec<String>,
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

impl Answer {
    pub const fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused(_) | Self::FallsShort)
    }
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
        Self {
            setup,
            member,
            servers,
            clock,
            records,
            journal: RefCell::default(),
            movers: RefCell::default(),
            coverage: RefCell::default(),
            down_at_s: RefCell::default(),
            agenda: RefCell::default(),
        }
    }

    pub fn records(&self) -> Ref<'_, Records> {
        self.records.borrow()
    }

    /// Returns what the wall clocks of the members show. It is Monday at midnight at each multiple of a week.
    pub fn read_wall_clock_s(&self) -> u64 {
        (WALL_CLOCK_START_S + self.clock.now_s()).saturating_add_signed(self.member.read_clock_offset_s())
    }

    /// Returns the limits of the newest request that has got the plan of `record`, or an earlier plan that leads to it.
    pub fn find_named_limits(&self, record: &PlanRecord) -> NamedLimits {
        let journal = self.journal.borrow();
        let limits = journal.find_request(&self.records(), record).and_then(|request| request.body.get("limits"));
        limits.map_or_else(NamedLimits::default, |limits| NamedLimits::deserialize(limits).expect("they were accepted"))
    }

    /// Returns when a window next opens for which an unfinished plan can be waiting.
    pub fn find_next_window_s(&self) -> Option<u64> {
        let records = self.records();
        let mut lists: Vec<_> =
            records.list_unfinished().map(|record| self.find_named_limits(record).windows).collect();
        if lists.is_empty() {
            return None;
        }
        lists.push(records.cluster.policy.limits.windows.clone());
        lists.retain(|windows| !windows.is_empty());
        let wall_s = self.read_wall_clock_s();
        let mut hours = (1..=HOURS_PER_WEEK).map(|hours| (wall_s / HOUR_S + hours) * HOUR_S);
        let opens_s = hours.find(|at_s| {
            lists.iter().any(|windows| is_window_open(windows, *at_s) && !is_window_open(windows, at_s - HOUR_S))
        })?;
        Some(self.clock.now_s() + opens_s - wall_s)
    }

    pub fn note_stopped_servers(&self) {
        let model = self.servers.read();
        for server in
            (1..=SERVER_COUNT).filter(|server| !model.is_running(*server) || model.workers.is_stopping(*server))
        {
            self.down_at_s.borrow_mut().insert(server, self.clock.awake_s());
        }
    }

    /// Returns whether the server is down, or was so recently that the controller may still take it for down.
    pub fn was_down_lately(&self, server: ServerNumber) -> bool {
        self.down_at_s.borrow().get(&server).is_some_and(|at_s| self.clock.awake_s() <= at_s + FAILURE_MEMORY_S)
    }

    pub fn has_failed_lately(&self, node: &Node) -> bool {
        node.server().is_none_or(|server| self.was_down_lately(server))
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
        self.coverage.borrow_mut().insert(format!("{what} {which}"));
    }

    /// Returns `applies`, and counts the exemption if it does.
    pub fn exempts(&self, exemption: Exemption, applies: bool) -> bool {
        if applies {
            self.cover("exemption", &name_of(exemption));
        }
        applies
    }

    /// Records a violation, unless the run has one with the same name already. `situation` can be empty.
    pub fn report(&self, breach: Breach, situation: &str, detail: &str) {
        let name = if situation.is_empty() { name_of(breach) } else { format!("{}:{situation}", name_of(breach)) };
        if self.journal.borrow().violations.iter().all(|violation| violation.name != name) {
            let rule = breach.rule();
            self.log(&format!("VIOLATION of rule {rule}, {name}: {detail}"));
            let violation = Violation { rule, name, detail: detail.to_owned(), at_s: self.clock.now_s() };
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
    if setup.driver == DriverName::Manual {
        policy["lease_timeout"] = json!(format!("{LEASE_TIMEOUT_S}s"));
    }
    send("POST", "/v1/clusters", json!({"name": "main", "driver": setup.driver, "policy": policy})).await;
    if setup.driver == DriverName::Redis {
        servers.change(|model| model.form_cluster(setup.shards, setup.replicas));
        send("POST", &format!("{CLUSTER}/adopt"), json!({"seed": make_address(0, 1)})).await;
    } else if setup.driver == DriverName::Manual {
        send("POST", &format!("{CLUSTER}/adopt"), json!({"nodes_text": print_first_nodes(setup)})).await;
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

/// Describes the cluster of `setup` in the format of `CLUSTER NODES`, so that it needs no mover to come about.
fn print_first_nodes(setup: &Setup) -> String {
    let mut text = String::new();
    for index in 0..setup.shards * (1 + setup.replicas) {
        let shard = index % setup.shards;
        let role = if index == shard {
            let first = shard * SLOT_COUNT / setup.shards;
            let last = (shard + 1) * SLOT_COUNT / setup.shards - 1;
            format!("master - 0 0 1 connected {first}-{last}")
        } else {
            format!("slave {:f<40} 0 0 1 connected", format!("{:02}a", shard + 1))
        };
        _ = writeln!(text, "{:f<40} {}@1 {role}", format!("{:02}a", index + 1), make_address(0, index + 1));
    }
    text
}

impl Journal {
    /// Returns the newest request that has got the plan of `record`, or an earlier plan that leads to it.
    pub fn find_request(&self, records: &Records, record: &PlanRecord) -> Option<&SentRequest> {
        self.requests.iter().rfind(|request| {
            let Answer::Plan(plan) = &request.answer else { return false };
            records.plans.get(plan).is_some_and(|own| own.request == record.request && own.sequence <= record.sequence)
        })
    }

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
