//! Says at which times a plan may begin its actions.
//!
//! A plan follows the present windows of its cluster's policy, from which only urgent work is exempt. If its request
//! names windows, it keeps to those too, and is never urgent.

use slotkeeper_core::domain::{HealthStatus, Instant, NodeState, Window, opens_at};

use super::{Cluster, Edit, PlanRecord, Request};

/// Why a plan whose windows never open cannot run.
pub const NO_COMMON_WINDOW: &str = "the time windows of the request and those of the cluster never overlap";

const WEEK_MS: u64 = 7 * 24 * 3_600_000;

/// The time windows of a plan. It may act while both lists allow that. An empty list allows any time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Windows {
    own: Vec<Window>,
    policy: Vec<Window>,
}

impl Windows {
    /// Returns when the plan may act next, or `None` if it may now. If the lists have no minute in common, that is
    /// more than a week ahead.
    #[must_use]
    pub fn opens_at(&self, now: Instant) -> Option<Instant> {
        let mut at = now;
        while at.since_ms(now) <= WEEK_MS
            && let Some(later) = opens_at(&self.own, at).or_else(|| opens_at(&self.policy, at))
        {
            at = later;
        }
        (at != now).then_some(at)
    }

    /// Returns whether a change of the policy has left the plan no time.
    #[must_use]
    pub fn never_open(&self, now: Instant) -> bool {
        self.opens_at(now).is_some_and(|at| at.since_ms(now) > WEEK_MS)
    }

    /// Returns the windows to show, and to estimate with: those of the request, or else those of the policy.
    #[must_use]
    pub fn list(&self) -> &[Window] {
        if self.own.is_empty() { &self.policy } else { &self.own }
    }
}

impl From<&[Window]> for Windows {
    fn from(own: &[Window]) -> Self {
        Self { own: own.to_vec(), policy: Vec::new() }
    }
}

impl Cluster {
    /// Returns the time windows to which the next actions of the plan are confined.
    #[must_use]
    pub fn find_windows(&self, record: &PlanRecord) -> Windows {
        if record.has_urgent_work() { Windows::default() } else { self.find_ordinary_windows(record) }
    }

    /// Returns the time windows for the work of the plan that is not urgent.
    #[must_use]
    pub fn find_ordinary_windows(&self, record: &PlanRecord) -> Windows {
        if record.follows_policy {
            Windows { own: record.request.windows().to_vec(), policy: self.policy.limits.windows.clone() }
        } else {
            Windows::from(record.copied_windows())
        }
    }

    /// Returns the time windows to which the start of the plan is confined. Most starts only create a rollout, which
    /// then waits. A plan with windows of its own waits in the queue instead, so that others can pass it.
    pub(super) fn find_start_windows(&self, record: &PlanRecord) -> Windows {
        let has_own_windows = record.follows_policy && record.request.names_windows();
        // The failover of an unhealthy owner may need the nodes that wait for their return.
        let is_needed_for_failover = record.is_return() && self.has_unhealthy_owner();
        if has_own_windows || (self.driver.capabilities().runs_at_once && !is_needed_for_failover) {
            self.find_windows(record)
        } else {
            Windows::default()
        }
    }

    fn has_unhealthy_owner(&self) -> bool {
        let mut shards = self.shards.values().zip(self.table.counts());
        shards.any(|(shard, slots)| slots > 0 && self.health_status(&shard.value.primary) == HealthStatus::Unhealthy)
    }
}

impl PlanRecord {
    /// Returns whether this is a plan with which the leader returns lost nodes to service.
    fn is_return(&self) -> bool {
        let returns_node = |edit: &Edit| matches!(edit, Edit::SetState { from: NodeState::Lost, .. });
        self.plan.author.is_system() && self.edits.iter().any(returns_node)
    }

    /// Returns the time windows of a plan of command version 17.
    pub(super) fn copied_windows(&self) -> &[Window] {
        self.later_windows.as_ref().unwrap_or(&self.plan.limits.windows)
    }
}

impl Request {
    /// Returns the time windows that the request names.
    #[must_use]
    pub fn windows(&self) -> &[Window] {
        self.limits.as_ref().and_then(|limits| limits.windows.as_deref()).unwrap_or_default()
    }

    /// Returns whether the request says when it is to run.
    #[must_use]
    pub fn names_windows(&self) -> bool {
        !self.windows().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixture::id;

    #[test]
    fn plan_acts_only_while_both_lists_are_open() {
        // The Unix epoch began on a Thursday.
        let hour = |hours: u64| Instant(hours * 3_600_000);
        let with_policy = |policy| Windows { own: vec![id("mon-sun 02:00-05:00")], policy: vec![id(policy)] };
        let windows = with_policy("fri 04:00-09:00");
        assert_eq!(
            [0, 3, 28, 29].map(|now| windows.opens_at(hour(now))),
            [28, 28, 0, 196].map(|at| (at > 0).then(|| hour(at)))
        );
        assert!(!windows.never_open(hour(29)));
        assert!(with_policy("fri 05:00-09:00").never_open(hour(3)));
    }
}
