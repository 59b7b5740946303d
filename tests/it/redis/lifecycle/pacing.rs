//! The size of atomic transfers, and the limits that make a rollout back off.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, test_on};

use super::{CLUSTER, Fixture, controller};
use crate::redis::client::slot_of;
use crate::redis::cluster::Cluster;
use crate::redis::resp::Reply;
use crate::redis::server::{Options, Server};
use crate::support::harness::eventually;

const KEYS: usize = 20_000;
const FAILPOINT: &str = "SLOTKEEPER_FAILPOINT";

async fn filled(dir: &Path, flavor: Flavor, primaries: usize, replicas: usize) -> Fixture {
    let extra_args = ["--enable-debug-command", "yes"].map(str::to_owned).to_vec();
    let options =
        Options { binary: flavor.binary(), durable: false, node_timeout_ms: 60_000, extra_args, ..Options::default() };
    let fixture =
        Fixture { cluster: Cluster::start(dir, primaries, replicas, &options), member: controller(dir, "").await };
    write_keys(&fixture.cluster, &Reply::Nil);
    fixture.import(0).await;
    fixture
}

/// Writes every key on its owner and asserts its previous value.
fn write_keys(cluster: &Cluster, previous: &Reply) {
    let names: Vec<Vec<u8>> = (0..KEYS).map(|n| format!("key:{n}").into_bytes()).collect();
    let mut written = 0;
    for (index, line) in cluster.primaries() {
        let mut connection = cluster.servers[index].connect().unwrap();
        let owned = names.iter().filter(|name| line.slots.contains(&slot_of(name)));
        let commands: Vec<[&[u8]; 3]> = owned.map(|name| [&b"GETSET"[..], name, b"value"]).collect();
        connection.send(&commands.iter().map(|command| &command[..]).collect::<Vec<_>>()).unwrap();
        for _ in &commands {
            assert_eq!(connection.receive().unwrap(), *previous);
        }
        written += commands.len();
    }
    assert_eq!(written, KEYS);
}

fn assert_has_all_keys(cluster: &Cluster) {
    write_keys(cluster, &Reply::Bulk(b"value".to_vec()));
}

fn forks(server: &Server) -> u64 {
    let info = server.query(&["INFO", "stats"]).text();
    info.lines().find_map(|line| line.strip_prefix("total_forks:")).unwrap().parse().unwrap()
}

fn configure(fixture: &Fixture, flags: &str) -> String {
    let args: Vec<&str> = ["cluster", "set"].into_iter().chain(flags.split(' ')).collect();
    fixture.member.cli_ok(&args)
}

/// Starts to move 512 slots from server 0 to server 1, in eight actions. Returns the rollout's path.
async fn start_move(fixture: &Fixture) -> String {
    let goal = json!({"max_moves": 512});
    let plan = fixture.propose(json!({"reweight": {(fixture.cluster.servers[0].id()): 0}, "rebalance": goal})).await;
    fixture.approve(&plan).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    fixture.member.post(&path, json!({})).await.expect(201);
    path
}

async fn wait_for(fixture: &Fixture, path: &str, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    eventually(what, || async { Some(fixture.member.get(path).await.expect(200)).filter(&condition) }).await
}

async fn scale_out_forks_at_most_twelve_times(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = filled(dir.path(), flavor, 3, 0).await;
    let new = fixture.cluster.add_server();
    let plan =
        fixture.propose(json!({"add": [{"host": "127.0.0.1", "port": fixture.cluster.servers[new].port}]})).await;
    fixture.execute(&plan).await;
    let forks: Vec<u64> = fixture.cluster.servers[..new].iter().map(forks).collect();
    assert!(forks.iter().sum::<u64>() <= 12 && forks.iter().all(|forks| *forks >= 2), "{forks:?}");
    assert_has_all_keys(&fixture.cluster);
}
test_on!(scale_out_forks_at_most_twelve_times: valkey; matrix: redis8);

async fn moves_are_not_merged_beyond_the_size_limit(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = filled(dir.path(), flavor, 2, 0).await;
    // An action has about 78 keys, whose names and values alone take 1,000 bytes.
    fixture.member.patch(CLUSTER, json!({"policy": {"max_transfer_bytes": 1000}})).await.expect(200);
    fixture.wait_for_success(&start_move(&fixture).await).await;
    assert_eq!(forks(&fixture.cluster.servers[0]), 8);
}
test_on!(moves_are_not_merged_beyond_the_size_limit: valkey; matrix: redis8);

