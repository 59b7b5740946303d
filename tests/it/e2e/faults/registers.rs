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
use serde_json::{Value, json};
use slotkeeper::client::{Client, ClientError, Cluster};
use slotkeeper::domain::{ClusterName, NodeId, Zone};
use slotkeeper::wire::{NodePatch, NodeView};
use tokio::task::JoinHandle;

use super::Trial;
use crate::harness::{eventually, fixture};
use crate::linearizability::{Answer, Call, Operation, check};

/// The initial value of every register. No client writes it.
const FIRST: &str = "none";
const CLUSTER: &str = "registers";

/// A running workload.
pub struct Registers {
    nodes: Vec<NodeId>,
    clients: Vec<JoinHandle<()>>,
    history: Arc<Record>,
}

/// The operations of all clients.
struct Record {
    clock: Instant,
    stopped: AtomicBool,
    written: AtomicUsize,
    operations: Mutex<BTreeMap<NodeId, Vec<Operation>>>,
    /// The revision at which each register value was observed.
    revisions: Mutex<BTreeMap<(NodeId, String), u64>>,
}

impl Registers {
    /// Creates the registers and starts the clients. Preferred members are assigned round-robin.
    pub async fn start(trial: &Trial, clients: usize) -> Self {
        let member = trial.member(0);
        member.post("/v1/clusters", json!({"name": CLUSTER, "driver": "flip"})).await.expect(201);
        let nodes = Value::String(fixture("01-3m3r.nodes.txt"));
        member.post(&format!("/v1/clusters/{CLUSTER}/import"), nodes).await.expect(200);
        let nodes = cluster(&trial.client(0)).nodes().await.unwrap();
        // Use few registers to create contention.
        let nodes: Vec<NodeId> = nodes.into_iter().take(4).map(|node| node.id).collect();
        let history = Arc::new(Record {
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
                    cluster: cluster(&trial.client(number)),
                    nodes: nodes.clone(),
                    history: Arc::clone(&history),
                    random: StdRng::seed_from_u64(trial.seed.wrapping_add(number as u64)),
                };
                tokio::spawn(worker.work())
            })
            .collect();
        Self { nodes, clients, history }
    }

    /// Waits until `writes` more writes have been acknowledged.
    pub async fn go_on(&self, trial: &Trial, writes: usize) {
        let started = Instant::now();
        let before = self.history.written.load(Ordering::Relaxed);
        let wanted = before + writes;
        eventually("more writes are acknowledged", || async {
            (self.history.written.load(Ordering::Relaxed) >= wanted).then_some(())
        })
        .await;
        trial.note(format!("{writes} more writes in {:?}", started.elapsed()));
    }

    /// Returns the number of acknowledged writes.
    pub fn written(&self) -> usize {
        self.history.written.load(Ordering::Relaxed)
    }

    /// Stops the clients, reads every register from every member, and waits for convergence. Asserts that each history
    /// is linearizable and matches the audit log. Returns the audit log and the term.
    pub async fn finish(self, trial: &Trial) -> (Vec<Value>, u64) {
        self.history.stopped.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.await.unwrap();
        }
        for index in 0..trial.group.members.len() {
            let client = Client::builder([trial.member(index).url.clone()]).token(trial.member(0).token.clone());
            let cluster = cluster(&client.build().unwrap());
            for id in &self.nodes {
                read(&self.history, 100 + index, &cluster, id).await.expect("the final read failed");
            }
        }
        let (audit, term) = trial.all_agree().await;
        let operations = self.history.operations.lock().unwrap().clone();
        for (id, operations) in &operations {
            if let Err(violation) = check(FIRST, operations) {
                let all: Vec<String> = operations.iter().map(ToString::to_string).collect();
                panic!("node {id}: {violation}\nfull history:\n{}", all.join("\n"));
            }
        }
        let all = || operations.values().flatten();
        let count = |predicate: &dyn Fn(&Operation) -> bool| all().filter(|operation| predicate(operation)).count();
        trial.note(format!(
            "{} operations: {} swapped, {} rejected, {} writes of unknown outcome",
            all().count(),
            count(&|operation| matches!(operation.end, Some((_, Answer::Swapped(true))))),
            count(&|operation| matches!(operation.end, Some((_, Answer::Swapped(false))))),
            count(&|operation| operation.end.is_none()),
        ));
        audit_has_each_once(&audit, all());
        (audit, term)
    }
}

fn cluster(client: &Client) -> Cluster {
    client.cluster(&ClusterName::new(CLUSTER).unwrap())
}

