//! Replica migration, slow full syncs, chained replicas and connected clients, as servers have them by default.

use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use slotkeeper_cluster_nodes::LineRole;
use slotkeeper_core::domain::{ActionKind, CauseCode, NodeState, Topology, TopologyShard};
use slotkeeper_test_support::{Flavor, eventually, test_on};
use tokio::time::timeout;

use super::fixture::{Cluster, Server, driver, key_in};
use crate::nodes::Depth;
use crate::redis::{ActionTimeouts, ConnectionPool, Failpoints, Redis, RedisSettings};
use crate::{Direction, Driver as _, DriverError, Job};

const SLOT: u16 = 100;
const RECEIVER: usize = 0;
const DRAINED: usize = 2;

/// Returns a cluster with replica migration in which no full sync ends, and the move of a shard's only slot.
async fn prepare_last_move(flavor: Flavor, replicas: usize) -> (Cluster, Job) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 1, replicas), &["--cluster-node-timeout", "15000"]);
    cmd("SET").arg(key_in(SLOT, 1)).arg(1).exec(&mut cluster.servers[RECEIVER].connect().unwrap()).unwrap();
    cluster.execute(&cluster.job(&Arc::new(cluster.topology()), RECEIVER, DRAINED, &[(SLOT, SLOT)])).await.unwrap();
    cluster.assert_healthy();
    for server in &cluster.servers {
        server.call(&["CONFIG", "SET", "cluster-allow-replica-migration", "yes"]);
    }
    delay_full_syncs(&cluster, "3600");
    let job = cluster.job(&Arc::new(cluster.topology()), DRAINED, RECEIVER, &[(SLOT, SLOT)]);
    (cluster, job)
}

fn delay_full_syncs(cluster: &Cluster, seconds: &str) {
    cluster.servers[RECEIVER].call(&["CONFIG", "SET", "repl-diskless-sync-delay", seconds]);
}

fn driver_with(action_timeouts: ActionTimeouts) -> Redis {
    Redis::new(Arc::new(ConnectionPool::new(RedisSettings { action_timeouts, ..RedisSettings::default() })))
}

fn replicates(replica: &Server, primary: &Server) -> bool {
    replica.view().myself().unwrap().role == LineRole::ReplicaOf(primary.id())
}

async fn wait_for_reason(job: &Job, text: &str) {
    eventually(text, || async { job.progress.first_waiting().filter(|(_, reason)| reason.contains(text)) }).await;
}

async fn emptied_shard_copies_nothing_and_keeps_its_setting(flavor: Flavor) {
    let (cluster, job) = prepare_last_move(flavor, 1).await;
    let driver = driver(RedisSettings::default());
    driver.execute(&job).await.unwrap();
    cluster.assert_healthy();
    driver.verify(&cluster.topology()).await.unwrap();
    assert!(cluster.servers[DRAINED].is_primary());
    assert!(replicates(&cluster.servers[DRAINED + 3], &cluster.servers[DRAINED]));
    for server in &cluster.servers {
        let setting = server.call(&["CONFIG", "GET", "cluster-allow-replica-migration"]);
        assert!(format!("{setting:?}").contains("yes"), "{setting:?}");
    }
}
test_on!(emptied_shard_copies_nothing_and_keeps_its_setting: redis7, redis8; matrix: valkey);

async fn move_does_not_wait_for_a_replica_that_cannot_be_elected(flavor: Flavor) {
    let (cluster, job) = prepare_last_move(flavor, 0).await;
    let (receiver, drained) = (&cluster.servers[RECEIVER], &cluster.servers[DRAINED]);
    drained.call(&["ACL", "SETUSER", "default", "-config|set"]);
    cluster.execute(&job).await.unwrap();
    let role = LineRole::ReplicaOf(receiver.id());
    cluster.wait("the receiver lists its new replica", || receiver.view().node(&drained.id()).unwrap().role == role);
    // A new leader repeats the action.
    cluster.execute(&Job { resumed: true, ..job }).await.unwrap();
    assert_eq!(receiver.keys_in(SLOT), 1);
    assert!(drained.text(&["INFO", "replication"]).contains("master_link_status:down"));
}
test_on!(move_does_not_wait_for_a_replica_that_cannot_be_elected: redis7, valkey; matrix: redis8);

