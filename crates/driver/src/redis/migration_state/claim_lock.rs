//! The lock that lets one action at a time hand slots over to a target.
//!
//! A key-by-key migration from the source S to the target T ends with `CLUSTER SETSLOT <slot> NODE T` on two kinds of
//! nodes:
//!
//! 1. The *veto* is that command on other primaries. They then do not vote for a replica of S that still asks for the
//!    slot, because T has a higher config epoch. If S failed and such a replica were elected, it would take the slot
//!    back, and T would delete the keys.
//! 2. The *claim* is that command on T. T makes itself the owner, raises its config epoch if necessary, and broadcasts
//!    the list of all its slots.
//!
//! Suppose that action A has placed its veto for slot 5, and that action B then claims slot 9. T broadcasts a list
//! without slot 5, which cancels the veto of A. An action therefore holds the lock from before its veto until after its
//! claim.

use tokio::time::Instant;

/// The lock of one target. The value is `Some` while claims are postponed until the target's epoch has spread. All
/// actions share that wait.
pub(crate) type ClaimLock = tokio::sync::Mutex<Option<EpochWait>>;

/// The timers of a target whose claims are postponed. A veto works only if the other primaries know that the target's
/// config epoch exceeds the source's. Until they do, `actions::epoch::announce` raises the epoch with
/// `CLUSTER BUMPEPOCH`, and spreads it with a `PUBLISH` or leaves that to gossip.
#[derive(Debug)]
pub(crate) struct EpochWait {
    /// When a claim was first postponed for this reason.
    pub(crate) since: Instant,
    /// When the driver last tried to spread the epoch.
    pub(crate) announced_at: Instant,
}
