//! Converts the state in a backup of format 14, which version 0.2.0 wrote, to the encoding of command version 18.
//!
//! The header and the audit records need no conversion. The conversion works on JSON, so that the old types need not
//! exist, and a field that it does not name stays as it is. `tests/upgrade/format-14` tests it with real backups.

use serde::Deserialize;
use serde_json::{Map, Value, json};
use slotkeeper_core::domain::{
    Activity, Closure, DataLoss, DriverKind, Limits, PlanId, PlanState, RequestedLimits, RolloutDirection, Shortfall,
    ShortfallCode,
};

use crate::state::VERSION_18;

pub(super) const FORMAT: u16 = 14;

type Object = Map<String, Value>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConversionError {
    #[error(
        "the rollout of plan {plan} in cluster {cluster} is unfinished, and only slotkeeper 0.2.0 can continue it; \
         with that version, finish or abort the rollout, and save a new backup"
    )]
    UnfinishedRollout { cluster: String, plan: String },
    #[error("`{0}` is missing, or is not an object")]
    NoObject(String),
    #[error("invalid JSON: {0}")]
    Malformed(#[from] serde_json::Error),
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum OldPlanState {
    Proposed,
    Approved,
    Running,
    Succeeded,
    CompletedWithDataLoss,
    CompletedWithPossibleLoss,
    Rejected,
    Withdrawn,
    Expired,
    Superseded,
    Aborted,
    RolledBack,
}

/// Format 14 has the verdict on a request beside the state of its plan.
#[derive(Deserialize)]
enum OldVerdict {
    Ended(Vec<Shortfall>),
    Continued(PlanId),
}

/// Converts the line of a snapshot that has the state in its envelope.
pub(super) fn convert(line: &[u8]) -> Result<Vec<u8>, ConversionError> {
    let mut envelope: Object = serde_json::from_slice(line)?;
    // Version 17 cannot read the old audit events about leases, so its members must refuse this state.
    envelope.insert("v".to_owned(), json!(VERSION_18));
    let state = find_object(&mut envelope, "body")?;
    state.insert("version".to_owned(), json!(VERSION_18));

    // The queue of notifications names the old states. Without a cursor, the webhook begins at the next transition
    // instead of waiting for one that is gone.
    let transitions = find_object(state, "transitions")?;
    transitions.insert("entries".to_owned(), json!({}));
    transitions.remove("webhook_cursor");

    for (name, cluster) in find_object(state, "clusters")? {
        convert_cluster(name, as_object(cluster, name)?)?;
    }
    Ok(serde_json::to_vec(&envelope)?)
}

fn convert_cluster(name: &str, cluster: &mut Object) -> Result<(), ConversionError> {
    let driver: DriverKind = read(cluster, "driver")?;
    let policy = find_object(cluster, "policy")?;
    rename(policy, "claim_timeout_ms", "lease_timeout_ms");
    let limits = keep_supported(read(policy, "limits")?, driver);
    policy.insert("limits".to_owned(), json!(limits));

    for (id, record) in find_object(cluster, "plans")? {
        let record = as_object(record, id)?;
        let old_state = read(record, "state")?;
        if old_state == OldPlanState::Running {
            return Err(ConversionError::UnfinishedRollout { cluster: name.to_owned(), plan: id.clone() });
        }
        convert_outcome(record, old_state)?;
        if let Some(Value::Object(rollout)) = record.get_mut("rollout") {
            convert_rollout(rollout, old_state);
        }
        rename(find_object(record, "derivation")?, "starts_follow_up", "starts_on_approval");
        // A request had either all limits or none. Without time windows, it did not take those of the policy.
        let request = find_object(record, "request")?;
        let limits: Option<Limits> = read(request, "limits")?;
        let limits = limits.map(|limits| RequestedLimits::from(keep_supported(limits, driver)));
        request.insert("limits".to_owned(), json!(limits));
    }
    Ok(())
}

/// A plain table could have rate limits. They have no meaning any more, and every new plan would be refused for them.
fn keep_supported(limits: Limits, driver: DriverKind) -> Limits {
    match limits.check_support(driver) {
        Ok(()) => limits,
        Err(_) => Limits { windows: limits.windows, ..driver.default_limits() },
    }
}

/// Joins the state and the verdict of a plan into `state`, `next` and `shortfalls`.
fn convert_outcome(record: &mut Object, old_state: OldPlanState) -> Result<(), ConversionError> {
    let mut next: Option<PlanId> = read(record, "superseded_by")?;
    let mut shortfalls = Vec::new();
    let loss_code = match old_state {
        OldPlanState::CompletedWithDataLoss => Some(ShortfallCode::DataLoss),
        OldPlanState::CompletedWithPossibleLoss => Some(ShortfallCode::PossibleDataLoss),
        _ => None,
    };
    if let Some(code) = loss_code {
        let loss: DataLoss = read(find_object(record, "rollout")?, "data_loss")?;
        shortfalls.extend(loss.reports.last().map(|report| code.with(report.evidence.message.as_str())));
    }
    let needs_verdict = find_object(record, "derivation")?.get("expectation").is_some_and(Value::is_object);
    let state = match (read(record, "verdict")?, old_state) {
        (Some(OldVerdict::Continued(follow_up)), _) => {
            next = Some(follow_up);
            PlanState::Continued
        }
        // This includes an open plan that the leader has withdrawn because its request no longer needed it.
        (Some(OldVerdict::Ended(found)), _) => {
            shortfalls.extend(found);
            PlanState::Done
        }
        (None, OldPlanState::Proposed) => PlanState::Proposed,
        (None, OldPlanState::Approved) => PlanState::Approved,
        (None, OldPlanState::Running) => unreachable!("the caller refuses an unfinished rollout"),
        (None, OldPlanState::Succeeded) if needs_verdict => PlanState::Running(Activity::Verifying),
        (
            None,
            OldPlanState::Succeeded | OldPlanState::CompletedWithDataLoss | OldPlanState::CompletedWithPossibleLoss,
        ) => PlanState::Done,
        (None, OldPlanState::Rejected) => PlanState::Closed(Closure::Rejected),
        (None, OldPlanState::Withdrawn) => PlanState::Closed(Closure::Withdrawn),
        (None, OldPlanState::Expired) => PlanState::Closed(Closure::Expired),
        (None, OldPlanState::Superseded) => PlanState::Closed(Closure::Superseded),
        (None, OldPlanState::Aborted) => PlanState::Aborted,
        (None, OldPlanState::RolledBack) => PlanState::RolledBack,
    };
    let state = shortfalls.first().map_or(state, |first| PlanState::Failed(first.code));
    record.insert("state".to_owned(), json!(state));
    record.insert("next".to_owned(), json!(next));
    record.insert("shortfalls".to_owned(), json!(shortfalls));
    Ok(())
}

fn convert_rollout(rollout: &mut Object, old_state: OldPlanState) {
    let direction = match old_state {
        OldPlanState::Aborted => RolloutDirection::Abort,
        OldPlanState::RolledBack => RolloutDirection::Rollback,
        _ => RolloutDirection::Forward,
    };
    rollout.insert("direction".to_owned(), json!(direction));
    // Format 14 does not say whether an obsolete action had been completed, so each counts as skipped.
    if let Some(Value::Object(obsolete)) = rollout.get_mut("obsolete") {
        obsolete.values_mut().for_each(|was_completed| *was_completed = json!(false));
    }
}

/// Reads a missing field as `null`.
fn read<T: for<'de> Deserialize<'de>>(object: &Object, field: &str) -> serde_json::Result<T> {
    T::deserialize(object.get(field).unwrap_or(&Value::Null))
}

fn rename(object: &mut Object, old: &str, new: &str) {
    if let Some(value) = object.remove(old) {
        object.insert(new.to_owned(), value);
    }
}

fn find_object<'a>(parent: &'a mut Object, field: &str) -> Result<&'a mut Object, ConversionError> {
    parent.get_mut(field).and_then(Value::as_object_mut).ok_or_else(|| ConversionError::NoObject(field.to_owned()))
}

fn as_object<'a>(value: &'a mut Value, name: &str) -> Result<&'a mut Object, ConversionError> {
    value.as_object_mut().ok_or_else(|| ConversionError::NoObject(name.to_owned()))
}
