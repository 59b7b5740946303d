//! A cluster under continuous client load, managed by three controllers.

mod rollback;

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::checker::verify_cluster;
use super::load::{DataSize, Journal, Load, fill};
use super::report::CaseStats;
use crate::redis::client::slot_of;
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;
use crate::support::harness::{Group, GroupConfig, Member, TIMEOUT, eventually};

const CLUSTER: &str = "/v1/clusters/default";
const FAILPOINT: &str = "SLOTKEEPER_FAILPOINT";

/// The process to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    Controller,
    Source,
    Target,
}

pub struct CrashFixture {
    pub cluster: Cluster,
    pub group: Group,
    journal: Arc<Journal>,
    load: Option<Load>,
    /// Statistics since the last verification.
    stats: CaseStats,
    /// Indices of the servers that have owned the large hash.
    large_hash_owners: BTreeSet<usize>,
    dir: TempDir,
}

impl CrashFixture {
    /// Starts three primaries, the load and three controllers. Each controller waits at the failpoint `hold_at`, if
    /// given, until its hold file is removed.
    pub async fn new(size: DataSize, options: &Options, hold_at: Option<&str>) -> Self {
        Self::with_replicas(0, size, options, hold_at).await
    }

    /// Like [`Self::new`], with replicas. If there are any, only replicated writes count and no keys are deleted.
    pub async fn with_replicas(replicas: usize, size: DataSize, options: &Options, hold_at: Option<&str>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::start(dir.path(), 3, replicas, options);
        let journal = fill(&cluster, size);
        journal.allow_deletes.store(replicas == 0, Ordering::Relaxed);
        journal.require_replication.store(replicas > 0, Ordering::Relaxed);
        let mut setting = GroupConfig::direct(3);
        if let Some(failpoint) = hold_at {
            setting.env.push((FAILPOINT.to_owned(), failpoint_spec(dir.path(), failpoint, "{id}")));
        }
        let group = Group::start_with(dir.path(), &[0, 1, 2], &setting).await;
        let load = Load::start(&cluster.addresses(), &cluster.options.access, &journal);
        let (stats, large_hash_owners) = (CaseStats::default(), BTreeSet::new());
        let mut fixture = Self { cluster, group, journal, load: Some(load), stats, large_hash_owners, dir };
        fixture.record_large_hash_owner();
        fixture.import().await;
        // After a server crash, the loss check relies on the rate of deletes from before the action.
        fixture.wait_for_writes(1000).await;
        fixture
    }

    /// Kills all controllers and restarts them with this failpoint enabled.
    pub async fn arm_failpoint(&mut self, failpoint: &str) {
        self.group.members.iter_mut().for_each(Member::kill_9);
        for (id, member) in (1..).zip(&mut self.group.members) {
            member.set_env(FAILPOINT, failpoint_spec(self.dir.path(), failpoint, &id.to_string()));
            member.start();
        }
        self.group.leader().await;
    }

    /// Sets the controllers' `[redis]` configuration. Takes effect at their next start.
    fn set_redis_config(&mut self, redis: &str) {
        let config = self.dir.path().join("controller.toml");
        std::fs::write(&config, format!("[redis]\n{redis}")).unwrap();
        for member in &mut self.group.members {
            member.set_env("SLOTKEEPER_CONFIG", config.to_str().unwrap().to_owned());
        }
    }

    /// Enables ACL fencing at the controllers' next start. `user` must be allowed to manage ACL users.
    pub fn fence(&mut self, user: &str, password: &str) {
        let file = self.dir.path().join("redis.password");
        std::fs::write(&file, password).unwrap();
        std::fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        let file = file.display();
        self.set_redis_config(&format!("username = \"{user}\"\npassword_file = \"{file}\"\nfence_with_acl = true\n"));
    }

    async fn import(&self) {
        self.configure(json!({"driver": "redis", "policy": {"approvals": 0}})).await;
        let seed = self.cluster.servers[1].address().to_string();
        self.member().post(&format!("{CLUSTER}/import"), json!({"seed": seed})).await.expect(200);
    }

    /// Patches the cluster's settings.
    async fn configure(&self, body: Value) {
        let member = self.member();
        let etag = member.get(CLUSTER).await.headers["etag"].to_str().unwrap().to_owned();
        member.request_with(Method::PATCH, CLUSTER, Some(body), &[("if-match", &etag)]).await.unwrap().expect(200);
    }

    /// Starts an empty server and returns its node specification for a plan request.
    pub fn new_server(&mut self) -> Value {
        let index = self.cluster.add_server();
        json!({"host": "127.0.0.1", "port": self.cluster.servers[index].port})
    }

    /// Returns the number of attempts to resume a blocked rollout.
    pub const fn resumed(&self) -> usize {
        self.stats.resumed
    }

