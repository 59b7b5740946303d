//! Carries out the events of a timeline, and what the people do in reaction to the controller.
//!
//! - The reviewer approves each plan that a notification announces, and remembers what it showed.
//! - The operator on call acts only on notifications. They follow the remedies of the problems. They resume a blocked
//!   request twice, and then end it.
//! - When the faults have ended, the other operators finish what they have left open.

use std::time::Duration;

use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::api::{CLUSTER, Call, Message, Node, Outcome, Plan, Reply, Rollout};
use crate::forgery::Forgery;
use crate::member::Notification;
use crate::model::{CopySpeed, Power, Return, SERVER_COUNT, ServerNumber};
use crate::movers::Lease;
use crate::retries::Loss;
use crate::rules::{Breach, Exemption};
use crate::timeline::{Departure, Event, Person, Query, Verb, name_of};
use crate::world::{Answer, SentRequest, World};

/// How long the operator on call takes to react. Each further attempt takes twice as long.
const ON_CALL_DELAY_S: u64 = 600;
const STALE_REVIEW_DELAY_S: u64 = 60;
const ON_CALL_ATTEMPTS: u32 = 4;
const RESUME_ATTEMPTS: u32 = 2;
const RESTART_S: u64 = 20;
/// The caller of a maintenance waits 2, 4, 8 and so on seconds between calls, up to this power of two.
const MAINTENANCE_DELAY_EXPONENT_MAX: u32 = 14;
/// A pause of the controller does not happen if its query has not begun within this time.
const QUERY_WAIT_MAX: Duration = Duration::from_secs(120);
pub const THROTTLED_SLOTS_PER_SECOND: usize = 40;

#[derive(Clone, Debug)]
pub enum Task {
    Event(Event),
    StartServer {
        server: ServerNumber,
        returns: Return,
    },
    Review {
        plan: String,
    },
    Maintain {
        server: ServerNumber,
        leaves: Departure,
        is_granted: bool,
        calls: u32,
    },
    TreatProblems {
        attempt: u32,
    },
    Unblock {
        plan: String,
        attempt: u32,
    },
    Retry {
        message: Message,
        first: Reply,
    },
    Move {
        mover: Person,
    },
    ReviveMover {
        lease: Lease,
    },
    Forge(&'static [Forgery]),
    EndFaults,
    TidyUp,
    /// The autoscaler sends its newest list again.
    RepeatList,
}

impl World {
    pub async fn perform(&self, task: Task) {
        match task {
            Task::Event(event) => self.apply(event).await,
            Task::StartServer { server, returns } => self.start_server(server, returns),
            Task::Review { plan } => self.review(plan).await,
            Task::Maintain { server, leaves, is_granted: false, calls } => {
                self.begin_maintenance(server, leaves, calls).await;
            }
            Task::Maintain { server, leaves, is_granted: true, calls } => {
                self.end_maintenance(server, leaves, calls).await;
            }
            Task::TreatProblems { attempt } => self.treat_problems(attempt).await,
            Task::Unblock { plan, attempt } => self.unblock(plan, attempt).await,
            Task::Retry { message, first } => self.retry(message, first).await,
            Task::Move { mover } => self.work(mover).await,
            Task::ReviveMover { lease } => self.revive_mover(lease).await,
            Task::Forge(forgeries) => self.forge(forgeries).await,
            Task::EndFaults => self.end_faults(),
            Task::TidyUp => self.tidy_up().await,
            Task::RepeatList => self.repeat_list().await,
        }
    }

    pub fn receive(&self, notification: Notification) {
        let lines: Vec<&str> = notification.text.lines().filter(|line| !line.starts_with("http")).collect();
        self.log(&format!("webhook {} {}: {}", notification.kind, notification.field("plan"), lines.join(" | ")));
        self.cover("notification", &notification.kind);
        let plan = notification.field("plan").to_owned();
        match notification.kind.as_str() {
            "plan.awaiting_review" => self.schedule(self.setup.review_s, Task::Review { plan }),
            "request.blocked" => {
                let is_known = |task: &Task| matches!(task, Task::Unblock { plan: other, .. } if *other == plan);
                let task = self.cancel(is_known).pop();
                self.schedule(ON_CALL_DELAY_S, task.unwrap_or(Task::Unblock { plan, attempt: 0 }));
            }
            "problem.began" | "problem.worsened" | "problem.needs_person" => self.page_on_call(),
            "problem.ended" if self.records().cluster.problems.is_empty() => {
                self.journal.borrow_mut().remedies = 0;
                self.journal.borrow_mut().was_remedy_accepted = None;
            }
            _ => {}
        }
        self.journal.borrow_mut().notifications.push(notification);
    }

