//! A register workload that runs through the SDK and records its history.
//!
//! Each register is the zone of a node. Reads are linearizable. Each write is conditional on a revision and stores a
//! unique value.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use slotkeeper_client::{Client, ClientError, ClusterClient};
use slotkeeper_core::domain::{ClusterName, NodeId, Zone};
use slotkeeper_core::wire::{NodePatch, NodeView};
use tokio::task::JoinHandle;

use super::Testbed;
use crate::e2e::unprobed_cache;
use crate::support::harness::{eventually, fixture};
use crate::support::linearizability::{Call, Operation, Outcome, check};

/// The initial value of every register. No client writes it.
const INITIAL: &str = "none";
const CLUSTER: &str = "registers";

/// A running workload.
pub struct Registers {
    nodes: Vec<NodeId>,
    clients: Vec<JoinHandle<()>>,
    history: Arc<History>,
}

/// The operations of all clients.
struct History {
    clock: Instant,
    stopped: AtomicBool,
    written: AtomicUsize,
    operations: Mutex<BTreeMap<NodeId, Vec<Operation>>>,
    /// The revision at which each register value was observed.
    revisions: Mutex<BTreeMap<(NodeId, String), u64>>,
}

impl Registers {
    /// Creates the registers and starts the clients. Preferred members are assigned round-robin.
    pub async fn start(testbed: &Testbed, clients: usize) -> Self {
        let member = testbed.member(0);
        member.post("/v1/clusters", unprobed_cache(CLUSTER)).await.expect(201);
        let nodes = Value::String(fixture("01-3m3r.nodes.txt"));
        member.post(&format!("/v1/clusters/{CLUSTER}/adopt"), nodes).await.expect(200);
        let nodes = cluster(&testbed.client(0)).nodes().await.unwrap();
        // Use few registers to create contention.
        let nodes: Vec<NodeId> = nodes.into_iter().take(4).map(|node| node.id).collect();
        let history = Arc::new(History {
            clock: Instant::now(),
            stopped: AtomicBool::new(false),
            written: AtomicUsize::new(0),
            operations: Mutex::default(),
            revisions: Mutex::default(),
        });
        let clients = (0..clients)
            .map(|number| {
                let worker = Worker {
                    number,
                    cluster: cluster(&testbed.client(number)),
                    nodes: nodes.clone(),
                    history: Arc::clone(&history),
                    rng: StdRng::seed_from_u64(testbed.seed.wrapping_add(number as u64)),
                };
                tokio::spawn(worker.run())
            })
            .collect();
        Self { nodes, clients, history }
    }

    /// Waits until `writes` more writes have been acknowledged.
    pub async fn wait_for_writes(&self, testbed: &Testbed, writes: usize) {
        let started = Instant::now();
        let before = self.history.written.load(Ordering::Relaxed);
        let target = before + writes;
        eventually("more writes are acknowledged", || async {
            (self.history.written.load(Ordering::Relaxed) >= target).then_some(())
        })
        .await;
        testbed.note(format!("{writes} more writes in {:?}", started.elapsed()));
    }

    /// Returns the number of acknowledged writes.
    pub fn written(&self) -> usize {
        self.history.written.load(Ordering::Relaxed)
    }

    /// Stops the clients, reads every register from every member, and waits for convergence. Asserts that each history
    /// is linearizable and matches the audit log. Returns the audit log and the term.
    pub async fn finish(self, testbed: &Testbed) -> (Vec<Value>, u64) {
        self.history.stopped.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.await.unwrap();
        }
        for index in 0..testbed.group.members.len() {
            let client = Client::builder([testbed.member(index).url.clone()]).token(testbed.member(0).token.clone());
            let cluster = cluster(&client.build().unwrap());
            for id in &self.nodes {
                read(&self.history, 100 + index, &cluster, id).await.expect("the final read failed");
            }
        }
        let (audit, term) = testbed.wait_for_convergence().await;
        let operations = self.history.operations.lock().unwrap().clone();
        for (id, operations) in &operations {
            if let Err(violation) = check(INITIAL, operations) {
                let all: Vec<String> = operations.iter().map(ToString::to_string).collect();
                panic!("node {id}: {violation}\nfull history:\n{}", all.join("\n"));
            }
        }
        let all = || operations.values().flatten();
        let count = |predicate: &dyn Fn(&Operation) -> bool| all().filter(|operation| predicate(operation)).count();
        testbed.note(format!(
            "{} operations: {} swapped, {} rejected, {} writes of unknown outcome",
            all().count(),
            count(&|operation| matches!(operation.end, Some((_, Outcome::Swapped(true))))),
            count(&|operation| matches!(operation.end, Some((_, Outcome::Swapped(false))))),
            count(&|operation| operation.end.is_none()),
        ));
        assert_audit_matches(&audit, all());
        (audit, term)
    }
}

