//! The classic (key-by-key) migration protocol for one slot, as pure functions from observed state to the next step.
//!
//! `actions::classic` reads (*probes*) the source and the target, calls [`forward`], or [`back`] in a rollback, and
//! executes the resulting [`SlotStep`]. An undisturbed migration has these steps:
//!
//! 1. `Import`: `CLUSTER SETSLOT IMPORTING` on the target.
//! 2. `Migrate`: `CLUSTER SETSLOT MIGRATING` on the source.
//! 3. `MoveKeys`: `MIGRATE` until the source has no keys in the slot.
//! 4. `Own`: `CLUSTER SETSLOT NODE <target>` on the target. It thereby *claims* the slot, which is the *hand-over*.
//! 5. `Release`: the same command on the source.
//!
//! A slot is *open* on a node while it has the flag `MIGRATING` or `IMPORTING`. To *close* it is to clear that flag.
//!
//! The controller stores only the slot, the source shard and the target shard, not the current step. After any crash,
//! the driver probes both nodes and continues from their state.
//!
//! The order of the steps protects the keys. The target claims the slot only after the source is empty, and the source
//! releases it only after that. See the `CLUSTER SETSLOT` documentation and `cluster.c` in Redis 7.0.
//!
//! `atomic` has the corresponding functions for atomic migration.

pub(super) mod atomic;

use std::fmt::{self, Display};

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::plural;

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
    pub(crate) fn is_owner(&self) -> bool {
        self.owner.as_ref() == Some(&self.me)
    }

    /// Returns whether the node owns the slot and has no `MIGRATING` or `IMPORTING` flag for it.
    pub(crate) fn is_stable_owner(&self) -> bool {
        self.owner.as_ref() == Some(&self.me) && self.flag.is_none()
    }

    /// Returns whether the node does not own the slot, is not migrating or importing it, and holds no keys in it.
    pub(crate) fn is_untouched(&self) -> bool {
        self.owner.as_ref() != Some(&self.me) && self.flag.is_none() && self.keys == 0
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
        if target.owner.as_ref() == Some(&target.me) {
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

/// An unexpected slot state, usually caused by another tool, that prevents the migration from continuing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Obstacle<N> {
    /// The slot is `MIGRATING` to or `IMPORTING` from a node outside this migration.
    OpenElsewhere {
        /// The node that has the flag.
        node: N,
        /// The unexpected flag.
        flag: Flag<N>,
    },
    /// A node reports an owner that rules out the step, usually a node outside this migration.
    OwnedElsewhere {
        /// The reporting node.
        node: N,
        /// The owner.
        owner: N,
    },
    /// The slot is unassigned in the source's view.
    Unowned {
        /// The reporting node.
        node: N,
    },
    /// Neither node owns the slot, but one still imports it and holds keys.
    Imported {
        /// The importing node.
        node: N,
        /// Its key count.
        keys: u64,
    },
    /// The source no longer owns the slot but holds keys that clients cannot reach.
    Stray {
        /// The source.
        node: N,
        /// Its key count.
        keys: u64,
    },
}

impl<N: Display> Display for Obstacle<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OpenElsewhere { node, flag: Flag::Migrating(to) } => {
                write!(f, "{node} is migrating the slot to {to}")
            }
            Self::OpenElsewhere { node, flag: Flag::Importing(from) } => {
                write!(f, "{node} is importing the slot from {from}")
            }
            Self::OwnedElsewhere { node, owner } => write!(f, "{node} reports that {owner} owns the slot"),
            Self::Unowned { node } => write!(f, "{node} reports the slot as unassigned"),
            Self::Imported { node, keys } => {
                write!(
                    f,
                    "{node} has imported {}, but neither the source nor the target owns the slot",
                    plural(keys, "key")
                )
            }
            Self::Stray { node, keys } => {
                write!(f, "{node} no longer owns the slot but still holds {}", plural(keys, "key"))
            }
        }
    }
}

