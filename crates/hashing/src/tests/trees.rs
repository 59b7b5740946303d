//! Checks that caching hot keys in random trees of n nodes keeps each node's load within O(log n) times its fair share.

use proptest::prelude::*;
use slotkeeper_core::domain::{Slot, tree::Tree};
use slotkeeper_test_support::cases;

use super::*;
use crate::metrics::hot::simulate;

#[test]
fn a_tree_is_complete() {
    let tree = Tree::new(10, 3).unwrap();
    // Position 0 has children 1-3, position 1 has 4-6, and position 2 has 7-9. Positions 3-9 are the leaves.
    assert_eq!((7, 3, 9), (tree.leaves(), tree.leaf(0), tree.leaf(6)));
    assert_eq!(vec![9, 2, 0], tree.path(9).collect::<Vec<_>>());
    assert_eq!(vec![3, 0], tree.path(3).collect::<Vec<_>>());
    let alone = Tree::new(1, 2).unwrap();
    assert_eq!((1, vec![0]), (alone.leaves(), alone.path(alone.leaf(0)).collect()));
    assert_eq!(Slot::at(7), Tree::slot(Slot::at(7), 0), "the root is the owner");
    assert_ne!(Tree::slot(Slot::at(7), 1), Tree::slot(Slot::at(8), 1), "every slot has a tree of its own");
    assert!(Tree::new(0, 2).is_err() && Tree::new(2, 1).is_err() && Tree::new(16_385, 2).is_err());
}

/// Simulates a burst of requests for one key that only its owner, one of 100 nodes, has cached.
#[test]
fn only_node_forwarding_absorbs_a_cold_burst() {
    let hot = simulate(&equal(100), 4, &keys(1), &[1]);
    assert_eq!(100_000_000, hot.owner_alone.0, "one of the 100 nodes serves all requests");
    assert_eq!(hot.clients_climb_cold, hot.owner_alone, "in a cold burst every client reaches the owner");
    assert!(hot.nodes_climb <= hot.bound, "{hot:?}");
    // The bound is twice the bit length of the node count, and 100 has 7 bits.
    assert_eq!(14_000_000, hot.bound.0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(24), ..ProptestConfig::default() })]
    #[test]
    fn load_bound_holds_for_any_hot_set(
        nodes in 2_usize..300, arity in 2_u32..9, seed: u64, counts in prop::collection::vec(1_u64..1000, 1..20),
    ) {
        let hot: Vec<Key> = (0..counts.len()).map(|n| Key::of(format!("{seed}:{n}").as_bytes())).collect();
        let result = simulate(&equal(nodes), arity, &hot, &counts);
        prop_assert!(result.nodes_climb <= result.bound, "{result:?}");
    }
}
