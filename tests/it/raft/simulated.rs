//! A group on a simulated clock, network and disk, for tests whose result would otherwise depend on the machine's
//! speed. The test must pause tokio's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response};
use futures::future::{BoxFuture, join_all, pending};
use serde::Deserialize;
use slotkeeper::raft::{Disk, FatalHook, Lane, MemberConfig, PeerTransport, Raft, TransportError, Tuning, seeded};
use slotkeeper_core::domain::MemberId;
use tempfile::TempDir;
use tokio::sync::Notify;
use tokio::time::sleep;
use tower::ServiceExt;

use super::{create, eventually, must_submit};

/// One-way message latency.
const LATENCY: Duration = Duration::from_millis(1);

#[derive(Default)]
pub struct Network {
    routers: Mutex<BTreeMap<String, Router>>,
    /// Disconnected members. Requests to and from them hang.
    down: Mutex<BTreeSet<String>>,
    /// Extra replication latency for one member.
    slow: Mutex<Option<(String, Duration)>>,
    /// Extra latency of every response.
    response_delay: Mutex<Duration>,
    /// The text of the next message to stall.
    stall_trigger: Mutex<Option<&'static str>>,
    healed: Notify,
    /// Snapshot chunks that were sent with data.
    pub chunks: Mutex<Vec<Chunk>>,
    /// Snapshots that were sent and installed.
    pub installed: AtomicUsize,
}

/// The header of a snapshot chunk.
#[derive(Clone, Debug, Deserialize)]
pub struct Chunk {
    pub sha256: String,
    pub offset: u64,
}

impl Network {
    pub fn disconnect(&self, member: &Member) {
        self.down.lock().unwrap().insert(member.address.clone());
    }

    pub fn delay_replication(&self, member: &Member, delay: Duration) {
        *self.slow.lock().unwrap() = Some((member.address.clone(), delay));
    }

    pub fn delay_responses(&self, delay: Duration) {
        *self.response_delay.lock().unwrap() = delay;
    }

    /// Holds back the next request or response that contains `text` until the network heals.
    pub fn stall_next(&self, text: &'static str) {
        *self.stall_trigger.lock().unwrap() = Some(text);
    }

    pub async fn wait_for_stall(&self) {
        eventually("a message stalls", || async { self.stall_trigger.lock().unwrap().is_none() }).await;
    }

    /// Removes all faults and delivers the stalled messages.
    pub fn heal(&self) {
        self.down.lock().unwrap().clear();
        *self.slow.lock().unwrap() = None;
        self.delay_responses(Duration::ZERO);
        self.healed.notify_waiters();
    }

    fn is_down(&self, address: &str) -> bool {
        self.down.lock().unwrap().contains(address)
    }

    fn latency(&self, to: &str) -> Duration {
        let slow = self.slow.lock().unwrap().clone();
        LATENCY + slow.filter(|(address, _)| address == to).map_or(Duration::ZERO, |slow| slow.1)
    }

    /// Returns the bytes of `body` once the network lets them pass.
    async fn carry(&self, body: Body) -> Bytes {
        let bytes = to_bytes(body, usize::MAX).await.unwrap();
        let occurs = |text: &mut &str| memchr::memmem::find(&bytes, text.as_bytes()).is_some();
        let stalls = self.stall_trigger.lock().unwrap().take_if(occurs).is_some();
        if stalls {
            self.healed.notified().await;
        }
        bytes
    }

    fn record_chunk(&self, body: &[u8]) {
        let (header, data) = body.split_at(memchr::memchr(b'\n', body).unwrap() + 1);
        if !data.is_empty() {
            self.chunks.lock().unwrap().push(serde_json::from_slice(header).unwrap());
        }
    }

    async fn deliver(self: Arc<Self>, router: Router, request: Request<reqwest::Body>) -> Response<Body> {
        let (header, body) = request.into_parts();
        let body = self.carry(Body::new(body)).await;
        if header.uri.path().ends_with("/snapshot") {
            self.record_chunk(&body);
        }
        router.oneshot(Request::from_parts(header, Body::from(body))).await.unwrap()
    }
}

/// One member's connection to the network.
struct Endpoint {
    own: String,
    network: Arc<Network>,
}

impl Endpoint {
    fn is_cut(&self, to: &str) -> bool {
        self.network.is_down(to) || self.network.is_down(&self.own)
    }
}

