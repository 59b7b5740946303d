//! Handles the commands about the Raft group itself.
//!
//! Raft's own log entries change the set of voters. The state machine keeps what Raft does not:
//!
//! - It allocates member IDs, and never reuses one.
//! - It invites a new member with a join token, which is revoked when the member becomes a voter or is removed.
//! - It records the term of the newest leader, so that it can reject late commands from the executor of a former
//!   leader.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ClusterScope, Grants, MemberId, PrincipalName, Rejection, Role, is_peer_address};

use super::{Context, Outcome};
use crate::state::{AuditEvent, AuditOnlyOp, CommandReceipt, Invited, MemberChange, State, Token};

/// Maximum Raft member id. Ids are never reused, so this also limits the size of `members.removed`.
const MEMBERS_EVER_MAX: u64 = 10_000;

impl State {
    pub(super) fn change_members(
        &mut self,
        context: &Context<'_>,
        change: &MemberChange,
    ) -> Result<Outcome, Rejection> {
        match change {
            MemberChange::Add { .. } => self.add_member(context, change),
            MemberChange::Promote { member } => {
                if self.members.removed.contains(member) {
                    return Err(Rejection::conflict(format!("member {member} was removed")));
                }
                self.end_invitation(*member);
                Ok(outcome(*member, vec![AuditEvent::MemberPromoted { member: *member }]))
            }
            // A repeated removal succeeds without an audit record.
            MemberChange::Remove { member, .. } if self.members.removed.contains(member) => {
                Ok(outcome(*member, Vec::new()))
            }
            MemberChange::Remove { member, forced } => {
                self.end_invitation(*member);
                self.members.highest = self.members.highest.max(*member);
                self.members.removed.insert(*member);
                Ok(outcome(*member, vec![AuditEvent::MemberRemovalRequested { member: *member, forced: *forced }]))
            }
        }
    }

    /// Allocates the next member ID, and stores its join token.
    fn add_member(&mut self, context: &Context<'_>, change: &MemberChange) -> Result<Outcome, Rejection> {
        let MemberChange::Add { address, above, token, secret_sha256, expires_at } = change else {
            unreachable!("only called for MemberChange::Add")
        };
        if !is_peer_address(address) {
            return Err(Rejection::invalid("peer_address", &"is not HOST:PORT"));
        }
        if let Some((id, _)) =
            self.members.invited.iter().find(|(_, invited)| invited.address.eq_ignore_ascii_case(address))
        {
            return Err(Rejection::conflict(format!("member {id} was already added with the address {address}")));
        }
        // `above` is the highest ID in Raft's own membership. The command carries it because the initial members were
        // never added through this state machine, so `highest` can be lower.
        let member = self.members.highest.max(*above) + 1;
        if member > MEMBERS_EVER_MAX {
            return Err(Rejection::LimitExceeded { what: "member ids allocated".to_owned(), limit: MEMBERS_EVER_MAX });
        }
        let name = PrincipalName::new(&format!("member-{member}")).expect("`member-N` is a valid principal name");
        self.insert_token(Token {
            id: token.clone(),
            principal: context.by.principal.create_program(name),
            grants: Grants::one(Role::Joiner, ClusterScope::ALL),
            secret_sha256: secret_sha256.clone(),
            created_at: self.now,
            expires_at: Some(*expires_at),
            session_of: None,
        })?;
        self.members.highest = member;
        self.members.invited.insert(member, Invited { address: address.clone(), token: token.clone() });
        Ok(outcome(member, vec![AuditEvent::MemberAdded { member, address: address.clone() }]))
    }

    /// Registers the initial members of a Raft group that was restored from a backup. Deletes their ids from
    /// `members.removed`. Otherwise, a later request to remove one of them would look like a retry and not be audited.
    pub(in super::super) fn register_initial_members(&mut self, members: &BTreeSet<MemberId>) {
        for &member in members {
            self.members.removed.remove(&member);
            self.end_invitation(member);
            self.members.highest = self.members.highest.max(member);
        }
    }

