//! Checks the hash families against reference values from papers, documentation and other implementations.

use md5::{Digest as _, Md5};
use serde_json::Value;

use super::*;
use crate::Millionths;
use crate::circle::Circle;
use crate::families::maglev::{Backend, fill};
use crate::families::{bounded_load, jump, ring};
use crate::key::{SplitMix64, point};

/// A key whose hash is this number.
fn numbered(hash: u64) -> Key {
    Key { hash, ketama: 0, slot: u16::try_from(hash % 16384).unwrap() }
}

fn slots_as_keys() -> Vec<Key> {
    (0..16384).map(numbered).collect()
}

/// Going from `n` to `n + 1` nodes, slot `s` stays in place only if `s % n == s % (n + 1)`. The expected counts follow
/// from that.
#[test]
fn modulo_moves_nearly_every_slot() {
    let by_modulo = |members: &[ComparedNode]| placed(Family::Modulo, members);
    for (nodes, expected) in [(3, 12_286), (10, 14_894), (100, 16_184), (1000, 15_384)] {
        let all = equal(nodes + 1);
        let (before, after) = (by_modulo(&all[..nodes]), by_modulo(&all));
        assert_eq!(expected, moved(&*before, &*after, &slots_as_keys()), "{nodes}");
    }
    let all = equal(22);
    let without = |count: usize, gone: usize| -> Vec<ComparedNode> {
        all[..count].iter().enumerate().filter(|(index, _)| *index != gone).map(|(_, member)| member.clone()).collect()
    };
    let slots = slots_as_keys();
    assert_eq!(14_742, moved(&*by_modulo(&all[..10]), &*by_modulo(&without(10, 4)), &slots), "10→9, the fifth");
    assert_eq!(15_639, moved(&*by_modulo(&all[..20]), &*by_modulo(&without(22, 4)), &slots), "20: add 2, drain 1");
    let steps = (4..20).map(|n| moved(&*by_modulo(&all[..n]), &*by_modulo(&all[..=n]), &slots));
    assert_eq!(237_241, steps.sum::<usize>(), "4→20 one at a time");
    // Going from 10 to 20 nodes moves 10 of every 20 slots: half of the first 16380. The last 4 slots stay in place.
    assert_eq!(8190, moved(&*by_modulo(&all[..10]), &*by_modulo(&equal(20)), &slots), "10→20");
}

/// Growing from 1000 to 1001 nodes moves 99.9 % of the keys.
#[test]
fn modulo_moves_n_over_n_plus_1_keys() {
    let all = equal(1001);
    let (before, after) = (placed(Family::Modulo, &all[..1000]), placed(Family::Modulo, &all));
    let moved = moved(&*before, &*after, &keys(100_000));
    assert!((99_840..=99_950).contains(&moved), "{moved}");
}

/// According to `ring_background.rst` in `OpenStack` Swift, growing from 100 to 101 nodes moves 99.01 % of 10 million
/// ids with modulo, 49.02 % with ranges and 0.90 % with virtual nodes. This test uses 300 000 ids and allows four
/// standard deviations. `benches/hashing.rs` checks the exact numbers for all 10 million.
#[test]
fn moved_fractions_match_the_swift_documentation() {
    const IDS: u64 = 10_000_000;
    let word = |id: u64| u64::from(u32::from_be_bytes(*Md5::digest(id.to_string()).first_chunk().unwrap()));
    let ids: Vec<u64> = (0..300_000).map(word).collect();
    let share = |moved: usize| moved as f64 / ids.len() as f64;
    let all = equal(101);
    let hashes: Vec<Key> = ids.iter().map(|&hash| numbered(hash)).collect();
    let by_modulo = moved(&*placed(Family::Modulo, &all[..100]), &*placed(Family::Modulo, &all), &hashes);
    assert!((share(by_modulo) - 0.990_098_9).abs() < 0.000_8, "{by_modulo}");

    // Each node owns one equal range, so adding a node shifts all ranges. Model this as a ring with a point at the
    // start of each range.
    let ranges = |nodes: u16| Circle::new((0..nodes).map(|n| (u64::from(n) * (IDS / u64::from(nodes)), n)).collect());
    let (before, after) = (ranges(100), ranges(101));
    let shifted = ids.iter().filter(|&&id| before.owner(id % IDS) != after.owner(id % IDS)).count();
    assert!((share(shifted) - 0.490_170_7).abs() < 0.004, "{shifted}");

    // There are 1000 virtual nodes. The new node takes nine of them, one from each of the first nine nodes.
    let owner = |vnode: u64, after: bool| if after && vnode < 9 { 100 } else { u16::try_from(vnode % 100).unwrap() };
    let vnodes = |after| Circle::new((0..1000).map(|v| (v * (IDS / 1000), owner(v, after))).collect());
    let (before, after) = (vnodes(false), vnodes(true));
    let taken = ids.iter().filter(|&&id| before.owner(id % IDS) != after.owner(id % IDS)).count();
    assert!((share(taken) - 0.009_042_3).abs() < 0.000_7, "{taken}");
}

