//! Selects the warnings of a plan that its messages and log lines carry.
//!
//! A reviewer reads a plan's warnings on its page. If the leader approves the plan, no one opens that page.

use std::fmt;

use serde::Serialize;
use slotkeeper_core::domain::{Check, FindingCode, PlanId, PlanState};
use slotkeeper_render::addresses::Addresses;

use crate::controller::Cluster;

/// What a message about a plan says of warnings.
#[derive(Default)]
pub(super) struct Warnings {
    /// The warnings that the leader has accepted for the request, and those for which it leaves the plan to a person.
    pub list: Vec<Warning>,
    /// Why the plan waits for a person, if that is because of its warnings.
    pub review_reason: Option<String>,
}

/// A warning whose text names nodes by their addresses.
#[derive(PartialEq, Eq, Serialize)]
pub(super) struct Warning {
    code: FindingCode,
    message: String,
}

impl Warnings {
    pub fn of(cluster: &Cluster, id: &PlanId) -> Self {
        let Some(record) = cluster.plans.get(id) else { return Self::default() };
        // A plan that a follow-up continues has no message of its own.
        let earlier = record.earlier.iter().filter_map(|id| cluster.plans.get(id)).filter(|old| old.rollout.is_some());
        let unreviewed = earlier.chain([record]).filter(|record| record.is_approved_by_leader());
        let mut checks: Vec<&Check> = unreviewed.flat_map(|record| record.plan.list_warnings()).collect();
        let mut warnings = Self::default();
        if record.state() == PlanState::Proposed {
            checks.extend(cluster.list_warnings_for_person(record));
            warnings.review_reason = cluster.explain_warnings(record);
        }
        if checks.is_empty() {
            return warnings;
        }
        let addresses = Addresses::of_topology(&cluster.planned_topology());
        for check in checks {
            let warning = Warning { code: check.name, message: addresses.replace_ids(&check.text) };
            if !warnings.list.contains(&warning) {
                warnings.list.push(warning);
            }
        }
        warnings
    }

    /// Returns all warnings in one line, or `None` if there are none.
    pub fn join(&self) -> Option<String> {
        let texts: Vec<String> = self.list.iter().map(ToString::to_string).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}
