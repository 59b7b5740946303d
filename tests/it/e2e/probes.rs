//! A cache with the default probe sends no client to a server that is down.

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::{CLUSTER, cli_json, propose, rollout, topology};
use crate::support::harness::{Member, eventually, free_port};

/// Replies to the default probe as memcached does. `clients/python/tests/test_probes.py` uses real servers.
struct Server {
    port: u16,
    address: String,
    task: JoinHandle<()>,
}

impl Server {
    async fn start() -> Self {
        Self::start_on(free_port()).await
    }

    async fn start_on(port: u16) -> Self {
        let address = format!("127.0.0.1:{port}");
        let listener = TcpListener::bind(&address).await.unwrap();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                // The controller closes a connection early if another server has replied first.
                _ = stream.read_line(&mut String::new()).await;
                _ = stream.write_all(b"ERROR\r\n").await;
            }
        });
        Self { port, address, task }
    }

    async fn stop(&mut self) {
        self.task.abort();
        assert!((&mut self.task).await.unwrap_err().is_cancelled());
    }
}

struct Fleet {
    member: Member,
    first: Server,
    _dir: TempDir,
}

impl Fleet {
    /// Starts with one server.
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let fleet = Self { member: Member::dev(dir.path()), first: Server::start().await, _dir: dir };
        fleet.member.ready().await;
        fleet.run("cluster set --approvals 0 --overlap 0s --slots-per-second 100000 --slots-per-move 1024", 0);
        fleet.run(&format!("apply --add {} --yes", fleet.first.address), 0);
        fleet
    }

    #[track_caller]
    fn run(&self, line: &str, code: i32) {
        let output = self.member.cli(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    }

    async fn assert_refused(&self, request: Value) {
        let problem = self.member.post(&format!("{CLUSTER}/plans"), request).await.expect(409);
        assert_eq!(problem["code"], "node-unreachable");
    }

    async fn assert_first_serves_all_slots(&self) {
        let topology = topology(&self.member).await;
        let shards = topology["shards"].as_array().unwrap();
        let shard = shards.iter().find(|shard| shard["primary"]["port"] == self.first.port).unwrap();
        assert_eq!(shard["ranges"], json!([[0, 16383]]));
    }

    /// Starts a slow scale-out and stops its server. Returns once the rollout waits.
    async fn stop_target_during_scale_out(&self) -> (Value, Server) {
        let mut target = Server::start().await;
        let limits = json!({"slots_per_second": 64, "slots_per_move": 64});
        let plan = propose(&self.member, json!({"add": [target.address], "limits": limits, "start": true})).await;
        target.stop().await;
        let waits = || async { (rollout(&self.member, &plan).await["cause"]["code"] == "outage").then_some(()) };
        eventually("the rollout waits", waits).await;
        (plan, target)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mistyped_address_is_refused() {
    let fleet = Fleet::start().await;
    fleet.assert_refused(json!({"add": ["127.0.0.1:1"], "start": true})).await;
    fleet.run(&format!("node set {} --port 1", fleet.first.address), 6);
    fleet.assert_first_serves_all_slots().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_to_a_dead_server_is_refused() {
    for is_replica in [false, true] {
        let fleet = Fleet::start().await;
        let (first, mut other) = (&fleet.first.address, Server::start().await);
        let option = if is_replica { format!("replica-of={first}") } else { "weight=1".to_owned() };
        fleet.run(&format!("apply --add {},{option} --yes", other.address), 0);
        other.stop().await;
        fleet.assert_refused(json!({"drain": [first], "start": true})).await;
        fleet.run(&format!("apply --drain {} --lost --yes", other.address), 0);
        fleet.assert_first_serves_all_slots().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_waits_until_its_target_returns() {
    let fleet = Fleet::start().await;
    let (plan, target) = fleet.stop_target_during_scale_out().await;
    let count_moved = async || rollout(&fleet.member, &plan).await["progress"]["slots_done"].as_u64().unwrap();
    let moved = count_moved().await;
    let _target = Server::start_on(target.port).await;
    eventually("slots move again", || async { (count_moved().await > moved).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_target_is_drained_during_its_rollout() {
    let fleet = Fleet::start().await;
    let (plan, target) = fleet.stop_target_during_scale_out().await;
    fleet.run(&format!("apply --drain {} --lost --yes", target.address), 0);
    let outcome = fleet.member.get(&format!("{}/outcome?wait=55s", plan["href"].as_str().unwrap())).await.expect(200);
    assert_eq!(outcome["state"], "failed", "the scale-out has lost its target: {outcome}");
    fleet.assert_first_serves_all_slots().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn change_that_empties_a_cache_needs_a_confirmation() {
    let fleet = Fleet::start().await;
    let before = cli_json(&fleet.member, &["cluster", "show"]);
    for change in ["--driver redis", "--driver manual", "--plain-keys true", "--hash-tags false"] {
        fleet.run(&format!("cluster set {change}"), 8);
    }
    assert_eq!(cli_json(&fleet.member, &["cluster", "show"])["revision"], before["revision"]);
    fleet.run("cluster set --driver cache --plain-keys false", 0);
    fleet.run("cluster set --driver redis --yes", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_a_running_worker_is_not_given_up() {
    let fleet = Fleet::start().await;
    let mut other = Server::start().await;
    fleet.run(&format!("apply --add {} --yes", other.address), 0);
    fleet.run("cluster set --driver manual --probe tcp --yes", 0);
    let request = json!({"drain": [other.address], "lost": true});
    let problem = fleet.member.post(&format!("{CLUSTER}/plans"), request.clone()).await.expect(409);
    assert_eq!(problem["code"], "conflict");

    other.stop().await;
    assert_eq!(propose(&fleet.member, request).await["summary"]["slots"], 8192);
}
