//! Selected cases of the crash matrix, each on a new cluster. `make proof` runs the full matrix.

use serde_json::json;

use super::atomic::{Held, SLOTS, State, debug_options, moved_by_themselves};
use super::classic::Place;
use super::fixture::{Party, Scene};
use super::load::Size;
use super::matrix::Moment;
use crate::redis::server::Options;
use crate::test_support::{Flavor, test_on};

const SIZE: Size = Size { keys: 6000, big_mb: 0 };

/// Runs a rollout to completion, killing and restarting one process at `point`.
async fn run_with_crash(options: &Options, party: Party, point: impl Moment) -> Scene {
    let mut scene = Scene::begin(SIZE, options, Some(point.place())).await;
    let goal = json!({"kind": "budget", "max_moves": SLOTS});
    // A drain has a single source, and a scale-out has a single target.
    let (request, server) = if party == Party::Source {
        (json!({"drain": [scene.cluster.servers[0].id()], "goal": goal}), 0)
    } else {
        (json!({"add": [scene.new_server()], "goal": goal}), 3)
    };
    point.hold(&scene.cluster, true);
    let plan = scene.start(request).await;
    scene.strike_when(party, server, |cluster| point.is_ripe(cluster), |cluster| point.hold(cluster, false)).await;
    scene.until_succeeded(&plan).await;
    scene
}

async fn crash_classic(party: Party, place: &'static str) {
    run_with_crash(&Options::default(), party, Place(place)).await.end().await;
}

async fn crash_atomic(flavor: Flavor, party: Party, place: &'static str, held: Option<Held>) {
    let scene = run_with_crash(&debug_options(flavor), party, State { flavor, place, held, keys: SIZE.keys }).await;
    moved_by_themselves(&scene.cluster, flavor);
    scene.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_migration_survives_controller_crash() {
    crash_classic(Party::Controller, "after-own").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_migration_survives_source_crash() {
    crash_classic(Party::Source, "in-drain").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_migration_survives_target_crash() {
    crash_classic(Party::Target, "in-drain").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_migration_survives_target_crash_at_handover() {
    crash_classic(Party::Target, "after-own").await;
}

async fn atomic_migration_survives_controller_crash(flavor: Flavor) {
    crash_atomic(flavor, Party::Controller, "in-task", Some(Held::Replicating)).await;
}
test_on!(atomic_migration_survives_controller_crash: redis8, valkey);

async fn atomic_migration_survives_source_crash(flavor: Flavor) {
    crash_atomic(flavor, Party::Source, "in-task", Some(Held::Replicating)).await;
}
test_on!(atomic_migration_survives_source_crash: redis8, valkey);

async fn atomic_migration_survives_target_crash(flavor: Flavor) {
    let latest = if flavor == Flavor::Valkey { Held::Granted } else { Held::Replicating };
    crash_atomic(flavor, Party::Target, "in-task", Some(latest)).await;
}
test_on!(atomic_migration_survives_target_crash: redis8, valkey);

async fn atomic_migration_survives_target_crash_at_start(flavor: Flavor) {
    crash_atomic(flavor, Party::Target, "after-ask", None).await;
}
test_on!(atomic_migration_survives_target_crash_at_start: redis8, valkey);