async fn transfer_that_waits_for_a_save_says_so(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = filled(dir.path(), flavor, 2, 0).await;
    let source = &fixture.cluster.servers[0];
    // The save of the source's 10,000 keys takes at least 20 s.
    source.query(&["CONFIG", "SET", "rdb-key-save-delay", "2000"]);
    source.query(&["BGSAVE"]);
    source.query(&["CONFIG", "SET", "rdb-key-save-delay", "0"]);
    let path = start_move(&fixture).await;
    let rollout = wait_for(&fixture, &path, "the rollout waits", |rollout| !rollout["cause"].is_null()).await;
    assert_eq!(rollout["cause"]["remedy_data"]["during"]["remedy"]["then"][0], "await-save", "{rollout}");
    fixture.wait_for_success(&path).await;
    assert_has_all_keys(&fixture.cluster);
}
test_on!(transfer_that_waits_for_a_save_says_so: valkey; matrix: redis8);

async fn restart_controller(fixture: &mut Fixture, failpoint: &str, hold_file: &Path) {
    fixture.member.kill_9();
    fixture.member.set_env(FAILPOINT, format!("{failpoint}:hold={}", hold_file.display()));
    fixture.member.start();
    fixture.member.ready().await;
}

async fn key_loss_in_a_merged_move_blocks_the_rollout(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, hold_file) = (filled(dir.path(), flavor, 2, 0).await, dir.path().join("hold"));
    restart_controller(&mut fixture, "after-task:2", &hold_file).await;
    fixture.cluster.servers[1].query(&["SAVE"]);
    let path = start_move(&fixture).await;
    eventually("the second transfer ends", || async { hold_file.exists().then_some(()) }).await;
    assert_eq!(fixture.member.get(&path).await.expect(200)["progress"]["actions_in_flight"], 7);
    // The target returns to its snapshot, which no server statistic records.
    fixture.cluster.servers[1].query(&["DEBUG", "RELOAD", "NOSAVE"]);
    let moved: Vec<u16> = fixture.cluster.primaries()[1].1.slots.iter().copied().filter(|slot| *slot < 8192).collect();
    std::fs::remove_file(&hold_file).unwrap();

    let rollout = wait_for(&fixture, &path, "the rollout stops", |rollout| rollout["state"] != "running").await;
    assert!(rollout["state_reason"] == "blocked" && rollout["cause"]["code"] == "data-loss", "{rollout}");
    let ranges: Vec<[u16; 2]> = serde_json::from_value(rollout["data_loss"][0]["slots"].clone()).unwrap();
    let is_named = |slot: &u16| ranges.iter().any(|[first, last]| (first..=last).contains(&slot));
    let filled: BTreeSet<u16> = (0..KEYS).map(|n| slot_of(format!("key:{n}").as_bytes())).collect();
    // The middle of the moved range belongs neither to the first transfer nor to the first action of the second.
    assert!(moved[192..320].iter().all(|slot| is_named(slot) == filled.contains(slot)), "{rollout}");
    fixture.member.post(&format!("{path}/resume"), json!({"acks": [rollout["required_ack"]]})).await.expect(200);
    wait_for(&fixture, &path, "the rollout ends", |rollout| rollout["state_reason"] == "data-loss").await;
}
test_on!(key_loss_in_a_merged_move_blocks_the_rollout: redis8; matrix: valkey);

/// Lets the first action finish, stalls the transfer of the other seven, and restarts the controller.
async fn crash_during_merged_transfer(dir: &Path, flavor: Flavor) -> (Fixture, String) {
    let (mut fixture, hold_file) = (filled(dir, flavor, 2, 0).await, dir.join("hold"));
    restart_controller(&mut fixture, "after-task", &hold_file).await;
    let path = start_move(&fixture).await;
    eventually("the first transfer ends", || async { hold_file.exists().then_some(()) }).await;
    assert_eq!(fixture.cluster.primaries()[1].1.slots.len(), 8192 + 64, "the first transfer is one action");
    for server in &fixture.cluster.servers {
        server.query(&match flavor {
            Flavor::Valkey => ["DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", "1"],
            _ => ["CONFIG", "SET", "rdb-key-save-delay", "500000"],
        });
    }
    std::fs::remove_file(&hold_file).unwrap();
    eventually("the second transfer starts", || async { (forks(&fixture.cluster.servers[0]) == 2).then_some(()) })
        .await;
    restart_controller(&mut fixture, "in-task", &hold_file).await;
    eventually("the new leader finds the task", || async { std::fs::remove_file(&hold_file).ok() }).await;
    assert_eq!(fixture.member.get(&path).await.expect(200)["progress"]["actions_in_flight"], 7);
    (fixture, path)
}

