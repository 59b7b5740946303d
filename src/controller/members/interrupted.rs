//! Finishes the changes of the group's members that a crash has interrupted.
//!
//! Membership is stored in two places. Raft's own configuration has the voters and learners, and the state machine has
//! the invitations and the removed ids. A crash can come between the two updates.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::MemberId;
use tokio::time::{self, sleep};
use tracing::{info, warn};

use crate::controller::{Caller, ControlError, Controller, Op};
use crate::raft::GroupChange;
use crate::state::{MemberChange, Members};

const PENDING_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time that the original request has to finish a membership change before the leader takes over.
const PENDING_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The remaining step of an interrupted membership change. A change updates both the state machine and the Raft
/// configuration, and a crash can occur between the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PendingChange {
    /// The member is recorded as removed, but is still in the Raft configuration.
    Remove(MemberId),
    /// The member is a Raft voter, but is still recorded as invited.
    RecordPromotion(MemberId),
}

/// Finishes interrupted membership changes while this member is the leader.
pub(in crate::controller) async fn finish_member_changes(controller: &Controller) {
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
