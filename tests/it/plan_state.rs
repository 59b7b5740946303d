//! Reads the state of a plan, a rollout or an outcome from its JSON.

use serde_json::Value;

/// Returns the reason for the state, or the state if it has none. A plan that is moving is `running`.
pub fn state_of(resource: &Value) -> &str {
    let reason = resource["state_reason"].as_str().filter(|reason| *reason != "moving");
    reason.or(resource["state"].as_str()).unwrap_or_default()
}

/// Returns whether the rollout has run all of its actions and lost no keys, whatever the verification finds.
pub fn has_succeeded(rollout: &Value) -> bool {
    rollout["ended_at"].is_string() && rollout["direction"] == "forward" && rollout["data_loss"].is_null()
}

/// Returns whether the plan has not ended, and goes on without a person.
pub fn is_in_progress(resource: &Value) -> bool {
    let has_ended = !matches!(resource["state"].as_str(), Some("proposed" | "approved" | "running" | "stopped"));
    !has_ended && resource["needs_person"] == false
}
