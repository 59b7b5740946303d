//! The classic migration protocol for one slot, as pure functions from observed state to the next step.
//!
//! `actions::classic` probes the source and the target, calls [`forward`], or [`back`] in a rollback, and executes the
//! resulting [`SlotStep`]. An undisturbed migration has these steps:
//!
//! 1. `Import`: `CLUSTER SETSLOT IMPORTING` on the target.
//! 2. `Migrate`: `CLUSTER SETSLOT MIGRATING` on the source.
//! 3. `MoveKeys`: `MIGRATE` until the source has no keys in the slot.
//! 4. `Own`: `CLUSTER SETSLOT NODE <target>` on the target. It thereby claims the slot.
//! 5. `Release`: the same command on the source.
//!
//! To *close* an open slot is to clear its flag.
//!
//! The controller stores only the slot, the source shard and the target shard, not the current step. After any crash,
//! the driver probes both nodes and continues from their state.
//!
//! The order of the steps protects the keys. The target claims the slot only after the source is empty, and the source
//! releases it only after that. See the `CLUSTER SETSLOT` documentation and `cluster.c` in Redis 7.0.
//!
//! `atomic` has the corresponding functions for atomic migration.

pub(super) mod atomic;
mod obstacle;
mod rollback;

use slotkeeper_cluster_nodes::Flag;

pub use self::obstacle::Obstacle;
pub(crate) use self::rollback::Mode;
pub use self::rollback::{abandon, back};

/// The state of a slot on one node. `N` identifies nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SlotState<N> {
    /// The probed node.
    pub me: N,
    /// The owner in this node's view.
    pub owner: Option<N>,
    /// The node's `MIGRATING` or `IMPORTING` flag.
    pub flag: Option<Flag<N>>,
    /// The number of keys that the node holds in the slot.
    pub keys: u64,
}

impl<N: PartialEq> SlotState<N> {
    /// Returns whether the node lists itself as the owner of the slot.
    pub(super) fn is_owner(&self) -> bool {
        self.owner.as_ref() == Some(&self.me)
    }

    /// Returns whether the node owns the slot and has no `MIGRATING` or `IMPORTING` flag for it.
    pub(super) fn is_stable_owner(&self) -> bool {
        self.is_owner() && self.flag.is_none()
    }

    /// Returns whether the node does not own the slot, is not migrating or importing it, and holds no keys in it.
    pub(super) fn is_untouched(&self) -> bool {
        !self.is_owner() && self.flag.is_none() && self.keys == 0
    }
}

/// The state of a slot on the source and the target. It also lists all nodes of both shards, because after a failover a
/// `MIGRATING` or `IMPORTING` flag can still name a former primary.
#[derive(Clone, Debug)]
pub struct SlotPair<'a, N> {
    /// The state on the source's primary.
    pub source: &'a SlotState<N>,
    /// The state on the target's primary.
    pub target: &'a SlotState<N>,
    /// Every node of the source's shard.
    pub from: &'a [N],
    /// Every node of the target's shard.
    pub to: &'a [N],
}

/// The next step for a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SlotStep {
    /// Send `SETSLOT <slot> IMPORTING <source>` to the target. If the target names another owner, first send it
    /// `SETSLOT <slot> NODE <source>`.
    Import,
    /// Send `SETSLOT <slot> MIGRATING <target>` to the source.
    Migrate,
    /// Move every key with `MIGRATE`, then probe again. In a step from [`back`], the keys go from the target to the
    /// source.
    MoveKeys,
    /// Send `SETSLOT <slot> NODE <target>` to the target, which makes it the owner. Requires a recent probe, because
    /// the source deletes any keys that it still has in the slot when it hears of the claim.
    Own,
    /// Send `SETSLOT <slot> NODE <target>` to the source, which makes it give up the slot.
    Release,
    /// Send `SETSLOT <slot> STABLE` to the source, which clears its migration flag.
    CloseSource,
    /// Send `SETSLOT <slot> STABLE` to the target, which clears its migration flag.
    CloseTarget,
    /// Both nodes are in the final state.
    Done,
}

/// Returns the next step of a migration from the source to the target.
///
/// # Errors
/// Returns an [`Obstacle`] if no step is safe.
pub fn forward<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    match (pair.source.is_owner(), pair.target.is_owner()) {
        (true, false) => before_hand_over(pair),
        (false, true) => after_hand_over(pair),
        (true, true) => Ok(with_two_owners(pair)),
        (false, false) => without_owner(pair),
    }
}