async fn abort_cancels_all_merged_moves(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, path) = crash_during_merged_transfer(dir.path(), flavor).await;
    fixture.member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    let rollout = wait_for(&fixture, &path, "the abort ends", |rollout| rollout["state"] == "aborted").await;
    assert!(rollout["progress"]["actions_done"] == 1 && rollout["progress"]["slots_done"] == 64, "{rollout}");
    fixture.wait_for_drift(&[]).await;
    assert_has_all_keys(&fixture.cluster);
}
test_on!(abort_cancels_all_merged_moves: valkey; matrix: redis8);

async fn pause_cancels_a_long_transfer_and_resume_repeats_it(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, path) = crash_during_merged_transfer(dir.path(), flavor).await;
    fixture.member.post(&format!("{path}/pause"), json!({})).await.expect(200);
    let rollout = fixture.wait_for_state(&path, "paused").await;
    assert!(rollout["progress"]["slots_done"] == 64 && rollout["actions"] == json!([]), "{rollout}");
    for server in &fixture.cluster.servers {
        server.query(&match flavor {
            Flavor::Valkey => ["DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", "0"],
            _ => ["CONFIG", "SET", "rdb-key-save-delay", "0"],
        });
    }
    assert_has_all_keys(&fixture.cluster);
    assert_eq!(fixture.cluster.primaries()[1].1.slots.len(), 8192 + 64);
    fixture.member.post(&format!("{path}/resume"), json!({})).await.expect(200);
    fixture.wait_for_success(&path).await;
    assert_has_all_keys(&fixture.cluster);
}
test_on!(pause_cancels_a_long_transfer_and_resume_repeats_it: valkey, redis8);

/// Only Valkey can resume a stalled transfer.
async fn new_leader_finishes_and_rolls_back_merged_moves(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, path) = crash_during_merged_transfer(dir.path(), flavor).await;
    // A pause would cancel the stalled transfer, so the controller is held until the servers have ended it.
    let hold_file = dir.path().join("hold");
    restart_controller(&mut fixture, "after-task", &hold_file).await;
    for server in &fixture.cluster.servers {
        server.query(&["DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", "0"]);
    }
    eventually("the second transfer ends", || async { hold_file.exists() }).await;
    fixture.member.post(&format!("{path}/pause"), json!({})).await.expect(200);
    std::fs::remove_file(&hold_file).unwrap();
    wait_for(&fixture, &path, "all moves finish", |rollout| rollout["progress"]["slots_done"] == 512).await;
    fixture.member.post(&format!("{path}/rollback"), json!({})).await.expect(200);
    wait_for(&fixture, &path, "the rollback ends", |rollout| rollout["state"] == "rolled_back").await;
    assert_eq!(fixture.cluster.servers.iter().map(forks).collect::<Vec<_>>(), [2, 2]);
    assert_eq!(fixture.cluster.primaries()[0].1.slots.len(), 8192);
    assert_has_all_keys(&fixture.cluster);
}
test_on!(new_leader_finishes_and_rolls_back_merged_moves: valkey);

/// Waits until the API reports `text` about a server, and checks that the CLI and the console do too and that no
/// action has begun. Returns the first number after the server's address.
async fn wait_for_backoff(fixture: &Fixture, path: &str, server: usize, text: &str) -> u64 {
    let prefix = format!("waiting for {}: ", fixture.cluster.servers[server].address());
    let page = path.replace("/v1/", "/ui/");
    // Repeated, because a slow reply can change the message between the requests.
    eventually(text, || async {
        let rollout = fixture.member.get(path).await.expect(200);
        let progress = &rollout["progress"];
        assert!(
            rollout["state_reason"] == "moving" && progress["slots_done"] == 0 && progress["slots_in_flight"] == 0,
            "{rollout}"
        );
        let message = rollout["cause"]["message"].as_str()?;
        let detail = message.strip_prefix(&prefix).filter(|detail| detail.contains(text))?;
        assert_eq!(rollout["cause"]["code"], "backing-off");
        let cli = fixture.member.cli_ok(&["rollout", "show"]).split_whitespace().collect::<Vec<_>>().join(" ");
        let html = fixture.member.get(&page).await.expect(200);
        let value = detail.split([' ', '%']).find_map(|word| word.parse().ok());
        value.filter(|_| {
            cli.contains(message) && html.as_str().unwrap().to_lowercase().contains(&message.to_lowercase())
        })
    })
    .await
}

