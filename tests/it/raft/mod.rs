//! Raft tests with real stores over loopback, and helpers shared by the submodules.

mod address_change;
mod concurrent_writes;
mod leader_transfer;
mod peer_auth;
mod promotion;
mod simulated;
mod single_voter;
mod slow_members;
mod snapshots;
mod store_identity;
mod versions;

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use slotkeeper::raft::{Committed, FatalHook, MemberConfig, OpenError, Raft, RaftError, Tuning};
use slotkeeper::state::{BASE_VERSION, COMMAND_VERSION, Command, Op};
use slotkeeper_core::domain::{Actor, ClusterId, ClusterName, DriverKind, Instant, MemberId, Policy};
use slotkeeper_test_support::{PollResult, eventually_every};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Enough writes that a member which misses them needs a snapshot.
const WRITES: usize = 140;
/// Timeout for each step, sized for a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(30);

pub fn create(name: &str) -> Command {
    Command {
        version: BASE_VERSION,
        at: Instant(1_000),
        by: Actor::system("test"),
        reason: None,
        idempotency: None,
        precondition: None,
        op: Op::CreateCluster {
            name: ClusterName::new(name).unwrap(),
            id: ClusterId::new(&format!("id-{name}")).unwrap(),
            driver: DriverKind::Manual,
            policy: Policy::default_for(DriverKind::Manual),
        },
    }
}

/// Alternately creates and deletes a cluster, so that the state stays small.
pub fn churn(number: usize) -> Command {
    let name = ClusterName::new("turn").unwrap();
    match number % 2 {
        0 => create("turn"),
        _ => Command { op: Op::DeleteCluster { name, if_match: None }, ..create("turn") },
    }
}

pub fn names(raft: &Raft) -> Vec<String> {
    raft.read(|state| state.clusters.keys().map(ToString::to_string).collect())
}

/// Retries until the command commits. The command must be safe to repeat.
pub async fn must_submit(raft: &Raft, command: &Command) -> Committed {
    let submit = async {
        loop {
            match raft.submit(command.clone()).await {
                Ok(committed) => return committed,
                Err(RaftError::NoLeader | RaftError::Timeout) => {}
                Err(error) => panic!("{error}"),
            }
        }
    };
    timeout(DEADLINE, submit).await.expect("timed out submitting the command")
}

/// Polls often, because Raft timeouts in these tests are short.
pub async fn eventually<R: PollResult, F: Future<Output = R>>(condition: &str, poll: impl FnMut() -> F) -> R::Value {
    eventually_every(5, condition, poll).await
}

/// A member and its peer listener.
pub struct Member {
    pub raft: Raft,
    serving: JoinHandle<()>,
}

impl Member {
    pub async fn start(config: MemberConfig) -> Self {
        let address: SocketAddr = config.peer_address.parse().unwrap();
        let (raft, router) = Raft::open(config).await.unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(address).unwrap();
        let listener = socket.listen(64).unwrap();
        let serving = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { raft, serving }
    }

    pub async fn stop(self) {
        self.serving.abort();
        self.raft.shutdown().await;
    }

    pub async fn recovered(&self) {
        let mut recovered = self.raft.recovered();
        timeout(DEADLINE, recovered.wait_for(|&yes| yes)).await.expect("recovered in time").unwrap();
    }
}

pub fn fast_tuning() -> Tuning {
    Tuning { heartbeat_ms: 50, election_min_ms: 200, election_max_ms: 400, ..Tuning::default() }
}

pub fn config(dir: &Path, address: SocketAddr) -> MemberConfig {
    let on_fatal = FatalHook::new(|reason| panic!("fatal: {reason}"));
    MemberConfig { tuning: fast_tuning(), on_fatal, ..MemberConfig::new(dir, &address.to_string()) }
}

/// Returns distinct free loopback addresses.
pub async fn free_addresses(count: usize) -> Vec<SocketAddr> {
    let mut listeners = Vec::new();
    for _ in 0..count {
        listeners.push(TcpListener::bind(("127.0.0.1", slotkeeper_test_support::free_port())).await.unwrap());
    }
    listeners.iter().map(|listener| listener.local_addr().unwrap()).collect()
}

