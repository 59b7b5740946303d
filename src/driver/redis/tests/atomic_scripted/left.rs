//! What is at the servers already when an action begins: part of the slots, keys, and tasks that were asked for before.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::super::fixture::{PATIENCE, driver};
use super::{Listed, SOURCE, Shared, TARGET, all, job, moved, start, task, until_opened};
use crate::domain::{Node, NodeId, ShardId, Slot};
use crate::driver::redis::actions::atomic::capability::DialectCache;
use crate::driver::redis::actions::atomic::protocol::Dialect;
use crate::driver::redis::{ConnectionPool, Settings};
use crate::driver::{Driver as _, DriverError, Job, Reason};

/// Every task comes to its end, so long after it was first seen.
fn comes_about(dialect: Dialect, after: Duration) -> Shared {
    let mut seen = None;
    start(Some(dialect), move |tasks, moved, _| {
        let Some(task) = tasks.iter_mut().find(|task| task.state == "connecting") else { return };
        if seen.get_or_insert_with(Instant::now).elapsed() >= after {
            task.state = if dialect == Dialect::Valkey { "success" } else { "completed" };
            moved.extend(all());
        }
    })
}

/// Nothing else would bring the action to an end: it is neither done nor as it was.
#[tokio::test(flavor = "multi_thread")]
async fn the_rest_of_what_has_arrived_in_part_goes_there_though_the_rollout_is_being_ended() {
    // Longer than a task may go on of which nothing has arrived.
    let world = comes_about(Dialect::Redis, Duration::from_millis(1500));
    let job = Job { ending: true, ..job(&world) };
    world.lock().unwrap().moved.insert(0);
    world.lock().unwrap().tasks.push(task(7, "1-3 5-9", "canceled"));
    driver(Settings::default()).execute(&job).await.unwrap();
    assert_eq!(world.lock().unwrap().asked, ["target: CLUSTER MIGRATION IMPORT 1 3 5 9"]);
}

/// A job during which the target has failed over, and so may have lost what it had open.
fn after_failover(world: &Shared) -> Job {
    Job { failed_over: [ShardId::new(TARGET).unwrap()].into(), ..job(world) }
}

/// What the target is told of each slot.
fn each(what: &str) -> Vec<String> {
    all().into_iter().map(|slot| format!("target: CLUSTER SETSLOT {slot} {what}")).collect()
}

/// They may be the only copies, and a target that imports a slot removes them first.
#[tokio::test(flavor = "multi_thread")]
async fn slots_of_which_the_target_keeps_keys_are_moved_by_hand() {
    let world = comes_about(Dialect::Redis, Duration::ZERO);
    world.lock().unwrap().strays = 3;
    let (job, driver) = (after_failover(&world), driver(Settings::default()));
    let goes_on = async {
        while world.lock().unwrap().asked.len() <= all().len() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        answer = driver.execute(&job) => panic!("{answer:?}"),
        gone_on = timeout(PATIENCE, goes_on) => gone_on.unwrap(),
    }
    let asked = world.lock().unwrap().asked.clone();
    assert_eq!(asked[..all().len()], each(&format!("IMPORTING {SOURCE}")));
    assert!(!asked.iter().any(|line| line.contains(" MIGRATION ") || line.ends_with(" STABLE")), "{asked:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_failed_over_and_has_no_keys_moves_slots_by_itself() {
    let world = comes_about(Dialect::Redis, Duration::ZERO);
    driver(Settings::default()).execute(&after_failover(&world)).await.unwrap();
    let import = vec!["target: CLUSTER MIGRATION IMPORT 0 3 5 9".to_owned()];
    let expected = [each(&format!("IMPORTING {SOURCE}")), each("STABLE"), import].concat();
    assert_eq!(world.lock().unwrap().asked, expected);
}

/// Redis refuses `SETSLOT` while it removes what it has of a slot.
#[tokio::test(flavor = "multi_thread")]
async fn keys_that_the_target_removes_by_itself_are_not_kept() {
    let world = comes_about(Dialect::Redis, Duration::ZERO);
    world.lock().unwrap().strays = 3;
    world.lock().unwrap().refuses = Some("ERR There is a pending trim job for slot 0.");
    let (job, driver) = (after_failover(&world), driver(Settings::default()));
    let import = "target: CLUSTER MIGRATION IMPORT 0 3 5 9".to_owned();
    let removed = async {
        while !world.lock().unwrap().asked.contains(&import) {
            sleep(Duration::from_millis(10)).await;
        }
        world.lock().unwrap().refuses = None;
    };
    let both = async { tokio::join!(driver.execute(&job), removed).0 };
    timeout(PATIENCE, both).await.unwrap().unwrap();
    assert_eq!(world.lock().unwrap().asked.last(), Some(&import));
}

/// Redis refuses `SETSLOT` for the slots of such an export.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_export_is_ended_before_slots_are_opened_by_hand() {
    let world = start(Some(Dialect::Redis), |_, _, _| {});
    world.lock().unwrap().exports = vec![task(8, "10-19", "failed"), task(7, "9", "failed")];
    world.lock().unwrap().refuses = Some("ERR all slot states must be STABLE to start a slot migration task.");
    let asked = until_opened(&world).await;
    let ended = format!("source: CLUSTER MIGRATION CANCEL ID {:040x}", 7);
    assert_eq!(asked[..2], ["target: CLUSTER MIGRATION IMPORT 0 3 5 9", &ended]);
    assert!(asked[2].contains(" SETSLOT "), "{asked:?}");
}

