//! Integer minimum-cost flow by the primal-dual method (Ahuja, Magnanti and Orlin, "Network Flows", chapter 9).
//!
//! The planner uses it for assignment problems: which slots return to previous owners, and which nodes become
//! primaries. A caller adds arcs with a capacity and a cost per unit, calls [`Network::send`], and reads the flow on
//! each arc.
//!
//! The *residual* capacity of an edge is how much more it can carry, and each arc has a reverse edge that can take its
//! flow back. Each node has a *potential*. The *reduced cost* of an edge is its cost plus the potential of its start,
//! minus that of its end. No edge with residual capacity ever has a negative reduced cost, so Dijkstra's algorithm
//! applies. Each phase takes two steps:
//!
//! 1. Update the potentials by Dijkstra's algorithm, so that the cheapest paths have a reduced cost of zero.
//! 2. Send as much as possible along those paths, by Dinic's blocking flows.
//!
//! There is one phase per distinct path cost, and the planner's networks have few of them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A handle returned by [`Network::arc`] for use with [`Network::flow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ArcId(usize);

/// A residual network.
pub(super) struct Network {
    edges: Vec<Edge>,
    nodes: usize,
    /// The edges leaving node `n` are `out[first[n]..first[n + 1]]`. Built by [`Self::send`].
    first: Vec<u32>,
    out: Vec<u32>,
    potentials: Vec<i64>,
}

struct Edge {
    to: u32,
    residual: u32,
    cost: i64,
}

const UNREACHABLE: i64 = i64::MAX;

/// The level of a node that the breadth-first search has not reached, or that is a dead end.
const NO_LEVEL: u32 = u32::MAX;

/// Returns the index of the reverse edge. The two edges of an arc are stored next to each other.
const fn reverse(edge: usize) -> usize {
    edge ^ 1
}

impl Network {
    pub fn new(nodes: usize) -> Self {
        let first = Vec::new();
        let out = Vec::new();
        Self { edges: Vec::new(), nodes, first, out, potentials: vec![0; nodes] }
    }

    /// Adds an arc with a non-negative `cost` per unit.
    pub fn arc(&mut self, from: usize, to: usize, capacity: u32, cost: i64) -> ArcId {
        assert!(cost >= 0, "Dijkstra's algorithm requires non-negative costs");
        let index = self.edges.len();
        let [from, to] = [from, to].map(|node| u32::try_from(node).expect("node index fits in u32"));
        self.edges.extend([Edge { to, residual: capacity, cost }, Edge { to: from, residual: 0, cost: -cost }]);
        ArcId(index)
    }

    pub fn flow(&self, arc: ArcId) -> u32 {
        self.edges[reverse(arc.0)].residual
    }

    /// Sends up to `demand` units at minimum cost and returns the amount sent.
    ///
    /// Add all arcs before this call, because it builds the index of the edges.
    pub fn send(&mut self, source: usize, sink: usize, demand: u32) -> u32 {
        self.index_edges();
        let mut sent = 0;
        while sent < demand && self.update_potentials(source, sink) {
            loop {
                // `blocking_flow` uses up `levels`. The phase ends when no path of zero reduced cost reaches the sink.
                let mut levels = self.levels(source, sink);
                if levels[sink] == NO_LEVEL {
                    break;
                }
                sent += self.blocking_flow(source, sink, demand - sent, &mut levels);
            }
        }
        sent
    }

    /// Fills `first` and `out` by a counting sort of the edges by their start.
    fn index_edges(&mut self) {
        let mut first = vec![0_u32; self.nodes + 1];
        for index in 0..self.edges.len() {
            first[self.start_of(index) + 1] += 1;
        }
        for node in 0..self.nodes {
            first[node + 1] += first[node];
        }
        let mut next = first.clone();
        let mut out = vec![0; self.edges.len()];
        for index in 0..self.edges.len() {
            let place = &mut next[self.start_of(index)];
            out[*place as usize] = u32::try_from(index).expect("edge index fits in u32");
            *place += 1;
        }
        self.first = first;
        self.out = out;
    }

    fn start_of(&self, edge: usize) -> usize {
        self.edges[reverse(edge)].to as usize
    }

