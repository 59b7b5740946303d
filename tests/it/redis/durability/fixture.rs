//! A running cluster of real servers, a group of three controllers that has adopted it, and a load that does not stop.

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

use super::checker::audit;
use super::load::{Journal, Load, Size, fill};
use super::report::Shown;
use crate::harness::{Group, Member, PATIENCE, Setting, eventually};
use crate::redis::client::slot_of;
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;

const CLUSTER: &str = "/v1/clusters/default";
const FAILPOINT: &str = "SLOTKEEPER_FAILPOINT";

/// Who is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    Controller,
    Source,
    Target,
}

/// The scene.
pub struct Scene {
    pub cluster: Cluster,
    pub group: Group,
    journal: Arc<Journal>,
    load: Option<Load>,
    /// What it has shown so far.
    shown: Shown,
    /// Servers that owned the slot of the large hash after a rollout, and the first one.
    had_big: BTreeSet<usize>,
    folder: TempDir,
}

impl Scene {
    /// Three primaries with keys, under load, and three controllers, each of which stops at the place in the protocol,
    /// where one is given, until told to go on.
    pub async fn begin(size: Size, options: &Options, hold_at: Option<&str>) -> Self {
        Self::with_replicas(0, size, options, hold_at).await
    }

    /// The same with so many replicas of each primary. With some, a write counts once one has it, and no key is removed.
    pub async fn with_replicas(replicas: usize, size: Size, options: &Options, hold_at: Option<&str>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let cluster = Cluster::start(folder.path(), 3, replicas, options);
        let journal = fill(&cluster, size);
        journal.removes.store(replicas == 0, Ordering::Relaxed);
        journal.copied.store(replicas > 0, Ordering::Relaxed);
        let mut setting = Setting::direct(3);
        if let Some(place) = hold_at {
            setting.env.push((FAILPOINT.to_owned(), hold_at_place(folder.path(), place, "{id}")));
        }
        let group = Group::start_with(folder.path(), &[0, 1, 2], &setting).await;
        let load = Load::start(&cluster.addresses(), &cluster.options.access, &journal);
        let (shown, had_big) = (Shown::default(), BTreeSet::new());
        let mut scene = Self { cluster, group, journal, load: Some(load), shown, had_big, folder };
        scene.note_big();
        scene.adopt().await;
        scene
    }

    /// Ends all controllers at once. They come back, and each stops at the place in the protocol until told to go on.
    pub async fn aim_at(&mut self, place: &str) {
        self.group.members.iter_mut().for_each(Member::kill_9);
        for (id, member) in (1..).zip(&mut self.group.members) {
            member.set_env(FAILPOINT, hold_at_place(self.folder.path(), place, &id.to_string()));
            member.start();
        }
        self.group.leader().await;
    }

    /// Gives all controllers this table `[redis]` from their next start on.
    fn set_table(&mut self, redis: &str) {
        let config = self.folder.path().join("controller.toml");
        std::fs::write(&config, format!("[redis]\n{redis}")).unwrap();
        for member in &mut self.group.members {
            member.set_env("SLOTKEEPER_CONFIG", config.to_str().unwrap().to_owned());
        }
    }

    /// Has every leader shut out those before it, from the next start of the controllers on: as this user, who may change users.
    pub fn fence(&mut self, user: &str, password: &str) {
        let file = self.folder.path().join("redis.password");
        std::fs::write(&file, password).unwrap();
        std::fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        let file = file.display();
        self.set_table(&format!("username = \"{user}\"\npassword_file = \"{file}\"\nfence_with_acl = true\n"));
    }

    async fn adopt(&self) {
        self.configure(json!({"driver": "redis", "policy": {"approvals": 0}})).await;
        let seed = self.cluster.servers[1].address().to_string();
        self.member().post(&format!("{CLUSTER}/import"), json!({"seed": seed})).await.expect(200);
    }

    /// Changes settings of the cluster.
    async fn configure(&self, body: Value) {
        let member = self.member();
        let etag = member.get(CLUSTER).await.headers["etag"].to_str().unwrap().to_owned();
        member.request_with(Method::PATCH, CLUSTER, Some(body), &[("if-match", &etag)]).await.unwrap().expect(200);
    }

    /// A server more, empty and known to nobody, as a node of a plan.
    pub fn new_server(&mut self) -> Value {
        let index = self.cluster.add_server();
        json!({"host": "127.0.0.1", "port": self.cluster.servers[index].port})
    }

    /// How often a blocked rollout was told to go on.
    pub const fn resumed(&self) -> usize {
        self.shown.resumed
    }

