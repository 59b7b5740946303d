//! Tests ownership numbers and overlaps with a model of cache servers that never forget a value.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use slotkeeper::state::{Cluster, Restoration, RestoreSource, State};
use slotkeeper_client::{Location, Routes, ServerKind};
use slotkeeper_core::domain::{
    Activity, Actor, Address, ClusterName, Instant, NodeId, PlanState, Slot, SlotSet, Topology,
};
use slotkeeper_core::wire::{TopologyBody, TopologyDelta};

use super::script_parser::{command, id};

/// These keys are in slots 0 and 1, according to `CLUSTER KEYSLOT`.
const KEYS: [&str; 2] = ["06S", "Qi"];
const NODES: [&str; 5] = ["node-a", "node-b", "node-c", "r1", "r2"];

#[derive(Default)]
struct Controller {
    state: State,
    seconds: u64,
}

impl Controller {
    fn new(lines: &[&str]) -> Self {
        let mut controller = Self::default();
        controller.run(lines);
        controller
    }

    fn try_run(&mut self, line: &str) -> Result<(), String> {
        self.seconds += 1;
        let applied = self.state.apply(&command(&self.state, line, Instant(self.seconds * 1000)));
        applied.outcome.map(drop).map_err(|rejection| format!("{line}: {rejection}"))
    }

    fn run(&mut self, lines: &[&str]) {
        for line in lines {
            self.try_run(line).unwrap();
        }
    }

    fn restore(&mut self, backup: &State, at: Instant, keeps_cache_values: bool) {
        self.state = backup.clone();
        let (by, members) = (&Actor::system("test"), &[1].into());
        let source = RestoreSource::Snapshot { group: "old".to_owned(), index: 1 };
        self.state.restore(&Restoration { at, by, reason: "", source, members, keeps_cache_values });
    }

    fn cluster(&self) -> &Cluster {
        &self.state.clusters[&id::<ClusterName>("main")]
    }

    fn overlaps(&self) -> Vec<String> {
        self.cluster().topology().moving.iter().map(|m| format!("{} {}>{}", m.range, m.from, m.to)).collect()
    }

    fn number(&self) -> u64 {
        self.cluster().topology().keys.numbers.get(Slot::FIRST)
    }

    /// Returns a command that is often valid.
    fn choose_command(&self, rng: &mut StdRng) -> String {
        let cluster = self.cluster();
        let node = NODES.choose(rng).unwrap();
        let shard = ["a", "b", "c"].choose(rng).unwrap();
        if let Some(open) = cluster.open_plans().next() {
            return format!("{} main {}", if rng.random_ratio(1, 4) { "withdraw" } else { "start" }, open.plan.id);
        }
        if let Some(record) = cluster.active_plan().filter(|_| rng.random_ratio(5, 6)) {
            let rollout = record.rollout.as_ref().unwrap();
            let plan = &record.plan.id;
            return match (rng.random_range(0..10), rollout.in_flight().next()) {
                (0, _) => format!("rollback main {plan} ack=stale-cache"),
                (1, _) => format!("abort main {plan}"),
                (2, Some(_)) => format!("fail main {plan} 1 broken"),
                (_, Some(_)) => format!("finish main {plan} 1"),
                (3..7, None) if record.state() == PlanState::Running(Activity::Moving) => {
                    format!("complete main {plan}")
                }
                _ => format!("begin main {plan} 1"),
            };
        }
        let plan = format!("plan main p-{}", cluster.plans_proposed);
        let members = cluster.shards.get(&id::<slotkeeper_core::domain::ShardId>(shard)).map(|shard| &shard.value);
        match (rng.random_range(0..16), members) {
            (0, _) => format!("change main node {node} port={}", rng.random_range(6379..6381)),
            (1, _) => format!("change main drain {node} lost"),
            (2 | 3, _) => format!("change main undrain {node}"),
            (4, _) => format!("health main {node} {}", ["healthy", "unhealthy", "recovering"].choose(rng).unwrap()),
            (5, _) if rng.random() => format!("end-overlaps main {shard}"),
            (5, _) => "expire".to_owned(),
            (6, _) if rng.random_ratio(1, 4) => format!("configure main hash_tags={}", rng.random::<bool>()),
            (7..10, Some(members)) if !members.replicas.is_empty() => {
                format!("{plan} promote:{shard}:{}:{}", members.primary, members.replicas[0])
            }
            _ => {
                let slot = Slot::at(rng.random_range(0..KEYS.len()));
                format!("{plan} {}>{shard}:{slot}", cluster.table.owner(slot).unwrap())
            }
        }
    }
}