async fn full_sync_of_the_only_replica_is_awaited_without_a_time_limit(flavor: Flavor) {
    const STALL: Duration = Duration::from_secs(5);
    let (cluster, job) = prepare_last_move(flavor, 1).await;
    cluster.servers[RECEIVER].call(&["DEBUG", "CHANGE-REPL-ID"]);
    cluster.servers[RECEIVER].call(&["CLIENT", "KILL", "TYPE", "replica"]);
    let driver = driver_with(ActionTimeouts { stall: STALL, ..ActionTimeouts::default() });
    let mut moving = driver.execute(&job);
    tokio::select! {
        result = &mut moving => panic!("{result:?}"),
        () = wait_for_reason(&job, "is receiving a full copy") => {}
    }
    timeout(STALL, &mut moving).await.expect_err("the move keeps waiting");
    assert!(!job.progress.first_waiting().unwrap().1.contains("client-output-buffer-limit"));
    let receiver = &cluster.servers[RECEIVER];
    for _ in 0..2 {
        receiver.call(&["CLIENT", "KILL", "TYPE", "replica"]);
        cluster.wait("the sync starts over", || receiver.text(&["INFO", "replication"]).contains(",state="));
    }
    tokio::select! {
        result = &mut moving => panic!("{result:?}"),
        () = wait_for_reason(&job, "client-output-buffer-limit") => {}
    }
    delay_full_syncs(&cluster, "0");
    moving.await.unwrap();
    assert_eq!(cluster.servers[RECEIVER + 3].number(&["DBSIZE"]), 1);
}
test_on!(full_sync_of_the_only_replica_is_awaited_without_a_time_limit: redis7, valkey; matrix: redis8);

#[tokio::test(flavor = "multi_thread")]
async fn promotion_leaves_no_replica_chained_to_the_former_primary() {
    let mut cluster = Cluster::start(3, 0, 2, &["--cluster-node-timeout", "60000"]);
    let (former, new) = (cluster.servers[0].id(), cluster.servers[3].id());
    let promote = ActionKind::Promote { shard: cluster.shard(0), from: former.clone(), to: new.clone() };
    let job = cluster.job_for(&Arc::new(cluster.topology()), promote);
    cluster.execute(&job).await.unwrap();
    // Which message a replica gets first is a race, so restart it in the state that the unlucky order leaves.
    let chained = &mut cluster.servers[6];
    chained.call(&["CLUSTER", "SAVECONFIG"]);
    chained.kill_9();
    let path = chained.dir.join("nodes.conf");
    let config = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, config.replace(&format!("myself,slave {new}"), &format!("myself,slave {former}"))).unwrap();
    chained.restart();
    assert!(replicates(&cluster.servers[6], &cluster.servers[0]));
    cluster.execute(&Job { resumed: true, ..job }).await.unwrap();
    assert!(replicates(&cluster.servers[6], &cluster.servers[3]));
}

/// Returns the removal of an empty primary, and an application's connection to that node.
fn prepare_removal() -> (Cluster, Job, redis::Connection) {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let job =
        cluster.job_for(&Arc::new(cluster.topology()), ActionKind::Remove { node: cluster.servers[DRAINED].id() });
    let mut client = cluster.servers[DRAINED].connect().unwrap();
    assert_redirected(&mut client);
    (cluster, job, client)
}