impl<N> Obstacle<N> {
    /// Converts the node identifiers, for example to addresses.
    pub fn map_nodes<M>(&self, name: impl Fn(&N) -> M) -> Obstacle<M> {
        let map_flag = |flag: &Flag<N>| match flag {
            Flag::Migrating(to) => Flag::Migrating(name(to)),
            Flag::Importing(from) => Flag::Importing(name(from)),
        };
        match self {
            Self::OpenElsewhere { node, flag } => Obstacle::OpenElsewhere { node: name(node), flag: map_flag(flag) },
            Self::OwnedElsewhere { node, owner } => Obstacle::OwnedElsewhere { node: name(node), owner: name(owner) },
            Self::Unowned { node } => Obstacle::Unowned { node: name(node) },
            Self::Stray { node, keys } => Obstacle::Stray { node: name(node), keys: *keys },
            Self::Imported { node, keys } => Obstacle::Imported { node: name(node), keys: *keys },
        }
    }
}

/// Returns the next step of a migration from the source to the target.
///
/// # Errors
/// Returns an [`Obstacle`] if no step is safe.
pub fn forward<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    let source = pair.source;
    let target = pair.target;
    let source_owns = source.owner.as_ref() == Some(&source.me);
    if target.owner.as_ref() == Some(&target.me) {
        if !source_owns {
            return after_hand_over(pair);
        }
        // Both nodes list themselves as the owner. The source may have accepted writes, so move its keys to the target
        // before it gives up the slot. `Migrate` also overwrites a `MIGRATING` flag that names another node.
        return Ok(match (&source.flag, source.keys) {
            (Some(Flag::Migrating(to)), 0) if *to == target.me => SlotStep::Release,
            (Some(Flag::Migrating(to)), _) if *to == target.me => SlotStep::MoveKeys,
            (None | Some(Flag::Migrating(_)), _) => SlotStep::Migrate,
            (Some(Flag::Importing(_)), _) => SlotStep::CloseSource,
        });
    }
    // The target does not own the slot. It may still name any node of the two shards, because its view can lag.
    if let Some(owner) = &target.owner
        && !pair.from.contains(owner)
        && !pair.to.contains(owner)
    {
        return Err(Obstacle::OwnedElsewhere { node: target.me.clone(), owner: owner.clone() });
    }
    match &source.owner {
        Some(_) if source_owns => before_hand_over(pair),
        // The source has released the slot, but the target has not claimed it or lost the claim in a failover.
        Some(owner) if pair.to.contains(owner) => match (&target.flag, source.keys) {
            (_, 1..) => Err(Obstacle::Stray { node: source.me.clone(), keys: source.keys }),
            (Some(Flag::Importing(from)), 0) if pair.from.contains(from) => Ok(SlotStep::Own),
            (None, 0) => Ok(SlotStep::Import),
            (Some(flag), 0) if is_stale_flag(pair, flag) => Ok(SlotStep::CloseTarget),
            (Some(flag), 0) => Err(open_elsewhere(target, flag)),
        },
        Some(owner) => Err(Obstacle::OwnedElsewhere { node: source.me.clone(), owner: owner.clone() }),
        None => Err(Obstacle::Unowned { node: source.me.clone() }),
    }
}

/// Returns the next step of rolling back a slot that the source still owns. If the target owns it, use [`forward`] with
/// the roles swapped.
///
/// # Errors
/// Returns an [`Obstacle`] if no step is safe.
pub fn back<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    let source = pair.source;
    let target = pair.target;
    #[cfg(any(test, feature = "test-util"))]
    assert!(target.owner.as_ref() != Some(&target.me), "a slot that the target owns needs a reverse migration");
    if source.owner.as_ref() != Some(&source.me) {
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

/// Returns whether the target's `MIGRATING` flag is left over from an earlier migration in the opposite direction. A
/// node that missed the final `SETSLOT NODE` learns the new owner through gossip, which does not clear the flag.
fn is_stale_flag<N: PartialEq>(pair: &SlotPair<'_, N>, flag: &Flag<N>) -> bool {
    matches!(flag, Flag::Migrating(to) if pair.from.contains(to))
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
            && (own_shard.contains(owner) || other.contains(owner) && !ignores_gossip)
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

/// Returns the next step while only the source owns the slot: open it on both nodes, move the keys, and claim it.
fn before_hand_over<N: Clone + Eq>(pair: &SlotPair<'_, N>) -> Result<SlotStep, Obstacle<N>> {
    let source = pair.source;
    let target = pair.target;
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

fn open_elsewhere<N: Clone>(node: &SlotState<N>, flag: &Flag<N>) -> Obstacle<N> {
    Obstacle::OpenElsewhere { node: node.me.clone(), flag: flag.clone() }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
