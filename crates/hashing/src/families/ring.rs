//! Consistent hashing (Karger et al. 1997): the plain ring, and the ring with virtual nodes and weights.

use crate::circle::Circle;
use crate::error::HashingError;
use crate::key::{Key, point};
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, require_equal_weights};
use crate::{Family, FamilyTuning};

/// A hash ring. Each node has `tuning.points` points per unit of weight, or a single point if `tuning` is `None`.
#[derive(Clone, Debug)]
pub struct Ring {
    circle: Circle,
    tuning: Option<FamilyTuning>,
}

impl Ring {
    /// Builds a ring with one point per node. Fails if the weights differ, because single points cannot express them.
    pub fn plain(members: &[ComparedNode]) -> Result<Self, HashingError> {
        require_equal_weights(Family::Ring, members)?;
        let points = members.iter().map(|member| (point(member.name(), 0), member.id)).collect();
        Ok(Self { circle: Circle::new(points), tuning: None })
    }

    /// Builds a ring with virtual nodes. Increasing a weight keeps the node's existing points.
    pub fn weighted(members: &[ComparedNode], tuning: FamilyTuning) -> Result<Self, HashingError> {
        let circle = weighted_circle(Family::VirtualNodes, members, tuning)?;
        Ok(Self { circle, tuning: Some(tuning) })
    }
}

/// Builds a ring with `tuning.points` points per unit of node weight. Each point is the hash of the node name, seeded
/// with the point's index.
pub fn weighted_circle(family: Family, members: &[ComparedNode], tuning: FamilyTuning) -> Result<Circle, HashingError> {
    let point_count = |member: &ComparedNode| u64::from(member.node.weight) * u64::from(tuning.points);
    let points: u64 = members.iter().map(point_count).sum();
    if points > tuning.points_max {
        return Err(HashingError::TooManyPoints { family, points, max: tuning.points_max });
    }
    let points_of = |member| (0..point_count(member)).map(move |number| (point(member.name(), number), member.id));
    Ok(Circle::new(members.iter().flat_map(points_of).collect()))
}

impl KeyMapping for Ring {
    fn owner(&self, key: &Key) -> u16 {
        self.circle.owner(key.hash)
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(match self.tuning {
            None => Self::plain(members)?,
            Some(tuning) => Self::weighted(members, tuning)?,
        }))
    }

    fn walk(&self, key: &Key, visit: &mut dyn FnMut(u16) -> bool) {
        // `all` stops as soon as `visit` returns false.
        let _ = self.circle.clockwise(key.hash).all(visit);
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        // The empty list says that no node has a capacity limit. Only hashing with bounded loads has such limits.
        Some(KeySpaceOwners::Circle(self.circle.clone(), Vec::new()))
    }

    fn memory_bytes(&self) -> u64 {
        self.circle.bytes()
    }
}
