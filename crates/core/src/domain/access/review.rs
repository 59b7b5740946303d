//! Decides whose approval of a plan counts.
//!
//! A cluster's policy can require several approvals, exclude the plan's author, and accept only people. One person must
//! not count twice by using a token or a second account.

use super::Principal;

/// The rules for the approvers of one plan.
#[derive(Clone, Copy, Debug)]
pub struct ApprovalRules<'a> {
    /// Who proposed the plan.
    pub author: &'a Principal,
    /// Whether the author's own approval counts.
    pub author_may_approve: bool,
    /// Whether the approval of a token counts.
    pub tokens_may_approve: bool,
}

/// Why an approval does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ineligibility<'a> {
    /// The plan needs the approval of people.
    Token,
    /// The approver counts as the author.
    Author,
    /// The approver counts as this earlier approver.
    Repeated(&'a Principal),
}

impl ApprovalRules<'_> {
    /// Checks that an approval by `approver` counts after those of `earlier`.
    ///
    /// # Errors
    /// Returns why it does not.
    pub fn check<'a>(
        &self,
        approver: &Principal,
        earlier: impl IntoIterator<Item = &'a Principal>,
    ) -> Result<(), Ineligibility<'a>> {
        if !self.tokens_may_approve && matches!(approver, Principal::Program { .. }) {
            return Err(Ineligibility::Token);
        }
        if let Some(other) = earlier.into_iter().find(|other| count_as_one(approver, other)) {
            return Err(Ineligibility::Repeated(other));
        }
        if !self.author_may_approve && count_as_one(approver, self.author) {
            return Err(Ineligibility::Author);
        }
        Ok(())
    }
}

/// A token counts as the person who created it, because that person has seen its secret. Two accounts with one
/// verified address are one person, as after a change of the provider.
fn count_as_one(one: &Principal, other: &Principal) -> bool {
    if one.is(other) {
        return true;
    }
    let (Some(one), Some(other)) = (one.person(), other.person()) else { return false };
    if one.issuer == other.issuer && one.subject == other.subject {
        return true;
    }
    match (&one.email, &other.email) {
        (Some(one), Some(other)) => one.eq_ignore_ascii_case(other),
        _ => false,
    }
}
