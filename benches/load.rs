//! Plans that balance load within 5 %, for random skewed loads: their moves beside the lower bound, why some do not reach
//! their bands, and their CPU time. Prints what `docs/benchmarks.md` has of them; the checker has to accept each.
//!
//! `cargo bench --bench load`, a minute for each of four draws, or with `-- 12` for twelve. A draw is told by its number: the
//! same one gives the same loads and, with the same planner, the same plans.

use std::collections::BTreeSet;

use slotkeeper::domain::{
    DriverKind, Goal, LoadMetric, NodeId, PlanBody, Shard, ShardId, ShardLoad, ShardState, Slot, SlotRange, SlotTable,
    Statistics, Tolerance, Weight,
};
use slotkeeper::plan::{Input, check, plan};

const SLOTS: usize = 16384;
const DRAWS: u64 = 4;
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

/// What happens to equal shards that own contiguous slots.
#[derive(Clone, Copy, Debug)]
enum Event {
    Rebalance,
    Add,
    Drain,
    Reweight,
}

const EVENTS: [(Event, &str); 4] = [
    (Event::Rebalance, "as they are"),
    (Event::Add, "one shard more"),
    (Event::Drain, "the fifth drained"),
    (Event::Reweight, "the fifth with twice the weight"),
];

/// Knuth's MMIX generator.
struct Dice(u64);

impl Dice {
    /// The first numbers of neighbouring seeds are alike.
    fn stirred(seed: u64) -> Self {
        let mut dice = Self(seed);
        (0..4).for_each(|_| _ = dice.unit());
        dice
    }