/// The contents of the servers, and the version that each key should have.
#[derive(Default)]
struct Fleet {
    stored: BTreeMap<(Address, Vec<u8>), u32>,
    /// What each Redis server loads when it restarts.
    snapshots: BTreeMap<(Address, Vec<u8>), u32>,
    current: [u32; KEYS.len()],
    /// A Redis server stops replicating when it becomes a primary.
    primaries: BTreeSet<NodeId>,
    hits: u32,
    stale_hits: u32,
}

impl Fleet {
    /// Redis loads its snapshot, and memcached starts empty.
    fn restart(&mut self, address: &Address, kind: ServerKind) {
        self.stored.retain(|(server, _), _| server != address);
        let saved = self.snapshots.iter().filter(|((server, _), _)| server == address && kind == ServerKind::Redis);
        self.stored.extend(saved.map(|(at, version)| (at.clone(), *version)));
    }

    /// Reads each key from every place that a client may use, and sometimes writes it.
    fn access(&mut self, routes: &Routes, kind: ServerKind, rng: &mut StdRng) {
        self.primaries.extend(routes.topology().shards.iter().map(|shard| shard.primary.id.clone()));
        let entry = |location: &Location| (location.address.clone(), location.key.clone());
        for (index, key) in KEYS.iter().enumerate() {
            let placement = routes.locate(key.as_bytes(), kind, None).unwrap();
            for version in
                placement.copies.iter().chain(&placement.sources).filter_map(|at| self.stored.get(&entry(at)))
            {
                self.hits += 1;
                self.stale_hits += u32::from(*version != self.current[index]);
            }
            if rng.random() {
                continue;
            }
            self.current[index] += 1;
            for source in &placement.sources {
                self.stored.remove(&entry(source));
            }
            let replicas = routes.shard(Slot::at(index)).unwrap().replicas.iter();
            let replicas = replicas.filter(|node| kind == ServerKind::Redis && !self.primaries.contains(&node.id));
            let replicated = replicas.map(|node| (node.into(), placement.copies[0].key.clone()));
            let written = placement.copies.iter().map(entry).chain(replicated);
            self.stored.extend(written.map(|at| (at, self.current[index])));
        }
    }
}

/// Runs random commands, and returns the number of reads that found a value and that found an outdated one.
fn count_hits(seed: u64, kind: ServerKind, plain_keys: bool) -> (u32, u32) {
    let probe = if kind == ServerKind::Redis { "redis" } else { "memcached" };
    let create = format!("create main approvals=0 overlap=20000 probe={probe} plain_keys={plain_keys}");
    let mut controller = Controller::new(&[&create, "change main import a=0-99+r1 b=100-199+r2 c=200-16383"]);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut fleet = Fleet::default();
    for _ in 0..300 {
        let line = controller.choose_command(&mut rng);
        if controller.try_run(&line).is_ok() {
            fleet.access(&Routes::new(controller.cluster().topology()), kind, &mut rng);
        }
    }
    (fleet.hits, fleet.stale_hits)
}

#[test]
fn no_location_has_an_outdated_value() {
    assert_eq!(KEYS.map(|key| Slot::of_key(key.as_bytes()).get()), [0, 1]);
    for kind in [ServerKind::Memcached, ServerKind::Redis] {
        for seed in 0..slotkeeper_test_support::cases(8).into() {
            let (hits, stale_hits) = count_hits(seed, kind, false);
            assert!(hits > 0 && stale_hits == 0, "{kind:?}, seed {seed}: {stale_hits} of {hits} hits are stale");
        }
        assert!((0..8).any(|seed| count_hits(seed, kind, true).1 > 0), "the model must find the fault of plain keys");
    }
}

