//! Version ordering, wakeups and deltas.

use std::io::Read as _;
use std::time::Duration;

use slotkeeper_core::domain::{
    ClusterId, Epoch, Generation, Host, KeyLayout, Moving, Node, NodeId, NodeState, Serving, ShardId, ShardState, Slot,
    SlotRange, SlotTable, TopologyShard, Weight,
};
use slotkeeper_core::wire;

use super::*;

fn name() -> ClusterName {
    ClusterName::new("c").unwrap()
}

fn version(generation: u64, epoch: u64) -> Version {
    Version { generation: Generation(generation), epoch: Epoch(epoch) }
}

fn topology(generation: u64, epoch: u64) -> Topology {
    Topology {
        cluster_id: ClusterId::new("id").unwrap(),
        version: version(generation, epoch),
        shards: Vec::new(),
        table: SlotTable::new(),
        moving: Vec::new(),
        releasing: Vec::new(),
        keys: KeyLayout::default(),
    }
}

fn newest(publisher: &Publisher) -> Version {
    publisher.newest(&name()).unwrap().topology.version
}

const LONG: Duration = Duration::from_secs(3600);

#[test]
fn published_version_never_decreases() {
    let publisher = Publisher::default();
    assert!(publisher.newest(&name()).is_none());
    publisher.publish(&name(), topology(7, 5));
    publisher.publish(&name(), topology(7, 4));
    assert_eq!(newest(&publisher), version(7, 5));
    publisher.publish(&name(), topology(6, 900));
    assert_eq!(newest(&publisher), version(7, 5));
    publisher.publish(&name(), topology(8, 0));
    assert_eq!(newest(&publisher), version(8, 0), "a new generation replaces everything");
}

#[test]
fn etags_are_strong_and_differ_by_encoding() {
    let (one, again, other) =
        (Snapshot::render(topology(1, 1)), Snapshot::render(topology(1, 1)), Snapshot::render(topology(1, 2)));
    let (one, again, other) = (one.full, again.full, other.full);
    assert_eq!((&one.etag, &one.etag_gzip), (&again.etag, &again.etag_gzip));
    assert_ne!(one.etag, one.etag_gzip);
    assert_ne!(one.etag, other.etag);
    assert!(one.etag.starts_with('"') && one.etag.ends_with('"') && one.etag.len() == 34, "{}", one.etag);
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(&one.json_gzip[..]).read_to_end(&mut plain).unwrap();
    assert_eq!(plain, one.json);
    let body: serde_json::Value = serde_json::from_slice(&one.json).unwrap();
    assert_eq!((body["generation"].as_u64(), body["epoch"].as_u64()), (Some(1), Some(1)));
}

#[tokio::test]
async fn waiter_wakes_only_for_a_newer_version() {
    let publisher = Publisher::default();
    publisher.publish(&name(), topology(1, 1));
    let snapshot = publisher.wait_newer(&name(), version(1, 0), LONG).await.unwrap();
    assert_eq!(snapshot.topology.version, version(1, 1), "a newer version is returned immediately");

    let waiter = tokio::spawn({
        let publisher = publisher.clone();
        async move { publisher.wait_newer(&name(), version(1, 2), LONG).await }
    });
    tokio::task::yield_now().await;
    assert_eq!(publisher.waiting(), 1);
    publisher.publish(&name(), topology(1, 2));
    tokio::task::yield_now().await;
    assert!(!waiter.is_finished(), "an equal version is not newer");
    publisher.publish(&name(), topology(1, 3));
    assert_eq!(waiter.await.unwrap().unwrap().topology.version, version(1, 3));
    assert_eq!(publisher.waiting(), 0);
}

#[tokio::test]
async fn wait_times_out_without_a_newer_version() {
    let publisher = Publisher::default();
    publisher.publish(&name(), topology(1, 1));
    let before = tokio::time::Instant::now();
    assert!(publisher.wait_newer(&name(), version(1, 1), Duration::from_millis(30)).await.is_none());
    assert!(before.elapsed() >= Duration::from_millis(30));
}

#[tokio::test]
async fn deleting_a_cluster_wakes_its_waiters() {
    let publisher = Publisher::default();
    publisher.publish(&name(), topology(1, 1));
    let waiter = tokio::spawn({
        let publisher = publisher.clone();
        async move { publisher.wait_newer(&name(), version(1, 1), LONG).await }
    });
    tokio::task::yield_now().await;
    publisher.forget(&name());
    assert!(waiter.await.unwrap().is_none());
    assert!(publisher.newest(&name()).is_none());
}

#[tokio::test]
async fn waiter_wakes_on_the_first_publication() {
    let publisher = Publisher::default();
    let waiter = tokio::spawn({
        let publisher = publisher.clone();
        async move { publisher.wait_newer(&name(), Version::default(), LONG).await }
    });
    tokio::task::yield_now().await;
    publisher.publish(&ClusterName::new("other").unwrap(), topology(1, 9));
    tokio::task::yield_now().await;
    assert!(!waiter.is_finished());
    publisher.publish(&name(), topology(1, 1));
    assert_eq!(waiter.await.unwrap().unwrap().topology.version, version(1, 1));
}

