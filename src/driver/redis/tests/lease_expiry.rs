//! A leader whose lease ends in the middle of an action, and who has not heard yet that another one leads: from then on it has no server
//! change anything.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::cmd;
use tokio::time::sleep;

use super::fixture::{Cluster, driver, key_in};
use crate::domain::{ActionKind, Slot, SlotRange};
use crate::driver::redis::{Failpoints, Settings};
use crate::driver::{Driver as _, Job, Lease};

/// How long it is watched. What must not be sent would be sent at once.
const WATCHED: Duration = Duration::from_millis(300);

/// What servers are told to change something, by the names under which they count it; also what a script tells them.
const CHANGES: [&str; 7] =
    ["cluster|addslots", "cluster|bumpepoch", "cluster|setslot", "eval", "migrate", "restore-asking", "unlink"];

/// How often each server was told so by now.
fn told(cluster: &Cluster) -> Vec<String> {
    let mut told = Vec::new();
    for server in &cluster.servers {
        let stats = server.text(&["INFO", "commandstats"]);
        let counts = stats.lines().filter_map(|line| line.strip_prefix("cmdstat_")?.split_once(",usec="));
        let counts = counts.map(|(count, _)| count).filter(|count| CHANGES.iter().any(|name| count.starts_with(name)));
        told.extend(counts.map(|count| format!("{} {count}", server.port)));
    }
    told.sort();
    told
}

/// Carries a job out until `before` is known: what the servers had been told by then. They are told nothing more.
async fn watch(cluster: &Cluster, settings: Settings, job: &Job, before: &OnceLock<Vec<String>>) {
    let (driver, watched) = (driver(settings), async {
        while before.get().is_none() {
            sleep(Duration::from_millis(10)).await;
        }
        sleep(WATCHED).await;
    });
    tokio::select! {
        answer = driver.execute(job) => panic!("{answer:?}"),
        () = watched => {}
    }
    assert_eq!(before.get(), Some(&told(cluster)), "{:?}", job.action.kind);
}

/// Each of its places has a slot of its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_lease_is_over_changes_nothing_more() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let [source, target] = [0, 1].map(|at: usize| &cluster.servers[at]);
    let places = ["before-import", "before-migrate", "before-drain", "after-compare", "before-own", "before-release"];
    for (slot, place) in (700_u16..).zip(places) {
        let mut connection = source.connect().unwrap();
        for number in 0..20 {
            cmd("SET").arg(key_in(slot, number)).arg(number).exec(&mut connection).unwrap();
        }
        if place == "after-compare" {
            // As a portion leaves it that was cut off: a key is at both ends.
            target.ask(&["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", source.id().as_str()]);
            let mut connection = target.connect().unwrap();
            cmd("ASKING").exec(&mut connection).unwrap();
            cmd("SET").arg(key_in(slot, 3)).arg(3).exec(&mut connection).unwrap();
        }
        let before = Arc::new(OnceLock::new());
        let (there, reached, held) = (Arc::clone(&cluster), Arc::clone(&before), Arc::clone(&before));
        let failpoints = Failpoints::new(move |at| {
            if at == place {
                reached.get_or_init(|| told(&there));
            }
            Box::pin(std::future::ready(()))
        });
        let lease = Lease::new(4, move || held.get().is_none());
        let job = Job { lease, ..cluster.job(&topology, 0, 1, &[(slot, slot)]) };
        watch(&cluster, Settings { failpoints, ..Settings::default() }, &job, &before).await;
    }
    // The next leader goes on from wherever each of them was.
    cluster.execute(&cluster.job(&topology, 0, 1, &[(700, 705)])).await.unwrap();
    for slot in 700..=705 {
        cluster.assert_owned(slot, 1);
        assert_eq!((source.keys_in(slot), target.keys_in(slot)), (0, 20), "{slot}");
    }
}

/// It has looked at the servers, and its lease ends before it acts on that.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_lease_is_over_gives_no_slots_out() {
    let cluster = Arc::new(Cluster::start(2, 0, 0, &["--cluster-require-full-coverage", "no"]));
    let topology = Arc::new(cluster.topology());
    for server in &cluster.servers {
        server.ask(&["CLUSTER", "DELSLOTS", "5"]);
    }
    let ranges = vec![SlotRange::new(Slot::new(5).unwrap(), Slot::new(5).unwrap()).unwrap()];
    let job = cluster.job_of(&topology, ActionKind::AssignSlots { from: None, to: cluster.shard(1), ranges });
    let before = Arc::new(OnceLock::new());
    let (there, asked) = (Arc::clone(&cluster), Arc::clone(&before));
    // Held when it is asked for the first time.
    let lease = Lease::new(4, move || asked.get().is_none() && asked.set(told(&there)).is_ok());
    let left = Job { lease, ..job.clone() };
    watch(&cluster, Settings::default(), &left, &before).await;
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(5, 1);
}
