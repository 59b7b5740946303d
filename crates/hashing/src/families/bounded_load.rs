//! Consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam 2016): a node that holds (1 + ε) times its
//! share passes further keys to the next node on the ring.
//!
//! Most metrics use `place`, which inserts a sample of keys one by one. A sample is too coarse to find every node that
//! takes over keys from a removed one, so `ownership` describes the whole key space instead: the ring, and the moment
//! at which each node fills up.

use crate::circle::Circle;
use crate::error::HashingError;
use crate::families::ring::weighted_circle;
use crate::key::Key;
use crate::ownership::{ALL_KEYS, KeySpaceOwners};
use crate::placement::{ComparedNode, KeyMapping};
use crate::{Family, FamilyTuning, Millionths};

/// The most ring points that [`BoundedLoad::full_at`] may visit. This bounds its running time on large rings.
const POINT_VISITS_MAX: usize = 3_000_000;
/// The time at which a node is full, if it keeps room to the end.
const NEVER: u64 = u64::MAX;

/// A ring with virtual nodes. `tuning.epsilon` is ε in millionths, and `weights` is indexed by node id.
#[derive(Clone, Debug)]
pub struct BoundedLoad {
    circle: Circle,
    tuning: FamilyTuning,
    weights: Vec<u32>,
}

impl BoundedLoad {
    pub fn new(members: &[ComparedNode], tuning: FamilyTuning) -> Result<Self, HashingError> {
        let circle = weighted_circle(Family::BoundedLoad, members, tuning)?;
        let mut weights = vec![0; members.iter().map(|member| usize::from(member.id) + 1).max().unwrap_or(0)];
        for member in members {
            weights[usize::from(member.id)] = member.node.weight;
        }
        Ok(Self { circle, tuning, weights })
    }

    /// Returns each node's capacity: `⌈(1 + ε) · keys · w / Σw⌉`.
    fn capacities(&self, keys: usize) -> Vec<u64> {
        let keys = u128::try_from(keys).expect("the key count fits in u128");
        let total: u128 = self.weights.iter().map(|&weight| u128::from(weight)).sum();
        let factor = u128::from(Millionths::ONE.0 + self.tuning.epsilon.0);
        let max = |&weight: &u32| (factor * keys * u128::from(weight)).div_ceil(total * 1_000_000);
        self.weights.iter().map(|weight| u64::try_from(max(weight)).unwrap_or(u64::MAX)).collect()
    }

    /// Calculates when each node fills up while [`ALL_KEYS`] (2³²) uniformly distributed keys are inserted.
    ///
    /// No key is actually placed. A node that owns 30% of the ring receives 0.3 keys per insertion, which is its
    /// *flow*. When it is full, its parts of the ring pass to the next nodes, whose flows rise.
    ///
    /// Returns, for each node, the total number of keys inserted when that node reaches its capacity, or [`NEVER`].
    /// Returns `None` if the computation would visit more than [`POINT_VISITS_MAX`] ring points.
    fn full_at(&self) -> Option<Vec<u64>> {
        let total: u128 = self.weights.iter().map(|&weight| u128::from(weight)).sum();
        // A flow is stored as the node's number of the 2⁶⁴ hash values, so loads and capacities are also scaled by 2⁶⁴.
        // Time is the number of keys inserted so far. `capacity` is the formula of `capacities`, for `ALL_KEYS` keys.
        let unit = (u128::from(ALL_KEYS) << 64) / (total * 1_000_000);
        let capacity =
            |node: usize| unit * u128::from(self.weights[node]) * u128::from(Millionths::ONE.0 + self.tuning.epsilon.0);
        let mut full_at = vec![NEVER; self.weights.len()];
        let mut loads = vec![0_u128; self.weights.len()];
        let mut time = 0;
        // Each round visits the whole ring, and fills one node.
        for _ in 0..=POINT_VISITS_MAX / self.circle.len() {
            // Keys flow to each node that is not full, at a rate proportional to its part of the ring. Advance to the
            // time at which the next node is full.
            let flows = self.circle.lengths(|node| full_at[usize::from(node)] == NEVER);
            let flowing = flows.iter().enumerate().filter(|(_, flow)| **flow > 0);
            let time_to_fill = |node: usize, flow: u128| capacity(node).saturating_sub(loads[node]) / flow;
            let (wait, next_full) = flowing.map(|(node, &flow)| (time_to_fill(node, flow), node)).min()?;
            let until = u128::from(time) + wait;
            if until >= u128::from(ALL_KEYS) {
                return Some(full_at);
            }
            for (load, flow) in loads.iter_mut().zip(&flows) {
                *load += flow * wait;
            }
            time = u64::try_from(until).expect("`until` is below `ALL_KEYS`, so it fits in u64");
            full_at[next_full] = time;
        }
        None
    }
}

impl KeyMapping for BoundedLoad {
    /// Returns the first node on the ring, even if it is full. Only `place` knows the loads and applies the limits.
    fn owner(&self, key: &Key) -> u16 {
        self.circle.owner(key.hash)
    }

    /// Assigns each key to the first node on the ring that still has capacity. The result depends on the order of
    /// `keys`, so pass the same order before and after a scaling event.
    fn place(&self, keys: &[Key]) -> Vec<u16> {
        let mut capacity = self.capacities(keys.len());
        let place = |key: &Key| {
            let mut index = self.circle.first(key.hash);
            // The capacities add up to more than the number of keys, so this ends.
            while capacity[usize::from(self.circle.node(index))] == 0 {
                index = self.circle.next(index);
            }
            let node = self.circle.node(index);
            capacity[usize::from(node)] -= 1;
            node
        };
        keys.iter().map(place).collect()
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(Self::new(members, self.tuning)?))
    }

    fn walk(&self, key: &Key, visit: &mut dyn FnMut(u16) -> bool) {
        // `all` stops as soon as `visit` returns false.
        let _ = self.circle.clockwise(key.hash).all(visit);
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        // Keys that are inserted after a node is full skip that node.
        Some(KeySpaceOwners::Circle(self.circle.clone(), self.full_at()?))
    }

    fn memory_bytes(&self) -> u64 {
        // A lookup also needs each node's current load.
        self.circle.bytes() + 8 * u64::try_from(self.weights.len()).expect("the node count fits in u64")
    }

    /// Counts what must be sent to clients besides the node list: 8 bytes for the load of each node.
    fn metadata_bytes(&self) -> u64 {
        8 * u64::try_from(self.weights.len()).expect("the node count fits in u64")
    }
}
