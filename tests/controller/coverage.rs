//! What a long series of seeds must reach. The lists come from `openapi/` where it has them, so a new field,
//! state or action fails the series until the generator reaches it.

use serde_json::Value;
use strum::VariantArray as _;

use crate::rules::Exemption;
use crate::timeline::name_of;

/// The values that `openapi/` does not list, from `http-api.md`, `monitoring.md` and the timeline's own.
const LISTED_ELSEWHERE: [(&str, &str); 7] = [
    (
        "reason",
        "moving pausing aborting rolling-back verifying paused blocked interrupted data-loss possible-data-loss \
         rejected withdrawn expired superseded",
    ),
    ("wait", "review start operator request maintenance window mover server"),
    (
        "notification",
        "problem.began problem.ended failover plan.awaiting_review request.blocked request.resumed request.finished",
    ),
    ("verb", "start refresh repeat withdraw reject pause resume throttle abort rollback"),
    ("retry", "at-once later"),
    ("limit", "slots_per_second windows"),
    (
        "event",
        "request steer maintenance policy reviewer-leaves stop copies fill drop-user open-slot move-slot \
         remove-replica election lose-reply step-clock suspend mover",
    ),
];

const OUT_OF_SCOPE: [&str; 2] = [
    // The reason is only recorded.
    "request reason",
    // The controller reads the statistics from the model instead.
    "request statistics",
];

/// The exemptions that a series can miss, each with a timeline that needs it.
pub const RARE_EXEMPTIONS: &[(Exemption, &str)] = &[];

/// Returns the names under which a run counts what it has reached, such as `reason paused`.
pub fn list_expected() -> Vec<String> {
    let document: Value = serde_json::from_str(include_str!("../../openapi/slotkeeper.json")).unwrap();
    let schemas = &document["components"]["schemas"];
    let mut expected = Vec::new();
    for field in schemas["PlanRequest"]["properties"].as_object().unwrap().keys() {
        expected.push(format!("request {field}"));
    }
    for (what, schema, field) in [("plan", "PlanView", "state"), ("action", "ActionView", "kind")] {
        for value in schemas[schema]["properties"][field]["enum"].as_array().unwrap() {
            expected.push(format!("{what} {}", value.as_str().unwrap()));
        }
    }
    for (what, values) in LISTED_ELSEWHERE {
        expected.extend(values.split_whitespace().map(|value| format!("{what} {value}")));
    }
    expected.retain(|name| !OUT_OF_SCOPE.contains(&name.as_str()));
    expected
}

/// Returns the names under which a run counts the exemptions that it has needed.
pub fn list_exemptions() -> Vec<String> {
    Exemption::VARIANTS.iter().map(|exemption| format!("exemption {}", name_of(exemption))).collect()
}
