//! Which slots are `MIGRATING` together.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use slotkeeper_core::domain::Pace;
use slotkeeper_test_support::{Flavor, eventually, test_on};

use super::confirmation::once_at;
use super::fixture::{Cluster, abort, assert_unmoved, driver, execute_with_retries, key_in};
use crate::redis::{Failpoints, MethodSetting, RedisSettings};
use crate::{Driver as _, DriverError, Job, StopMode};

const SOURCE: usize = 0;
const TARGET: usize = 1;
const BIG_KEY_BYTES: usize = 1 << 20;

fn write(cluster: &Cluster, slot: u16, keys: usize, value_bytes: usize) {
    let mut set = redis::cmd("MSET");
    for number in 0..keys {
        set.arg(key_in(slot, number)).arg(vec![b'v'; value_bytes]);
    }
    set.exec(&mut cluster.servers[SOURCE].connect().unwrap()).unwrap();
}

/// Moves slots 100 to `last`, and returns the slots that each turn has opened. Only those of the previous turn may
/// still be open then, and without keys.
async fn record_turns(
    cluster: &Arc<Cluster>,
    last: u16,
    after_import: fn(&Cluster),
) -> (Result<(), DriverError>, Vec<Vec<u16>>) {
    record_turns_at(Pace::Normal, cluster, last, after_import).await
}

async fn record_turns_at(
    pace: Pace,
    cluster: &Arc<Cluster>,
    last: u16,
    after_import: fn(&Cluster),
) -> (Result<(), DriverError>, Vec<Vec<u16>>) {
    let turns = Arc::new(Mutex::new(Vec::<Vec<u16>>::new()));
    let (shared, recorded) = (Arc::clone(cluster), Arc::clone(&turns));
    let failpoints = Failpoints::new(move |reached| {
        if reached == "after-import" {
            after_import(&shared);
        } else if reached == "after-migrate" {
            let view = shared.servers[SOURCE].view();
            let mut open: Vec<u16> = view.myself().unwrap().open.iter().map(|open| open.slot.get()).collect();
            open.sort_unstable();
            let mut recorded = recorded.lock().unwrap();
            let previous = recorded.last().cloned().unwrap_or_default();
            open.retain(|slot| !previous.contains(slot) || shared.servers[SOURCE].keys_in(*slot) > 0);
            recorded.push(open);
        }
        Box::pin(async {})
    });
    let mut job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(100, last)]);
    job.limits.pace = pace;
    let settings = RedisSettings {
        failpoints,
        migration_method: MethodSetting::Classic,
        big_key_bytes: BIG_KEY_BYTES as u64,
        ..RedisSettings::default()
    };
    let result = driver(settings).execute(&job).await;
    (result, turns.lock().unwrap().clone())
}

async fn slot_is_migrating_only_during_its_turn(flavor: Flavor) {
    let cluster = Arc::new(Cluster::start_with(&flavor.binary(), (3, 0, 0), &[]));
    let keys = [1700, 300, 5, 5, 5, 5, 5, 3, 3];
    for (slot, keys) in (100..).zip(keys) {
        write(&cluster, slot, keys, if slot >= 107 { 400_000 } else { 10 });
    }
    let (result, turns) = record_turns(&cluster, 108, |_| {}).await;
    result.unwrap();
    assert_eq!(turns, [&[100][..], &[101], &[102, 103, 104, 105], &[106], &[107], &[108]]);
    for (slot, keys) in (100..).zip(keys) {
        assert_eq!(usize::try_from(cluster.servers[TARGET].keys_in(slot)), Ok(keys));
    }
}
test_on!(slot_is_migrating_only_during_its_turn: redis7; matrix: redis8, valkey);

/// Asserts that slots 100 to 105 are closed, and that only `moved` are on the target.
fn assert_stopped_after(cluster: &Cluster, moved: &[u16]) {
    for slot in 100..=105 {
        let owner = if moved.contains(&slot) { TARGET } else { SOURCE };
        cluster.assert_owned(slot, owner);
        assert_eq!(cluster.servers[owner].keys_in(slot), 300);
    }
    for server in &cluster.servers {
        assert_eq!(server.view().myself().unwrap().open, []);
    }
}

