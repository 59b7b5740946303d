//! Simulates how a random tree of caches (Karger et al. 1997) relieves the owner of a hot key.
//!
//! Each key has its own tree, whose positions map to random nodes and whose root is the key's owner. A request starts
//! at a random leaf. After a miss, either the node or the client *climbs* to the parent. The result is the load of the
//! busiest node without a tree, and with each way of climbing.
//!
//! No family can spread a single key, so this simulation runs once for all of them.

use slotkeeper_core::domain::tree::Tree;

use crate::key::{Key, SplitMix64, combine, scale};
use crate::placement::ComparedNode;
use crate::sample::KeySample;
use crate::scenario::Scenario;
use crate::{HotKeys, Millionths};

/// At most this many of the hottest keys are simulated.
const KEYS_MAX: usize = 64;
/// Simulated requests per node, enough that noise does not determine the busiest node.
const REQUESTS_PER_NODE: u64 = 200;

/// Simulates requests for the sample's most requested keys, using the nodes that exist after the scaling event.
pub fn analyze(scenario: &Scenario, sample: &KeySample) -> HotKeys {
    let nodes = scenario.after.iter().filter(|member| member.node.weight > 0).count();
    let hot = hottest(sample, nodes);
    let (_, max) = hot[0];
    let counts: Vec<u64> = hot.iter().map(|(_, count)| *count).collect();
    let keys: Vec<Key> = hot.iter().map(|(key, _)| *key).collect();
    let mut result = simulate(&scenario.after, scenario.options.arity, &keys, &counts);
    result.hottest = Millionths::ratio(max, sample.requests);
    result
}

/// Returns the keys that each receive more than `1 / nodes` of all requests, with their request counts, highest first.
/// If there are none, returns the most requested key.
fn hottest(sample: &KeySample, nodes: usize) -> Vec<(Key, u64)> {
    let nodes = u64::try_from(nodes).expect("the node count fits in u64");
    let is_hot = |count: u64| u128::from(count) * u128::from(nodes) > u128::from(sample.requests);
    let mut hot = Vec::new();
    for (index, &count) in sample.counts.iter().enumerate() {
        if is_hot(count) {
            hot.push((count, index));
        }
    }
    if hot.is_empty() {
        let first = sample.counts.iter().enumerate().max_by_key(|(index, count)| (**count, std::cmp::Reverse(*index)));
        hot.extend(first.map(|(index, count)| (*count, index)));
    }
    hot.sort_unstable_by_key(|&(count, index)| (std::cmp::Reverse(count), index));
    hot.truncate(KEYS_MAX);
    hot.into_iter().map(|(count, index)| (sample.keys[index], count)).collect()
}

/// Simulates requests for `keys`, in proportion to `counts`. Each key has its own tree of caches, built from the
/// members of non-zero weight, with `arity` children per tree node.
pub fn simulate(members: &[ComparedNode], arity: u32, keys: &[Key], counts: &[u64]) -> HotKeys {
    let nodes = members.iter().filter(|member| member.node.weight > 0).count();
    let positions = u32::try_from(nodes).expect("the node count fits in u32");
    let tree = Tree::new(positions, arity).expect("node count and arity were validated");
    let requests = u64::from(positions) * REQUESTS_PER_NODE;
    let simulation = Simulation { tree, nodes, requests: draw(counts, requests), keys };
    // The busiest node's requests as a multiple of the even share, `requests / nodes`.
    let peak_load = |loads: Vec<u64>| {
        let heaviest = loads.into_iter().max().unwrap_or(0);
        Millionths::ratio(heaviest * u64::from(positions), requests)
    };
    HotKeys {
        // `analyze` fills this in, because it needs the whole sample.
        hottest: Millionths(0),
        keys: u32::try_from(keys.len()).expect("the key count fits in u32"),
        arity,
        requests,
        owner_alone: peak_load(simulation.owner_alone()),
        // A node that is already fetching the key does not forward another request, so it acts like a filled cache.
        nodes_climb: peak_load(simulation.climb(Caches::Fill)),
        clients_climb_cold: peak_load(simulation.climb(Caches::StayEmpty)),
        bound: Millionths(bound(positions)),
    }
}

/// Returns the expected upper bound on the busiest node's load, in millionths of the average load per node. The bound
/// is `2 · (⌊log₂ nodes⌋ + 1)` times the average. A request visits at most one node on each level of the tree, and even
/// a binary tree has only `⌊log₂ nodes⌋ + 1` levels. The factor 2 allows for random variation.
fn bound(nodes: u32) -> u64 {
    2_000_000 * u64::from(nodes.ilog2() + 1)
}

/// Picks a random key for each of `requests` requests, weighted by `counts`. Returns indexes into `counts`.
fn draw(counts: &[u64], requests: u64) -> Vec<usize> {
    let mut ends = Vec::with_capacity(counts.len());
    let mut total = 0;
    for count in counts {
        total += count;
        ends.push(total);
    }
    let mut rng = SplitMix64::seeded(total);
    (0..requests).map(|_| rng.below(total)).map(|drawn| ends.partition_point(|&end| end <= drawn)).collect()
}

/// What happens to the nodes that a request passes on its way up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caches {
    /// They have the key for the next request.
    Fill,
    /// All requests arrive before any cache is filled, so only the owner has the key.
    StayEmpty,
}

/// The input of a simulation. Nodes are numbered from 0, and keys are indexes into `keys`.
struct Simulation<'a> {
    /// The shape that the trees of all keys share. It has one position per node, and position 0 is the root.
    tree: Tree,
    nodes: usize,
    /// The key of each request.
    requests: Vec<usize>,
    keys: &'a [Key],
}

impl Simulation<'_> {
    /// Returns the node at `position` in the tree of `key`. A node can have several positions.
    fn node(&self, key: usize, position: u32) -> usize {
        let hash = combine(self.keys[key].hash, u64::from(position));
        usize::try_from(scale(hash, u64::try_from(self.nodes).expect("the node count fits in u64")))
            .expect("a node index fits in usize")
    }

    /// Returns the requests per node without a tree.
    fn owner_alone(&self) -> Vec<u64> {
        let mut loads = vec![0; self.nodes];
        self.requests.iter().for_each(|&key| loads[self.node(key, 0)] += 1);
        loads
    }

    /// Returns the requests per node if each request climbs from a leaf until a node has the key.
    fn climb(&self, caches: Caches) -> Vec<u64> {
        let mut loads = vec![0; self.nodes];
        let mut has_key = self.only_owners();
        let mut rng = SplitMix64::seeded(self.requests.len().try_into().expect("the request count fits in u64"));
        for &key in &self.requests {
            let number = u32::try_from(rng.below(self.tree.leaves().into())).expect("a leaf index fits in u32");
            for node in self.path(key, self.tree.leaf(number)) {
                loads[node] += 1;
                if has_key[key][node] {
                    break;
                }
                has_key[key][node] = caches == Caches::Fill;
            }
        }
        loads
    }

    /// Returns whether each node has each key, indexed by key and then by node. At first, only a key's owner has it.
    fn only_owners(&self) -> Vec<Vec<bool>> {
        let owned = |key: usize| (0..self.nodes).map(|node| node == self.node(key, 0)).collect();
        (0..self.keys.len()).map(owned).collect()
    }

    /// Returns the nodes from a leaf to the root, without consecutive duplicates.
    fn path(&self, key: usize, leaf: u32) -> Vec<usize> {
        let mut path: Vec<usize> = self.tree.path(leaf).map(|position| self.node(key, position)).collect();
        path.dedup();
        path
    }
}
