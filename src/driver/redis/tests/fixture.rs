//! Clusters of real servers on loopback.

mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use redis::{Cmd, Value};

use super::binaries;
use crate::cluster_nodes::{self, Role};
use crate::domain::{
    Action, ActionId, ActionKind, ClusterId, ClusterName, DriverKind, Epoch, Generation, NodeId, PlanId, ShardId, Slot,
    SlotRange, Topology, TopologyShard, Version,
};
use crate::driver::redis::{ConnectionPool, Redis, Settings};
use crate::driver::{Direction, Driver as _, DriverError, Job, Lease, ProgressReporter};

pub use self::server::Server;
pub use crate::test_support::free_port;

/// Upper bound for any wait in these tests.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A running cluster. `servers` lists the primaries, then the first replica of each, then the second, and so on.
pub struct Cluster {
    pub servers: Vec<Server>,
    primaries: usize,
    pub name: ClusterName,
    skip_check_reason: OnceLock<&'static str>,
}

impl Cluster {
    /// Starts `primaries` nodes that share the slots evenly and `empty` nodes without slots, each with `replicas`
    /// replicas.
    pub fn start(primaries: usize, empty: usize, replicas: usize, extra_args: &[&str]) -> Self {
        Self::start_with(&binaries::default_server(), (primaries, empty, replicas), extra_args)
    }

