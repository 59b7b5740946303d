//! The views of tokens, audit records and the members of the controller's group.

use slotkeeper_core::domain::{ClusterId, Slot};
use slotkeeper_core::wire::{AuditView, MemberRole, MemberView, SlotMoveView, TokenView};
use slotkeeper_render::addresses::Addresses;

use crate::controller::{AuditRecord, Member, Membership, MoveCause, Status, Token};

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
    // Some events quote a message, which can have further IDs.
    let names = record.names();
    let summary = Addresses::of_ids(&names.nodes, &names.shards).replace_ids(&record.summary());
    AuditView {
        seq: record.seq,
        summary,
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

/// Returns the moves in `history`, which has the records about `slot`, newest first.
pub fn slot_moves(history: &[AuditRecord], cluster: &ClusterId, slot: Slot) -> Vec<SlotMoveView> {
    let mut moves = Vec::new();
    for (index, record) in history.iter().enumerate() {
        let Some((route, plan)) = record.find_move(cluster, slot) else { continue };
        let (author, approvers) = match plan {
            // The plan's author and approvers have not chosen its rollback.
            Some(plan) if route.cause == MoveCause::Rollback => {
                let request = history[index..].iter().find(|record| record.rolls_back(&plan.id));
                (&request.unwrap_or(record).by.principal, Vec::new())
            }
            Some(plan) => (&plan.author, plan.approvers.clone()),
            None => (&record.by.principal, Vec::new()),
        };
        let reason = plan.map_or(record.reason.as_ref(), |plan| Some(&plan.reason));
        moves.push(SlotMoveView {
            at: record.at.into(),
            from: route.from.clone(),
            to: route.to.clone(),
            cause: route.cause.as_str().to_owned(),
            plan: plan.map(|plan| plan.id.clone()),
            author: author.clone(),
            approvers,
            reason: reason.filter(|reason| !reason.is_empty()).cloned(),
            seq: record.seq,
        });
    }
    moves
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
