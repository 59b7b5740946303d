//! Planner tests and their shared cluster fixture.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Check, DriverKind, Goal, Limits, NodeId, PlanBody, Shard, ShardId, ShardState, Slot, SlotRange, SlotTable,
    Statistics, Tolerance, Weight,
};

use super::{Input, ReviewInput, check, checks};

mod budgets;
mod selection;
mod verify;
mod explain;
mod reference;
mod goals;
mod load;
mod partial_statistics;
mod prefixes;
mod review;
mod ranges;
mod adjustments;
mod scope;
mod slot_move;
mod affinity;
mod brute_force;

const BALANCE: Goal = Goal::Balance { tolerance: Tolerance(0) };

#[derive(Clone, Debug)]
pub(super) struct Cluster {
    pub table: SlotTable,
    pub shards: Vec<Shard>,
    pub lost: BTreeSet<ShardId>,
    pub statistics: Option<Statistics>,
}

/// Returns a zero-padded id such as `s-0007`, so that ids sort numerically.
pub(super) fn id(number: usize) -> ShardId {
    ShardId::new(&format!("s-{number:04}")).unwrap()
}

pub(super) fn weight(weight: u32) -> Weight {
    Weight::new(weight).unwrap()
}

pub(super) fn range(first: usize, last: usize) -> SlotRange {
    SlotRange::new(Slot::at(first), Slot::at(last)).unwrap()
}

pub(super) fn limits() -> Limits {
    DriverKind::Manual.default_limits()
}

impl Cluster {
    pub fn new() -> Self {
        Self { table: SlotTable::new(), shards: Vec::new(), lost: BTreeSet::new(), statistics: None }
    }

    /// Builds a balanced cluster in which each shard owns one slot range, sized by its weight. Slots left over by
    /// rounding go to the largest remainders, then to the lowest ids.
    pub fn contiguous(weights: &[u32]) -> Self {
        let mut cluster = Self::new();
        for w in weights {
            cluster.add(*w);
        }
        let sum: u32 = weights.iter().sum();
        let mut counts: Vec<u32> = weights.iter().map(|w| 16384 * w / sum).collect();
        let mut order: Vec<usize> = (0..weights.len()).collect();
        order.sort_by_key(|&i| std::cmp::Reverse(16384 * weights[i] % sum));
        let left = 16384 - counts.iter().sum::<u32>();
        order.iter().take(left as usize).for_each(|&i| counts[i] += 1);
        let mut first = 0;
        for (i, count) in counts.iter().map(|c| *c as usize).enumerate().filter(|(_, c)| *c > 0) {
            cluster.table.assign(range(first, first + count - 1), Some(&id(i))).unwrap();
            first += count;
        }
        cluster
    }

    pub fn equal(shards: usize) -> Self {
        Self::contiguous(&vec![1; shards])
    }

    /// Adds an empty shard with the next id.
    pub fn add(&mut self, w: u32) {
        let id = id(self.shards.len());
        self.table.insert_shard(id.clone());
        self.shards.push(Shard::new(id.clone(), NodeId::new(id.as_str()).unwrap(), weight(w)));
    }

    pub fn drain(&mut self, shard: usize) {
        self.shards[shard].state = ShardState::Draining;
    }

    pub fn input(&self) -> Input<'_> {
        Input {
            table: &self.table,
            shards: &self.shards,
            lost: &self.lost,
            statistics: self.statistics.as_ref(),
            assigns_at_once: false,
        }
    }

    /// Returns the plan's review check called `name`.
    pub fn review_check(&self, goal: Goal, body: &PlanBody, name: &str) -> Option<Check> {
        let review = ReviewInput {
            input: self.input(),
            nodes: &BTreeMap::new(),
            moving: 0,
            notes: &[],
            driver: DriverKind::Manual,
            body,
            goal,
            limits: &limits(),
            reverts: false,
            plain_keys: true,
            probe: slotkeeper_core::domain::ProbeKind::Off,
            returning: &[],
            facts: None,
        };
        checks(&review).into_iter().find(|check| check.name.as_str() == name)
    }

    /// Returns a verified plan.
    pub fn plan(&self, goal: Goal) -> PlanBody {
        self.plan_within(goal, &limits())
    }

    pub fn plan_within(&self, goal: Goal, limits: &Limits) -> PlanBody {
        self.verify(goal, limits, crate::plan(&self.input(), goal, limits).unwrap())
    }

    /// Returns a verified load plan that accepts no extra move for fewer ranges.
    pub fn plan_fewest_moves(&self, goal: Goal) -> PlanBody {
        let Goal::BalanceLoad { metric, tolerance } = goal else { panic!("{goal:?} is not a load goal") };
        let input = self.input();
        let indexed = crate::IndexedInput::new(&input).unwrap();
        self.verify(goal, &limits(), crate::load::plan_fewest_moves(&indexed, metric, tolerance, &limits()).unwrap())
    }

    fn verify(&self, goal: Goal, limits: &Limits, body: PlanBody) -> PlanBody {
        if let Err(violations) = check(&self.input(), goal, limits, &body) {
            panic!("the verifier rejected the plan: {violations:#?}\n{:#?}", body.summary);
        }
        body
    }

    /// Applies the plan to the table and checks the resulting counts.
    pub fn apply(&mut self, body: &PlanBody) {
        for action in &body.actions {
            for range in action.kind.ranges() {
                self.table.assign(*range, action.kind.target()).unwrap();
            }
        }
        assert_eq!(self.table.range_count(), body.summary.ranges_after as usize);
        assert_eq!(self.table.counts(), body.shards.iter().map(|s| s.after).collect::<Vec<_>>());
    }
}
