//! Simulated clients that read and write registers, poll topologies and report their observations to the oracle.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::Method;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use slotkeeper_core::domain::{Epoch, Generation, Version};
use tokio::time::sleep;

use super::member::{Machine, host, is_set};
use super::net::{ApiResponse, request};
use super::oracle::Oracle;

const NODES: &str = "\
aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa 10.0.0.1:7000@17000 myself,master - 0 0 1 connected 0-8191
bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb 10.0.0.2:7000@17000 master - 0 0 2 connected 8192-16383
";
const REGISTERS: [&str; 2] = ["aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"];

/// State shared by all clients of a run.
pub struct Clients {
    pub oracle: Arc<Mutex<Oracle>>,
    pub machines: Vec<Arc<Machine>>,
    /// Hosts that clients send requests to.
    pub members: Mutex<Vec<u64>>,
    /// Whether this run changes the membership.
    reconfigure: bool,
    pub seed: u64,
    pub serial: AtomicU64,
    /// Both clusters have been imported.
    ready: AtomicBool,
    /// Clients shorten their pauses while this is set.
    pub burst: AtomicBool,
    /// A host to destroy as soon as the group can tolerate its loss.
    pub kill_target: Mutex<Option<u64>>,
    /// Fault injection has ended, so clients finish the operations in progress.
    pub healed: AtomicBool,
    /// A write that started after healing was acknowledged.
    pub wrote_after_heal: AtomicBool,
    /// No rollout is in progress.
    pub rollouts_done: AtomicBool,
    /// All destroyed members have been removed from the group.
    pub membership_done: AtomicBool,
    pub stop: AtomicBool,
}

impl Clients {
    pub fn new(oracle: Arc<Mutex<Oracle>>, machines: Vec<Arc<Machine>>, reconfigure: bool, seed: u64) -> Self {
        let members = machines.iter().filter(|machine| machine.is_active()).map(|machine| machine.number).collect();
        Self {
            oracle,
            machines,
            members: Mutex::new(members),
            reconfigure,
            seed,
            serial: AtomicU64::new(0),
            ready: AtomicBool::new(false),
            burst: AtomicBool::new(false),
            kill_target: Mutex::default(),
            healed: AtomicBool::new(false),
            wrote_after_heal: AtomicBool::new(false),
            rollouts_done: AtomicBool::new(false),
            membership_done: AtomicBool::new(!reconfigure),
            stop: AtomicBool::new(false),
        }
    }

    pub fn with_oracle(&self, update: impl FnOnce(&mut Oracle)) {
        update(&mut self.oracle.lock().unwrap());
    }

    pub fn stopped(&self) -> bool {
        is_set(&self.stop)
    }

    pub fn healed(&self) -> bool {
        is_set(&self.healed)
    }
}

/// Runs every client until they are stopped.
pub async fn run(clients: Arc<Clients>) -> turmoil::Result {
    let machines = clients.machines.iter().cloned();
    let polls = machines.map(|machine| tokio::spawn(Client::new(&clients, 100 + machine.number).follow(machine)));
    let mut tasks: Vec<_> = polls.collect();
    Client::new(&clients, 0).prepare().await;
    clients.ready.store(true, Ordering::Relaxed);
    for number in 1..=2 {
        tasks.push(tokio::spawn(Client::new(&clients, number).write_registers()));
    }
    tasks.push(tokio::spawn(Client::new(&clients, 3).read_registers()));
    tasks.push(tokio::spawn(Client::new(&clients, 4).roll_out()));
    if clients.reconfigure {
        tasks.push(tokio::spawn(Client::new(&clients, 5).change_membership()));
    }
    for task in tasks {
        task.await?;
    }
    Ok(())
}

pub struct Client {
    pub shared: Arc<Clients>,
    number: u64,
    pub rng: SmallRng,
}

impl Client {
    fn new(shared: &Arc<Clients>, number: u64) -> Self {
        let rng = SmallRng::seed_from_u64(shared.seed.wrapping_mul(1009).wrapping_add(number));
        Self { shared: Arc::clone(shared), number, rng }
    }

    fn random_member(&mut self) -> String {
        let members = self.shared.members.lock().unwrap();
        host(members[self.rng.random_range(0..members.len())])
    }

    pub async fn pause(&mut self, max_ms: u64) {
        let max_ms = if is_set(&self.shared.burst) { max_ms.min(40) } else { max_ms };
        sleep(Duration::from_millis(self.rng.random_range(1..=max_ms))).await;
    }

