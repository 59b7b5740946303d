//! End-to-end tests that drive the real binary over HTTP and the CLI.

mod administration;
mod backup;
mod bootstrap;
mod cli;
mod clients;
mod comparisons;
mod console_cookie;
mod crash;
mod data_dir;
mod disk;
mod divergence;
mod events;
mod explain;
mod faults;
pub mod formats;
mod group;
mod history;
mod http_conventions;
mod idle_connections;
mod import;
mod joining;
mod large_cluster;
mod membership;
pub mod monitoring;
mod on_call;
mod open_plans;
mod peer_address;
mod peer_auth;
mod placement;
mod probes;
mod removal;
mod rest_guide;
mod scoped_tokens;
mod smoke;
mod spellings;
mod requests;
mod store_identity;
mod surfaces;
mod tls;
mod workers;

use std::collections::BTreeMap;

use reqwest::Method;
use serde_json::{Value, json};
use slotkeeper_test_support::http_client;

use crate::plan_state::state_of;
use crate::support::harness::{Member, eventually, fixture};

const CLUSTER: &str = "/v1/clusters/default";

/// Imports a `CLUSTER NODES` fixture into the default cluster. The fixture's servers do not exist, so the `cache`
/// driver replaces the `redis` driver, without probes or an overlap.
async fn import(member: &Member, name: &str) -> Value {
    if member.get(CLUSTER).await.body["driver"] == "redis" {
        configure(member, json!({"driver": "cache"})).await;
    }
    if member.get(CLUSTER).await.body["policy"]["limits"]["overlap"] == "5m" {
        configure(member, json!({"policy": {"health": {"probe": "off"}, "limits": {"overlap": "0s"}}})).await;
    }
    member.post(&format!("{CLUSTER}/adopt"), Value::String(fixture(name))).await.expect(200)
}

/// Returns the request that creates a cache cluster for servers that do not exist.
fn unprobed_cache(name: &str) -> Value {
    json!({"name": name, "driver": "cache", "policy": {"health": {"probe": "off"}}})
}

/// Lets the default cluster have servers that do not exist.
async fn turn_off_probe(member: &Member) {
    configure(member, json!({"policy": {"health": {"probe": "off"}}})).await;
}

/// Sets the limits for future plans without changing the rest of the policy.
async fn set_limits(member: &Member, limits: Value) {
    configure(member, json!({"policy": {"limits": limits}})).await;
}

/// Patches the default cluster.
async fn configure(member: &Member, body: Value) {
    member.patch(CLUSTER, body).await.expect(200);
}

/// Creates a plan and returns it.
async fn propose(member: &Member, request: Value) -> Value {
    member.propose(CLUSTER, request).await
}

/// Approves the plan with all required acknowledgements and starts its rollout.
async fn approve_and_start(approver: &Member, operator: &Member, plan: &Value) {
    let path = format!("{CLUSTER}/plans/{}", plan["id"].as_str().unwrap());
    let acks: Vec<&Value> =
        plan["checks"].as_array().unwrap().iter().filter(|c| c["needs_ack"] == true).map(|c| &c["code"]).collect();
    let body = json!({"digest": plan["digest"], "acks": acks});
    approver.post(&format!("{path}/approvals"), body).await.expect(200);
    operator.post(&format!("{path}/rollout"), json!({})).await.expect(201);
}

/// Runs a CLI command with `-o json` and parses its output.
pub fn cli_json(member: &Member, args: &[&str]) -> Value {
    let out = member.cli_ok(&[args, &["-o", "json"]].concat());
    serde_json::from_str(&out).unwrap_or_else(|error| panic!("{args:?}: {error}\n{out}"))
}

/// Returns the entry of `shard list` for the shard with this ID.
fn find_shard(member: &Member, id: &str) -> Value {
    let shards = cli_json(member, &["shard", "list"]);
    let shard = shards.as_array().unwrap().iter().find(|shard| shard["id"] == id);
    shard.unwrap_or_else(|| panic!("no shard {id} in {shards}")).clone()
}

