//! Measures plans that balance random skewed loads to within 5%: moves relative to the lower bound, reasons for missing
//! the tolerance, and CPU time. Every plan must pass the verifier.
//!
//! `cargo bench --bench load` runs four seeds. Append `-- 12` for twelve. A seed always produces
//! the same loads and plans.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    DriverKind, Goal, LoadMetric, NodeId, PlanBody, Shard, ShardId, ShardLoad, ShardState, Slot, SlotRange, SlotTable,
    Statistics, Tolerance, Weight,
};
use slotkeeper_planner::{Input, check, plan};

const SLOTS: usize = 16384;
const SEEDS: u64 = 4;
const SHARDS: [usize; 5] = [10, 30, 100, 300, 1000];
const TOLERANCE: Tolerance = Tolerance(50_000);
const KEYS: u32 = 1_000_000;

#[derive(Clone, Copy, Debug)]
enum Skew {
    /// `e^(σ·normal)` for each slot.
    LogNormal(f64),
    /// `1/rank^s` for each slot, in random order.
    Slots(f64),
    /// `1/rank^s` for each of a million keys, which hash to their slots.
    Keys(f64),
}

const SKEWS: [Skew; 17] = [
    Skew::LogNormal(0.3),
    Skew::LogNormal(0.6),
    Skew::LogNormal(0.8),
    Skew::LogNormal(1.0),
    Skew::LogNormal(1.2),
    Skew::Slots(0.3),
    Skew::Slots(0.4),
    Skew::Slots(0.5),
    Skew::Slots(0.6),
    Skew::Slots(0.7),
    Skew::Slots(0.8),
    Skew::Slots(0.9),
    Skew::Slots(1.0),
    Skew::Keys(0.5),
    Skew::Keys(0.7),
    Skew::Keys(0.9),
    Skew::Keys(0.99),
];

impl std::fmt::Display for Skew {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::LogNormal(sigma) => write!(f, "lognormal σ = {sigma:?}"),
            Self::Slots(s) => write!(f, "Zipf {s:?} over slots"),
            Self::Keys(s) => write!(f, "Zipf {s:?} over keys"),
        }
    }
}

/// A change to a cluster of equal shards with contiguous slots.
#[derive(Clone, Copy, Debug)]
enum Event {
    Rebalance,
    Add,
    Drain,
    Reweight,
}

const EVENTS: [(Event, &str); 4] = [
    (Event::Rebalance, "rebalance"),
    (Event::Add, "add a shard"),
    (Event::Drain, "drain a shard"),
    (Event::Reweight, "double a weight"),
];

/// Knuth's MMIX generator.
struct Lcg(u64);

impl Lcg {
    /// Discards the first outputs, which are correlated for adjacent seeds.
    fn seeded(seed: u64) -> Self {
        let mut rng = Self(seed);
        (0..4).for_each(|_| _ = rng.unit());
        rng
    }

    fn unit(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Box-Muller transform.
    fn normal(&mut self) -> f64 {
        let (a, b) = (self.unit().max(1e-12), self.unit());
        (-2.0 * a.ln()).sqrt() * (std::f64::consts::TAU * b).cos()
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "between 0 and 10^10")]
fn loads(skew: Skew, seed: u64) -> Vec<u64> {
    let mut rng = Lcg::seeded(seed);
    let of_rank = |rank: f64, s: f64| (1e9 / rank.powf(s)) as u64;
    match skew {
        Skew::LogNormal(sigma) => (0..SLOTS).map(|_| (1e6 * (sigma * rng.normal()).exp()) as u64).collect(),
        Skew::Slots(s) => {
            let mut ranks: Vec<usize> = (1..=SLOTS).collect();
            for i in (1..SLOTS).rev() {
                ranks.swap(i, (rng.unit() * (i + 1) as f64) as usize);
            }
            ranks.into_iter().map(|rank| of_rank(rank as f64, s)).collect()
        }
        Skew::Keys(s) => {
            let mut loads = vec![0; SLOTS];
            for rank in 1..=KEYS {
                loads[Slot::of_key(format!("key:{seed}:{rank}").as_bytes()).index()] += of_rank(f64::from(rank), s);
            }
            loads
        }
    }
}

struct Cluster {
    table: SlotTable,
    shards: Vec<Shard>,
}

impl Cluster {
    fn new(shards: usize, event: Event) -> Self {
        let all = shards + usize::from(matches!(event, Event::Add));
        let ids: Vec<ShardId> = (0..all).map(|n| ShardId::new(&format!("s-{n:04}")).expect("valid")).collect();
        let mut table = SlotTable::with_shards(ids.clone()).expect("distinct");
        let mut first = 0;
        for (i, id) in ids.iter().take(shards).enumerate() {
            let next = first + SLOTS / shards + usize::from(i < SLOTS % shards);
            let range = SlotRange::new(Slot::at(first), Slot::at(next - 1)).expect("ascending");
            table.assign(range, Some(id)).expect("shard exists");
            first = next;
        }
        let shard = |id: ShardId| Shard::new(id.clone(), NodeId::new(id.as_str()).expect("valid"), Weight::ONE);
        let mut shards: Vec<Shard> = ids.into_iter().map(shard).collect();
        match event {
            Event::Rebalance | Event::Add => {}
            Event::Drain => shards[4].state = ShardState::Draining,
            Event::Reweight => shards[4].weight = Weight::new(2).expect("valid"),
        }
        Self { table, shards }
    }
}

/// Why a plan does not reach its bands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unreached {
    /// Infeasible: the load of a single slot exceeds a band.
    Hot,
    /// Infeasible: there are too few shards large enough for the hot slots.
    Crowded,
    /// Neither the planner nor [`greedy_fits`] found an assignment. One may still exist.
    NotFound,
    /// An assignment exists, but the planner did not find one.
    Missed,
}