/// Returns the next step while only the source owns the slot: open it on both nodes, move the keys, and claim it.
fn before_hand_over<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    let source = pair.source;
    let target = pair.target;
    check_target_view(pair)?;
    // Before opening the slot, check that no other tool is migrating it elsewhere. The keys that such a tool has moved
    // would become unreachable or be deleted.
    if let Some(Flag::Migrating(to)) = &source.flag
        && !pair.to.contains(to)
    {
        return Err(open_elsewhere(source, &Flag::Migrating(to.clone())));
    }
    match &target.flag {
        // An importing node ignores gossip about the slot. If it names a failed primary as the owner, it answers
        // `CLUSTERDOWN` for all slots until another `SlotStep::Import` corrects that.
        Some(Flag::Importing(from)) if *from == source.me && target.owner == source.owner => {}
        // An import from outside the source shard belongs to another tool. If the flag is missing or names a former
        // primary of the source shard, the next arm sets it again.
        Some(Flag::Importing(from)) if !pair.from.contains(from) => {
            return Err(open_elsewhere(target, &Flag::Importing(from.clone())));
        }
        None | Some(Flag::Importing(_)) => return Ok(SlotStep::Import),
        Some(flag) if is_stale_flag(pair, flag) => return Ok(SlotStep::CloseTarget),
        Some(flag) => return Err(open_elsewhere(target, flag)),
    }
    // The target imports the slot from the source, so the source may now send clients there.
    match &source.flag {
        Some(Flag::Migrating(to)) if *to == target.me => {}
        None | Some(Flag::Migrating(_)) => return Ok(SlotStep::Migrate),
        Some(Flag::Importing(_)) => return Ok(SlotStep::CloseSource),
    }
    Ok(if source.keys > 0 { SlotStep::MoveKeys } else { SlotStep::Own })
}

/// Returns the next step once only the target owns the slot: tell the source, and clear the remaining flags.
fn after_hand_over<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    let source = pair.source;
    let target = pair.target;
    if source.keys > 0 {
        return Err(Obstacle::Stray { node: source.me.clone(), keys: source.keys });
    }
    Ok(match (&source.flag, &target.flag) {
        (Some(Flag::Importing(_)), _) => SlotStep::CloseSource,
        // The source has learned the new owner through gossip, which does not clear its flag. `SETSLOT NODE` does.
        (Some(Flag::Migrating(_)), _) => SlotStep::Release,
        (None, _) if source.owner.as_ref() != Some(&target.me) => SlotStep::Release,
        (None, Some(_)) => SlotStep::CloseTarget,
        (None, None) => SlotStep::Done,
    })
}

/// Returns the next step if both nodes list themselves as the owner. The source may have accepted writes, so its keys
/// move to the target before it gives up the slot.
fn with_two_owners<N: Eq>(pair: &SlotPair<'_, N>) -> SlotStep {
    match (&pair.source.flag, pair.source.keys) {
        (Some(Flag::Migrating(to)), 0) if *to == pair.target.me => SlotStep::Release,
        (Some(Flag::Migrating(to)), _) if *to == pair.target.me => SlotStep::MoveKeys,
        // `Migrate` also overwrites a `MIGRATING` flag that names another node.
        (None | Some(Flag::Migrating(_)), _) => SlotStep::Migrate,
        (Some(Flag::Importing(_)), _) => SlotStep::CloseSource,
    }
}

/// Returns the next step if neither node lists itself as the owner.
fn without_owner<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    let source = pair.source;
    let target = pair.target;
    check_target_view(pair)?;
    let Some(owner) = &source.owner else { return Err(Obstacle::Unowned { node: source.me.clone() }) };
    if !pair.to.contains(owner) {
        return Err(Obstacle::OwnedElsewhere { node: source.me.clone(), owner: owner.clone() });
    }
    // The source has released the slot, but the target has not claimed it or lost the claim in a failover.
    if source.keys > 0 {
        return Err(Obstacle::Stray { node: source.me.clone(), keys: source.keys });
    }
    match &target.flag {
        Some(Flag::Importing(from)) if pair.from.contains(from) => Ok(SlotStep::Own),
        None => Ok(SlotStep::Import),
        Some(flag) if is_stale_flag(pair, flag) => Ok(SlotStep::CloseTarget),
        Some(flag) => Err(open_elsewhere(target, flag)),
    }
}

/// Fails if the target names an owner outside the two shards. Any node of those is fine, because its view can lag.
fn check_target_view<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<(), Obstacle<N>> {
    if let Some(owner) = &pair.target.owner
        && !pair.from.contains(owner)
        && !pair.to.contains(owner)
    {
        return Err(Obstacle::OwnedElsewhere { node: pair.target.me.clone(), owner: owner.clone() });
    }
    Ok(())
}

/// Returns whether the target's `MIGRATING` flag is left over from an earlier migration in the opposite direction. A
/// node that missed the final `SETSLOT NODE` learns the new owner through gossip, which does not clear the flag.
fn is_stale_flag<N: PartialEq>(pair: &SlotPair<'_, N>, flag: &Flag<N>) -> bool {
    matches!(flag, Flag::Migrating(to) if pair.from.contains(to))
}

fn open_elsewhere<N: Clone>(node: &SlotState<N>, flag: &Flag<N>) -> Obstacle<N> {
    Obstacle::OpenElsewhere { node: node.me.clone(), flag: flag.clone() }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
