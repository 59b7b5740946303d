//! Multi-probe consistent hashing (Appleton and O'Reilly 2015). Each node has one point on a ring, and each key is
//! hashed to several positions, called probes. The probe that is closest to a point determines the owner.

use std::collections::BTreeMap;

use crate::Family;
use crate::circle::Circle;
use crate::error::HashingError;
use crate::fixed::{ONE, power};
use crate::key::{Key, point};
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, require_equal_weights};

#[derive(Clone, Debug)]
pub struct MultiProbe {
    circle: Circle,
    probes: u32,
}

impl MultiProbe {
    /// `probes` must be at least 1.
    pub fn new(members: &[ComparedNode], probes: u32) -> Result<Self, HashingError> {
        require_equal_weights(Family::MultiProbe, members)?;
        let points = members.iter().map(|member| (point(member.name(), 0), member.id)).collect();
        Ok(Self { circle: Circle::new(points), probes })
    }
}

impl KeyMapping for MultiProbe {
    fn owner(&self, key: &Key) -> u16 {
        let probe = |number| self.circle.distance(key.rehash(number).hash);
        (0..u64::from(self.probes)).map(probe).min().expect("`probes` is at least 1").1
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(Self::new(members, self.probes)?))
    }

    /// Searches the ring once for all clients, whose rings have only some of its points.
    fn place_by_clients(&self, clients: &[Vec<ComparedNode>], keys: &[Key]) -> Vec<Vec<u16>> {
        let points = self.circle.points();
        // For each client, the distance from each point to the next one that the client knows, and that one's node.
        let mut detours: Vec<Vec<(u64, u16)>> = Vec::new();
        for view in clients.iter().filter_map(|known| Self::new(known, self.probes).ok()) {
            detours.push(points.iter().map(|&point| view.circle.distance(point)).collect());
        }
        let mut owners = vec![Vec::with_capacity(keys.len()); detours.len()];
        let mut probes = Vec::new();
        for key in keys {
            probes.clear();
            for hash in (0..u64::from(self.probes)).map(|number| key.rehash(number).hash) {
                let index = self.circle.first(hash);
                probes.push((points[index].wrapping_sub(hash), index));
            }
            for (client_owners, detours) in owners.iter_mut().zip(&detours) {
                let reach = |&(distance, index): &(u64, usize)| (distance + detours[index].0, detours[index].1);
                client_owners.push(probes.iter().map(reach).min().expect("`probes` is at least 1").1);
            }
        }
        owners
    }

    fn walk(&self, key: &Key, visit: &mut dyn FnMut(u16) -> bool) {
        // Visit the nodes clockwise, starting from the hash position (probe) that determines the key's owner.
        let probe = |number| (self.circle.distance(key.rehash(number).hash), number);
        let closest = (0..u64::from(self.probes)).map(probe).min().expect("`probes` is at least 1").1;
        let _ = self.circle.clockwise(key.rehash(closest).hash).all(visit);
    }

    /// Computes each node's expected share of the keys. A node's arc is the fraction of the ring that ends at its
    /// point. One probe is farther than `x` from the next point with probability `S(x) = Σ max(arc − x, 0)`, so all `k`
    /// probes are with probability `S(x)^k`. If the closest probe is at distance `x`, every node whose arc is longer
    /// than `x` is equally likely to own the key.
    fn ownership(&self) -> Option<KeySpaceOwners> {
        // With one probe, this is a plain ring.
        if self.probes == 1 {
            return Some(KeySpaceOwners::Circle(self.circle.clone(), Vec::new()));
        }
        let lengths = self.circle.lengths(|_| true);
        let mut arcs: Vec<(u128, u16)> = lengths.into_iter().zip(0..).filter(|(arc, _)| *arc > 0).collect();
        arcs.sort_unstable();
        // Raise `x` from one arc length to the next. The keys whose closest probe has a distance in between are divided
        // equally among the nodes whose arcs are at least that long.
        let mut previous_arc = 0;
        // `S(x)`, in units of 2⁻⁶⁴, and `S(x)^k`, in the units of `power`, which are 2⁻⁶².
        let mut one_is_farther = 1_u128 << 64;
        let mut all_are_farther = ONE;
        let mut share = 0;
        let mut shares = BTreeMap::new();
        for (index, &(arc, node)) in arcs.iter().enumerate() {
            let remaining_nodes = u128::try_from(arcs.len() - index).expect("the node count fits in u128");
            one_is_farther -= remaining_nodes * (arc - previous_arc);
            let all_are_beyond_arc = power(one_is_farther >> 2, self.probes.into());
            share += (all_are_farther - all_are_beyond_arc) / remaining_nodes;
            shares.insert(node, u64::try_from(share).expect("a node's share is at most 2^62"));
            previous_arc = arc;
            all_are_farther = all_are_beyond_arc;
        }
        Some(KeySpaceOwners::Ranked(shares))
    }

    fn memory_bytes(&self) -> u64 {
        self.circle.bytes()
    }
}
