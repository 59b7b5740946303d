//! The sorted hash ring of consistent hashing, which the ring-based families share.
//!
//! Each node has one or more *points* on the ring, and owns the *arc* of hashes that ends at each of them.

/// Ring points and their owners. A hash belongs to the first point at or after it, wrapping around.
///
/// `owners[i]` is the id of the node that has `points[i]`. Looking up an owner panics if the ring is empty.
#[derive(Clone, Debug, Default)]
pub struct Circle {
    points: Vec<u64>,
    owners: Vec<u16>,
}

impl Circle {
    /// Sorts the points. If two are equal, the lower node id wins.
    #[must_use]
    pub fn new(mut points: Vec<(u64, u16)>) -> Self {
        points.sort_unstable();
        let (points, owners) = points.into_iter().unzip();
        Self { points, owners }
    }

    /// The index of the first point at or after a hash.
    #[must_use]
    pub fn first(&self, hash: u64) -> usize {
        let index = self.points.partition_point(|&point| point < hash);
        if index == self.points.len() { 0 } else { index }
    }

    #[must_use]
    pub const fn len(&self) -> usize {
        self.points.len()
    }

    /// Returns the points in ascending order.
    #[must_use]
    pub fn points(&self) -> &[u64] {
        &self.points
    }

    /// Returns the owner of the point at `index`.
    #[must_use]
    pub fn node(&self, index: usize) -> u16 {
        self.owners[index]
    }

    #[must_use]
    pub fn owner(&self, hash: u64) -> u16 {
        self.owners[self.first(hash)]
    }

    /// Returns the clockwise distance to the next point, and that point's node.
    #[must_use]
    pub fn distance(&self, hash: u64) -> (u64, u16) {
        let index = self.first(hash);
        (self.points[index].wrapping_sub(hash), self.owners[index])
    }

    /// Yields the owner of every point, going once around the ring from `hash`. A node can occur several times.
    pub fn clockwise(&self, hash: u64) -> impl Iterator<Item = u16> + '_ {
        let first = self.first(hash);
        self.owners[first..].iter().chain(&self.owners[..first]).copied()
    }

    #[must_use]
    pub fn next(&self, index: usize) -> usize {
        if index + 1 == self.points.len() { 0 } else { index + 1 }
    }

    /// Splits the hash range `0..2⁶⁴` into arcs, one per ring point plus one that wraps around, and yields them in
    /// order as `(exclusive end, owner)`. Ignores the points of nodes for which `include` returns false.
    pub fn arcs<'a>(&'a self, include: impl Fn(u16) -> bool + Copy + 'a) -> impl Iterator<Item = (u128, u16)> + 'a {
        let point = |(&point, &node): (&u64, &u16)| (u128::from(point) + 1, node);
        let arcs = self.points.iter().zip(&self.owners).map(point).filter(move |&(_, node)| include(node));
        let first = arcs.clone().next();
        arcs.chain(first.map(|(_, node)| (1 << 64, node)))
    }

    /// Returns how many of the 2⁶⁴ hash values each node owns, indexed by node id. Ignores the points of nodes for
    /// which `include` returns false.
    pub fn lengths(&self, include: impl Fn(u16) -> bool + Copy) -> Vec<u128> {
        let mut lengths = vec![0; self.owners.iter().max().map_or(0, |&node| usize::from(node) + 1)];
        let mut start = 0;
        for (end, node) in self.arcs(include) {
            lengths[usize::from(node)] += end - start;
            start = end;
        }
        lengths
    }

    /// Scales a ring of 32-bit points, as ketama has, to the 64 bits that `arcs` and `lengths` assume. The low bits are
    /// set because a point is the last hash of its arc, so each node keeps exactly its share of the ring.
    #[must_use]
    pub fn widened(&self) -> Self {
        let points = self.points.iter().map(|point| point << 32 | 0xffff_ffff).collect();
        Self { points, owners: self.owners.clone() }
    }

    /// Returns the memory that the points and their owners take.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        (size_of_val(self.points.as_slice()) + size_of_val(self.owners.as_slice())) as u64
    }
}