fn cluster(client: &Client) -> ClusterClient {
    client.cluster(&ClusterName::new(CLUSTER).unwrap())
}

/// Asserts that acknowledged writes appear once, rejected writes never, and indeterminate writes at most once.
fn assert_audit_matches<'a>(audit: &[Value], operations: impl Iterator<Item = &'a Operation>) {
    let mut written: BTreeMap<&str, usize> = BTreeMap::new();
    for record in audit.iter().filter(|record| record["cluster"] == CLUSTER) {
        let updates = record["events"].as_array().unwrap().iter().filter(|event| event["event"] == "node_updated");
        for zone in updates.filter_map(|event| event["zone"].as_str()) {
            *written.entry(zone).or_default() += 1;
        }
    }
    for operation in operations {
        let Call::Swap { new, .. } = &operation.call else { continue };
        let times = written.get(new.as_str()).copied().unwrap_or_default();
        match &operation.end {
            Some((_, Outcome::Swapped(true))) => assert_eq!(times, 1, "audit record count for {operation}"),
            Some(_) => assert_eq!(times, 0, "audit record count for {operation}"),
            None => assert!(times <= 1, "{times} audit records for {operation}"),
        }
    }
}

struct Worker {
    number: usize,
    cluster: ClusterClient,
    nodes: Vec<NodeId>,
    history: Arc<History>,
    rng: StdRng,
}

impl Worker {
    async fn run(mut self) {
        let mut number = 0;
        while !self.history.stopped.load(Ordering::Relaxed) {
            let id = self.nodes[self.rng.random_range(0..self.nodes.len())].clone();
            let Some(current) = read(&self.history, self.number, &self.cluster, &id).await else { continue };
            self.pause().await;
            if self.rng.random_bool(0.6) {
                number += 1;
                self.swap(&id, &current, &format!("z{}-{number}", self.number)).await;
            }
        }
    }

    /// Sleeps briefly to limit the load and to let the value just read become stale.
    async fn pause(&mut self) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(2..25))).await;
    }

    async fn swap(&self, id: &NodeId, current: &NodeView, new: &str) {
        let start = self.history.now();
        let patch = NodePatch { zone: Some(Some(Zone::new(new).unwrap())), ..NodePatch::default() };
        let outcome = match self.cluster.set_node(id, current.revision, &patch).await {
            Ok(changed) => {
                self.history.written.fetch_add(1, Ordering::Relaxed);
                // The response may already reflect a later write by another client.
                if changed.zone.as_ref().is_some_and(|zone| zone.as_str() == new) {
                    self.history.check_revision(id, &changed);
                }
                Some(Outcome::Swapped(true))
            }
            Err(error) if error.status() == Some(412) => Some(Outcome::Swapped(false)),
            Err(error) if is_transient(&error) => None,
            Err(error) => panic!("unexpected write error: {error}"),
        };
        let end = outcome.map(|outcome| (self.history.now(), outcome));
        let call = Call::Swap { expected: value(current).to_owned(), new: new.to_owned() };
        self.history.push(id, Operation { client: self.number, call, start, end });
    }
}

async fn read(history: &History, client: usize, cluster: &ClusterClient, id: &NodeId) -> Option<NodeView> {
    let start = history.now();
    match cluster.node(id).await {
        Ok(node) => {
            history.check_revision(id, &node);
            let end = Some((history.now(), Outcome::Value(value(&node).to_owned())));
            history.push(id, Operation { client, call: Call::Read, start, end });
            Some(node)
        }
        Err(error) if is_transient(&error) => None,
        Err(error) => panic!("unexpected read error: {error}"),
    }
}

/// Returns whether the error is retryable. Such an error leaves the outcome of a write unknown.
fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Problem(problem) => problem.status == 503,
        ClientError::Unreachable { .. } | ClientError::Timeout { .. } => true,
        _ => false,
    }
}

fn value(node: &NodeView) -> &str {
    node.zone.as_ref().map_or(INITIAL, |zone| zone.as_str())
}

impl History {
    fn now(&self) -> u64 {
        u64::try_from(self.clock.elapsed().as_nanos()).unwrap()
    }

    fn push(&self, id: &NodeId, operation: Operation) {
        self.operations.lock().unwrap().entry(id.clone()).or_default().push(operation);
    }

    /// Asserts that a value is always observed at the same revision, which detects a temporarily forked history.
    fn check_revision(&self, id: &NodeId, node: &NodeView) {
        let key = (id.clone(), value(node).to_owned());
        let first = *self.revisions.lock().unwrap().entry(key).or_insert(node.revision.0);
        assert_eq!(first, node.revision.0, "revisions of {} at node {id}", value(node));
    }
}
