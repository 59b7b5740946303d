//! Lists and changes the members of the Raft group. The API calls this.
//!
//! A new member goes through three steps:
//!
//! 1. An administrator invites it with [`MemberAdmin::add`], and gets a join token.
//! 2. The new process presents that token to [`MemberAdmin::join`], and becomes a learner.
//! 3. Once it has caught up, [`MemberAdmin::promote`] makes it a voter.
//!
//! Membership is stored in two places. Raft's own configuration has the voters and learners, and the state machine has
//! the invitations and the removed ids. If a crash comes between the two updates, the leader's task
//! `finish_member_changes` finishes the change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slotkeeper_core::domain::{Actor, Instant, MemberId, Preparation, Rejection, TokenId};
use tokio::time::{self, sleep};
use tracing::{info, warn};

use super::{Caller, ControlError, Controller, Divergence, Op, ids, tokens};
use crate::raft::{GroupChange, GroupError};
use crate::state::{AuditOnlyOp, Invited, MemberChange, Members};

const JOIN_TOKEN_TTL_MS: u64 = 24 * 3600 * 1000;

const PENDING_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time that the original request has to finish a membership change before the leader takes over.
const PENDING_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A member's role in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// Votes in elections and counts towards the quorum.
    Voter,
    /// Replicates the log but does not vote.
    Learner,
    /// Has a join token but has not joined yet.
    Invited,
}

/// A current or invited member of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's id.
    pub id: MemberId,
    /// The member's peer address.
    pub address: String,
    /// The member's role.
    pub standing: Membership,
    /// Whether the member is the leader.
    pub leader: bool,
    /// The index of the last entry replicated to the member, if a leader reports it.
    pub matched: Option<u64>,
    /// The number of log entries by which the member is behind the leader.
    pub lag: Option<u64>,
    /// Milliseconds since the member last responded to the leader.
    pub last_contact_ms: Option<u64>,
}

/// The id and join token of a new member.
pub struct Invitation {
    /// The new member's id.
    pub member: MemberId,
    /// The join token, `sk_<id>_<secret>`. It cannot be retrieved again.
    pub token: String,
    /// When the token expires.
    pub expires_at: Instant,
}

/// The result of removing a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// The member is out of the group.
    Done,
    /// A forced removal is waiting for a quorum. The group may be unable to accept writes until it completes.
    Pending,
}

/// The configuration that a joining member receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The group's id.
    pub group_id: String,
    /// The joining member's id.
    pub member: MemberId,
    /// The joining member's peer address.
    pub address: String,
    /// Every member's peer address.
    pub members: BTreeMap<MemberId, String>,
}

impl From<GroupError> for ControlError {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::NotFound(member) => Rejection::not_found("member", &member).into(),
            GroupError::Refused(reason) => Rejection::conflict(reason).into(),
            // Only a forced removal can be pending, and `MemberAdmin::remove` handles that case.
            GroupError::Pending(_) => Self::Timeout,
            GroupError::Raft(error) => error.into(),
        }
    }
}

/// Bootstraps the Raft group, lists its members, and changes them and the leader.
#[derive(Clone, Copy)]
pub struct MemberAdmin<'a> {
    pub(super) controller: &'a Controller,
}