/// Configurations of a group of three.
pub struct GroupConfig {
    _dirs: Vec<TempDir>,
    pub configs: Vec<MemberConfig>,
}

impl GroupConfig {
    pub async fn new(tuning: Tuning) -> Self {
        let dirs: Vec<TempDir> = (0..3).map(|_| TempDir::new().unwrap()).collect();
        let addresses = free_addresses(3).await;
        let initial_members: BTreeMap<MemberId, String> =
            (1..).zip(addresses.iter().map(ToString::to_string)).collect();
        let configs = dirs
            .iter()
            .zip(&addresses)
            .map(|(dir, address)| MemberConfig {
                initial_members: initial_members.clone(),
                tuning: tuning.clone(),
                ..config(dir.path(), *address)
            })
            .collect();
        Self { _dirs: dirs, configs }
    }

    pub async fn start(&self, member: usize) -> Member {
        Member::start(self.configs[member].clone()).await
    }

    pub async fn start_all(&self) -> Vec<Member> {
        let mut members = Vec::new();
        for member in 0..3 {
            members.push(self.start(member).await);
        }
        members
    }
}

/// Waits for a leader and returns its index in `members`.
pub async fn leader_of(members: &[Member]) -> usize {
    eventually("a leader", || async { members.iter().position(|member| member.raft.leading().borrow().is_some()) })
        .await
}

/// Index of the first entry in the log of a member's store.
pub fn first_entry(dir: &Path) -> Option<u64> {
    let connection = rusqlite::Connection::open(dir.join("slotkeeper.db")).unwrap();
    let first: Option<i64> = connection.query_row("SELECT min(idx) FROM raft_log", [], |row| row.get(0)).unwrap();
    first.map(|first| u64::try_from(first).unwrap())
}