struct Row {
    skew: usize,
    shards: usize,
    event: &'static str,
    seed: u64,
    moves: u32,
    bound: u32,
    cpu_ms: f64,
    unreached: Option<Unreached>,
}

impl Row {
    fn ratio(&self) -> f64 {
        if self.moves == self.bound { 1.0 } else { f64::from(self.moves) / f64::from(self.bound) }
    }

    fn is_within(&self) -> bool {
        self.unreached.is_none()
    }

    fn is(&self, reason: Unreached) -> bool {
        self.unreached == Some(reason)
    }

    fn is_above(&self) -> bool {
        self.is_within() && self.ratio() > 1.1
    }
}

/// CPU time of this thread. The first field of `schedstat` is in nanoseconds.
fn cpu_ms() -> f64 {
    let stats = std::fs::read_to_string("/proc/thread-self/schedstat").expect("read schedstat");
    stats.split(' ').next().and_then(|time| time.parse::<f64>().ok()).expect("a number first") / 1e6
}

fn unreached(body: &PlanBody, loads: &[u64]) -> Option<Unreached> {
    let load = body.figures.load.as_ref().expect("a plan for load");
    load.unreached.as_ref()?;
    Some(match () {
        () if !load.hot.is_empty() => Unreached::Hot,
        () if load.floor > load.requested => Unreached::Crowded,
        () if greedy_fits(loads, &load.shards) => Unreached::Missed,
        () => Unreached::NotFound,
    })
}

/// Whether all bands are met by assigning slots from scratch, hottest first, to the shard with the largest deficit.
fn greedy_fits(loads: &[u64], shards: &[ShardLoad]) -> bool {
    let mut hottest = loads.to_vec();
    hottest.sort_unstable_by(|a, b| b.cmp(a));
    let mut assigned = vec![0; shards.len()];
    for load in hottest {
        let deficit = |i: &usize| i128::from(shards[*i].lo) + i128::from(shards[*i].hi) - 2 * i128::from(assigned[*i]);
        let target = (0..shards.len()).filter(|&i| shards[i].hi > 0).max_by_key(deficit).expect("a shard with a share");
        assigned[target] += load;
    }
    shards.iter().zip(assigned).all(|(shard, load)| (shard.lo..=shard.hi).contains(&load))
}

/// Plans every cluster size and event for one distribution and seed.
fn plans(skew: usize, seed: u64) -> Vec<Row> {
    let limits = DriverKind::Manual.default_limits();
    let goal = Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: TOLERANCE };
    let mut statistics = Statistics::new(&[LoadMetric::Ops], None).expect("valid metrics");
    let loads = loads(SKEWS[skew], seed);
    for (slot, load) in loads.iter().enumerate() {
        statistics.add(Slot::at(slot), &[*load]).expect("slot is added once");
    }
    let lost = BTreeSet::new();
    let mut rows = Vec::new();
    for shards in SHARDS {
        for (kind, event) in EVENTS {
            let Cluster { table, shards: all } = &Cluster::new(shards, kind);
            let input =
                Input { table, shards: all, lost: &lost, statistics: Some(&statistics), assigns_at_once: false };
            let started = cpu_ms();
            let body = plan(&input, goal, &limits).expect("feasible");
            let cpu_ms = cpu_ms() - started;
            if let Err(violations) = check(&input, goal, &limits, &body) {
                panic!("{}, {shards} shards, {event}, seed {seed}: {violations:#?}", SKEWS[skew]);
            }
            let (moves, bound) = (body.summary.slots, body.summary.lower_bound);
            rows.push(Row { skew, shards, event, seed, moves, bound, cpu_ms, unreached: unreached(&body, &loads) });
        }
    }
    rows
}

