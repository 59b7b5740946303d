//! Groups actions into the fewest waves that respect the per-source and per-target limits.
//!
//! This is edge colouring of a bipartite multigraph: each action is an edge from its source shard to its target shard,
//! and each colour is a wave. A shard with a limit of `a` concurrent actions is split into `a` vertices. By König's
//! edge colouring theorem, the number of colours needed equals the maximum degree. Conflicts are resolved by swapping
//! colours along an alternating path (Kempe chain).
//!
//! For example, with one action per shard at a time, A→X and B→Y get wave 0, and B→Z gets wave 1. C→Y gets wave 1 as
//! well. If A→Z comes next, only wave 1 is free at A and only wave 0 at Z. Swapping the waves along Z–B–Y–C frees
//! wave 1 at Z.

/// The indexes of an action's source and target shards. `from` is `None` if the slots have no current owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Edge {
    pub from: Option<u16>,
    pub to: u16,
}

/// Assigns each action in `edges` to a wave. Returns each action's zero-based wave and the number of waves. Each action
/// takes the first wave with room for it, so earlier actions tend to run earlier.
pub(crate) fn colour(edges: &[Edge], shards: usize, per_source: u32, per_target: u32) -> (Vec<u32>, u32) {
    let waves = bound(edges, shards, per_source, per_target);
    let mut colouring = Colouring::new(edges, shards, per_source, per_target, waves);
    for edge in 0..edges.len() {
        colouring.colour(edge);
    }
    (colouring.colours, waves)
}

/// Returns the minimum number of waves: the highest `⌈outgoing / per_source⌉` or `⌈incoming / per_target⌉` of any
/// shard.
pub(crate) fn bound(edges: &[Edge], shards: usize, per_source: u32, per_target: u32) -> u32 {
    let mut out = vec![0_u32; shards];
    let mut into = vec![0_u32; shards];
    for edge in edges {
        into[usize::from(edge.to)] += 1;
        if let Some(from) = edge.from {
            out[usize::from(from)] += 1;
        }
    }
    let waves = |degrees: &[u32], limit: u32| degrees.iter().max().map_or(0, |most| most.div_ceil(limit));
    waves(&out, per_source).max(waves(&into, per_target))
}

const UNCOLOURED: u32 = u32::MAX;

/// A partial assignment of colours (waves) to edges (actions). No two edges at a vertex have the same colour.
struct Colouring {
    /// Each edge's vertices. An edge without a source lists its target twice.
    ends: Vec<[u32; 2]>,
    colours: Vec<u32>,
    /// Each vertex's edges. Built lazily, because most plans need no recolouring.
    incident: Vec<Vec<u32>>,
    /// A bit set of free colours per vertex.
    free: Vec<u64>,
    /// The number of words in `free` per vertex.
    words: usize,
}

impl Colouring {
    fn new(edges: &[Edge], shards: usize, per_source: u32, per_target: u32, waves: u32) -> Self {
        let mut sources = SplitVertices::new(shards, per_source);
        let mut targets = SplitVertices::new(shards, per_target);
        let mut count = 0;
        let ends: Vec<[u32; 2]> = edges
            .iter()
            .map(|edge| {
                let target = targets.next(edge.to, &mut count);
                [edge.from.map_or(target, |from| sources.next(from, &mut count)), target]
            })
            .collect();
        let words = (waves as usize).div_ceil(64);
        let mut all = vec![u64::MAX; words];
        // At first, each vertex has all colours free. The last word has bits only for colours that exist.
        if !waves.is_multiple_of(64)
            && let Some(last) = all.last_mut()
        {
            *last = (1 << (waves % 64)) - 1;
        }
        let colours = vec![UNCOLOURED; edges.len()];
        let free = all.repeat(count as usize);
        Self { colours, ends, incident: Vec::new(), free, words }
    }

    fn list_incident(&mut self) {
        self.incident = vec![Vec::new(); self.free.len() / self.words];
        for (edge, [source, target]) in (0_u32..).zip(&self.ends) {
            self.incident[*target as usize].push(edge);
            if source != target {
                self.incident[*source as usize].push(edge);
            }
        }
    }