/// Approves and starts the plan through the CLI, then waits for the rollout to succeed.
pub fn approve_and_execute(member: &Member, plan: &Value) {
    let (id, digest) = (plan["id"].as_str().unwrap(), plan["digest"].as_str().unwrap());
    let mut args = vec!["plan", "approve", id, "--digest", digest];
    let needed = plan["checks"].as_array().unwrap().iter().filter(|check| check["needs_ack"] == true);
    needed.for_each(|check| args.extend(["--ack", check["code"].as_str().unwrap()]));
    let approved = member.cli_ok(&args);
    assert!(approved.contains("is approved"), "{approved}");
    member.cli_ok(&["plan", "start", id, "--yes", "--watch"]);
    assert_eq!(cli_json(member, &["plan", "show", id])["state"], "done");
}

/// Returns the plan's rollout, or null if the request fails.
async fn rollout(member: &Member, plan: &Value) -> Value {
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    match member.request(Method::GET, &path, None).await {
        Ok(response) if response.status.is_success() => response.body,
        _ => Value::Null,
    }
}

async fn wait_for_state(member: &Member, plan: &Value, state: &str) -> Value {
    eventually(&format!("the rollout is {state}"), || async {
        let rollout = rollout(member, plan).await;
        (state_of(&rollout) == state).then_some(rollout)
    })
    .await
}

async fn wait_for_slots_done(member: &Member, plan: &Value, slots: u64) {
    eventually(&format!("{slots} slots are done"), || async {
        (rollout(member, plan).await["progress"]["slots_done"].as_u64()? >= slots).then_some(())
    })
    .await;
}

/// Starts a rollout of 4096 slots that would take over two minutes, so that it outlasts a test's faults on any machine.
/// Returns the plan.
async fn start_slow_rollout(member: &Member, overlap: &str) -> Value {
    import(member, "01-3m3r.nodes.txt").await;
    set_limits(member, json!({"slots_per_second": 1000, "overlap": overlap})).await;
    configure(member, json!({"policy": {"author_may_approve": true}})).await;
    let plan = propose(member, json!({"add": [{"name": "new-1", "host": "127.0.0.1", "port": 21003}]})).await;
    approve_and_start(member, member, &plan).await;
    throttle(member, &plan, 32).await;
    plan
}

/// Lifts the throttle of [`start_slow_rollout`], and checks that the rollout reaches its goal.
async fn finish_slow_rollout(member: &Member, plan: &Value) {
    throttle(member, plan, 1000).await;
    wait_for_state(member, plan, "done").await;
    assert_eq!(slot_counts(member).await, target_counts(plan));
}

async fn throttle(member: &Member, plan: &Value, slots_per_second: u32) {
    let path = format!("{CLUSTER}/plans/{}/rollout/throttle", plan["id"].as_str().unwrap());
    member.post(&path, json!({"slots_per_second": slots_per_second})).await.expect(200);
}

/// Waits until more slots are done than have begun to move so far.
async fn wait_for_progress(member: &Member, plan: &Value) {
    let progress = &wait_for_state(member, plan, "running").await["progress"];
    let begun = progress["slots_done"].as_u64().unwrap() + progress["slots_in_flight"].as_u64().unwrap();
    wait_for_slots_done(member, plan, begun + 1).await;
}

/// Reads the topology linearizably, because the published copy can lag an acknowledged write by 50 ms.
async fn topology(member: &Member) -> Value {
    member.get(&format!("{CLUSTER}/topology?consistency=linearizable")).await.expect(200)
}

/// Returns the current slot count of each shard.
async fn slot_counts(member: &Member) -> BTreeMap<String, u64> {
    slot_counts_in(&topology(member).await)
}

