//! Tests for the controller's background tasks, which publish topologies and expire plans and tokens.

use std::time::Duration;

use slotkeeper_core::domain::{Closure, PlanState, Version};

use super::super::expiry::EXPIRY_INTERVAL;
use super::*;
use crate::state::AuditOnlyOp;
use crate::state::{PAST_DEADLINE, StateChange};

const DEADLINE: Duration = Duration::from_secs(20);
const DAY_MS: u64 = 24 * 3600 * 1000;

#[tokio::test]
async fn changes_are_published_and_deleted_clusters_unpublished() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let (stop, stopped) = watch::channel(false);
    let background = fixture.controller.spawn_background(stopped);
    let publisher = fixture.controller.publisher();
    let first = publisher.wait_newer(&main(), Version::default(), DEADLINE).await.unwrap();
    assert_eq!(first.topology, fixture.cluster().topology());
    let poll = tokio::spawn({
        let (publisher, known) = (publisher.clone(), first.topology.version);
        async move { publisher.wait_newer(&main(), known, DEADLINE).await }
    });
    fixture.controller.requests().change(&admin(), &main(), vec![add("d", 7300)], false).await.unwrap();
    let second = poll.await.unwrap().unwrap();
    assert_eq!(second.topology.version, fixture.cluster().version());
    assert!(second.topology.shards.iter().any(|shard| shard.id == id("d")));

    let removed = tokio::spawn({
        let (publisher, known) = (publisher.clone(), second.topology.version);
        async move { publisher.wait_newer(&main(), known, DEADLINE).await }
    });
    tokio::task::yield_now().await;
    fixture.submit(Op::DeleteCluster { name: main(), if_match: None }).await.unwrap();
    assert!(removed.await.unwrap().is_none());
    assert!(publisher.newest(&main()).is_none());

    stop.send(true).unwrap();
    background.await.unwrap();
}

#[tokio::test]
async fn nothing_is_published_before_the_member_has_caught_up() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    fixture.group.set_recovered(false);
    assert!(matches!(fixture.controller.ready(), Err(ControlError::Unavailable(_))));
    let (_stop, stopped) = watch::channel(false);
    let _background = fixture.controller.spawn_background(stopped);
    let publisher = fixture.controller.publisher();
    let early = publisher.wait_newer(&main(), Version::default(), Duration::from_millis(100)).await;
    assert!(early.is_none());
    fixture.group.set_recovered(true);
    fixture.controller.ready().unwrap();
    let first = publisher.wait_newer(&main(), Version::default(), DEADLINE).await.unwrap();
    assert_eq!(first.topology.version, fixture.cluster().version());
}

#[tokio::test]
async fn publications_are_at_least_50_ms_apart() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let (_stop, stopped) = watch::channel(false);
    let _background = fixture.controller.spawn_background(stopped);
    let publisher = fixture.controller.publisher();
    let before = tokio::time::Instant::now();
    let (mut latest, mut publications) = (Version::default(), 0);
    let writer = tokio::spawn({
        let controller = fixture.controller.clone();
        async move {
            for port in 7300..7340 {
                let changes = vec![add(&format!("s{port}"), port)];
                controller.requests().change(&admin(), &main(), changes, false).await.unwrap();
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            controller.cluster(&main()).unwrap().version()
        }
    });
    let (name, mut last, mut writer) = (main(), None, writer);
    while last.is_none_or(|last| latest < last) {
        tokio::select! {
            newer = publisher.wait_newer(&name, latest, DEADLINE) => {
                latest = newer.unwrap().topology.version;
                publications += 1;
            }
            version = &mut writer, if last.is_none() => last = Some(version.unwrap()),
        }
    }
    let max = before.elapsed().as_millis() / 50 + 2;
    assert!(publications <= max, "{publications} publications, at most {max}");
    assert_eq!(fixture.cluster().version(), latest, "the last one is published too");
}