    async fn apply(&self, event: Event) {
        self.log(&event.to_string());
        self.cover("event", &name_of(&event));
        self.journal.borrow_mut().events += 1;
        self.journal.borrow_mut().has_faults |= event.is_fault();
        if event.is_fault() || matches!(event, Event::Steer { .. } | Event::Policy { .. }) {
            self.journal.borrow_mut().disturbed_s = self.clock.now_s();
        }
        match event {
            Event::Request { by, name, body } => drop(self.propose(by, name, body).await),
            Event::Steer { verb: Verb::Repeat, request } => self.repeat(&request).await,
            Event::Steer { verb, request } => {
                if let Some((by, plan)) = self.find_request(&request) {
                    self.steer(by, verb, &plan).await;
                }
            }
            Event::Maintenance { server, leaves } => self.begin_maintenance(server, leaves, 0).await,
            Event::Policy { patch } => drop(self.call(Person::Admin, "PATCH", "", json!({"policy": patch})).await),
            Event::ReviewerLeaves { for_s } => {
                self.journal.borrow_mut().reviewer_returns_s = self.clock.now_s() + for_s;
            }
            Event::Stop { server, power, for_s, returns } => self.stop_server(server, power, for_s, returns),
            Event::Terminate { server, for_s } => {
                if self.servers.read().is_running(server) {
                    self.servers.change(|model| model.workers.begin_stop(server));
                    sleep(Duration::from_secs(10)).await;
                    self.stop_server(server, Power::Refusing, for_s, Return::Empty);
                }
            }
            Event::Copies { speed } => self.servers.change(|model| model.set_copy_speed(speed)),
            Event::Fill { server } => self.servers.change(|model| model.fill(server)),
            Event::DropUser { server } => self.servers.change(|model| model.set_application_user(server, false)),
            Event::OpenSlot { server, to } => self.servers.change(|model| model.open_slot(server, to)),
            Event::MoveSlot { server, to } => self.servers.change(|model| model.move_slot(server, to)),
            Event::RemoveReplica { server } => {
                if self.servers.change(|model| model.remove_replica(server)) {
                    self.journal.borrow_mut().removed_servers.push(server);
                }
            }
            Event::Election => self.member.elect(),
            Event::LoseReply { after_ms, retry_s } => {
                self.member.lose_next_receipt();
                self.journal.borrow_mut().loss = Some(Loss { after_ms, retry_s });
            }
            Event::StepClock { by_s } => {
                self.journal.borrow_mut().clock_stepped_s = Some(self.clock.now_s());
                self.member.step_clock(by_s);
            }
            Event::Suspend { during, for_s } => self.suspend(during, for_s).await,
            Event::Mover { fault, for_s } => self.movers.borrow_mut().plant(fault, for_s, self.clock.now_s()),
            Event::Wait => {}
        }
    }

    async fn suspend(&self, during: Query, for_s: u64) {
        let query = async {
            loop {
                self.servers.wait_for_query().await;
                // The rules read the API in this time, and the query is still in flight afterwards.
                sleep(Duration::from_millis(1)).await;
                if during == Query::Any || self.records().list_unfinished().any(|own| own.plan.state.is("verifying")) {
                    return;
                }
            }
        };
        if timeout(QUERY_WAIT_MAX, query).await.is_ok() {
            self.log(&format!("the controller is paused for {for_s} s"));
            self.journal.borrow_mut().events += 1;
            self.servers.read().pauses += 1;
            self.clock.skip_to(Instant::now() + Duration::from_secs(for_s)).await;
        }
    }

    fn stop_server(&self, server: ServerNumber, power: Power, for_s: u64, returns: Return) {
        if self.servers.read().is_running(server) {
            self.servers.change(|model| model.stop(server, power));
            self.schedule(for_s, Task::StartServer { server, returns });
        }
    }