/// Sixteen waiters repeatedly request the next version while another thread publishes.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_waiters_miss_no_wakeup() {
    const LAST: u64 = 400;
    let publisher = Publisher::default();
    let waiters: Vec<_> = (0..16)
        .map(|_| {
            let publisher = publisher.clone();
            tokio::spawn(async move {
                let mut current = Version::default();
                while current < version(1, LAST) {
                    let next = publisher.wait_newer(&name(), current, Duration::from_secs(20)).await;
                    let next = next.expect("lost wakeup").topology.version;
                    assert!(next > current);
                    current = next;
                }
            })
        })
        .collect();
    for epoch in 1..=LAST {
        publisher.publish(&name(), topology(1, epoch));
        tokio::task::yield_now().await;
    }
    for waiter in waiters {
        waiter.await.unwrap();
    }
}

/// A linear congruential random number generator with Knuth's MMIX constants.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % bound
    }
}

/// Returns the next topology after a random change to shards, nodes or slots.
fn mutate(before: &Topology, rng: &mut Rng) -> Topology {
    let mut next = before.clone();
    next.version.epoch.0 += 1 + rng.below(3) as u64;
    next.moving.clear();
    let id = ShardId::new(&format!("s{}", rng.below(6))).unwrap();
    let index = next.shards.binary_search_by(|shard| shard.id.cmp(&id));
    match (index, rng.below(4)) {
        (Err(index), _) => {
            let node = Node {
                id: NodeId::new(&format!("n-{id}")).unwrap(),
                host: Host::new("10.0.0.1").unwrap(),
                port: 7000,
                zone: None,
                state: NodeState::Active,
                announced: None,
            };
            let shard = TopologyShard {
                id: id.clone(),
                weight: Weight::ONE,
                state: ShardState::Active,
                primary: node,
                replicas: Vec::new(),
            };
            next.table.insert_shard(id.clone());
            next.shards.insert(index, shard);
        }
        (Ok(index), 0) => {
            for range in next.table.ranges_of(&id) {
                next.table.assign(range, None).unwrap();
            }
            next.table.remove_shard(&id).unwrap();
            next.shards.remove(index);
            return next;
        }
        (Ok(index), 1) => next.shards[index].primary.port += 1,
        (Ok(_), _) => {}
    }
    let (first, more) = (rng.below(16_000), rng.below(300));
    let range = SlotRange::new(Slot::at(first), Slot::at(first + more)).unwrap();
    next.table.assign(range, Some(&id)).unwrap();
    if let Some(from) = next.shards.iter().find(|shard| shard.id != id) {
        next.moving = vec![Moving { range, from: from.id.clone(), to: id, serving: Serving::To }];
    }
    next
}

/// A client whose version this member never published must get no delta. That version may contain changes that were
/// later reverted, which this member's history does not record.
#[test]
fn deltas_from_published_versions_yield_the_newest() {
    let mut rng = Rng(7);
    let publisher = Publisher::default();
    let mut all = vec![(topology(3, 1), true)];
    publisher.publish(&name(), all[0].0.clone());
    let mut deltas = 0;
    for step in 0..300 {
        let next = mutate(&all.last().unwrap().0, &mut rng);
        // Skip every third version, as if only other members had published it.
        let is_published = step % 3 > 0;
        if is_published {
            publisher.publish(&name(), next.clone());
        }
        all.push((next, is_published));
        let snapshot = publisher.newest(&name()).unwrap();
        let older = all.iter().filter(|(base, _)| base.version < snapshot.topology.version);
        for (base, was_published) in older.rev().take(20) {
            let Some(rendered) = snapshot.since(base.version) else { continue };
            assert!(was_published, "{}", base.version);
            assert!(rendered.json.len() < snapshot.full.json.len());
            let delta: wire::TopologyDelta = serde_json::from_slice(&rendered.json).unwrap();
            assert_eq!(delta.apply(base).unwrap(), snapshot.topology, "from {}", base.version);
            deltas += 1;
        }
    }
    assert!(deltas > 1000, "{deltas}");
}

#[test]
fn unknown_base_versions_get_no_delta() {
    let mut rng = Rng(1);
    let publisher = Publisher::default();
    let mut newest = topology(3, 5);
    let mut epoch = 0;
    for _ in 0..40 {
        epoch = publisher.version(&name()).map_or(0, |version| version.epoch.0);
        publisher.publish(&name(), newest.clone());
        newest = mutate(&newest, &mut rng);
    }
    let since = |generation, epoch| publisher.newest(&name()).unwrap().since(version(generation, epoch)).is_some();
    assert!(since(3, epoch), "a published version has a delta");
    assert_eq!([since(3, 4), since(2, 900), since(4, 5)], [false; 3]);
    // A new generation resets the change history.
    newest.version = version(4, 0);
    publisher.publish(&name(), newest.clone());
    assert_eq!([since(3, epoch), since(4, 0)], [false; 2]);
}

#[test]
fn delta_from_the_previous_version_is_prerendered() {
    let (publisher, mut rng) = (Publisher::default(), Rng(2));
    let mut next = topology(3, 1);
    for _ in 0..20 {
        publisher.publish(&name(), next.clone());
        next = mutate(&next, &mut rng);
    }
    let before = publisher.version(&name()).unwrap();
    publisher.publish(&name(), next);
    let snapshot = publisher.newest(&name()).unwrap();
    let cached = snapshot.deltas.lock().get(&before.epoch).cloned();
    assert!(cached.flatten().is_some(), "the delta should already be cached");
}