async fn stop_finishes_the_open_slots_and_opens_no_more(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, 0), &[]);
    (100..=105).for_each(|slot| write(&cluster, slot, 300, 10));
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(100, 105)]);
    let stop = job.stop.clone();
    let turns = AtomicU32::new(0);
    let failpoints = Failpoints::new(move |reached| {
        if reached == "after-migrate" && turns.fetch_add(1, Ordering::Relaxed) == 2 {
            stop.request(StopMode::FinishTransfer);
        }
        Box::pin(async {})
    });
    let settings = RedisSettings { failpoints, migration_method: MethodSetting::Classic, ..RedisSettings::default() };
    driver(settings).execute(&job).await.unwrap();
    assert_unmoved(&job, "103-105");
    assert_stopped_after(&cluster, &[100, 101, 102]);
    assert_eq!(job.progress.take_arrival(job.action.id).unwrap().keys.len(), 3);
    assert_eq!(job.progress.pending_data_loss(), None);
}
test_on!(stop_finishes_the_open_slots_and_opens_no_more: redis7; matrix: redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn abort_of_a_blocked_move_keeps_its_finished_slots() {
    let cluster = Arc::new(Cluster::start(3, 0, 0, &[]));
    (100..=105).for_each(|slot| write(&cluster, slot, 300, 10));
    let (result, _) = record_turns(&cluster, 105, |cluster| write(cluster, 101, 1, 2 * BIG_KEY_BYTES)).await;
    assert!(matches!(result, Err(DriverError::Incomplete(_))), "{result:?}");
    let mut job = abort(&cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(100, 105)]));
    job.resumed = true;
    driver(RedisSettings { big_key_bytes: BIG_KEY_BYTES as u64, ..RedisSettings::default() })
        .execute(&job)
        .await
        .unwrap();
    assert_unmoved(&job, "101-105");
    assert_stopped_after(&cluster, &[100]);
    assert_eq!(job.progress.pending_data_loss(), None);
}

/// Failovers of both shards have cleared the flags of a half-moved slot. Redis 8 then counts no key on the target.
async fn stop_finishes_a_half_moved_slot_without_flags(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, 0), &[]);
    (100..=105).for_each(|slot| write(&cluster, slot, if slot == 104 { 299 } else { 300 }, 10));
    let target = &cluster.servers[TARGET];
    target.call(&["CLUSTER", "SETSLOT", "104", "IMPORTING", cluster.servers[SOURCE].id().as_str()]);
    redis::pipe().cmd("ASKING").cmd("SET").arg(key_in(104, 299)).arg(1).exec(&mut target.connect().unwrap()).unwrap();
    target.call(&["CLUSTER", "SETSLOT", "104", "STABLE"]);
    let mut job = abort(&cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(100, 105)]));
    job.resumed = true;
    job.failed_over = job.topology.shards.iter().map(|shard| shard.id.clone()).collect();
    cluster.execute(&job).await.unwrap();
    assert_unmoved(&job, "100-103,105");
    assert_stopped_after(&cluster, &[104]);
}
test_on!(stop_finishes_a_half_moved_slot_without_flags: redis8; matrix: redis7, valkey);

/// A claim waits until the next turn has moved its keys. The controller then dies, and the source fails over.
#[tokio::test(flavor = "multi_thread")]
async fn next_turn_moves_during_a_hand_over() {
    let mut cluster = Cluster::start(3, 0, 1, &[]);
    (100..=119).for_each(|slot| write(&cluster, slot, 300, 10));
    let open_turns = AtomicU32::new(0);
    let failpoints = Failpoints::new(move |reached| {
        match reached {
            "before-migrate" => _ = open_turns.fetch_add(1, Ordering::Relaxed),
            "after-release" => _ = open_turns.fetch_sub(1, Ordering::Relaxed),
            "before-veto" if open_turns.load(Ordering::Relaxed) == 2 => return Box::pin(std::future::pending()),
            _ => {}
        }
        Box::pin(async {})
    });
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(100, 119)]);
    let first = driver(RedisSettings { failpoints, ..RedisSettings::default() });
    let is_moved = || async {
        let source = &cluster.servers[SOURCE];
        let open = source.view().myself()?.open.clone();
        (open.len() == 2 && open.iter().all(|open| source.keys_in(open.slot.get()) == 0)).then_some(())
    };
    tokio::select! {
        result = first.execute(&job) => panic!("{result:?}"),
        () = eventually("two open turns have moved", is_moved) => {}
    }
    cluster.settle_replicas(SOURCE);
    cluster.fail_over(SOURCE);
    execute_with_retries(&driver(RedisSettings::default()), &Job { resumed: true, ..job.clone() }).await.unwrap();
    assert_eq!(job.progress.pending_data_loss(), None);
    (100..=119).for_each(|slot| assert_eq!(cluster.servers[TARGET].keys_in(slot), 300));
}