/// Runs random commands between restarts of servers and restores of the controller. Returns the same as `count_hits`.
fn count_hits_after_disasters(seed: u64, kind: ServerKind, keeps_cache_values: bool) -> (u32, u32) {
    let probe = if kind == ServerKind::Redis { "redis" } else { "memcached" };
    let create = format!("create main approvals=0 overlap=20000 probe={probe}");
    let mut controller = Controller::new(&[&create, "change main import a=0-99 b=100-199 c=200-16383"]);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut fleet = Fleet::default();
    let mut backup = controller.state.clone();
    let mut starts = BTreeMap::<Address, u32>::new();
    for _ in 0..400 {
        let nodes: Vec<_> = controller.cluster().nodes.values().map(|node| node.value.clone()).collect();
        match rng.random_range(0..40) {
            0 => backup = controller.state.clone(),
            1 => controller.restore(&backup, Instant(controller.seconds * 1000), keeps_cache_values),
            2..6 => fleet.snapshots = fleet.stored.clone(),
            6..9 => {
                let address = Address::from(nodes.choose(&mut rng).unwrap());
                fleet.restart(&address, kind);
                *starts.entry(address).or_default() += 1;
            }
            _ => {
                let mut line = controller.choose_command(&mut rng);
                if let Some(record) = controller.cluster().active_plan().filter(|record| record.state().is_restored()) {
                    line = format!("resume main {}", record.plan.id);
                }
                // The command `process` cannot name another port.
                if !line.contains("port=") {
                    _ = controller.try_run(&line);
                }
            }
        }
        for node in &nodes {
            let run_id = starts.get(&node.into()).copied().unwrap_or(0);
            let line = format!("process main {} {probe}={run_id}", node.id);
            controller.state.apply(&command(&controller.state, &line, Instant(0))).outcome.unwrap();
        }
        fleet.access(&Routes::new(controller.cluster().topology()), kind, &mut rng);
    }
    (fleet.hits, fleet.stale_hits)
}

#[test]
fn no_outdated_value_returns_after_a_restart_or_a_restore() {
    for kind in [ServerKind::Memcached, ServerKind::Redis] {
        for seed in 0..slotkeeper_test_support::cases(8).into() {
            let (hits, stale_hits) = count_hits_after_disasters(seed, kind, false);
            assert!(hits > 0 && stale_hits == 0, "{kind:?}, seed {seed}: {stale_hits} of {hits} hits are stale");
        }
        let finds_fault = (0..8).any(|seed| count_hits_after_disasters(seed, kind, true).1 > 0);
        assert!(finds_fault, "the model must find the fault of a restore that keeps the values");
    }
}

fn begin_two_moves(kind: &str) -> Controller {
    let mut controller = Controller::new(&[
        "create main approvals=0 overlap=60000 probe=auto",
        "change main import a=0-15 b=16-16383 c=",
    ]);
    for node in ["node-a", "node-b", "node-c"] {
        controller.run(&[&format!("process main {node} {kind}=first")]);
    }
    controller.run(&["plan main p-1 a>c:8-15 b>c:16-23", "start main p-1", "begin main p-1 1,2"]);
    controller
}

#[test]
fn restart_of_a_previous_owner_is_one_new_topology() {
    for (kind, is_redis) in [("redis", true), ("memcached", false)] {
        let mut controller = begin_two_moves(kind);
        let before = controller.cluster().topology();
        controller.run(&[&format!("process main node-a {kind}=second")]);
        let after = controller.cluster().topology();
        assert_eq!(after.version.epoch.0, before.version.epoch.0 + 1);
        assert_eq!(controller.overlaps(), ["16-23 b>c"]);
        let is_renewed = |slot| after.keys.numbers.get(Slot::at(slot)) > before.keys.numbers.get(Slot::at(slot));
        assert_eq!([0, 8, 16, 24].map(is_renewed), [is_redis, false, false, false], "{kind}");
        let warnings = &controller.cluster().active_plan().unwrap().rollout.as_ref().unwrap().warnings;
        assert!(matches!(&warnings[..], [warning] if warning.message.contains("restarted during the rollout")));

        let body = TopologyBody::from(&after);
        assert_eq!(body.shards[0].primary.run_id.as_deref(), is_redis.then_some("second"));
        assert_eq!(Topology::try_from(body).unwrap(), after);
        let slots = SlotSet::from_ranges([id("0-7")]).unwrap();
        let delta = TopologyDelta::new(before.version.epoch, &after, &slots, &[id("a")].into());
        assert_eq!(delta.apply(&before).unwrap(), after);
    }
}

#[test]
fn run_id_is_published_only_while_the_leader_reads_it() {
    for (line, is_renewed) in [
        ("configure main probe=tcp", false),
        ("change main node node-a port=6380", true),
        // The server no longer tells its run ID, so it may have restarted.
        ("process main node-a", true),
    ] {
        let mut controller = Controller::new(&["create main probe=auto", "change main import a=0-16383"]);
        let number = controller.number();
        controller.run(&["process main node-a redis=first", "configure main probe=redis"]);
        assert_eq!((controller.cluster().topology().keys.run_ids.len(), controller.number()), (1, number));
        controller.run(&[line]);
        assert_eq!(controller.cluster().topology().keys.run_ids.len(), 0, "{line}");
        assert_eq!(controller.number() > number, is_renewed, "{line}");
    }
}