    fn colour(&mut self, edge: usize) {
        let [source, target] = self.ends[edge];
        let colour = self.first_common(source, target).unwrap_or_else(|| {
            // No colour is free at both ends. Take one that is free at the source, and free it at the target too.
            let at_source = self.first_free(source);
            let at_target = self.first_free(target);
            self.flip(target, at_source, at_target);
            at_source
        });
        self.paint(edge, colour);
    }

    fn first_free(&self, vertex: u32) -> u32 {
        self.first_common(vertex, vertex).expect("an uncoloured edge's ends have a free colour")
    }

    /// Returns the first colour that is free at both vertices.
    fn first_common(&self, a: u32, b: u32) -> Option<u32> {
        let words = |vertex: u32| &self.free[vertex as usize * self.words..][..self.words];
        let (word, bits) =
            words(a).iter().zip(words(b)).map(|(a, b)| a & b).enumerate().find(|(_, both)| *both != 0)?;
        Some(u32::try_from(word).expect("the colour count fits in u32") * 64 + bits.trailing_zeros())
    }

    /// Gives the uncoloured `edge` a `colour` that is free at its ends.
    fn paint(&mut self, edge: usize, colour: u32) {
        self.colours[edge] = colour;
        self.toggle_at_ends(edge, colour);
    }

    /// Makes `edge` uncoloured, and returns the colour that it had.
    fn erase(&mut self, edge: usize) -> u32 {
        let colour = std::mem::replace(&mut self.colours[edge], UNCOLOURED);
        self.toggle_at_ends(edge, colour);
        colour
    }

    /// Toggles whether `colour` is free at the ends of `edge`.
    fn toggle_at_ends(&mut self, edge: usize, colour: u32) {
        let [source, target] = self.ends[edge];
        self.toggle(target, colour);
        if source != target {
            self.toggle(source, colour);
        }
    }

    fn toggle(&mut self, vertex: u32, colour: u32) {
        self.free[vertex as usize * self.words + colour as usize / 64] ^= 1 << (colour % 64);
    }

    /// Frees the colour `wanted` at `vertex` by swapping `wanted` and `other` along the path of edges that alternate
    /// between them. `other` must be free at `vertex`. The graph is bipartite, so the swap cannot affect the source
    /// vertex of the edge that the caller is colouring.
    fn flip(&mut self, vertex: u32, wanted: u32, other: u32) {
        if self.incident.is_empty() {
            self.list_incident();
        }
        let mut path = Vec::new();
        let mut at = vertex;
        let mut colour = wanted;
        while let Some(&edge) = self.incident[at as usize].iter().find(|&&edge| self.colours[edge as usize] == colour) {
            path.push(edge as usize);
            let [source, target] = self.ends[edge as usize];
            if source == target {
                // An edge without a source has no other end, so the path stops here.
                break;
            }
            at = if at == source { target } else { source };
            colour = if colour == wanted { other } else { wanted };
        }
        let old: Vec<u32> = path.iter().map(|&edge| self.erase(edge)).collect();
        for (&edge, &colour) in path.iter().zip(&old) {
            self.paint(edge, if colour == wanted { other } else { wanted });
        }
    }
}

/// Represents each shard by up to `limit` vertices and distributes its actions over them round-robin. A vertex has at
/// most one action per wave, so the shard has at most `limit`.
struct SplitVertices {
    limit: u32,
    /// How many actions each shard has so far.
    assigned: Vec<u32>,
    /// The vertices of each shard.
    vertices: Vec<Vec<u32>>,
}

impl SplitVertices {
    fn new(shards: usize, limit: u32) -> Self {
        Self { limit, assigned: vec![0; shards], vertices: vec![Vec::new(); shards] }
    }

    /// Returns the vertex for the shard's next action. `count` is the number of all vertices so far.
    fn next(&mut self, shard: u16, count: &mut u32) -> u32 {
        let assigned = &mut self.assigned[usize::from(shard)];
        let vertices = &mut self.vertices[usize::from(shard)];
        let position = (*assigned % self.limit) as usize;
        *assigned += 1;
        if position == vertices.len() {
            vertices.push(*count);
            *count += 1;
        }
        vertices[position]
    }
}
