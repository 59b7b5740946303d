//! The JSON form of a remedy.
//!
//! Besides a sentence, the API returns ready-made requests, so that a program can carry out the remedy without parsing
//! text. For example, the remedy for keys on the wrong server takes these forms:
//!
//! - `Remedy::CollectKeys` is the internal value. It produces the hint.
//! - Its steps are the operations that the hint mentions: `Repair` and `DiscardStrayKeys`.
//! - Its *choices* are those steps as HTTP requests, of which the caller picks one: `POST .../plans` with
//!   `{"repair": true}` to move the keys, or also with `"discard_stray_keys": true` to delete them.
//!
//! Such a request only proposes a plan, which must then be approved. If the remedy must wait for a rollout, each choice
//! begins with the request that aborts that rollout.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::domain::{Address, ClusterName, PlanId, Remedy, RemedyStep, RolloutDirection};

/// What resolves a finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemedyView {
    /// `wait`, `repair`, `cover`, `collect-keys`, `forget`, `give-up`, `replace`, `add-replica`, `adopt`, `remove`,
    /// `undrain`, `rebalance`, `balance-primaries` or `outside`. Later releases may add kinds.
    pub kind: String,
    /// What the operator can do, in words. The wording may change between versions.
    pub hint: String,
    /// The alternatives that the API offers. `hint` says when each applies, and what a person can do instead.
    pub choices: Vec<RemedyChoice>,
    /// The data from which the CLI and the console word the `hint` with their own commands and buttons. Its form may
    /// change between versions.
    #[serde(default, deserialize_with = "deserialize_remedy", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Remedy>,
}

/// One way to resolve a finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemedyChoice {
    /// `repair`, `discard-stray-keys`, `give-up`, `replace`, `add-replica`, `adopt`, `remove`, `set-address`,
    /// `undrain`, `rebalance` or `balance-primaries`. Later releases may add kinds.
    pub kind: String,
    /// The requests to send, in order. After an abort, wait until the rollout has ended. A plan that a request proposes
    /// must be approved and run before the next request.
    pub requests: Vec<RemedyRequest>,
}

/// A request to this API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemedyRequest {
    /// The HTTP method.
    pub method: String,
    /// The path, beginning with `/v1`.
    pub path: String,
    /// The JSON body, if the request has one. Replace each `HOST:PORT` in it with the address of an empty server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<Value>,
}

impl RemedyView {
    /// Converts a remedy. `rollout` has the plan and the direction of a rollout that must end before the remedy can
    /// begin.
    #[must_use]
    pub fn new(remedy: &Remedy, cluster: &ClusterName, rollout: Option<(&PlanId, RolloutDirection)>) -> Self {
        // `during` adds the advice to abort the rollout first, unless it is already being aborted.
        let data = remedy.clone().during(rollout);
        let steps = data.steps();
        let base = format!("/v1/clusters/{cluster}");
        let needs_abort = steps.contains(&RemedyStep::Abort);
        let abort = rollout.filter(|_| needs_abort).map(|(plan, _)| RemedyRequest {
            method: "POST".to_owned(),
            path: format!("{base}/plans/{plan}/rollout/abort"),
            body: Some(json!({})),
        });
        let choices = build_choices(&steps, &base, abort.as_ref());
        Self { kind: classify(remedy).to_owned(), hint: data.to_string(), choices, data: Some(data) }
    }

    /// Converts a remedy without the requests that would carry it out.
    #[must_use]
    pub fn without_choices(remedy: &Remedy) -> Self {
        let kind = classify(remedy).to_owned();
        Self { kind, hint: remedy.to_string(), choices: Vec::new(), data: Some(remedy.clone()) }
    }
}

/// Groups the requests of `steps` into alternatives, each of which begins with `abort`.
fn build_choices(steps: &[RemedyStep], base: &str, abort: Option<&RemedyRequest>) -> Vec<RemedyChoice> {
    let mut choices: Vec<RemedyChoice> = Vec::new();
    for (kind, request) in steps.iter().filter_map(|step| build_request(step, base)) {
        // Consecutive steps of one kind, such as the removals of three nodes, all belong to one choice.
        if let Some(choice) = choices.last_mut().filter(|choice| choice.kind == kind) {
            choice.requests.push(request);
        } else {
            let requests = abort.into_iter().cloned().chain([request]).collect();
            choices.push(RemedyChoice { kind: kind.to_owned(), requests });
        }
    }
    choices
}