#[test]
fn restarted_redis_primary_keeps_its_role() {
    for (kind, primary) in [("redis", "node-a"), ("memcached", "r1")] {
        let mut controller = Controller::new(&["create main probe=auto", "change main import a=0-16383+r1"]);
        for run_id in ["first", "second"] {
            controller.run(&["health main r1 healthy", &format!("process main node-a {kind}={run_id}")]);
        }
        assert_eq!(controller.cluster().topology().shards[0].primary.id, id::<NodeId>(primary));
    }
}

#[test]
fn restore_renews_the_numbers_of_a_young_cache_unless_it_keeps_the_values() {
    let mut controller = begin_two_moves("memcached");
    let (backup, saved) = (controller.state.clone(), controller.cluster().topology());
    let at = Instant(controller.seconds * 1000);
    controller.restore(&backup, at, true);
    assert_eq!((controller.cluster().topology().keys, controller.overlaps().len()), (saved.keys, 2));

    // Twenty numbers are lost before each restore, and both restores use the same backup.
    let mut highest = controller.number();
    for seconds in [0, 30] {
        controller.restore(&backup, Instant(at.0 + seconds * 1000), false);
        assert_eq!(controller.overlaps(), [""; 0]);
        assert!(controller.cluster().topology().keys.numbers.runs().all(|(_, number)| number > highest + 20));
        highest = controller.number();
    }
    controller.run(&["abort main p-1", "finish main p-1 1,2", "create other"]);
    assert!(controller.state.clusters[&id::<ClusterName>("other")].ownership.latest > highest);
}

#[test]
fn moves_of_one_rollout_share_a_number_and_an_overlap() {
    let mut controller = Controller::new(&["create main approvals=0 overlap=9000", "change main import a=0-16383 b="]);
    let before = controller.cluster().topology();
    controller.run(&["plan main p-1 a>b:0-9 a>b:10-19 a>b:20-29", "start main p-1"]);
    controller.run(&["begin main p-1 1", "begin main p-1 2", "begin main p-1 3"]);
    let after = controller.cluster().topology();
    let body = TopologyBody::from(&after);
    let old = before.keys.numbers.get(Slot::FIRST);
    assert_eq!(body.ownership, [[0, 29, old + 1], [30, 16383, old]]);
    assert_eq!(body.moving.iter().map(|m| (m.range, m.ownership)).collect::<Vec<_>>(), [([0, 29], Some(old))]);

    assert_eq!(Topology::try_from(body).unwrap(), after);
    let slots = SlotSet::from_ranges([id("0-29")]).unwrap();
    let delta = TopologyDelta::new(before.version.epoch, &after, &slots, &BTreeSet::new());
    assert_eq!(delta.apply(&before).unwrap(), after);
}

#[test]
fn failover_ends_only_the_overlaps_of_the_lost_node() {
    let mut controller = Controller::new(&[
        "create main approvals=0 overlap=60000 probe=tcp healing=automatic",
        "change main import a=0-15 b=16-31 c=32-16383 d=",
        "plan main p-1 a>d:0-7 b>d:16-23 c>a:32-39",
        "start main p-1",
        "begin main p-1 1,2,3",
    ]);
    assert_eq!(controller.overlaps(), ["0-7 a>d", "16-23 b>d", "32-39 c>a"]);
    controller.run(&["health main node-a unhealthy", "eject main node-a => p-2 a>b:8-15,32-39", "expire"]);
    assert_eq!(controller.overlaps(), ["16-23 b>d"]);
    controller.seconds += 60;
    controller.run(&["expire"]);
    assert_eq!(controller.overlaps(), [""; 0]);
}

#[test]
fn overlap_outlasts_failed_probes_and_does_not_resume_once_it_has_ended() {
    let mut controller = Controller::new(&[
        "create main approvals=0 overlap=60000 probe=tcp",
        "change main import a=0-15 b=16-16383 c=",
        "plan main p-1 a>c:0-7 b>c:16-23",
        "start main p-1",
        "begin main p-1 1,2",
        "health main node-a unhealthy",
    ]);
    assert_eq!(controller.overlaps(), ["0-7 a>c", "16-23 b>c"]);
    controller.run(&["end-overlaps main a"]);
    assert_eq!(controller.overlaps(), ["16-23 b>c"]);
    controller.run(&["health main node-a healthy"]);
    assert_eq!(controller.overlaps(), ["16-23 b>c"]);
}

