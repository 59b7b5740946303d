//! Checks that a request has changed nothing beyond what it asked for. This module is pure.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};

use crate::draw::Surface;
use crate::layout::{SLOTS, Shard};
use crate::network::Host;
use crate::request::Goal;

/// One shard before and after a request. A new shard had no slots, and a drained one has the weight 0.
struct Transition {
    hosts: Vec<Host>,
    before: BTreeSet<u16>,
    after: BTreeSet<u16>,
    weight: usize,
    /// Whether slots may move both to and from this shard.
    is_reweighted: bool,
}

/// What a request has done to the slots.
pub struct Moves {
    shards: Vec<Transition>,
    /// The number of slots by the index of their former and their present shard, which can be the same.
    counts: BTreeMap<(usize, usize), usize>,
    /// Whether the request must leave every shard with its exact share.
    must_balance: bool,
}

impl Moves {
    /// Compares two layouts. `after` has the order and the weights of `goal`.
    pub fn find(before: &[Shard], after: &[Shard], goal: &Goal, surface: Surface) -> Result<Self> {
        let mut unmatched: Vec<&Shard> = before.iter().collect();
        let mut shards = Vec::new();
        for (shard, expected) in after.iter().zip(&goal.shards) {
            let index = if goal.may_regroup {
                let is_continued = |former: &&Shard| {
                    former.slots.is_subset(&shard.slots) && former.hosts.iter().any(|host| shard.hosts.contains(host))
                };
                let index = unmatched.iter().position(is_continued);
                Some(index.with_context(|| format!("{shard:?} was not drained, but has lost slots"))?)
            } else {
                // A file that lists no server of a shard asks to drain it, even if a new shard takes its place.
                let is_named = |former: &Shard| {
                    surface != Surface::File || former.hosts.iter().any(|host| expected.hosts.contains(host))
                };
                unmatched.iter().position(|former| former.slots == expected.slots && is_named(former))
            };
            let former = index.map(|index| unmatched.remove(index));
            shards.push(Transition {
                hosts: shard.hosts.clone(),
                before: former.map(|former| former.slots.clone()).unwrap_or_default(),
                after: shard.slots.clone(),
                weight: shard.weight,
                is_reweighted: goal.is_rebalanced || former.is_some_and(|former| former.weight != shard.weight),
            });
        }
        shards.extend(unmatched.into_iter().map(|drained| Transition {
            hosts: drained.hosts.clone(),
            before: drained.slots.clone(),
            after: BTreeSet::new(),
            weight: 0,
            is_reweighted: false,
        }));
        let mut counts = BTreeMap::new();
        for (from, source) in shards.iter().enumerate() {
            for (to, target) in shards.iter().enumerate() {
                counts.insert((from, to), source.before.intersection(&target.after).count());
            }
        }
        counts.retain(|_, count| *count > 0);
        let total_weight = before.iter().map(|shard| shard.weight).sum();
        let was_balanced = before.iter().all(|shard| has_share(shard.slots.len(), shard.weight, total_weight));
        Ok(Self { shards, counts, must_balance: was_balanced || goal.is_rebalanced })
    }

    /// Checks that each slot went onto a new or empty shard, off a drained one, or to or from a reweighted one.
    /// A fault has changed the weights of the shards of `also_reweighted`.
    pub fn check_scope(&self, also_reweighted: &[Host]) -> Result<()> {
        for (&(from, to), count) in &self.counts {
            let source = &self.shards[from].hosts;
            let target = &self.shards[to].hosts;
            ensure!(
                self.may_move(from, to) || source.iter().chain(target).any(|host| also_reweighted.contains(host)),
                "{count} slots moved from {source:?} to {target:?}, which the request did not ask for"
            );
        }
        Ok(())
    }