/// The expected buckets come from Lamping and Veach, and from the test of the C++ code on which Guava's
/// `consistentHash` is based.
#[test]
fn jump_agrees_with_other_implementations() {
    for (key, buckets, bucket) in [
        (1, 1, 0),
        (42, 57, 43),
        (256, 1024, 520),
        (3_735_883_980, 1, 0),
        (3_735_883_980, 666, 361),
        (16_045_690_984_833_335_023, 255, 237),
    ] {
        assert_eq!(bucket, jump::bucket(key, buckets), "{key} of {buckets}");
    }
}

/// The jump hash paper reports a standard error of 7.64e-9 for the sizes of 1000 buckets. The algorithm uses 31-bit
/// random numbers, so this test can compute each bucket's exact probability. It finds a standard error of 2.44e-7,
/// which is higher than reported but still far below that of a hash ring.
#[test]
fn jump_bucket_probabilities_are_uniform() {
    const DRAWS: u64 = 1 << 31;
    let buckets = 1000_u64;
    let (mut reached, mut ends) = (vec![0.0_f64; 1000], vec![0.0_f64; 1000]);
    reached[0] = 1.0;
    for b in 0..buckets {
        let at = usize::try_from(b).unwrap();
        // From bucket b, the random number r makes the algorithm jump to bucket ⌊(b+1)·2³¹/r⌋.
        let draws = |least: u64| ((b + 1) * DRAWS / least).min(DRAWS);
        for j in b + 1..buckets {
            reached[usize::try_from(j).unwrap()] += reached[at] * (draws(j) - draws(j + 1)) as f64 / DRAWS as f64;
        }
        ends[at] = reached[at] * draws(buckets) as f64 / DRAWS as f64;
    }
    let squares: f64 = ends.iter().map(|probability| (probability * 1000.0 - 1.0).powi(2)).sum();
    let error = (squares / 1000.0).sqrt();
    assert!((2.4e-7..2.5e-7).contains(&error), "{error:e}");
}

/// For a ring of n = 1000 nodes with v = 1, 10, 100 and 1000 points each, Lamping and Veach measured the standard error
/// of the nodes' key shares as 0.9979, 0.3150, 0.09968 and 0.03158. In theory, it is √((n−1)/(n·v+1)).
#[test]
fn ring_standard_error_matches_the_closed_form() {
    for (points, measured, rings) in [(1_u32, 0.998, 24), (10, 0.315, 24), (100, 0.0997, 6), (1000, 0.0316, 1)] {
        let closed = (999.0 / (1000.0 * f64::from(points) + 1.0)).sqrt();
        assert!((closed / measured - 1.0).abs() < 0.005, "{points}: {closed} against the paper's {measured}");
        let squares: f64 = (0..rings).map(|ring| arc_error(points, ring).powi(2)).sum();
        let ours = (squares / f64::from(rings)).sqrt();
        assert!((ours / closed - 1.0).abs() < 0.08, "{points}: {ours} against {closed}");
    }
}

