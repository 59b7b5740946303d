//! Times the route of a key among 100 nodes, against the consistent-hashing crates of crates.io.
//!
//! Run `make bench-routing`.
//!
//! The contenders take turns, and the fastest round of each counts, so that other load on the machine matters less.

use std::error::Error;
use std::hint::black_box;
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use maglev::{ConsistentHasher as _, Maglev};
use pingora_ketama::{Bucket, Continuum};
use serde_json::json;
use slotkeeper_client::domain::{SLOT_COUNT, Topology};
use slotkeeper_client::wire::TopologyBody;
use slotkeeper_client::{CacheOptions, Client, TopologyCache, write_topology_file};

const NODES: usize = 100;
const KEYS: u64 = 20_000;
const ROUNDS: usize = 50;
/// As in ketama. With fewer points per node, a ring is faster but uneven.
const RING_POINTS: usize = 160;

/// A name, and a function that routes all keys and returns the nanoseconds per key.
type Contender<'a, 'k> = (&'static str, Box<dyn Fn(&'k [String]) -> f64 + 'a>);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let build_keys = |workload| (0..KEYS).map(|number| build_key(workload, number)).collect::<Vec<_>>();
    let workloads = ["short", "uuid", "long"].map(|workload| (workload, build_keys(workload)));
    let nodes: Vec<SocketAddr> = (1..=NODES).map(|n| format!("10.0.0.{n}:9000").parse()).collect::<Result<_, _>>()?;
    let cache = load_cache(&nodes).await?;
    let routes = cache.routes().ok_or("the cache has no topology")?;
    let anchor: anchorhash::AnchorHash<&str, _, _> =
        anchorhash::Builder::default().with_resources(nodes.clone()).build(NODES.try_into()?);
    let mut ring = hashring::HashRing::new();
    ring.batch_add(nodes.iter().flat_map(|node| (0..RING_POINTS).map(|point| (*node, point))).collect());
    let (jump, node_count) = (jumphash::JumpHasher::new_with_keys(1, 2), NODES.try_into()?);
    let maglev = Maglev::new(nodes.clone());
    let ketama = Continuum::new(&nodes.iter().map(|node| Bucket::new(*node, 1)).collect::<Vec<_>>());

    let own = [
        contender("Routes::route", |key| routes.route(key.as_bytes()).map(|node| node.port)),
        contender("TopologyCache::route", |key| cache.route(key.as_bytes()).map(|node| node.port)),
    ];
    let peers = [
        contender("anchorhash", |key| anchor.get_resource(key).map(SocketAddr::port)),
        contender("hashring", |key| ring.get(&key).map(|(node, _)| node.port())),
        contender("jumphash", |key| nodes.get(jump.slot(&key, node_count) as usize).map(SocketAddr::port)),
        contender("maglev", |key| maglev.get(key).map(SocketAddr::port)),
        contender("pingora-ketama", |key| ketama.node(key.as_bytes()).map(|node| node.port())),
    ];
    let contenders: Vec<_> = own.iter().chain(&peers).collect();
    for (workload, keys) in &workloads {
        let mut fastest = vec![f64::INFINITY; contenders.len()];
        for _ in 0..ROUNDS {
            for (nanoseconds, (_, run)) in fastest.iter_mut().zip(&contenders) {
                *nanoseconds = run(keys).min(*nanoseconds);
            }
        }
        let best_peer = fastest[own.len()..].iter().copied().fold(f64::INFINITY, f64::min);
        println!("{workload} keys of {} bytes: ns per route, and speed relative to the best peer", keys[0].len());
        for (nanoseconds, (name, _)) in fastest.iter().zip(&contenders) {
            println!("  {name:22}{nanoseconds:8.1}{:7.2}", best_peer / nanoseconds);
        }
    }
    Ok(())
}

fn contender<'a, 'k>(name: &'static str, route: impl Fn(&'k str) -> Option<u16> + 'a) -> Contender<'a, 'k> {
    let run = move |keys: &'k [String]| {
        let started = Instant::now();
        for key in keys {
            black_box(route(black_box(key)).expect("every key has a node"));
        }
        started.elapsed().as_secs_f64() * 1e9 / keys.len() as f64
    };
    (name, Box::new(run))
}

fn build_key(workload: &str, number: u64) -> String {
    let hex = format!("{:032x}", u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
    match workload {
        "short" => format!("user:{number:05}"),
        "uuid" => [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"),
        _ => format!("https://example.org/assets/{hex}/{hex}?signature={}", hex.repeat(3)),
    }
}

/// Returns a cache that has started from a file, so that the benchmark times the call that an application makes.
async fn load_cache(nodes: &[SocketAddr]) -> Result<TopologyCache, Box<dyn Error>> {
    let shards = nodes.iter().enumerate().map(|(index, node)| {
        let primary = json!({"id": format!("node-{index}"), "host": node.ip(), "port": node.port()});
        let range = [index * SLOT_COUNT / NODES, (index + 1) * SLOT_COUNT / NODES - 1];
        json!({
            "id": format!("shard-{index}"), "weight": 1, "state": "active",
            "primary": primary, "replicas": [], "ranges": [range],
        })
    });
    let body: TopologyBody = serde_json::from_value(json!({
        "kind": "full", "cluster_id": "bench", "generation": 1, "epoch": 1,
        "slots": SLOT_COUNT, "key_hash": "crc16-xmodem", "hash_tag": "{}",
        "shards": shards.collect::<Vec<_>>(), "unassigned": [], "moving": [],
    }))?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("topology.json");
    write_topology_file(&file, &Topology::try_from(body)?)?;
    let silent_controller = TcpListener::bind("127.0.0.1:0")?;
    let client = Client::new([silent_controller.local_addr()?.to_string()])?;
    let options = CacheOptions { file: Some(file), ..CacheOptions::default() };
    let cache = TopologyCache::start(&client, &"default".parse()?, options);
    cache.ready(Duration::ZERO).await?;
    Ok(cache)
}
