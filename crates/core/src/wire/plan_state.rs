//! The JSON form of a [`PlanState`]: the fields `state` and `state_reason`, which are the same in every resource.
//!
//! A resource includes them with `#[serde(flatten, with = "plan_state")]`.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{Activity, PlanState};

/// The state of a plan, and the reason for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateView {
    /// The state.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::plan_state))]
    pub state: String,
    /// The reason, in the states that have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::state_reason))]
    pub state_reason: Option<String>,
}

impl From<PlanState> for StateView {
    fn from(state: PlanState) -> Self {
        Self { state: state.as_str().to_owned(), state_reason: state.reason().map(str::to_owned) }
    }
}

impl StateView {
    /// Returns the state, or `None` if this release does not know it.
    #[must_use]
    pub fn parse(&self) -> Option<PlanState> {
        PlanState::list_all().into_iter().find(|state| {
            let has_name = self.state == state.as_str() || self.state == name_for_movers(*state);
            has_name && self.state_reason.as_deref() == state.reason()
        })
    }
}

/// A state or a reason, by which a query selects plans.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct StateName(String);

impl TryFrom<String> for StateName {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        let name = Self(text);
        if PlanState::list_all().into_iter().any(|state| name.matches(state)) {
            return Ok(name);
        }
        Err(format!("expected a reason such as paused, or one of {}", PlanState::NAMES.join(", ")))
    }
}

impl StateName {
    /// Returns whether `state` has this name or this reason.
    #[must_use]
    pub fn matches(&self, state: PlanState) -> bool {
        self.0 == state.as_str() || Some(self.0.as_str()) == state.reason()
    }
}

/// The mover protocol reads only `state`. There, `running` means that pending actions may begin.
fn name_for_movers(state: PlanState) -> &'static str {
    match state {
        PlanState::Running(Activity::Pausing) => "pausing",
        PlanState::Running(Activity::Aborting) => "aborting",
        PlanState::Running(Activity::RollingBack) => "rolling_back",
        _ => state.as_str(),
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
pub(super) fn serialize<S: Serializer>(state: &PlanState, serializer: S) -> Result<S::Ok, S::Error> {
    StateView::from(*state).serialize(serializer)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
pub(super) fn serialize_for_movers<S: Serializer>(state: &PlanState, serializer: S) -> Result<S::Ok, S::Error> {
    StateView { state: name_for_movers(*state).to_owned(), ..StateView::from(*state) }.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PlanState, D::Error> {
    let view = StateView::deserialize(deserializer)?;
    view.parse().ok_or_else(|| {
        let reason = view.state_reason.as_deref().unwrap_or("none");
        D::Error::custom(format!("unknown plan state `{}` with the reason `{reason}`", view.state))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::domain::StopReason;
    use crate::wire::RolloutBrief;

    #[test]
    fn every_state_survives_its_json_form() {
        let mut names = Vec::new();
        for state in PlanState::list_all() {
            assert_eq!(StateView::from(state).parse(), Some(state));
            names.push(state.as_str());
        }
        names.dedup();
        assert_eq!(names, PlanState::NAMES);
    }

    #[test]
    fn cluster_names_the_state_as_the_mover_protocol_does() {
        for (state, name, reason) in [
            (PlanState::Running(Activity::Moving), "running", "moving"),
            (PlanState::Running(Activity::RollingBack), "rolling_back", "rolling-back"),
            (PlanState::Running(Activity::Aborting), "aborting", "aborting"),
            (PlanState::Stopped(StopReason::Paused), "stopped", "paused"),
        ] {
            let brief = RolloutBrief { state, cause: None, reason: None };
            let json = json!({"state": name, "state_reason": reason});
            assert_eq!(json!(brief), json);
            assert_eq!(from_value::<RolloutBrief>(json).unwrap(), brief);
        }
    }
}