/// Returns the standard error of the ring fractions that 1000 nodes own, from arc lengths instead of sampled keys.
fn arc_error(points: u32, ring: u32) -> f64 {
    let name = |node: u16| format!("ring-{ring}-node-{node}");
    let mut all: Vec<(u64, u16)> = (0..1000_u16)
        .flat_map(|node| (0..u64::from(points)).map(move |number| (point(&name(node), number), node)))
        .collect();
    all.sort_unstable();
    let mut arcs = vec![0.0; 1000];
    let mut last = all.last().unwrap().0;
    for (hash, node) in all {
        arcs[usize::from(node)] += hash.wrapping_sub(last) as f64 / 2.0_f64.powi(64) * 1000.0;
        last = hash;
    }
    (arcs.iter().map(|arc| (arc - 1.0).powi(2)).sum::<f64>() / 1000.0).sqrt()
}

/// Reproduces the example in table 1 of the Maglev paper.
#[test]
fn maglev_fills_the_table_of_the_paper() {
    let backend = |id: u16, offset, skip| Backend { offset, skip, weight: 1, id };
    let backends = [backend(0, 3, 4), backend(1, 0, 2), backend(2, 3, 1)];
    assert_eq!(vec![1, 0, 1, 0, 2, 2, 0], fill(&backends, 7));
    assert_eq!(vec![0, 0, 0, 0, 2, 2, 2], fill(&[backends[0], backends[2]], 7), "without backend 1");
}

/// Reference implementation that visits every node in every round.
fn round_by_round(backends: &[Backend], size: u32) -> Vec<u16> {
    let heaviest = backends.iter().map(|backend| backend.weight).max().unwrap();
    let (mut entries, mut taken) = (vec![None; size as usize], vec![0_u32; backends.len()]);
    let mut round = 0_u32;
    while entries.contains(&None) {
        round += 1;
        for (backend, taken) in backends.iter().zip(&mut taken) {
            let mut along = (0..size).map(|step| ((backend.offset + step * backend.skip) % size) as usize);
            if (*taken + 1) * heaviest <= round * backend.weight
                && let Some(free) = along.find(|&entry| entries[entry].is_none())
            {
                entries[free] = Some(backend.id);
                *taken += 1;
            }
        }
    }
    entries.into_iter().flatten().collect()
}

#[test]
fn maglev_nodes_alternate_by_weight() {
    let mut rng = SplitMix64::seeded(1);
    let mut below = |bound: u64| u32::try_from(rng.below(bound)).unwrap();
    for _ in 0..300 {
        let nodes = 1 + u16::try_from(below(7)).unwrap();
        let max = [1, 3, 20, 200][below(4) as usize];
        let backend = |id| Backend { offset: below(101), skip: 1 + below(100), weight: 1 + below(max), id };
        let backends: Vec<Backend> = (0..nodes).map(backend).collect();
        assert_eq!(round_by_round(&backends, 101), fill(&backends, 101), "{backends:?}");
    }
    // Filling this table takes 596,432 rounds. A node of weight 1 takes an entry only once every 10,000 rounds.
    let weight = |id: u16| if id == 500 { 10_000 } else { 1 };
    let backend = |id: u16| Backend { offset: u32::from(id) * 61, skip: u32::from(id) + 1, weight: weight(id), id };
    let backends: Vec<Backend> = (0..1000).map(backend).collect();
    let mut counts = vec![0_u32; 1000];
    for &node in &fill(&backends, 655_373) {
        counts[usize::from(node)] += 1;
    }
    let mut expected = vec![59_u32; 1000];
    expected[500] = 596_432;
    assert_eq!(expected, counts);
}

