//! Nodes that are loading data, partly added, changing role, or behind a dead connection.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use redis::cmd;
use slotkeeper_core::domain::{ActionKind, Address, NodeState, Slot, SlotRange};
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, Server, driver, key_in};
use crate::nodes::{Depth, LeaseGuard, NodesError};
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, DriverError, Lease};

const SLOT: u16 = 700;

fn lease_guard(cluster: &Cluster) -> LeaseGuard {
    LeaseGuard { cluster: cluster.name.clone(), lease: Lease::new(1, || true) }
}

/// The nodes that a server knows.
fn known_nodes(server: &Server) -> BTreeSet<String> {
    server.text(&["CLUSTER", "NODES"]).lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

/// A node that is loading its dataset still has its keys, and would drop them on learning that its slots were
/// reassigned.
#[tokio::test(flavor = "multi_thread")]
async fn slots_of_loading_node_are_not_reassigned() {
    let cluster = Cluster::start(3, 0, 0, &["--loading-process-events-interval-bytes", "1024"]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..5000 {
        cmd("SET").arg(key_in(SLOT, number)).arg("x".repeat(500)).exec(&mut connection).unwrap();
    }
    cluster.servers[0].call(&["CONFIG", "SET", "key-load-delay", "2000"]);
    let (owner, other, lost) = (cluster.servers[0].id(), cluster.servers[1].id(), cluster.shard(0));
    let reload = thread::spawn(move || cmd("DEBUG").arg("RELOAD").exec(&mut connection));
    cluster.wait("the node is loading", || {
        cluster.servers[0].try_call(&["PING"]).is_err_and(|error| error.code() == Some("LOADING"))
    });
    let survey = driver(RedisSettings::default()).nodes().unwrap().survey(&topology, Depth::Views).await;
    assert_eq!(
        (
            matches!(survey.nodes[&owner].report, Err(NodesError::Loading(_))),
            matches!(survey.nodes[&other].report, Err(NodesError::Loading(_)))
        ),
        (true, false)
    );
    let ranges = vec![SlotRange::new(Slot::new(0).unwrap(), Slot::new(9).unwrap()).unwrap()];
    let assign = ActionKind::AssignSlots { from: Some(lost), to: cluster.shard(1), ranges };
    let result = cluster.execute(&cluster.job_for(&topology, assign)).await;
    assert!(matches!(&result, Err(DriverError::Abort(reason)) if reason.contains("is running again")), "{result:?}");
    cluster.servers[0].call(&["CONFIG", "SET", "key-load-delay", "0"]);
    reload.join().unwrap().unwrap();
    cluster.assert_owned(5, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_repair_does_not_time_out() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let topology = Arc::new(cluster.topology());
    cluster.execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    let mut connection = cluster.servers[1].connect().unwrap();
    for number in 0..13 {
        cmd("SET").arg(key_in(SLOT, number)).arg("x".repeat(100_000)).exec(&mut connection).unwrap();
    }
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    let mut job = cluster.job_for(&topology, repair);
    job.limits.bytes_per_second = Some(100_000);
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!(cluster.servers[0].keys_in(SLOT), 13);
}

/// Clients can call a function on any primary. `redis-cli --cluster add-node` copies functions too.
#[tokio::test(flavor = "multi_thread")]
async fn new_primary_receives_function_libraries() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let (topology, new_node, lease_guard) = (cluster.topology(), Server::start(&[]), lease_guard(&cluster));
    let code = "#!lua name=greet\nredis.register_function('hello', function() return 'hi' end)";
    for server in &cluster.servers {
        server.call(&["FUNCTION", "LOAD", code]);
    }
    let address: Address = format!("127.0.0.1:{}", new_node.port).parse().unwrap();
    let driver = driver(RedisSettings::default());
    let nodes = driver.nodes().unwrap();
    let candidate = nodes.inspect(&topology, &address, &[]).await.unwrap();
    // Adding a node is idempotent.
    for _ in 0..2 {
        driver.servers.admit(&lease_guard, &topology, &topology, &candidate, None).await.unwrap();
    }
    assert!(format!("{:?}", new_node.call(&["FUNCTION", "LIST"])).contains("greet"));
    cluster.assert_healthy();
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_from_earlier_attempt_is_not_added_as_primary() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let (topology, new_node, lease_guard) = (cluster.topology(), Server::start(&[]), lease_guard(&cluster));
    let address: Address = format!("127.0.0.1:{}", new_node.port).parse().unwrap();
    let driver = driver(RedisSettings::default());
    let nodes = driver.nodes().unwrap();
    let candidate = nodes.inspect(&topology, &address, &[]).await.unwrap();
    driver.servers.admit(&lease_guard, &topology, &topology, &candidate, Some(&cluster.servers[0].id())).await.unwrap();
    let mut planned = topology.clone();
    let mut shard = planned.shards[0].clone();
    (shard.primary.id, shard.primary.port) = (candidate.id.clone(), new_node.port);
    planned.shards.push(shard);
    let result = driver.servers.join(&lease_guard, &topology, &planned, &candidate.id, None).await;
    assert!(matches!(&result, Err(NodesError::Refused(reason)) if reason.contains("empty directory")), "{result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_of_dead_primary_is_not_added_to_another_shard() {
    let (mut cluster, new_node) =
        (Cluster::start(3, 0, 0, &[]), Server::start(&["--cluster-replica-no-failover", "yes"]));
    let (mut topology, lease_guard) = (cluster.topology(), lease_guard(&cluster));
    let (dead, other) = (cluster.servers[0].id(), cluster.servers[1].id());
    let address: Address = format!("127.0.0.1:{}", new_node.port).parse().unwrap();
    let driver = driver(RedisSettings::default());
    let nodes = driver.nodes().unwrap();
    let candidate = nodes.inspect(&topology, &address, &[]).await.unwrap();
    driver.servers.admit(&lease_guard, &topology, &topology, &candidate, Some(&dead)).await.unwrap();
    cluster.servers[0].kill_9();
    topology.shards.iter_mut().find(|shard| shard.primary.id == dead).unwrap().primary.state = NodeState::Lost;
    let result = driver.servers.admit(&lease_guard, &topology, &topology, &candidate, Some(&other)).await;
    assert!(matches!(&result, Err(NodesError::Refused(reason)) if reason.contains("the last copy")), "{result:?}");
    cluster.skip_final_check("a primary is down and failover is disabled");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_promoted_during_removal_is_kept() {
    let cluster = Cluster::start(3, 0, 1, &[]);
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    cluster.settle_replicas(0);
    let (topology, leaving, port) = (cluster.topology(), cluster.servers[3].id(), cluster.servers[3].port);
    let failpoints = Failpoints::new(move |failpoint| {
        Box::pin(async move {
            if failpoint == "before-reset" {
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
    let driver = driver(RedisSettings { failpoints, ..RedisSettings::default() });
    let forgotten = driver.servers.forget(&lease_guard(&cluster), &topology, &leaving).await;
    assert!(matches!(forgotten, Err(NodesError::Refused(_))), "{forgotten:?}");
    assert!(cluster.servers.iter().all(|server| known_nodes(server).contains(leaving.as_str())));
    cluster.assert_owned(SLOT, 3);
}

/// Classic migration moves only database 0, so keys in other databases would be lost.
async fn classic_migration_rejects_multiple_databases(flavor: Flavor) {
    let binary = flavor.binary();
    let cluster = Cluster::start_with(&binary, (2, 1, 0), &["--cluster-databases", "16"]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SELECT").arg(1).exec(&mut connection).unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    // An open slot prevents atomic migration.
    let ids = [0, 2].map(|index: usize| cluster.servers[index].id());
    cluster.servers[2].call(&["CLUSTER", "SETSLOT", "900", "IMPORTING", ids[0].as_str()]);
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", "900", "MIGRATING", ids[1].as_str()]);
    let result = cluster.execute(&cluster.job(&topology, 0, 2, &[(SLOT, SLOT)])).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("16 databases")), "{result:?}");
    assert_eq!(cluster.slot_views(SLOT)[&cluster.servers[0].port], (Some(ids[0].clone()), None));
    let kept: String = cmd("GET").arg(key_in(SLOT, 1)).query(&mut connection).unwrap();
    assert_eq!(kept, "kept");
    for index in [0, 2] {
        cluster.servers[index].call(&["CLUSTER", "SETSLOT", "900", "STABLE"]);
    }
}
test_on!(classic_migration_rejects_multiple_databases: valkey);

/// Starts a proxy and returns its port and a counter. Incrementing the counter silently drops all further traffic on
/// existing connections; new connections still work.
fn start_blackhole_proxy(port: u16) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (proxy_port, generation) = (listener.local_addr().unwrap().port(), Arc::new(AtomicUsize::new(0)));
    let current = Arc::clone(&generation);
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { return };
            let opened_in = current.load(Ordering::Relaxed);
            for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                let current = Arc::clone(&current);
                thread::spawn(move || {
                    let mut bytes = vec![0; 1 << 16];
                    while let Ok(count @ 1..) = from.read(&mut bytes) {
                        if current.load(Ordering::Relaxed) == opened_in && to.write_all(&bytes[..count]).is_err() {
                            return;
                        }
                    }
                });
            }
        }
    });
    (proxy_port, generation)
}

/// TCP takes minutes to detect a connection whose packets are dropped.
#[tokio::test(flavor = "multi_thread")]
async fn survey_reconnects_after_silent_connection_loss() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let (mut topology, owner) = (cluster.topology(), cluster.servers[0].id());
    let (port, generation) = start_blackhole_proxy(cluster.servers[0].port);
    topology.shards.iter_mut().find(|shard| shard.primary.id == owner).unwrap().primary.port = port;
    let driver = driver(RedisSettings::default());
    let is_reachable = async |depth| driver.nodes().unwrap().survey(&topology, depth).await.report(&owner).is_some();
    assert!(is_reachable(Depth::Full).await);
    generation.fetch_add(1, Ordering::Relaxed);
    assert!(!is_reachable(Depth::Status).await);
    assert!(is_reachable(Depth::Status).await);
    generation.fetch_add(1, Ordering::Relaxed);
    assert!(is_reachable(Depth::Full).await, "a full survey asks again");
}

/// The leader of a large cluster reads the views only when this hash changes.
async fn cluster_hash_ignores_gossip_but_not_ownership(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let (topology, server, driver) = (cluster.topology(), &cluster.servers[0], driver(RedisSettings::default()));
    let hash = async |depth| {
        let survey = driver.nodes().unwrap().survey(&topology, depth).await;
        survey.report(&server.id()).unwrap().facts.cluster_hash
    };
    let first = hash(Depth::Views).await;
    let counters = server.text(&["CLUSTER", "INFO"]);
    cluster.wait("more gossip", || server.text(&["CLUSTER", "INFO"]) != counters);
    assert_eq!(hash(Depth::Status).await, first);
    server.call(&["CLUSTER", "DELSLOTS", "5"]);
    assert_ne!(hash(Depth::Status).await, first);
    server.call(&["CLUSTER", "ADDSLOTS", "5"]);
    cluster.settle();
}
test_on!(cluster_hash_ignores_gossip_but_not_ownership: valkey; matrix: redis7, redis8);

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_a_busy_primary_does_not_say_to_start_it() {
    let cluster = Cluster::start(2, 0, 1, &["--lua-time-limit", "10", "--cluster-replica-no-failover", "yes"]);
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    let (mut script, mut control) = (cluster.servers[1].connect().unwrap(), cluster.servers[1].connect().unwrap());
    let running = thread::spawn(move || cmd("EVAL").arg("while true do end").arg(0).exec(&mut script));
    cluster.wait("the script runs", || cluster.servers[1].try_call(&["PING"]).is_err());
    let reason = cluster.wait_reason(&job).await;
    cmd("SCRIPT").arg("KILL").exec(&mut control).unwrap();
    running.join().unwrap().unwrap_err();
    assert!(reason.contains("current command or script") && !reason.contains("start the node"), "{reason}");
    cluster.settle();
}
