//! Renders transitions as webhook payloads.

use serde_json::json;
use slotkeeper_core::domain::{PlanState, RolloutState, plural};
use slotkeeper_core::wire::{CauseView, Timestamp};

use crate::controller::{StateChange, Transition};

/// One webhook message.
pub(super) struct Notification {
    /// The value of the `webhook-id` header. Every member computes the same ID, so the receiver can detect duplicates.
    pub id: String,
    /// The JSON payload.
    pub body: String,
}

impl Notification {
    /// Builds the message for a plan that awaits review, or a rollout that is blocked or finished. Returns `None` for
    /// other state changes.
    pub fn new(transition: &Transition, public_url: &str) -> Option<Self> {
        let Transition { seq, at, by, cluster, plan, slots, change } = transition;
        let subject = format!("{plan} in cluster {cluster}");
        let (kind, state, cause, summary) = match change {
            StateChange::Plan { to: to @ PlanState::Proposed, .. } => {
                let size = if *slots == 0 { String::new() } else { format!(" ({})", plural(slots, "slot")) };
                ("plan.awaiting_review", to.as_str(), None, format!("Plan {subject} by {by} awaits review{size}"))
            }
            StateChange::Rollout { to: to @ RolloutState::Blocked, cause, .. } => {
                ("rollout.blocked", to.as_str(), cause.as_ref(), format!("Rollout of {subject} is blocked"))
            }
            StateChange::Rollout { to, cause, .. } if to.is_final() => {
                let summary = format!("Rollout of {subject} finished ({})", to.as_str().replace('_', " "));
                ("rollout.finished", to.as_str(), cause.as_ref(), summary)
            }
            _ => return None,
        };
        let url = format!("{}/ui/clusters/{cluster}/plans/{plan}", public_url.trim_end_matches('/'));
        let detail = cause.map(|cause| format!(": {}", escape_markup(&cause.to_string()))).unwrap_or_default();
        let body = json!({
            "type": kind,
            "timestamp": Timestamp::from(*at),
            "text": format!("{summary}{detail}\n{url}"),
            "data": {
                "cluster": cluster, "plan": plan, "state": state, "by": by, "slots": slots,
                "cause": cause.map(CauseView::from), "url": url,
            },
        });
        // A group that was restored from a backup reuses sequence numbers, so the id includes the time to stay unique.
        Some(Self { id: format!("msg_{}_{seq}", at.0), body: body.to_string() })
    }
}

/// Escapes Slack markup. A rollout's error can quote key names, which Slack could interpret as links or mentions.
fn escape_markup(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
