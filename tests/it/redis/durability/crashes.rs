//! Selected cases of the crash matrix, each on a new cluster. `make proof` runs the full matrix.

use serde_json::json;
use slotkeeper_test_support::{Flavor, test_on};

use super::atomic::{
    AtomicCrashPoint, Phase, SLOTS, SLOW_TRANSFER_US, STALLED_TRANSFER_US, assert_migrated_atomically, debug_options,
};
use super::classic::ClassicCrashPoint;
use super::fixture::{CrashFixture, Victim};
use super::load::DataSize;
use super::matrix::CrashPoint;
use crate::redis::server::Options;

const SIZE: DataSize = DataSize { keys: 6000, big_mb: 0 };

/// Runs a rollout to completion, killing and restarting one process at `point`.
async fn run_with_crash(options: &Options, victim: Victim, point: impl CrashPoint) -> CrashFixture {
    let mut fixture = CrashFixture::new(SIZE, options, Some(point.failpoint())).await;
    let goal = json!({"max_moves": SLOTS});
    // A drain has a single source, and a scale-out has a single target.
    let (request, server) = if victim == Victim::Source {
        (json!({"drain": [fixture.cluster.servers[0].id()], "keep": true, "rebalance": goal}), 0)
    } else {
        (json!({"add": [fixture.new_server()], "rebalance": goal}), 3)
    };
    point.set_stalled(&fixture.cluster, true);
    let plan = fixture.start(request).await;
    fixture
        .crash_when(victim, server, |cluster| point.is_reached(cluster), |cluster| point.set_stalled(cluster, false))
        .await;
    fixture.wait_for_success(&plan).await;
    fixture
}

async fn crash_classic(victim: Victim, failpoint: &'static str) {
    run_with_crash(&Options::default(), victim, ClassicCrashPoint(failpoint)).await.finish().await;
}

async fn crash_atomic(flavor: Flavor, victim: Victim, failpoint: &'static str, phase: Option<Phase>) {
    let transfer_us = if victim == Victim::Target { STALLED_TRANSFER_US } else { SLOW_TRANSFER_US };
    let point = AtomicCrashPoint { flavor, failpoint, phase, keys: SIZE.keys, transfer_us };
    let fixture = run_with_crash(&debug_options(flavor), victim, point).await;
    assert_migrated_atomically(&fixture.cluster, flavor);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_migration_survives_controller_crash() {
    crash_classic(Victim::Controller, "after-own").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_migration_survives_source_crash() {
    crash_classic(Victim::Source, "in-drain").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_migration_survives_target_crash() {
    crash_classic(Victim::Target, "in-drain").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_migration_survives_target_crash_at_handover() {
    crash_classic(Victim::Target, "after-own").await;
}

async fn atomic_migration_survives_controller_crash(flavor: Flavor) {
    crash_atomic(flavor, Victim::Controller, "in-task", Some(Phase::Replicating)).await;
}
test_on!(atomic_migration_survives_controller_crash: redis8; matrix: valkey);

async fn atomic_migration_survives_source_crash(flavor: Flavor) {
    crash_atomic(flavor, Victim::Source, "in-task", Some(Phase::Replicating)).await;
}
test_on!(atomic_migration_survives_source_crash: valkey; matrix: redis8);

async fn atomic_migration_survives_target_crash(flavor: Flavor) {
    let latest = if flavor == Flavor::Valkey { Phase::Granted } else { Phase::Replicating };
    crash_atomic(flavor, Victim::Target, "in-task", Some(latest)).await;
}
test_on!(atomic_migration_survives_target_crash: redis8; matrix: valkey);

async fn atomic_migration_survives_target_crash_at_start(flavor: Flavor) {
    crash_atomic(flavor, Victim::Target, "after-ask", None).await;
}
test_on!(atomic_migration_survives_target_crash_at_start: redis8; matrix: valkey);
