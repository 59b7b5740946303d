//! Finds *stray keys* on the target of a classic (key-by-key) migration: keys in a slot that the target neither owns
//! nor imports.
//!
//! Suppose that an abandoned move has left `user:1` on the target, and a client has since deleted that key on the
//! source. If slot migration began again, the source would redirect `GET user:1` to the target with `ASK`, and the
//! deleted value would be back. The driver therefore looks for stray keys before it first sends `CLUSTER SETSLOT ...
//! IMPORTING` for a batch of slots, and fails the move if it finds any.
//!
//! A `NodeProbe` is a fresh reading of one node: each slot's owner, `MIGRATING` or `IMPORTING` flag, and key count.

use slotkeeper_core::domain::{Remedy, Slot, plural};

use crate::Reason;
use crate::redis::hints;
use crate::redis::probe::NodeProbe;

/// Returns the reason to refuse the move of `slots` if the target has stray keys in them.
///
/// `None` means that there are none, or that a migration of `slots` has already begun.
pub(super) fn find_stray_keys(slots: &[Slot], source: &NodeProbe, target: &NodeProbe) -> Option<Reason> {
    // If the source has flagged a slot or no longer owns it, a migration has begun. The keys on the target may then be
    // the moved ones, which are valid.
    if !slots.iter().all(|slot| source.slot_state(*slot).is_stable_owner()) {
        return None;
    }
    // Keys in a slot that the target imports or owns are not stray.
    let is_closed = |slot: &Slot| target.flag(*slot).is_none() && !target.owns(*slot);
    describe_stray_keys(&slots.iter().copied().filter(is_closed).collect::<Vec<_>>(), target)
}

/// Returns an error message about the keys that `target` holds in `slots`, with the advice to abort and run a repair.
/// Returns `None` if it holds none. The caller must pass only slots in which the target should have no keys.
pub(super) fn describe_stray_keys(slots: &[Slot], target: &NodeProbe) -> Option<Reason> {
    let stray: Vec<Slot> = slots.iter().copied().filter(|slot| target.slot_state(*slot).keys > 0).collect();
    if stray.is_empty() {
        return None;
    }
    let keys: u64 = stray.iter().map(|slot| target.slot_state(*slot).keys).sum();
    let message = format!(
        "{} already holds {} in {} without owning it, and the move could bring back deleted keys",
        target.node,
        plural(keys, "key"),
        hints::format_slots(&stray)
    );
    Some(Reason::new(message, Remedy::AbortAndRepair))
}