impl PeerTransport for Endpoint {
    fn send(
        &self,
        lane: Lane,
        request: Request<reqwest::Body>,
    ) -> BoxFuture<'_, Result<Response<reqwest::Body>, TransportError>> {
        Box::pin(async move {
            let to = request.uri().authority().unwrap().to_string();
            let is_replication = lane == Lane::Entries && request.uri().path().ends_with("/append");
            sleep(if is_replication { self.network.latency(&to) } else { LATENCY }).await;
            if self.is_cut(&to) {
                return pending().await;
            }
            let router = self.network.routers.lock().unwrap().get(&to).cloned();
            let router = router.ok_or_else(|| TransportError::Connect("connection refused".to_owned()))?;
            // A delivered request runs even if the sender cancels it.
            let response = tokio::spawn(Arc::clone(&self.network).deliver(router, request)).await.unwrap();
            let (header, body) = response.into_parts();
            let body = self.network.carry(body).await;
            if body.starts_with(br#"{"installed""#) {
                self.network.installed.fetch_add(1, Ordering::Relaxed);
            }
            let delay = *self.network.response_delay.lock().unwrap();
            sleep(LATENCY + delay).await;
            if self.is_cut(&to) {
                return pending().await;
            }
            Ok(Response::from_parts(header, reqwest::Body::from(body)))
        })
    }
}

/// Configures member `id` of a group that was founded by the members 1 to `count`.
pub fn member_config(id: MemberId, count: u64, tuning: Tuning) -> MemberConfig {
    let address = |id| format!("m{id}:7000");
    MemberConfig {
        member_id: Some(id),
        initial_members: (1..=count).map(|id| (id, address(id))).collect(),
        tuning,
        on_fatal: FatalHook::new(|reason| panic!("fatal: {reason}")),
        ..MemberConfig::new(Path::new("unused"), &address(id))
    }
}

/// Creates a data directory. Uses tmpfs if available, since sync latency is simulated.
pub fn data_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { TempDir::new_in(memory) } else { TempDir::new() }.unwrap()
}

pub struct Member {
    pub raft: Raft,
    pub disk: Disk,
    pub dir: TempDir,
    pub address: String,
    network: Arc<Network>,
}

impl Member {
    pub async fn start(network: &Arc<Network>, config: MemberConfig, dir: TempDir, seed: u64) -> Self {
        let id = config.member_id.unwrap();
        let address = config.peer_address.clone();
        let disk = Disk::new(dir.path().to_owned(), seed + id);
        let endpoint = Endpoint { own: address.clone(), network: Arc::clone(network) };
        let opened = seeded(seed * 8 + id, Raft::open_simulated(config, disk.clone(), Arc::new(endpoint))).await;
        let (raft, router) = opened.unwrap();
        network.routers.lock().unwrap().insert(address.clone(), router);
        Self { raft, disk, dir, address, network: Arc::clone(network) }
    }

    /// Shuts the member down. Its address then refuses connections.
    pub async fn stop(&self) {
        self.network.routers.lock().unwrap().remove(&self.address);
        self.raft.shutdown().await;
    }
}

pub struct Group {
    pub network: Arc<Network>,
    pub members: Vec<Member>,
}

impl Group {
    /// Starts `count` members and creates the cluster `first`.
    pub async fn start(count: u64, seed: u64, tuning: Tuning) -> Self {
        Self::start_with((1..=count).map(|id| member_config(id, count, tuning.clone())), seed).await
    }

    pub async fn start_with(configs: impl IntoIterator<Item = MemberConfig>, seed: u64) -> Self {
        let mut group = Self { network: Arc::default(), members: Vec::new() };
        for config in configs {
            group.members.push(Member::start(&group.network, config, data_dir(), seed).await);
        }
        must_submit(&group.members[0].raft, &create("first")).await;
        group
    }

    /// The connected leader with the highest term.
    pub fn leading(&self) -> Option<&Member> {
        let live = self.members.iter().filter(|member| !self.network.is_down(&member.address));
        live.filter(|member| member.raft.leading().borrow().is_some()).max_by_key(|member| member.raft.status().term)
    }

    /// The first member that does not lead.
    pub fn follower(&self) -> &Member {
        self.members.iter().find(|member| member.raft.leading().borrow().is_none()).unwrap()
    }

    pub fn set_sync_ms(&self, sync_ms: u64) {
        for member in &self.members {
            member.disk.set_sync_ms(sync_ms..=sync_ms);
        }
    }

    pub async fn wait_for_same_state(&self) {
        eventually("the same state on all members", || async {
            let first = self.members[0].raft.state_hash();
            self.members.iter().all(|member| member.raft.state_hash() == first)
        })
        .await;
    }

    pub async fn stop(self) {
        join_all(self.members.iter().map(Member::stop)).await;
    }
}