    /// Removes a node that owns nothing, and ends its server.
    pub async fn remove(&mut self, server: usize) {
        let path = format!("{CLUSTER}/nodes/{}", self.cluster.servers[server].id());
        let etag = self.member().get(&path).await.headers["etag"].to_str().unwrap().to_owned();
        let removed = self.member().request_with(Method::DELETE, &path, None, &[("if-match", &etag)]).await;
        removed.unwrap().expect(200);
        self.cluster.servers[server].kill_9();
    }

    /// Removes a dead primary as soon as the table has its replica in its place.
    pub async fn remove_dead(&self, id: &str) {
        let path = format!("{CLUSTER}/nodes/{id}");
        eventually("the dead node is removed", || async {
            let etag = self.member().get(&path).await.headers.get("etag")?.to_str().unwrap().to_owned();
            let removed = self.member().request_with(Method::DELETE, &path, None, &[("if-match", &etag)]).await;
            removed.ok()?.status.is_success().then_some(())
        })
        .await;
        self.cluster.until_agreed();
    }

    /// A member that runs.
    fn member(&self) -> &Member {
        self.group.members.iter().find(|member| member.is_running()).expect("a member that runs")
    }

    /// Proposes a plan and starts it, with every acknowledgement that it asks for; its id.
    pub async fn start(&self, request: Value) -> String {
        let plan = self.member().post(&format!("{CLUSTER}/plans"), request).await.expect(201)["plan"].clone();
        let failed = plan["checks"].as_array().unwrap().iter().find(|check| check["level"] == "fail");
        assert!(failed.is_none(), "{failed:?}");
        let id = plan["id"].as_str().unwrap().to_owned();
        let asked = plan["checks"].as_array().unwrap().iter().filter(|check| check["needs_ack"] == true);
        let acks: Vec<&Value> = asked.map(|check| &check["code"]).collect();
        let body = json!({"digest": plan["digest"], "acks": acks});
        if plan["approvals_required"] != 0 || !acks.is_empty() {
            self.member().post(&format!("{CLUSTER}/plans/{id}/approvals"), body).await.expect(200);
        }
        self.member().post(&format!("{CLUSTER}/plans/{id}/rollout"), json!({})).await.expect(201);
        id
    }

    /// The rollout as some member tells it.
    pub async fn rollout(&self, plan: &str) -> Option<Value> {
        let path = format!("{CLUSTER}/plans/{plan}/rollout");
        let answer = self.member().request(Method::GET, &path, None).await.ok()?;
        answer.status.is_success().then_some(answer.body)
    }

    /// The cluster's epoch as of now.
    pub async fn epoch(&self) -> u64 {
        let topology = self.member().get(&format!("{CLUSTER}/topology?consistency=linearizable")).await.expect(200);
        topology["epoch"].as_u64().unwrap()
    }

    /// How many actions a plan has.
    pub async fn actions(&self, plan: &str) -> u64 {
        let plan = self.member().get(&format!("{CLUSTER}/plans/{plan}")).await.expect(200);
        let actions = plan["actions"].as_array().or_else(|| plan["plan"]["actions"].as_array());
        actions.unwrap_or_else(|| panic!("{plan:#}")).len() as u64
    }

    /// Waits until a member stands at the place in the protocol, and kills the party there; then all goes on.
    pub async fn strike(&mut self, party: Party, server: usize) {
        self.strike_when(party, server, |_| true, |_| {}).await;
    }

    /// The same once the servers have come as far as well; `then` is done to them before the party comes back.
    pub async fn strike_when(
        &mut self,
        party: Party,
        server: usize,
        ripe: impl Fn(&Cluster) -> bool,
        then: impl FnOnce(&Cluster),
    ) {
        let (member, file) = eventually("a controller has come to the place", || async { self.held() }).await;
        let (cluster, id) = (&self.cluster, self.cluster.servers[server].id());
        eventually("the servers have come as far", || async { ripe(cluster).then_some(()) }).await;
        match party {
            Party::Controller => self.group.members[member].kill_9(),
            Party::Source | Party::Target => {
                self.cluster.servers[server].kill_9();
                self.journal.doubt(imported(&self.cluster, &id));
            }
        }
        then(&self.cluster);
        std::fs::remove_file(&file).unwrap();
        match party {
            Party::Controller => self.group.members[member].start(),
            Party::Source | Party::Target => self.cluster.servers[server].restart(),
        }
    }