    /// Removes a node that owns no slots and kills its server.
    pub async fn remove(&mut self, server: usize) {
        let path = format!("{CLUSTER}/nodes/{}", self.cluster.servers[server].id());
        let etag = self.member().get(&path).await.headers["etag"].to_str().unwrap().to_owned();
        let removed = self.member().request_with(Method::DELETE, &path, None, &[("if-match", &etag)]).await;
        removed.unwrap().expect(200);
        self.cluster.servers[server].kill_9();
    }

    /// Removes a dead primary, retrying until the controller has observed the failover.
    pub async fn remove_dead(&self, id: &str) {
        let path = format!("{CLUSTER}/nodes/{id}");
        eventually("the dead node is removed", || async {
            let etag = self.member().get(&path).await.headers.get("etag")?.to_str().unwrap().to_owned();
            let removed = self.member().request_with(Method::DELETE, &path, None, &[("if-match", &etag)]).await;
            removed.ok()?.status.is_success().then_some(())
        })
        .await;
        self.cluster.wait_for_agreement();
    }

    /// Returns any running controller.
    fn member(&self) -> &Member {
        self.group.members.iter().find(|member| member.is_running()).expect("a running controller")
    }

    /// Proposes a plan, acknowledges its warnings and starts it. Returns the plan id.
    pub async fn start(&self, request: Value) -> String {
        let plan = self.member().propose(CLUSTER, request).await;
        let failed = plan["checks"].as_array().unwrap().iter().find(|check| check["level"] == "fail");
        assert!(failed.is_none(), "{failed:?}");
        let id = plan["id"].as_str().unwrap().to_owned();
        let warnings = plan["checks"].as_array().unwrap().iter().filter(|check| check["needs_ack"] == true);
        let acks: Vec<&Value> = warnings.map(|check| &check["code"]).collect();
        let body = json!({"digest": plan["digest"], "acks": acks});
        if plan["approvals_required"] != 0 || !acks.is_empty() {
            self.member().post(&format!("{CLUSTER}/plans/{id}/approvals"), body).await.expect(200);
        }
        self.member().post(&format!("{CLUSTER}/plans/{id}/rollout"), json!({})).await.expect(201);
        id
    }

    /// Returns the plan's rollout, or `None` if the request fails.
    pub async fn rollout(&self, plan: &str) -> Option<Value> {
        let path = format!("{CLUSTER}/plans/{plan}/rollout");
        let response = self.member().request(Method::GET, &path, None).await.ok()?;
        response.status.is_success().then_some(response.body)
    }

    pub async fn epoch(&self) -> u64 {
        let topology = self.member().get(&format!("{CLUSTER}/topology?consistency=linearizable")).await.expect(200);
        topology["epoch"].as_u64().unwrap()
    }

    /// Returns the number of actions in the plan.
    pub async fn actions(&self, plan: &str) -> u64 {
        let plan = self.member().get(&format!("{CLUSTER}/plans/{plan}")).await.expect(200);
        let actions = plan["actions"].as_array().or_else(|| plan["plan"]["actions"].as_array());
        actions.unwrap_or_else(|| panic!("{plan:#}")).len() as u64
    }

    /// Waits until a controller reaches the failpoint, kills the victim, releases the failpoint and restarts it.
    pub async fn crash(&mut self, victim: Victim, server: usize) {
        self.crash_when(victim, server, |_| true, |_| {}).await;
    }

    /// Like [`Self::crash`], but also waits for `is_ready` and calls `after_kill` before the restart.
    pub async fn crash_when(
        &mut self,
        victim: Victim,
        server: usize,
        is_ready: impl Fn(&Cluster) -> bool,
        after_kill: impl FnOnce(&Cluster),
    ) {
        let (member, file) =
            eventually("a controller reaches the failpoint", || async { self.waiting_controller() }).await;
        let (cluster, id) = (&self.cluster, self.cluster.servers[server].id());
        eventually("the servers reach the crash point", || async { is_ready(cluster).then_some(()) }).await;
        match victim {
            Victim::Controller => self.group.members[member].kill_9(),
            Victim::Source | Victim::Target => {
                self.cluster.servers[server].kill_9();
                self.journal.set_in_doubt(importing_slots(&self.cluster, &id));
            }
        }
        after_kill(&self.cluster);
        std::fs::remove_file(&file).unwrap();
        match victim {
            Victim::Controller => self.group.members[member].start(),
            Victim::Source | Victim::Target => self.cluster.servers[server].restart(),
        }
    }

    /// Kills a primary at the failpoint, once its replica has caught up, and leaves it down. Returns its node id.
    pub async fn kill_permanently(&mut self, primary: usize) -> String {
        let (_, file) = eventually("a controller reaches the failpoint", || async { self.waiting_controller() }).await;
        let id = self.cluster.servers[primary].id();
        self.cluster.wait_for_replication(primary);
        self.cluster.servers[primary].kill_9();
        std::fs::remove_file(&file).unwrap();
        id
    }

    fn waiting_controller(&self) -> Option<(usize, PathBuf)> {
        (0..self.group.members.len())
            .map(|index| (index, hold_file(self.dir.path(), &(index + 1).to_string())))
            .find(|(_, file)| file.exists())
    }

