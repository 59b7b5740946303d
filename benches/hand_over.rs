//! Measures how long a slot is not served while it changes its worker, and how long a worker takes to stop.
//!
//! `cargo bench --bench hand_over`. Three members run with their default settings. The workers have idle callbacks, and
//! share this process. The peer is the same fleet without a hand-over, in which the new owner starts at once.

#[path = "recovery/group.rs"]
#[expect(dead_code, reason = "only the benchmark of recovery has faults")]
mod group;
#[path = "recovery/process.rs"]
#[expect(dead_code, reason = "only the benchmark of recovery has faults")]
mod process;
#[path = "../tests/it/support/worker.rs"]
#[expect(dead_code, reason = "the tests use the rest")]
mod worker;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use slotkeeper_client::{ApiRequest, Client};
use tokio::time::sleep;

use self::group::Group;
use self::process::{eventually, free_port};
use self::worker::{Ledger, Style, TestWorker};

const CHANGES: usize = 20;
/// Not a multiple of the probe interval, so that the changes meet the rounds of probes at every stage.
const REST: Duration = Duration::from_millis(330);

#[derive(Default)]
struct Figures {
    /// For each moved slot, from the end of its release to its acquisition.
    pauses: Vec<Duration>,
    /// For each added worker, from the request until it has all its slots.
    additions: Vec<Duration>,
    stops: Vec<Duration>,
    epochs_max: u64,
}

#[tokio::main]
async fn main() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path()).await;
    println!(
        "| Workers | Pause, p50 | Pause, p99 | Epochs | Stop, p50 | Stop, longest | Add | Add, peer | Stop, peer |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    for count in [20, 200] {
        let mut own = measure(&group, count, Style::HandsOver(Duration::ZERO), CHANGES).await;
        let mut peer = measure(&group, count, Style::OnlyChecksHealth, CHANGES / 4).await;
        let [add, peer_add] = [&mut own.additions, &mut peer.additions].map(|times| percentile_ms(times, 50));
        let [stop, peer_stop] = [&mut own.stops, &mut peer.stops].map(|times| percentile_ms(times, 50));
        println!(
            "| {count} | {:.1} ms | {:.1} ms | {} | {stop:.0} ms | {:.0} ms | {add:.0} ms | {peer_add:.0} ms ({:.2}) | \
             {peer_stop:.0} ms ({:.2}) |",
            percentile_ms(&mut own.pauses, 50),
            percentile_ms(&mut own.pauses, 99),
            own.epochs_max,
            percentile_ms(&mut own.stops, 100),
            add / peer_add,
            stop / peer_stop,
        );
    }
}

/// Adds a worker to `count` others and stops it again, `changes` times.
async fn measure(group: &Group, count: usize, style: Style, changes: usize) -> Figures {
    let name = format!("workers-{count}-{changes}");
    let client = group.sdk(group.leader().await);
    let policy = json!({"approvals": 0, "healing": "automatic", "health": {"probe": "http"}});
    post(&client, "/v1/clusters", json!({"name": name, "driver": "none", "policy": policy})).await;
    let ledger = Ledger::new();
    let start = async || {
        let started = TestWorker::start(&group.sdk(0), &name, free_port(), &ledger, style).await;
        eventually("a healthy worker", async || started.worker.check_health(None).ok()).await;
        started
    };
    let list = async |workers: &[TestWorker]| {
        let nodes: Vec<_> = workers.iter().map(|worker| &worker.address).collect();
        let body = json!({"desired": {"nodes": nodes, "prune": true}, "rebalance": {"by": "slots"}, "start": true});
        post(&client, &format!("/v1/clusters/{name}/plans"), body).await;
    };
    let cluster = client.cluster(&name.parse().unwrap());
    let rest = async || {
        sleep(REST).await;
        let is_released = async || cluster.topology_linearizable().await.ok().filter(|now| now.releasing.is_empty());
        eventually("all releases", is_released).await.version.epoch.0
    };
    let mut workers = Vec::new();
    for _ in 0..count {
        workers.push(start().await);
    }
    list(&workers).await;

    let mut figures = Figures::default();
    for _ in 0..changes {
        workers.push(start().await);
        let mut watch = workers[count].worker.watch();
        let before = rest().await;
        let requested = Instant::now();
        let ((), routed) = tokio::join!(list(&workers), async { (watch.next().await, Instant::now()).1 });
        let after_addition = rest().await;
        let acquired = ledger.0.lock().iter().filter_map(|tenures| Some(tenures.last()?.acquired)).max();
        figures.additions.push(acquired.unwrap_or(routed) - requested);

        let leaving = workers.pop().unwrap();
        let stopped = Instant::now();
        assert!(leaving.worker.stop(Duration::from_secs(25)).await.unwrap(), "the worker has found no successor");
        figures.stops.push(stopped.elapsed());
        list(&workers).await;
        figures.epochs_max = figures.epochs_max.max(after_addition - before).max(rest().await - after_addition);
    }
    assert_eq!(ledger.list_shared(), [0; 0], "slots have had two workers");
    for pair in ledger.0.lock().iter().flat_map(|tenures| tenures.windows(2)) {
        figures.pauses.extend(pair[0].released.map(|released| pair[1].acquired - released));
    }
    // Its probes would take time from the next fleet.
    let off = json!({"policy": {"health": {"probe": "off"}}});
    client.send(ApiRequest::patch_unconditional(format!("/v1/clusters/{name}"), &off)).await.unwrap();
    figures
}

async fn post(client: &Client, path: &str, body: Value) {
    client.send(ApiRequest::post(path, &body)).await.unwrap();
}

fn percentile_ms(times: &mut [Duration], percent: usize) -> f64 {
    times.sort();
    times[(times.len() - 1) * percent / 100].as_secs_f64() * 1000.0
}
