//! Rendezvous hashing (Thaler and Ravishankar 1996). A key belongs to the node with the highest score `−w / ln(h)`,
//! where `w` is the node's weight and `h` is a hash of the key and the node in (0, 1). The logarithm comes from `libm`,
//! so that it is the same on all platforms.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::error::HashingError;
use crate::key::{Key, mix, point};
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, bytes_of};

/// A node, with the hash of its name.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    hash: u64,
    weight: u32,
    id: u16,
}

/// The nodes of non-zero weight, sorted by id so that the lowest id wins ties.
#[derive(Clone, Debug)]
pub struct Rendezvous {
    candidates: Vec<Candidate>,
    equal_weights: bool,
}

impl Rendezvous {
    #[must_use]
    pub fn new(members: &[ComparedNode]) -> Self {
        let candidate = |member: &ComparedNode| Candidate {
            // `point` is XXH3 of the name with the given seed.
            hash: point(member.name(), 0),
            weight: member.node.weight,
            id: member.id,
        };
        let mut candidates: Vec<Candidate> = members.iter().map(candidate).filter(|node| node.weight > 0).collect();
        candidates.sort_unstable_by_key(|node| node.id);
        let equal_weights = candidates.windows(2).all(|pair| pair[0].weight == pair[1].weight);
        Self { candidates, equal_weights }
    }
}

/// Maps a hash to the interval (0, 1).
fn unit(hash: u64) -> f64 {
    // 2⁵³, the number of values that the top 53 bits of the hash can have.
    const STEPS: f64 = 9_007_199_254_740_992.0;
    ((hash >> 11) as f64 + 0.5) / STEPS
}

/// Returns `−w / ln(h)` for the combined `hash` of a key and a node. The result is positive for a weight above 0.
#[must_use]
pub fn score(hash: u64, weight: u32) -> f64 {
    -f64::from(weight) / libm::log(unit(hash))
}

impl Candidate {
    fn hash_of(&self, key: &Key) -> u64 {
        mix(self.hash ^ key.hash)
    }

    fn score_of(&self, key: &Key) -> f64 {
        score(self.hash_of(key), self.weight)
    }

    /// Returns the node's score for `key` if it exceeds `highest`. Since −ln(h) ≥ 1 − h, the score is at most
    /// `w / (1 − h)`. That rules out most nodes without computing a logarithm.
    fn score_above(&self, key: &Key, highest: f64) -> Option<f64> {
        let hash = self.hash_of(key);
        if f64::from(self.weight) < highest * (1.0 - unit(hash)) {
            return None;
        }
        Some(score(hash, self.weight)).filter(|score| *score > highest)
    }
}

impl KeyMapping for Rendezvous {
    fn owner(&self, key: &Key) -> u16 {
        let mut nodes = self.candidates.iter();
        let mut best = nodes.next().expect("at least one node has a weight above 0");
        if self.equal_weights {
            // With equal weights the score increases with the hash, so skip the logarithm.
            let mut highest = best.hash_of(key);
            for node in nodes {
                let hash = node.hash_of(key);
                if hash > highest {
                    best = node;
                    highest = hash;
                }
            }
        } else {
            let mut highest = best.score_of(key);
            for node in nodes {
                if let Some(score) = node.score_above(key, highest) {
                    best = node;
                    highest = score;
                }
            }
        }
        best.id
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(Self::new(members)))
    }

    /// Simulates clients with outdated node lists. `clients[c]` lists the nodes that client `c` knows, and
    /// `result[c][k]` is the id of the node to which it sends `keys[k]`. To save time, each node's score for a key is
    /// computed once for all clients.
    fn place_by_clients(&self, clients: &[Vec<ComparedNode>], keys: &[Key]) -> Vec<Vec<u16>> {
        let knows = |node: &Candidate| -> Vec<usize> {
            let knows_it = |known: &[ComparedNode]| known.iter().any(|member| member.id == node.id);
            (0..clients.len()).filter(|&client| knows_it(&clients[client])).collect()
        };
        // For each candidate, the indexes of the clients that know it.
        let known_by: Vec<Vec<usize>> = self.candidates.iter().map(knows).collect();
        let mut owners = vec![Vec::with_capacity(keys.len()); clients.len()];
        let mut best = Vec::new();
        for key in keys {
            best.clear();
            best.resize(clients.len(), (0.0, 0));
            // `best` has each client's highest `(score, node)` so far. A score below the lowest of those can win for no
            // client.
            let mut lowest = 0.0;
            for (node, known_by) in self.candidates.iter().zip(&known_by) {
                let Some(score) = node.score_above(key, lowest) else { continue };
                for &client in known_by {
                    if score > best[client].0 {
                        best[client] = (score, node.id);
                    }
                }
                lowest = best.iter().map(|(score, _)| *score).fold(f64::INFINITY, f64::min);
            }
            for (client_owners, &(_, node)) in owners.iter_mut().zip(&best) {
                client_owners.push(node);
            }
        }
        owners
    }

    /// Returns each node's expected share of all keys, which is proportional to its weight.
    fn ownership(&self) -> Option<KeySpaceOwners> {
        Some(KeySpaceOwners::by_weight(self.candidates.iter().map(|node| (node.id, node.weight))))
    }

    /// Visits the nodes by descending score until `visit` returns false. The first owns the key, and the next ones
    /// would hold its replicas.
    fn walk(&self, key: &Key, visit: &mut dyn FnMut(u16) -> bool) {
        // With equal weights, the hash decides, as it does in `owner`. A score is positive, so its bits have its order.
        let rank = |node: &Candidate| if self.equal_weights { node.hash_of(key) } else { node.score_of(key).to_bits() };
        // Few nodes are visited, so sorting them all would be wasted.
        let mut ranked: BinaryHeap<_> = self.candidates.iter().map(|node| (rank(node), Reverse(node.id))).collect();
        let _ = std::iter::from_fn(|| ranked.pop()).map(|(_, Reverse(id))| id).all(visit);
    }

    fn memory_bytes(&self) -> u64 {
        bytes_of(&self.candidates)
    }
}