    fn start_server(&self, server: ServerNumber, mut returns: Return) {
        // To give up a Redis node is to promise that it will not return.
        let is_given_up = self.records().nodes.iter().any(|node| node.server() == Some(server) && node.state == "lost");
        if is_given_up {
            returns = Return::Empty;
        }
        self.journal.borrow_mut().events += 1;
        self.log(&format!("server {server} starts {}", name_of(returns)));
        self.servers.change(|model| model.start(server, returns));
    }

    /// Sends a request to a path below the cluster.
    async fn call(&self, by: Person, method: &str, path: &str, body: Value) -> Reply {
        self.journal.borrow_mut().calls += 1;
        self.journal.borrow_mut().open_calls += 1;
        let reply = self.deliver(Message::new(by, method, &format!("{CLUSTER}{path}"), body)).await;
        self.journal.borrow_mut().calls += 1;
        self.journal.borrow_mut().open_calls -= 1;
        let result = reply.body["plan"]["id"].as_str().or(reply.body["detail"].as_str()).unwrap_or_default();
        let status = reply.status.as_u16();
        self.log(&format!("  {}: {method} {path} -> {status} {} {result}", name_of(by), reply.code()));
        if matches!(reply.code(), "internal" | "plan-defect" | "malformed") {
            self.report(Breach::RequestFails, reply.code(), result);
        }
        reply
    }

    /// Returns the author and the newest plan of the request with this name.
    fn find_request(&self, name: &str) -> Option<(Person, String)> {
        let records = self.records();
        if name == "leader" {
            let record = records.list_unfinished().filter(|record| record.plan.is_by_leader()).last()?;
            return Some((Person::OnCall, record.plan.id.clone()));
        }
        let journal = self.journal.borrow();
        let request = journal.requests.iter().find(|request| request.name == name)?;
        let Answer::Plan(first) = &request.answer else { return None };
        Some((request.by, records.find_newest(first)?.plan.id.clone()))
    }

    async fn propose(&self, by: Person, name: String, body: Value) -> Option<Answer> {
        let mut sent = body.clone();
        for field in ["replaces", "revert"] {
            if let Some(other) = body[field].as_str() {
                sent[field] = json!(self.find_request(other)?.1);
            }
        }
        let nodes = self.records().nodes.clone();
        self.journal.borrow_mut().unanswered += 1;
        let reply = self.call(by, "POST", "/plans", sent).await;
        self.journal.borrow_mut().unanswered -= 1;
        let has_failures = reply.body["failures"].as_array().is_some_and(|shortfalls| !shortfalls.is_empty());
        let answer = match reply.body["plan"]["id"].as_str() {
            Some(plan) => Answer::Plan(plan.to_owned()),
            None if !reply.is_success() => Answer::Refused(reply.code().to_owned()),
            None if has_failures => Answer::FallsShort,
            None => Answer::Holds,
        };
        if reply.is_success() {
            for field in body.as_object().expect("a body is an object").keys() {
                self.cover("request", field);
            }
            for limit in body["limits"].as_object().into_iter().flat_map(Map::keys) {
                self.cover("limit", limit);
            }
        }
        self.journal.borrow_mut().requests.push(SentRequest { name, by, body, answer: answer.clone(), nodes });
        Some(answer)
    }

    /// Sends a request again with its lists reversed, and checks rule 5.
    async fn repeat(&self, name: &str) {
        let Some((by, plan)) = self.find_request(name) else { return };
        let journal = || self.journal.borrow();
        let body = journal().requests.iter().find(|request| request.name == name).map(|request| request.body.clone());
        let Some(mut body) = body.filter(|body| body.get("replaces").is_none()) else { return };
        for list in ["/add", "/drain", "/desired/nodes"] {
            if let Some(Value::Array(entries)) = body.pointer_mut(list) {
                entries.reverse();
            }
        }
        let nodes_before = self.records().nodes.clone();
        // A request means something else once another node has taken an address that it names.
        let nodes_at_first =
            journal().requests.iter().find(|request| request.name == name).map(|sent| sent.nodes.clone());
        let text = body.to_string();
        let mut named = nodes_at_first.iter().flatten().filter(|node| text.contains(&node.address));
        let mut newcomers =
            nodes_before.iter().filter(|new| nodes_at_first.iter().flatten().all(|old| old.id != new.id));
        let drained = body["drain"].to_string();
        let has_new_meaning = named
            .any(|old| nodes_before.iter().any(|new| new.address == old.address && new.id != old.id))
            || newcomers.any(|new| drained.contains(&new.address));
        let running: Vec<String> = self
            .records()
            .list_unfinished()
            .filter(|record| record.rollout.is_some())
            .map(|record| record.plan.id.clone())
            .collect();
        let Some(Answer::Plan(repeated)) = self.propose(by, format!("{name}-again"), body).await else { return };
        self.cover("verb", "repeat");
        let Some(first) = self.member.api.get::<Outcome>(&format!("/plans/{plan}/outcome")).await else { return };
        let Some(second) = self.member.api.get::<Outcome>(&format!("/plans/{repeated}/outcome")).await else { return };
        let is_done_by_other = !running.contains(&first.plan.id) && running.contains(&second.plan.id);
        if !first.is_final()
            && first.plan.id != second.plan.id
            && !self
                .exempts(Exemption::RepetitionMeansOtherNodes, has_new_meaning || nodes_before != self.records().nodes)
            && !self.exempts(Exemption::RepetitionJoinsOtherRollout, is_done_by_other)
        {
            let detail = format!("{plan} is unfinished, and the same request has got {repeated}");
            self.report(Breach::RepeatedRequestIsAnother, "", &detail);
        }
    }