impl MemberAdmin<'_> {
    /// Lists members by ascending id. Uses the leader's view, or the local view if there is no leader.
    pub async fn list(self) -> Vec<Member> {
        let invited = self.invited();
        let known = self.controller.group().members().await;
        // Like `status`, do not report a leader that has been out of contact for too long.
        let has_leader = self.controller.status().leader.is_some();
        let mut members = Vec::new();
        let mut known_ids = Vec::new();
        for status in known {
            known_ids.push(status.id);
            members.push(Member {
                id: status.id,
                address: status.address,
                standing: if status.voter { Membership::Voter } else { Membership::Learner },
                leader: status.leader && has_leader,
                matched: status.matched,
                lag: status.lag,
                last_contact_ms: status.last_contact_ms,
            });
        }
        let waiting = invited.into_iter().filter(|(id, _)| !known_ids.contains(id));
        members.extend(waiting.map(|(id, invited)| Member {
            id,
            address: invited.address,
            standing: Membership::Invited,
            leader: false,
            matched: None,
            lag: None,
            last_contact_ms: None,
        }));
        members.sort_by_key(|member| member.id);
        members
    }

    /// Returns the members whose silence has been announced, each with its peer address.
    #[must_use]
    pub fn list_silent(self) -> BTreeMap<MemberId, String> {
        self.controller.read(|state| state.members.silent.clone())
    }

    /// Returns the members whose state the leader has found to differ from that of others.
    #[must_use]
    pub fn list_diverged(self) -> BTreeMap<MemberId, Divergence> {
        self.controller.read(|state| state.members.diverged.clone())
    }

    /// Allocates an id and a join token for a new member.
    ///
    /// # Errors
    /// Fails if the address is in use. A retry with the same idempotency key fails, because the token is not stored.
    pub async fn add(self, caller: &Caller, address: &str) -> Result<Invitation, ControlError> {
        self.controller.linearize().await?;
        let members = self.controller.group().members().await;
        if let Some(member) = members.iter().find(|member| member.address.eq_ignore_ascii_case(address)) {
            return Err(Rejection::conflict(format!("member {} already uses the address {address}", member.id)).into());
        }
        // Port 0 means that the member does not listen for peers, so the new one could not reach it.
        if let [only] = members.as_slice()
            && only.address.ends_with(":0")
        {
            let reason = "the only member has no peer listener: restart it with the setting peer_listen and \
                 either mutual TLS or peer_secret_file";
            return Err(Rejection::conflict(reason).into());
        }
        // The state machine chooses an id above this one, because it does not know Raft's configuration.
        let above = members.iter().map(|member| member.id).max().unwrap_or_default();
        let token = TokenId::new(&format!("join{}", ids::token_id(&self.controller.random().bits())))
            .expect("a generated id has only valid characters");
        let secret = ids::secret(&self.controller.random().bits());
        let expires_at = self.controller.now().plus_ms(JOIN_TOKEN_TTL_MS);
        let change = MemberChange::Add {
            address: address.to_owned(),
            above,
            token: token.clone(),
            secret_sha256: tokens::sha256(&secret),
            expires_at,
        };
        let receipt = self.controller.submit(caller, Op::Member { change }).await?;
        let member = receipt.member.unwrap_or_default();
        if receipt.repeated {
            let reason = format!(
                "member {member} was added by an earlier request with this idempotency key, and its token was shown \
                 only then: remove the member and add it again"
            );
            return Err(Rejection::conflict_until(reason, Preparation::ReplaceMember).into());
        }
        Ok(Invitation { member, token: format!("sk_{token}_{secret}"), expires_at })
    }

    /// Adds an invited member to the group as a learner. The principal's join token identifies the member. Idempotent.
    ///
    /// # Errors
    /// Fails if the token has no pending invitation or the group is unavailable.
    pub async fn join(self, by: &Actor) -> Result<Joined, ControlError> {
        self.controller.tokens().linearize_for(by).await?;
        let invited = self.invited().into_iter().find(|(_, invited)| by.token.as_ref() == Some(&invited.token));
        let Some((id, Invited { address, .. })) = invited else {
            return Err(Rejection::conflict_until(
                "this token has no pending invitation: add the member again for a new one",
                Preparation::ReplaceMember,
            )
            .into());
        };
        self.controller.group().change_group(GroupChange::AddLearner { id, address: address.clone() }).await?;
        let members =
            self.controller.group().members().await.into_iter().map(|member| (member.id, member.address)).collect();
        Ok(Joined { group_id: self.controller.status().group_id, member: id, address, members })
    }

    /// Promotes a learner to voter.
    ///
    /// # Errors
    /// Fails if the member is unknown or has not caught up, or if the group is unavailable.
    pub async fn promote(self, caller: &Caller, member: MemberId) -> Result<(), ControlError> {
        // Fail fast without a leader. The membership change itself would retry past the client's timeout. That change
        // also bypasses the state machine, which normally rejects a revoked token, so `linearize_for` checks the token.
        self.controller.tokens().linearize_for(&caller.actor).await?;
        self.controller.group().change_group(GroupChange::Promote { id: member }).await?;
        let invited = self.invited().contains_key(&member);
        if invited {
            let change = MemberChange::Promote { member };
            self.controller.submit(caller, Op::Member { change }).await?;
        }
        Ok(())
    }

    /// Permanently removes a member, whether or not it is running. A leader transfers leadership first.
    ///
    /// # Errors
    /// Fails if the member is unknown, the removal is unsafe, or the group is unavailable.
    pub async fn remove(self, caller: &Caller, member: MemberId, force: bool) -> Result<Removal, ControlError> {
        self.controller.linearize().await?;
        let remove = |dry_run| GroupChange::Remove { id: member, force, dry_run };
        // Once the state machine has recorded the removal, the leader retries it until it succeeds. If Raft refuses the
        // change after that point, return `Unavailable`, because `Rejected` would imply that nothing changed.
        let convert_error = |error: GroupError| match error {
            GroupError::Refused(reason) if self.was_removed(member) => ControlError::Unavailable(format!(
                "member {member} is marked for removal, which will finish automatically: {reason}"
            )),
            error => error.into(),
        };
        // A dry run refuses an unsafe removal before anything is recorded. A member that is only invited, or whose
        // removal is being repeated, is not in Raft's configuration.
        let in_raft_config = match self.controller.group().change_group(remove(true)).await {
            Ok(()) => true,
            Err(GroupError::NotFound(_)) if self.invited().contains_key(&member) || self.was_removed(member) => false,
            Err(error) => return Err(convert_error(error)),
        };
        // Record the removal first, so that the member learns of it while it still receives the log.
        let change = MemberChange::Remove { member, forced: force };
        self.controller.submit(caller, Op::Member { change }).await?;
        if in_raft_config {
            match self.controller.group().change_group(remove(false)).await {
                // `NotFound` means that the member has already been removed.
                Ok(()) | Err(GroupError::NotFound(_)) => {}
                Err(GroupError::Pending(reason)) => {
                    warn!("{reason}");
                    return Ok(Removal::Pending);
                }
                Err(error) => return Err(convert_error(error)),
            }
        }
        Ok(Removal::Done)
    }

    /// Changes a member's peer address. The member must already be listening there. Idempotent.
    ///
    /// # Errors
    /// Fails if the member has not joined or is unreachable at the address, or if the group is unavailable.
    pub async fn set_address(self, caller: &Caller, member: MemberId, address: &str) -> Result<(), ControlError> {
        self.controller.linearize().await?;
        let change = |dry_run| GroupChange::Move { id: member, address: address.to_owned(), dry_run };
        match self.controller.group().change_group(change(true)).await {
            Err(GroupError::NotFound(_)) if self.invited().contains_key(&member) => {
                let reason = format!("member {member} has not joined yet: remove it, and add one with the new address");
                return Err(Rejection::conflict_until(reason, Preparation::ReplaceMember).into());
            }
            checked => checked?,
        }
        // Audit the change before it is made, unless this request repeats one that has succeeded.
        let known = self.controller.group().members().await;
        let has_address = known.iter().any(|known| known.id == member && known.address == address);
        if !has_address {
            self.controller
                .submit(caller, Op::Note { what: AuditOnlyOp::Move { member, address: address.to_owned() } })
                .await?;
        }
        Ok(self.controller.group().change_group(change(false)).await?)
    }

    /// Transfers leadership to a voter. The request is audited before it is attempted.
    ///
    /// # Errors
    /// Fails if the member is not a voter or does not become the leader.
    pub async fn transfer_leadership(self, caller: &Caller, to: MemberId) -> Result<(), ControlError> {
        self.controller.linearize().await?;
        let members = self.list().await;
        let Some(member) = members.iter().find(|member| member.id == to) else {
            return Err(Rejection::not_found("member", &to).into());
        };
        if member.standing == Membership::Voter && !member.leader {
            self.controller.submit(caller, Op::Note { what: AuditOnlyOp::Transfer { member: to } }).await?;
        }
        match self.controller.group().change_group(GroupChange::Transfer { to, or_another: false }).await {
            // The transfer may have succeeded despite the error.
            Err(GroupError::Raft(error)) => match self.controller.status().leader {
                Some(leader) if leader == to => Ok(()),
                Some(leader) => Err(ControlError::Unavailable(format!(
                    "member {to} did not become the leader: the leader is member {leader}"
                ))),
                None => Err(error.into()),
            },
            result => Ok(result?),
        }
    }

    /// Transfers leadership to any eligible member. Called before shutdown.
    pub async fn hand_over(self) {
        self.controller.group().hand_over().await;
    }

    fn invited(self) -> BTreeMap<MemberId, Invited> {
        self.controller.read(|state| state.members.invited.clone())
    }

    fn was_removed(self, member: MemberId) -> bool {
        self.controller.read(|state| state.members.removed.contains(&member))
    }
}

