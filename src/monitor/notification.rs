//! Words the webhook message for a *transition*, which is a state change of a plan, a problem or a primary.
//!
//! The leader's webhook sender calls `Notification::new` for each transition. A payload has a `type`, a `text` that a
//! chat service can show as it is, and `data` for programs.
//!
//! The messages follow a user's *request*, which can take several plans. They say that a plan awaits review, that its
//! rollout (its execution) is blocked or continues, and how the request has ended. Other messages announce a failover,
//! or the beginning and the end of a *problem*, which is a fault that has lasted for some time.

use serde_json::{Value, json};
use slotkeeper_core::domain::{
    Activity, Cause, FindingCode, HealingMode, PlanId, PlanState, Rollout, Shortfall, StopReason, plural,
};
use slotkeeper_core::wire::{CauseView, FailureView, StateView, Timestamp};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::html::stored_plan_title;

use crate::controller::{Cluster, LastingProblem, PlanRecord, ProblemSubject, StateChange, Transition, Treatment};

/// One webhook message.
pub(super) struct Notification {
    /// The value of the `webhook-id` header. Every member computes the same ID, so the receiver can detect duplicates.
    pub id: String,
    /// The JSON payload.
    pub body: String,
}

/// The parts of a payload that depend on its type.
struct Message {
    /// The payload's `type`, such as `request.blocked`.
    kind: &'static str,
    /// Lines for a chat.
    lines: Vec<String>,
    /// A JSON object.
    data: Value,
    /// The plan to link to, instead of the cluster.
    plan: Option<PlanId>,
}

impl Message {
    fn add_state(&mut self, state: PlanState) {
        let StateView { state, state_reason } = state.into();
        self.data["state"] = json!(state);
        self.data["state_reason"] = json!(state_reason);
    }
}

impl Notification {
    /// Builds the message for a transition, or returns `None` if people need not hear of it. `cluster` is the present
    /// state, which can lack the plan if the receiver was down for long.
    pub fn new(transition: &Transition, cluster: Option<&Cluster>, public_url: &str) -> Option<Self> {
        let Transition { seq, at, by, cluster: name, change } = transition;
        let mut message = match change {
            StateChange::Plan { plan, to, cause, shortfalls, ends_request: true, .. } => {
                PlanFacts::of(cluster, plan).announce_end(*to, cause.as_ref(), shortfalls)
            }
            StateChange::Plan { plan, from, to, cause, .. } => {
                PlanFacts::of(cluster, plan).announce_state(*from, *to, cause.as_ref())?
            }
            StateChange::StartRefused { plan, reason } => PlanFacts::of(cluster, plan).announce_refusal(reason),
            StateChange::EndBlocked { plan, cause } => PlanFacts::of(cluster, plan).announce_blockage(Some(cause)),
            StateChange::ProblemBegan(problem) => announce_problem(problem, cluster),
            StateChange::ProblemEnded(problem) => announce_recovery(problem),
            StateChange::Failover { shard, from, to } => Message {
                kind: "failover",
                lines: vec![format!("Failover: {to} has replaced {from} as the primary of its shard")],
                data: json!({"shard": shard, "from": from.to_string(), "to": to.to_string()}),
                plan: None,
            },
        };
        let page = message.plan.map(|plan| format!("/plans/{plan}")).unwrap_or_default();
        let url = format!("{}/ui/clusters/{name}{page}", public_url.trim_end_matches('/'));
        let text = message.lines.join("\n");
        message.data["cluster"] = json!(name);
        message.data["by"] = json!(by.to_string());
        message.data["url"] = json!(url);
        let body = json!({
            "type": message.kind,
            "timestamp": Timestamp::from(*at),
            "text": format!("[{name}] {}\n{url}", escape_markup(&text)),
            "data": message.data,
        });
        // A group that was restored from a backup reuses sequence numbers, so the id includes the time to stay unique.
        Some(Self { id: format!("msg_{}_{seq}", at.0), body: body.to_string() })
    }
}

