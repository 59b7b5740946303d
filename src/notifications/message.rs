//! Words the webhook message for a transition of a plan, a problem or a primary.
//!
//! The leader's webhook sender calls `Notification::new` for each transition. A payload has a `type`, a `text` that a
//! chat service can show as it is, and `data` for programs.
//!
//! The messages follow a user's request, which can take several plans. They say that a plan awaits review, that its
//! rollout is blocked or continues, and how the request has ended. Other messages announce a failover, or the beginning
//! and the end of a problem.

use serde_json::{Value, json};
use slotkeeper_core::domain::{
    Activity, Address, Cause, ClusterName, Condition, FindingCode, HealingMode, MemberId, NodeId, PlanId, PlanState,
    Remedy, Rollout, ShardId, Shortfall, StopReason, plural,
};
use slotkeeper_core::wire::{CauseView, FailureView, StateView, Timestamp};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::html::stored_plan_title;

use super::warnings::Warnings;
use crate::controller::{
    Cluster, Divergence, LastingProblem, PlanRecord, ProblemSubject, StateChange, Transition, Treatment,
};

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
            StateChange::ProblemBegan(problem) => announce_problem("problem.began", problem, cluster),
            StateChange::ProblemWorsened(problem) => announce_problem("problem.worsened", problem, cluster),
            StateChange::ProblemEnded(problem) => announce_recovery(problem),
            StateChange::ProblemStuck(problem) => announce_obstacle(problem, cluster),
            StateChange::KeysLost { shard, primary } => announce_loss(shard, primary),
            StateChange::ReleaseTimedOut { worker, slots } => announce_release_timeout(worker, *slots),
            StateChange::Member { id, address, is_silent } => announce_member(*id, address, *is_silent),
            StateChange::MemberDiverged { id, divergence } => announce_divergence(*id, divergence),
            StateChange::Failover { shard, from, to } => Message {
                kind: "failover",
                lines: vec![format!("Failover: {to} has replaced {from} as the primary of its shard")],
                data: json!({"shard": shard, "from": from.to_string(), "to": to.to_string()}),
                plan: None,
            },
        };
        let page = message.plan.map(|plan| format!("/plans/{plan}")).unwrap_or_default();
        let page = name.as_ref().map(|name| format!("clusters/{name}{page}")).unwrap_or_default();
        let url = format!("{}/ui/{page}", public_url.trim_end_matches('/'));
        // Users write some of these texts, and a line break would let them forge a line.
        let lines: Vec<String> = message.lines.iter().map(|line| line.replace(is_line_break, " ")).collect();
        let text = lines.join("\n");
        let label = name.as_ref().map_or("slotkeeper", ClusterName::as_str);
        message.data["cluster"] = json!(name);
        message.data["by"] = json!(by.to_string());
        message.data["url"] = json!(url);
        let body = json!({
            "type": message.kind,
            "timestamp": Timestamp::from(*at),
            "text": format!("[{label}] {}\n{url}", escape_markup(&text)),
            // Mattermost takes `type` for the type of its post and refuses ours, unless the post has an attachment.
            "attachments": [{"text": message.kind, "fallback": message.kind}],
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
    /// Whether the plan replaces an equal one that was awaiting its review, and whose page leads to this one.
    repeats_review: bool,
    warnings: Warnings,
}

impl<'a> PlanFacts<'a> {
    fn of(cluster: Option<&'a Cluster>, id: &'a PlanId) -> Self {
        let record = cluster.and_then(|cluster| cluster.plans.get(id)).map(AsRef::as_ref);
        let addresses = cluster.map(|cluster| Addresses::of_topology(&cluster.planned_topology()));
        let repeats_review = cluster.zip(record).is_some_and(|(cluster, record)| repeats_review(cluster, record));
        let warnings = cluster.map(|cluster| Warnings::of(cluster, id)).unwrap_or_default();
        Self { id, record, addresses: addresses.unwrap_or_default(), repeats_review, warnings }
    }

    /// Starts a message whose first line ends with `event`.
    fn start_message(&self, kind: &'static str, event: &str) -> Message {
        let id = self.id;
        let Some(record) = self.record else {
            let data = json!({"plan": id, "request": id, "warnings": []});
            return Message { kind, lines: vec![format!("Plan {id} {event}")], data, plan: Some(id.clone()) };
        };
        let plan = &record.plan;
        let title = stored_plan_title(plan);
        let mut lines = vec![format!("\"{title}\" by {} {event}", plan.author.describe())];
        if !plan.intent.reason.is_empty() {
            lines.push(format!("Reason: {}", plan.intent.reason));
        }
        lines.extend(self.warnings.list.iter().map(|warning| format!("Warning: {warning}")));
        // A request is identified by the ID of its first plan.
        let data = json!({
            "plan": id,
            "request": record.earlier.first().unwrap_or(id),
            "title": title,
            "author": plan.author.to_string(),
            "reason": plan.intent.reason,
            "slots": plan.body.touched(),
            "warnings": self.warnings.list,
        });
        Message { kind, lines, data, plan: Some(id.clone()) }
    }

    /// Words a change of state that does not end the request, or returns `None` if people need not hear of it.
    fn announce_state(&self, from: Option<PlanState>, to: PlanState, cause: Option<&Cause>) -> Option<Message> {
        let was_blocked = from.is_some_and(PlanState::is_blocked);
        let was_refused =
            self.record.is_some_and(|record| record.refusal().is_some() && !record.plan.list_failures().is_empty());
        let is_ending = self.record.and_then(|record| record.rollout.as_ref()).is_some_and(Rollout::is_ending);
        let mut message = match to {
            // A refused start has a message of its own.
            PlanState::Proposed if self.repeats_review || was_refused => return None,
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
        // No one can approve such a plan.
        let failures = self.record.map(|record| record.plan.list_failures()).unwrap_or_default();
        if !failures.is_empty() {
            return self.announce_refusal(&self.addresses.replace_ids(&failures.join("; ")));
        }
        let slots = self.record.map_or(0, |record| record.plan.body.touched());
        let size = if slots == 0 { String::new() } else { format!(" ({})", plural(slots, "slot")) };
        let mut message = self.start_message("plan.awaiting_review", &format!("awaits review{size}"));
        if let Some(reason) = &self.warnings.review_reason {
            let advice = "Remove the cause and refresh the plan, or approve it";
            message.lines.push(format!("The leader has not approved the plan, because {reason}. {advice}."));
        }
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
            message.lines.push(format!("Cause: {}", self.addresses.replace_ids(&first.message)));
            message.lines.extend(first.remedy.as_ref().map(|remedy| format!("Hint: {remedy}")));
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

/// Returns whether the plan of `record` has replaced one with the same effects, which no one had approved yet.
fn repeats_review(cluster: &Cluster, record: &PlanRecord) -> bool {
    let Some(old) = record.plan.supersedes.as_ref().and_then(|id| cluster.plans.get(id)) else { return false };
    let was_announced = old.approvals.is_empty() && old.plan.approvals_required > 0 && old.rollout.is_none();
    let can_start = old.plan.list_failures().is_empty() && record.plan.list_failures().is_empty();
    let has_same_acks = old.plan.required_acks().eq(record.plan.required_acks());
    let is_same = old.request == record.request && old.plan.body.actions == record.plan.body.actions && has_same_acks;
    was_announced && can_start && is_same
}

fn announce_problem(kind: &'static str, problem: &LastingProblem, cluster: Option<&Cluster>) -> Message {
    let mut message = describe_problem(kind, "Problem", &problem.finding.text, problem);
    let Some(cluster) = cluster else { return message };
    add_context(&mut message, problem, cluster);
    let is_surveyed = cluster.driver.capabilities().observes_nodes;
    let can_plan_remedy = is_surveyed && Treatment::of(&problem.finding).is_some();
    // If another tool has moved slots, only a person knows whether that was intended, so the leader plans nothing.
    let is_reshard = problem.finding.name == FindingCode::ForeignClaim;
    if can_plan_remedy && !is_reshard && cluster.policy.healing != HealingMode::Report {
        message.lines.push("The leader is planning a remedy. Another message follows if it needs you.".to_owned());
    } else {
        add_hint(&mut message);
    }
    if is_reshard {
        message.lines.push("A repair moves the slots back. To keep them there, adopt the cluster again.".to_owned());
    }
    message
}

fn announce_obstacle(problem: &LastingProblem, cluster: Option<&Cluster>) -> Message {
    let mut message = describe_problem("problem.needs_person", "Problem", &problem.finding.text, problem);
    message.lines.push(format!("The leader cannot plan a remedy: {}", problem.obstacle.as_deref().unwrap_or_default()));
    if let Some(cluster) = cluster {
        add_context(&mut message, problem, cluster);
    }
    message.data["obstacle"] = json!(problem.obstacle);
    let advice = match problem.subject {
        ProblemSubject::Memory(_) => "raise maxmemory, or add a shard".to_owned(),
        _ => Remedy::FixFindings.to_string(),
    };
    message.data["hint"] = json!(advice);
    add_hint(&mut message);
    message
}

fn add_hint(message: &mut Message) {
    if let Some(hint) = message.data["hint"].as_str() {
        message.lines.push(format!("Hint: {hint}"));
    }
}

/// Names nodes by their addresses, and puts first what the problem means for the shard of its node.
fn add_context(message: &mut Message, problem: &LastingProblem, cluster: &Cluster) {
    let addresses = Addresses::of_topology(&cluster.planned_topology());
    for line in &mut message.lines {
        *line = addresses.replace_ids(line);
    }
    let headline = match &problem.subject {
        ProblemSubject::Node(node) => describe_shard(cluster, node, problem),
        ProblemSubject::Memory(shard) => cluster.shards.get(shard).map(|shard| {
            let primary = &cluster.nodes[&shard.value.primary].value;
            format!("Shard {primary} is nearly out of memory. It serves reads, and refuses writes once it is full.")
        }),
        ProblemSubject::Cluster | ProblemSubject::Redundancy(_) | ProblemSubject::Risk(_) => None,
    };
    if let Some(headline) = headline {
        message.lines.insert(0, headline);
    }
}

/// Says what the problem of node `id` has done to its shard, and whether that still serves.
fn describe_shard(cluster: &Cluster, id: &NodeId, problem: &LastingProblem) -> Option<String> {
    let shard = &cluster.shard_of(id)?.value;
    let node = &cluster.nodes[id].value;
    let primary = &cluster.nodes[&shard.primary].value;
    let slots = cluster.table.count_of(&shard.id) as usize;
    let has_problem =
        |id: &NodeId| cluster.problems.iter().any(|other| other.subject == ProblemSubject::Node(id.clone()));
    // The peers of such a node still reach it.
    let may_be_cut_off = matches!(problem.finding.remedy.as_deref(), Some(Remedy::ReachNode));
    if may_be_cut_off {
        return Some(format!("The leader cannot reach {node}, but the other nodes can."));
    }
    if shard.primary == *id {
        let is_down = match problem.finding.remedy.as_deref() {
            // The server replies, but refuses the controller or is busy.
            Some(Remedy::Treat(condition)) => *condition == Condition::Unreachable,
            _ => problem.is_absence(),
        };
        return Some(match (slots, is_down) {
            (0, true) => format!("{node} is down. It owns no slots now, so clients do not need it."),
            (_, true) => format!("Shard {node} is down. Its {} not served.", plural_with_verb(slots)),
            _ if problem.finding.remedy.as_deref() == Some(&Remedy::Treat(Condition::RefusingWrites)) => {
                format!("Shard {node} refuses writes. It still serves reads.")
            }
            (_, false) => format!("The primary of shard {node} needs attention."),
        });
    }
    let is_out =
        problem.is_absence() || matches!(problem.finding.name, FindingCode::ReplicaLag | FindingCode::UnhealthyNode);
    let mut others = shard.replicas.iter().filter(|other| *other != id);
    let has_other = others.any(|other| cluster.has_joined(other) && !cluster.is_lost(other) && !has_problem(other));
    let event = match (is_out, has_other) {
        (true, false) => format!("Shard {primary} has no working replica, because of {node}."),
        (true, true) => format!("Shard {primary} lacks its replica {node}, but has another."),
        (false, _) => format!("The replica {node} of shard {primary} needs attention."),
    };
    // A primary that has just gone down has no problem yet, but the remedy names it.
    let is_primary_down = matches!(problem.finding.remedy.as_deref(),
        Some(Remedy::GiveUp { nodes, .. }) if nodes.contains(&Address::from(primary)));
    let is_serving = slots > 0 && !has_problem(&shard.primary) && !is_primary_down;
    Some(if is_serving { format!("{event} The shard still serves.") } else { event })
}

fn plural_with_verb(slots: usize) -> String {
    format!("{} {}", plural(slots, "slot"), if slots == 1 { "is" } else { "are" })
}

fn announce_loss(shard: &ShardId, primary: &Address) -> Message {
    let lines = vec![
        format!("Shard {primary} has lost its keys: its primary now runs without them."),
        "Hint: if you need the keys, restore them from a backup, or from the files of a stopped replica".to_owned(),
    ];
    Message { kind: "keys.lost", lines, data: json!({"shard": shard, "primary": primary.to_string()}), plan: None }
}

fn announce_release_timeout(worker: &Address, slots: usize) -> Message {
    let lines = vec![
        format!(
            "Worker {worker} has not released {slots} of its former slots in time, so their new owners have started."
        ),
        "Hint: look in its log for a job or a release that hangs, or raise the cluster's release timeout".to_owned(),
    ];
    Message {
        kind: "release.timed_out",
        lines,
        data: json!({"worker": worker.to_string(), "slots": slots}),
        plan: None,
    }
}

fn announce_member(id: MemberId, address: &str, is_silent: bool) -> Message {
    let data = json!({"member": id, "address": address});
    if !is_silent {
        let lines = vec![format!("Member {id} at {address} is no longer missing from the controller group.")];
        return Message { kind: "member.returned", lines, data, plan: None };
    }
    let lines = vec![
        format!("Member {id} at {address} does not reply to the leader. The controller group still works."),
        "Hint: start that member or replace it, because the group stops if it loses its majority".to_owned(),
    ];
    Message { kind: "member.silent", lines, data, plan: None }
}

fn announce_divergence(id: MemberId, divergence: &Divergence) -> Message {
    let hint = if divergence.is_minority {
        "Hint: interrupt any upgrade, and replace that member"
    } else {
        "Hint: interrupt any upgrade, and start or remove the members that are down. If the tie remains, add a member"
    };
    let lines = vec![format!("Problem: {}", divergence.describe(id)), hint.to_owned()];
    let data = json!({"member": id, "address": divergence.address, "stopped": divergence.is_minority});
    Message { kind: "member.diverged", lines, data, plan: None }
}

const fn is_line_break(character: char) -> bool {
    matches!(character, '\n' | '\r' | '\u{b}' | '\u{c}' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

fn announce_recovery(problem: &LastingProblem) -> Message {
    describe_problem("problem.ended", "No longer a problem", &problem.first_text, problem)
}

fn describe_problem(kind: &'static str, label: &str, text: &str, problem: &LastingProblem) -> Message {
    let subject = match &problem.subject {
        ProblemSubject::Cluster => "cluster".to_owned(),
        ProblemSubject::Node(node) => format!("node/{node}"),
        ProblemSubject::Redundancy(shard) => format!("redundancy/{shard}"),
        ProblemSubject::Memory(shard) => format!("memory/{shard}"),
        ProblemSubject::Risk(code) => format!("risk/{code}"),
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
    Message { kind, lines: vec![format!("{label}: {text}")], data, plan: None }
}

/// Escapes the links and mentions of Slack and Mattermost. A rollout's error can quote key names, and people choose
/// their own names and reasons.
fn escape_markup(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    // Mattermost's `@name` and `[text](url)` have no escape that Slack would hide, so a zero-width space breaks them.
    let mut escaped = String::new();
    let mut previous = ' ';
    for c in text.replace("](", "]\u{200b}(").chars() {
        escaped.push(c);
        // The `@` within an email address is no mention.
        if c == '@' && !previous.is_alphanumeric() {
            escaped.push('\u{200b}');
        }
        previous = c;
    }
    escaped
}

#[cfg(test)]
mod tests {
    #[test]
    fn text_of_a_user_has_no_mention_or_link() {
        let escaped =
            super::escape_markup("@all <!here> (@ann) [x](http://a) ann@example.org").replace('\u{200b}', "|");
        assert_eq!(escaped, "@|all &lt;!here&gt; (@|ann) [x]|(http://a) ann@example.org");
    }
}