#[tokio::test(flavor = "multi_thread")]
async fn first_turn_of_a_new_shard_is_not_widened() {
    let cluster = Arc::new(Cluster::start(1, 1, 0, &[]));
    (100..=109).for_each(|slot| write(&cluster, slot, 5, 10));
    let (result, turns) = record_turns_at(Pace::Fast, &cluster, 109, |_| {}).await;
    result.unwrap();
    assert_eq!(turns, [&[100, 101, 102, 103][..], &[104, 105, 106, 107, 108, 109]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn partly_moved_slot_does_not_wait() {
    let cluster = Arc::new(Cluster::start(3, 0, 0, &[]));
    (100..=102).for_each(|slot| write(&cluster, slot, 300, 10));
    let target = &cluster.servers[TARGET];
    target.call(&["CLUSTER", "SETSLOT", "102", "IMPORTING", cluster.servers[SOURCE].id().as_str()]);
    redis::pipe().cmd("ASKING").cmd("SET").arg(key_in(102, 300)).arg(1).exec(&mut target.connect().unwrap()).unwrap();
    let (result, turns) = record_turns(&cluster, 102, |_| {}).await;
    result.unwrap();
    assert_eq!(turns, [[102], [100], [101]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_turn_follows_a_blocked_slot() {
    let cluster = Arc::new(Cluster::start(3, 0, 0, &[]));
    (100..=102).for_each(|slot| write(&cluster, slot, 300, 10));
    let (result, turns) = record_turns(&cluster, 102, |cluster| write(cluster, 101, 1, 2 * BIG_KEY_BYTES)).await;
    assert!(matches!(result, Err(DriverError::Incomplete(_))), "{result:?}");
    assert_eq!(turns, [[100], [101]]);
    write(&cluster, 101, 1, 10);
    let (result, turns) = record_turns(&cluster, 102, |_| {}).await;
    result.unwrap();
    assert_eq!(turns, [[102]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_shard_stays_a_primary_when_its_only_move_rolls_back() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    (100..=101).for_each(|slot| write(&cluster, slot, 300, 10));
    let mut job = cluster.job(&Arc::new(cluster.topology()), SOURCE, 2, &[(100, 101)]);
    job.ending = true;
    let block = |cluster: &Cluster| write(cluster, 101, 1, 2 * BIG_KEY_BYTES);
    let settings = once_at(&cluster, MethodSetting::Classic, "after-import", block);
    let result = driver(RedisSettings { big_key_bytes: BIG_KEY_BYTES as u64, ..settings }).execute(&job).await;
    assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
    cluster.assert_owned(100, SOURCE);
    assert!(cluster.servers[2].is_primary());
}

/// Each claim holds the target's lock for so long that the probes of the other three actions expire.
#[tokio::test(flavor = "multi_thread")]
async fn slow_claims_do_not_starve_each_other() {
    let cluster = Cluster::start(5, 0, 0, &[]);
    let failpoints = Failpoints::new(|failpoint| {
        let delay_ms = if failpoint == "before-veto" { 400 } else { 0 };
        Box::pin(tokio::time::sleep(std::time::Duration::from_millis(delay_ms)))
    });
    let driver = driver(RedisSettings { failpoints, ..RedisSettings::default() });
    let topology = Arc::new(cluster.topology());
    let moves = [(1, 4000), (2, 7000), (3, 10_000), (4, 14_000)];
    let jobs = moves.map(|(source, slot)| cluster.job(&topology, source, 0, &[(slot, slot)]));
    futures::future::try_join_all(jobs.iter().map(|job| driver.execute(job))).await.unwrap();
    for (_, slot) in moves {
        cluster.assert_owned(slot, 0);
    }
}