/// Omits the secret join token from the debug output.
impl std::fmt::Debug for Invitation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Invitation").field("member", &self.member).finish_non_exhaustive()
    }
}

/// The remaining step of a membership change that a crash has interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PendingChange {
    /// The member is recorded as removed, but is still in the Raft configuration.
    Remove(MemberId),
    /// The member is a Raft voter, but is still recorded as invited.
    RecordPromotion(MemberId),
}

/// Finishes interrupted membership changes while this member is the leader.
pub(super) async fn finish_member_changes(controller: &Controller) {
    let leading = controller.leading();
    let mut tracked: Option<(PendingChange, time::Instant)> = None;
    loop {
        sleep(PENDING_CHECK_INTERVAL).await;
        let is_leader = leading.borrow().is_some();
        let found = if is_leader { pending_member_change(controller) } else { None };
        let Some(pending) = found else {
            tracked = None;
            continue;
        };
        // The request that began the change may still be running, so wait until the same step has stayed undone.
        let since = match tracked {
            Some((earlier, since)) if earlier == pending => since,
            _ => time::Instant::now(),
        };
        if since.elapsed() < PENDING_GRACE_PERIOD {
            tracked = Some((pending, since));
            continue;
        }
        tracked = None;
        match finish_member_change(controller, pending).await {
            Ok(()) => info!(?pending, "finished an interrupted membership change"),
            Err(error) => warn!(?pending, %error, "could not finish an interrupted membership change; retrying"),
        }
    }
}

