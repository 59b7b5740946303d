//! The views of tokens, audit records and the members of the controller's group.

use slotkeeper_core::wire::{AuditView, MemberRole, MemberView, TokenView};

use crate::controller::{AuditRecord, Member, Membership, Status, Token};

pub fn token(token: &Token) -> TokenView {
    TokenView {
        id: token.id.clone(),
        principal: token.principal.clone(),
        grants: token.grants.clone(),
        created_at: token.created_at.into(),
        expires_at: token.expires_at.map(Into::into),
        is_session: token.session_of.is_some(),
    }
}

pub fn audit(record: AuditRecord) -> AuditView {
    AuditView {
        seq: record.seq,
        summary: record.summary(),
        events: record.events_json(),
        at: record.at.into(),
        by: record.by.principal,
        role: record.by.role,
        token: record.by.token,
        action: record.action,
        cluster: record.cluster,
        subject: record.subject,
        reason: record.reason,
        generation: record.version.map(|version| version.generation.0),
        epoch: record.version.map(|version| version.epoch.0),
        previous: record.previous,
        hash: record.hash,
    }
}

/// Lists the members of the controller's Raft group from local state, without replication progress.
pub fn known_members(status: &Status) -> Vec<MemberView> {
    let member = |(id, address): &(u64, String)| MemberView {
        id: *id,
        peer_address: address.clone(),
        leader: status.leader == Some(*id),
        role: if status.voters.contains(id) { MemberRole::Voter } else { MemberRole::Learner },
        matched: None,
        lag: None,
        last_contact_ms: None,
    };
    status.members.iter().map(member).collect()
}

pub fn member(member: Member) -> MemberView {
    MemberView {
        id: member.id,
        peer_address: member.address,
        leader: member.leader,
        role: match member.standing {
            Membership::Voter => MemberRole::Voter,
            Membership::Learner => MemberRole::Learner,
            Membership::Invited => MemberRole::Invited,
        },
        matched: member.matched,
        lag: member.lag,
        last_contact_ms: member.last_contact_ms,
    }
}