#[tokio::test(start_paused = true)]
async fn only_routine_changes_of_the_same_cluster_wait_for_the_interval() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let (controller, other): (_, ClusterName) = (&fixture.controller, id("other"));
    let (driver, policy) = (DriverKind::Cache, fixture.cluster().policy.clone());
    let create = Op::CreateCluster { name: other.clone(), id: controller.random().cluster_id(), driver, policy };
    fixture.submit(create).await.unwrap();
    fixture.submit(crate::state::fixture::import("other", &[("x", "0-16383")])).await.unwrap();
    let (_stop, stopped) = watch::channel(false);
    let _background = controller.spawn_background(stopped);
    tokio::time::sleep(Duration::from_secs(1)).await;

    let is_delayed = async |cluster: &ClusterName, change: Change| {
        let (before, started) = (controller.cluster(cluster).unwrap().version(), tokio::time::Instant::now());
        fixture.submit(Op::Change { cluster: cluster.clone(), changes: vec![change] }).await.unwrap();
        controller.publisher().wait_newer(cluster, before, DEADLINE).await.unwrap();
        started.elapsed() > Duration::from_millis(10)
    };
    let set = |node: &str, zone: &str, port| {
        let zone = Some(Some(id(zone)));
        Change::SetNode { node: id(node), if_match: None, host: None, port, zone, verified: false }
    };
    assert!(!is_delayed(&main(), set("node-a", "z1", None)).await, "an isolated change");
    assert!(!is_delayed(&other, set("node-x", "z1", None)).await, "a change of another cluster");
    assert!(is_delayed(&main(), set("node-a", "z2", None)).await, "a consecutive change");
    assert!(!is_delayed(&main(), set("node-a", "z2", Some(7500))).await, "a new address of a primary");
}

#[tokio::test]
async fn proposed_plan_expires_after_its_ttl() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let (_stop, stopped) = watch::channel(false);
    let _background = fixture.controller.spawn_background(stopped);
    fixture.advance_ms(24 * 3600 * 1000);
    let mut applied = fixture.controller.applied();
    let expired = async {
        while fixture.cluster().plans[&record.plan.id].state() != PlanState::Closed(Closure::Expired) {
            applied.changed().await.unwrap();
        }
    };
    tokio::time::timeout(DEADLINE, expired).await.expect("expired");
    let expiries = fixture.group.log().iter().filter(|command| matches!(command.op, Op::Expire)).count();
    assert_eq!(expiries, 1);
}