    /// Like [`Self::start`], with the given server binary.
    pub fn start_with(binary: &Path, (primaries, empty, replicas): (usize, usize, usize), extra_args: &[&str]) -> Self {
        let all = primaries + empty;
        let servers: Vec<Server> = (0..all * (1 + replicas)).map(|_| Server::start_with(binary, extra_args)).collect();
        for (index, server) in servers.iter().enumerate() {
            server.call(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
            if index < primaries {
                let (first, last) = (index * 16384 / primaries, (index + 1) * 16384 / primaries - 1);
                server.call(&["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &last.to_string()]);
            }
            // Send `CLUSTER MEET` for every pair of servers, which is faster than waiting for gossip.
            for other in &servers[..index] {
                server.call(&["CLUSTER", "MEET", "127.0.0.1", &other.port.to_string()]);
            }
        }
        let name = ClusterName::new("live").unwrap();
        let cluster = Self { servers, primaries: all, name, skip_check_reason: OnceLock::new() };
        cluster.wait("all nodes know each other", || {
            cluster.servers.iter().all(|server| {
                let text = server.text(&["CLUSTER", "NODES"]);
                text.lines().count() == cluster.servers.len() && !text.contains("handshake")
            })
        });
        for index in 0..all * replicas {
            let primary = cluster.servers[index % all].id();
            cluster.servers[all + index].call(&["CLUSTER", "REPLICATE", primary.as_str()]);
        }
        cluster.wait("all nodes know every replica", || {
            let knows_replicas =
                |server: &Server| server.text(&["CLUSTER", "NODES"]).matches("slave").count() == all * replicas;
            cluster.servers.iter().all(knows_replicas)
        });
        cluster.settle();
        cluster
    }

    /// Polls until `condition` is true. Panics after [`TIMEOUT`].
    pub fn wait(&self, description: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !condition() {
            assert!(Instant::now() < deadline, "timed out waiting until {description}; {}", self.views());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn views(&self) -> String {
        let view = |server: &Server| format!("{}:\n{}", server.port, server.text(&["CLUSTER", "NODES"]));
        self.running().map(view).collect::<Vec<_>>().join("\n")
    }

    /// Waits until every running server reports `cluster_state:ok` and every replica is connected to its primary.
    pub fn settle(&self) {
        self.wait("the cluster is healthy", || {
            self.running().all(|server| {
                let healthy = server.try_call(&["CLUSTER", "INFO"]).is_ok_and(|info| {
                    let Value::BulkString(text) = info else { return false };
                    String::from_utf8_lossy(&text).contains("cluster_state:ok")
                });
                let in_sync =
                    server.is_primary() || server.text(&["INFO", "replication"]).contains("master_link_status:up");
                healthy && in_sync
            })
        });
    }

    /// Waits until the server's replicas reach its current replication offset. `WAIT` would not work here, because it
    /// covers only the writes of its own connection.
    pub fn settle_replicas(&self, index: usize) {
        let written = self.servers[index].offset("master_repl_offset");
        let primary = format!("master_port:{}", self.servers[index].port);
        let replicas: Vec<&Server> = self
            .running()
            .filter(|server| !server.is_primary() && server.text(&["INFO", "replication"]).contains(&primary))
            .collect();
        assert!(!replicas.is_empty(), "{} has no replica", self.servers[index].port);
        self.wait("the replicas are in sync", || {
            replicas.iter().all(|replica| replica.offset("slave_repl_offset") >= written)
        });
    }

    /// Returns the running servers that are currently primaries.
    pub fn primaries(&self) -> impl Iterator<Item = &Server> {
        self.running().filter(|server| server.is_primary())
    }

    fn running(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.is_running())
    }

    /// Kills a primary, waits for the failover and returns the index of the promoted replica.
    pub fn fail_over(&mut self, index: usize) -> usize {
        self.servers[index].kill();
        let replicas: Vec<usize> =
            (self.primaries..self.servers.len()).filter(|n| (n - self.primaries) % self.primaries == index).collect();
        let mut promoted = None;
        self.wait("a replica is promoted", || replicas.iter().any(|replica| self.servers[*replica].is_primary()));
        for replica in replicas {
            if self.servers[replica].is_primary() {
                promoted = Some(replica);
            }
        }
        let promoted = promoted.unwrap();
        let new = self.servers[promoted].id();
        self.wait("all nodes know the new primary", || {
            self.running().all(|server| server.view().node(&new).is_some_and(|entry| entry.role == Role::Master))
        });
        promoted
    }

    /// Builds a topology from the current view of the first running server, ignoring open slots.
    pub fn topology(&self) -> Topology {
        let text = self.running().next().unwrap().text(&["CLUSTER", "NODES"]);
        let text: String = text.lines().map(|line| line.split(" [").next().unwrap().to_owned() + "\n").collect();
        topology_from(&text)
    }

    /// The shard whose primary is this server.
    pub fn shard(&self, index: usize) -> ShardId {
        ShardId::new(self.servers[index].id().as_str()).unwrap()
    }

    /// A job that moves slots between the shards of two servers.
    pub fn job(&self, topology: &Arc<Topology>, from: usize, to: usize, ranges: &[(u16, u16)]) -> Job {
        let ranges = ranges
            .iter()
            .map(|(first, last)| SlotRange::new(Slot::new(*first).unwrap(), Slot::new(*last).unwrap()).unwrap());
        let kind = ActionKind::MoveSlots { from: self.shard(from), to: self.shard(to), ranges: ranges.collect() };
        self.job_for(topology, kind)
    }

    /// Returns a job for an arbitrary action.
    pub fn job_for(&self, topology: &Arc<Topology>, kind: ActionKind) -> Job {
        Job {
            cluster: self.name.clone(),
            plan: PlanId::new("p-test").unwrap(),
            action: Action { id: ActionId(1), kind },
            direction: Direction::Forward,
            topology: Arc::clone(topology),
            limits: DriverKind::Redis.default_limits(),
            acks: Arc::new(BTreeSet::new()),
            came_from: None,
            failed_over: BTreeSet::new(),
            resumed: false,
            ending: false,
            lease: Lease::new(1, || true),
            progress: ProgressReporter::default(),
        }
    }

    /// Executes the job with a new driver.
    pub async fn execute(&self, job: &Job) -> Result<(), DriverError> {
        driver(Settings::default()).execute(job).await
    }

    /// Runs a blocked job until it reports a wait reason, then drops it and returns the reason.
    pub async fn wait_reason(&self, job: &Job) -> String {
        let first_reason = async {
            loop {
                if let Some((_, reason)) = job.progress.first_waiting() {
                    return reason.to_string();
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            result = self.execute(job) => panic!("{result:?}"),
            reason = first_reason => reason,
        }
    }

    /// Returns the slot's owner and its `MIGRATING` or `IMPORTING` flag according to each running primary, keyed by
    /// port.
    pub fn slot_views(&self, slot: u16) -> BTreeMap<u16, (Option<NodeId>, Option<String>)> {
        let slot = Slot::new(slot).unwrap();
        let primaries = self.running().filter(|server| server.is_primary());
        primaries
            .map(|server| {
                let view = server.view();
                let owner = view.owner(slot).map(|owner| owner.id.clone());
                (server.port, (owner, view.flag(slot).map(ToString::to_string)))
            })
            .collect()
    }

    /// Waits until all running primaries agree that server `index` owns the slot and none has it open.
    pub fn assert_owned(&self, slot: u16, index: usize) {
        let owner = self.servers[index].id();
        self.wait(&format!("{slot} belongs to {owner}, and is closed: {:?}", self.slot_views(slot)), || {
            self.slot_views(slot).values().all(|(reported, open)| reported.as_ref() == Some(&owner) && open.is_none())
        });
    }

    /// Waits until `redis-cli --cluster check` passes.
    pub fn assert_healthy(&self) {
        let address = format!("127.0.0.1:{}", self.running().next().unwrap().port);
        let check = || {
            let output = Command::new("redis-cli").args(["--cluster", "check", &address]).output().unwrap();
            let report = String::from_utf8_lossy(&output.stdout).into_owned();
            let healthy = output.status.success()
                && report.contains("All nodes agree")
                && report.contains("All 16384 slots covered")
                && !report.contains("WARNING")
                && !report.contains("[ERR]");
            (!healthy).then_some(report)
        };
        if let Some(report) = check() {
            self.wait(&format!("the cluster check passes: {report}"), || check().is_none());
        }
    }

    /// Disables the health check on drop, for tests that deliberately leave the cluster damaged.
    pub fn skip_final_check(&self, reason: &'static str) {
        self.skip_check_reason.set(reason).expect("the final check is already disabled");
    }

    /// Runs the command on the primary that owns the key's slot.
    pub fn on_owner<T: redis::FromRedisValue>(&self, key: &[u8], command: &Cmd) -> T {
        let slot = Slot::of_key(key);
        let server = self.running().find(|server| {
            server.is_primary() && server.view().owner(slot).is_some_and(|owner| owner.id == server.id())
        });
        let mut connection = server.expect("the slot's owner is running").connect().unwrap();
        command.query(&mut connection).unwrap()
    }
}

impl Drop for Cluster {
    /// Asserts that the test left the cluster healthy.
    fn drop(&mut self) {
        if let Some(reason) = self.skip_check_reason.get() {
            println!("skipping the final cluster check: {reason}");
        } else if !std::thread::panicking() && self.running().next().is_some() {
            self.assert_healthy();
        }
    }
}

pub fn driver(settings: Settings) -> Redis {
    Redis::new(Arc::new(ConnectionPool::new(settings)))
}

/// Returns a key that hashes to `slot` and is distinct for each `number`.
pub fn key_in(slot: u16, number: usize) -> Vec<u8> {
    /// A cache for the search for numeric hash tags: the next number to try, and the first tag found for each slot.
    static TAGS: Mutex<(u32, [Option<u32>; 16384])> = Mutex::new((0, [None; 16384]));
    let (next, tags) = &mut *TAGS.lock().unwrap();
    let tag = loop {
        if let Some(tag) = tags[usize::from(slot)] {
            break tag;
        }
        tags[usize::from(Slot::of_key(format!("t{next}").as_bytes()).get())].get_or_insert(*next);
        *next += 1;
    };
    format!("{{t{tag}}}:{number}").into_bytes()
}

/// Builds a topology from `CLUSTER NODES` output. Each shard has the id of its primary.
pub fn topology_from(text: &str) -> Topology {
    let adopted = cluster_nodes::adopt(text.as_bytes(), None).unwrap();
    let node = |id: &NodeId| adopted.nodes.iter().find(|node| node.id == *id).unwrap().clone();
    let shards = adopted.shards.iter().map(|shard| TopologyShard {
        id: shard.id.clone(),
        weight: shard.weight,
        state: shard.state,
        primary: node(&shard.primary),
        replicas: shard.replicas.iter().map(node).collect(),
    });
    Topology {
        cluster_id: ClusterId::new("live-1").unwrap(),
        version: Version { generation: Generation(1), epoch: Epoch(1) },
        shards: shards.collect(),
        table: adopted.table,
        moving: Vec::new(),
    }
}
