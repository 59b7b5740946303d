//! Checks that a request has changed nothing beyond what it asked for. This module is pure.

use std::cmp::Ordering;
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
    former_weight: usize,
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
                former_weight: former.filter(|former| !former.slots.is_empty()).map_or(0, |former| former.weight),
                weight: shard.weight,
                is_reweighted: goal.is_rebalanced || former.is_some_and(|former| former.weight != shard.weight),
            });
        }
        shards.extend(unmatched.into_iter().map(|drained| Transition {
            hosts: drained.hosts.clone(),
            before: drained.slots.clone(),
            after: BTreeSet::new(),
            former_weight: drained.weight,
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

    /// Checks that a rebalanced cluster, and one that was balanced before, is balanced.
    pub fn check_balance(&self) -> Result<()> {
        let total_weight = self.shards.iter().map(|shard| shard.weight).sum();
        for Transition { hosts, after, weight, .. } in self.shards.iter().filter(|_| self.must_balance) {
            let count = after.len();
            ensure!(has_share(count, *weight, total_weight), "{hosts:?} has {count} slots, which is not its share");
        }
        Ok(())
    }

    /// Checks that a request without a rebalance has moved the fewest slots, to the shards with the first claim.
    pub fn check_minimality(&self) -> Result<()> {
        let total_weight: usize = self.shards.iter().map(|shard| shard.weight).sum();
        let former_weight: usize = self.shards.iter().map(|shard| shard.former_weight).sum();
        let [mut released, mut wanted, mut received, mut resized] = [0; 4];
        for shard in self.shards.iter().filter(|shard| shard.weight != shard.former_weight) {
            let before = shard.before.len();
            if shard.weight < shard.former_weight {
                released += before.saturating_sub((SLOTS * shard.weight).div_ceil(total_weight));
            } else {
                wanted += (SLOTS * shard.weight / total_weight).saturating_sub(before);
                received += shard.after.difference(&shard.before).count();
            }
            resized += usize::from(shard.weight > 0);
        }
        // A request of the field test keeps the total weight only if it replaces a shard or resizes none.
        let (due, roundings) = match total_weight.cmp(&former_weight) {
            Ordering::Greater => (wanted, resized),
            Ordering::Equal => (released, 0),
            Ordering::Less => (wanted.min(released), resized),
        };
        ensure!(received >= due, "the new and heavier shards received {received} slots instead of {due}");
        let is_balanced = self.shards.iter().all(|shard| has_share(shard.after.len(), shard.weight, total_weight));
        let fewest = released.max(due);
        let most = if is_balanced { fewest + roundings } else { fewest };
        let moved: usize = self.shards.iter().map(|shard| shard.before.difference(&shard.after).count()).sum();
        ensure!((fewest..=most).contains(&moved), "{moved} slots moved, but the request needs {fewest}");
        self.check_evenness(total_weight)
    }

    /// Checks that no other choice among the unchanged shards would have been more even with as many moves.
    fn check_evenness(&self, total_weight: usize) -> Result<()> {
        let unchanged = || self.shards.iter().filter(|shard| shard.weight == shard.former_weight && shard.weight > 0);
        for owner in unchanged() {
            for other in unchanged() {
                let is_possible = owner.after.len() > owner.before.len() || other.after.len() < other.before.len();
                ensure!(
                    !(is_possible && other.needs_slot_of(owner, total_weight)),
                    "{:?} has {} slots and {:?} has {}, although as many moves allow a more even result",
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
        moves.check_minimality()
    }

    #[test]
    fn replacement_must_take_exactly_the_drained_slots() {
        let shard =
            |number, slots: std::ops::Range<u16>| Shard { slots: slots.collect(), ..Shard::new(vec![Host(number)]) };
        let before = [shard(1, 0..12_000), shard(2, 12_000..16_384)];
        let goal = Goal::keep(vec![before[0].clone(), Shard::new(vec![Host(3)])]);
        for border in [8192, 11_999, 12_000, 12_001] {
            let after = [shard(1, 0..border), shard(3, border..16_384)];
            let moves = Moves::find(&before, &after, &goal, Surface::Flags).unwrap();
            assert_eq!(moves.check_minimality().is_ok(), border == 12_000, "{border}");
        }
    }

    #[test]
    fn only_the_most_even_result_with_the_fewest_moves_passes() {
        judge_addition(5461, 0, 0).unwrap();
        for (from_first, from_second, between) in
            [(5460, 0, 0), (5462, 0, 0), (6000, 0, 0), (5460, 1, 0), (5461, 0, 1077)]
        {
            assert!(judge_addition(from_first, from_second, between).is_err(), "{from_first} {from_second} {between}");
        }
    }
}