fn main() {
    // `cargo test --benches` also runs this binary; skip the measurements then.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let seeds = std::env::args().find_map(|argument| argument.parse().ok()).unwrap_or(SEEDS);
    let mut rows = Vec::new();
    for (skew, name) in SKEWS.iter().enumerate() {
        eprintln!("{name}");
        rows.extend((1..=seeds).flat_map(|seed| plans(skew, seed)));
    }
    print_header("moves / bound");
    for (skew, name) in SKEWS.iter().enumerate() {
        print_row(&name.to_string(), &rows, |row| row.skew == skew, worst);
    }
    print_header("plans");
    for (name, filter) in PLANS {
        print_row(name, &rows, filter, |rows| rows.len().to_string());
    }
    let moves = |rows: &[&Row]| rows.iter().map(|row| row.moves).sum::<u32>().to_string();
    print_row("slots that plans within their bands move", &rows, Row::is_within, moves);
    print_row("CPU ms: p50, p99, max", &rows, |_| true, times);
    println!();
    for row in rows.iter().filter(|row| row.is_above() || row.is(Unreached::NotFound) || row.is(Unreached::Missed)) {
        let Row { shards, event, seed, moves, bound, unreached, .. } = row;
        let result = unreached.map_or_else(|| format!("{moves} / {bound}"), |_| "no assignment found".to_owned());
        println!("{}, {shards} shards, {event}, seed {seed}: {result}", SKEWS[row.skew]);
    }
}

type Filter = fn(&Row) -> bool;

const PLANS: [(&str, Filter); 8] = [
    ("all", |_| true),
    ("within their bands", Row::is_within),
    ("… with as many moves as the bound", |row| row.is_within() && row.moves == row.bound),
    ("… above 1.1 times the bound", Row::is_above),
    ("impossible: a slot is hotter than a band", |row| row.is(Unreached::Hot)),
    ("impossible: too many hot slots for the largest shards", |row| row.is(Unreached::Crowded)),
    ("no assignment found, feasibility unknown", |row| row.is(Unreached::NotFound)),
    ("no assignment found, but one exists", |row| row.is(Unreached::Missed)),
];

fn print_header(name: &str) {
    println!("\n| {name} | {} |", SHARDS.map(|shards| format!("{shards} shards")).join(" | "));
    println!("|{}", "---|".repeat(SHARDS.len() + 1));
}

/// Prints a table row with one cell per cluster size.
fn print_row(name: &str, rows: &[Row], filter: impl Fn(&Row) -> bool, cell: impl Fn(&[&Row]) -> String) {
    let cells =
        SHARDS.map(|shards| cell(&rows.iter().filter(|row| row.shards == shards && filter(row)).collect::<Vec<_>>()));
    println!("| {name} | {} |", cells.join(" | "));
}

/// Formats the worst ratio of moves to bound and, unless all plans met their bands, the number that did.
fn worst(rows: &[&Row]) -> String {
    let within: Vec<_> = rows.iter().filter(|row| row.is_within()).collect();
    let worst = within.iter().max_by(|a, b| a.ratio().total_cmp(&b.ratio()).then(a.moves.cmp(&b.moves)));
    let Some(Row { moves, bound, .. }) = worst else { return "–".to_owned() };
    let bold = if worst.is_some_and(|row| row.is_above()) { "**" } else { "" };
    let of = if within.len() < rows.len() { format!(" ({} of {})", within.len(), rows.len()) } else { String::new() };
    format!("{bold}{moves} / {bound}{bold}{of}")
}

fn times(rows: &[&Row]) -> String {
    let mut times: Vec<f64> = rows.iter().map(|row| row.cpu_ms).collect();
    times.sort_by(f64::total_cmp);
    let last = times.len() - 1;
    [last / 2, last * 99 / 100, last].map(|i| format!("{:.0}", times[i])).join(", ")
}