    /// Sends one request. A request sent before healing may have been lost, so it is abandoned soon after healing.
    async fn send(
        &self,
        to: &str,
        method: Method,
        path: &str,
        headers: &[(&'static str, String)],
        body: &str,
    ) -> Option<ApiResponse> {
        let began_healed = self.shared.healed();
        let healed_meanwhile = async {
            while began_healed || !self.shared.healed() {
                sleep(Duration::from_millis(100)).await;
            }
            sleep(Duration::from_millis(300)).await;
        };
        tokio::select! {
            biased;
            response = request(to, method, path, headers, body) => response,
            () = healed_meanwhile => None,
        }
    }

    /// Retries a request on random members, with one idempotency key, until the status is below 500.
    /// Returns `None` if the outcome is unknown.
    pub async fn send_with_retries(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&'static str, String)],
        body: &str,
    ) -> Option<ApiResponse> {
        let serial = self.shared.serial.fetch_add(1, Ordering::Relaxed);
        let mut headers = headers.to_vec();
        headers.push(("idempotency-key", format!("key-{serial}")));
        let attempts = if self.shared.healed() { 40 } else { 6 };
        for _ in 0..attempts {
            let to = self.random_member();
            match self.send(&to, method.clone(), path, &headers, body).await {
                Some(response) if response.status.as_u16() < 500 => return Some(response),
                _ => {}
            }
            if self.shared.stopped() {
                break;
            }
            self.pause(200).await;
        }
        None
    }

    pub async fn get(&mut self, path: &str) -> Option<ApiResponse> {
        let to = self.random_member();
        self.send(&to, Method::GET, path, &[], "").await.filter(|response| response.status == 200)
    }

    /// Sets up two clusters: `default` for rollouts and `reg` for the registers.
    async fn prepare(&mut self) {
        let text = [("content-type", "text/plain".to_owned())];
        let create = json!({"name": "reg", "driver": "manual"}).to_string();
        for (path, headers, body) in [
            // The first leader creates `default` only if no other cluster exists, so this comes first.
            ("/v1/clusters/default/adopt", &text[..], NODES),
            ("/v1/clusters", &[], create.as_str()),
            ("/v1/clusters/reg/adopt", &text, NODES),
        ] {
            loop {
                match self
                    .send_with_retries(Method::POST, path, headers, body)
                    .await
                    .map(|response| (response.status.as_u16(), response))
                {
                    Some((200 | 201 | 409, _)) => break,
                    // `default` may not exist yet.
                    Some((404, _)) | None => self.pause(50).await,
                    Some((_, response)) => panic!("{path}: {response:?}"),
                }
            }
        }
    }

    async fn write_registers(mut self) {
        while !self.shared.stopped() {
            self.write_one().await;
            self.pause(400).await;
        }
    }

    async fn write_one(&mut self) {
        let register = REGISTERS[self.rng.random_range(0..2)];
        let Some((revision, _)) = self.read_one(register).await else { return };
        let began_healed = self.shared.healed();
        let value = format!("z{}", self.shared.serial.fetch_add(1, Ordering::Relaxed));
        let path = format!("/v1/clusters/reg/nodes/{register}");
        let floor = self.shared.oracle.lock().unwrap().floor(register);
        let headers = [("if-match", format!("\"r{revision}\""))];
        let response =
            self.send_with_retries(Method::PATCH, &path, &headers, &json!({"zone": value}).to_string()).await;
        match response.map(|response| (response.status.as_u16(), response)) {
            Some((200, response)) => {
                // A retry returns the current register value. Only the epoch belongs to the original write.
                let current = response.json["zone"].as_str().unwrap_or_default().to_owned();
                let revision = revision_of(response.header("etag")).expect("a revision");
                let epoch: u64 = response.header("slotkeeper-epoch").parse().expect("an epoch");
                self.shared.with_oracle(|oracle| {
                    if current == value {
                        oracle.record_write(register, floor, revision, epoch, &value);
                    } else {
                        oracle.record_overwritten_write(register, floor, epoch, &value);
                    }
                });
                if began_healed {
                    self.shared.wrote_after_heal.store(true, Ordering::Relaxed);
                }
            }
            Some((412, _)) => self.shared.with_oracle(|oracle| oracle.record_rejection(register, &value)),
            Some((_, response)) => {
                self.shared.with_oracle(|oracle| oracle.violation(format!("write failed: {response:?}")));
            }
            None => self.shared.with_oracle(|oracle| oracle.counts.unknown += 1),
        }
    }

    async fn read_registers(mut self) {
        while !self.shared.stopped() {
            let register = REGISTERS[self.rng.random_range(0..2)];
            match self.rng.random_range(0..4) {
                0 => drop(self.read_one(register).await),
                1 => self.read_by_lease(register).await,
                _ => self.read_topology(register).await,
            }
            self.pause(250).await;
        }
    }

    async fn read_one(&mut self, register: &str) -> Option<(u64, String)> {
        let floor = self.shared.oracle.lock().unwrap().floor(register);
        let (revision, value) = self.get_register(register, "linearizable").await?;
        self.shared.with_oracle(|oracle| oracle.read(register, floor, revision, &value));
        Some((revision, value))
    }

    async fn read_by_lease(&mut self, register: &str) {
        let began = {
            let mut oracle = self.shared.oracle.lock().unwrap();
            (oracle.now_ms, oracle.floor(register))
        };
        if let Some((revision, value)) = self.get_register(register, "lease").await {
            self.shared.with_oracle(|oracle| oracle.read_by_lease(register, began, revision, &value));
        }
    }

    async fn get_register(&mut self, register: &str, consistency: &str) -> Option<(u64, String)> {
        let response = self.get(&format!("/v1/clusters/reg/nodes/{register}?consistency={consistency}")).await?;
        let value = response.json["zone"].as_str().unwrap_or_default().to_owned();
        Some((revision_of(response.header("etag"))?, value))
    }

    /// Checks that a linearizable read on `member` reflects all acknowledged writes.
    async fn read_topology_at(&mut self, member: u64) {
        let floor = self.shared.oracle.lock().unwrap().floor(REGISTERS[0]);
        let path = "/v1/clusters/reg/topology?consistency=linearizable";
        match self.send(&host(member), Method::GET, path, &[], "").await {
            Some(response) if response.status == 200 => {
                self.shared.with_oracle(|oracle| oracle.read_epoch(floor, version_of(&response).epoch.0));
            }
            _ => {}
        }
    }

    async fn read_topology(&mut self, register: &str) {
        let floor = self.shared.oracle.lock().unwrap().floor(register);
        let path = "/v1/clusters/reg/topology?consistency=linearizable";
        if let Some(response) = self.get(path).await {
            let (version, client) = (version_of(&response), usize::try_from(self.number).expect("value fits"));
            self.shared.with_oracle(|oracle| {
                oracle.read_epoch(floor, version.epoch.0);
                oracle.check_client_version(client, "reg", version);
            });
        }
    }

    /// Follows both topologies on one member with long polls and plain reads. Adds linearizable reads during bursts.
    async fn follow(mut self, machine: Arc<Machine>) {
        let (member, mut versions) = (machine.number, [Version::default(); 2]);
        while !self.shared.stopped() {
            if !machine.is_active() {
                sleep(Duration::from_millis(100)).await;
                continue;
            }
            if is_set(&self.shared.burst) && self.rng.random_bool(0.3) {
                self.read_topology_at(member).await;
            }
            let index = self.rng.random_range(0..2);
            let cluster = ["reg", "default"][index];
            let path = if self.rng.random_bool(0.7) {
                format!("/v1/clusters/{cluster}/topology?after={}&wait=1s", versions[index])
            } else {
                format!("/v1/clusters/{cluster}/topology")
            };
            match self.send(&host(member), Method::GET, &path, &[], "").await {
                Some(response) if response.status == 200 || response.status == 204 => {
                    let version = version_of(&response);
                    let tag = if response.status == 200 { response.header("etag") } else { "" };
                    self.shared.with_oracle(|oracle| oracle.check_published(member, cluster, version, tag));
                    versions[index] = version;
                    self.pause(250).await;
                }
                // Retry quickly: the first response after a restart is the most likely to be stale.
                _ => self.pause(60).await,
            }
        }
    }
}

fn revision_of(tag: &str) -> Option<u64> {
    tag.trim_matches('"').strip_prefix('r')?.parse().ok()
}

fn version_of(response: &ApiResponse) -> Version {
    let number = |name| response.header(name).parse().expect("a number");
    Version { generation: Generation(number("slotkeeper-generation")), epoch: Epoch(number("slotkeeper-epoch")) }
}