/// Returns the stable `kind` of a finding's remedy. The variants of `Remedy` say what each means.
///
/// `outside` covers all others, such as stopping a duplicate server, which the operator does outside slotkeeper.
const fn classify(remedy: &Remedy) -> &'static str {
    match remedy {
        Remedy::Wait(_) => "wait",
        Remedy::Repair => "repair",
        Remedy::Cover => "cover",
        Remedy::CollectKeys => "collect-keys",
        Remedy::Forget => "forget",
        Remedy::GiveUp { .. } => "give-up",
        Remedy::Import(_) => "adopt",
        Remedy::Remove(_) => "remove",
        Remedy::Undrain(_) => "undrain",
        Remedy::Replace(_) => "replace",
        Remedy::AddReplicas(_) => "add-replica",
        Remedy::Rebalance | Remedy::RebalanceMemory => "rebalance",
        Remedy::BalancePrimaries => "balance-primaries",
        _ => "outside",
    }
}

/// Returns the `kind` of the choice that `step` belongs to, and its request. `base` is the cluster's path.
///
/// Returns `None` for a step that appears only in the hint.
fn build_request(step: &RemedyStep, base: &str) -> Option<(&'static str, RemedyRequest)> {
    let propose = |kind, body| (kind, "POST", format!("{base}/plans"), Some(body));
    // A path must not contain the brackets of an IPv6 address.
    let node_path = |node: &Address| format!("{base}/nodes/{node}").replace('[', "%5B").replace(']', "%5D");
    let (kind, method, path, body) = match step {
        RemedyStep::Repair => propose("repair", json!({"repair": true})),
        RemedyStep::Rebalance => propose("rebalance", json!({"rebalance": {}})),
        RemedyStep::BalancePrimaries => propose("balance-primaries", json!({"balance_primaries": true})),
        RemedyStep::DiscardStrayKeys => {
            propose("discard-stray-keys", json!({"repair": true, "discard_stray_keys": true}))
        }
        // `drain` removes the dead nodes, and `lost` says that no reply is expected from them.
        RemedyStep::GiveUp { lost } => {
            let drain: Vec<String> = lost.iter().map(ToString::to_string).collect();
            propose("give-up", json!({"repair": true, "lost": true, "drain": drain}))
        }
        RemedyStep::Replace { lost } => {
            propose("replace", json!({"add": list_new_replicas(lost), "lost": true, "drain": lost}))
        }
        RemedyStep::AddReplicas { primaries } => propose("add-replica", json!({"add": list_new_replicas(primaries)})),
        RemedyStep::RebalanceMemory => propose("rebalance", json!({"rebalance": {"by": "memory"}})),
        // Replaces the recorded nodes and slot owners with what the server `seed` reports.
        RemedyStep::Import { seed } => {
            ("adopt", "POST", format!("{base}/adopt"), Some(json!({"seed": seed, "replace": true})))
        }
        RemedyStep::Remove { node } => ("remove", "POST", format!("{}/drain", node_path(node)), Some(json!({}))),
        RemedyStep::Undrain { node } => propose("undrain", json!({"undrain": [node]})),
        RemedyStep::SetAddress { node, to } => ("set-address", "PATCH", node_path(node), Some(json!({"address": to}))),
        // `TakeBack` needs an address that only the operator knows. `RemedyView::new` builds the request for `Abort`.
        // The others are not offered as choices.
        RemedyStep::TakeBack { .. }
        | RemedyStep::Check
        | RemedyStep::ShowRollout
        | RemedyStep::Resume { .. }
        | RemedyStep::Abort
        | RemedyStep::ProposeRest { .. } => return None,
    };
    Some((kind, RemedyRequest { method: method.to_owned(), path, body }))
}

/// Returns the entries of `add` that give the shard of each of `members` a new replica. `HOST:PORT` is a
/// placeholder, which the API's caller replaces with the address of the new server.
fn list_new_replicas(members: &[Address]) -> Vec<Value> {
    members.iter().map(|member| json!({"address": "HOST:PORT", "replica_of": member})).collect()
}

/// Reads a remedy that this release cannot parse, such as one of a newer release, as `None`. The client then shows the
/// text of `hint` instead of failing.
pub(super) fn deserialize_remedy<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Remedy>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).ok())
}
