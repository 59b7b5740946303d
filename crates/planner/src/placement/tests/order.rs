//! Tests the order of replica reassignments.

use proptest::prelude::*;
use slotkeeper_core::domain::{ActionKind, NodeId, Shard, ShardId, Weight};

use crate::placement::order_replica_moves;

fn id(number: usize) -> NodeId {
    NodeId::new(&format!("n{number:02}")).unwrap()
}

/// Orders the `(node, new shard)` pairs in `moves` into waves. `shards` lists each shard's node indexes, primary first.
fn waves(shards: &[&[usize]], moves: &[(usize, usize)]) -> Vec<Vec<(usize, usize)>> {
    waves_without(&[], shards, moves)
}

/// Like `waves`, with the nodes in `idle` draining.
fn waves_without(idle: &[usize], shards: &[&[usize]], moves: &[(usize, usize)]) -> Vec<Vec<(usize, usize)>> {
    let mut cluster = Vec::new();
    for (number, members) in shards.iter().enumerate() {
        let shard = Shard::new(ShardId::new(&format!("s{number}")).unwrap(), id(members[0]), Weight::ONE);
        cluster.push(Shard { replicas: members[1..].iter().copied().map(id).collect(), ..shard });
    }
    let known: Vec<&Shard> = cluster.iter().collect();
    let named = moves.iter().map(|&(node, shard)| (id(node), cluster[shard].id.clone())).collect();
    let number = |kind: &ActionKind| match kind {
        ActionKind::SetReplicaOf { node, shard } => {
            (node.as_str()[1..].parse().unwrap(), shard.as_str()[1..].parse().unwrap())
        }
        other => panic!("{other:?}"),
    };
    let is_active = |node: &NodeId| !idle.iter().any(|&idle| id(idle) == *node);
    order_replica_moves(&known, is_active, |shard| is_active(&shard.primary), named)
        .iter()
        .map(|wave| wave.iter().map(number).collect())
        .collect()
}

#[test]
fn last_replica_leaves_after_its_replacement_arrives() {
    // n04 replaces n01, the only replica of s0.
    assert_eq!(waves(&[&[0, 1], &[2], &[3, 4, 5]], &[(1, 1), (4, 0)]), [[(4, 0)], [(1, 1)]]);
    // Each move depends on the previous one.
    let chain: [&[usize]; 4] = [&[0, 1], &[2, 3], &[4], &[5, 6, 7]];
    assert_eq!(waves(&chain, &[(1, 1), (3, 2), (6, 0)]), [[(6, 0)], [(1, 1)], [(3, 2)]]);
    // Two replicas leave s0. n02 goes first, because s1 must receive it before n04 can leave s1.
    let choice: [&[usize]; 3] = [&[0, 1, 2], &[3, 4], &[5]];
    assert_eq!(waves(&choice, &[(1, 2), (2, 1), (4, 0)]), [[(2, 1)], [(4, 0)], [(1, 2)]]);
}

#[test]
fn independent_and_cyclic_moves_share_one_wave() {
    // No move waits if its shard keeps another replica, expects no new replica, or swaps its only replica with another
    // shard.
    assert_eq!(waves(&[&[0, 1, 2], &[3, 4, 5]], &[(1, 1), (4, 0)]), [[(1, 1), (4, 0)]]);
    assert_eq!(waves(&[&[0, 1], &[2]], &[(1, 1)]), [[(1, 1)]]);
    assert_eq!(waves(&[&[0, 1], &[2, 3]], &[(1, 1), (3, 0)]), [[(1, 1), (3, 0)]]);
}

#[test]
fn last_active_node_waits_even_in_a_cycle() {
    // The primary of s0 is draining, so n01 is its only active node.
    let pair: [&[usize]; 2] = [&[0, 1], &[2, 3]];
    assert_eq!(waves_without(&[0], &pair, &[(1, 1), (3, 0)]), [[(3, 0)], [(1, 1)]]);
    // The primaries of s0 and s1 are draining.
    let three: [&[usize]; 3] = [&[0, 1], &[2, 3], &[4, 5]];
    assert_eq!(waves_without(&[0, 2], &three, &[(1, 1), (3, 2), (5, 0)]), [[(5, 0)], [(1, 1)], [(3, 2)]]);
    // n02 stays in s0, so n01 can leave immediately.
    assert_eq!(waves_without(&[0], &[&[0, 1, 2], &[3, 4]], &[(1, 1), (4, 0)]), [[(1, 1)], [(4, 0)]]);
}

proptest! {
    #[test]
    fn shard_loses_all_replicas_only_in_a_cycle(
        replicas in proptest::collection::vec(0..4_usize, 2..7),
        targets in proptest::collection::vec(0..10_usize, 24),
    ) {
        let (mut shards, mut moves, mut next) = (Vec::new(), Vec::new(), 0);
        for (shard, count) in replicas.iter().enumerate() {
            shards.push((next..=next + count).collect::<Vec<usize>>());
            let changes = (next + 1..=next + count).map(|node| (node, targets[node]));
            moves.extend(changes.filter(|(_, to)| *to != shard && *to < replicas.len()));
            next += count + 1;
        }
        let origin = |node: usize| shards.iter().position(|members| members.contains(&node)).unwrap();
        let members: Vec<&[usize]> = shards.iter().map(Vec::as_slice).collect();
        let waves = waves(&members, &moves);
        let mut scheduled: Vec<_> = waves.iter().flatten().copied().collect();
        scheduled.sort_unstable();
        prop_assert_eq!(scheduled, moves);
        let mut in_sync = replicas.clone();
        for (at, wave) in waves.iter().enumerate() {
            let to_come = |shard: usize| waves[at..].iter().flatten().filter(|(_, to)| *to == shard).count();
            for (shard, in_sync) in in_sync.iter_mut().enumerate() {
                let leave = wave.iter().filter(|(node, _)| origin(*node) == shard).count();
                if leave > 0 && leave == *in_sync && to_come(shard) > 0 {
                    prop_assert_eq!(
                        at + 1,
                        waves.len(),
                        "shard {} loses its last replica before the final wave",
                        shard
                    );
                    prop_assert_eq!((leave, to_come(shard)), (1, 1), "shard {} is not in a cycle", shard);
                }
                *in_sync -= leave;
            }
            for (_, to) in wave {
                in_sync[*to] += 1;
            }
        }
    }
}