    async fn steer(&self, by: Person, verb: Verb, plan: &str) {
        let mut body = json!({});
        let (by, path) = match verb {
            Verb::Start => (by, "rollout?on_approval=true"),
            Verb::Refresh | Verb::Repeat => (by, "refresh"),
            Verb::Withdraw => (by, "withdrawal"),
            Verb::Reject => (Person::Reviewer, "rejection"),
            Verb::Pause => (by, "rollout/pause"),
            Verb::Resume => {
                let ack = self.records().plans[plan].rollout.as_ref().and_then(|rollout| rollout.required_ack.clone());
                self.journal.borrow_mut().acknowledged.extend(ack.clone().map(|ack| (plan.to_owned(), ack)));
                body["acks"] = json!(Vec::from_iter(ack));
                (by, "rollout/resume")
            }
            Verb::Throttle => {
                body["slots_per_second"] = json!(THROTTLED_SLOTS_PER_SECOND);
                (by, "rollout/throttle")
            }
            Verb::Abort => (by, "rollout/abort"),
            Verb::Rollback => (by, "rollout/rollback"),
        };
        if self.call(by, "POST", &format!("/plans/{plan}/{path}"), body).await.is_success() {
            self.cover("verb", &name_of(verb));
            if verb == Verb::Throttle {
                self.journal.borrow_mut().throttled.insert(plan.to_owned());
            }
            let declines = matches!(verb, Verb::Withdraw | Verb::Reject | Verb::Pause | Verb::Abort | Verb::Rollback);
            self.journal.borrow_mut().has_declined |= declines && self.records().plans[plan].plan.is_by_leader();
        }
    }

    async fn review(&self, id: String) {
        let absence_s = self.journal.borrow().reviewer_returns_s.saturating_sub(self.clock.now_s());
        if absence_s > 0 {
            return self.schedule(absence_s, Task::Review { plan: id });
        }
        let Some(plan) = self.member.api.get::<Plan>(&format!("/plans/{id}")).await else {
            return self.schedule(1, Task::Review { plan: id });
        };
        if !plan.state.is("proposed") {
            // The page of a superseded plan leads to its successor.
            let records = self.records();
            let next = records.plans.values().find(|next| next.plan.supersedes.as_ref() == Some(&id));
            let next = next.map(|next| next.plan.id.clone());
            drop(records);
            if let Some(plan) = next.filter(|next| !self.journal.borrow().has_announced("plan.awaiting_review", next)) {
                self.schedule(1, Task::Review { plan });
            }
            return;
        }
        let body = json!({"digest": plan.digest, "acks": plan.required_acks});
        // The plan can start before the reply arrives, so the approval is noted first.
        self.journal.borrow_mut().approvals.push(plan);
        let reply = self.call(Person::Reviewer, "POST", &format!("/plans/{id}/approvals"), body).await;
        if !reply.is_success() {
            self.journal.borrow_mut().approvals.retain(|plan| plan.id != id);
        }
        if reply.status.is_server_error() || reply.code() == "plan-state" {
            self.schedule(1, Task::Review { plan: id });
        } else if reply.code() == "plan-stale" {
            self.review_successor(id);
        }
        // The callers of maintenances poll, so they notice an approval at once.
        for task in self.cancel(|task| matches!(task, Task::Maintain { calls: 1.., .. })) {
            if let Task::Maintain { server, leaves, is_granted, .. } = task {
                self.schedule(1, Task::Maintain { server, leaves, is_granted, calls: 0 });
            }
        }
    }