fn slot_counts_in(topology: &Value) -> BTreeMap<String, u64> {
    let count = |shard: &Value| {
        let ranges = shard["ranges"].as_array().unwrap().iter();
        ranges.map(|range| range[1].as_u64().unwrap() - range[0].as_u64().unwrap() + 1).sum()
    };
    let shards = topology["shards"].as_array().unwrap();
    shards.iter().map(|shard| (shard["id"].as_str().unwrap().to_owned(), count(shard))).collect()
}

/// Returns the slot count that each shard will have after the plan.
fn target_counts(plan: &Value) -> BTreeMap<String, u64> {
    let shards = plan["shards"].as_array().unwrap();
    shards.iter().map(|shard| (shard["id"].as_str().unwrap().to_owned(), shard["after"].as_u64().unwrap())).collect()
}

/// Long-polls the topology across restarts and leader changes, and records every version received.
struct Watcher {
    versions: std::sync::Arc<std::sync::Mutex<Vec<(u64, u64)>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Watcher {
    fn start(urls: Vec<String>, token: String) -> Self {
        let versions = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
        let recorded = versions.clone();
        let task = tokio::spawn(async move {
            let client = http_client().build().unwrap();
            let mut attempt = 0;
            loop {
                let url = &urls[attempt % urls.len()];
                attempt += 1;
                let after =
                    recorded.lock().unwrap().last().map(|(g, e)| format!("?after={g}.{e}&wait=2")).unwrap_or_default();
                let mut request = client.get(format!("{url}{CLUSTER}/topology{after}"));
                if !token.is_empty() {
                    request = request.bearer_auth(&token);
                }
                let Ok(response) = request.send().await else {
                    tokio::task::yield_now().await;
                    continue;
                };
                if response.status() == 200
                    && let Ok(body) = response.json::<Value>().await
                {
                    let version = (body["generation"].as_u64().unwrap(), body["epoch"].as_u64().unwrap());
                    recorded.lock().unwrap().push(version);
                }
            }
        });
        Self { versions, task }
    }

    /// Stops polling, asserts that the versions increase strictly, and returns them.
    fn finish(self) -> Vec<(u64, u64)> {
        self.task.abort();
        let versions = self.versions.lock().unwrap().clone();
        for pair in versions.windows(2) {
            assert!(pair[0] < pair[1], "a long poll after {:?} returned {:?}", pair[0], pair[1]);
        }
        versions
    }
}

/// Reads the audit log, asserts that it forms one chain without gaps, and returns it.
async fn verify_audit_log(member: &Member) -> Vec<Value> {
    let mut records: Vec<Value> = Vec::new();
    let mut path = "/v1/audit?limit=500".to_owned();
    loop {
        let page = eventually("an audit log page", || async {
            let response = member.get(&path).await;
            (response.status != 503).then_some(response)
        })
        .await
        .expect(200);
        records.extend(page["items"].as_array().unwrap().iter().cloned());
        match page["next"].as_str() {
            Some(cursor) => path = format!("/v1/audit?limit=500&cursor={cursor}"),
            None => break,
        }
    }
    records.sort_by_key(|record| record["seq"].as_u64().unwrap());
    for (index, record) in records.iter().enumerate() {
        assert_eq!(record["seq"], index as u64 + 1);
        let previous = if index == 0 { "" } else { records[index - 1]["hash"].as_str().unwrap() };
        assert_eq!(record["previous"], previous, "record {}", index + 1);
    }
    records
}

/// Waits for the process to exit and returns its exit code.
async fn wait_for_exit(member: &mut Member) -> i32 {
    eventually("the member exits", || {
        let exit_code = member.exit_code();
        async move { exit_code }
    })
    .await
}

/// Returns whether `stderr` has nothing but the lines that a command prints when a busy machine makes it wait.
fn has_only_progress(stderr: &str) -> bool {
    stderr.lines().all(|line| line == "waiting for the controller...")
}