/// Figure 12 of the Maglev paper shows how far the fullest of 1000 nodes exceeds the mean load. With 65537 table
/// entries, a ring exceeds it by 29.7 % and rendezvous hashing by 49.5 %. With 655373 entries, the figures are 10.3 %
/// and 12.3 %. This test allows a relative error of 50 %, because these are single samples and the paper does not
/// describe its ring; ours has two points per table entry. `benches/hashing.rs` covers rendezvous hashing on the large
/// table, which takes 655 million hashes.
#[test]
fn overprovisioning_matches_the_maglev_paper() {
    let all = equal(1000);
    for (table, of_ring, of_rendezvous) in [(65_537_u32, 0.297, Some(0.495)), (655_373, 0.103, None)] {
        let entries: Vec<Key> = (0..u64::from(table)).map(|entry| numbered(point("entry", entry))).collect();
        // Space the entries evenly around the ring instead of hashing them, so that only unequal arcs cause imbalance.
        let even: Vec<Key> = (0..u64::from(table)).map(|entry| numbered(u64::MAX / u64::from(table) * entry)).collect();
        let ring = build(
            Family::VirtualNodes,
            &all,
            FamilyTuning { points: 2 * table / 1000, points_max: 2_000_000, ..FamilyTuning::default() },
            None,
        )
        .unwrap();
        let within = |over: f64, paper: f64| (0.5..1.5).contains(&(over / paper));
        let over = peak(&*ring, &even, 1000) - 1.0;
        assert!(within(over, of_ring), "ring at {table}: {over}");
        if let Some(of_rendezvous) = of_rendezvous {
            let over = peak(&*placed(Family::Rendezvous, &all), &entries, 1000) - 1.0;
            assert!(within(over, of_rendezvous), "rendezvous at {table}: {over}");
        }
    }
    let backends: Vec<Backend> = (0..1000_u16)
        .map(|id| Backend { offset: u32::from(id) * 61, skip: u32::from(id) + 1, weight: 1, id })
        .collect();
    let mut counts = vec![0_u32; 1000];
    for &node in &fill(&backends, 65_537) {
        counts[usize::from(node)] += 1;
    }
    assert!(counts.iter().all(|count| (65..=66).contains(count)), "every backend has ⌊M/n⌋ or ⌈M/n⌉");
}

/// According to Appleton and O'Reilly, with 1 + 1/ε probes per key the fullest node has 1 + ε times the mean load. For
/// 21 probes, that is 1.05.
#[test]
fn multi_probe_peak_load_matches_the_paper() {
    for (probes, bound) in [(21, 1.05), (6, 1.2)] {
        let all = equal(50);
        let placement =
            build(Family::MultiProbe, &all, FamilyTuning { probes, ..FamilyTuning::default() }, None).unwrap();
        let peak = peak(&*placement, &keys(200_000), 50);
        // Allow 0.05 above the paper's bound, which is an average over many rings. This test builds a single ring, and
        // its key sample adds 1.6 % of noise.
        assert!(peak < bound + 0.05, "{probes} probes: {peak}");
        assert!(peak > 1.0 + (bound - 1.0) / 4.0, "{probes} probes: {peak} is too good to be true");
    }
}

/// `tests/fixtures/hashing/make_ketama.py` recorded the output of uhashring 2.5 in ketama mode.
#[test]
fn ketama_agrees_with_uhashring() {
    let recorded: Value = serde_json::from_str(include_str!("../../../../tests/fixtures/hashing/ketama.json")).unwrap();
    for case in recorded.as_array().unwrap() {
        let weights = case["weights"].as_object().unwrap();
        // Names with a port are not valid node ids, so build the ring from strings.
        let mut nodes: Vec<(&str, u32)> =
            weights.iter().map(|(name, w)| (name.as_str(), u32::try_from(w.as_u64().unwrap()).unwrap())).collect();
        nodes.sort_unstable();
        let texts: Vec<(u16, &str, u32)> = (0..).zip(&nodes).map(|(id, (name, weight))| (id, *name, *weight)).collect();
        let ring = crate::families::ketama::Ketama::of(&texts).unwrap();
        assert_eq!(case["points"].as_u64().unwrap() * 10, ring.memory_bytes(), "{}", case["name"]);
        for (pair, hash) in case["owners"].as_array().unwrap().iter().zip(case["hashes"].as_array().unwrap()) {
            let key = Key::of(pair[0].as_str().unwrap().as_bytes());
            assert_eq!(hash.as_u64().unwrap(), u64::from(key.ketama));
            assert_eq!(pair[1], nodes[usize::from(ring.owner(&key))].0, "{}: {}", case["name"], pair[0]);
        }
    }
}