    /// Releases the controller that is waiting at the failpoint, if any.
    fn release_failpoint(&self) {
        if let Some((_, file)) = self.waiting_controller() {
            std::fs::remove_file(file).unwrap();
        }
    }

    pub async fn wait_for_success(&mut self, plan: &str) {
        self.wait_for_state(plan, "succeeded").await;
    }

    /// Waits until the rollout is in the `expected` state, releasing failpoints and resuming it whenever it blocks.
    async fn wait_for_state(&mut self, plan: &str, expected: &str) {
        let started = Instant::now();
        let deadline = started + TIMEOUT * 5;
        loop {
            self.release_failpoint();
            let rollout = self.rollout(plan).await.unwrap_or_default();
            match rollout["state"].as_str() {
                Some(state) if state == expected => {
                    let slots = rollout["progress"]["slots_total"].as_u64().unwrap();
                    println!("{state}: {slots} slots in {:.1?}", started.elapsed());
                    self.journal.set_in_doubt(BTreeSet::new());
                    self.stats.slots += slots;
                    self.stats.rollouts += started.elapsed();
                    self.record_large_hash_owner();
                    return;
                }
                Some("blocked") => {
                    self.stats.resumed += 1;
                    let path = format!("{CLUSTER}/plans/{plan}/rollout/resume");
                    // The request is rejected if the rollout has already resumed automatically.
                    drop(self.member().request(Method::POST, &path, Some(json!({}))).await);
                }
                None | Some("running") => {}
                Some("aborting") if expected == "aborted" => {}
                Some(other) => panic!("the rollout is {other}: {rollout:#}"),
            }
            assert!(Instant::now() < deadline, "{rollout:#}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn record_large_hash_owner(&mut self) {
        let Some(large_hash) = &self.journal.large_hash else { return };
        let slot = slot_of(&large_hash.name);
        let owner = self.cluster.primaries().into_iter().find(|(_, line)| line.slots.contains(&slot));
        self.large_hash_owners.extend(owner.map(|(index, _)| index));
    }

    /// Waits for `count` more acknowledged writes.
    pub async fn wait_for_writes(&self, count: u64) {
        let load = self.load.as_ref().expect("the load is running");
        let goal = load.acked() + count;
        eventually("more writes are acknowledged", || async { (load.acked() >= goal).then_some(()) }).await;
    }

    /// Stops the load and verifies all keys, the controllers' slot counts, and that the large hash was migrated.
    pub async fn finish(mut self) -> CaseStats {
        let stats = self.verify().await;
        assert!(
            self.journal.large_hash.is_none() || self.large_hash_owners.len() > 1,
            "the large hash never left its server"
        );
        stats
    }

    /// Verifies the keys and slot counts, then restarts the load.
    pub async fn verify_and_continue(&mut self) -> CaseStats {
        let stats = self.verify().await;
        self.load = Some(Load::start(&self.cluster.addresses(), &self.cluster.options.access, &self.journal));
        stats
    }

    async fn verify(&mut self) -> CaseStats {
        self.wait_for_writes(100).await;
        let counts = self.load.take().expect("the load is running").stop();
        verify_cluster(&self.cluster, &self.journal);
        eventually("the topology matches the servers", || async {
            let path = format!("{CLUSTER}/topology?consistency=linearizable");
            let topology = self.member().request(Method::GET, &path, None).await.ok()?.body;
            let shards = topology["shards"].as_array()?;
            let agree = self.cluster.primaries().iter().all(|(_, line)| {
                let shard = shards.iter().find(|shard| shard["primary"]["id"] == line.id || shard["id"] == line.id);
                let ranges = shard.and_then(|shard| shard["ranges"].as_array()).cloned().unwrap_or_default();
                let owned = ranges.iter().map(|range| range[1].as_u64().unwrap() - range[0].as_u64().unwrap() + 1);
                owned.sum::<u64>() == line.slots.len() as u64
            });
            agree.then_some(())
        })
        .await;
        println!("{counts:?}, blocked and resumed {} times", self.stats.resumed);
        CaseStats { acked: counts.acked.load(Ordering::Relaxed), ..std::mem::take(&mut self.stats) }
    }
}

/// Returns the slots that are being imported from the node `from`.
fn importing_slots(cluster: &Cluster, from: &str) -> BTreeSet<u16> {
    let flags = cluster.primaries().into_iter().flat_map(|(_, line)| line.open);
    let slot = |flag: String| {
        let (slot, owner) = flag.trim_matches(['[', ']']).split_once("-<-")?;
        (owner == from).then(|| slot.parse::<u16>().unwrap())
    };
    flags.filter_map(slot).collect()
}

fn hold_file(dir: &Path, member: &str) -> PathBuf {
    dir.join(format!("hold-{member}"))
}

fn failpoint_spec(dir: &Path, failpoint: &str, member: &str) -> String {
    format!("{failpoint}:hold={}", hold_file(dir, member).display())
}
