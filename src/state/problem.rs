//! The problems of a cluster. See decision 0027.
//!
//! The leader can propose a plan as a problem's remedy. Problems are replicated, so that each is announced once,
//! whichever member leads. `apply::problems` updates them.

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Check, FindingCode, Instant, NodeId, Remedy, ShardId};

use super::{BASE_VERSION, Cluster, VERSION_18};

/// Maximum number of problems per cluster. The outage of a zone would otherwise flood the webhook.
pub const PROBLEMS_MAX: usize = 32;

/// What a problem is about. A node that dies and then returns empty has one problem, although its finding changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemSubject {
    /// The cluster as a whole, or slots that no single node accounts for.
    Cluster,
    /// A node that is down, unhealthy or out of line with the topology.
    Node(NodeId),
    /// A shard that has no replica.
    Redundancy(ShardId),
    /// A shard that will soon refuse writes.
    Memory(ShardId),
    /// Any other standing risk that has a remedy, such as too many primaries on one host.
    Risk(FindingCode),
}

impl ProblemSubject {
    /// Returns the first command version that has this subject.
    #[must_use]
    pub const fn version(&self) -> u16 {
        if matches!(self, Self::Risk(_)) { VERSION_18 } else { BASE_VERSION }
    }
}

/// A problem that has lasted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastingProblem {
    /// What the problem is about. A cluster has at most one problem for each subject.
    pub subject: ProblemSubject,
    /// The latest finding, with its remedy.
    pub finding: Check,
    /// The text of the finding with which the problem began, and by which people know it.
    pub first_text: String,
    /// When the leader recorded the problem, which is one grace period after it was first seen.
    pub since: Instant,
    /// Whether a person has closed or stopped the leader's plan for this finding. The leader does not repeat it then.
    pub is_declined: bool,
    /// Why the leader cannot plan the remedy, although that is one which it follows by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

impl LastingProblem {
    /// Returns whether the finding is that a node does not reply, or that another server replies in its place.
    #[must_use]
    pub const fn is_absence(&self) -> bool {
        matches!(self.finding.name, FindingCode::Unreachable | FindingCode::OtherNode)
    }

    /// Returns whether the remedy is a repair, which would also end every other problem of that kind.
    #[must_use]
    pub fn calls_for_repair(&self) -> bool {
        self.finding.remedy.as_deref().is_some_and(Remedy::is_repair)
    }
}

impl Cluster {
    /// Returns whether `node` has the problem that it does not reply, or has left the cluster.
    #[must_use]
    pub fn is_absent(&self, node: &NodeId) -> bool {
        let subject = ProblemSubject::Node(node.clone());
        let Some(problem) = self.problems.iter().find(|problem| problem.subject == subject) else { return false };
        problem.is_absence() || problem.finding.name == FindingCode::MissingNode
    }

    /// Returns whether `problem` is that a node which serves slots is gone.
    #[must_use]
    pub fn is_outage(&self, problem: &LastingProblem) -> bool {
        matches!(&problem.subject, ProblemSubject::Node(node) if problem.is_absence() && self.serves_slots(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Op;
    use crate::state::fixture::id;

    #[test]
    fn only_a_report_of_a_standing_risk_needs_an_upgraded_group() {
        let code = FindingCode::PrimariesConcentrated;
        for (subject, version) in [(ProblemSubject::Cluster, 17), (ProblemSubject::Risk(code), 18)] {
            let found = vec![(subject.clone(), Check::warn(code, "crowded"))];
            for op in [
                Op::ReportProblems { cluster: id("main"), found, ended: Vec::new() },
                Op::ReportProblems { cluster: id("main"), found: Vec::new(), ended: vec![subject.clone()] },
                Op::ExplainProblem { cluster: id("main"), subject, obstacle: None },
            ] {
                assert_eq!(op.version(), version, "{op:?}");
            }
        }
    }
}