    fn end_invitation(&mut self, member: MemberId) {
        if let Some(invited) = self.members.invited.remove(&member) {
            self.tokens.remove(&invited.token);
        }
    }

    /// Records a new leader's Raft term. From then on, commands from the executors of earlier terms are rejected.
    pub(super) fn fence_executors(&mut self, term: u64) -> Result<Outcome, Rejection> {
        self.check_term(term)?;
        self.executor_term = term;
        Ok(Outcome::default())
    }

    /// Rejects a command from the executor of an earlier Raft term. Raft alone does not stop such a command, because a
    /// former leader can forward it to the new leader.
    pub(super) fn check_term(&self, term: u64) -> Result<(), Rejection> {
        if term < self.executor_term {
            let newest = self.executor_term;
            return Err(Rejection::conflict(format!(
                "the executor of term {term} is fenced: the current term is {newest}"
            )));
        }
        Ok(())
    }
}

/// Writes an audit record for an operation on the Raft group, such as a leadership transfer. Changes no other state.
pub(super) fn note(what: &AuditOnlyOp) -> Outcome {
    match what {
        AuditOnlyOp::Transfer { member } => {
            outcome(*member, vec![AuditEvent::LeaderTransferRequested { member: *member }])
        }
        AuditOnlyOp::Move { member, address } => {
            outcome(*member, vec![AuditEvent::AddressChangeRequested { member: *member, address: address.clone() }])
        }
        AuditOnlyOp::Backup => Outcome { audit: vec![AuditEvent::BackupRequested], ..Outcome::default() },
    }
}

