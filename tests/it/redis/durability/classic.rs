//! No key is lost: real servers, three real controllers, a load that does not stop, and `kill -9` of the controller, the
//! source or the target at every step of the protocol.
//!
//! `make proof` runs all of it on 200,000 keys; `make test` a part of it on fewer (`SLOTKEEPER_PROOF_KEYS`,
//! `SLOTKEEPER_PROOF_BIG_MB`, `SLOTKEEPER_PROOF_ALL`, `SLOTKEEPER_PROOF_PART`).

use std::cell::Cell;
use std::time::Duration;

use serde_json::json;

use super::fixture::{Party, Scene};
use super::load::Size;
use super::matrix::{Moment, whoever_dies};
use super::report::{Case, part};
use crate::harness::eventually;
use crate::redis::cluster::Cluster;
use crate::redis::resp::Reply;
use crate::redis::server::Options;

/// Places in the protocol, in order.
const PLACES: [&str; 11] = [
    "before-import",
    "after-import",
    "before-migrate",
    "after-migrate",
    "before-drain",
    "in-drain",
    "after-drain",
    "before-own",
    "after-own",
    "before-release",
    "after-release",
];

pub struct Place(pub &'static str);

impl Moment for Place {
    fn place(&self) -> &'static str {
        self.0
    }
}

/// Places that are reached while slots are taken back: those that had arrived, then those that were half-way.
const HOMEWARD: [&str; 13] = [
    "before-import",
    "after-import",
    "before-migrate",
    "after-migrate",
    "in-drain",
    "before-own",
    "after-own",
    "before-release",
    "after-release",
    "before-close-source",
    "after-close-source",
    "before-close-target",
    "after-close-target",
];

/// For how long a server stands still.
const PAUSE: Duration = Duration::from_secs(2);

fn number(name: &str, otherwise: u32) -> u32 {
    std::env::var(name).map_or(otherwise, |text| text.parse().unwrap_or_else(|_| panic!("{name}={text}: no number")))
}

pub fn size(keys: u32, big_mb: u32) -> Size {
    Size { keys: number("SLOTKEEPER_PROOF_KEYS", keys), big_mb: number("SLOTKEEPER_PROOF_BIG_MB", big_mb) }
}

/// A large key blocks both ends while it moves: that must not be taken for death.
pub fn patient() -> Options {
    Options { node_timeout_ms: 15_000, ..Options::default() }
}

