//! Reports transitions to operators, in the log and through the webhook.
//!
//! The replicated state keeps the recent transitions, each with a sequence number. The application starts one task that
//! follows them. On every member, it writes them to the log. On the leader, it also sends them to the webhook:
//! `message` words the message, and `webhook` delivers it.

mod message;
mod warnings;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterName, Instant, PlanState};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::{info, warn};

use self::warnings::Warnings;
pub use self::webhook::{SigningKey, Webhook, WebhookConfig};
use crate::controller::{Controller, StateChange, Transition};
use crate::executor::run_while_leader;

/// Minimum time between two checks for new transitions, so that a busy rollout does not wake this task for every Raft
/// log entry.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reports transitions until `stop` becomes true or its sender is dropped.
#[must_use = "the handle is awaited at shutdown"]
pub fn spawn(controller: Controller, webhook: Option<Webhook>, mut stop: watch::Receiver<bool>) -> JoinHandle<()> {
    // Transitions from before this time are not logged again, and a webhook that is new does not send them.
    let started = controller.now();
    tokio::spawn(async move {
        let notify = async {
            let Some(webhook) = &webhook else { return std::future::pending().await };
            // This runs the sender in each term in which this member leads, and cancels it when the term ends. The
            // last argument is a callback for leadership changes, which this task does not need.
            run_while_leader(&controller, |term| webhook.run(&controller, term, started), || {}).await;
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = log_transitions(&controller, started) => {}
            () = notify => {}
        }
    })
}

/// Waits for a transition with a sequence number above `seq`.
async fn next_transition(controller: &Controller, seq: u64) -> Arc<Transition> {
    let mut applied = controller.applied();
    loop {
        if let Some(transition) = controller.rollouts().transitions().next_after(seq) {
            return transition;
        }
        // The channel closes only at shutdown, which cancels this future.
        _ = applied.changed().await;
        sleep(POLL_INTERVAL).await;
    }
}

async fn log_transitions(controller: &Controller, started: Instant) {
    // Wait until this member has caught up, so that replaying the Raft log after a restart does not log old transitions
    // again.
    while controller.ready().is_err() {
        sleep(POLL_INTERVAL).await;
    }
    let mut seq = controller.rollouts().transitions().seq_before(started);
    loop {
        let transition = next_transition(controller, seq).await;
        log_transition(controller, &transition);
        seq = transition.seq;
    }
}

fn log_transition(controller: &Controller, transition: &Transition) {
    let Transition { seq, by, cluster: name, change, .. } = transition;
    let cluster = name.as_ref().map_or("", ClusterName::as_str);
    match change {
        StateChange::Plan { plan, from, to, cause, shortfalls, .. } => {
            let (from, from_reason) = (from.map(PlanState::as_str), from.and_then(PlanState::reason));
            let (to, reason) = (to.as_str(), to.reason());
            // A cause says why the rollout is blocked, or that data may be lost. Its remedy is advice for the operator.
            let hint = cause.as_ref().and_then(|cause| cause.remedy.as_ref()).map(ToString::to_string);
            let failure = shortfalls.first().map(|first| first.message.clone());
            let cause = cause.as_ref().map(ToString::to_string).or(failure);
            let present = name.as_ref().and_then(|name| controller.cluster(name).ok());
            let warnings = present.and_then(|present| Warnings::of(&present, plan).join());
            if cause.is_some() || warnings.is_some() {
                warn!(
                    %cluster, %plan, from, from_reason, to, reason, %by, seq, cause, hint, warnings,
                    "plan state changed"
                );
            } else {
                info!(%cluster, %plan, from, from_reason, to, reason, %by, seq, "plan state changed");
            }
        }
        StateChange::ProblemBegan(problem) => {
            // The finding describes the fault, with a code and a sentence.
            let finding = &problem.finding;
            warn!(%cluster, code = finding.name.as_str(), detail = finding.text, seq, "problem began");
        }
        StateChange::ProblemEnded(problem) => {
            // The description can change while a problem lasts. Repeat the one that was logged when it began.
            info!(%cluster, was = problem.first_text, seq, "problem ended");
        }
        StateChange::ProblemWorsened(problem) => {
            warn!(%cluster, detail = problem.finding.text, seq, "problem worsened");
        }
        StateChange::ProblemStuck(problem) => {
            warn!(%cluster, detail = problem.finding.text, obstacle = problem.obstacle, seq, "problem needs a person");
        }
        StateChange::KeysLost { shard, primary } => warn!(%cluster, %shard, %primary, seq, "shard has lost its keys"),
        StateChange::ReleaseTimedOut { worker, slots } => {
            warn!(%cluster, %worker, slots, seq, "worker has not released its slots in time");
        }
        StateChange::Member { id, address, is_silent: true } => warn!(member = id, address, seq, "member is silent"),
        StateChange::Member { id, address, .. } => info!(member = id, address, seq, "member is no longer silent"),
        StateChange::MemberDiverged { id, divergence } => warn!(member = id, seq, "{}", divergence.describe(*id)),
        // The code that gives up on a start or an action, or that notices a failover, has logged it on the leader.
        StateChange::StartRefused { .. } | StateChange::EndBlocked { .. } | StateChange::Failover { .. } => {}
    }
}
