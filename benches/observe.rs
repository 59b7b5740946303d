//! Measures the CPU cost of one drift check by the leader: parsing each node's `CLUSTER NODES` and
//! comparing it with the slot table. Sizes go up to 1000 nodes, the design limit of Redis Cluster.
//!
//! `cargo bench --bench observe`

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use slotkeeper_cluster_nodes::{adopt, view};
use slotkeeper_core::domain::{
    Address, ClusterId, KeyLayout, Node, NodeId, ShardState, Topology, TopologyShard, Version, Weight,
};
use slotkeeper_driver::drift::{ExpectedChanges, drift, failovers};
use slotkeeper_driver::nodes::{NodeSurvey, Survey};
use slotkeeper_driver::reading::Reading;

const ROUNDS: usize = 5;

/// Returns the `CLUSTER NODES` output of node `me` in a cluster with two nodes per shard.
fn text(shards: usize, me: usize) -> String {
    (0..2 * shards).fold(String::new(), |mut text, n| {
        let shard = n % shards;
        let mine = if n == me { "myself," } else { "" };
        write!(text, "{n:040x} 10.0.{}.{}:6379@16379 {mine}", n / 250, n % 250).unwrap();
        let (first, last) = (shard * 16384 / shards, (shard + 1) * 16384 / shards - 1);
        if n < shards {
            writeln!(text, "master - 0 1767225600000 {} connected {first}-{last}", shard + 1).unwrap();
        } else {
            writeln!(text, "slave {shard:040x} 0 1767225600000 {} connected", shard + 1).unwrap();
        }
        text
    })
}

fn topology(text: &str) -> Topology {
    let imported = adopt(text.as_bytes(), None).unwrap();
    let nodes: BTreeMap<NodeId, Node> = imported.nodes.into_iter().map(|node| (node.id.clone(), node)).collect();
    let shards = imported.shards.iter().map(|shard| TopologyShard {
        id: shard.id.clone(),
        weight: Weight::ONE,
        state: ShardState::Active,
        primary: nodes[&shard.primary].clone(),
        replicas: shard.replicas.iter().map(|node| nodes[node].clone()).collect(),
    });
    Topology {
        cluster_id: ClusterId::new("c").unwrap(),
        version: "7.41".parse::<Version>().unwrap(),
        shards: shards.collect(),
        table: imported.table,
        moving: Vec::new(),
        releasing: Vec::new(),
        keys: KeyLayout::default(),
    }
}

fn main() {
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    println!("| nodes | parsing | comparing |\n|---|---|---|");
    for shards in [3, 50, 150, 500] {
        let texts: Vec<String> = (0..2 * shards).map(|node| text(shards, node)).collect();
        let topology = topology(&texts[0]);
        let nodes: Vec<&Node> =
            topology.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas)).collect();
        let (mut parsing, mut comparing) = (Duration::MAX, Duration::MAX);
        for _ in 0..ROUNDS {
            let started = Instant::now();
            let views: Vec<_> = texts.iter().map(|text| view(text.as_bytes(), None).unwrap()).collect();
            parsing = parsing.min(started.elapsed());
            let reports = views.into_iter().map(|view| {
                let id = view.myself().unwrap().id.clone();
                let node = nodes.iter().find(|node| node.id == id).unwrap();
                let report = Ok(Reading::from(view));
                (id, NodeSurvey { address: Address::from(*node), report })
            });
            let survey = Survey { nodes: reports.collect() };
            let started = Instant::now();
            assert_eq!(drift(&topology, &survey, &ExpectedChanges::default()), []);
            assert_eq!(failovers(&topology, &survey, &ExpectedChanges::default()), []);
            comparing = comparing.min(started.elapsed());
        }
        println!(
            "| {} | {:.1} ms | {:.1} ms |",
            2 * shards,
            parsing.as_secs_f64() * 1e3,
            comparing.as_secs_f64() * 1e3
        );
    }
}