/// Starts a rollout that waits because its target holds 16 MiB of 64 MiB.
async fn start_with_full_target(fixture: &Fixture) -> String {
    let target = &fixture.cluster.servers[1];
    target.query(&["CONFIG", "SET", "maxmemory", "64mb"]);
    target.query(&["SETRANGE", "foo", "16777215", "x"]);
    assert!(configure(fixture, "--max-target-memory-percent 20").contains("target memory 20%"));
    let path = start_move(fixture).await;
    let percent = wait_for_backoff(fixture, &path, 1, "above the limit of 20%").await;
    assert!((25..100).contains(&percent), "{percent}");
    path
}

async fn rollout_waits_for_target_memory(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = filled(dir.path(), flavor, 2, 0).await;
    let path = start_with_full_target(&fixture).await;
    fixture.cluster.servers[1].query(&["DEL", "foo"]);
    fixture.wait_for_success(&path).await;
}
test_on!(rollout_waits_for_target_memory: redis7, redis8; matrix: valkey);

#[tokio::test(flavor = "multi_thread")]
async fn rollout_waits_for_an_unresponsive_node() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = filled(dir.path(), Flavor::Redis7, 2, 0).await;
    // The memory limit holds the rollout until the source is stopped, which preflight would reject.
    let path = start_with_full_target(&fixture).await;
    let source = &fixture.cluster.servers[0];
    source.signal("STOP");
    configure(&fixture, "--max-node-latency 500ms --max-target-memory-percent none");
    wait_for_backoff(&fixture, &path, 0, "latency is unknown").await;
    source.signal("CONT");
    fixture.wait_for_success(&path).await;
    assert!(configure(&fixture, "--max-node-latency none").contains("node latency none"));
}

#[tokio::test(flavor = "multi_thread")]
async fn backoff_shows_measured_latency_and_allows_an_abort() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = filled(dir.path(), Flavor::Redis7, 2, 0).await;
    let path = start_with_full_target(&fixture).await;
    let mut connection = fixture.cluster.servers[0].connect().unwrap();
    let stalls = std::thread::spawn(move || while connection.call(&["DEBUG", "SLEEP", "0.3"]).is_ok() {});
    configure(&fixture, "--max-node-latency 50ms");
    // The memory limit holds the rollout between two stalls. Changing it makes the leader report a new cause.
    let percent = std::cell::Cell::new(20);
    let source = fixture.cluster.servers[0].address().to_string();
    let rollout = wait_for(&fixture, &path, "the latency is reported", |rollout| {
        let message = rollout["cause"]["message"].as_str().unwrap_or_default();
        if message.ends_with(&format!(" {}%", percent.get())) {
            percent.set(percent.get() ^ 1);
            configure(&fixture, &format!("--max-target-memory-percent {}", percent.get()));
        }
        message.contains(&source) && message.ends_with(" ms, above the limit of 50 ms")
    })
    .await;
    assert_eq!(rollout["progress"]["slots_done"], 0);
    fixture.member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    fixture.cluster.servers[0].query(&["CLIENT", "KILL", "TYPE", "normal"]);
    stalls.join().unwrap();
    wait_for(&fixture, &path, "the abort ends", |rollout| rollout["state"] == "aborted").await;
}

async fn rollout_waits_for_a_lagging_replica(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = filled(dir.path(), flavor, 2, 1).await;
    let (source, replica) = (&fixture.cluster.servers[0], &fixture.cluster.servers[2]);
    fixture.cluster.wait_for_replication(0);
    replica.query(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    source.query(&["SET", "bar", &"x".repeat(50_000)]);
    configure(&fixture, "--max-replica-lag-bytes 10000");
    let path = start_move(&fixture).await;
    let lag = wait_for_backoff(&fixture, &path, 2, "above the limit of 10000 bytes").await;
    assert!((50_000..51_000).contains(&lag), "{lag}");
    replica.query(&["CLIENT", "UNPAUSE"]);
    fixture.wait_for_success(&path).await;
}
test_on!(rollout_waits_for_a_lagging_replica: redis7, valkey; matrix: redis8);

#[tokio::test(flavor = "multi_thread")]
async fn invalid_or_unenforceable_limits_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let member = controller(dir.path(), "").await;
    for (driver, flag, message) in [
        ("redis", "--max-node-latency=3s", "policy.max_node_latency"),
        ("redis", "--max-target-memory-percent=101", "policy.max_target_memory_percent"),
        ("cache", "--max-replica-lag-bytes=1", "cannot enforce"),
    ] {
        let output = member.cli(&["cluster", "create", "other", "--driver", driver, flag]);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
}