/// A plan that a message is about.
struct PlanFacts<'a> {
    id: &'a PlanId,
    /// `None` if the plan or its cluster has been deleted since the transition.
    record: Option<&'a PlanRecord>,
    /// Replaces the node IDs in a rollout's error with addresses, which readers know better.
    addresses: Addresses,
}

impl<'a> PlanFacts<'a> {
    fn of(cluster: Option<&'a Cluster>, id: &'a PlanId) -> Self {
        let record = cluster.and_then(|cluster| cluster.plans.get(id)).map(AsRef::as_ref);
        let addresses = cluster.map(|cluster| Addresses::of_topology(&cluster.planned_topology()));
        Self { id, record, addresses: addresses.unwrap_or_default() }
    }

    /// Starts a message whose first line ends with `event`.
    fn start_message(&self, kind: &'static str, event: &str) -> Message {
        let id = self.id;
        let Some(record) = self.record else {
            let data = json!({"plan": id, "request": id});
            return Message { kind, lines: vec![format!("Plan {id} {event}")], data, plan: Some(id.clone()) };
        };
        let plan = &record.plan;
        let title = stored_plan_title(plan);
        let mut lines = vec![format!("\"{title}\" by {} {event}", plan.author.describe())];
        if !plan.intent.reason.is_empty() {
            lines.push(format!("Reason: {}", plan.intent.reason));
        }
        // A request is identified by the ID of its first plan.
        let data = json!({
            "plan": id,
            "request": record.earlier.first().unwrap_or(id),
            "title": title,
            "author": plan.author.to_string(),
            "reason": plan.intent.reason,
            "slots": plan.body.touched(),
        });
        Message { kind, lines, data, plan: Some(id.clone()) }
    }

    /// Words a change of state that does not end the request, or returns `None` if people need not hear of it.
    fn announce_state(&self, from: Option<PlanState>, to: PlanState, cause: Option<&Cause>) -> Option<Message> {
        let was_blocked = from.is_some_and(PlanState::is_blocked);
        let is_ending = self.record.and_then(|record| record.rollout.as_ref()).is_some_and(Rollout::is_ending);
        let mut message = match to {
            PlanState::Proposed => self.announce_review(),
            PlanState::Stopped(StopReason::Blocked) => self.announce_blockage(cause),
            PlanState::Running(Activity::Moving) if was_blocked => self.start_message("request.resumed", "continues"),
            PlanState::Stopped(StopReason::Interrupted) if was_blocked && !is_ending => {
                self.start_message("request.resumed", "continues after the urgent work")
            }
            _ => return None,
        };
        message.add_state(to);
        Some(message)
    }

    fn announce_review(&self) -> Message {
        let slots = self.record.map_or(0, |record| record.plan.body.touched());
        let size = if slots == 0 { String::new() } else { format!(" ({})", plural(slots, "slot")) };
        let mut message = self.start_message("plan.awaiting_review", &format!("awaits review{size}"));
        let acks = self.list_required_acks();
        if !acks.is_empty() {
            message.lines.push(format!("Risks to acknowledge: {}", acks.join(", ")));
        }
        message.data["required_acks"] = json!(acks);
        message
    }

    fn list_required_acks(&self) -> Vec<String> {
        let Some(record) = self.record else { return Vec::new() };
        record.plan.required_acks().map(|ack| ack.to_string()).collect()
    }

    fn announce_blockage(&self, cause: Option<&Cause>) -> Message {
        let mut message = self.start_message("request.blocked", "is blocked");
        self.add_cause(&mut message, cause);
        message
    }

    fn announce_refusal(&self, reason: &str) -> Message {
        let mut message = self.start_message("request.blocked", "could not start");
        message.lines.push(format!("Cause: {reason}"));
        message.data["cause"] = json!({"code": "cannot-start", "message": reason});
        message
    }

