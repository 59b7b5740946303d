//! Negative cycle detection in a residual network, using the Bellman-Ford algorithm.

/// Residual arcs as `(tail, head, cost)`.
pub(super) struct Residual {
    arcs: Vec<(u32, u32, i64)>,
    nodes: usize,
}

const NO_PREDECESSOR: u32 = u32::MAX;

impl Residual {
    pub fn new(nodes: usize) -> Self {
        Self { arcs: Vec::new(), nodes }
    }

    /// Adds the residual arcs for an arc that carries `flow` units at `cost` per unit.
    pub fn arc(&mut self, from: usize, to: usize, flow: u32, capacity: u32, cost: i64) {
        let node = |node: usize| u32::try_from(node).expect("node index fits in u32");
        if flow < capacity {
            self.arcs.push((node(from), node(to), cost));
        }
        if flow > 0 {
            self.arcs.push((node(to), node(from), -cost));
        }
    }

    pub fn has_negative_cycle(&self) -> bool {
        let mut costs = vec![0_i64; self.nodes];
        let mut from = vec![NO_PREDECESSOR; self.nodes];
        loop {
            let mut changed = false;
            for &(tail, head, cost) in &self.arcs {
                let through = costs[tail as usize] + cost;
                if through < costs[head as usize] {
                    costs[head as usize] = through;
                    from[head as usize] = tail;
                    changed = true;
                }
            }
            if !changed {
                return false;
            }
            // A cycle in the predecessor links `from` proves that the network has a negative cycle. If the network has
            // none, the costs eventually stop changing and the loop ends.
            if has_cycle(&from) {
                return true;
            }
        }
    }
}

fn has_cycle(from: &[u32]) -> bool {
    let mut visited = vec![0_u32; from.len()];
    for (mark, start) in (1..).zip(0..from.len()) {
        let mut at = start;
        while visited[at] == 0 {
            visited[at] = mark;
            if from[at] == NO_PREDECESSOR {
                break;
            }
            at = from[at] as usize;
        }
        if visited[at] == mark && from[at] != NO_PREDECESSOR {
            return true;
        }
    }
    false
}