    fn unit(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// By Box and Muller.
    fn normal(&mut self) -> f64 {
        let (a, b) = (self.unit().max(1e-12), self.unit());
        (-2.0 * a.ln()).sqrt() * (std::f64::consts::TAU * b).cos()
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "between 0 and 10^10")]
fn loads(skew: Skew, draw: u64) -> Vec<u64> {
    let mut dice = Dice::stirred(draw);
    let of_rank = |rank: f64, s: f64| (1e9 / rank.powf(s)) as u64;
    match skew {
        Skew::LogNormal(sigma) => (0..SLOTS).map(|_| (1e6 * (sigma * dice.normal()).exp()) as u64).collect(),
        Skew::Slots(s) => {
            let mut ranks: Vec<usize> = (1..=SLOTS).collect();
            for i in (1..SLOTS).rev() {
                ranks.swap(i, (dice.unit() * (i + 1) as f64) as usize);
            }
            ranks.into_iter().map(|rank| of_rank(rank as f64, s)).collect()
        }
        Skew::Keys(s) => {
            let mut loads = vec![0; SLOTS];
            for rank in 1..=KEYS {
                loads[Slot::of_key(format!("key:{draw}:{rank}").as_bytes()).index()] += of_rank(f64::from(rank), s);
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
            table.assign(range, Some(id)).expect("listed");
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
    /// Impossible: a slot is hotter than a whole band.
    Hot,
    /// Impossible: one hot slot or two together are too much for each shard that is left for them.
    Crowded,
    /// The planner found no such owners, and neither does [`can_be_dealt`], which proves nothing.
    NotFound,
    /// The planner found no such owners, though there are some.
    Missed,
}

struct Row {
    skew: usize,
    shards: usize,
    event: &'static str,
    draw: u64,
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

    fn is(&self, why: Unreached) -> bool {
        self.unreached == Some(why)
    }

    fn is_above(&self) -> bool {
        self.is_within() && self.ratio() > 1.1
    }
}

/// What this thread has had of a processor: the first number, in nanoseconds (`Documentation/scheduler/sched-stats` of Linux).
fn cpu_ms() -> f64 {
    let told = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux tells it");
    told.split(' ').next().and_then(|time| time.parse::<f64>().ok()).expect("a number first") / 1e6
}

fn unreached(body: &PlanBody, loads: &[u64]) -> Option<Unreached> {
    let load = body.figures.load.as_ref().expect("a plan for load");
    load.unreached.as_ref()?;
    Some(match () {
        () if !load.hot.is_empty() => Unreached::Hot,
        () if load.floor > load.requested => Unreached::Crowded,
        () if can_be_dealt(loads, &load.shards) => Unreached::Missed,
        () => Unreached::NotFound,
    })
}

/// Whether every shard ends within its band when slots are dealt anew, the hottest first, each to the shard that lacks most.
fn can_be_dealt(loads: &[u64], shards: &[ShardLoad]) -> bool {
    let mut hottest = loads.to_vec();
    hottest.sort_unstable_by(|a, b| b.cmp(a));
    let mut dealt = vec![0; shards.len()];
    for load in hottest {
        let lacks = |i: &usize| i128::from(shards[*i].lo) + i128::from(shards[*i].hi) - 2 * i128::from(dealt[*i]);
        let neediest = (0..shards.len()).filter(|&i| shards[i].hi > 0).max_by_key(lacks).expect("a shard with a share");
        dealt[neediest] += load;
    }
    shards.iter().zip(dealt).all(|(shard, load)| (shard.lo..=shard.hi).contains(&load))
}

/// Every plan for one draw of one kind of load.
fn plans(skew: usize, draw: u64) -> Vec<Row> {
    let limits = DriverKind::Manual.default_limits();
    let goal = Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: TOLERANCE };
    let mut statistics = Statistics::new(&[LoadMetric::Ops], None).expect("a column");
    let loads = loads(SKEWS[skew], draw);
    for (slot, load) in loads.iter().enumerate() {
        statistics.add(Slot::at(slot), &[*load]).expect("once");
    }
    let lost = BTreeSet::new();
    let mut rows = Vec::new();
    for shards in SHARDS {
        for (kind, event) in EVENTS {
            let Cluster { table, shards: all } = &Cluster::new(shards, kind);
            let input = Input { table, shards: all, lost: &lost, statistics: Some(&statistics) };
            let started = cpu_ms();
            let body = plan(&input, goal, &limits).expect("feasible");
            let cpu_ms = cpu_ms() - started;
            if let Err(faults) = check(&input, goal, &limits, &body) {
                panic!("{}, {shards} shards, {event}, draw {draw}: {faults:#?}", SKEWS[skew]);
            }
            let (moves, bound) = (body.summary.slots, body.summary.lower_bound);
            rows.push(Row { skew, shards, event, draw, moves, bound, cpu_ms, unreached: unreached(&body, &loads) });
        }
    }
    rows
}

fn main() {
    // `cargo test --benches` starts this too, and wants no figures.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let draws = std::env::args().find_map(|argument| argument.parse().ok()).unwrap_or(DRAWS);
    let mut rows = Vec::new();
    for (skew, name) in SKEWS.iter().enumerate() {
        eprintln!("{name}");
        rows.extend((1..=draws).flat_map(|draw| plans(skew, draw)));
    }
    head("moves / bound");
    for (skew, name) in SKEWS.iter().enumerate() {
        line(&name.to_string(), &rows, |row| row.skew == skew, farthest);
    }
    head("plans");
    for (name, which) in PLANS {
        line(name, &rows, which, |rows| rows.len().to_string());
    }
    line("CPU time in ms: median, 99 of 100, longest", &rows, |_| true, times);
    println!();
    for row in rows.iter().filter(|row| row.is_above() || row.is(Unreached::NotFound) || row.is(Unreached::Missed)) {
        let Row { shards, event, draw, moves, bound, unreached, .. } = row;
        let result = unreached.map_or_else(|| format!("{moves} / {bound}"), |_| "no owners found".to_owned());
        println!("{}, {shards} shards, {event}, draw {draw}: {result}", SKEWS[row.skew]);
    }
}

type Which = fn(&Row) -> bool;

const PLANS: [(&str, Which); 8] = [
    ("all", |_| true),
    ("within their bands", Row::is_within),
    ("… with as many moves as the bound", |row| row.is_within() && row.moves == row.bound),
    ("… with more than 1.1 of it", Row::is_above),
    ("impossible: a slot is hotter than a band", |row| row.is(Unreached::Hot)),
    ("impossible: too many hot slots for the largest shards", |row| row.is(Unreached::Crowded)),
    ("no owners found; nothing is known against them", |row| row.is(Unreached::NotFound)),
    ("no owners found, though there are some", |row| row.is(Unreached::Missed)),
];

fn head(name: &str) {
    println!("\n| {name} | {} |", SHARDS.map(|shards| format!("{shards} shards")).join(" | "));
    println!("|{}", "---|".repeat(SHARDS.len() + 1));
}

/// A line of a table: a cell for each number of shards.
fn line(name: &str, rows: &[Row], which: impl Fn(&Row) -> bool, cell: impl Fn(&[&Row]) -> String) {
    let cells =
        SHARDS.map(|shards| cell(&rows.iter().filter(|row| row.shards == shards && which(row)).collect::<Vec<_>>()));
    println!("| {name} | {} |", cells.join(" | "));
}

/// Moves and bound of the plan farthest from its bound, and how many reach their bands where not all do.
fn farthest(rows: &[&Row]) -> String {
    let within: Vec<_> = rows.iter().filter(|row| row.is_within()).collect();
    let farthest = within.iter().max_by(|a, b| a.ratio().total_cmp(&b.ratio()).then(a.moves.cmp(&b.moves)));
    let Some(Row { moves, bound, .. }) = farthest else { return "–".to_owned() };
    let bold = if farthest.is_some_and(|row| row.is_above()) { "**" } else { "" };
    let of = if within.len() < rows.len() { format!(" ({} of {})", within.len(), rows.len()) } else { String::new() };
    format!("{bold}{moves} / {bound}{bold}{of}")
}

fn times(rows: &[&Row]) -> String {
    let mut times: Vec<f64> = rows.iter().map(|row| row.cpu_ms).collect();
    times.sort_by(f64::total_cmp);
    let last = times.len() - 1;
    [last / 2, last * 99 / 100, last].map(|i| format!("{:.0}", times[i])).join(", ")
}
