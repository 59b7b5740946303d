//! What the reviewers of a plan must know and accept: who may approve it, which of its checks fail, and which risks
//! they must acknowledge.

use crate::domain::{Ack, ApprovalRules, Check, CheckLevel, FindingCode, NodeId, Plan, Risk};

impl Plan {
    /// Returns the rules for the plan's approvers.
    #[must_use]
    pub const fn approval_rules(&self) -> ApprovalRules<'_> {
        let Self { author_may_approve, tokens_may_approve, .. } = *self;
        ApprovalRules { author: &self.author, author_may_approve, tokens_may_approve }
    }

    /// Whether the plan has a result of the check `name`, at any level.
    #[must_use]
    pub fn has_check(&self, name: FindingCode) -> bool {
        self.checks.iter().any(|check| check.name == name)
    }

    /// Describes each check that has failed, as `NAME: TEXT`.
    #[must_use]
    pub fn list_failures(&self) -> Vec<String> {
        let failing = self.checks.iter().filter(|check| check.level == CheckLevel::Fail);
        failing.map(|check| format!("{}: {}", check.name, check.text)).collect()
    }

    /// Returns the checks that warn, with or without an acknowledgement.
    pub fn list_warnings(&self) -> impl Iterator<Item = &Check> {
        self.checks.iter().filter(|check| check.level == CheckLevel::Warn)
    }

    /// Returns the warnings that only a person may accept.
    pub fn list_harmful_warnings(&self) -> impl Iterator<Item = &Check> {
        self.checks.iter().filter(|check| check.is_harmful_warning())
    }

    /// Returns the acknowledgements that an approval needs.
    pub fn required_acks(&self) -> impl Iterator<Item = Ack> {
        self.checks.iter().filter(|check| check.needs_ack).map(|check| check.name.into())
    }

    /// Whether the plan needs an acknowledgement that the approval of `reviewed` does not include.
    #[must_use]
    pub fn has_risks_beyond(&self, reviewed: &Self) -> bool {
        // A check is known if `reviewed` needed the same acknowledgement, for at least the same nodes and causes.
        let is_known = |check: &Check| {
            let mut known = reviewed.checks.iter().filter(|known| known.needs_ack && known.name == check.name);
            known.any(|known| check.risks.is_subset(&known.risks))
        };
        self.checks.iter().any(|check| check.needs_ack && !is_known(check))
    }

    /// Returns the servers that join with their keys, because they were nodes of the cluster under another ID.
    pub fn list_returning_servers(&self) -> impl Iterator<Item = &NodeId> {
        // No action marks these servers. The check that asks the reviewer to accept them is their only record.
        let risks = self.checks.iter().flat_map(|check| &check.risks);
        risks.filter_map(|risk| if let Risk::NewIdentity(node) = risk { Some(node) } else { None })
    }
}