pub async fn wait_for_same_state(members: &[Member]) {
    eventually("the same state on all members", || async {
        let hashes: Vec<_> = members.iter().map(|member| member.raft.state_hash()).collect();
        hashes.iter().all(|hash| *hash == hashes[0])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_bootstraps_and_keeps_writes_across_restart() {
    let dir = TempDir::new().unwrap();
    let address = free_addresses(1).await[0];
    let member = Member::start(config(dir.path(), address)).await;
    let committed = must_submit(&member.raft, &create("a")).await;
    assert!(committed.applied.outcome.is_ok());
    assert!(*member.raft.applied().borrow() >= committed.index);
    member.raft.linearize().await.unwrap();
    let status = member.raft.status();
    assert_eq!((status.id, status.leader, status.role, status.stale_ms), (1, Some(1), "leader", Some(0)));
    assert_eq!(status.members, [(1, address.to_string())]);
    assert!(status.recovered && status.committed >= committed.index);
    assert_eq!(*member.raft.leading().borrow(), Some(status.term));
    let hash = member.raft.state_hash();
    let audit = member.raft.audit(0, 10).await.unwrap();
    assert_eq!(audit.len(), 1);
    member.stop().await;

    let member = Member::start(config(dir.path(), address)).await;
    member.recovered().await;
    member.raft.linearize().await.unwrap();
    assert_eq!(names(&member.raft), ["a"]);
    assert_eq!(member.raft.state_hash().1, hash.1);
    assert_eq!(member.raft.audit(0, 10).await.unwrap(), audit);
    assert_eq!(member.raft.status().group_id, status.group_id);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_start_in_any_order_and_all_accept_writes() {
    for order in [[0, 1, 2], [2, 0, 1]] {
        let group = GroupConfig::new(fast_tuning()).await;
        let mut members = Vec::new();
        for member in order {
            members.push(group.start(member).await);
        }
        for (number, member) in members.iter().enumerate() {
            let name = format!("by-{number}");
            let committed = must_submit(&member.raft, &create(&name)).await;
            // The write is visible locally, even on a follower.
            assert!(names(&member.raft).contains(&name), "{committed:?}");
            member.raft.linearize().await.unwrap();
            assert_eq!(names(&member.raft).len(), number + 1);
        }
        wait_for_same_state(&members).await;
        let statuses: Vec<_> = members.iter().map(|member| member.raft.status()).collect();
        assert!(statuses.iter().all(|status| status.group_id == statuses[0].group_id && status.recovered));
        assert!(statuses.iter().all(|status| status.leader == statuses[0].leader && status.members.len() == 3));
        assert!(statuses.iter().all(|status| status.stale_ms.is_some_and(|stale| stale < 10_000)), "{statuses:?}");
        for member in members {
            member.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn term_fenced_write_is_rejected_by_other_leaders_and_terms() {
    let group = simulated::Group::start(3, 1, fast_tuning()).await;
    let old = &group.leading().unwrap().raft;
    let next = &group.follower().raft;
    let term = old.status().term;
    assert!(old.submit_in(term, create("in-time")).await.unwrap().applied.outcome.is_ok());
    let assert_no_leader =
        |response: Result<Committed, RaftError>| assert!(matches!(response, Err(RaftError::NoLeader)), "{response:?}");
    assert_no_leader(old.submit_in(term + 1, create("too-soon")).await);
    assert_no_leader(next.submit_in(term, create("elsewhere")).await);

    old.transfer_leader(next.status().id).await.unwrap();
    eventually("the other leads", || async { next.leading().borrow().is_some_and(|now| now > term) }).await;
    // The former leader forwards only unfenced writes.
    assert_no_leader(old.submit_in(term, create("too-late")).await);
    must_submit(old, &create("forwarded")).await;
    group.wait_for_same_state().await;
    assert_eq!(names(next), ["first", "forwarded", "in-time"]);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_survive_failover_and_full_restart() {
    let group = GroupConfig::new(fast_tuning()).await;
    let mut members = group.start_all().await;
    must_submit(&members[0].raft, &create("before")).await;
    let leader = leader_of(&members).await;
    let old_term = members[leader].raft.status().term;
    let id = members[leader].raft.status().id;
    members.remove(leader).stop().await;
    must_submit(&members[0].raft, &create("after")).await;
    let next = leader_of(&members).await;
    assert!(members[next].raft.status().term > old_term);
    wait_for_same_state(&members).await;

    let returned = group.start(usize::try_from(id).unwrap() - 1).await;
    returned.recovered().await;
    returned.raft.linearize().await.unwrap();
    assert_eq!(names(&returned.raft), ["after", "before"]);
    members.push(returned);
    wait_for_same_state(&members).await;
    let hash = members[0].raft.state_hash().1;

    for member in members {
        member.stop().await;
    }
    let members = group.start_all().await;
    // A read right after the restart may wait or fail, but must not return stale data.
    futures::future::join_all(members.iter().map(|member| async {
        timeout(DEADLINE, async { while member.raft.linearize().await.is_err() {} }).await.expect("a read in time");
        assert_eq!(names(&member.raft), ["after", "before"]);
    }))
    .await;
    for member in &members {
        assert!(member.raft.status().recovered);
        assert_eq!(member.raft.state_hash().1, hash);
        assert_eq!(member.raft.audit(0, 10).await.unwrap().len(), 2);
    }
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn requests_without_quorum_fail_promptly() {
    for is_leader in [true, false] {
        let group = simulated::Group::start(3, 1, fast_tuning()).await;
        let alone = if is_leader { group.leading().unwrap() } else { group.follower() };
        for other in group.members.iter().filter(|member| member.address != alone.address) {
            other.stop().await;
        }
        let started = tokio::time::Instant::now();
        // A leader appends the command and times out. A follower reports that there is no leader.
        let result = alone.raft.submit(create("b")).await;
        assert!(matches!(result, Err(RaftError::NoLeader | RaftError::Timeout)), "{result:?}");
        assert!(matches!(alone.raft.linearize().await, Err(RaftError::NoLeader)));
        assert!(started.elapsed() < Duration::from_secs(6), "{:?}", started.elapsed());
        eventually("the member reports staleness", || async { alone.raft.status().stale_ms > Some(400) }).await;
        alone.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_behind_purged_log_catches_up_from_snapshot() {
    let tuning = Tuning { snapshot_every: 40, entries_kept: 4, ..fast_tuning() };
    let group = GroupConfig::new(tuning).await;
    let mut members = group.start_all().await;
    must_submit(&members[0].raft, &create("first")).await;
    wait_for_same_state(&members).await;
    let lagging = members.remove(2);
    let (lagging_at, _) = lagging.raft.state_hash();
    lagging.stop().await;

    leader_of(&members).await;
    for number in 0..WRITES {
        must_submit(&members[0].raft, &churn(number)).await;
    }
    for member in &group.configs[..2] {
        eventually("the missed entries are purged", || async {
            first_entry(&member.data_dir).is_some_and(|first| first > lagging_at + 1)
        })
        .await;
    }
    let member = group.start(2).await;
    member.recovered().await;
    members.push(member);
    wait_for_same_state(&members).await;
    let (index, _) = members[2].raft.state_hash();
    assert!(index >= lagging_at + WRITES as u64);
    let audits: Vec<_> = {
        let mut audits = Vec::new();
        for member in &members {
            audits.push(member.raft.audit(0, 5000).await.unwrap());
        }
        audits
    };
    assert_eq!(audits[0].len(), WRITES + 1);
    assert!(audits.iter().all(|audit| *audit == audits[0]), "the audit chain came with the snapshot");

    // The member can restart from the received snapshot.
    members.pop().unwrap().stop().await;
    let member = group.start(2).await;
    member.recovered().await;
    members.push(member);
    wait_for_same_state(&members).await;
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_on_request() {
    let group = simulated::Group::start(3, 1, fast_tuning()).await;
    group.wait_for_same_state().await;
    let old = &group.leading().unwrap().raft;
    let next = &group.follower().raft;
    old.transfer_leader(next.status().id).await.unwrap();
    timeout(DEADLINE, next.leading().wait_for(Option::is_some)).await.expect("it leads in time").unwrap();
    must_submit(old, &create("b")).await;
    group.stop().await;
}

async fn open_error(config: MemberConfig) -> OpenError {
    Raft::open(config).await.err().expect("refused")
}

#[tokio::test]
async fn conflicting_config_or_foreign_store_is_rejected() {
    let group = GroupConfig::new(fast_tuning()).await;
    let first = &group.configs[0];

    let unlisted = MemberConfig { peer_address: "127.0.0.1:9".into(), ..first.clone() };
    assert!(open_error(unlisted.clone()).await.to_string().contains("is not among the initial members"));
    let wrong_id = MemberConfig { member_id: Some(2), ..first.clone() };
    let message = open_error(wrong_id).await.to_string();
    assert!(message.contains("--member-id is 2") && message.contains("to member 1"), "{message}");
    let unknown_id = MemberConfig { member_id: Some(7), ..unlisted };
    assert!(open_error(unknown_id).await.to_string().contains("member 7 is not among the initial members"));
    let invalid_timing = MemberConfig { tuning: Tuning { heartbeat_ms: 500, ..fast_tuning() }, ..first.clone() };
    assert_eq!(open_error(invalid_timing).await.exit_code(), 2);

    let (raft, _) = Raft::open(first.clone()).await.unwrap();
    let error = open_error(first.clone()).await;
    assert!(matches!(error, OpenError::Locked { .. }) && error.exit_code() == 2, "{error}");
    raft.shutdown().await;

    let other_member = MemberConfig { data_dir: first.data_dir.clone(), ..group.configs[1].clone() };
    let error = open_error(other_member).await;
    assert!(error.to_string().contains("belongs to member 1, not to member 2") && error.exit_code() == 10, "{error}");
    let mut other_group = first.clone();
    other_group.initial_members.remove(&3);
    let error = open_error(other_group).await;
    assert!(error.to_string().contains("belongs to group ") && error.exit_code() == 10, "{error}");

    // Without initial members, the stored identity is used.
    let bare = MemberConfig { initial_members: BTreeMap::new(), ..first.clone() };
    let (raft, _) = Raft::open(bare).await.unwrap();
    assert_eq!(raft.status().id, 1);
    raft.shutdown().await;
}
