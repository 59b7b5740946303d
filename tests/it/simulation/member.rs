//! Runs a real member with a scripted driver on a simulated host.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use slotkeeper::controller::{BootstrapConfig, Controller};
use slotkeeper::executor;
use slotkeeper::raft::{Disk, FatalHook, Join, MemberConfig, OpenError, Raft, Tuning, seeded};
use slotkeeper::server::{self, ServerConfig};
use slotkeeper_core::domain::{DriverKind, Instant, Limits, MemberId, Policy};
use slotkeeper_driver::Driver;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::net::{self, API_PORT, PEER_PORT, SimulatedTransport, request};
use super::nodes;
use super::oracle::Oracle;

/// A command from the simulation to a running member.
#[derive(Clone, Copy, Debug)]
pub enum Control {
    TransferLeader(MemberId),
    /// Submit the audit log to the oracle.
    Audit,
}

/// Handles to a running member.
pub struct Running {
    pub raft: Raft,
    pub controller: Controller,
    pub leading: watch::Receiver<Option<u64>>,
    pub control_tx: mpsc::UnboundedSender<Control>,
}

/// A simulated host: the state that survives a crash of its member.
pub struct Machine {
    /// Host number. For initial members this is also the member ID.
    pub number: u64,
    pub seed: u64,
    pub group_seed: u64,
    pub disk: Disk,
    pub skew_ms: AtomicI64,
    /// Empty on a host that joins later.
    pub initial_members: BTreeMap<MemberId, String>,
    pub join_token: Mutex<Option<String>>,
    /// The response to this host's join request.
    pub join: Mutex<Option<Join>>,
    pub removal_requested: AtomicBool,
    /// The member learned of its removal and exited.
    pub removed: AtomicBool,
    /// The host and its disk are permanently lost.
    pub dead: AtomicBool,
    pub running: Mutex<Option<Running>>,
    pub starts: Mutex<u64>,
    pub fatal: Mutex<Option<String>>,
    pub oracle: Arc<Mutex<Oracle>>,
}

impl Machine {
    pub fn new(
        number: u64,
        (group_seed, seed): (u64, u64),
        dir: PathBuf,
        initial_members: BTreeMap<MemberId, String>,
        oracle: Arc<Mutex<Oracle>>,
    ) -> Self {
        Self {
            number,
            seed,
            group_seed,
            disk: Disk::new(dir, seed),
            skew_ms: AtomicI64::new(0),
            initial_members,
            join_token: Mutex::default(),
            join: Mutex::default(),
            removal_requested: AtomicBool::new(false),
            removed: AtomicBool::new(false),
            dead: AtomicBool::new(false),
            running: Mutex::default(),
            starts: Mutex::default(),
            fatal: Mutex::default(),
            oracle,
        }
    }

    pub fn send(&self, control: Control) {
        if let Some(running) = &*self.running.lock().unwrap() {
            // The member may have just exited.
            let _ = running.control_tx.send(control);
        }
    }

    /// Whether the member is running or will be restarted.
    pub fn is_active(&self) -> bool {
        let enrolled = !self.initial_members.is_empty() || self.join_token.lock().unwrap().is_some();
        enrolled && !is_set(&self.removed) && !is_set(&self.dead)
    }

    pub fn address(&self) -> String {
        peer_address(self.number)
    }
}

pub fn is_set(flag: &AtomicBool) -> bool {
    flag.load(Ordering::Relaxed)
}

/// The name of a host.
pub fn host(number: u64) -> String {
    format!("m{number}")
}

pub fn peer_address(number: u64) -> String {
    format!("{}:{PEER_PORT}", host(number))
}

/// Most seeds use short timeouts to fit more elections into a run. A short log forces snapshot transfers.
fn tuning(seed: u64) -> Tuning {
    let times = if seed.is_multiple_of(4) { Tuning::default() } else { Tuning::fast_lan() };
    Tuning { snapshot_every: 8, entries_kept: 8, ..times }
}

/// Runs a member until it crashes or is removed.
pub async fn run(machine: Arc<Machine>) -> turmoil::Result {
    let start = {
        let mut starts = machine.starts.lock().unwrap();
        *starts += 1;
        *starts
    };
    machine.oracle.lock().unwrap().record_start();
    let seed = machine.seed.wrapping_mul(31).wrapping_add(start);
    if machine.initial_members.is_empty() {
        join(&machine).await;
    }
    seeded(seed, serve(machine, seed)).await
}

/// Sends the join token to the first three hosts in turn until one accepts it.
async fn join(machine: &Machine) {
    let token = machine.join_token.lock().unwrap().clone().expect("joining host has a token");
    let authorization = [("authorization", format!("Bearer {token}"))];
    let mut attempt = machine.number;
    while machine.join.lock().unwrap().is_none() {
        attempt += 1;
        match request(&host(1 + attempt % 3), Method::POST, "/v1/join", &authorization, "").await {
            Some(response) if response.status == 200 => {
                *machine.join.lock().unwrap() = Some(parse_join(&response.json));
            }
            _ => sleep(Duration::from_millis(50)).await,
        }
    }
}

fn parse_join(response: &Value) -> Join {
    let number = |value: &Value| value.as_u64().expect("a number");
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let members = response["members"].as_array().expect("members").iter();
    Join {
        group_id: text(&response["group_id"]),
        member_id: number(&response["member_id"]),
        members: members.map(|peer| (number(&peer["id"]), text(&peer["peer_address"]))).collect(),
    }
}

