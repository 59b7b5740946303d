//! Process, network, disk and clock faults in a group of real processes under client load.

mod chaos;
mod clocks;
mod failing_disk;
mod joint;
mod kills;
mod partitions;
mod pauses;
mod registers;
mod replays;
mod shutdown;
mod slow_disks;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::{Value, json};
use slotkeeper_client::Client;
use tempfile::TempDir;

use super::verify_audit_log;
use crate::support::harness::{Group, GroupConfig, Member, Response, eventually};
use crate::support::network::Network;

/// A group under test. If the test fails, the timeline of faults is printed with the member logs.
struct Testbed {
    group: Group,
    network: Option<Network>,
    timeline: Timeline,
    /// Seed for all random choices. `SLOTKEEPER_SEED` overrides it.
    seed: u64,
    temp_dir: TempDir,
}

impl Testbed {
    /// Starts three members without proxies.
    async fn start() -> Self {
        Self::with(3, None, Vec::new()).await
    }

    /// Starts `count` members behind fault-injecting proxies.
    async fn behind_proxies(count: usize) -> Self {
        Self::with(count, Some(Network::start(count).await), Vec::new()).await
    }

    async fn with(count: usize, network: Option<Network>, env: Vec<(String, String)>) -> Self {
        let (temp_dir, timeline) = (tempfile::tempdir().unwrap(), Timeline::default());
        let mut config =
            network.as_ref().map_or_else(|| GroupConfig::direct(count), |network| network.config().clone());
        // Any extra proxies are reserved for members that join later.
        config.peers.truncate(count);
        config.advertised.truncate(count);
        let order: Vec<usize> = (0..count).collect();
        let group = Group::start_with(temp_dir.path(), &order, &GroupConfig { env, ..config }).await;
        let env_seed = std::env::var("SLOTKEEPER_SEED").ok().and_then(|text| text.parse().ok());
        let seed = env_seed.unwrap_or_else(rand::random);
        timeline.note(format!("the group is ready; SLOTKEEPER_SEED={seed}"));
        Self { group, network, timeline, seed, temp_dir }
    }

    fn network(&self) -> &Network {
        self.network.as_ref().expect("the fixture was started without proxies")
    }

    fn note(&self, event: impl Display) {
        self.timeline.note(event);
    }

    fn member(&self, index: usize) -> &Member {
        &self.group.members[index]
    }

    fn kill(&mut self, index: usize) {
        self.note(format!("kill -9 {}", index + 1));
        self.group.members[index].kill_9();
    }

    fn restart(&mut self, index: usize) {
        self.note(format!("start {}", index + 1));
        self.group.members[index].start();
    }

    fn signal(&self, name: &str, index: usize) {
        self.note(format!("{name} {}", index + 1));
        self.member(index).signal(name);
    }

    /// Builds a client that tries member `first` before the others.
    fn client(&self, first: usize) -> Client {
        let members = &self.group.members;
        let urls = (0..members.len()).map(|offset| members[(first + offset) % members.len()].url.clone());
        let builder = Client::builder(urls).token(members[0].token.clone());
        builder.timeout(Duration::from_secs(8)).build().unwrap()
    }

    async fn status(&self, index: usize) -> Option<Value> {
        let request = self.member(index).request(Method::GET, "/v1/status", None);
        let response = tokio::time::timeout(Duration::from_secs(2), request).await.ok()?.ok()?;
        response.status.is_success().then_some(response.body)
    }

    /// Waits for a leader among `members`. Returns the index and term of the leader with the highest term.
    async fn leader_of(&self, members: &[usize]) -> (usize, u64) {
        eventually("a leader", || async {
            let mut leader = None;
            for &index in members {
                let Some(status) = self.status(index).await else { continue };
                if status["role"] == "leader" && !status["leader"].is_null() {
                    leader = leader.max(Some((status["term"].as_u64()?, index)));
                }
            }
            leader.map(|(term, index)| (index, term))
        })
        .await
    }

    async fn leader(&self) -> (usize, u64) {
        self.leader_of(&self.running()).await
    }

    /// Asserts that the term grew by at most `max_terms`, and returns the current leader and term.
    /// The allowance covers occasional spurious elections on a loaded machine.
    async fn assert_stable_leader(&self, before: (usize, u64), max_terms: u64, event: &str) -> (usize, u64) {
        let now = self.leader().await;
        self.note(format!("{event}: from term {} to {}", before.1, now.1));
        assert!(now.1 <= before.1 + max_terms, "{event}: too many elections, from term {} to {}", before.1, now.1);
        now
    }

    /// Waits for a leader among `members` with a higher term than `before`.
    async fn wait_for_new_leader(&self, members: &[usize], before: (usize, u64)) -> (usize, u64) {
        let started = Instant::now();
        let next = eventually("another leader", || async {
            let next = self.leader_of(members).await;
            (next.1 > before.1).then_some(next)
        })
        .await;
        self.note(format!("member {} leads in term {} after {:?}", next.0 + 1, next.1, started.elapsed()));
        next
    }

    fn running(&self) -> Vec<usize> {
        (0..self.group.members.len()).filter(|&index| self.member(index).is_running()).collect()
    }

    /// Waits until all members agree on the leader, term and state hash, then asserts that their audit logs are intact
    /// and identical. Returns the audit log and the term.
    async fn wait_for_convergence(&self) -> (Vec<Value>, u64) {
        let term = eventually("all members have one leader and the same state", || async {
            let mut views = BTreeSet::new();
            for index in 0..self.group.members.len() {
                let status = self.status(index).await?;
                let text = |name: &str| status[name].to_string();
                status["leader"].as_u64()?;
                views.insert((text("leader"), status["term"].as_u64()?, text("state_hash_index"), text("state_hash")));
            }
            (views.len() == 1).then(|| views.first().unwrap().1)
        })
        .await;
        let mut audits = Vec::new();
        for member in &self.group.members {
            audits.push(verify_audit_log(member).await);
        }
        let audit = audits.pop().unwrap();
        assert!(audits.iter().all(|other| *other == audit), "audit logs differ between members");
        self.note(format!("converged in term {term}"));
        (audit, term)
    }

    /// Creates a cluster through one member without retrying. Returns the response and its latency.
    async fn create(&self, index: usize, name: &str) -> (Response, Duration) {
        let (started, body) = (Instant::now(), json!({"name": name, "driver": "cache"}));
        let response = self.member(index).request(Method::POST, "/v1/clusters", Some(body)).await.unwrap();
        let took = started.elapsed();
        self.note(format!("creating {name} at {}: {} after {took:?}", index + 1, response.status));
        (response, took)
    }
}

/// Timestamped test events. Printed on failure or if `SLOTKEEPER_TIMELINE` is set.
#[derive(Clone)]
struct Timeline {
    started: Instant,
    notes: Arc<Mutex<Vec<String>>>,
}

impl Default for Timeline {
    fn default() -> Self {
        Self { started: Instant::now(), notes: Arc::default() }
    }
}

impl Timeline {
    fn note(&self, event: impl Display) {
        let at = self.started.elapsed().as_secs_f64();
        self.notes.lock().unwrap().push(format!("{at:9.3} s  {event}"));
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        let notes = self.timeline.notes.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if std::thread::panicking() || std::env::var_os("SLOTKEEPER_TIMELINE").is_some() {
            eprintln!("--- timeline, in {}\n{}", self.temp_dir.path().display(), notes.join("\n"));
        }
    }
}
