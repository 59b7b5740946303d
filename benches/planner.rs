//! Measures complete plans for 16384 slots. Targets with 1000 shards: 1 ms for a typical change, 10 ms for the worst
//! case (random slot owners and weights), and 50 ms for load balancing.

use std::collections::BTreeSet;
use std::hint::black_box;

use criterion::measurement::WallTime;
use criterion::{BenchmarkGroup, Criterion, criterion_group, criterion_main};
use slotkeeper_core::domain::{
    DriverKind, Goal, Host, LoadMetric, NodeId, Shard, ShardId, ShardState, Slot, SlotRange, SlotTable, Statistics,
    Tolerance, Weight, Zone,
};
use slotkeeper_planner::{Input, PlacementInput, Server, ShardRank, check, place, plan};

const SLOTS: usize = 16384;

struct Cluster {
    table: SlotTable,
    shards: Vec<Shard>,
    lost: BTreeSet<ShardId>,
}

impl Cluster {
    fn new(shards: usize) -> Self {
        let ids: Vec<ShardId> = (0..shards).map(|n| ShardId::new(&format!("shard-{n:04}")).expect("valid")).collect();
        let shard = |id: &ShardId| Shard::new(id.clone(), NodeId::new(id.as_str()).expect("valid"), Weight::ONE);
        let shards = ids.iter().map(shard).collect();
        Self { table: SlotTable::with_shards(ids).expect("distinct"), shards, lost: BTreeSet::new() }
    }

    fn assign(&mut self, first: usize, count: usize, shard: usize) {
        let range = SlotRange::new(Slot::at(first), Slot::at(first + count - 1)).expect("ascending");
        self.table.assign(range, Some(&self.shards[shard].id)).expect("shard exists");
    }

    /// Equal contiguous shards, one of them draining, plus an empty shard.
    fn typical(shards: usize) -> Self {
        let mut cluster = Self::new(shards + 1);
        let mut first = 0;
        for shard in 0..shards {
            let count = SLOTS / shards + usize::from(shard < SLOTS % shards);
            cluster.assign(first, count, shard);
            first += count;
        }
        cluster.shards[4].state = ShardState::Draining;
        cluster
    }

    fn worst() -> Self {
        let mut cluster = Self::new(1000);
        let mut state = 1_u64;
        let mut random = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        };
        for slot in 0..SLOTS {
            cluster.assign(slot, 1, usize::try_from(random(1000)).expect("value fits"));
        }
        for shard in &mut cluster.shards {
            shard.weight = Weight::new(1 + u32::try_from(random(10)).expect("value fits")).expect("valid");
        }
        cluster
    }

    fn input(&self) -> Input<'_> {
        Input { table: &self.table, shards: &self.shards, lost: &self.lost, statistics: None, assigns_at_once: false }
    }
}

fn planner(criterion: &mut Criterion) {
    let goal = Goal::Balance { tolerance: Tolerance(0) };
    let limits = DriverKind::Manual.default_limits();
    let mut group = criterion.benchmark_group("planner");
    for shards in [10, 100, 1000] {
        let cluster = Cluster::typical(shards);
        group.bench_function(format!("typical/{shards}"), |bencher| {
            bencher.iter(|| plan(black_box(&cluster.input()), goal, &limits));
        });
    }
    let cluster = Cluster::worst();
    group.bench_function("worst/1000", |bencher| {
        bencher.iter(|| plan(black_box(&cluster.input()), goal, &limits));
    });
    let body = plan(&cluster.input(), goal, &limits).expect("feasible");
    group.bench_function("check/worst/1000", |bencher| {
        bencher.iter(|| check(black_box(&cluster.input()), goal, &limits, &body));
    });
    with_statistics(&mut group);
    group.finish();
}

/// Plans the typical change with lognormal loads (σ = 0.6).
fn with_statistics(group: &mut BenchmarkGroup<'_, WallTime>) {
    let limits = DriverKind::Manual.default_limits();
    let mut statistics = Statistics::new(&[LoadMetric::Bytes], None).expect("valid metrics");
    let mut state = 7_u64;
    let mut unit = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((state >> 33) + 1) as f64 / (1_u64 << 31) as f64
    };
    for slot in 0..SLOTS {
        let normal = (-2.0 * unit().ln()).sqrt() * (std::f64::consts::TAU * unit()).cos();
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a load between 0 and 10^8")]
        let load = (1e6 * (0.6 * normal).exp()) as u64;
        statistics.add(Slot::at(slot), &[load]).expect("slot is added once");
    }
    for shards in [10, 100, 1000, 4096] {
        let cluster = Cluster::typical(shards);
        let input = Input { statistics: Some(&statistics), ..cluster.input() };
        let goal = Goal::BalanceLoad { metric: LoadMetric::Bytes, tolerance: Tolerance(50_000) };
        group.bench_function(format!("load/{shards}"), |bencher| {
            bencher.iter(|| plan(black_box(&input), goal, &limits));
        });
        let body = plan(&input, goal, &limits).expect("feasible");
        group.bench_function(format!("check/load/{shards}"), |bencher| {
            bencher.iter(|| check(black_box(&input), goal, &limits, &body));
        });
        let goal = Goal::Balance { tolerance: Tolerance(0) };
        group.bench_function(format!("bytes/{shards}"), |bencher| {
            bencher.iter(|| plan(black_box(&input), goal, &limits));
        });
    }
}

/// Places lists in which every shard starts on one host. The short list uses all steps of the search.
fn placement(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("planner");
    let zones = ["a", "b", "c"].map(|name| Zone::new(name).expect("valid"));
    for count in [64, 2048] {
        let hosts: Vec<Host> = (0..count).map(|host| Host::new(&format!("host-{host}")).expect("valid")).collect();
        let mut servers = Vec::new();
        for (shard, host) in hosts.iter().enumerate() {
            let zone = Some(&zones[shard % zones.len()]);
            servers.extend([true, false].map(|is_primary| Server { host, zone, shard: Some(shard), is_primary }));
        }
        let shards = &vec![ShardRank { has_pins: false, slots: 8, is_active: true }; count];
        let input =
            PlacementInput { servers: &servers, shards, shard_size: 2, has_elections: true, may_rearrange: true };
        group.bench_function(format!("placement/{count}x2"), |bencher| bencher.iter(|| place(black_box(&input))));
    }
    group.finish();
}

criterion_group!(benches, planner, placement);
criterion_main!(benches);