    /// Checks that no slot could have ended on a shard that needs it more, without leaving the scope.
    pub fn check_evenness(&self) -> Result<()> {
        let total_weight = self.shards.iter().map(|shard| shard.weight).sum();
        for Transition { hosts, after, weight, .. } in self.shards.iter().filter(|_| self.must_balance) {
            let count = after.len();
            ensure!(has_share(count, *weight, total_weight), "{hosts:?} has {count} slots, which is not its share");
        }
        for &(from, to) in self.counts.keys() {
            let owner = &self.shards[to];
            for (index, other) in self.shards.iter().enumerate() {
                // No shard has to pass slots through, by both giving and taking some.
                let source_has_gained = from == to && owner.after.len() > owner.before.len();
                let target_has_lost = from != index && other.after.len() < other.before.len();
                let is_possible = self.may_move(from, index) && !source_has_gained && !target_has_lost;
                ensure!(
                    !(is_possible && other.needs_slot_of(owner, total_weight)),
                    "{:?} has {} slots and {:?} has {}, although the request allows a more even result",
                    owner.hosts,
                    owner.after.len(),
                    other.hosts,
                    other.after.len()
                );
            }
        }
        Ok(())
    }

    fn may_move(&self, from: usize, to: usize) -> bool {
        let source = &self.shards[from];
        let target = &self.shards[to];
        from == to || target.before.is_empty() || source.weight == 0 || source.is_reweighted || target.is_reweighted
    }
}

impl Transition {
    /// Returns whether one slot of `owner` would make the two shards more even. With different weights, that must hold
    /// both for their slots per weight and for their distances from their shares.
    fn needs_slot_of(&self, owner: &Self, total_weight: usize) -> bool {
        let gained = self.after.len() + 1;
        let left = owner.after.len() - 1;
        gained * owner.weight <= left * self.weight
            && gained * total_weight + SLOTS * owner.weight <= left * total_weight + SLOTS * self.weight
    }
}

fn has_share(slot_count: usize, weight: usize, total_weight: usize) -> bool {
    (slot_count * total_weight).abs_diff(SLOTS * weight) < total_weight
}

/// Checks that each primary that stays in the cluster is still a primary, unless it owned a slot of `failed_over`.
pub fn check_primaries(before: &[Shard], after: &[Shard], failed_over: Option<&BTreeSet<u16>>) -> Result<()> {
    for former in before.iter().filter(|shard| failed_over.is_none_or(|slots| slots.is_disjoint(&shard.slots))) {
        let host = former.primary();
        let is_demoted = after.iter().any(|shard| shard.replicas().contains(&host));
        ensure!(!is_demoted, "{host} became a replica, which the request did not ask for");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges the addition of a third shard, which takes the given numbers of slots from shards of 12,000 and 4,384.
    /// Another `between` slots move from the first shard to the second.
    fn judge_addition(from_first: u16, from_second: u16, between: u16) -> Result<()> {
        let shard = |number, slots| Shard { slots, ..Shard::new(vec![Host(number)]) };
        let before = [shard(1, (0..12_000).collect()), shard(2, (12_000..16_384).collect())];
        let after = [
            shard(1, (from_first..12_000 - between).collect()),
            shard(2, (12_000 - between..16_384 - from_second).collect()),
            shard(3, (0..from_first).chain(16_384 - from_second..16_384).collect()),
        ];
        let goal = Goal::keep([&before[..], &[Shard::new(vec![Host(3)])]].concat());
        let moves = Moves::find(&before, &after, &goal, Surface::Flags)?;
        moves.check_scope(&[])?;
        moves.check_evenness()
    }

    #[test]
    fn only_the_most_even_result_within_the_scope_passes() {
        judge_addition(6000, 0, 0).unwrap();
        for (from_first, from_second, between) in [(5999, 0, 0), (6001, 0, 0), (6000, 1, 0), (5461, 0, 1077)] {
            assert!(judge_addition(from_first, from_second, between).is_err(), "{from_first} {from_second} {between}");
        }
    }
}
