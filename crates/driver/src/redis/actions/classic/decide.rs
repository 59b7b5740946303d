//! Selects the next step of each slot of a classic (key-by-key) migration. Performs no I/O.
//!
//! The migration loop reads the state of the source and the target (a *probe*), calls [`decide`], executes the
//! resulting steps, and probes again. A slot normally goes through these steps, whose rules are in [`protocol`]:
//!
//! 1. `Import`: `CLUSTER SETSLOT IMPORTING` on the target.
//! 2. `Migrate`: `CLUSTER SETSLOT MIGRATING` on the source.
//! 3. `MoveKeys`: `MIGRATE`, until the source has no key left.
//! 4. `Own` and `Release`: `CLUSTER SETSLOT NODE <target>`, first on the target and then on the source.
//!
//! The rules return an *obstacle* if no step is safe, for example because another tool has given the slot to a third
//! node. Each slot also has a [`Mode`]. `Forward` is the normal move. A rollback uses `ReturnKeys` if the source still
//! owns the slot, and `Reverse`, a move with the roles swapped, if the target already owns it.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{NodeId, Slot, SlotSet};

use super::Destination;
use super::context::Context;
use super::observe::ProbePair;
use super::problems::Problems;
use crate::Reason;
use crate::redis::hints;
use crate::redis::probe::{find_address, member_ids};
use crate::redis::protocol::{self, Mode, Obstacle, SlotPair, SlotState, SlotStep};

/// Slots grouped by their next step.
pub(super) type StepGroups = BTreeMap<(Mode, SlotStep), Vec<Slot>>;

/// What to do after a probe.
pub(super) struct Decision {
    pub(super) steps: StepGroups,
    /// The slots in `steps` whose migration has not begun. The loop migrates only a few slots at a time, and may
    /// postpone these.
    pub(super) waiting: BTreeSet<Slot>,
    /// The slots that have reached their destination since the last probe.
    pub(super) done: SlotSet,
}

/// Computes each slot's next step and removes finished slots from `remaining`. A slot without a safe step gets an
/// obstacle in `problems`.
///
/// `destination` is `Target` for a move and `Source` for its rollback. "Source" and "target" always refer to the
/// original move.
pub(super) fn decide(
    context: Context<'_>,
    pair: &ProbePair,
    destination: Destination,
    remaining: &mut Vec<Slot>,
    problems: &mut Problems,
) -> Decision {
    let from = member_ids(context.from);
    let to = member_ids(context.to);
    let address_of = |id: &NodeId| find_address(&context.job.topology, id);
    let mut steps = StepGroups::new();
    let mut waiting = BTreeSet::new();
    let mut done = SlotSet::new();
    for &slot in &*remaining {
        let mut source = pair.source.slot_state(slot);
        let mut target = pair.target.slot_state(slot);
        let is_in_doubt = pair.in_doubt.contains(&slot);
        if is_in_doubt {
            replace_third_node_flag(&mut source, &mut target, destination);
        }
        let states = SlotPair { source: &source, target: &target, from: &from, to: &to };
        let mode = match destination {
            Destination::Target => Mode::Forward,
            Destination::Source => states.rollback_mode(),
        };
        match next_step(&states, mode, problems.is_foreign(slot)) {
            Ok(SlotStep::Done) => {
                problems.remove_obstacle(slot);
                done.insert(slot);
            }
            Ok(step) => {
                problems.remove_obstacle(slot);
                if !is_in_doubt && can_wait(&states, mode, step) {
                    waiting.insert(slot);
                }
                steps.entry((mode, step)).or_default().push(slot);
            }
            Err(obstacle) => {
                let hint = hints::for_obstacle(&obstacle);
                let reason = Reason::new(obstacle.map_nodes(address_of).to_string(), hint);
                problems.record_obstacle(slot, reason, is_foreign(&obstacle));
            }
        }
    }
    remaining.retain(|slot| !done.contains(*slot));
    Decision { steps, waiting, done }
}

/// Prepares the states of a slot that is *in doubt*: a `MIGRATE` has timed out, and the driver has set the slot to
/// `MIGRATING` to a third primary, so that no client reaches a stale copy. The rules would take that flag for the work
/// of another tool.
fn replace_third_node_flag(source: &mut SlotState<NodeId>, target: &mut SlotState<NodeId>, destination: Destination) {
    // If the owner is to send the keys, it gets no flag. The rules then select `Migrate` again, which deletes the stale
    // copies before it points the flag back at the receiver.
    if target.is_owner() {
        target.flag = None;
    } else if destination == Destination::Target {
        source.flag = None;
    } else {
        // The source keeps the slot in this rollback. With the ordinary flag, the rules will clear it.
        source.flag = Some(Flag::Migrating(target.me.clone()));
    }
}

/// Applies the rules of `mode`. `has_stayed_foreign` means that neither node has owned the slot for longer than delayed
/// gossip can explain.
fn next_step(
    states: &SlotPair<'_, NodeId>,
    mode: Mode,
    has_stayed_foreign: bool,
) -> Result<SlotStep, Obstacle<NodeId>> {
    let SlotPair { source, target, from, to } = *states;
    match mode {
        Mode::Forward => protocol::forward(states),
        Mode::Reverse => protocol::forward(&SlotPair { source: target, target: source, from: to, to: from }),
        Mode::ReturnKeys => match protocol::back(states) {
            // Only clear the flags, so that the rollback can end. A later repair can fix the ownership.
            Err(obstacle) if has_stayed_foreign && is_foreign(&obstacle) => protocol::abandon(states),
            next => next,
        },
    }
}

/// Returns whether `step` can be postponed, because the slot's owner still has all its keys and serves it as usual.
fn can_wait(states: &SlotPair<'_, NodeId>, mode: Mode, step: SlotStep) -> bool {
    let SlotPair { source, target, .. } = *states;
    let (owner, other) = if mode == Mode::Reverse { (target, source) } else { (source, target) };
    let is_intact = owner.is_stable_owner() && other.keys == 0 && !other.is_owner();
    is_intact && matches!(step, SlotStep::Import | SlotStep::Migrate)
}

/// Returns whether the obstacle is that the slot is unassigned or has an unexpected owner.
const fn is_foreign(obstacle: &Obstacle<NodeId>) -> bool {
    matches!(obstacle, Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. })
}
