//! Tells lasting problems from passing ones. Performs no I/O, and reads no clock.
//!
//! Once per second, the leader's healer passes in a `Checkup` with the present findings. The tracker compares it with
//! the problems that the replicated state has recorded, and says what to commit:
//!
//! - A subject that has had some finding for [`GRACE_PERIOD`] becomes a problem.
//! - A problem takes on another finding once that has lasted for [`CHANGE_PERIOD`].
//! - A problem ends once its subject has had no finding for [`RECOVERY_PERIOD`].
//!
//! It also says when a [`Treatment`] is due, which is the plan that the leader proposes for a problem. The timers are
//! only in the leader's memory, so a new leader restarts them.

use std::collections::BTreeMap;
use std::time::Duration;

use slotkeeper_core::domain::{Check, Remedy};

use super::checkup::{Checkup, Restraint};
use crate::controller::{LastingProblem, ProblemSubject};
use crate::state::PROBLEMS_MAX;

/// How long a finding must last to become a problem. With the default node timeout, Redis ends a failover in about 20
/// s.
pub const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The same for a finding that is normal for some minutes.
const SLOW_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// How long a finding must be gone before its problem ends, so that a server which keeps crashing has only one.
const RECOVERY_PERIOD: Duration = Duration::from_secs(10);
/// How long another finding must last to replace that of a problem, so that one failed poll withdraws no plan.
const CHANGE_PERIOD: Duration = Duration::from_secs(5);

/// The kinds of request that the leader proposes, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Treatment {
    /// A repair of all drift.
    Repair,
    /// The removal of nodes that are no longer in use.
    Removal,
    /// A rebalance by memory.
    Rebalance,
    /// Switchovers that spread the primaries.
    Spread,
}

impl Treatment {
    /// Returns the request for the remedy of `finding`, unless that needs a server, a fact or a decision from a person.
    #[must_use]
    pub fn of(finding: &Check) -> Option<Self> {
        match finding.remedy.as_deref()? {
            remedy if remedy.is_repair() => Some(Self::Repair),
            Remedy::Remove(_) => Some(Self::Removal),
            Remedy::RebalanceMemory => Some(Self::Rebalance),
            Remedy::BalancePrimaries => Some(Self::Spread),
            _ => None,
        }
    }
}

/// The changes to commit to the recorded problems.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ProblemUpdate {
    /// The new problems, and those with another finding.
    pub found: Vec<(ProblemSubject, Check)>,
    /// The problems that are over.
    pub ended: Vec<ProblemSubject>,
}

/// The time for which the checkups have had a finding for one subject. That of a node outlasts short gaps.
#[derive(Debug)]
struct Streak {
    /// Since when the subject has had any finding.
    since: Duration,
    /// Since when the checkups have lacked the finding.
    paused_at: Option<Duration>,
    finding: Check,
    /// Since when the finding has had this code and this remedy.
    finding_since: Duration,
    treatment: Option<Treatment>,
    /// Since when the finding has called for this treatment.
    treatment_since: Duration,
}

/// The history of one cluster's findings during one term. All times count from the same origin.
#[derive(Debug, Default)]
pub struct ProblemTracker {
    streaks: BTreeMap<ProblemSubject, Streak>,
    /// Since when no checkup has shown each recorded problem.
    absent_since: BTreeMap<ProblemSubject, Duration>,
}

impl ProblemTracker {
    /// Takes in a checkup, and returns how the `recorded` problems must change.
    pub fn record(&mut self, checkup: &Checkup, recorded: &[LastingProblem], now: Duration) -> ProblemUpdate {
        self.extend_streaks(checkup, now);
        ProblemUpdate {
            found: self.list_found(checkup, recorded, now),
            ended: self.track_absent(checkup, recorded, now),
        }
    }

    /// Returns the findings that have lasted long enough to become a problem, or to replace the finding of one.
    fn list_found(
        &self,
        checkup: &Checkup,
        recorded: &[LastingProblem],
        now: Duration,
    ) -> Vec<(ProblemSubject, Check)> {
        let mut found = Vec::new();
        // The number of problems is limited, so that the outage of a whole zone does not flood the webhook.
        let mut room = PROBLEMS_MAX.saturating_sub(recorded.len());
        for (subject, finding) in &checkup.findings {
            let streak = &self.streaks[subject];
            if checkup.restraint == Some(Restraint::PartialView) && *subject != ProblemSubject::Cluster {
                continue;
            }
            let grace_period = if checkup.slow.contains(subject) { SLOW_GRACE_PERIOD } else { GRACE_PERIOD };
            let is_due = match recorded.iter().find(|problem| problem.subject == *subject) {
                Some(known) => !is_same_kind(&known.finding, finding) && now >= streak.finding_since + CHANGE_PERIOD,
                None if room > 0 && now >= streak.since + grace_period => {
                    room -= 1;
                    true
                }
                None => false,
            };
            if is_due {
                found.push((subject.clone(), finding.clone()));
            }
        }
        found
    }