fn config(machine: &Arc<Machine>) -> MemberConfig {
    let hook = Arc::downgrade(machine);
    let join = machine.join.lock().unwrap().clone();
    MemberConfig {
        member_id: join.is_none().then_some(machine.number),
        initial_members: machine.initial_members.clone(),
        join,
        tuning: tuning(machine.group_seed),
        on_fatal: FatalHook::new(move |reason| {
            if let Some(machine) = hook.upgrade() {
                machine.fatal.lock().unwrap().get_or_insert_with(|| reason.to_owned());
            }
        }),
        ..MemberConfig::new(std::path::Path::new("unused"), &machine.address())
    }
}

async fn serve(machine: Arc<Machine>, seed: u64) -> turmoil::Result {
    let opened =
        Raft::open_simulated(config(&machine), machine.disk.clone(), Arc::new(SimulatedTransport::default())).await;
    let (raft, peers) = match opened {
        Err(OpenError::Refused { reason, .. }) if is_set(&machine.removal_requested) => {
            record_removal(&machine, &reason);
            return Ok(());
        }
        // The disk failed during startup. The fault injector will crash this host.
        Err(_) if machine.fatal.lock().unwrap().is_some() => return std::future::pending().await,
        opened => opened?,
    };
    let rng = Mutex::new(SmallRng::seed_from_u64(seed));
    let clock_machine = Arc::clone(&machine);
    let clock = move || {
        let now = i64::try_from(turmoil::since_epoch().expect("on a host").as_millis()).expect("timestamp fits");
        Instant(u64::try_from(now + clock_machine.skew_ms.load(Ordering::Relaxed)).expect("a time after 1970"))
    };
    let random = move || {
        let mut bits = [0; 32];
        rng.lock().unwrap().fill_bytes(&mut bits);
        bits
    };
    let controller = Controller::with_sources(raft.clone(), clock, random);
    let (control_tx, control_rx) = mpsc::unbounded_channel();
    let running = Running { raft: raft.clone(), controller: controller.clone(), leading: raft.leading(), control_tx };
    *machine.running.lock().unwrap() = Some(running);

    let (_stop, stopping) = watch::channel(false);
    let driver = nodes::driver(&machine, controller.clone(), seed);
    let drivers = executor::drivers([Arc::new(driver) as Arc<dyn Driver>]);
    drop(controller.spawn_background(stopping.clone()));
    drop(executor::spawn(controller.clone(), drivers, stopping));
    let router = server::router(controller.clone(), ServerConfig { insecure_dev: true, ..ServerConfig::default() });
    tokio::spawn(async move { controller.member_admin().bootstrap(&bootstrap_config(), |_| Ok(())).await });
    let peers = peers.layer(from_fn_with_state(Arc::clone(&machine), count_snapshots));
    let mut removed = raft.removed();
    let removal = async {
        match removed.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            // Raft stopped for another reason.
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        result = net::serve(PEER_PORT, peers) => Ok(result?),
        result = net::serve(API_PORT, router) => Ok(result?),
        () = handle_controls(&machine, &raft, control_rx) => Ok(()),
        reason = removal => {
            *machine.running.lock().unwrap() = None;
            raft.shutdown().await;
            record_removal(&machine, &reason);
            Ok(())
        }
    }
}

/// Middleware that counts installed snapshots.
async fn count_snapshots(State(machine): State<Arc<Machine>>, request: Request, next: Next) -> Response {
    let snapshot = request.uri().path().ends_with("/snapshot");
    let response = next.run(request).await;
    if !snapshot {
        return response;
    }
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.expect("read the body");
    if body.starts_with(br#"{"installed""#) {
        let mut oracle = machine.oracle.lock().unwrap();
        oracle.event(&format!("member {} installed a snapshot", machine.number));
        oracle.counts.snapshots += 1;
    }
    Response::from_parts(head, Body::from(body))
}

async fn handle_controls(machine: &Machine, raft: &Raft, mut control_rx: mpsc::UnboundedReceiver<Control>) {
    while let Some(control) = control_rx.recv().await {
        match control {
            Control::TransferLeader(to) => drop(raft.transfer_leader(to).await),
            Control::Audit => {
                if let Ok(records) = raft.audit(0, usize::MAX).await {
                    let head = raft.read(|state| state.audit_head.clone());
                    machine.oracle.lock().unwrap().check_audit(machine.number, &records, &head);
                }
            }
        }
    }
}

fn record_removal(machine: &Machine, reason: &str) {
    machine.removed.store(true, Ordering::Relaxed);
    let mut oracle = machine.oracle.lock().unwrap();
    oracle.event(&format!("member {} exited: {reason}", machine.number));
    if !is_set(&machine.removal_requested) {
        oracle.violation(format!("member {} was removed without a request: {reason}", machine.number));
    }
}

fn bootstrap_config() -> BootstrapConfig {
    let driver = DriverKind::Manual;
    let limits =
        Limits { slots_per_second: None, slots_per_move: 1024, moves_per_source: 2, ..driver.default_limits() };
    let policy = Policy { author_may_approve: true, limits, ..Policy::default_for(driver) };
    BootstrapConfig { cluster: Some((driver, policy)), admin_token: None }
}