    fn announce_end(&self, state: PlanState, cause: Option<&Cause>, shortfalls: &[Shortfall]) -> Message {
        let mut message = self.start_message("request.finished", &describe_end(state));
        message.add_state(state);
        self.add_cause(&mut message, cause);
        message.data["failures"] = shortfalls.iter().map(|shortfall| json!(FailureView::from(shortfall))).collect();
        if let (None, Some(first)) = (cause, shortfalls.first()) {
            message.lines.push(format!("Cause: {}", first.message));
        } else if !state.is_complete() {
            message.lines.extend(self.describe_closure());
        }
        // A plan that gives up lost keys also ends as done. Name its risks, so that no operator thinks that the keys
        // are back.
        let acks = self.list_required_acks();
        if state.is_complete() && !acks.is_empty() {
            message.lines.push(format!("Accepted risks: {}", acks.join(", ")));
        }
        message
    }

    /// Says who has closed the plan, or why its rollout was stopped.
    fn describe_closure(&self) -> Option<String> {
        let record = self.record?;
        let Some(closure) = &record.ended else {
            return Some(format!("Stopped because: {}", record.rollout.as_ref()?.reason.as_ref()?));
        };
        let reason = closure.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        Some(format!("Closed by {}{reason}", closure.by.describe()))
    }

    fn add_cause(&self, message: &mut Message, cause: Option<&Cause>) {
        message.data["cause"] = json!(cause.map(CauseView::from));
        let Some(cause) = cause else { return };
        message.lines.push(format!("Cause: {}", self.addresses.replace_ids(&cause.to_string())));
        message.lines.extend(cause.remedy.as_ref().map(|remedy| format!("Hint: {remedy}")));
    }
}

/// Returns the end of the sentence that announces a final `state`.
fn describe_end(state: PlanState) -> String {
    match state {
        PlanState::Failed(_) => format!("has {state}"),
        PlanState::Done => format!("is {state}"),
        _ => format!("was {state}"),
    }
}

fn announce_problem(problem: &LastingProblem, cluster: Option<&Cluster>) -> Message {
    let mut message = describe_problem("problem.began", "Problem", problem);
    let proposes_remedies = cluster.is_some_and(|cluster| cluster.policy.healing != HealingMode::Report);
    let can_plan_remedy = Treatment::of(&problem.finding).is_some();
    // If another tool has moved slots, only a person knows whether that was intended, so the leader plans nothing.
    let is_reshard = problem.finding.name == FindingCode::ForeignClaim;
    if proposes_remedies && can_plan_remedy && !is_reshard {
        message.lines.push("The leader tries to plan a remedy. If no plan follows, the hint is for you.".to_owned());
    }
    if let Some(hint) = message.data["hint"].as_str() {
        message.lines.push(format!("Hint: {hint}"));
    }
    if is_reshard {
        message.lines.push("A repair moves the slots back. To keep them there, adopt the cluster again.".to_owned());
    }
    message
}

fn announce_recovery(problem: &LastingProblem) -> Message {
    describe_problem("problem.ended", "No longer a problem", problem)
}

fn describe_problem(kind: &'static str, label: &str, problem: &LastingProblem) -> Message {
    let subject = match &problem.subject {
        ProblemSubject::Cluster => "cluster".to_owned(),
        ProblemSubject::Node(node) => format!("node/{node}"),
        ProblemSubject::Redundancy(shard) => format!("redundancy/{shard}"),
        ProblemSubject::Memory(shard) => format!("memory/{shard}"),
    };
    let finding = &problem.finding;
    let hint = finding.remedy.as_ref().map(ToString::to_string).filter(|hint| !hint.is_empty());
    // The subject and the start time identify a problem, so that a receiver can pair its beginning with its end. Both
    // messages have the text with which the problem began.
    let data = json!({
        "problem": format!("{subject}/{}", problem.since.0),
        "code": finding.name,
        "message": problem.first_text,
        "hint": hint,
    });
    Message { kind, lines: vec![format!("{label}: {}", problem.first_text)], data, plan: None }
}

/// Escapes Slack markup. A rollout's error can quote key names, and people choose their own names, which
/// Slack could interpret as links or mentions.
fn escape_markup(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