    /// Notes which recorded problems the checkup lacks, and returns those that have been absent for long enough to end.
    fn track_absent(&mut self, checkup: &Checkup, recorded: &[LastingProblem], now: Duration) -> Vec<ProblemSubject> {
        let previously_absent = std::mem::take(&mut self.absent_since);
        let mut ended = Vec::new();
        // While the leader cannot reach most primaries, the lack of a finding does not show that a problem is over. The
        // timers have been cleared above, so the recovery period starts again afterwards.
        if checkup.restraint == Some(Restraint::PartialView) {
            return ended;
        }
        for problem in recorded.iter().filter(|problem| !checkup.findings.contains_key(&problem.subject)) {
            let since = previously_absent.get(&problem.subject).copied().unwrap_or(now);
            self.absent_since.insert(problem.subject.clone(), since);
            if now >= since + RECOVERY_PERIOD {
                ended.push(problem.subject.clone());
            }
        }
        ended
    }

    fn extend_streaks(&mut self, checkup: &Checkup, now: Duration) {
        self.streaks.retain(|subject, streak| {
            if checkup.findings.contains_key(subject) {
                return true;
            }
            // A server in a crash loop is up for a few seconds at a time.
            let paused_at = *streak.paused_at.get_or_insert(now);
            matches!(subject, ProblemSubject::Node(_)) && now < paused_at + RECOVERY_PERIOD
        });
        for (subject, finding) in &checkup.findings {
            let treatment = Treatment::of(finding);
            let new = Streak {
                since: now,
                paused_at: None,
                finding: finding.clone(),
                finding_since: now,
                treatment,
                treatment_since: now,
            };
            let streak = self.streaks.entry(subject.clone()).or_insert(new);
            let was_paused = streak.paused_at.take().is_some();
            if was_paused || !is_same_kind(&streak.finding, finding) {
                streak.finding = finding.clone();
                streak.finding_since = now;
            }
            if was_paused || streak.treatment != treatment {
                streak.treatment = treatment;
                streak.treatment_since = now;
            }
        }
    }

    /// Returns the treatment that the finding for `subject` has called for during a whole grace period.
    pub fn find_due_treatment(&self, subject: &ProblemSubject, now: Duration) -> Option<Treatment> {
        let streak = self.streaks.get(subject).filter(|streak| streak.paused_at.is_none())?;
        if now >= streak.treatment_since + GRACE_PERIOD { streak.treatment } else { None }
    }
}

/// Compares two findings without their text, which can change with every survey, as an amount of memory does.
fn is_same_kind(one: &Check, other: &Check) -> bool {
    one.name == other.name && one.remedy == other.remedy
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{FindingCode, Instant};

    use super::*;

    fn node() -> ProblemSubject {
        ProblemSubject::Node("a".parse().unwrap())
    }

    fn find(remedy: Remedy) -> Checkup {
        let finding = Check { remedy: Some(Box::new(remedy)), ..Check::fail(FindingCode::Unreachable, "a is down") };
        Checkup { findings: BTreeMap::from([(node(), finding)]), ..Checkup::default() }
    }

    fn record(checkup: &Checkup) -> Vec<LastingProblem> {
        let finding = checkup.findings[&node()].clone();
        vec![LastingProblem {
            subject: node(),
            first_text: finding.text.clone(),
            finding,
            since: Instant(0),
            is_declined: false,
            obstacle: None,
        }]
    }

    /// Returns the first of `seconds` at which `checkup` leads to a report.
    fn find_first_report(
        tracker: &mut ProblemTracker,
        checkup: &Checkup,
        recorded: &[LastingProblem],
        mut seconds: std::ops::Range<u64>,
    ) -> Option<u64> {
        seconds
            .find(|second| tracker.record(checkup, recorded, Duration::from_secs(*second)) != ProblemUpdate::default())
    }

    #[test]
    fn only_a_lasting_recovery_restarts_the_grace_period() {
        for (returns_at, reported_at) in [(35, 35), (40, 70)] {
            let mut tracker = ProblemTracker::default();
            let down = find(Remedy::ReachNode);
            assert_eq!(find_first_report(&mut tracker, &down, &[], 0..29), None);
            assert_eq!(find_first_report(&mut tracker, &Checkup::default(), &[], 29..returns_at), None);
            assert_eq!(find_first_report(&mut tracker, &down, &[], returns_at..99), Some(reported_at));
        }
    }

    #[test]
    fn problem_ends_after_ten_seconds_in_which_the_leader_could_see_it() {
        let mut tracker = ProblemTracker::default();
        let down = find(Remedy::ReachNode);
        let recorded = record(&down);
        let blind = Checkup { restraint: Some(Restraint::PartialView), ..Checkup::default() };
        assert_eq!(find_first_report(&mut tracker, &Checkup::default(), &recorded, 0..9), None);
        assert_eq!(find_first_report(&mut tracker, &down, &recorded, 9..10), None);
        assert_eq!(find_first_report(&mut tracker, &blind, &recorded, 10..100), None);
        assert_eq!(find_first_report(&mut tracker, &Checkup::default(), &recorded, 100..200), Some(110));
    }

    #[test]
    fn new_remedy_has_a_grace_period_of_its_own() {
        let mut tracker = ProblemTracker::default();
        let dead = find(Remedy::Replace(Vec::new()));
        assert_eq!(find_first_report(&mut tracker, &dead, &record(&dead), 0..100), None);
        assert_eq!(tracker.find_due_treatment(&node(), Duration::from_secs(100)), None);
        assert_eq!(find_first_report(&mut tracker, &find(Remedy::Repair), &record(&dead), 100..110), Some(105));
        let due = [129, 130].map(|second| tracker.find_due_treatment(&node(), Duration::from_secs(second)));
        assert_eq!(due, [None, Some(Treatment::Repair)]);
    }
}