    fn arcs_out(&self, node: usize) -> impl Iterator<Item = usize> + '_ {
        self.out[self.first[node] as usize..self.first[node + 1] as usize].iter().map(|&arc| arc as usize)
    }

    fn reduced_cost(&self, from: usize, edge: &Edge) -> i64 {
        edge.cost + self.potentials[from] - self.potentials[edge.to as usize]
    }

    /// Raises the potentials so that shortest paths have zero reduced cost. Returns false if the sink is unreachable.
    fn update_potentials(&mut self, source: usize, sink: usize) -> bool {
        let mut distances = vec![UNREACHABLE; self.nodes];
        // Most reduced costs are zero, so many nodes are equally distant. Keep the nodes at the current distance on the
        // `near` stack, which is faster than the heap.
        let mut near = vec![source];
        let mut queue = BinaryHeap::new();
        let mut distance = 0;
        distances[source] = 0;
        loop {
            let Some(node) = near.pop() else {
                let Some((Reverse(next), node)) = queue.pop() else { break };
                // Skip an entry whose node has since been reached by a shorter path.
                if next == distances[node] {
                    distance = next;
                    near.push(node);
                }
                continue;
            };
            if node == sink {
                break;
            }
            for edge in self.arcs_out(node).map(|arc| &self.edges[arc]).filter(|edge| edge.residual > 0) {
                let to = edge.to as usize;
                let through = distance + self.reduced_cost(node, edge);
                if through < distances[to] {
                    distances[to] = through;
                    if through == distance { near.push(to) } else { queue.push((Reverse(through), to)) }
                }
            }
        }
        let most = distances[sink];
        if most == UNREACHABLE {
            return false;
        }
        // The search has stopped at the sink, so larger distances are not final. Capping them at the sink's distance
        // keeps all reduced costs non-negative.
        for (potential, distance) in self.potentials.iter_mut().zip(distances) {
            *potential += distance.min(most);
        }
        true
    }

    /// Computes breadth-first levels over residual edges of zero reduced cost.
    ///
    /// A node's level is its number of edges from the source, or [`NO_LEVEL`] if the search has not reached it.
    fn levels(&self, source: usize, sink: usize) -> Vec<u32> {
        let mut levels = vec![NO_LEVEL; self.nodes];
        let mut reached = vec![source];
        levels[source] = 0;
        let mut next = 0;
        while next < reached.len() && levels[sink] == NO_LEVEL {
            let node = reached[next];
            next += 1;
            for edge in self.arcs_out(node).map(|arc| &self.edges[arc]) {
                let to = edge.to as usize;
                if edge.residual > 0 && levels[to] == NO_LEVEL && self.reduced_cost(node, edge) == 0 {
                    levels[to] = levels[node] + 1;
                    reached.push(to);
                }
            }
        }
        levels
    }

    /// Sends flow along paths of increasing `levels` until no such path remains or `demand` is met. Returns the amount
    /// sent.
    fn blocking_flow(&mut self, source: usize, sink: usize, demand: u32, levels: &mut [u32]) -> u32 {
        // This is a depth-first search. `current_arc` keeps each node from trying the same useless edge twice.
        let mut current_arc = self.first.clone();
        let mut path: Vec<usize> = Vec::new();
        let mut at: usize = source;
        let mut sent: u32 = 0;
        while sent < demand {
            if at == sink {
                sent += self.augment(&path, demand - sent);
                // Continue from the start of the first edge that is now full.
                let full = path.iter().position(|&arc| self.edges[arc].residual == 0).unwrap_or(0);
                at = self.start_of(path[full]);
                path.truncate(full);
                continue;
            }
            let onward = (current_arc[at]..self.first[at + 1]).find(|&place| {
                let edge = &self.edges[self.out[place as usize] as usize];
                edge.residual > 0
                    && levels[edge.to as usize] == levels[at].saturating_add(1)
                    && self.reduced_cost(at, edge) == 0
            });
            if let Some(place) = onward {
                current_arc[at] = place;
                let arc = self.out[place as usize] as usize;
                path.push(arc);
                at = self.edges[arc].to as usize;
            } else {
                // This node is a dead end. Exclude it, and step back.
                levels[at] = NO_LEVEL;
                let Some(arc) = path.pop() else { break };
                at = self.start_of(arc);
            }
        }
        sent
    }

    /// Sends as much as the edges of `path` can carry, up to `most`, and returns that amount.
    fn augment(&mut self, path: &[usize], most: u32) -> u32 {
        let units = path.iter().map(|&edge| self.edges[edge].residual).min().unwrap_or(0).min(most);
        for &edge in path {
            self.edges[edge].residual -= units;
            self.edges[reverse(edge)].residual += units;
        }
        units
    }
}
