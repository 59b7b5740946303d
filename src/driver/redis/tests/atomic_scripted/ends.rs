//! Moves that do not come about: none is asked for without end, or left at the servers when nobody waits for it any more.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::super::fenced::that_stands_still_at;
use super::super::fixture::{PATIENCE, driver};
use super::{SOURCE, Shared, TARGET, job, moved, start, task};
use crate::domain::{ActionKind, ShardId};
use crate::driver::redis::actions::atomic::protocol::Dialect;
use crate::driver::redis::{Settings, hints};
use crate::driver::{Driver as _, DriverError, Hint, Job, Reason};

const BOTH: [Dialect; 2] = [Dialect::Valkey, Dialect::Redis];

/// Servers keep their tasks in memory alone: one that dies of each has none when it is back.
#[tokio::test(flavor = "multi_thread")]
async fn who_forgets_every_task_is_not_asked_without_end() {
    for dialect in BOTH {
        let world = start(Some(dialect), |tasks, _, _| tasks.clear());
        let DriverError::Failed(why) = moved(&world).await.unwrap_err() else { panic!("nothing has moved") };
        assert!(why.message.starts_with("atomic migration failed 5 times: the task has disappeared: "), "{why}");
        assert_eq!(world.lock().unwrap().asked.len(), 5);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_has_not_begun_is_not_asked_for_when_the_rollout_is_being_ended() {
    for dialect in BOTH {
        let world = start(Some(dialect), |_, _, _| {});
        let answer = driver(Settings::default()).execute(&Job { ending: true, ..job(&world) }).await;
        assert_eq!(answer, Err(DriverError::Failed("the rollout ended before the migration started".into())));
        assert_eq!(world.lock().unwrap().asked, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_leads_no_more_has_servers_move_nothing() {
    for dialect in BOTH {
        let world = start(Some(dialect), |_, _, _| {});
        let (driver, lease) = that_stands_still_at("before-ask");
        let job = Job { lease, ..job(&world) };
        let watched = async {
            while job.lease.holds() {
                sleep(Duration::from_millis(10)).await;
            }
            sleep(Duration::from_millis(200)).await;
        };
        tokio::select! {
            answer = driver.execute(&job) => panic!("{answer:?}"),
            () = watched => {}
        }
        assert_eq!(world.lock().unwrap().asked, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_waits_for_another_snapshot_is_told() {
    let told = async |dialect: Dialect, state: &'static str| {
        let world = start(Some(dialect), move |tasks, _, _| {
            for task in tasks {
                task.state = state;
            }
        });
        let (job, driver) = (job(&world), driver(Settings::default()));
        let first = async {
            tokio::select! {
                answer = driver.execute(&job) => panic!("{answer:?}"),
                () = job.progress.changed() => job.progress.first_waiting().unwrap().1,
            }
        };
        let told = timeout(PATIENCE, first).await.unwrap();
        assert!(told.contains(&format!("the task is not progressing: {state}; hint: ")), "{told}");
    };
    tokio::join!(told(Dialect::Valkey, "waiting-to-snapshot"), told(Dialect::Redis, "init-rdbchannel"));
}

fn moving(world: &Shared, ranges: &[&str]) -> Job {
    let mut job = job(world);
    let (from, to) = (ShardId::new(SOURCE).unwrap(), ShardId::new(TARGET).unwrap());
    let ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
    job.action.kind = ActionKind::MoveSlots { from, to, ranges };
    job
}

/// What has arrived in part goes on though the rollout is being ended, and Redis has one task at a time.
#[tokio::test(flavor = "multi_thread")]
async fn who_waits_for_another_task_pauses_between_looks_also_when_the_rollout_is_being_ended() {
    let world = start(Some(Dialect::Redis), |tasks, moved, _| {
        moved.insert(0);
        for task in tasks {
            task.state = "accumulate-buffer";
        }
    });
    let driver = Arc::new(driver(Settings::default()));
    let (carries, other) = (Arc::clone(&driver), moving(&world, &["1-3"]));
    let other = tokio::spawn(async move { carries.execute(&other).await });
    while world.lock().unwrap().asked.is_empty() {
        sleep(Duration::from_millis(10)).await;
    }
    let (job, before) = (moving(&world, &["0", "10"]), world.lock().unwrap().looks);
    job.progress.mark_ending();
    assert!(timeout(Duration::from_secs(1), driver.execute(&job)).await.is_err(), "the other one goes on");
    let looks = world.lock().unwrap().looks - before;
    assert!(looks < 100, "{looks} looks in a second");
    other.abort();
}

/// A leader that has never heard of the target does not know either what the one before it has asked for.
#[tokio::test(flavor = "multi_thread")]
async fn what_an_earlier_leader_asked_for_is_no_more_though_its_target_does_not_answer() {
    let given_up = async |dialect: Dialect| {
        let world = start(Some(dialect), |_, _, _| {});
        world.lock().unwrap().tasks.push(task(7, "0-3 5-9", "snapshotting"));
        let mut job = job(&world);
        let shards = &mut Arc::make_mut(&mut job.topology).shards;
        // Nobody listens there.
        shards.iter_mut().find(|shard| shard.id.as_str() == TARGET).unwrap().primary.port = 1;
        let answer = driver(Settings::default()).execute(&job).await;
        let asked = world.lock().unwrap().asked.clone();
        (answer, asked)
    };
    let (valkey, redis) = tokio::join!(given_up(Dialect::Valkey), given_up(Dialect::Redis));
    assert!(matches!(valkey.0, Err(DriverError::Failed(_))), "{valkey:?}");
    assert_eq!(valkey.1, ["source: CLUSTER CANCELSLOTMIGRATIONS"]);
    // Only its target could end it.
    let told = "is still migrating the slots: ";
    assert!(matches!(&redis.0, Err(DriverError::Incomplete(why)) if why.contains(told)), "{redis:?}");
    assert_eq!(redis.1, [""; 0]);
}

/// `rollout resume` is refused while a rollout runs or ends.
#[tokio::test(flavor = "multi_thread")]
async fn what_to_do_fits_how_the_rollout_stands() {
    let job = job(&start(None, |_, _, _| {}));
    let hint = |error: DriverError| hints::add_follow_up(&job, error).reason().hint.to_string();
    let down = || Reason::new("node is down", Hint::fix("start it"));
    let big = || Reason::new("key is too large", hints::big_key());
    let (fix, alternative) = ("delete or shrink the key", "rollout abort, and approve a new plan with --ack big-key");
    assert_eq!(hint(DriverError::Incomplete(down())), "start it, then rollout resume");
    assert_eq!(hint(DriverError::Pause(big())), format!("{fix}, then rollout resume; or {alternative}"));
    let later = "then rollout resume after the other actions have finished";
    assert_eq!(hint(DriverError::Failed(down())), format!("start it, {later}"));
    assert_eq!(hint(DriverError::Failed(big())), format!("{fix}, {later}; or {alternative}"));

    // The rollout is aborted while the action runs.
    job.progress.mark_ending();
    assert_eq!(hint(DriverError::Incomplete(down())), "start it; the rollout then ends automatically");
    assert_eq!(hints::add_follow_up(&job, DriverError::Failed(down())), DriverError::Failed(down()));
    for error in [DriverError::Incomplete(big()), DriverError::Failed(big())] {
        assert!(!hint(error).contains("rollout resume"));
    }
}
