//! Locking and crash safety of `force-new-group`.

use std::thread;

use super::*;
use crate::raft::{RestoreContext, force_new_group};

fn force(dir: &Path) -> Result<(), OpenError> {
    let context = RestoreContext {
        by: Actor::system("test"),
        at: Instant(1_000),
        reason: "the others are lost".to_owned(),
        keeps_cache_values: false,
    };
    force_new_group(dir, Some("m1:1"), &context).map(drop)
}

#[tokio::test]
async fn force_new_group_holds_the_lock_until_done() {
    let dir = filled().await;
    // Use this temporary file as a signal: opening the store deletes it only after taking the directory lock.
    let unfinished = dir.path().join("snapshot.part");
    fs::write(&unfinished, "half").unwrap();
    thread::scope(|scope| {
        let forced = scope.spawn(|| force(dir.path()));
        while unfinished.exists() && !forced.is_finished() {
            thread::yield_now();
        }
        let _lock = loop {
            if let Ok(lock) = schema::lock_directory(dir.path()) {
                break lock;
            }
        };
        forced.join().unwrap().unwrap();
    });
}

#[tokio::test]
async fn interrupted_force_new_group_keeps_old_snapshots() {
    let dir = filled().await;
    let kept = snapshot_files(dir.path());
    let store = dir.path().join(DATABASE);
    let execute = |sql: &str| Connection::open(&store).unwrap().execute_batch(sql).unwrap();
    execute("CREATE TRIGGER cut_off BEFORE DELETE ON raft_log BEGIN SELECT RAISE(ABORT, 'cut off'); END");
    let error = force(dir.path()).unwrap_err();
    assert!(error.to_string().contains("cut off"), "{error}");
    execute("DROP TRIGGER cut_off");
    assert_eq!(snapshot_files(dir.path()).len(), kept.len() + 1, "the new group's snapshot exists");

    // Startup must remove the new group's snapshot, which would otherwise evict one of the old group's snapshots.
    let (store, _) = reopen(dir.path()).await;
    assert_eq!(snapshot_files(dir.path()), kept);
    store.close().await;
}

#[tokio::test]
async fn force_new_group_clears_torn_wal_frames() {
    let dir = TempDir::new().unwrap();
    let (mut store, _machine) = reopen(dir.path()).await;
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    append(&mut store, 0..1).await;
    let intact_len = fs::read(schema::wal_path(dir.path())).unwrap().len();
    // Write a large commit to corrupt below. The smaller commit of `force-new-group` would overwrite only part of it in
    // the WAL.
    append(&mut store, 1..400).await;
    let image = crash(dir.path());
    let path = schema::wal_path(image.path());
    let mut torn = fs::read(&path).unwrap();
    torn[intact_len + 100] ^= 1;
    fs::write(&path, &torn).unwrap();

    // Keep a second connection open, so that SQLite does not delete the WAL on close. A power failure would also leave
    // the WAL behind.
    let other = Connection::open(image.path().join(DATABASE)).unwrap();
    let entries: i64 = other.query_row("SELECT count(*) FROM raft_log", [], |row| row.get(0)).unwrap();
    assert_eq!(entries, 1);
    force(image.path()).unwrap();
    let mut log = fs::read(&path).unwrap();
    let offset = log.iter().zip(&torn).position(|(new, old)| new != old).unwrap();
    log[offset..offset + 512].fill(0);
    fs::write(&path, log).unwrap();
    wal::check_wal(&path).unwrap();
}
