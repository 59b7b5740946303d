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
use crate::redis::protocol::{self, Mode, Obstacle, SlotPair, SlotStep};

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
    remaining.retain(|slot| {
        let mut source = pair.source.slot_state(*slot);
        let mut target = pair.target.slot_state(*slot);
        // `me` is the probed node, so this means that the target lists itself as the owner.
        let target_owns = target.owner.as_ref() == Some(&target.me);
        // A slot is *redirected* after a `MIGRATE` has timed out. The other node may then have a copy of a key that a
        // client later deletes on the owner. So that `ASK` sends no client to that copy, the driver has marked the slot
        // as `MIGRATING` to an uninvolved primary (see `in_doubt`). The rules would take that flag for the work of
        // another tool, so it is replaced here, in the copy of the state only.
        if pair.redirected.contains(slot) && (target_owns || destination == Destination::Target) {
            // The owner is to send the keys. Without a flag, the rules select `Migrate` again, which deletes the stale
            // copies before it points the flag back at the receiver.
            let owner = if target_owns { &mut target } else { &mut source };
            owner.flag = None;
        } else if pair.redirected.contains(slot) {
            // The source keeps the slot in this rollback. With the ordinary flag, the rules will clear it.
            source.flag = Some(Flag::Migrating(target.me.clone()));
        }
        let states = SlotPair { source: &source, target: &target, from: &from, to: &to };
        let mode = if destination == Destination::Target { Mode::Forward } else { states.rollback_mode() };
        let next = match mode {
            Mode::Forward => protocol::forward(&states),
            Mode::Reverse => protocol::forward(&SlotPair { source: &target, target: &source, from: &to, to: &from }),
            Mode::ReturnKeys => match protocol::back(&states) {
                // Neither node owns the slot, and `is_foreign` says that this has lasted too long to be explained by
                // delayed gossip. Only clear the `MIGRATING` and `IMPORTING` flags, so that the rollback can end. A
                // later repair can fix the ownership.
                Err(Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. }) if problems.is_foreign(*slot) => {
                    protocol::abandon(&states)
                }
                next => next,
            },
        };
        match next {
            Ok(SlotStep::Done) => {
                done.insert(*slot);
                problems.remove_obstacle(*slot);
                return false;
            }
            Ok(step) => {
                problems.remove_obstacle(*slot);
                let (owner, other) = if mode == Mode::Reverse { (&target, &source) } else { (&source, &target) };
                // A slot can wait only while its owner has all its keys and serves it as usual.
                let is_intact = owner.is_stable_owner() && other.keys == 0 && other.owner.as_ref() != Some(&other.me);
                if is_intact && matches!(step, SlotStep::Import | SlotStep::Migrate) && !pair.redirected.contains(slot)
                {
                    waiting.insert(*slot);
                }
                steps.entry((mode, step)).or_default().push(*slot);
            }
            Err(obstacle) => {
                let hint = hints::for_obstacle(&obstacle);
                let reason = Reason::new(obstacle.map_nodes(address_of).to_string(), hint);
                let foreign = matches!(obstacle, Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. });
                problems.record_obstacle(*slot, reason, foreign);
            }
        }
        true
    });
    Decision { steps, waiting, done }
}