#[test]
fn promotion_keeps_the_values_of_a_current_replica() {
    for (probe, keeps_former_primary) in [("memcached", true), ("redis", false), ("off", false)] {
        let create = format!("create main approvals=0 probe={probe}");
        let mut controller = Controller::new(&[&create, "change main import a=0-16383+r1"]);
        let number = controller.number();
        controller.run(&["plan main p-1 promote:a:node-a:r1", "start main p-1", "begin main p-1 1"]);
        assert_eq!(controller.number(), number, "{probe}");
        controller.run(&["rollback main p-1", "begin main p-1 1"]);
        assert_eq!(controller.number() == number, keeps_former_primary, "{probe}");
    }
}

#[test]
fn numbers_are_not_reused_after_a_change_of_settings_or_a_new_cluster() {
    let import = "change main import a=0-16383";
    let mut controller = Controller::new(&["create main", import]);
    for lines in [
        ["configure main plain_keys=true", "configure main plain_keys=false"].as_slice(),
        &["configure main driver=manual", "delete main", "create main", import],
        &["configure main hash_tags=false"],
        &["delete main", "create main", import],
    ] {
        let number = controller.number();
        controller.run(lines);
        assert!(controller.number() > number, "{lines:?}");
    }
}

#[test]
fn rollback_during_the_overlap_keeps_the_values_that_have_not_moved() {
    for (shard, keeps_values) in [("a=0-16383", true), ("a=0-16383+r1", false)] {
        let import = format!("change main import {shard} b=");
        let mut controller = Controller::new(&["create main approvals=0 overlap=60000", &import]);
        let original = controller.number();
        controller.run(&["plan main p-1 a>b:0-9", "start main p-1", "begin main p-1 1"]);
        let moved = controller.number();
        controller.run(&["rollback main p-1", "finish main p-1 1", "begin main p-1 1"]);
        assert_eq!(controller.overlaps(), ["0-9 b>a"]);
        assert_eq!(controller.number() == original, keeps_values, "{shard}");

        controller.run(&["finish main p-1 1", "plan main p-2 a>b:0-9", "start main p-2", "begin main p-2 1"]);
        assert!(controller.number() > moved, "shard b still has values from the first move");
    }
}

#[test]
fn workers_number_rises_with_each_owner_also_across_restores() {
    let observe = |controller: &Controller| {
        let routes = Routes::new(controller.cluster().topology());
        (routes.node(Slot::FIRST).map(|node| node.client_address()), controller.number())
    };
    let mut new_owners = 0;
    for seed in 0..slotkeeper_test_support::cases(20).into() {
        let create = "create main driver=none approvals=0 probe=memcached";
        let mut controller = Controller::new(&[create, "change main import a=0-99+r1 b=100-199+r2 c=200-16383"]);
        let backup = controller.state.clone();
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..300 {
            let (owner, number) = observe(&controller);
            let line = controller.choose_command(&mut rng);
            _ = controller.try_run(&line);
            let (new_owner, new_number) = observe(&controller);
            new_owners += u32::from(new_owner != owner);
            assert!(new_number > number || new_number == number && new_owner == owner, "seed {seed}: {line}");
        }

        // With a clock that has not advanced, the restore raises the generation only by one.
        let number = controller.number();
        controller.restore(&backup, Instant(0), false);
        let restored = controller.number();
        assert!(restored > number, "seed {seed}");
        controller.run(&["delete main", create]);
        assert!(controller.number() > restored, "seed {seed}");
    }
    assert!(new_owners > 0);
}

#[test]
fn driver_none_is_chosen_before_the_first_node() {
    for (first, second) in [("manual", "none"), ("none", "cache")] {
        let change = format!("configure main driver={second}");
        let create = format!("create main driver={first}");
        assert!(Controller::new(&[&create]).try_run(&change).is_ok());
        assert!(Controller::new(&[&create, "change main import a=0-16383"]).try_run(&change).is_err());
    }
}

#[test]
fn cluster_with_slots_keeps_a_driver_that_moves_data() {
    for (driver, other) in [("manual", "redis"), ("redis", "manual")] {
        let create = format!("create main driver={driver}");
        let to_cache = "configure main driver=cache";
        Controller::new(&[&create]).run(&[to_cache]);

        let mut controller = Controller::new(&[&create, "change main import a=0-16383"]);
        assert!(controller.try_run(to_cache).is_err(), "{driver}");
        assert_eq!(controller.cluster().driver.as_str(), driver);
        controller.run(&[&format!("configure main driver={other}")]);
    }
}