fn pending_member_change(controller: &Controller) -> Option<PendingChange> {
    let status = controller.status();
    controller.read(|state| find_pending(&status.members, &status.voters, &state.members))
}

/// Compares the `members` and `voters` of Raft's configuration with what the state machine has `recorded`.
fn find_pending(
    members: &[(MemberId, String)],
    voters: &BTreeSet<MemberId>,
    recorded: &Members,
) -> Option<PendingChange> {
    if let Some((id, _)) = members.iter().find(|(id, _)| recorded.removed.contains(id)) {
        return Some(PendingChange::Remove(*id));
    }
    voters.iter().copied().find(|id| recorded.invited.contains_key(id)).map(PendingChange::RecordPromotion)
}

async fn finish_member_change(controller: &Controller, pending: PendingChange) -> Result<(), ControlError> {
    match pending {
        PendingChange::Remove(id) => {
            let change = GroupChange::Remove { id, force: false, dry_run: false };
            Ok(controller.group().change_group(change).await?)
        }
        PendingChange::RecordPromotion(member) => {
            let change = MemberChange::Promote { member };
            controller.submit(&Caller::system("members"), Op::Member { change }).await.map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::TokenId;

    use super::*;
    use crate::state::Invited;

    #[test]
    fn mismatch_between_record_and_raft_is_a_pending_change() {
        let invited = |id: MemberId| (id, Invited { address: format!("m{id}:1"), token: TokenId::new("t").unwrap() });
        let recorded = Members {
            highest: 6,
            invited: [invited(4), invited(5)].into(),
            removed: [2, 3].into(),
            ..Members::default()
        };
        let pending = |members: &[MemberId], voters: &[MemberId]| {
            let members: Vec<(MemberId, String)> = members.iter().map(|id| (*id, format!("m{id}:1"))).collect();
            find_pending(&members, &voters.iter().copied().collect(), &recorded)
        };
        assert_eq!(pending(&[1, 4, 6], &[1, 6]), None, "4 is a learner, and 5 has not joined");
        assert_eq!(pending(&[1, 3, 4], &[1, 3, 4]), Some(PendingChange::Remove(3)));
        assert_eq!(pending(&[1, 4], &[1, 4]), Some(PendingChange::RecordPromotion(4)));
    }
}
