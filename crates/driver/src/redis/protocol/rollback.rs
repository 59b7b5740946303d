//! Chooses the next step for a slot whose classic migration is rolled back. The parent module describes the migration.
//!
//! [`SlotPair::rollback_mode`] selects the kind of rollback. [`back`] returns the keys of a slot that the source still
//! owns, and [`abandon`] gives up on a slot that a third node has taken.

use slotkeeper_cluster_nodes::Flag;

use super::{Obstacle, SlotPair, SlotState, SlotStep, is_stale_flag, open_elsewhere};

/// Whether a slot is being migrated or rolled back, and which kind of rollback it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mode {
    /// Migrate from the source to the target.
    Forward,
    /// Roll back a slot that the target already owns, by migrating it with the roles swapped.
    Reverse,
    /// Roll back a slot that the source still owns, by returning the keys that have moved.
    ReturnKeys,
}

impl<N: PartialEq> SlotPair<'_, N> {
    /// Selects how to roll the slot back.
    pub(crate) fn rollback_mode(&self) -> Mode {
        let source = self.source;
        let target = self.target;
        if target.is_owner() {
            return Mode::Reverse;
        }
        let is_owned_by =
            |state: &SlotState<N>, shard: &[N]| state.owner.as_ref().is_some_and(|owner| shard.contains(owner));
        // The usual case: the hand-over has not happened.
        if !is_owned_by(source, self.to) || !is_owned_by(target, self.from) {
            return Mode::ReturnKeys;
        }
        // Each node names the other shard as the owner. One of them has claimed the slot, and then lost that claim in a
        // power failure or a failover. The node that has the keys must claim it again:
        //
        // - If that is the source, it was taking the slot back in this rollback. `Reverse` finishes that.
        // - Otherwise, `Forward` makes the target the owner first. The next probe then selects `Reverse`.
        let was_returned = source.keys > 0 || matches!(source.flag, Some(Flag::Importing(_)));
        if was_returned && target.keys == 0 { Mode::Reverse } else { Mode::Forward }
    }
}

/// Returns the next step of rolling back a slot that the source still owns. If the target owns it, use
/// [`forward`](super::forward) with the roles swapped.
///
/// # Errors
/// Returns an [`Obstacle`] if no step is safe.
pub fn back<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    let source = pair.source;
    let target = pair.target;
    #[cfg(any(test, feature = "test-util"))]
    assert!(!target.is_owner(), "a slot that the target owns needs a reverse migration");
    if !source.is_owner() {
        return Err(match &source.owner {
            Some(owner) => Obstacle::OwnedElsewhere { node: source.me.clone(), owner: owner.clone() },
            None => Obstacle::Unowned { node: source.me.clone() },
        });
    }
    match (&source.flag, &target.flag) {
        // Another tool is migrating the slot to a third node. Clearing the flag would hide the keys that the tool has
        // moved.
        (Some(Flag::Migrating(to)), _) if !pair.to.contains(to) => {
            Err(open_elsewhere(source, &Flag::Migrating(to.clone())))
        }
        // The source is closed first, because it rejects returning keys with `ASK` while the slot is `MIGRATING`.
        (Some(_), _) => Ok(SlotStep::CloseSource),
        // The target must send its keys back. It does not own the slot, so it can run `MIGRATE` only after the slot is
        // set to `IMPORTING`.
        (None, None) if target.keys > 0 => Ok(SlotStep::Import),
        (None, Some(Flag::Importing(from))) if pair.from.contains(from) => Ok(match target.keys {
            0 => SlotStep::CloseTarget,
            // Correct the target's view of the owner first. An importing node ignores gossip about the slot, and its
            // `MIGRATE` returns `CLUSTERDOWN` if it considers a failed node the owner.
            _ if target.owner.as_ref() != Some(&source.me) => SlotStep::Import,
            _ => SlotStep::MoveKeys,
        }),
        (None, Some(flag)) if is_stale_flag(pair, flag) => Ok(SlotStep::CloseTarget),
        (None, Some(flag)) => Err(open_elsewhere(target, flag)),
        (None, None) => Ok(SlotStep::Done),
    }
}

/// Returns the next step of clearing the `MIGRATING` and `IMPORTING` flags of a slot that is unassigned or owned by a
/// third node.
///
/// A rollback calls this if [`back`] has reported such an owner for longer than delayed gossip can explain. The slot
/// cannot return to the source then, so the rollback only removes its own flags.
///
/// # Errors
/// Returns an [`Obstacle`] if the source or target owns the slot, another tool has opened it, or closing it would hide
/// imported keys.
pub fn abandon<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    let source = pair.source;
    let target = pair.target;
    for (state, own_shard, other) in [(source, pair.from, pair.to), (target, pair.to, pair.from)] {
        // An importing node ignores gossip about the slot, so it may wrongly report the other shard as the owner.
        // Disregard that report.
        let ignores_gossip = matches!(state.flag, Some(Flag::Importing(_)));
        if let Some(owner) = &state.owner
            && (own_shard.contains(owner) || (other.contains(owner) && !ignores_gossip))
        {
            return Err(Obstacle::OwnedElsewhere { node: state.me.clone(), owner: owner.clone() });
        }
    }
    let close_if_empty = |state: &SlotState<N>, close: SlotStep| match state.keys {
        0 => Ok(close),
        keys => Err(Obstacle::Imported { node: state.me.clone(), keys }),
    };
    match (&source.flag, &target.flag) {
        (Some(Flag::Migrating(to)), _) if pair.to.contains(to) => Ok(SlotStep::CloseSource),
        (Some(Flag::Importing(from)), _) if pair.to.contains(from) => close_if_empty(source, SlotStep::CloseSource),
        (Some(flag), _) => Err(open_elsewhere(source, flag)),
        (None, Some(Flag::Importing(from))) if pair.from.contains(from) => {
            close_if_empty(target, SlotStep::CloseTarget)
        }
        (None, Some(flag)) if is_stale_flag(pair, flag) => Ok(SlotStep::CloseTarget),
        (None, Some(flag)) => Err(open_elsewhere(target, flag)),
        (None, None) => Ok(SlotStep::Done),
    }
}
