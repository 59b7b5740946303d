//! A leader whose lease expires during an action sends no more mutating commands, even before it learns of a successor.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::cmd;
use slotkeeper_core::domain::{ActionKind, Slot, SlotRange};
use tokio::time::sleep;

use super::fixture::{Cluster, driver, key_in};
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, Job, Lease};

/// How long to watch for commands after expiry. A faulty driver would send them immediately.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// The commands that change a server, as named in `INFO commandstats`. Those statistics include commands run by
/// scripts.
const MUTATING_COMMANDS: [&str; 7] =
    ["cluster|addslots", "cluster|bumpepoch", "cluster|setslot", "eval", "migrate", "restore-asking", "unlink"];

/// Returns the call count of each mutating command on each server.
fn mutation_counts(cluster: &Cluster) -> Vec<String> {
    let mut all_counts = Vec::new();
    for server in &cluster.servers {
        let stats = server.text(&["INFO", "commandstats"]);
        let counts = stats.lines().filter_map(|line| line.strip_prefix("cmdstat_")?.split_once(",usec="));
        let counts =
            counts.map(|(count, _)| count).filter(|count| MUTATING_COMMANDS.iter().any(|name| count.starts_with(name)));
        all_counts.extend(counts.map(|count| format!("{} {count}", server.port)));
    }
    all_counts.sort();
    all_counts
}

/// Runs the job and asserts that it sends no mutating command after its lease expires. At the moment of expiry, the
/// caller must store the result of `mutation_counts` in `before`.
async fn assert_no_mutations(cluster: &Cluster, settings: RedisSettings, job: &Job, before: &OnceLock<Vec<String>>) {
    let (driver, quiet_period) = (driver(settings), async {
        while before.get().is_none() {
            sleep(Duration::from_millis(10)).await;
        }
        sleep(QUIET_PERIOD).await;
    });
    tokio::select! {
        result = driver.execute(job) => panic!("{result:?}"),
        () = quiet_period => {}
    }
    assert_eq!(before.get(), Some(&mutation_counts(cluster)), "{:?}", job.action.kind);
}

/// Lets the lease expire at one failpoint after another, migrating a different slot each time.
#[tokio::test(flavor = "multi_thread")]
async fn expired_lease_stops_migration_at_every_step() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let [source, target] = [0, 1].map(|index: usize| &cluster.servers[index]);
    let names = ["before-import", "before-migrate", "before-drain", "after-compare", "before-own", "before-release"];
    for (slot, failpoint) in (700_u16..).zip(names) {
        let mut connection = source.connect().unwrap();
        for number in 0..20 {
            cmd("SET").arg(key_in(slot, number)).arg(number).exec(&mut connection).unwrap();
        }
        if failpoint == "after-compare" {
            // Simulate an interrupted batch, which leaves a key on both nodes.
            target.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", source.id().as_str()]);
            let mut connection = target.connect().unwrap();
            cmd("ASKING").exec(&mut connection).unwrap();
            cmd("SET").arg(key_in(slot, 3)).arg(3).exec(&mut connection).unwrap();
        }
        let before = Arc::new(OnceLock::new());
        let (shared, reached, expired) = (Arc::clone(&cluster), Arc::clone(&before), Arc::clone(&before));
        let failpoints = Failpoints::new(move |name| {
            if name == failpoint {
                reached.get_or_init(|| mutation_counts(&shared));
            }
            Box::pin(std::future::ready(()))
        });
        let lease = Lease::new(4, move || expired.get().is_none());
        let job = Job { lease, ..cluster.job(&topology, 0, 1, &[(slot, slot)]) };
        assert_no_mutations(&cluster, RedisSettings { failpoints, ..RedisSettings::default() }, &job, &before).await;
    }
    // The next leader completes every slot.
    cluster.execute(&cluster.job(&topology, 0, 1, &[(700, 705)])).await.unwrap();
    for slot in 700..=705 {
        cluster.assert_owned(slot, 1);
        assert_eq!((source.keys_in(slot), target.keys_in(slot)), (0, 20), "{slot}");
    }
}

/// The lease expires between probing the nodes and assigning the slot.
#[tokio::test(flavor = "multi_thread")]
async fn expired_lease_prevents_slot_assignment() {
    let cluster = Arc::new(Cluster::start(2, 0, 0, &["--cluster-require-full-coverage", "no"]));
    let topology = Arc::new(cluster.topology());
    for server in &cluster.servers {
        server.call(&["CLUSTER", "DELSLOTS", "5"]);
    }
    let ranges = vec![SlotRange::new(Slot::new(5).unwrap(), Slot::new(5).unwrap()).unwrap()];
    let job = cluster.job_for(&topology, ActionKind::AssignSlots { from: None, to: cluster.shard(1), ranges });
    let before = Arc::new(OnceLock::new());
    let (shared, baseline) = (Arc::clone(&cluster), Arc::clone(&before));
    // Only the first lease check succeeds.
    let lease = Lease::new(4, move || baseline.get().is_none() && baseline.set(mutation_counts(&shared)).is_ok());
    let expiring_job = Job { lease, ..job.clone() };
    assert_no_mutations(&cluster, RedisSettings::default(), &expiring_job, &before).await;
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(5, 1);
}