    /// A reviewer who finds a plan stale looks at it once more, by when the leader has usually replaced it.
    fn review_successor(&self, plan: String) {
        if self.journal.borrow_mut().stale_reviews.insert(plan.clone()) {
            self.schedule(STALE_REVIEW_DELAY_S, Task::Review { plan });
        }
    }

    async fn begin_maintenance(&self, server: ServerNumber, leaves: Departure, calls: u32) {
        let body = json!({"target": {"node": self.servers.read().server(server).address}});
        let reply = self.call(Person::Bob, "POST", "/maintenance/begin", body).await;
        if leaves == Departure::AfterFirstCall {
            return;
        }
        if reply.is_success() {
            self.stop_server(server, Power::Refusing, RESTART_S, Return::WithFiles);
            if leaves == Departure::Never {
                self.schedule(RESTART_S + 1, Task::Maintain { server, leaves, is_granted: true, calls: 0 });
            }
        } else if reply.code() == "maintenance-pending" {
            self.call_again(server, leaves, false, calls);
        }
    }

    async fn end_maintenance(&self, server: ServerNumber, leaves: Departure, calls: u32) {
        let body = json!({"target": {"node": self.servers.read().server(server).address}, "restore": true});
        let reply = self.call(Person::Bob, "POST", "/maintenance/end", body).await;
        if reply.code() == "maintenance-pending" || reply.status.is_server_error() {
            self.call_again(server, leaves, true, calls);
        }
    }

    fn call_again(&self, server: ServerNumber, leaves: Departure, is_granted: bool, calls: u32) {
        let calls = (calls + 1).min(MAINTENANCE_DELAY_EXPONENT_MAX);
        self.schedule(1 << calls, Task::Maintain { server, leaves, is_granted, calls });
    }

    fn page_on_call(&self) {
        self.cancel(|task| matches!(task, Task::TreatProblems { .. }));
        self.schedule(ON_CALL_DELAY_S, Task::TreatProblems { attempt: 0 });
    }

    async fn treat_problems(&self, attempt: u32) {
        if self.records().cluster.problems.is_empty() {
            return;
        }
        if attempt + 1 < ON_CALL_ATTEMPTS {
            self.schedule(ON_CALL_DELAY_S << attempt, Task::TreatProblems { attempt: attempt + 1 });
        }
        for Call { method, path, body } in self.choose_remedy().unwrap_or_default() {
            let mut text = body.to_string();
            for spare in self.list_spares().iter().rev() {
                text = text.replacen("HOST:PORT", spare, 1);
            }
            let mut body: Value = text.parse().expect("the body stays JSON");
            let path = path.strip_prefix(CLUSTER).expect("a remedy concerns its cluster");
            self.log(&format!("on call follows a remedy: {path} {body}"));
            if path == "/plans" || path.ends_with("/drain") {
                body["start"] = json!(true);
            }
            // A remedy can begin with the abort of the leader's own repair.
            self.journal.borrow_mut().has_declined |= path.ends_with("/abort");
            let is_accepted = if path == "/plans" {
                let answer = self.propose(Person::OnCall, "remedy".to_owned(), body).await;
                !matches!(answer, Some(Answer::Refused(_)))
            } else {
                self.call(Person::OnCall, &method, path, body).await.is_success()
            };
            self.journal.borrow_mut().was_remedy_accepted = Some(is_accepted);
        }
    }

