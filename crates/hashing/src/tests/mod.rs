//! Shared fixtures for the hashing tests.

mod metrics;
mod golden;
mod semantics;
mod takeover;
mod trees;

use super::{ComparedNode, FamilyTuning, Key, KeyMapping, build};
use crate::{Family, NodeName, PlacedNode};

/// Builds members from names and weights. Names must be sorted.
fn weighted(nodes: &[(&str, u32)]) -> Vec<ComparedNode> {
    assert!(nodes.is_sorted_by(|a, b| a.0 < b.0), "ids must follow name order");
    let member = |(id, &(name, weight)): (u16, &(&str, u32))| ComparedNode {
        id,
        node: PlacedNode { name: NodeName::new(name).unwrap(), weight, zone: None },
    };
    (0..).zip(nodes).map(member).collect()
}

/// Builds `count` members of weight 1.
fn equal(count: usize) -> Vec<ComparedNode> {
    let names: Vec<String> = (0..count).map(|number| format!("node-{number:04}")).collect();
    weighted(&names.iter().map(|name| (name.as_str(), 1)).collect::<Vec<_>>())
}

fn placed(family: Family, members: &[ComparedNode]) -> Box<dyn KeyMapping> {
    build(family, members, FamilyTuning::default(), None).unwrap()
}

fn keys(count: usize) -> Vec<Key> {
    (0..count).map(|number| Key::of(format!("key:{number}").as_bytes())).collect()
}

/// Counts keys whose owner differs.
fn moved(before: &dyn KeyMapping, after: &dyn KeyMapping, keys: &[Key]) -> usize {
    before.place(keys).iter().zip(after.place(keys)).filter(|(a, b)| **a != *b).count()
}

/// Returns the ratio of maximum to mean keys per node.
fn peak(placement: &dyn KeyMapping, keys: &[Key], nodes: usize) -> f64 {
    let mut counts = vec![0_u32; nodes];
    placement.place(keys).iter().for_each(|&node| counts[usize::from(node)] += 1);
    f64::from(*counts.iter().max().unwrap()) * nodes as f64 / keys.len() as f64
}