/// Whether everything is to be proved, however long it takes.
pub fn all() -> bool {
    std::env::var_os("SLOTKEEPER_PROOF_ALL").is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn add_drain_and_rebalance_keep_all_keys() {
    add_drain_and_rebalance("Redis", size(20_000, 5), &patient()).await;
}

pub async fn add_drain_and_rebalance(server: &str, size: Size, options: &Options) {
    let case = Case::begin(format!("{server}: add, drain, rebalance; the controller killed"), size, (1, 1));
    let mut scene = Scene::begin(size, options, None).await;
    // The whole way round, or some slots of each.
    let (some, drained) =
        if all() { (json!({"kind": "balance"}), 0) } else { (json!({"kind": "budget", "max_moves": 600}), 3) };
    let node = scene.new_server();
    let plan = scene.start(json!({"add": [node], "goal": some, "reason": "more room"})).await;
    scene.until_succeeded(&plan).await;
    let id = scene.cluster.servers[drained].id();
    let plan = scene.start(json!({"drain": [id], "goal": {"kind": "drain_only"}, "reason": "it retires"})).await;
    scene.until_written(200).await;
    let leader = scene.group.leader().await;
    scene.group.members[leader].kill_9();
    scene.group.members[leader].start();
    scene.until_succeeded(&plan).await;
    let owned = scene.cluster.primaries().into_iter().find(|(index, _)| *index == drained).unwrap().1.slots.len();
    assert_eq!(owned, 0, "the drained server is empty");
    scene.remove(drained).await;
    let larger = scene.cluster.servers[1].id();
    let plan = scene.start(json!({"reweight": {larger: 2}, "goal": some, "reason": "it is larger"})).await;
    // A server that stands still for a while, as one does behind a slow disk.
    scene.cluster.servers[2].signal("STOP");
    tokio::time::sleep(PAUSE).await;
    scene.cluster.servers[2].signal("CONT");
    scene.until_succeeded(&plan).await;
    case.held(scene.end().await);
}

/// In the middle of a move the source dies for good, and in that of the next one the target: their replicas take over.
#[tokio::test(flavor = "multi_thread")]
async fn no_key_that_a_replica_has_is_lost_when_source_and_target_fail_over() {
    let size = Size { big_mb: 0, ..size(3000, 0) };
    let case = Case::begin("Redis: source and target fail over".to_owned(), size, (1, 1));
    let options = Options { node_timeout_ms: 2000, ..Options::default() };
    // Before any key has left: the source's replica does not know of open slots, and clients would miss the keys for a moment.
    let mut scene = Scene::with_replicas(1, size, &options, Some("before-drain")).await;
    let some = json!({"kind": "budget", "max_moves": 400});
    // The third server has its share already, so that there is one source and one target.
    let [source, target, other] = [0, 1, 2].map(|server| scene.cluster.servers[server].id());
    let plan = scene.start(json!({"reweight": {source: 1, target: 3, other: 2}, "goal": some})).await;
    let dead = scene.strike_for_good(0).await;
    scene.until_succeeded(&plan).await;
    scene.remove_dead(&dead).await;
    scene.aim_at("in-drain").await;
    let plan = scene.start(json!({"goal": some})).await;
    let dead = scene.strike_for_good(1).await;
    scene.until_succeeded(&plan).await;
    scene.remove_dead(&dead).await;
    case.held(scene.end().await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by `make proof`"]
async fn crash_matrix_classic() {
    let size = size(6000, 0);
    let options = if size.big_mb > 0 { patient() } else { Options::default() };
    whoever_dies("Redis", size, &options, PLACES.map(Place).into(), |_| ()).await;
}

/// The term whose leader alone has a user, on every server; none while another one takes over.
fn fenced_for(cluster: &Cluster) -> Option<u64> {
    let terms = cluster.servers.iter().flat_map(|server| {
        let users = server.ask(&["ACL", "USERS"]).array().into_iter().map(Reply::text);
        let terms = users.filter_map(|user| user.strip_prefix("slotkeeper-default-t")?.parse::<u64>().ok());
        terms.collect::<Vec<u64>>()
    });
    let terms: Vec<u64> = terms.collect();
    let is_one = terms.len() == cluster.servers.len() && terms.iter().all(|term| *term == terms[0]);
    is_one.then(|| terms[0])
}

/// In the middle of a move, whose keys the next leader's user sends on.
#[tokio::test(flavor = "multi_thread")]
async fn no_key_is_lost_when_the_next_leader_shuts_the_killed_one_out() {
    let size = Size { big_mb: 0, ..size(3000, 0) };
    let case = Case::begin("Redis, fenced: Controller killed in-drain".to_owned(), size, (1, 1));
    let more = "--user admin on >canary ~* &* +@all".split(' ').map(str::to_owned).collect();
    let mut scene = Scene::begin(size, &Options { more, ..Options::default() }, None).await;
    scene.fence("admin", "canary");
    scene.aim_at("in-drain").await;
    let id = scene.cluster.servers[0].id();
    let plan = scene.start(json!({"drain": [id], "goal": {"kind": "budget", "max_moves": 400}})).await;
    let killed = Cell::new(0);
    let note = |cluster: &Cluster| {
        let term = fenced_for(cluster);
        killed.set(term.unwrap_or_default());
        term.is_some()
    };
    scene.strike_when(Party::Controller, 0, note, |_| ()).await;
    scene.until_succeeded(&plan).await;
    eventually("the next leader alone has a user", || async {
        fenced_for(&scene.cluster).filter(|term| *term > killed.get())
    })
    .await;
    case.held(scene.end().await);
}

/// The rollout is aborted in the middle of an action that cannot be finished.
#[tokio::test(flavor = "multi_thread")]
async fn crash_during_rollback_keeps_all_keys() {
    // Whoever acknowledges the large hash has every large key moved, and nothing would be taken back.
    let size = Size { big_mb: 0, ..size(6000, 0) };
    let parties = [Party::Controller, Party::Source, Party::Target];
    let cases: Vec<(Party, &str)> = if all() {
        HOMEWARD.into_iter().flat_map(|place| parties.map(|party| (party, place))).collect()
    } else {
        // The keys that had left are on the target alone, and nobody is sent there.
        vec![(Party::Controller, "after-close-source")]
    };
    let (count, cases) = part(cases);
    let mut scene = Scene::begin(size, &Options::default(), None).await;
    for (number, (party, place)) in cases {
        let case = Case::begin(format!("Redis, taken back: {party:?} killed {place}"), size, (number, count));
        scene.strike_on_the_way_home(party, place).await;
        case.held(scene.look_and_go_on().await);
    }
    scene.end().await;
}
