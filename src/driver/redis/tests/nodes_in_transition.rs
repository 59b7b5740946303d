//! Servers that are half there when they are asked: they read their data, copy somebody since an attempt that broke off, change their role
//! in that moment, or have a connection that nothing comes through any more.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use redis::cmd;

use super::fixture::{Cluster, Server, driver, key_in};
use crate::domain::{ActionKind, Address, NodeState, Slot, SlotRange};
use crate::driver::nodes::{Depth, LeaseGuard, NodesError};
use crate::driver::redis::{Failpoints, Settings};
use crate::driver::{Driver as _, DriverError, Lease};
use crate::test_support::{Flavor, test_on};

const SLOT: u16 = 700;

fn mandate(cluster: &Cluster) -> LeaseGuard {
    LeaseGuard { cluster: cluster.name.clone(), lease: Lease::new(1, || true) }
}

/// The nodes that a server knows.
fn known(server: &Server) -> BTreeSet<String> {
    server.text(&["CLUSTER", "NODES"]).lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

/// It has every key, and would drop them when it hears that its slots are others'.
#[tokio::test(flavor = "multi_thread")]
async fn the_slots_of_a_server_that_still_reads_its_data_are_not_given_away() {
    let cluster = Cluster::start(3, 0, 0, &["--loading-process-events-interval-bytes", "1024"]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..5000 {
        cmd("SET").arg(key_in(SLOT, number)).arg("x".repeat(500)).exec(&mut connection).unwrap();
    }
    cluster.servers[0].ask(&["CONFIG", "SET", "key-load-delay", "2000"]);
    let (home, others, lost) = (cluster.servers[0].id(), cluster.servers[1].id(), cluster.shard(0));
    let reading = thread::spawn(move || cmd("DEBUG").arg("RELOAD").exec(&mut connection));
    cluster
        .wait("it reads", || cluster.servers[0].try_ask(&["PING"]).is_err_and(|error| error.code() == Some("LOADING")));
    let survey = driver(Settings::default()).nodes().unwrap().survey(&topology, Depth::Views).await;
    assert_eq!(
        (
            matches!(survey.nodes[&home].report, Err(NodesError::Loading(_))),
            matches!(survey.nodes[&others].report, Err(NodesError::Loading(_)))
        ),
        (true, false)
    );
    let ranges = vec![SlotRange::new(Slot::new(0).unwrap(), Slot::new(9).unwrap()).unwrap()];
    let assign = ActionKind::AssignSlots { from: Some(lost), to: cluster.shard(1), ranges };
    let refused = cluster.execute(&cluster.job_of(&topology, assign)).await;
    assert!(matches!(&refused, Err(DriverError::Abort(why)) if why.contains("is running again")), "{refused:?}");
    cluster.servers[0].ask(&["CONFIG", "SET", "key-load-delay", "0"]);
    reading.join().unwrap().unwrap();
    cluster.assert_owned(5, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_is_repaired_however_long_its_keys_take() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let topology = Arc::new(cluster.topology());
    cluster.execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    let mut connection = cluster.servers[1].connect().unwrap();
    for number in 0..13 {
        cmd("SET").arg(key_in(SLOT, number)).arg("x".repeat(100_000)).exec(&mut connection).unwrap();
    }
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    let mut job = cluster.job_of(&topology, repair);
    job.limits.bytes_per_second = Some(100_000);
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!(cluster.servers[0].keys_in(SLOT), 13);
}

/// As `redis-cli --cluster add-node` does: clients call them wherever a slot is.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_has_the_functions_of_the_others() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let (topology, stranger, mandate) = (cluster.topology(), Server::start(&[]), mandate(&cluster));
    let code = "#!lua name=greet\nredis.register_function('hello', function() return 'hi' end)";
    for server in &cluster.servers {
        server.ask(&["FUNCTION", "LOAD", code]);
    }
    let address: Address = format!("127.0.0.1:{}", stranger.port).parse().unwrap();
    let driver = driver(Settings::default());
    let nodes = driver.nodes().unwrap();
    let candidate = nodes.inspect(&topology, &address, &[]).await.unwrap();
    // Safe to repeat.
    for _ in 0..2 {
        nodes.admit(&mandate, &topology, &candidate, None).await.unwrap();
    }
    assert!(format!("{:?}", stranger.ask(&["FUNCTION", "LIST"])).contains("greet"));
    cluster.assert_sound();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_copies_another_since_an_attempt_before_gets_no_shard_of_its_own() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let (topology, stranger, mandate) = (cluster.topology(), Server::start(&[]), mandate(&cluster));
    let address: Address = format!("127.0.0.1:{}", stranger.port).parse().unwrap();
    let driver = driver(Settings::default());
    let nodes = driver.nodes().unwrap();
    let candidate = nodes.inspect(&topology, &address, &[]).await.unwrap();
    nodes.admit(&mandate, &topology, &candidate, Some(&cluster.servers[0].id())).await.unwrap();
    let alone = nodes.admit(&mandate, &topology, &candidate, None).await;
    assert!(matches!(&alone, Err(NodesError::Refused(why)) if why.contains("CLUSTER RESET")), "{alone:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_copies_a_dead_primary_is_not_made_to_copy_another() {
    let (mut cluster, stranger) =
        (Cluster::start(3, 0, 0, &[]), Server::start(&["--cluster-replica-no-failover", "yes"]));
    let (mut topology, mandate) = (cluster.topology(), mandate(&cluster));
    let (dead, other) = (cluster.servers[0].id(), cluster.servers[1].id());
    let address: Address = format!("127.0.0.1:{}", stranger.port).parse().unwrap();
    let driver = driver(Settings::default());
    let nodes = driver.nodes().unwrap();
    let candidate = nodes.inspect(&topology, &address, &[]).await.unwrap();
    nodes.admit(&mandate, &topology, &candidate, Some(&dead)).await.unwrap();
    cluster.servers[0].kill();
    topology.shards.iter_mut().find(|shard| shard.primary.id == dead).unwrap().primary.state = NodeState::Lost;
    let refused = nodes.admit(&mandate, &topology, &candidate, Some(&other)).await;
    assert!(matches!(&refused, Err(NodesError::Refused(why)) if why.contains("the last copy")), "{refused:?}");
    cluster.ends_damaged("a primary is dead, and nobody takes over");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_takes_over_while_it_is_removed_stays() {
    let cluster = Cluster::start(3, 0, 1, &[]);
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    cluster.settle_replicas(0);
    let (topology, leaving, port) = (cluster.topology(), cluster.servers[3].id(), cluster.servers[3].port);
    let failpoints = Failpoints::new(move |place| {
        Box::pin(async move {
            if place == "before-reset" {
                let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
                let mut connection = client.get_connection().unwrap();
                cmd("CLUSTER").arg("FAILOVER").exec(&mut connection).unwrap();
                while !cmd("ROLE")
                    .query::<redis::Value>(&mut connection)
                    .is_ok_and(|role| format!("{role:?}").contains("master"))
                {
                    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                }
            }
        })
    });
    let driver = driver(Settings { failpoints, ..Settings::default() });
    let forgotten = driver.nodes().unwrap().forget(&mandate(&cluster), &topology, &leaving).await;
    assert!(matches!(forgotten, Err(NodesError::Refused(_))), "{forgotten:?}");
    assert!(cluster.servers.iter().all(|server| known(server).contains(leaving.as_str())));
    cluster.assert_owned(SLOT, 3);
}

/// Key by key only the first database would go, and the keys of the others be gone with their slot.
async fn slots_with_keys_in_several_databases_do_not_go_key_by_key(flavor: Flavor) {
    let binary = flavor.binary();
    let cluster = Cluster::start_of(&binary, (2, 1, 0), &["--cluster-databases", "16"]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SELECT").arg(1).exec(&mut connection).unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    // Opened by hand, it keeps the servers from moving any slot by themselves.
    let ids = [0, 2].map(|at: usize| cluster.servers[at].id());
    cluster.servers[2].ask(&["CLUSTER", "SETSLOT", "900", "IMPORTING", ids[0].as_str()]);
    cluster.servers[0].ask(&["CLUSTER", "SETSLOT", "900", "MIGRATING", ids[1].as_str()]);
    let refused = cluster.execute(&cluster.job(&topology, 0, 2, &[(SLOT, SLOT)])).await;
    assert!(matches!(&refused, Err(DriverError::Failed(why)) if why.contains("16 databases")), "{refused:?}");
    assert_eq!(cluster.says(SLOT)[&cluster.servers[0].port], (Some(ids[0].clone()), None));
    let kept: String = cmd("GET").arg(key_in(SLOT, 1)).query(&mut connection).unwrap();
    assert_eq!(kept, "kept");
    for at in [0, 2] {
        cluster.servers[at].ask(&["CLUSTER", "SETSLOT", "900", "STABLE"]);
    }
}
test_on!(slots_with_keys_in_several_databases_do_not_go_key_by_key: valkey);

/// Passes everything on, until it drops what comes over the connections that there are; new ones are as before.
fn cut(port: u16) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (there, cut) = (listener.local_addr().unwrap().port(), Arc::new(AtomicUsize::new(0)));
    let now = Arc::clone(&cut);
    thread::spawn(move || {
        for near in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { return };
            let began = now.load(Ordering::Relaxed);
            for (mut from, mut to) in [(near.try_clone().unwrap(), server.try_clone().unwrap()), (server, near)] {
                let now = Arc::clone(&now);
                thread::spawn(move || {
                    let mut bytes = vec![0; 1 << 16];
                    while let Ok(count @ 1..) = from.read(&mut bytes) {
                        if now.load(Ordering::Relaxed) == began && to.write_all(&bytes[..count]).is_err() {
                            return;
                        }
                    }
                });
            }
        }
    });
    (there, cut)
}

/// Nobody says that a connection is dead whose packets are dropped: the kernel would go on for minutes.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_behind_a_dead_connection_is_heard_again_over_a_new_one() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let (mut topology, home) = (cluster.topology(), cluster.servers[0].id());
    let (port, cuts) = cut(cluster.servers[0].port);
    topology.shards.iter_mut().find(|shard| shard.primary.id == home).unwrap().primary.port = port;
    let driver = driver(Settings::default());
    let heard = async || driver.nodes().unwrap().survey(&topology, Depth::Full).await.report(&home).is_some();
    assert!(heard().await);
    cuts.fetch_add(1, Ordering::Relaxed);
    assert!(!heard().await);
    assert!(heard().await);
}
