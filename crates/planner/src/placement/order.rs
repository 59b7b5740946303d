//! Orders replica reassignments so that shards keep an in-sync replica where possible.
//!
//! A replica that moves to another shard needs a full resynchronization. A shard that will receive new replicas
//! therefore gives up its last in-sync replica only after a new one has synchronized.
//!
//! The result is a list of waves. Each starts after the one before it.
//!
//! If shards exchange their only replicas in a cycle, no such order exists, so all of those replicas move at the same
//! time. The exception is a shard without an active primary. It keeps its replica until a new one arrives, because
//! losing its last active node would mark the shard as draining.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, NodeId, Shard, ShardId};

/// A node reassignment. `from` and `to` are shard indexes.
struct Move {
    node: NodeId,
    shard: ShardId,
    from: usize,
    to: usize,
}

/// Groups `(node, new shard)` reassignments into waves that must run sequentially.
///
/// Every node and shard in `moves` must be in `shards`, and each node must be a replica when it moves.
/// `has_active_primary` tells whether a shard will have an active primary after the failovers that precede these moves.
#[must_use]
pub fn order_replica_moves(
    shards: &[&Shard],
    is_active: impl Fn(&NodeId) -> bool,
    has_active_primary: impl Fn(&Shard) -> bool,
    moves: Vec<(NodeId, ShardId)>,
) -> Vec<Vec<ActionKind>> {
    let shard_indexes: BTreeMap<&ShardId, usize> =
        shards.iter().enumerate().map(|(at, shard)| (&shard.id, at)).collect();
    let origin: BTreeMap<&NodeId, usize> =
        shards.iter().enumerate().flat_map(|(at, shard)| shard.nodes().map(move |node| (node, at))).collect();
    let has_primaries: Vec<bool> = shards.iter().map(|shard| has_active_primary(shard)).collect();
    let mut in_sync = Vec::new();
    for (shard, &has_primary) in shards.iter().zip(&has_primaries) {
        // An active primary does not count as a replica.
        let active_nodes = shard.nodes().filter(|node| is_active(node)).count();
        in_sync.push(active_nodes.saturating_sub(usize::from(has_primary)));
    }
    let numbered = moves.into_iter().map(|(node, shard)| {
        let from = origin[&node];
        let to = shard_indexes[&shard];
        Move { node, shard, from, to }
    });
    into_waves(in_sync, |shard| has_primaries[shard], numbered.collect())
}

/// Like [`order_replica_moves`], but by shard index. `in_sync` is each shard's number of in-sync replicas.
fn into_waves(
    mut in_sync: Vec<usize>,
    has_active_primary: impl Fn(usize) -> bool,
    mut left: Vec<Move>,
) -> Vec<Vec<ActionKind>> {
    let mut waves = Vec::new();
    while !left.is_empty() {
        let (wave, later) = split(&mut in_sync, &has_active_primary, left);
        waves.push(wave.into_iter().map(|Move { node, shard, .. }| ActionKind::SetReplicaOf { node, shard }).collect());
        left = later;
    }
    waves
}

/// Splits the remaining replica moves into `(next wave, later moves)`. Updates `in_sync`, each shard's number of
/// in-sync replicas, to what it is after that wave.
fn split(in_sync: &mut [usize], has_active_primary: impl Fn(usize) -> bool, left: Vec<Move>) -> (Vec<Move>, Vec<Move>) {
    let is_safe = choose_safe_moves(in_sync, &left);
    if !is_safe.contains(&true) {
        return break_cycles(in_sync, has_active_primary, left);
    }
    let mut wave = Vec::new();
    let mut later = Vec::new();
    for (change, is_safe) in left.into_iter().zip(is_safe) {
        if is_safe {
            in_sync[change.from] = in_sync[change.from].saturating_sub(1);
            wave.push(change);
        } else {
            later.push(change);
        }
    }
    // A replica is in sync with its new shard by the time that the next wave starts.
    for change in &wave {
        in_sync[change.to] += 1;
    }
    (wave, later)
}

/// Returns for each move whether it can run now. A shard that will get another replica holds back its last one.
fn choose_safe_moves(in_sync: &[usize], moves: &[Move]) -> Vec<bool> {
    let mut coming = vec![0; in_sync.len()];
    let mut leaving = vec![0; in_sync.len()];
    for change in moves {
        coming[change.to] += 1;
        leaving[change.from] += 1;
    }
    // Prefer the moves into shards that will lose all of their current replicas, because other moves wait for them.
    let loses_all_replicas = |shard: usize| (1..=leaving[shard]).contains(&in_sync[shard]);
    let mut order: Vec<usize> = (0..moves.len()).collect();
    order.sort_by_key(|&index| !loses_all_replicas(moves[index].to));

    let mut staying = in_sync.to_vec();
    let mut is_chosen = vec![false; moves.len()];
    for index in order {
        let from = moves[index].from;
        let awaits_successor = staying[from] == 1 && coming[from] > 0;
        if !awaits_successor {
            staying[from] = staying[from].saturating_sub(1);
            is_chosen[index] = true;
        }
    }
    is_chosen
}

/// Like [`split`], for moves that all wait for each other. Releases the replicas of the shards with an active primary,
/// or all of them if there are none.
fn break_cycles(
    in_sync: &mut [usize],
    has_active_primary: impl Fn(usize) -> bool,
    left: Vec<Move>,
) -> (Vec<Move>, Vec<Move>) {
    let (wave, later): (Vec<Move>, Vec<Move>) = left.into_iter().partition(|change| has_active_primary(change.from));
    if wave.is_empty() {
        return (later, Vec::new());
    }
    for change in &wave {
        in_sync[change.from] = in_sync[change.from].saturating_sub(1);
        in_sync[change.to] += 1;
    }
    (wave, later)
}
