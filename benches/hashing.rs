//! All hash families over a million keys and ten nodes that become eleven, on all processors as `slotkeeper compare` does it: 3 s
//! at most on two cores. Then the figures of Swift's documentation to the last id, and of the Maglev paper's large table.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use md5::{Digest as _, Md5};
use slotkeeper::domain::{Comparison, Family, Outcome, PlacedNode};
use slotkeeper::hashing::{
    Key, Member, Options, Sample, Scenario, Tuning, build, evaluate, generate, numbered, summarize,
};

const KEYS: u64 = 1_000_000;

fn main() {
    // `cargo test` runs benches too, to see that they build.
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    whole_comparison();
    swift();
    maglevs_rendezvous();
}

fn whole_comparison() {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let started = Instant::now();
    let keys: Vec<Key> = std::thread::scope(|scope| {
        let parts = processors as u64;
        let part = |n| scope.spawn(move || generate(1, n * KEYS / parts..(n + 1) * KEYS / parts));
        let threads: Vec<_> = (0..parts).map(part).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
    });
    let sample = Sample::of_generated(keys, false).expect("some");
    let nodes = |count| numbered(count, 11).expect("few");
    let question = Scenario::new(nodes(10), nodes(11), Options::default(), None).expect("an event");
    let hashed = started.elapsed();
    let clock = || u64::try_from(started.elapsed().as_nanos()).expect("not that long");
    let next = AtomicUsize::new(0);
    let order: Vec<Family> = Family::ALL.into_iter().rev().collect();
    let work = || {
        let mut done = Vec::new();
        while let Some(&family) = order.get(next.fetch_add(1, Ordering::Relaxed)) {
            done.push(evaluate(&question, &sample, family, &clock));
        }
        done
    };
    let outcomes: Vec<Outcome> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..processors).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
    });
    let comparison = summarize(&question, &sample, outcomes);
    let total = started.elapsed();
    println!(
        "{KEYS} keys, 10 -> 11 nodes, {processors} processors: hashed in {hashed:.2?}, compared in {total:.2?} in all"
    );
    table(&comparison, &nodes(10));
    println!("\nTotal {total:.2?}; wanted: at most 3 s.");
    assert!(total < Duration::from_secs(3), "{total:?}");
}

/// Every measure as Markdown. Look-ups are timed alone, one family after another.
fn table(comparison: &Comparison, before: &[PlacedNode]) {
    println!(
        "\n| family | keys moved | of the least | strays | heaviest | lightest | CV | receivers | receiver growth | spread mean, max | view \
         load | copies on nodes | in zones | look-up | memory | told | misses | peak/s |\n|{}",
        "---|".repeat(18)
    );
    for outcome in &comparison.outcomes {
        let figures = outcome.figures.as_ref().expect("every family can grow");
        let placed = build(outcome.family, &members(before.to_vec()), Tuning::default(), None).expect("equal nodes");
        let (balance, views, copies) = (figures.balance, figures.views, figures.copies);
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let cells = [
            outcome.family.to_string(),
            figures.keys_moved.to_string(),
            or_dash(figures.moved_to_least.map(|ratio| ratio.to_string())),
            figures.stray_moves.to_string(),
            format!("{:.3}", balance.heaviest),
            format!("{:.3}", balance.lightest),
            format!("{:.4}", balance.variation),
            or_dash(figures.takeover.map(|takeover| takeover.receivers.to_string())),
            or_dash(figures.takeover.and_then(|takeover| takeover.receiver_growth).map(|growth| growth.to_string())),
            format!("{}, {}", views.spread_mean, views.spread_max),
            views.load_max.to_string(),
            copies.distinct_nodes.to_string(),
            or_dash(copies.distinct_zones.map(|zones| zones.to_string())),
            format!("{:.1} ns", lookup_ns(&*placed)),
            format!("{} B", figures.memory_bytes),
            format!("{} B", figures.metadata_bytes),
            figures.misses.total.to_string(),
            figures.misses.peak_per_second.to_string(),
        ];
        println!("| {} |", cells.join(" | "));
    }
}

fn members(nodes: Vec<PlacedNode>) -> Vec<Member> {
    (0..).zip(nodes).map(|(id, node)| Member { id, node }).collect()
}

/// The best of five rounds over a hundred thousand keys.
fn lookup_ns(placement: &dyn slotkeeper::hashing::Placement) -> f64 {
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
    let all = members(numbered(101, 101).expect("few"));
    let modulo = |nodes: &[Member]| build(Family::Modulo, nodes, Tuning::default(), None).expect("equal nodes");
    let (before, after) = (modulo(&all[..100]), modulo(&all));
    // Whose a place among the ids is: the first start at or after it; after the last one, the first (`bisect_left`).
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

/// The Maglev paper: rendezvous needs 12.3 % more at 655373 entries and 1000 backends. One draw: within a half.
fn maglevs_rendezvous() {
    const ENTRIES: u64 = 655_373;
    let started = Instant::now();
    let placed = build(Family::Rendezvous, &members(numbered(1000, 1000).expect("few")), Tuning::default(), None);
    let mut counts = [0_u32; 1000];
    let owners = placed.expect("equal nodes").place(&generate(3, 0..ENTRIES));
    for &owner in &owners {
        counts[usize::from(owner)] += 1;
    }
    let over = f64::from(*counts.iter().max().expect("some")) * 1000.0 / ENTRIES as f64 - 1.0;
    assert!((0.061..0.185).contains(&over), "{over}");
    println!(
        "rendezvous at 655373 entries and 1000 nodes: {:.1} % over, the paper 12.3 % ({:.1?})",
        over * 100.0,
        started.elapsed()
    );
}
