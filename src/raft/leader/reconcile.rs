//! A background task that makes two corrections to the membership, which no admin requests:
//!
//! - It completes a change of the voters that an earlier leader has left in joint consensus.
//! - It records the new peer address of a member that is alone in its group. Such a member has no peer to mislead. In a
//!   larger group, an admin must run `member set`.

use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;

use super::change::{ChangeLock, finish_joint_change, is_in_joint_consensus, set_address};
use crate::raft::state_machine::Core;
use crate::raft::status::is_leader;
use crate::raft::types::Types;

/// How often `reconcile` looks for unfinished work.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// Replaces `RECONCILE_INTERVAL` while a starting member waits for its address to be recorded.
const ADDRESS_RETRY_DELAY: Duration = Duration::from_millis(5);

/// This member's peer address from its startup configuration.
#[derive(Clone)]
pub(crate) struct OwnAddress {
    pub(crate) address: String,
    /// That list describes the group's first start, so an admin may since have changed the address with `member set`.
    pub(crate) is_from_initial_members: bool,
}

/// Runs on every member, and acts while that member is the leader. Never returns.
pub(crate) async fn reconcile(core: Core, change_lock: ChangeLock, mut own_address: Option<OwnAddress>) {
    loop {
        let metrics = core.metrics().borrow_watched().clone();
        // Poll more often while the membership lacks this member's configured address, because the member is not ready
        // until the address is recorded.
        let pause =
            if must_record_address(&metrics, own_address.as_ref()) { ADDRESS_RETRY_DELAY } else { RECONCILE_INTERVAL };
        sleep(pause).await;
        let metrics = core.metrics().borrow_watched().clone();
        if !is_leader(&metrics) {
            continue;
        }
        // If a change is running, the joint consensus is its own and it will complete it.
        let Ok(_guard) = change_lock.try_lock() else { continue };
        let new_address = own_address.as_ref().filter(|own| must_record_address(&metrics, Some(own)));
        let outcome = if is_in_joint_consensus(&metrics) {
            finish_joint_change(&core).await
        } else if let Some(own) = new_address {
            set_address(&core, metrics.id, &own.address).await
        } else {
            if metrics.membership_config.membership().nodes().count() == 1 {
                // The startup address needs no further syncing. Forget it, so that it cannot overwrite an address that
                // `member set` sets later.
                own_address = None;
            }
            continue;
        };
        tracing::info!("reconciled the membership: {outcome:?}");
    }
}

/// Whether this member is alone in its group and should replace its recorded address with `own`.
pub(crate) fn must_record_address(metrics: &RaftMetrics<Types>, own: Option<&OwnAddress>) -> bool {
    let Some(own) = own else { return false };
    if is_placeholder(&own.address) {
        return false;
    }
    let mut nodes = metrics.membership_config.membership().nodes();
    // Continue only if the group has exactly one member.
    let (Some((&id, recorded)), None) = (nodes.next(), nodes.next()) else { return false };
    if id != metrics.id || recorded.addr == own.address {
        return false;
    }
    // An address from `--initial-members` must not undo a later `member set`, so it replaces only a placeholder.
    !own.is_from_initial_members || is_placeholder(&recorded.addr)
}

/// Members without a peer listener, and restored ones, have an address with port 0.
fn is_placeholder(address: &str) -> bool {
    address.ends_with(":0")
}