    /// Returns the calls of a remedy, unless an urgent plan is on its way. Each time, it is the next one.
    fn choose_remedy(&self) -> Option<Vec<Call>> {
        let records = self.records();
        let mut active = records.list_unfinished().filter(|record| !record.outcome.is_stuck());
        if active.any(|record| record.plan.urgent && record.outcome.plan.starts_on_approval) {
            return None;
        }
        let mut choices = Vec::new();
        for problem in &records.cluster.problems {
            choices
                .extend(problem.remedy.iter().flat_map(|remedy| &remedy.choices).map(|choice| choice.requests.clone()));
        }
        // The hint for an unreachable node asks for what only a person knows: its new address.
        let model = self.servers.read();
        let absent = records.nodes.iter().filter(|node| !model.answers(&node.address)).filter_map(Node::server);
        let moved: Vec<_> =
            absent.filter(|server| model.is_running(*server)).map(|server| &model.server(server).address).collect();
        if !moved.is_empty() {
            let body = json!({"repair": true, "add": moved});
            choices.push(vec![Call { method: "POST".to_owned(), path: format!("{CLUSTER}/plans"), body }]);
        }
        // So does the refusal of a plan for a lost node that runs.
        let is_running = |node: &&Node| {
            node.server().is_some_and(|server| model.is_running(server) && model.server(server).id.as_str() == node.id)
        };
        if let Some(node) = records.nodes.iter().filter(|node| node.state == "lost").find(is_running) {
            let body = json!({"undrain": [node.id]});
            choices.push(vec![Call { method: "POST".to_owned(), path: format!("{CLUSTER}/plans"), body }]);
        }
        let mut journal = self.journal.borrow_mut();
        let index = journal.remedies.checked_rem(choices.len())?;
        journal.remedies += 1;
        Some(choices.swap_remove(index))
    }

    async fn unblock(&self, plan: String, attempt: u32) {
        let (plan, has_rollout) = {
            let records = self.records();
            let Some(record) = records.find_newest(&plan) else { return };
            let is_paused = record.rollout.as_ref().is_some_and(Rollout::is_paused);
            if !record.outcome.is_stuck() || is_paused {
                return;
            }
            (record.plan.id.clone(), record.rollout.is_some())
        };
        if attempt + 1 < ON_CALL_ATTEMPTS {
            self.schedule(ON_CALL_DELAY_S << attempt, Task::Unblock { plan: plan.clone(), attempt: attempt + 1 });
        }
        let verb = match (has_rollout, attempt < RESUME_ATTEMPTS) {
            (true, true) => Verb::Resume,
            (true, false) => Verb::Abort,
            (false, true) => Verb::Start,
            (false, false) => Verb::Reject,
        };
        self.steer(Person::OnCall, verb, &plan).await;
    }

    fn end_faults(&self) {
        self.log("the faults end");
        self.journal.borrow_mut().reviewer_returns_s = 0;
        self.journal.borrow_mut().loss = None;
        self.movers.borrow_mut().end_faults();
        let is_pending =
            |task: &Task| matches!(task, Task::StartServer { .. } | Task::Review { .. } | Task::ReviveMover { .. });
        for task in self.cancel(is_pending) {
            self.schedule(0, task);
        }
        self.servers.change(|model| {
            model.set_copy_speed(CopySpeed::Quick);
            model.reset_key_sizes();
            for server in 1..=SERVER_COUNT {
                model.set_application_user(server, true);
            }
        });
    }

    /// Finishes what people know that they have left open. The operator on call looks again at what was announced.
    async fn tidy_up(&self) {
        self.cancel(|task| matches!(task, Task::Maintain { .. }));
        let maintenances = self.records().cluster.maintenance.clone();
        for maintenance in maintenances {
            self.call(Person::Bob, "POST", "/maintenance/end", json!({"target": maintenance.target, "force": true}))
                .await;
        }
        let mut verbs = Vec::new();
        for record in self.records().list_unfinished() {
            let plan = record.plan.id.clone();
            let is_announced = self.journal.borrow().has_announced("request.blocked", &plan);
            match &record.rollout {
                Some(rollout) if rollout.is_paused() => verbs.push((Verb::Resume, plan)),
                None if !record.outcome.plan.starts_on_approval => verbs.push((Verb::Reject, plan)),
                _ if is_announced => {
                    let task = self.cancel(|task| matches!(task, Task::Unblock { plan: other, .. } if *other == plan));
                    self.schedule(1, task.into_iter().next().unwrap_or(Task::Unblock { plan, attempt: 0 }));
                }
                _ => {}
            }
        }
        for (verb, plan) in verbs {
            self.steer(Person::Ann, verb, &plan).await;
        }
        self.page_on_call();
    }

    async fn repeat_list(&self) {
        let newest = self.journal.borrow().find_newest_list().map(|request| request.body.clone());
        if let Some(body) = newest {
            self.log(&format!("the autoscaler repeats {body}"));
            self.propose(Person::Autoscaler, "last-list".to_owned(), body).await;
        }
    }
}
