//! Compares all hash families as `slotkeeper compare` does, with a million keys and growth from 10 to 11 nodes.
//! Target: 3 s on two cores. Also reproduces results from the Swift documentation and the Maglev paper.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use md5::{Digest as _, Md5};
use slotkeeper_hashing::{
    ComparedNode, Comparison, Family, FamilyOutcome, FamilyTuning, Key, KeySample, Options, PlacedNode, Scenario,
    build, evaluate, generate, numbered, summarize,
};

const KEYS: u64 = 1_000_000;

fn main() {
    // Skip the measurements in test mode.
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    compare_all();
    swift();
    rendezvous_imbalance();
}

fn compare_all() {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let started = Instant::now();
    let keys: Vec<Key> = std::thread::scope(|scope| {
        let parts = processors as u64;
        let part = |n| scope.spawn(move || generate(1, n * KEYS / parts..(n + 1) * KEYS / parts));
        let threads: Vec<_> = (0..parts).map(part).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
    });
    let sample = KeySample::of_generated(keys, false).expect("not empty");
    let nodes = |count| numbered(count, 11).expect("valid node count");
    let scenario = Scenario::new(nodes(10), nodes(11), Options::default(), None).expect("valid scenario");
    let hashed = started.elapsed();
    let clock = || u64::try_from(started.elapsed().as_nanos()).expect("duration fits");
    let next = AtomicUsize::new(0);
    let order: Vec<Family> = Family::ALL.iter().copied().rev().collect();
    let work = || {
        let mut done = Vec::new();
        while let Some(&family) = order.get(next.fetch_add(1, Ordering::Relaxed)) {
            done.push(evaluate(&scenario, &sample, family, &clock));
        }
        done
    };
    let outcomes: Vec<FamilyOutcome> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..processors).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
    });
    let comparison = summarize(&scenario, &sample, outcomes);
    let total = started.elapsed();
    println!(
        "{KEYS} keys, 10 -> 11 nodes, {processors} processors: hashed in {hashed:.2?}, compared in {total:.2?} in all"
    );
    print_table(&comparison, &nodes(10));
    println!("\nTotal {total:.2?}; target: at most 3 s.");
    assert!(total < Duration::from_secs(3), "{total:?}");
}

/// Prints all metrics as Markdown. Lookups are timed separately for each family.
fn print_table(comparison: &Comparison, before: &[PlacedNode]) {
    println!(
        "\n| family | keys moved | moved / minimum | stray moves | heaviest | lightest | CV | receivers \
         | receiver growth | spread mean, max | view load | distinct nodes | distinct zones | lookup | memory \
         | metadata | misses | peak/s |\n|{}",
        "---|".repeat(18)
    );
    for outcome in &comparison.outcomes {
        let metrics = outcome.figures.as_ref().expect("every family can grow");
        let placed =
            build(outcome.family, &members(before.to_vec()), FamilyTuning::default(), None).expect("equal nodes");
        let (balance, views, copies) = (metrics.balance, metrics.views, metrics.copies);
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let cells = [
            outcome.family.to_string(),
            metrics.keys_moved.to_string(),
            or_dash(metrics.moved_to_least.map(|ratio| ratio.to_string())),
            metrics.stray_moves.to_string(),
            format!("{:.3}", balance.heaviest),
            format!("{:.3}", balance.lightest),
            format!("{:.4}", balance.variation),
            or_dash(metrics.takeover.map(|takeover| takeover.receivers.to_string())),
            or_dash(metrics.takeover.and_then(|takeover| takeover.receiver_growth).map(|growth| growth.to_string())),
            format!("{}, {}", views.spread_mean, views.spread_max),
            views.load_max.to_string(),
            copies.distinct_nodes.to_string(),
            or_dash(copies.distinct_zones.map(|zones| zones.to_string())),
            format!("{:.1} ns", lookup_ns(&*placed)),
            format!("{} B", metrics.memory_bytes),
            format!("{} B", metrics.metadata_bytes),
            metrics.misses.total.to_string(),
            metrics.misses.peak_per_second.to_string(),
        ];
        println!("| {} |", cells.join(" | "));
    }
}

fn members(nodes: Vec<PlacedNode>) -> Vec<ComparedNode> {
    (0..).zip(nodes).map(|(id, node)| ComparedNode { id, node }).collect()
}

/// The best of five rounds over a hundred thousand keys.
fn lookup_ns(placement: &dyn slotkeeper_hashing::KeyMapping) -> f64 {
    let keys = generate(2, 0..100_000);
    let round = |_| {
        let started = Instant::now();
        std::hint::black_box(placement.place(std::hint::black_box(&keys)));
        started.elapsed().as_nanos() as f64 / keys.len() as f64
    };
    (0..5).map(round).fold(f64::INFINITY, f64::min)
}

/// `ring_background.rst`: 10 million ids, 100 -> 101 nodes.
fn swift() {
    const IDS: u64 = 10_000_000;
    let started = Instant::now();
    let all = members(numbered(101, 101).expect("valid node count"));
    let modulo =
        |nodes: &[ComparedNode]| build(Family::Modulo, nodes, FamilyTuning::default(), None).expect("equal nodes");
    let (before, after) = (modulo(&all[..100]), modulo(&all));
    // As with `bisect_left`, a position belongs to the first range that starts at or after it, wrapping around.
    let range = |place: u64, nodes: u64| place.div_ceil(IDS / nodes).min(nodes) % nodes;
    let vnode = |place: u64| place.div_ceil(IDS / 1000) % 1000;
    let (mut by_modulo, mut by_range, mut by_vnode) = (0, 0, 0);
    for id in 0..IDS {
        let digest = Md5::digest(id.to_string());
        let hash = u64::from(u32::from_be_bytes(*digest.first_chunk().expect("16 bytes")));
        let key = Key { hash, ketama: 0, slot: 0 };
        by_modulo += u64::from(before.owner(&key) != after.owner(&key));
        by_range += u64::from(range(hash % IDS, 100) != range(hash % IDS, 101));
        // The new node takes the first nine virtual nodes.
        by_vnode += u64::from(vnode(hash % IDS) < 9);
    }
    assert_eq!((9_900_989, 4_901_707, 90_423), (by_modulo, by_range, by_vnode), "Swift's documentation");
    println!(
        "Swift's 10 million ids: {by_modulo}, {by_range} and {by_vnode} moved, as documented ({:.1?})",
        started.elapsed()
    );
}

/// The Maglev paper reports 12.3% overprovisioning for rendezvous with 655373 entries and 1000 backends. This is a
/// single sample, so it may deviate by half of that value.
fn rendezvous_imbalance() {
    const ENTRIES: u64 = 655_373;
    let started = Instant::now();
    let placed = build(
        Family::Rendezvous,
        &members(numbered(1000, 1000).expect("valid node count")),
        FamilyTuning::default(),
        None,
    );
    let mut counts = [0_u32; 1000];
    let owners = placed.expect("equal nodes").place(&generate(3, 0..ENTRIES));
    for &owner in &owners {
        counts[usize::from(owner)] += 1;
    }
    let over = f64::from(*counts.iter().max().expect("not empty")) * 1000.0 / ENTRIES as f64 - 1.0;
    assert!((0.061..0.185).contains(&over), "{over}");
    println!(
        "rendezvous at 655373 entries and 1000 nodes: {:.1} % over, the paper 12.3 % ({:.1?})",
        over * 100.0,
        started.elapsed()
    );
}
