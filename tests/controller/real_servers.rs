//! Checks the model against real Redis servers with their default timers.
//!
//! Each scenario runs twice with the real controller, first on the model. After every step, the real servers must come
//! to show the same findings, and every request must have the same actions, risks and outcome.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use slotkeeper_driver::health::NetworkProber;
use slotkeeper_driver::redis::{ConnectionPool, Redis, RedisSettings};
use slotkeeper_test_support::redis::client::Client;
use slotkeeper_test_support::redis::cluster::Cluster;
use slotkeeper_test_support::redis::server::{Options, require_redis};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};

use crate::api::{Api, CLUSTER, Finding, Node, Outcome, Page, Plan};
use crate::member::Member;
use crate::model::{Power, Return, ServerNumber, Servers};
use crate::timeline::Person;

const SHARDS: usize = 3;
const SPARES: usize = 2;
/// The model has failed over and synchronized by then.
const SETTLING_TIME: Duration = Duration::from_secs(25);
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

enum Step {
    Kill(&'static [ServerNumber]),
    Start(ServerNumber, Return),
    /// Starts the server again before its peers have noticed.
    Restart(ServerNumber, Return),
    OpenSlot {
        from: ServerNumber,
        to: ServerNumber,
    },
    RemoveReplica(ServerNumber),
    /// In the body, `"@N"` stands for the address of server N.
    Request(Value),
}

#[test]
fn model_adds_and_drains_as_redis_does() {
    let add = json!({
        "add": ["@7", {"address": "@8", "replica_of": "@7"}],
        "move_slots": {"ranges": [[0, 63]], "to": "@7"},
    });
    let switchover = json!({"switchover": {"shard": "@7"}});
    compare(1, &[Step::Request(add), Step::Request(switchover), Step::Request(json!({"drain_shards": ["@8"]}))]);
}

#[test]
fn model_fails_over_and_returns_as_redis_does() {
    let repair = Step::Request(json!({"repair": true}));
    compare(1, &[Step::Kill(&[1, 5]), Step::Start(5, Return::WithFiles), Step::Start(1, Return::Empty), repair]);
}

#[test]
fn model_replaces_an_emptied_primary_as_redis_does() {
    compare(1, &[Step::Restart(2, Return::Empty), Step::Request(json!({"repair": true}))]);
}

#[test]
fn model_shows_the_work_of_other_tools_as_redis_does() {
    compare(1, &[Step::OpenSlot { from: 1, to: 2 }, Step::RemoveReplica(6), Step::Request(json!({"repair": true}))]);
}

#[test]
fn model_gives_up_a_shard_as_redis_does() {
    compare(0, &[Step::Kill(&[3]), Step::Request(json!({"add": ["@4"], "drain": ["@3"], "lost": true}))]);
}

#[test]
fn model_loses_its_majority_as_redis_does() {
    let replace = json!({"add": [{"address": "@7", "replica_of": "@1"}], "drain": ["@1", "@2"], "lost": true});
    let give_up = json!({"drain": ["@1", "@2"], "lost": true});
    compare(1, &[Step::Kill(&[1, 2]), Step::Request(replace), Step::Request(give_up)]);
}

/// What a user has seen of one step.
#[derive(Debug, Default, PartialEq)]
struct Observation {
    /// The kinds of action, the risks, and the outcome, if the step is a request.
    request: Vec<String>,
    /// The code, the servers and the kind of remedy of each finding afterwards.
    findings: BTreeSet<String>,
}

fn compare(replicas: usize, steps: &[Step]) {
    require_redis();
    let simulated = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let expected = simulated.block_on(run_on_model(replicas, steps));
    // Two runs that both stop early would agree.
    let last = expected.last().unwrap();
    assert!(last.findings.is_empty() && last.request.last().unwrap().starts_with("done"), "{expected:#?}");

    let dir = tempfile::tempdir().unwrap();
    let mut cluster =
        Cluster::start(dir.path(), SHARDS, replicas, &Options { node_timeout_ms: 15_000, ..Options::default() });
    cluster.skip_final_check("the scenario compares the findings instead");
    for _ in 0..SPARES {
        cluster.add_server();
    }
    let mut client = Client::new(cluster.addresses()[..SHARDS].to_vec(), &cluster.options.access);
    for key in (0..128).map(|number| format!("key:{number}")) {
        client.call(key.as_bytes(), &["SET", &key, "value"]);
    }
    let runtime = Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(run_on_redis(&mut cluster, steps, &expected));
}

async fn run_on_model(replicas: usize, steps: &[Step]) -> Vec<Observation> {
    let servers = Servers::new();
    servers.change(|model| model.form_cluster(SHARDS, replicas));
    let count = SHARDS * (1 + replicas) + SPARES;
    let addresses = (1..=count).map(|number| servers.read().server(number).address.to_string()).collect();
    let member = Member::start(Arc::new(servers.clone()), Arc::new(servers.clone())).await;
    let user = User::adopt(&member.api, addresses).await;
    let mut observations = Vec::new();
    for step in steps {
        servers.change(|model| match *step {
            Step::Kill(numbers) => numbers.iter().for_each(|number| model.stop(*number, Power::Refusing)),
            Step::Start(number, returns) => model.start(number, returns),
            Step::Restart(number, returns) => {
                model.stop(number, Power::Refusing);
                model.start(number, returns);
            }
            Step::OpenSlot { from, to } => model.open_slot(from, to),
            Step::RemoveReplica(number) => assert!(model.remove_replica(number)),
            Step::Request(_) => {}
        });
        let request = user.perform(step).await;
        sleep(SETTLING_TIME).await;
        observations.push(Observation { request, findings: user.list_findings().await });
    }
    observations
}

async fn run_on_redis(cluster: &mut Cluster, steps: &[Step], expected: &[Observation]) {
    let redis = Redis::new(Arc::new(ConnectionPool::new(RedisSettings::default())));
    let member = Member::start(Arc::new(redis), Arc::new(NetworkProber::new(RedisSettings::default()))).await;
    let user = User::adopt(&member.api, cluster.addresses().iter().map(ToString::to_string).collect()).await;
    for (index, (step, expected)) in steps.iter().zip(expected).enumerate() {
        change_servers(cluster, step);
        // A finding can show before the servers have finished their reaction, as the model has by now.
        let started = Instant::now();
        let mut seen = Observation { request: user.perform(step).await, ..Observation::default() };
        loop {
            seen.findings = user.list_findings().await;
            let has_settled = matches!(step, Step::Request(_)) || started.elapsed() >= SETTLING_TIME;
            if (seen.findings == expected.findings && has_settled) || started.elapsed() > TIMEOUT {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        assert_eq!(seen, *expected, "Redis (left) and the model differ after step {}", index + 1);
    }
}

fn change_servers(cluster: &mut Cluster, step: &Step) {
    match *step {
        Step::Kill(numbers) => numbers.iter().for_each(|number| cluster.servers[number - 1].kill_9()),
        Step::Start(number, returns) | Step::Restart(number, returns) => {
            let server = &mut cluster.servers[number - 1];
            if server.is_running() {
                server.kill_9();
            }
            if returns == Return::Empty {
                std::fs::remove_dir_all(&server.dir).unwrap();
                std::fs::create_dir(&server.dir).unwrap();
            }
            server.restart();
        }
        Step::OpenSlot { from, to } => {
            let target = cluster.servers[to - 1].id();
            cluster.servers[from - 1].query(&["CLUSTER", "SETSLOT", "0", "MIGRATING", &target]);
        }
        Step::RemoveReplica(number) => {
            let seed = cluster.servers[0].address().to_string();
            let output = cluster.redis_cli(&["--cluster", "del-node", &seed, &cluster.servers[number - 1].id()]);
            assert!(output.status.success(), "{output:?}");
        }
        Step::Request(_) => {}
    }
}

struct User<'a> {
    api: &'a Api,
    /// By the number of the server, from 1.
    addresses: Vec<String>,
}

#[derive(Deserialize)]
struct Drift {
    drift: Vec<Finding>,
}

impl<'a> User<'a> {
    async fn adopt(api: &'a Api, addresses: Vec<String>) -> Self {
        let cluster = json!({"name": "main", "driver": "redis", "policy": {"healing": "report"}});
        api.send(Person::Admin, "POST", "/v1/clusters", &cluster).await.require_success();
        let seed = json!({"seed": addresses[0]});
        api.send(Person::Admin, "POST", &format!("{CLUSTER}/adopt"), &seed).await.require_success();
        Self { api, addresses }
    }

    /// Returns `@N` for an address of server N.
    fn name_server(&self, address: &str) -> String {
        let index = self.addresses.iter().position(|known| address.split(' ').next() == Some(known));
        format!("@{}", index.unwrap_or_else(|| panic!("no server has the address {address}")) + 1)
    }

    async fn list_findings(&self) -> BTreeSet<String> {
        let drift: Drift = self.api.get("/drift").await.unwrap();
        let nodes: Page<Node> = self.api.get("/nodes").await.unwrap();
        let mut findings = BTreeSet::new();
        for finding in drift.drift {
            let named = nodes.items.iter().filter(|node| finding.nodes.contains(&node.id));
            let servers: BTreeSet<String> = named.map(|node| self.name_server(&node.address)).collect();
            let remedy = finding.remedy.map(|remedy| remedy.kind).unwrap_or_default();
            findings.insert(format!("{} {} {remedy}", finding.code, Vec::from_iter(servers).join(",")));
        }
        findings
    }

    /// If `step` is a request, proposes and approves it, and waits until it has ended or is blocked.
    async fn perform(&self, step: &Step) -> Vec<String> {
        let Step::Request(body) = step else { return Vec::new() };
        let mut text = body.to_string();
        for (index, address) in self.addresses.iter().enumerate() {
            text = text.replace(&format!("\"@{}\"", index + 1), &format!("\"{address}\""));
        }
        let mut body: Value = text.parse().unwrap();
        body["start"] = json!(true);
        let reply = self.api.send(Person::Ann, "POST", &format!("{CLUSTER}/plans"), &body).await;
        if !reply.is_success() {
            return vec![format!("refused with {}", reply.code())];
        }
        let plan: Plan = serde_json::from_value(reply.body["plan"].clone()).unwrap();
        let approval = json!({"digest": plan.digest, "acks": plan.required_acks});
        let path = format!("/plans/{}", plan.id);
        self.api
            .send(Person::Reviewer, "POST", &format!("{CLUSTER}{path}/approvals"), &approval)
            .await
            .require_success();

        let started = Instant::now();
        let outcome = loop {
            let outcome: Outcome = self.api.get(&format!("{path}/outcome?wait=5s")).await.unwrap();
            if !outcome.is_in_progress() || started.elapsed() > TIMEOUT {
                break outcome;
            }
        };
        let mut seen: Vec<String> = plan.actions.iter().map(|action| action.kind.clone()).collect();
        seen.dedup();
        seen.extend(plan.required_acks.iter().map(|ack| format!("risk {ack}")));
        seen.push(format!("{}, waits for {}", outcome.state.word(), outcome.wait_code()));
        seen
    }
}
