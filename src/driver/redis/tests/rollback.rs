//! Moves that turn back, over several attempts and with ends that die meanwhile.

use std::sync::{Arc, Once};

use redis::{Cmd, FromRedisValue, Value, cmd};

use super::fixture::{Cluster, Server, driver, key_in};
use crate::cluster_nodes::Role;
use crate::domain::{ActionKind, Slot};
use crate::driver::redis::{Failpoints, Settings};
use crate::driver::{Driver as _, DriverError, Job};

const SLOT: u16 = 700;
const LOGS_FIRST: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

/// A command to a server that imports the slot.
fn asking<T: FromRedisValue>(server: &Server, command: &Cmd) -> T {
    let mut connection = server.connect().unwrap();
    cmd("ASKING").exec(&mut connection).unwrap();
    command.query(&mut connection).unwrap()
}

fn write(server: &Server, slot: u16, number: usize, value: &str) {
    let _: Value = asking(server, cmd("SET").arg(key_in(slot, number)).arg(value));
}

fn read(server: &Server, number: usize) -> Option<String> {
    asking(server, cmd("GET").arg(key_in(SLOT, number)))
}

fn delete(server: &Server, number: usize) {
    let _: Value = asking(server, cmd("DEL").arg(key_in(SLOT, number)));
}

fn import(source: &Server, target: &Server, slot: u16) {
    target.ask(&["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", source.id().as_str()]);
}

fn migrate(source: &Server, target: &Server, slot: u16) {
    source.ask(&["CLUSTER", "SETSLOT", &slot.to_string(), "MIGRATING", target.id().as_str()]);
}

fn has_two_values(ended: &Result<(), DriverError>) -> bool {
    matches!(ended, Err(DriverError::Incomplete(why)) if why.contains("different values"))
}

/// Moved there and back with each attempt, slots that have nothing to do with it would miss keys each time.
#[tokio::test(flavor = "multi_thread")]
async fn an_action_that_has_turned_back_is_not_begun_anew() {
    const OTHER: u16 = SLOT + 1;
    let cluster = Cluster::start(2, 1, 0, &[]);
    let [source, target] = [0, 1].map(|at: usize| &cluster.servers[at]);
    let job = Job { ending: true, ..cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, OTHER)]) };
    for slot in [SLOT, OTHER] {
        write(source, slot, 1, "here");
        import(source, target, slot);
        migrate(source, target, slot);
    }
    write(target, SLOT, 1, "there");
    let driver = driver(Settings::default());
    let ended = driver.execute(&job).await;
    assert!(has_two_values(&ended), "{ended:?}");
    cluster.assert_owned(OTHER, 0);
    // Who takes a slot claims it with a newer one.
    let epochs = || [source, target].map(|server| server.view().myself().unwrap().config_epoch);
    let before = epochs();
    let ended = driver.execute(&job).await;
    assert!(has_two_values(&ended), "{ended:?}");
    assert_eq!(epochs(), before, "the other slot has moved again");
    delete(target, 1);
    let ended = driver.execute(&job).await;
    assert!(matches!(&ended, Err(DriverError::Failed(why)) if why.contains("different values")), "{ended:?}");
    for slot in [SLOT, OTHER] {
        cluster.assert_owned(slot, 0);
        assert_eq!((source.keys_in(slot), target.keys_in(slot)), (1, 0), "{slot}");
    }
}

/// Both were acknowledged: the source's log tells nothing of what it was not asked for.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_clients_wrote_anew_while_its_slot_was_closed_is_a_persons_business() {
    for ending in [false, true] {
        let cluster = Cluster::start(2, 1, 0, &LOGS_FIRST);
        let [source, target] = [0, 1].map(|at: usize| &cluster.servers[at]);
        let job = Job { ending, ..cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]) };
        import(source, target, SLOT);
        write(target, SLOT, 1, "100");
        write(source, SLOT, 1, "1");
        let driver = driver(Settings::default());
        // At the second attempt the source has had the slot open since the first.
        for attempt in 0..2 {
            let ended = driver.execute(&job).await;
            assert!(has_two_values(&ended), "{attempt}: {ended:?}");
            assert_eq!([source, target].map(|server| read(server, 1)), ["1", "100"].map(|text| Some(text.to_owned())));
        }
        cluster.ends_damaged("a person has to say which value counts");
    }
}

