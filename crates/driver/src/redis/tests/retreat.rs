//! A target without slots dies while its replica lags. Redis elects no successor, so the copies return to the source.

use std::collections::BTreeSet;
use std::sync::Arc;

use redis::{cmd, pipe};
use slotkeeper_test_support::eventually;

use super::confirmation::{REPLICA, SOURCE, TARGET, fill, once_at, resume_replication, stop_replication, wait_reason};
use super::fixture::{Cluster, Server, driver, execute_with_retries, key_in};
use crate::redis::conn::reply::format_key;
use crate::redis::{MethodSetting, Redis};
use crate::{Driver as _, DriverError, Job, StopMode, StopSignal};

const SLOT: u16 = 100;
const KEYS: usize = 1000;

fn list_names(server: &Server) -> BTreeSet<Vec<u8>> {
    cmd("KEYS").arg("*").query(&mut server.connect().unwrap()).unwrap()
}

/// Moves keys until the replica lacks some of them, lets a client change one of those, and kills the target.
async fn outrun_replica() -> (Cluster, Redis, Job, Vec<u8>) {
    let cluster = Arc::new(Cluster::start(1, 2, 1, &["--appendonly", "yes", "--appendfsync", "always"]));
    cluster.skip_final_check("the slot stays half-moved");
    fill(&cluster.servers[SOURCE], SLOT, i64::try_from(KEYS).unwrap());
    let mut expiries = pipe();
    for number in 0..KEYS {
        expiries.cmd("EXPIRE").arg(key_in(SLOT, number)).arg(3600);
    }
    expiries.exec(&mut cluster.servers[SOURCE].connect().unwrap()).unwrap();
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let driver = driver(once_at(&cluster, MethodSetting::Classic, "in-drain", stop_replication));
    let kill = async {
        wait_reason(&job).await;
        let [target, replica] = [TARGET, REPLICA].map(|index| list_names(&cluster.servers[index]));
        let written = target.difference(&replica).next().unwrap().clone();
        let mut write = pipe();
        write.cmd("ASKING").cmd("SET").arg(&written).arg("new");
        write.exec(&mut cluster.servers[TARGET].connect().unwrap()).unwrap();
        cluster.servers[TARGET].signal("KILL");
        written
    };
    let (result, written) = tokio::join!(driver.execute(&job), kill);
    assert!(matches!(result, Err(DriverError::Incomplete(_))), "{result:?}");
    (Arc::into_inner(cluster).unwrap(), driver, Job { resumed: true, ..job }, written)
}

async fn stop(driver: &Redis, job: &Job, mode: StopMode) {
    let stopped = Job { stop: StopSignal::default(), ..job.clone() };
    stopped.stop.request(mode);
    assert!(matches!(driver.execute(&stopped).await, Err(DriverError::Incomplete(_))));
}

fn read(server: &Server, name: &str, key: &[u8]) -> String {
    cmd(name).arg(key).query(&mut server.connect().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn giving_up_leaves_each_key_on_the_source_or_the_replica() {
    let (cluster, driver, job, written) = outrun_replica().await;
    let source = &cluster.servers[SOURCE];
    let on_replica = list_names(&cluster.servers[REPLICA]);
    stop(&driver, &job, StopMode::CancelTransfer).await;
    assert!(!on_replica.is_empty() && list_names(source).len() + on_replica.len() < KEYS);
    stop(&driver, &job, StopMode::GiveUp).await;
    let all: BTreeSet<Vec<u8>> = (0..KEYS).map(|number| key_in(SLOT, number)).collect();
    assert_eq!(list_names(source), &all - &on_replica);
    assert_eq!(key_in(SLOT, read(source, "GET", &written).parse().unwrap()), written);
    assert!((3000..=3600).contains(&read(source, "TTL", &written).parse().unwrap()));
    let redirect = cmd("GET").arg(on_replica.first()).exec(&mut source.connect().unwrap()).unwrap_err();
    assert_eq!(redirect.code(), Some("ASK"));
    assert!(driver.list_copied_slots().is_empty() && job.progress.pending_data_loss().is_none());
    assert!(job.progress.warning().unwrap().contains("that its replicas lack went back to"));

    read(source, "DEL", &written);
    stop(&driver, &job, StopMode::GiveUp).await;
    assert!(!list_names(source).contains(&written), "a deleted key has come back");
}

#[tokio::test(flavor = "multi_thread")]
async fn target_that_returns_after_an_exit_keeps_its_newer_value() {
    let (mut cluster, driver, job, written) = outrun_replica().await;
    // With `always`, the source's values count as the newer ones.
    cluster.servers[SOURCE].call(&["CONFIG", "SET", "appendfsync", "everysec"]);
    driver.announce_exit();
    stop(&driver, &job, StopMode::CancelTransfer).await;
    cluster.servers[TARGET].kill_9();
    cluster.servers[TARGET].restart();
    resume_replication(&cluster);
    let conflict = eventually("a report", || async { job.progress.conflicts().pop() });
    let report = tokio::select! {
        result = execute_with_retries(&driver, &job) => panic!("{result:?} without a report"),
        report = conflict => report,
    };
    assert_eq!(report.keys, [format_key(&written)]);
    let mut query = pipe();
    query.cmd("ASKING").ignore().cmd("GET").arg(&written);
    assert_eq!(query.query::<(String,)>(&mut cluster.servers[TARGET].connect().unwrap()).unwrap().0, "new");
}
