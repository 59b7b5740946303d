//! Combines findings into the checks that the reviewer of a plan reads.
//!
//! A [`Finding`] is one fact, such as "this target has no replica". A [`Check`] is the stored text of one or more
//! adjacent findings of the same kind. For example, two `NoReplica` findings become "one failure can lose all keys that
//! have moved: FIRST; SECOND".

use super::lists::summarize;
use super::{Finding, Severity};
use crate::domain::{Check, CheckLevel};

/// The text around a list of findings, such as advice that would otherwise be repeated for each node.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Frame {
    before: &'static str,
    after: &'static str,
}

impl Check {
    /// Returns a check for each finding. Neighbors that say the same about different nodes share one check.
    #[must_use]
    pub fn list(findings: &[Finding]) -> Vec<Self> {
        findings.chunk_by(share_check).map(|group| combine(&group[0], group)).collect()
    }
}

impl From<Finding> for Check {
    fn from(finding: Finding) -> Self {
        combine(&finding, std::slice::from_ref(&finding))
    }
}

/// A finding is serialized as its check, for example when it is sent to another controller. The original variant cannot
/// be recovered from that, so the receiver gets `Recorded`, which only wraps the check.
impl From<Check> for Finding {
    fn from(check: Check) -> Self {
        Self::Recorded(check)
    }
}

fn share_check(first: &Finding, second: &Finding) -> bool {
    let is_combinable = frame(first).is_some();
    is_combinable
        && frame(first) == frame(second)
        && first.code() == second.code()
        && first.severity() == second.severity()
}

/// Builds the check for `group`. `first` is its first finding, whose code, severity and frame all others share.
fn combine(first: &Finding, group: &[Finding]) -> Check {
    let Frame { before, after } = frame(first).unwrap_or_default();
    let severity = first.severity();
    Check {
        name: first.code(),
        level: match severity {
            Severity::Note => CheckLevel::Ok,
            Severity::Warn | Severity::Ack => CheckLevel::Warn,
            Severity::Fail => CheckLevel::Fail,
        },
        text: format!("{before}{}{after}", summarize(group)),
        // `Ack` is a warning that the reviewer must explicitly acknowledge in order to approve the plan.
        needs_ack: severity == Severity::Ack,
        // What exactly such an acknowledgement accepts, such as the missing replica of one particular shard.
        risks: group.iter().flat_map(Finding::risks).collect(),
        nodes: group.iter().flat_map(Finding::nodes).collect(),
        // A check has room for one remedy, so the first is used.
        remedy: group.iter().find_map(Finding::remedy).map(Box::new),
    }
}

/// Returns the text that goes before and after a list of findings of this kind.
///
/// An empty frame combines the findings without adding text. `None` gives each finding a check of its own.
const fn frame(finding: &Finding) -> Option<Frame> {
    let (before, after) = match finding {
        Finding::NoReplica { .. } | Finding::NoReachableReplica { .. } | Finding::NoPersistence { .. } => {
            ("one failure can lose all keys that have moved: ", "")
        }
        Finding::NoWayBack(_) => ("this plan is one-way and cannot be rolled back: ", ""),
        Finding::MissingModule { .. } => {
            ("", ": without a module, a server rejects its keys and commands; load it first, unless it is unused")
        }
        Finding::UnknownFacts { .. } => ("", "; allow INFO, CONFIG GET and ACL USERS for complete checks"),
        Finding::TooFewReplicas { .. } => ("", "; add a replica, or lower that setting on the shard's servers"),
        Finding::UnloadableCopy { .. } => ("", "; upgrade it before it needs a full synchronization"),
        Finding::ReplicaUnready { .. } => (
            "",
            ": wait for the initial sync or restore replication, then propose the plan again; or drain the replica too \
             (as lost if the primary is lost), which moves the slots to other shards",
        ),
        Finding::ReplicaAhead { .. } | Finding::UnreadReplica { .. } => (
            "",
            "; a replica that reconnects loses the keys that its primary lacks, which is harmless only if they have \
             expired or were deleted; to keep the replica's data instead, stop its primary and repair again",
        ),
        Finding::UnknownReplica { .. } => {
            ("", "; if the nodes have forgotten a replica, repair with its address in the option `add`")
        }
        Finding::AbandonedKeys { .. }
        | Finding::CachingClients(_)
        | Finding::CommandsDenied { .. }
        | Finding::DetachedReplica { .. }
        | Finding::DifferentSettings { .. }
        | Finding::Eviction { .. }
        | Finding::KeyspaceSubscribers(_)
        | Finding::LittleMemory { .. }
        | Finding::Lockout { .. }
        | Finding::MembershipError(_)
        | Finding::Method { .. }
        | Finding::MovedKeysLost(_)
        | Finding::NoMethod(_)
        | Finding::OnlyPinsRemain(_)
        | Finding::OutOfMemory(_)
        | Finding::RejectsWrites { .. }
        | Finding::ReplicaBehind { .. }
        | Finding::ReplicaSynchronizing(_)
        | Finding::ReplicaTooSmall { .. }
        | Finding::ReplicaUnlinked(_)
        | Finding::SampleErrors(_)
        | Finding::ShardedChannels(_)
        | Finding::SlotsRemain { .. }
        | Finding::StaleReplica { .. }
        | Finding::UnexplainedMemory(_)
        | Finding::UnknownMemory(_) => ("", ""),
        _ => return None,
    };
    Some(Frame { before, after })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{FindingCode, Named, NodeId, Risk};

    fn lack_module(node: &str) -> Finding {
        let node = Named { id: NodeId::new(node).unwrap(), name: format!("{node}:6379") };
        Finding::MissingModule { node, source: "s:6379".to_owned(), module: "json".to_owned(), is_known: true }
    }

    #[test]
    fn acknowledgement_covers_the_findings_that_the_text_omits() {
        let nodes = ["a", "b", "c", "d", "e"];
        let [check] = Check::list(&nodes.map(lack_module)).try_into().unwrap();
        assert_eq!((check.name, check.level, check.needs_ack), (FindingCode::MissingModule, CheckLevel::Warn, true));
        assert!(check.text.contains("c:6379") && !check.text.contains("d:6379"), "{}", check.text);
        let risks = nodes.map(|node| Risk::MissingModule(NodeId::new(node).unwrap(), "json".to_owned()));
        assert_eq!(check.risks, risks.into());
        assert_eq!(check.nodes, nodes);
    }

    #[test]
    fn findings_of_different_severity_or_without_a_frame_stay_apart() {
        let too_small = Finding::ReplicaTooSmall { node: "r:1".to_owned(), used_bytes: 2, max_bytes: 1 };
        let note = || Finding::InputNote("odd".to_owned());
        let checks = Check::list(&[Finding::UnknownMemory("t:1".to_owned()), too_small, note(), note()]);
        let levels: Vec<CheckLevel> = checks.iter().map(|check| check.level).collect();
        assert_eq!(levels, [CheckLevel::Warn, CheckLevel::Fail, CheckLevel::Warn, CheckLevel::Warn]);
    }

    #[test]
    fn finding_of_a_newer_release_can_be_read() {
        let json = serde_json::json!({"name": "solar-flare", "level": "fail", "text": "it is hot", "needs_ack": false});
        let finding: Finding = serde_json::from_value(json.clone()).unwrap();
        assert_eq!((finding.code().as_str(), finding.severity()), ("solar-flare", Severity::Fail));
        assert_eq!(serde_json::to_value(finding).unwrap(), json);
    }
}