/// Asserts that acknowledged writes appear once, rejected writes never, and indeterminate writes at most once.
fn audit_has_each_once<'a>(audit: &[Value], operations: impl Iterator<Item = &'a Operation>) {
    let mut written: BTreeMap<&str, usize> = BTreeMap::new();
    for record in audit.iter().filter(|record| record["cluster"] == CLUSTER) {
        if let Some((_, zone)) = record["summary"].as_str().unwrap().rsplit_once(", zone ") {
            *written.entry(zone).or_default() += 1;
        }
    }
    for operation in operations {
        let Call::Swap { new, .. } = &operation.call else { continue };
        let times = written.get(new.as_str()).copied().unwrap_or_default();
        match &operation.end {
            Some((_, Answer::Swapped(true))) => assert_eq!(times, 1, "audit record count for {operation}"),
            Some(_) => assert_eq!(times, 0, "audit record count for {operation}"),
            None => assert!(times <= 1, "{times} audit records for {operation}"),
        }
    }
}

struct Worker {
    number: usize,
    cluster: Cluster,
    nodes: Vec<NodeId>,
    history: Arc<Record>,
    random: StdRng,
}

impl Worker {
    async fn work(mut self) {
        let mut number = 0;
        while !self.history.stopped.load(Ordering::Relaxed) {
            let id = self.nodes[self.random.random_range(0..self.nodes.len())].clone();
            let Some(seen) = read(&self.history, self.number, &self.cluster, &id).await else { continue };
            self.rest().await;
            if self.random.random_bool(0.6) {
                number += 1;
                self.swap(&id, &seen, &format!("z{}-{number}", self.number)).await;
            }
        }
    }

    /// Sleeps briefly to limit the load and to let the value just read become stale.
    async fn rest(&mut self) {
        tokio::time::sleep(Duration::from_millis(self.random.random_range(2..25))).await;
    }

    async fn swap(&self, id: &NodeId, seen: &NodeView, new: &str) {
        let from = self.history.now();
        let patch = NodePatch { zone: Some(Some(Zone::new(new).unwrap())), ..NodePatch::default() };
        let answer = match self.cluster.set_node(id, seen.revision, &patch).await {
            Ok(changed) => {
                self.history.written.fetch_add(1, Ordering::Relaxed);
                // The response may already reflect a later write by another client.
                if changed.node.zone.as_ref().is_some_and(|zone| zone.as_str() == new) {
                    self.history.check_revision(id, &changed.node);
                }
                Some(Answer::Swapped(true))
            }
            Err(error) if error.status() == Some(412) => Some(Answer::Swapped(false)),
            Err(error) if is_passing(&error) => None,
            Err(error) => panic!("unexpected write error: {error}"),
        };
        let end = answer.map(|answer| (self.history.now(), answer));
        let call = Call::Swap { expected: value(seen).to_owned(), new: new.to_owned() };
        self.history.keep(id, Operation { client: self.number, call, from, end });
    }
}

async fn read(history: &Record, client: usize, cluster: &Cluster, id: &NodeId) -> Option<NodeView> {
    let from = history.now();
    match cluster.node(id).await {
        Ok(node) => {
            history.check_revision(id, &node);
            let end = Some((history.now(), Answer::Value(value(&node).to_owned())));
            history.keep(id, Operation { client, call: Call::Read, from, end });
            Some(node)
        }
        Err(error) if is_passing(&error) => None,
        Err(error) => panic!("unexpected read error: {error}"),
    }
}

/// Returns whether the error is retryable. Such an error leaves the outcome of a write unknown.
fn is_passing(error: &ClientError) -> bool {
    match error {
        ClientError::Problem(problem) => problem.status == 503,
        ClientError::Unreachable { .. } | ClientError::Timeout { .. } => true,
        _ => false,
    }
}

fn value(node: &NodeView) -> &str {
    node.zone.as_ref().map_or(FIRST, |zone| zone.as_str())
}

impl Record {
    fn now(&self) -> u64 {
        u64::try_from(self.clock.elapsed().as_nanos()).unwrap()
    }

    fn keep(&self, id: &NodeId, operation: Operation) {
        self.operations.lock().unwrap().entry(id.clone()).or_default().push(operation);
    }

    /// Asserts that a value is always observed at the same revision, which detects a temporarily forked history.
    fn check_revision(&self, id: &NodeId, node: &NodeView) {
        let key = (id.clone(), value(node).to_owned());
        let first = *self.revisions.lock().unwrap().entry(key).or_insert(node.revision.0);
        assert_eq!(first, node.revision.0, "revisions of {} at node {id}", value(node));
    }
}
