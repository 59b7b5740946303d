//! Decides when the leader may propose another plan for a cluster's problems.
//!
//! While the [`Situation`] stays the same, the waits between attempts are 15 s, 30 s, 60 s and so on, up to 30 minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slotkeeper_core::domain::{FindingCode, HealingMode};
use tokio::time::Instant;

use super::tracker::Treatment;
use crate::controller::{Cluster, LastingProblem, ProblemSubject};

const BACKOFF_MIN: Duration = Duration::from_secs(15);
const BACKOFF_MAX: Duration = Duration::from_secs(30 * 60);

/// What the leader's choice of a plan depends on. If this changes, a plan that still waits for approval is planned
/// again, and the next attempt does not wait for the backoff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Situation {
    mode: HealingMode,
    has_maintenance: bool,
    problems: BTreeSet<(ProblemSubject, FindingCode, Option<Treatment>)>,
}

impl Situation {
    pub(super) fn of(cluster: &Cluster) -> Self {
        let mut problems = BTreeSet::new();
        for LastingProblem { subject, finding, .. } in &cluster.problems {
            problems.insert((subject.clone(), finding.name, Treatment::of(finding)));
        }
        Self { mode: cluster.policy.healing, has_maintenance: !cluster.maintenance.is_empty(), problems }
    }
}

/// What has changed since the leader made a plan.
pub(super) enum SituationChange {
    None,
    Mode,
    Problems,
}

/// The leader's attempts to heal one cluster during one term.
pub(super) struct Attempts {
    /// What the last attempt at each treatment was for.
    last: BTreeMap<Treatment, Situation>,
    /// The wait that follows the last attempt.
    backoff: Duration,
    retry_at: Instant,
}

impl Attempts {
    pub(super) const fn new(now: Instant) -> Self {
        Self { last: BTreeMap::new(), backoff: BACKOFF_MIN, retry_at: now }
    }

    /// Returns whether an attempt for `situation` may be made now, and counts it if so.
    pub(super) fn begin_if_due(&mut self, treatment: Treatment, situation: Situation) -> bool {
        let is_repeat = self.last.get(&treatment) == Some(&situation);
        if is_repeat && Instant::now() < self.retry_at {
            return false;
        }
        self.backoff = if is_repeat { (2 * self.backoff).min(BACKOFF_MAX) } else { BACKOFF_MIN };
        self.last.insert(treatment, situation);
        true
    }

    /// Returns whether the attempt that has just begun repeats the one before it.
    pub(super) fn is_repetition(&self) -> bool {
        self.backoff > BACKOFF_MIN
    }

    /// Counts the wait before the next attempt from now.
    pub(super) fn restart_wait(&mut self) {
        self.retry_at = Instant::now() + self.backoff;
    }

    /// Makes the next attempt count as the first.
    pub(super) fn forget(&mut self) {
        self.last.clear();
    }

    /// Notes that the open plan for `treatment` is now for the `present` situation, and returns how that differs from
    /// the former one. A new leader does not know what its predecessor proposed a plan for, and assumes no change.
    pub(super) fn note_situation(&mut self, treatment: Treatment, present: Situation) -> SituationChange {
        match self.last.get(&treatment) {
            // The plan is withdrawn. The former situation stays, so that the next attempt does not wait.
            Some(former) if former.mode != present.mode => SituationChange::Mode,
            Some(former) if *former == present => SituationChange::None,
            _ => match self.last.insert(treatment, present) {
                Some(_) => SituationChange::Problems,
                None => SituationChange::None,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leader_that_inherits_a_plan_backs_off() {
        let situation = Situation { mode: HealingMode::Automatic, has_maintenance: false, problems: BTreeSet::new() };
        let mut attempts = Attempts::new(Instant::now());
        assert!(matches!(attempts.note_situation(Treatment::Repair, situation.clone()), SituationChange::None));
        for wait_secs in [15, 30, 60] {
            attempts.restart_wait();
            tokio::time::advance(Duration::from_secs(wait_secs - 1)).await;
            assert!(!attempts.begin_if_due(Treatment::Repair, situation.clone()), "before {wait_secs} s");
            tokio::time::advance(Duration::from_secs(1)).await;
            assert!(attempts.begin_if_due(Treatment::Repair, situation.clone()), "after {wait_secs} s");
        }
    }
}