    /// Waits until a member stands at the place in the protocol, and kills a primary there, for good: only its replica can go on.
    /// Its id.
    pub async fn strike_for_good(&mut self, primary: usize) -> String {
        let (_, file) = eventually("a controller has come to the place", || async { self.held() }).await;
        let id = self.cluster.servers[primary].id();
        self.cluster.until_copied(primary);
        self.cluster.servers[primary].kill_9();
        std::fs::remove_file(&file).unwrap();
        id
    }

    fn held(&self) -> Option<(usize, PathBuf)> {
        (0..self.group.members.len())
            .map(|index| (index, hold_file(self.folder.path(), &(index + 1).to_string())))
            .find(|(_, file)| file.exists())
    }

    /// Lets go whoever has stopped at the place.
    fn let_go(&self) {
        if let Some((_, file)) = self.held() {
            std::fs::remove_file(file).unwrap();
        }
    }

    /// Follows the rollout until every slot has moved.
    pub async fn until_succeeded(&mut self, plan: &str) {
        self.until_ended(plan, "succeeded").await;
    }

    /// Follows the rollout to this end, lets go whoever else stops on the way, and tells a blocked one to go on, as an
    /// operator would after a look.
    async fn until_ended(&mut self, plan: &str, end: &str) {
        let begun = Instant::now();
        let deadline = begun + PATIENCE * 5;
        loop {
            self.let_go();
            let rollout = self.rollout(plan).await.unwrap_or_default();
            match rollout["state"].as_str() {
                Some(state) if state == end => {
                    let slots = rollout["progress"]["slots_total"].as_u64().unwrap();
                    println!("{state}: {slots} slots in {:.1?}", begun.elapsed());
                    self.journal.doubt(BTreeSet::new());
                    self.shown.slots += slots;
                    self.shown.rollouts += begun.elapsed();
                    self.note_big();
                    return;
                }
                Some("blocked") => {
                    self.shown.resumed += 1;
                    let path = format!("{CLUSTER}/plans/{plan}/rollout/resume");
                    // Refused when it has gone on by itself meanwhile.
                    drop(self.member().request(Method::POST, &path, Some(json!({}))).await);
                }
                None | Some("running") => {}
                Some("aborting") if end == "aborted" => {}
                Some(other) => panic!("the rollout is {other}: {rollout:#}"),
            }
            assert!(Instant::now() < deadline, "{rollout:#}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Notes where the large hash is.
    fn note_big(&mut self) {
        let Some(big) = &self.journal.big else { return };
        let slot = slot_of(&big.name);
        let owner = self.cluster.primaries().into_iter().find(|(_, line)| line.slots.contains(&slot));
        self.had_big.extend(owner.map(|(index, _)| index));
    }

    /// Waits until the load got so many writes more acknowledged.
    pub async fn until_written(&self, more: u64) {
        let load = self.load.as_ref().expect("it runs");
        let goal = load.acked() + more;
        eventually("the load goes on", || async { (load.acked() >= goal).then_some(()) }).await;
    }

    /// Stops the load and reads everything back. The table of the controllers is that of the servers, and the large hash was moved.
    pub async fn end(mut self) -> Shown {
        let shown = self.look().await;
        assert!(self.journal.big.is_none() || self.had_big.len() > 1, "the large hash never left its server");
        shown
    }

    /// The same, and then all goes on.
    pub async fn look_and_go_on(&mut self) -> Shown {
        let shown = self.look().await;
        self.load = Some(Load::start(&self.cluster.addresses(), &self.cluster.options.access, &self.journal));
        shown
    }

    async fn look(&mut self) -> Shown {
        self.until_written(100).await;
        let counts = self.load.take().expect("it runs").stop();
        audit(&self.cluster, &self.journal);
        eventually("the table is what the servers say", || async {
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
        println!("{counts:?}, blocked and resumed {} times", self.shown.resumed);
        Shown { acked: counts.acked.load(Ordering::Relaxed), ..std::mem::take(&mut self.shown) }
    }
}

/// The slots that others import from this server.
fn imported(cluster: &Cluster, from: &str) -> BTreeSet<u16> {
    let flags = cluster.primaries().into_iter().flat_map(|(_, line)| line.open);
    let slot = |flag: String| {
        let (slot, owner) = flag.trim_matches(['[', ']']).split_once("-<-")?;
        (owner == from).then(|| slot.parse::<u16>().unwrap())
    };
    flags.filter_map(slot).collect()
}

fn hold_file(folder: &Path, member: &str) -> PathBuf {
    folder.join(format!("hold-{member}"))
}

fn hold_at_place(folder: &Path, place: &str, member: &str) -> String {
    format!("{place}:hold={}", hold_file(folder, member).display())
}