/// The source would keep its export to a server that died with its machine for a minute, and takes no other of these slots.
#[tokio::test(flavor = "multi_thread")]
async fn what_goes_to_a_primary_that_was_replaced_is_ended_and_asked_for_anew() {
    const BEFORE: &str = "00000000000000000000000000000000000000cc";
    let world = comes_about(Dialect::Valkey, Duration::ZERO);
    world.lock().unwrap().tasks.push(Listed { to: BEFORE, ..task(7, "0-3 5-9", "replicating") });
    let mut job = job(&world);
    let shards = &mut Arc::make_mut(&mut job.topology).shards;
    let shard = shards.iter_mut().find(|shard| shard.id.as_str() == TARGET).unwrap();
    // Nobody listens there.
    let dead = Node { id: NodeId::new(BEFORE).unwrap(), port: 1, ..shard.primary.clone() };
    shard.replicas.push(std::mem::replace(&mut shard.primary, dead));
    driver(Settings::default()).execute(&job).await.unwrap();
    let anew = format!("source: CLUSTER MIGRATESLOTS SLOTSRANGE 0 3 5 9 NODE {TARGET}");
    assert_eq!(world.lock().unwrap().asked, ["source: CLUSTER CANCELSLOTMIGRATIONS", &anew]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_moves_the_slots_already_is_waited_for() {
    let world = comes_about(Dialect::Valkey, Duration::ZERO);
    world.lock().unwrap().refuses = Some("ERR I am already migrating slot 0.");
    let moving = tokio::spawn({
        let world = Arc::clone(&world);
        async move { moved(&world).await }
    });
    // Other refusals are taken for an answer after five.
    while world.lock().unwrap().asked.len() < 8 {
        assert!(!moving.is_finished());
        sleep(Duration::from_millis(10)).await;
    }
    world.lock().unwrap().refuses = None;
    moving.await.unwrap().unwrap();
}

async fn withdrawn(world: &Shared) -> Result<(), String> {
    let (job, links) = (job(world), Arc::new(ConnectionPool::new(Settings::default())));
    let shard = |id: &str| job.topology.shards.iter().find(|shard| shard.id.as_str() == id).unwrap();
    let slots: Vec<Slot> = all().into_iter().map(|slot| Slot::new(slot).unwrap()).collect();
    DialectCache::default().cancel_tasks(&links, &job, (shard(SOURCE), shard(TARGET)), &slots).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_withdrawn_is_in_nobody_s_way() {
    let world = start(Some(Dialect::Redis), |_, _, _| {});
    world.lock().unwrap().tasks.push(task(7, "0-3 5-9", "accumulate-buffer"));
    world.lock().unwrap().exports.push(task(7, "0-3 5-9", "failed"));
    withdrawn(&world).await.unwrap();
    let end = format!("CLUSTER MIGRATION CANCEL ID {:040x}", 7);
    assert_eq!(world.lock().unwrap().asked, [format!("target: {end}"), format!("source: {end}")]);
}

/// An export that has failed and stays at the source refuses `SETSLOT` to whoever comes next.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_given_up_and_cannot_be_withdrawn_is_told() {
    let world = start(Some(Dialect::Redis), |_, _, _| {});
    // Its list cannot be read.
    world.lock().unwrap().exports.push(task(7, "none", "failed"));
    let answer = driver(Settings::default()).execute(&Job { ending: true, ..job(&world) }).await;
    let told = |why: &Reason| {
        why.message.starts_with("the rollout ended before the migration started; cannot determine whether 127.0.0.1:")
    };
    assert!(matches!(&answer, Err(DriverError::Incomplete(why)) if told(why)), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_arrives_in_that_moment_is_not_taken_for_withdrawn() {
    for state in ["wait-stream-eof", "takeover"] {
        let world = start(Some(Dialect::Redis), |_, _, _| {});
        world.lock().unwrap().tasks.push(task(7, "0-3 5-9", state));
        let why = withdrawn(&world).await.unwrap_err();
        assert!(why.ends_with(&format!(" is taking over the slots: {state}")), "{why}");
        assert_eq!(world.lock().unwrap().asked, [""; 0], "the source may have stopped its writes");
    }
    let world = start(Some(Dialect::Redis), |_, _, _| {});
    world.lock().unwrap().tasks.push(task(7, "0-3 5-9", "accumulate-buffer"));
    world.lock().unwrap().late = true;
    let why = withdrawn(&world).await.unwrap_err();
    assert!(why.ends_with(" ended before it could be cancelled"), "{why}");
}