fn assert_redirected(client: &mut redis::Connection) {
    assert_eq!(cmd("GET").arg("key").exec(client).unwrap_err().code(), Some("MOVED"));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_redirects_until_its_applications_have_left() {
    let (cluster, job, mut client) = prepare_removal();
    let mut exporter = cluster.servers[DRAINED].connect().unwrap();
    cmd("INFO").exec(&mut exporter).unwrap();
    let driver = driver_with(ActionTimeouts { redirect: Duration::from_secs(120), ..ActionTimeouts::default() });
    let leave = async {
        wait_for_reason(&job, "1 connection from 127.0.0.1").await;
        assert_redirected(&mut client);
        drop(client);
    };
    let (result, ()) = tokio::join!(driver.execute(&job), leave);
    assert_eq!((result, job.progress.warning()), (Ok(()), None));
    assert_eq!(cluster.servers[DRAINED].view().nodes.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_clients_ends_with_an_abort_or_at_its_limit() {
    let (cluster, job, mut client) = prepare_removal();
    let aborted = cluster.execute(&Job { ending: true, ..job.clone() }).await;
    assert!(matches!(aborted, Err(DriverError::Failed(_))), "{aborted:?}");
    assert_redirected(&mut client);
    let mut clients = vec![client];
    for request in [cmd("SUBSCRIBE").arg("news"), &mut cmd("MONITOR")] {
        let mut client = cluster.servers[DRAINED].connect().unwrap();
        request.exec(&mut client).unwrap();
        clients.push(client);
    }
    cluster.execute(&job).await.unwrap();
    let warning = job.progress.pending_warning().unwrap();
    assert_eq!(warning.code, CauseCode::ClientsRemain);
    assert!(warning.message.contains("3 connections from 127.0.0.1"), "{warning}");
    for mut client in clients {
        client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let error = std::iter::repeat_with(|| client.recv_response()).find_map(Result::err).unwrap();
        assert!(!error.is_timeout(), "the connection stayed open");
    }
    assert!(cluster.servers[DRAINED].text(&["INFO", "commandstats"]).contains("client|pause:calls=1,"));
    assert_eq!(cluster.servers[DRAINED].view().nodes.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_disconnected_before_the_node_is_forgotten() {
    let (cluster, job, mut client) = prepare_removal();
    let failpoints = Failpoints::new(|name| match name {
        "before-forget" => Box::pin(std::future::pending()),
        _ => Box::pin(std::future::ready(())),
    });
    let action_timeouts = ActionTimeouts { redirect: Duration::ZERO, ..ActionTimeouts::default() };
    let driver = driver(RedisSettings { action_timeouts, failpoints, ..RedisSettings::default() });
    client.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let closed = tokio::task::spawn_blocking(move || client.recv_response().unwrap_err());
    tokio::select! {
        result = driver.execute(&job) => panic!("the removal ended: {result:?}"),
        error = closed => assert!(!error.unwrap().is_timeout(), "the connection stayed open"),
    }
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_disconnects_the_clients_of_a_reset_node() {
    let (cluster, job, mut client) = prepare_removal();
    cluster.servers[DRAINED].call(&["CLUSTER", "RESET", "HARD"]);
    cluster.execute(&Job { resumed: true, ..job }).await.unwrap();
    assert!(cmd("PING").exec(&mut client).unwrap_err().is_io_error(), "the connection is closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_spares_another_process_at_the_address() {
    let (mut cluster, job, _) = prepare_removal();
    cluster.execute(&job).await.unwrap();
    cluster.servers[DRAINED].kill_9();
    cluster.servers[DRAINED].restart();
    let retry = Job { resumed: true, shutdown: true, ..job };
    cluster.execute(&retry).await.unwrap();
    assert_eq!(retry.progress.pending_warning().unwrap().code, CauseCode::ShutdownFailed);
    cluster.servers[DRAINED].call(&["PING"]);
}

async fn server_that_a_late_handshake_brings_back_is_removed_again(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 1, 0), &[]);
    let leaving = &cluster.servers[DRAINED];
    let job = cluster.job_for(&Arc::new(cluster.topology()), ActionKind::Remove { node: leaving.id() });
    let peer = std::sync::Mutex::new(cluster.servers[0].connect().ok());
    let meet = cmd("CLUSTER").arg("MEET").arg("127.0.0.1").arg(leaving.port).arg(leaving.bus_port).clone();
    let failpoints = Failpoints::new(move |name| {
        if let Some(mut peer) = peer.lock().unwrap().take_if(|_| name == "before-forget") {
            meet.exec(&mut peer).unwrap();
        }
        Box::pin(std::future::ready(()))
    });
    driver(RedisSettings { failpoints, ..RedisSettings::default() }).execute(&job).await.unwrap();
    assert_eq!(cluster.servers.iter().map(|server| server.view().nodes.len()).collect::<Vec<_>>(), [2, 2, 1]);
}
test_on!(server_that_a_late_handshake_brings_back_is_removed_again: redis7, valkey; matrix: redis8);

#[tokio::test(flavor = "multi_thread")]
async fn one_late_reply_does_not_make_a_node_unreachable_for_a_plan() {
    let cluster = Cluster::start(2, 0, 0, &[]);
    let (topology, driver) = (cluster.topology(), driver(RedisSettings::default()));
    cluster.servers[0].call(&["CLIENT", "PAUSE", "3500"]);
    // A missed poll must not shorten the wait.
    driver.nodes().unwrap().survey(&topology, Depth::Status).await;
    let survey = driver.nodes().unwrap().survey(&topology, Depth::Full).await;
    assert!(survey.unreachable().is_empty(), "{survey:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_spare_replica_takes_a_promoted_primary_for_orphaned() {
    let cluster = Cluster::start(3, 0, 2, &["--cluster-node-timeout", "15000"]);
    let topology = Arc::new(cluster.topology());
    let shard = &topology.shards[0];
    let (from, to) = (&shard.primary.id, &shard.replicas[0].id);
    let promote = ActionKind::Promote { shard: shard.id.clone(), from: from.clone(), to: to.clone() };
    for server in &cluster.servers {
        server.call(&["CONFIG", "SET", "cluster-allow-replica-migration", "yes"]);
    }
    cluster.execute(&cluster.job_for(&topology, promote)).await.unwrap();
    // Only the spare with the lowest ID migrates.
    let spare = topology.shards[1..].iter().flat_map(|shard| &shard.replicas).map(|node| &node.id).min().unwrap();
    let spare = cluster.servers.iter().find(|server| server.id() == *spare).unwrap();
    let nodes = spare.text(&["CLUSTER", "NODES"]);
    assert!(nodes.contains(&format!(" slave {to}")) && !nodes.contains(&format!("myself,slave {to}")), "{nodes}");
    assert!(format!("{:?}", spare.call(&["CONFIG", "GET", "cluster-allow-replica-migration"])).contains("yes"));
}

/// Returns a cluster in which only shard 0 has replicas, its topology, and then lets one of the two migrate. Also
/// returns the indexes of the replica that has migrated and of the one that has stayed.
fn let_spare_migrate(flavor: Flavor) -> (Cluster, Arc<Topology>, [usize; 2]) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (2, 2, 0), &["--cluster-node-timeout", "5000"]);
    let mut replicas = [2, 3];
    replicas.sort_by_key(|index| cluster.servers[*index].id());
    let primary = cluster.servers[0].id();
    for index in replicas {
        cluster.servers[index].call(&["CLUSTER", "REPLICATE", primary.as_str()]);
    }
    let knows_both = |server: &Server| server.text(&["CLUSTER", "NODES"]).matches("slave").count() == 2;
    cluster.wait("every node knows both replicas", || cluster.servers.iter().all(knows_both));
    let topology = Arc::new(cluster.topology());
    // A new node takes a primary for orphaned if it learns of its slots after it has learned of any replica. Gossip
    // decides that order, so restart the spare from a file that lists the replicas first.
    let spare = &mut cluster.servers[replicas[0]];
    spare.call(&["CLUSTER", "SAVECONFIG"]);
    spare.kill_9();
    let path = spare.dir.join("nodes.conf");
    let config = std::fs::read_to_string(&path).unwrap();
    let (first, rest): (Vec<&str>, Vec<&str>) = config.lines().partition(|line| line.contains(primary.as_str()));
    std::fs::write(&path, [first, rest].concat().join("\n") + "\n").unwrap();
    spare.restart();
    spare.call(&["CONFIG", "SET", "cluster-allow-replica-migration", "yes"]);
    cluster.wait("the spare migrates", || replicates(&cluster.servers[replicas[0]], &cluster.servers[1]));
    (cluster, topology, replicas)
}

async fn removal_recalls_the_replica_that_has_migrated(flavor: Flavor) {
    let (cluster, topology, [new, old]) = let_spare_migrate(flavor);
    let job = cluster.job_for(&topology, ActionKind::Remove { node: cluster.servers[old].id() });
    cluster.execute(&job).await.unwrap();
    assert!(replicates(&cluster.servers[new], &cluster.servers[0]));
    assert!(cluster.servers[new].text(&["INFO", "replication"]).contains("master_link_status:up"));
    assert_eq!(cluster.servers[old].view().nodes.len(), 1);
}
test_on!(removal_recalls_the_replica_that_has_migrated: redis7; matrix: redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn removal_recalls_the_replica_that_an_emptied_primary_has_displaced() {
    let (cluster, topology, [replica, emptied]) = let_spare_migrate(Flavor::Redis7);
    let node = cluster.servers[emptied].id();
    // The topology keeps an emptied primary in its own shard.
    let mut topology = Topology::clone(&topology);
    let receiver = topology.shards.iter_mut().find(|shard| !shard.replicas.is_empty()).unwrap();
    let primary = receiver.replicas.extract_if(.., |other| other.id == node).next().unwrap();
    let drained = TopologyShard { id: "drained".parse().unwrap(), primary, replicas: Vec::new(), ..receiver.clone() };
    topology.shards.push(drained);
    cluster.execute(&cluster.job_for(&Arc::new(topology), ActionKind::Remove { node })).await.unwrap();
    assert!(replicates(&cluster.servers[replica], &cluster.servers[0]));
}

async fn rollback_of_a_replacement_recalls_the_replica_that_has_migrated(flavor: Flavor) {
    let (cluster, topology, [old, new]) = let_spare_migrate(flavor);
    let mut topology = Topology::clone(&topology);
    let mut replicas = topology.shards.iter_mut().flat_map(|shard| &mut shard.replicas);
    replicas.find(|node| node.id == cluster.servers[old].id()).unwrap().state = NodeState::Draining;
    let join = ActionKind::Join { node: cluster.servers[new].id(), replica_of: Some(cluster.shard(0)) };
    let job = Job { direction: Direction::Back, ending: true, ..cluster.job_for(&Arc::new(topology), join) };
    cluster.execute(&job).await.unwrap();
    assert!(replicates(&cluster.servers[old], &cluster.servers[0]));
    assert!(cluster.servers[old].text(&["INFO", "replication"]).contains("master_link_status:up"));
    assert_eq!(cluster.servers[new].view().nodes.len(), 1);
}
test_on!(rollback_of_a_replacement_recalls_the_replica_that_has_migrated: redis7; matrix: redis8, valkey);

async fn promotion_recalls_the_replica_that_has_migrated(flavor: Flavor) {
    let (cluster, topology, [new, _]) = let_spare_migrate(flavor);
    let (from, to) = (cluster.servers[0].id(), cluster.servers[new].id());
    let promote = ActionKind::Promote { shard: cluster.shard(0), from, to };
    cluster.execute(&cluster.job_for(&topology, promote)).await.unwrap();
    assert!(replicates(&cluster.servers[0], &cluster.servers[new]));
    assert!(cluster.servers[1].is_primary());
}
test_on!(promotion_recalls_the_replica_that_has_migrated: redis7; matrix: redis8, valkey);
