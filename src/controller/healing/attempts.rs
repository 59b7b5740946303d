//! Decides when the leader may propose another plan for a cluster's problems.
//!
//! While the [`Situation`] stays the same, the waits between attempts are 15 s, 30 s, 60 s and so on, up to 30 minutes.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::{FindingCode, HealingMode};
use tokio::time::Instant;

use super::tracker::Treatment;
use crate::controller::{Cluster, LastingProblem, ProblemSubject};

const BACKOFF_MIN: Duration = Duration::from_secs(15);
const BACKOFF_MAX: Duration = Duration::from_secs(30 * 60);

/// What the leader's choice of a plan depends on. If this changes, a plan that still waits for approval is withdrawn,
/// and the next attempt does not wait for the backoff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Situation {
    mode: HealingMode,
    problems: BTreeSet<(ProblemSubject, FindingCode, Option<Treatment>)>,
}

impl Situation {
    pub(super) fn of(cluster: &Cluster) -> Self {
        let mut problems = BTreeSet::new();
        for LastingProblem { subject, finding, .. } in &cluster.problems {
            problems.insert((subject.clone(), finding.name, Treatment::of(finding)));
        }
        Self { mode: cluster.policy.healing, problems }
    }
}

/// The leader's attempts to heal one cluster during one term.
pub(super) struct Attempts {
    /// What the last attempt was for.
    last: Option<Situation>,
    /// The wait that follows the last attempt.
    backoff: Duration,
    retry_at: Instant,
}

impl Attempts {
    pub(super) const fn new(now: Instant) -> Self {
        Self { last: None, backoff: BACKOFF_MIN, retry_at: now }
    }

    /// Returns whether an attempt for `situation` may be made now, and counts it if so.
    pub(super) fn begin_if_due(&mut self, situation: Situation) -> bool {
        let is_repeat = self.last.as_ref() == Some(&situation);
        if is_repeat && Instant::now() < self.retry_at {
            return false;
        }
        self.backoff = if is_repeat { (2 * self.backoff).min(BACKOFF_MAX) } else { BACKOFF_MIN };
        self.last = Some(situation);
        true
    }

    /// Counts the wait before the next attempt from now.
    pub(super) fn restart_wait(&mut self) {
        self.retry_at = Instant::now() + self.backoff;
    }

    /// Makes the next attempt count as the first.
    pub(super) fn forget(&mut self) {
        self.last = None;
    }

    /// Returns whether the last attempt was for another situation. A new leader does not know what its predecessor
    /// proposed a plan for, and assumes the `present` situation.
    pub(super) fn has_situation_changed(&mut self, present: &Situation) -> bool {
        *self.last.get_or_insert_with(|| present.clone()) != *present
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leader_that_inherits_a_plan_backs_off() {
        let situation = Situation { mode: HealingMode::Automatic, problems: BTreeSet::new() };
        let mut attempts = Attempts::new(Instant::now());
        assert!(!attempts.has_situation_changed(&situation));
        for wait_secs in [15, 30, 60] {
            attempts.restart_wait();
            tokio::time::advance(Duration::from_secs(wait_secs - 1)).await;
            assert!(!attempts.begin_if_due(situation.clone()), "before {wait_secs} s");
            tokio::time::advance(Duration::from_secs(1)).await;
            assert!(attempts.begin_if_due(situation.clone()), "after {wait_secs} s");
        }
    }
}
