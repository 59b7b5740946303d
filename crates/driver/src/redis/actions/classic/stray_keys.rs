//! Finds *stray keys* on the target of a classic (key-by-key) migration: keys that it holds in the action's slots
//! although it neither owns nor imports them, for example from an abandoned move.
//!
//! Setting such a slot to `IMPORTING` would show those keys to clients, even if they have long been deleted on the
//! source. The first attempt of an action therefore checks its *probes*, the fresh readings of both nodes, and blocks
//! the slots.

use slotkeeper_core::domain::{Remedy, Slot, plural};

use crate::Reason;
use crate::redis::hints;
use crate::redis::probe::NodeProbe;

/// Finds keys that the target holds from before the action, if no slot is open yet. They may have been deleted or
/// changed on the source since, and opening their slot would show them to clients.
pub(super) fn find_stray_keys(slots: &[Slot], source: &NodeProbe, target: &NodeProbe) -> Option<Reason> {
    if !slots.iter().all(|slot| source.slot_state(*slot).is_stable_owner()) {
        return None;
    }
    let is_closed = |slot: &Slot| target.flag(*slot).is_none() && !target.owns(*slot);
    describe_stray_keys(&slots.iter().copied().filter(is_closed).collect::<Vec<_>>(), target)
}

/// Describes the keys that `target` holds in `slots`, if any.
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
