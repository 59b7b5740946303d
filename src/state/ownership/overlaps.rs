//! Decides for how long cache clients may read a moved slot's values on its previous owner, which is the *overlap*.
//!
//! A `Moving` is a range of slots with its previous owner (`from`) and its new one (`to`). It is in `Cluster::moving`
//! while its action is in flight, and in `Ownership::overlaps` if the overlap lasts longer. In either case, clients use
//! it only while its slots have a number in `Ownership::previous`.
//!
//! In each function, `replaced` has the shards whose primary has changed in the present command.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Moving, ProbeKind, ShardId, SlotNumbers, SlotRange, SlotSet, ranges_of};

use super::Overlap;
use crate::state::Cluster;

impl Cluster {
    /// Ends the overlaps whose previous owner is `shard`, and returns the number of their slots.
    pub(in crate::state) fn end_overlaps_with(&mut self, shard: &ShardId) -> usize {
        let mut slots = 0;
        for moving in self.published_moves() {
            if moving.from == *shard {
                self.ownership.previous.set(moving.range, 0);
                slots += moving.range.count();
            }
        }
        self.ownership.overlaps.retain(|overlap| overlap.moving.from != *shard);
        slots
    }

    /// Returns the slots for which cache clients know no previous owner.
    #[must_use]
    pub fn list_slots_without_overlap(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        slots.insert_range(SlotRange::ALL);
        let mut overlapping = SlotSet::new();
        for (range, _) in self.ownership.previous.runs() {
            overlapping.insert_range(range);
        }
        slots.remove_all(&overlapping);
        slots
    }

    /// Ends the overlaps whose previous owner is no longer readable, or whose slots were `renewed` again. Keeps the
    /// `previous` numbers only of the remaining overlaps, so one that has ended can never resume.
    pub(super) fn prune_overlaps(&mut self, renewed: &SlotSet, replaced: &BTreeSet<ShardId>, previous: &SlotNumbers) {
        let is_readable = |moving: &Moving| self.is_readable(moving, replaced);
        // Cut the renewed slots out of each overlap, which can split it into several ranges.
        let mut overlaps = Vec::new();
        for overlap in self.ownership.overlaps.iter().filter(|overlap| is_readable(&overlap.moving)) {
            for range in ranges_of(overlap.moving.range.slots().filter(|slot| !renewed.contains(*slot))) {
                overlaps.push(Overlap { moving: Moving { range, ..overlap.moving.clone() }, until: overlap.until });
            }
        }
        // `self.moving` must match the actions in flight, so an unreadable move stays in it. Dropping its previous
        // numbers ends its overlap for clients.
        let in_flight = self.moving.iter().filter(|moving| is_readable(moving));
        let readable = in_flight.chain(overlaps.iter().map(|overlap| &overlap.moving));
        let runs: Vec<_> = readable.flat_map(|moving| previous.runs_in(moving.range)).collect();
        self.ownership.previous = runs.into();
        self.ownership.overlaps = overlaps;
    }

    /// Gives slots their former number if they go back to their previous owner during the overlap, as in a rollback.
    /// That makes the values on that server readable again, which avoids a wave of misses.
    ///
    /// For example, a slot had 10 on A and 11 on B, and now gets 10 again. `Ownership::renew` must have raised `latest`
    /// above 11 before, so that the slot's next move cannot reuse 11 and find old values on B.
    pub(super) fn restore_returned_numbers(&mut self, before: &Self, replaced: &BTreeSet<ShardId>) {
        for moving in before.published_moves() {
            if !self.is_readable(&moving, replaced) || self.may_keep_outdated_values(&moving.from) {
                continue;
            }
            for (owner, range) in self.table.runs_in(moving.range) {
                let has_returned = owner == Some(&moving.from);
                if has_returned {
                    self.ownership.slots.set(range, before.ownership.previous.get(range.first()));
                }
            }
        }
    }

    /// Whether clients may still read the values on the previous owner of `moving`. Its primary must not be lost, and
    /// must be the same server as before, because clients have deleted the changed keys only there.
    ///
    /// Failed probes do not end an overlap. A write that cannot delete its key on the previous owner reports an error.
    fn is_readable(&self, moving: &Moving, replaced: &BTreeSet<ShardId>) -> bool {
        !replaced.contains(&moving.from)
            && self.shards.get(&moving.from).is_some_and(|shard| !self.is_lost(&shard.value.primary))
    }

    /// Whether a node of `previous_owner` may still have a value that was changed during the overlap.
    ///
    /// A client deletes a key from the previous owner before it changes the key, but only from the primary. Redis
    /// passes that on to its replicas, and memcached does not.
    fn may_keep_outdated_values(&self, previous_owner: &ShardId) -> bool {
        let has_replicas = !self.shards[previous_owner].value.replicas.is_empty();
        let is_certainly_redis = self.policy.health.probe == ProbeKind::Redis;
        has_replicas && !is_certainly_redis
    }
}