/// A server that imports a slot takes no news of its owner: for the target that is the dead one, and the cluster is down.
#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_imports_from_a_dead_primary_serves_again_and_gives_the_keys_back() {
    let mut cluster = Cluster::start(3, 0, 1, &[]);
    let job = Job { ending: true, ..cluster.job(&Arc::new(cluster.topology()), 0, 2, &[(SLOT, SLOT)]) };
    let [source, target] = [0, 2].map(|at: usize| &cluster.servers[at]);
    // What keeps the slot from going on.
    write(source, SLOT, 1, &"x".repeat(200_000));
    import(source, target, SLOT);
    migrate(source, target, SLOT);
    write(target, SLOT, 2, "kept");
    cluster.settle_replicas(0);
    let now = cluster.fail_over(0);
    cluster.wait("the target takes the cluster for down", || {
        cluster.servers[2].text(&["CLUSTER", "INFO"]).contains("cluster_state:fail")
    });
    let ended = driver(Settings { big_key_bytes: 100_000, ..Settings::default() }).execute(&job).await;
    assert!(matches!(&ended, Err(DriverError::Failed(why)) if why.contains("big-key")), "{ended:?}");
    cluster.assert_owned(SLOT, now);
    assert_eq!([now, 2].map(|at| cluster.servers[at].keys_in(SLOT)), [2, 0]);
    cluster.settle();
}

/// The table would go on giving the slot to a server that has none of it.
#[tokio::test(flavor = "multi_thread")]
async fn an_action_whose_source_became_a_replica_on_the_way_home_is_done() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    // A source with one slot.
    cluster.execute(&cluster.job(&topology, 0, 2, &[(SLOT, SLOT)])).await.unwrap();
    cluster.assert_owned(SLOT, 2);
    let [source, target] = [2, 1].map(|at: usize| &cluster.servers[at]);
    write(source, SLOT, 1, &"x".repeat(200_000));
    import(source, target, SLOT);
    migrate(source, target, SLOT);
    let (there, once) = (Arc::clone(&cluster), Once::new());
    let failpoints = Failpoints::new(move |place| {
        if place == "before-close-source" {
            once.call_once(|| bring_to_its_end(&there, 2, 1));
        }
        Box::pin(std::future::ready(()))
    });
    let job = Job { ending: true, ..cluster.job(&topology, 2, 1, &[(SLOT, SLOT)]) };
    driver(Settings { big_key_bytes: 100_000, failpoints, ..Settings::default() }).execute(&job).await.unwrap();
    assert!(!source.is_master());
    cluster.assert_owned(SLOT, 1);
    assert_eq!(target.keys_in(SLOT), 1);
}

/// As a person does it by hand; the source, empty then, copies the target.
fn bring_to_its_end(cluster: &Cluster, from: usize, to: usize) {
    let [source, target] = [from, to].map(|at| &cluster.servers[at]);
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(target.port).arg("").arg(0).arg(5000).arg("KEYS").arg(key_in(SLOT, 1));
    migrate.exec(&mut source.connect().unwrap()).unwrap();
    let (source_id, target_id) = (source.id(), target.id());
    for server in [target, source] {
        server.ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "NODE", target_id.as_str()]);
    }
    source.ask(&["CLUSTER", "REPLICATE", target_id.as_str()]);
    cluster.wait("the target knows its replica", || {
        target.view().node(&source_id).is_some_and(|seen| seen.role != Role::Master)
    });
}

/// The rollout ends without it, for it may be gone for good.
#[tokio::test(flavor = "multi_thread")]
async fn keys_at_a_target_that_stays_away_are_told_and_come_home_with_a_repair() {
    let mut cluster = Cluster::start(2, 1, 0, &LOGS_FIRST);
    let topology = Arc::new(cluster.topology());
    let job = Job { ending: true, ..cluster.job(&topology, 0, 2, &[(SLOT, SLOT)]) };
    import(&cluster.servers[0], &cluster.servers[2], SLOT);
    write(&cluster.servers[2], SLOT, 1, "kept");
    write(&cluster.servers[0], SLOT, 1, "written anew");
    let driver = driver(Settings::default());
    let ended = driver.execute(&job).await;
    assert!(has_two_values(&ended), "{ended:?}");
    delete(&cluster.servers[0], 1);
    cluster.servers[2].kill();
    let ended = driver.execute(&job).await;
    assert!(matches!(ended, Err(DriverError::Failed(_))), "{ended:?}");
    let told = format!("action a-1: slot 700: 127.0.0.1:{} is unreachable and may hold keys", cluster.servers[2].port);
    let warning = job.progress.warning().expect("it is told");
    assert!(warning.starts_with(&told) && warning.contains("plan create --repair"), "{warning}");

    cluster.servers[2].run();
    cluster.settle();
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    driver.execute(&cluster.job_of(&topology, repair)).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!(read(&cluster.servers[0], 1).as_deref(), Some("kept"));
}