fn outcome(member: MemberId, audit: Vec<AuditEvent>) -> Outcome {
    let receipt = CommandReceipt { member: Some(member), ..CommandReceipt::default() };
    Outcome { subject: Some(member.to_string()), audit, receipt, ..Outcome::default() }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{Instant, TokenId};

    use super::*;
    use crate::state::fixture::command;
    use crate::state::{Applied, Op, Restoration, RestoreSource};

    fn submit(state: &mut State, op: Op) -> Applied {
        state.apply(&command(0, op))
    }

    fn change(state: &mut State, change: MemberChange) -> Result<MemberId, Rejection> {
        submit(state, Op::Member { change }).outcome.map(|receipt| receipt.member.expect("a member"))
    }

    fn add(port: u16, above: MemberId) -> MemberChange {
        MemberChange::Add {
            address: format!("127.0.0.1:{port}"),
            above,
            token: TokenId::new(&format!("join-{port}")).unwrap(),
            secret_sha256: "0".repeat(64),
            expires_at: Instant(u64::MAX),
        }
    }

    fn remove(member: MemberId) -> MemberChange {
        MemberChange::Remove { member, forced: false }
    }

    #[test]
    fn audit_only_operations_change_only_the_audit_log() {
        let mut state = State::default();
        let moved = AuditOnlyOp::Move { member: 3, address: "10.0.0.3:7474".into() };
        for (what, action, subject) in [
            (AuditOnlyOp::Transfer { member: 2 }, "member.transfer", Some("2")),
            (moved, "member.update", Some("3")),
            (AuditOnlyOp::Backup, "snapshot.save", None),
        ] {
            let mut before = state.clone();
            let applied = submit(&mut state, Op::Note { what });
            let record = applied.audit.expect("a record");
            assert_eq!((record.action.as_str(), record.subject.as_deref()), (action, subject));
            before.audit_head = state.audit_head.clone();
            before.now = state.now;
            assert_eq!(before, state);
        }
        let forced = submit(&mut state, Op::Member { change: MemberChange::Remove { member: 3, forced: true } });
        assert_eq!(forced.audit.unwrap().events, [AuditEvent::MemberRemovalRequested { member: 3, forced: true }]);
    }

    #[test]
    fn member_ids_are_never_reused() {
        let mut state = State::default();
        // The state has no record of the initial members 1 to 3. Only Raft's own membership lists them.
        assert_eq!(change(&mut state, remove(3)), Ok(3));
        assert_eq!(change(&mut state, add(1, 2)), Ok(4), "3 was used");
        assert_eq!(change(&mut state, remove(4)), Ok(4));
        assert_eq!(change(&mut state, add(1, 2)), Ok(5), "4 was used");
        assert_eq!(change(&mut state, add(2, 8)), Ok(9), "raft knows 8");
        assert_eq!(state.members.removed, [3, 4].into());
        assert!(change(&mut state, MemberChange::Promote { member: 4 }).is_err());
        assert_eq!(change(&mut state, remove(4)), Ok(4), "safe to repeat");
    }

    #[test]
    fn restore_clears_removal_and_invitation_of_initial_members() {
        let by = slotkeeper_core::domain::Actor::system("test");
        let mut state = State::default();
        change(&mut state, remove(1)).unwrap();
        change(&mut state, remove(2)).unwrap();
        assert_eq!(change(&mut state, add(1, 3)), Ok(4));
        let members = [1, 4].into();
        let source = RestoreSource::Snapshot { group: "old".to_owned(), index: 1 };
        let restoration =
            Restoration { at: Instant(9), by: &by, reason: "", source, members: &members, keeps_cache_values: false };
        state.restore(&restoration);
        assert!(state.members.invited.is_empty() && state.tokens.is_empty(), "member 4 has joined");
        for (member, audited) in [(1, true), (2, false), (4, true), (4, false)] {
            let applied = submit(&mut state, Op::Member { change: remove(member) });
            assert_eq!(applied.audit.is_some_and(|record| record.action == "member.remove"), audited, "{member}");
        }
        assert_eq!(change(&mut state, add(2, 1)), Ok(5));
    }

    #[test]
    fn promotion_or_removal_revokes_the_join_token() {
        let mut state = State::default();
        for (port, member) in [(1, 2), (2, 3)] {
            assert_eq!(change(&mut state, add(port, 1)), Ok(member));
        }
        let roles: Vec<Role> = state.tokens.values().map(|token| token.grants.as_slice()[0].role).collect();
        assert_eq!(roles, [Role::Joiner, Role::Joiner]);
        assert!(change(&mut state, add(2, 1)).is_err(), "the address is taken");
        change(&mut state, MemberChange::Promote { member: 2 }).unwrap();
        change(&mut state, remove(3)).unwrap();
        assert!(state.tokens.is_empty() && state.members.invited.is_empty());
        for address in ["nowhere", ":1", "a:0", "a:70000"] {
            let MemberChange::Add { above, token, secret_sha256, expires_at, .. } = add(1, 1) else { unreachable!() };
            let bad = MemberChange::Add { address: address.to_owned(), above, token, secret_sha256, expires_at };
            assert!(matches!(change(&mut state, bad), Err(Rejection::Invalid { .. })), "{address}");
        }
    }

    #[test]
    fn commands_from_earlier_terms_are_rejected() {
        let mut state = State::default();
        let system =
            |op| crate::state::Command { by: slotkeeper_core::domain::Actor::system("executor"), ..command(0, op) };
        let in_term = |term| system(Op::InTerm { term, what: Box::new(Op::Expire) });
        assert!(state.apply(&in_term(3)).outcome.is_ok());
        let fenced = state.apply(&system(Op::Lead { term: 5 }));
        assert!(fenced.outcome.is_ok() && fenced.audit.is_none());
        assert!(state.apply(&in_term(5)).outcome.is_ok());
        let late = state.apply(&in_term(4)).outcome.unwrap_err();
        assert!(late.to_string().contains("term 4 is fenced"), "{late}");
        assert!(state.apply(&system(Op::Lead { term: 4 })).outcome.is_err(), "the term must not decrease");
        assert!(submit(&mut state, Op::Lead { term: 9 }).outcome.is_err(), "only the executor may fence");
    }
}
