//! Selects the next step of each slot of a classic (key-by-key) migration. Performs no I/O.
//!
//! The migration loop calls [`decide`] with a *probe*, a fresh reading, of the source and the target, and `advance`
//! executes the result. The rules for one slot are in [`protocol`]. They return a step, such as `Import` or `MoveKeys`,
//! or an *obstacle* if no step is safe. This file applies them in the right direction ([`Mode`]), and groups the slots.
//! Slots move in *turns* of a few at a time, so it also notes which of them can still wait.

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
    /// The slots whose migration has not begun, so that they can wait for their turn.
    pub(super) waiting: BTreeSet<Slot>,
    /// The slots that have reached their destination since the last probe.
    pub(super) done: SlotSet,
}

/// Computes each slot's next step and removes finished slots from `remaining`. A slot without a safe step gets an
/// obstacle in `problems`.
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
        let handed_over = target.owner.as_ref() == Some(&target.me);
        if pair.redirected.contains(slot) && (handed_over || destination == Destination::Target) {
            // After a `MIGRATE` with an unknown outcome, the driver marked this slot as migrating to a third node
            // (see `in_doubt`). Ignore that flag, so that the next steps remove stale copies of keys and start the
            // migration again.
            let owner = if handed_over { &mut target } else { &mut source };
            owner.flag = None;
        } else if pair.redirected.contains(slot) {
            // After a `MIGRATE` with an unknown outcome, the driver marked this slot as migrating to a third node.
            // Treat it as migrating to the target, so that the rollback may clear the flag.
            source.flag = Some(Flag::Migrating(target.me.clone()));
        }
        let states = SlotPair { source: &source, target: &target, from: &from, to: &to };
        let mode = if destination == Destination::Target { Mode::Forward } else { states.rollback_mode() };
        let next = match mode {
            Mode::Forward => protocol::forward(&states),
            Mode::Reverse => protocol::forward(&SlotPair { source: &target, target: &source, from: &to, to: &from }),
            Mode::ReturnKeys => match protocol::back(&states) {
                // Neither node owns the slot. Only clear its `MIGRATING` and `IMPORTING` flags, so that the rollout
                // can end. A repair plan can fix the ownership later.
                // A slot is *foreign* once this state has lasted too long to be explained by delayed gossip.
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
                let is_whole = owner.is_stable_owner() && other.keys == 0 && other.owner.as_ref() != Some(&other.me);
                if is_whole && matches!(step, SlotStep::Import | SlotStep::Migrate) && !pair.redirected.contains(slot) {
                    waiting.insert(*slot);
                }
                steps.entry((mode, step)).or_default().push(*slot);
            }
            Err(obstacle) => {
                let remedy = hints::for_obstacle(&obstacle);
                let reason = Reason::new(obstacle.map_nodes(address_of).to_string(), remedy);
                let foreign = matches!(obstacle, Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. });
                problems.record_obstacle(*slot, reason, foreign);
            }
        }
        true
    });
    Decision { steps, waiting, done }
}
