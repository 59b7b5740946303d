//! Durability of classic (key-by-key) migration with three controllers, client load and crashes.
//!
//! The test suite runs a subset of the cases on a small data set. `make proof` runs all of them on 200,000 keys by
//! setting `SLOTKEEPER_PROOF_ALL`, `SLOTKEEPER_PROOF_KEYS`, `SLOTKEEPER_PROOF_BIG_MB` and `SLOTKEEPER_PROOF_PART`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;

use super::fixture::{CrashFixture, Victim};
use super::load::DataSize;
use super::matrix::{CrashPoint, run_matrix};
use super::report::{Case, select_cases};
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;
use crate::support::harness::eventually;

/// The failpoints of a migration, in order.
const FAILPOINTS: [&str; 11] = [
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

pub struct ClassicCrashPoint(pub &'static str);

impl CrashPoint for ClassicCrashPoint {
    fn failpoint(&self) -> &'static str {
        self.0
    }
}

/// The failpoints of a rollback, which returns fully migrated slots first and partially migrated ones last.
const ROLLBACK_FAILPOINTS: [&str; 13] = [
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

const PAUSE: Duration = Duration::from_secs(2);

fn number(name: &str, default: u32) -> u32 {
    std::env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}={text}: expected an integer")))
}

pub fn size(keys: u32, big_mb: u32) -> DataSize {
    DataSize { keys: number("SLOTKEEPER_PROOF_KEYS", keys), big_mb: number("SLOTKEEPER_PROOF_BIG_MB", big_mb) }
}

/// A large key blocks the source and target while it migrates. The long timeout keeps them from being marked failed.
pub fn long_timeout_options() -> Options {
    Options { node_timeout_ms: 15_000, ..Options::default() }
}

/// Returns whether `make proof` requested every case.
pub fn is_exhaustive() -> bool {
    std::env::var_os("SLOTKEEPER_PROOF_ALL").is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn add_drain_and_rebalance_keep_all_keys() {
    add_drain_and_rebalance("Redis", size(6_000, 5), &long_timeout_options()).await;
}

pub async fn add_drain_and_rebalance(server: &str, size: DataSize, options: &Options) {
    let case = Case::new(format!("{server}: add, drain, rebalance; the controller killed"), size, 1, 1);
    let mut fixture = CrashFixture::new(size, options, None).await;
    // Only the exhaustive run rebalances completely.
    let (goal, drained) = if is_exhaustive() { (json!({"by": "slots"}), 0) } else { (json!({"max_moves": 600}), 3) };
    let node = fixture.new_server();
    let plan = fixture.start(json!({"add": [node], "rebalance": goal, "reason": "scale out"})).await;
    fixture.wait_for_success(&plan).await;
    let id = fixture.cluster.servers[drained].id();
    let plan = fixture.start(json!({"drain": [id], "keep": true, "reason": "decommission"})).await;
    fixture.wait_for_writes(200).await;
    let leader = fixture.group.leader().await;
    fixture.group.members[leader].kill_9();
    fixture.group.members[leader].start();
    fixture.wait_for_success(&plan).await;
    let owned = fixture.cluster.primaries().into_iter().find(|(index, _)| *index == drained).unwrap().1.slots.len();
    assert_eq!(owned, 0, "the drained server is empty");
    fixture.remove(drained).await;
    let larger = fixture.cluster.servers[1].id();
    let plan = fixture.start(json!({"reweight": {larger: 2}, "rebalance": goal, "reason": "larger host"})).await;
    // Simulate a stall, such as one caused by a slow disk.
    fixture.cluster.servers[2].signal("STOP");
    tokio::time::sleep(PAUSE).await;
    fixture.cluster.servers[2].signal("CONT");
    fixture.wait_for_success(&plan).await;
    case.pass(fixture.finish().await);
}

/// Kills the source during one rollout and the target during the next. Neither is restarted.
#[tokio::test(flavor = "multi_thread")]
async fn source_and_target_failovers_keep_replicated_keys() {
    let size = DataSize { big_mb: 0, ..size(3000, 0) };
    let case = Case::new("Redis: source and target fail over".to_owned(), size, 1, 1);
    let options = Options { node_timeout_ms: 2000, ..Options::default() };
    // Kill the source before any key moves. Its replica does not know about open slots, so clients would otherwise
    // miss the migrated keys briefly.
    let mut fixture = CrashFixture::with_replicas(1, size, &options, Some("before-drain")).await;
    let goal = json!({"max_moves": 400});
    // These weights leave the third server unchanged, so there is one source and one target.
    let [source, target, other] = [0, 1, 2].map(|server| fixture.cluster.servers[server].id());
    let plan = fixture.start(json!({"reweight": {source: 1, target: 3, other: 2}, "rebalance": goal})).await;
    let dead = fixture.kill_permanently(0).await;
    fixture.wait_for_success(&plan).await;
    fixture.remove_dead(&dead).await;
    fixture.arm_failpoint("in-drain").await;
    let plan = fixture.start(json!({"rebalance": goal})).await;
    let dead = fixture.kill_permanently(1).await;
    fixture.wait_for_success(&plan).await;
    fixture.remove_dead(&dead).await;
    case.pass(fixture.finish().await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by `make proof`"]
async fn crash_matrix_classic() {
    let size = size(6000, 0);
    let options = if size.big_mb > 0 { long_timeout_options() } else { Options::default() };
    run_matrix("Redis", size, &options, FAILPOINTS.map(ClassicCrashPoint).into(), |_| ()).await;
}

/// Returns the leader's term if every server has connections of that term and of no other.
fn fencing_term(cluster: &Cluster) -> Option<u64> {
    let terms = cluster.servers.iter().flat_map(|server| {
        let clients = server.query(&["CLIENT", "LIST"]).text();
        let names = clients.split(' ').filter(|word| word.starts_with("name=slotkeeper:"));
        names.map(|name| name.rsplit(':').next().unwrap().parse().unwrap()).collect::<BTreeSet<u64>>()
    });
    let terms: Vec<u64> = terms.collect();
    let is_uniform = terms.len() == cluster.servers.len() && terms.iter().all(|term| *term == terms[0]);
    is_uniform.then(|| terms[0])
}

/// The new leader must finish the migration on connections of its own term.
#[tokio::test(flavor = "multi_thread")]
async fn leader_crash_with_a_password_keeps_all_keys() {
    let size = DataSize { big_mb: 0, ..size(3000, 0) };
    let case = Case::new("Redis, fenced: Controller killed in-drain".to_owned(), size, 1, 1);
    let extra_args = "--user admin on >canary ~* &* +@all".split(' ').map(str::to_owned).collect();
    let mut fixture = CrashFixture::new(size, &Options { extra_args, ..Options::default() }, None).await;
    fixture.set_credentials("admin", "canary");
    fixture.arm_failpoint("in-drain").await;
    let id = fixture.cluster.servers[0].id();
    let plan = fixture.start(json!({"drain": [id], "keep": true, "rebalance": {"max_moves": 400}})).await;
    let killed_term = Cell::new(0);
    let record_term = |cluster: &Cluster| {
        let term = fencing_term(cluster);
        killed_term.set(term.unwrap_or_default());
        term.is_some()
    };
    fixture.crash_when(Victim::Controller, 0, record_term, |_| ()).await;
    fixture.wait_for_success(&plan).await;
    eventually("only the new leader is connected", || async {
        fencing_term(&fixture.cluster).filter(|term| *term > killed_term.get())
    })
    .await;
    case.pass(fixture.finish().await);
}

/// Aborts the rollout during an action that cannot complete.
#[tokio::test(flavor = "multi_thread")]
async fn crash_during_rollback_keeps_all_keys() {
    // Acknowledging the large hash would allow all large keys to migrate, leaving nothing to roll back.
    let size = DataSize { big_mb: 0, ..size(6000, 0) };
    let victims = [Victim::Controller, Victim::Source, Victim::Target];
    let cases: Vec<(Victim, &str)> = if is_exhaustive() {
        ROLLBACK_FAILPOINTS.into_iter().flat_map(|failpoint| victims.map(|victim| (victim, failpoint))).collect()
    } else {
        // At this point the migrated keys are only on the target, and clients are no longer redirected there.
        vec![(Victim::Controller, "after-close-source")]
    };
    let (count, cases) = select_cases(cases);
    let mut fixture = CrashFixture::new(size, &Options::default(), None).await;
    for (number, (victim, failpoint)) in cases {
        let case = Case::new(format!("Redis, rollback: {victim:?} killed {failpoint}"), size, number, count);
        fixture.crash_during_rollback(victim, failpoint).await;
        case.pass(fixture.verify_and_continue().await);
    }
    fixture.finish().await;
}