/// Test vectors from `cli/xsum_sanity_check.c` in `xxHash`.
#[test]
fn the_hash_is_xxh3() {
    assert_eq!(0x2d06_8005_38d3_94c2, Key::of(b"").hash);
    assert_eq!(0x2d06_8005_38d3_94c2, point("", 0));
}

/// Adding one node to 1000 moves about 0.1 % of the keys.
#[test]
fn a_ring_with_virtual_nodes_moves_a_thousandth() {
    let all = equal(1001);
    let (before, after) = (placed(Family::VirtualNodes, &all[..1000]), placed(Family::VirtualNodes, &all));
    let moved = moved(&*before, &*after, &keys(200_000));
    assert!((120..=300).contains(&moved), "{moved} of 200 000");
}

/// Mirrokni et al. prove that with m keys on n nodes, no node holds more than ⌈(1+ε)·m/n⌉ keys, and that O(1/ε²) keys
/// move per change.
#[test]
fn bounded_load_keeps_its_bound() {
    let all = equal(11);
    let keys = keys(100_000);
    for epsilon in [50_000, 250_000] {
        let build = |members: &[ComparedNode]| {
            bounded_load::BoundedLoad::new(
                members,
                FamilyTuning { points: 1, epsilon: Millionths(epsilon), ..FamilyTuning::default() },
            )
            .unwrap()
        };
        let (before, after) = (build(&all[..10]), build(&all));
        for (placement, nodes) in [(&before, 10), (&after, 11)] {
            let limit = (1.0 + epsilon as f64 / 1e6) + nodes as f64 / keys.len() as f64;
            let peak = peak(placement, &keys, nodes);
            assert!(peak <= limit, "{peak} above {limit}");
            assert!(peak > limit - 0.001, "with one point per node, some node should reach the limit: {peak}");
        }
        // For comparison, modulo hashing would move about 91 000 of the 100 000 keys.
        let moved = moved(&before, &after, &keys);
        assert!(moved < 60_000, "ε {epsilon}: {moved}");
    }
}

#[test]
fn weighted_families_give_each_node_its_share() {
    let nodes = weighted(&[("a", 1), ("b", 1), ("c", 2), ("d", 4), ("e", 8)]);
    let keys = keys(100_000);
    for family in [Family::VirtualNodes, Family::Ketama, Family::Rendezvous, Family::Maglev, Family::Slots] {
        let placement = placed(family, &nodes);
        let mut counts = [0_u32; 5];
        placement.place(&keys).iter().for_each(|&node| counts[usize::from(node)] += 1);
        let tolerance = if matches!(family, Family::VirtualNodes | Family::Ketama) { 0.25 } else { 0.05 };
        for (member, count) in nodes.iter().zip(counts) {
            let share = f64::from(count) / 100_000.0 * 16.0 / f64::from(member.node.weight);
            assert!((share - 1.0).abs() < tolerance, "{family}: {} has {share} of its share", member.name());
        }
    }
    let mut rng = SplitMix64::seeded(1);
    assert!((0..1000).all(|_| rng.below(7) < 7));
    let heavy = weighted(&[("a", 10_000)]);
    let tuning = FamilyTuning { points: 101, ..FamilyTuning::default() };
    let error = ring::Ring::weighted(&heavy, tuning).unwrap_err().to_string();
    assert!(error.contains("vnodes would need 1010000 points, more than 1000000"), "{error}");
}