/// Lets time pass on the wall clock and the monotonic clock, then lets the background tasks react.
async fn pass(fixture: &Fixture, ms: u64) {
    fixture.advance_ms(ms);
    tokio::time::advance(Duration::from_millis(ms)).await;
    for _ in 0..3 {
        fixture.advance_ms(1000);
        tokio::time::sleep(EXPIRY_INTERVAL).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_expires_for_an_hour_after_a_jump() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let state = || fixture.cluster().plans[&record.plan.id].state();
    let (_stop, stopped) = watch::channel(false);
    let _background = fixture.controller.spawn_background(stopped);
    pass(&fixture, 0).await;
    fixture.advance_ms(400 * DAY_MS);
    pass(&fixture, 0).await;
    pass(&fixture, 59 * 60_000).await;
    assert_eq!(state(), PlanState::Proposed);
    // The first transition is the proposal.
    let transitions = fixture.controller.rollouts().transitions();
    let overdue = StateChange::StartRefused { plan: record.plan.id.clone(), reason: PAST_DEADLINE.to_owned() };
    assert_eq!([1, 2].map(|seq| transitions.next_after(seq).map(|next| next.change.clone())), [Some(overdue), None]);
    pass(&fixture, 60_000).await;
    assert_eq!(state(), PlanState::Closed(Closure::Expired));
}

#[tokio::test(start_paused = true)]
async fn lease_of_a_dead_mover_expires_in_time_after_a_jump_in_either_direction() {
    for jump_ms in [-3_600_000, 3_600_000] {
        let fixture = Fixture::of(DriverKind::Manual, &THIRDS).await;
        let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
        let (_stop, stopped) = watch::channel(false);
        let _background = fixture.controller.spawn_background(stopped);
        pass(&fixture, 0).await;
        fixture.begin(&record, 1).await;
        let count_leases = || fixture.cluster().active_plan().unwrap().rollout.as_ref().unwrap().in_flight().count();
        assert_eq!(count_leases(), 1);
        fixture.clock_ms.store(START_MS.saturating_add_signed(jump_ms), Ordering::Relaxed);
        pass(&fixture, 0).await;
        pass(&fixture, fixture.cluster().policy.lease_timeout_ms).await;
        assert_eq!(count_leases(), 0, "after a jump of {jump_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn token_survives_a_start_with_a_wrong_clock() {
    let fixture = Fixture::empty();
    let end = Some(Instant(START_MS + 30 * DAY_MS));
    let created = fixture.controller.tokens().create(&admin(), id("ci"), Role::Viewer, ClusterScope::ALL, end).await;
    let bearer = Bearer::read(&created.unwrap().1).unwrap();
    fixture.advance_ms(400 * DAY_MS);
    let (_stop, stopped) = watch::channel(false);
    let _background = fixture.controller.spawn_background(stopped);
    pass(&fixture, 0).await;
    pass(&fixture, 6 * DAY_MS).await;
    fixture.submit(Op::Note { what: AuditOnlyOp::Backup }).await.unwrap();
    assert!(fixture.controller.tokens().authenticate(&bearer).is_none());

    fixture.clock_ms.fetch_sub(400 * DAY_MS, Ordering::Relaxed);
    pass(&fixture, 0).await;
    assert!(fixture.controller.tokens().authenticate(&bearer).is_some());
    let audit = fixture.controller.storage().audit(0, 10).await.unwrap();
    let actions: Vec<_> = audit.iter().map(|record| record.action.as_str()).collect();
    assert_eq!(actions, ["token.create", "snapshot.save", "group.set_time"]);
}

#[tokio::test(start_paused = true)]
async fn command_from_the_future_expires_nothing() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let (_stop, stopped) = watch::channel(false);
    let _background = fixture.controller.spawn_background(stopped);
    pass(&fixture, 0).await;
    let note = fixture.controller.stamp(&admin(), Op::Note { what: AuditOnlyOp::Backup });
    fixture.group.submit(Command { at: Instant(START_MS + 400 * DAY_MS), ..note }).await.unwrap();
    pass(&fixture, 0).await;
    assert!(fixture.controller.now() < Instant(START_MS + 60_000));
    assert_eq!(fixture.cluster().plans[&record.plan.id].state(), PlanState::Proposed);
}

#[tokio::test(start_paused = true)]
async fn expired_tokens_are_purged_by_age_and_count() {
    let fixture = Fixture::empty();
    let (hour_ms, day_ms) = (3600 * 1000, DAY_MS);
    let create = async |end_ms: u64| {
        let end = Some(Instant(START_MS + end_ms));
        let created =
            fixture.controller.tokens().create(&admin(), id("ci"), Role::Operator, ClusterScope::ALL, end).await;
        created.unwrap().0.token.unwrap()
    };
    let removed = async |token: &TokenId| {
        let mut applied = fixture.controller.applied();
        let removed = async {
            while fixture.controller.tokens().get(token).is_some() {
                applied.changed().await.unwrap();
            }
        };
        tokio::time::timeout(DEADLINE, removed).await.expect("removed");
    };
    let (old, young) = (create(hour_ms).await, create(2 * day_ms).await);
    let (_stop, stopped) = watch::channel(false);
    let _background = fixture.controller.spawn_background(stopped);
    pass(&fixture, 0).await;
    pass(&fixture, 7 * day_ms + hour_ms).await;
    removed(&old).await;
    assert!(fixture.controller.tokens().get(&young).is_some(), "it is still listed");
    // When more than 256 tokens have expired, the oldest are deleted before their retention period ends.
    let first = create(8 * day_ms).await;
    for n in 1..=256 {
        create(8 * day_ms + n).await;
    }
    pass(&fixture, day_ms).await;
    removed(&young).await;
    removed(&first).await;
    tokio::time::sleep(2 * EXPIRY_INTERVAL).await;
    assert_eq!(fixture.controller.tokens().list().len(), 256, "no other token is purged");
}
