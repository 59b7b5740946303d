//! Store tests: openraft's conformance suite, corruption and crashes.

mod new_group;
mod compaction;
mod crashes;
mod receiving;
mod retention;

use std::fs;
use std::sync::Arc;

use openraft::storage::{RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, RaftSnapshotBuilder, StorageError};
use rusqlite::Connection;
use slotkeeper_core::domain::{Actor, ClusterId, ClusterName, DriverKind, Instant, Policy};
use tempfile::TempDir;

use super::super::state_machine::{AppliedState, StateMachine};
use super::super::types::SharedCommand;
use super::*;
use crate::raft::OpenError;
use crate::state::{COMMAND_VERSION, Command, Op};

fn no_fatal() -> FatalHook {
    FatalHook::new(|reason| panic!("fatal: {reason}"))
}

struct OnDisk;

impl StoreBuilder<Types, Store, StateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, Store, StateMachine), StorageError<Types>> {
        let dir = TempDir::new().unwrap();
        let (store, machine) = reopen(dir.path()).await;
        Ok((dir, store, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_passes_the_openraft_suite() {
    Suite::test_all(OnDisk).await.unwrap();
}

struct Simulated;

impl StoreBuilder<Types, Store, StateMachine, TempDir> for Simulated {
    async fn build(&self) -> Result<(TempDir, Store, StateMachine), StorageError<Types>> {
        let dir = TempDir::new().unwrap();
        let disk = Disk::new(dir.path().to_owned(), 1);
        let (store, loaded) = Store::simulated(disk, no_fatal()).unwrap();
        let applied_state = Arc::new(AppliedState::new(loaded.snapshot.as_ref()));
        let machine = StateMachine::new(applied_state, store.clone(), loaded.snapshot, no_fatal());
        Ok((dir, store, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simulated_store_passes_the_openraft_suite() {
    Suite::test_all(Simulated).await.unwrap();
}

fn identity() -> StoreIdentity {
    StoreIdentity {
        member_id: 1,
        group_id: "group".into(),
        incarnation: "first".into(),
        restored: false,
        joined: false,
    }
}

/// Appends until a simulated crash. Returns the number of entries acknowledged and the number recovered.
fn crash_while_appending(seed: u64, lying: bool) -> (u64, u64) {
    let dir = TempDir::new().unwrap();
    let disk = Disk::new(dir.path().to_owned(), seed);
    disk.set_lying(lying);
    let crashing = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut reported = 0;
    crashing.block_on(async {
        let (mut store, _) = Store::simulated(disk.clone(), no_fatal()).unwrap();
        store.save_identity(&identity()).await.unwrap();
        store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        let writing = async {
            loop {
                append(&mut store, reported..reported + 1).await;
                reported += 1;
            }
        };
        let crash = tokio::time::sleep(std::time::Duration::from_millis(20 + seed));
        tokio::select! { () = writing => {}, () = crash => {} }
    });
    drop(crashing);
    let (store, _) = Store::open(dir.path(), no_fatal()).unwrap();
    let found = store.log.lock().entries.len() as u64;
    (reported, found)
}

#[test]
fn simulated_crash_loses_only_unsynced_entries() {
    let mut lost = 0;
    for seed in 0..40 {
        let (reported, found) = crash_while_appending(seed, false);
        assert!(found == reported || found == reported + 1, "{found} found, {reported} reported");
        lost += u32::from(found == reported);
    }
    assert!(lost > 0 && lost < 40, "expected both outcomes, but {lost} of 40 lost an entry");
    assert!((0..5).any(|seed| {
        let (reported, found) = crash_while_appending(seed, true);
        found < reported
    }));
}

async fn reopen(dir: &Path) -> (Store, StateMachine) {
    let (store, loaded) = Store::open(dir, no_fatal()).unwrap();
    if loaded.identity.is_none() {
        store.save_identity(&identity()).await.unwrap();
    }
    let applied_state = Arc::new(AppliedState::new(loaded.snapshot.as_ref()));
    let machine = StateMachine::new(applied_state, store.clone(), loaded.snapshot, no_fatal());
    (store, machine)
}

fn log_id(index: u64) -> LogId {
    let leader = openraft::impls::leader_id_std::LeaderId::<u64, u64>::new(1, 1);
    LogId::new(leader.to_committed(), index)
}

/// Returns a log entry that creates a cluster if `index` is even and deletes that cluster if `index` is odd.
fn entry(index: u64) -> Entry {
    let name = ClusterName::new("a").unwrap();
    let op = if index.is_multiple_of(2) {
        let (driver, id) = (DriverKind::Manual, ClusterId::new(&format!("id-{index}")).unwrap());
        Op::CreateCluster { name, id, driver, policy: Policy::default_for(driver) }
    } else {
        Op::DeleteCluster { name, if_match: None }
    };
    let by = Actor::system("test");
    let command = Command {
        version: COMMAND_VERSION,
        at: Instant(index),
        by,
        reason: None,
        idempotency: None,
        precondition: None,
        op,
    };
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(SharedCommand::new(command)) }
}

async fn append(store: &mut Store, indexes: std::ops::Range<u64>) {
    store.blocking_append(indexes.map(entry)).await.unwrap();
}

async fn apply(machine: &mut StateMachine, indexes: std::ops::Range<u64>) {
    machine.apply(futures::stream::iter(indexes.map(|index| Ok((entry(index), None))))).await.unwrap();
}

/// Creates a closed store that holds a vote, log entries 4 to 20, and snapshots at log indexes 9 and 14.
async fn filled() -> TempDir {
    let dir = TempDir::new().unwrap();
    let (mut store, mut machine) = reopen(dir.path()).await;
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    append(&mut store, 0..21).await;
    for (from, upto) in [(0, 10), (10, 15)] {
        apply(&mut machine, from..upto).await;
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    }
    apply(&mut machine, 15..21).await;
    store.purge(log_id(3)).await.unwrap();
    store.save_committed(Some(log_id(20))).await.unwrap();
    store.close().await;
    dir
}

fn execute_sql(dir: &TempDir, sql: &str) {
    let changed = Connection::open(dir.path().join(DATABASE)).unwrap().execute(sql, []).unwrap();
    assert!(changed > 0, "{sql}");
}

fn open_error(dir: &TempDir) -> String {
    let error = Store::open(dir.path(), no_fatal()).err().expect("refused");
    assert_eq!(error.exit_code(), 10, "{error}");
    error.to_string()
}

#[tokio::test]
async fn store_contents_survive_reopening() {
    let dir = filled().await;
    let (mut store, loaded) = Store::open(dir.path(), no_fatal()).unwrap();
    assert_eq!(loaded.vote, Some(Vote::new_committed(1, 1)));
    assert_eq!((loaded.purged, loaded.committed), (Some(log_id(3)), Some(log_id(20))));
    assert_eq!(store.try_get_log_entries(..).await.unwrap(), (4..21).map(entry).collect::<Vec<_>>());
    assert_eq!(loaded.snapshot.unwrap().0.last_log_id, Some(log_id(14)));
    let audit = store.audit(0, 100).await.unwrap();
    assert_eq!(audit.iter().map(|record| record.seq).collect::<Vec<_>>(), (1..=21).collect::<Vec<_>>());
    assert_eq!(store.audit(19, 1).await.unwrap(), audit[19..20]);
}

#[tokio::test]
async fn corruption_errors_name_the_row() {
    let cases = [
        (
            "UPDATE raft_log SET entry = replace(entry, '\"at\":9', '\"at\":8') WHERE idx = 9",
            "raft_log, entry 9: checksum mismatch",
        ),
        ("DELETE FROM raft_log WHERE idx = 9", "raft_log, entry 10: gap in the log: expected entry 9"),
        ("DELETE FROM raft_log WHERE idx < 7", "raft_log, entry 7: gap in the log: expected entry 4"),
        ("UPDATE raft_log SET idx = 99 WHERE idx = 20", "raft_log, entry 99: checksum mismatch"),
        ("DELETE FROM raft_meta WHERE key = 'vote'", "raft_meta, key \"vote\": missing although a log exists"),
        ("DELETE FROM raft_meta WHERE key = 'identity'", "raft_meta, key \"identity\": missing"),
        ("UPDATE raft_meta SET value = 'x' WHERE key = 'purged'", "raft_meta, key \"purged\": checksum mismatch"),
        ("DELETE FROM raft_audit WHERE seq = 3", "raft_audit, record 4: gap in the audit log: expected record 3"),
        ("DELETE FROM raft_audit WHERE seq > 10", "raft_audit: the records 11 to 15 are missing"),
        ("DELETE FROM raft_audit WHERE seq < 5", "raft_audit, record 5: audit log is truncated: expected record 1"),
        ("DELETE FROM raft_audit", "raft_audit: the records 1 to 15 are missing"),
        ("UPDATE raft_audit SET record = 'x' WHERE seq = 7", "raft_audit, record 7: checksum mismatch"),
    ];
    for (sql, location) in cases {
        let dir = filled().await;
        execute_sql(&dir, sql);
        let error = open_error(&dir);
        assert!(error.contains(location) && error.contains("slotkeeper.db"), "{sql}: {error}");
    }
}

#[tokio::test]
async fn database_with_a_later_migration_is_opened_and_keeps_it() {
    let dir = filled().await;
    let connect = || Connection::open(dir.path().join(DATABASE)).unwrap();
    connect().execute_batch("CREATE TABLE later (id INTEGER); PRAGMA user_version = 9").unwrap();
    let (store, _) = Store::open(dir.path(), FatalHook::exit()).unwrap();
    store.close().await;
    assert_eq!(connect().query_row("PRAGMA user_version", [], |row| row.get(0)), Ok(9));
}

#[tokio::test]
async fn truncated_database_is_rejected() {
    let dir = filled().await;
    let path = dir.path().join(DATABASE);
    let bytes = fs::read(&path).unwrap();
    fs::write(&path, &bytes[..bytes.len() - 4096]).unwrap();
    open_error(&dir);
    fs::write(&path, b"SQLite format 4\0 and then nothing like it").unwrap();
    open_error(&dir);
}

/// The snapshots of a directory, the oldest first.
fn snapshot_files(dir: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> = all.filter(|path| path.extension().is_some_and(|end| end == "jsonl")).collect();
    found.sort();
    found
}

fn corrupt(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn purged_log_without_valid_snapshot_is_rejected() {
    let dir = filled().await;
    for path in snapshot_files(dir.path()) {
        corrupt(&path);
    }
    let error = open_error(&dir);
    assert!(error.contains("snapshot-0000000000000002.jsonl, the snapshot: trailer"), "{error}");

    let dir = filled().await;
    for path in snapshot_files(dir.path()) {
        fs::remove_file(path).unwrap();
    }
    let error = open_error(&dir);
    assert!(error.contains("no snapshot covers the purged entries before 4"), "{error}");

    // A newer format must not cause a fallback to an older snapshot.
    let dir = filled().await;
    let newest = snapshot_files(dir.path()).pop().unwrap();
    let newer = fs::read_to_string(&newest).unwrap().replace("{\"slotkeeper_snapshot\":", "{\"slotkeeper_snapshot\":9");
    fs::write(&newest, newer).unwrap();
    let error = open_error(&dir);
    assert!(error.contains("snapshot format 9"), "{error}");
}

#[tokio::test]
async fn partial_and_foreign_snapshots_are_not_loaded() {
    let dir = filled().await;
    let [old, new] = &snapshot_files(dir.path())[..] else { panic!("two are kept") };
    fs::copy(new, dir.path().join("snapshot.new")).unwrap();
    fs::write(dir.path().join("snapshot.part"), "half").unwrap();
    execute_sql(&dir, "UPDATE raft_meta SET value = value WHERE key = 'identity'");
    let (store, _) = Store::open(dir.path(), no_fatal()).unwrap();
    assert!(!dir.path().join("snapshot.new").exists() && !dir.path().join("snapshot.part").exists());
    let identity = StoreIdentity {
        member_id: 1,
        group_id: "another".into(),
        incarnation: "first".into(),
        restored: false,
        joined: false,
    };
    store.save_identity(&identity).await.unwrap();
    store.close().await;
    assert!(old.exists() && new.exists());
    assert!(open_error(&dir).contains("no snapshot covers the purged entries before 4"));
}

#[tokio::test]
async fn corrupt_snapshot_falls_back_to_the_previous_one() {
    let dir = filled().await;
    // Corrupt the newest snapshot twice, to check that the fallback snapshot survives the first recovery.
    for _ in 0..2 {
        corrupt(&snapshot_files(dir.path())[1]);
        let (store, mut machine) = reopen(dir.path()).await;
        assert_eq!(machine.applied_state().await.unwrap().0, Some(log_id(9)));
        // Replaying these entries must produce audit records identical to the stored ones, or the store fails.
        apply(&mut machine, 10..21).await;
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        store.close().await;
    }
}

#[tokio::test]
async fn diverging_audit_record_is_fatal() {
    let dir = filled().await;
    let (sender, fatal) = std::sync::mpsc::channel();
    let hook = FatalHook::new(move |reason| sender.send(reason.to_owned()).unwrap());
    let (store, _) = Store::open(dir.path(), hook).unwrap();
    let mut record = store.audit(4, 1).await.unwrap().remove(0);
    record.events.clear();
    store.add_audit(Some(record)).unwrap();
    // The altered audit record stops the writer, so every later operation that needs the writer fails.
    assert!(store.audit(0, 1).await.is_err());
    assert!(store.clone().save_vote(&Vote::new_committed(2, 1)).await.is_err());
    let reason = fatal.recv().unwrap();
    assert!(reason.contains("audit record 5 differs from the stored record"), "{reason}");
}

#[tokio::test]
async fn data_directory_is_locked_until_close() {
    let dir = TempDir::new().unwrap();
    let (store, _) = reopen(dir.path()).await;
    let error = Store::open(dir.path(), no_fatal()).err().unwrap();
    assert!(matches!(error, OpenError::Locked { .. }) && error.exit_code() == 2, "{error}");
    store.close().await;
    Store::open(dir.path(), no_fatal()).unwrap();
}

/// Copies the directory as a killed process would leave it.
fn crash(dir: &Path) -> TempDir {
    let image = TempDir::new().unwrap();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        fs::copy(&path, image.path().join(path.file_name().unwrap())).unwrap();
    }
    image
}

#[tokio::test]
async fn crash_preserves_acknowledged_writes() {
    let dir = TempDir::new().unwrap();
    let (mut store, mut machine) = reopen(dir.path()).await;
    let mut purged = None;
    for round in 0..20 {
        store.save_vote(&Vote::new_committed(round + 1, 1)).await.unwrap();
        append(&mut store, round * 3..round * 3 + 3).await;
        apply(&mut machine, round * 3..round * 3 + 3).await;
        store.save_committed(Some(log_id(round * 3 + 2))).await.unwrap();
        if round % 5 == 4 {
            machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
            purged = Some(log_id(round * 3 - 3));
            store.purge(purged.unwrap()).await.unwrap();
        }
        let image = crash(dir.path());
        let (mut after, loaded) = Store::open(image.path(), no_fatal()).unwrap();
        assert_eq!(loaded.vote, Some(Vote::new_committed(round + 1, 1)));
        // A crash may lose a purge, but it must not lose an appended entry.
        assert!(loaded.purged <= purged);
        let last = after.get_log_state().await.unwrap().last_log_id;
        assert_eq!(last, Some(log_id(round * 3 + 2)));
        let (meta, state) = loaded.snapshot.unwrap_or_default();
        let applied_state = Arc::new(AppliedState::new(Some(&(meta.clone(), state))));
        let mut machine_after = StateMachine::new(Arc::clone(&applied_state), after.clone(), None, no_fatal());
        let from = meta.last_log_id.map_or(0, |id| id.index + 1);
        apply(&mut machine_after, from..round * 3 + 3).await;
        assert_eq!(applied_state.read(|state, _| state.audit_head.seq), round * 3 + 3);
        assert_eq!(after.audit(0, 1000).await.unwrap().len() as u64, round * 3 + 3);
    }
}

#[tokio::test]
async fn torn_wal_tail_is_dropped_and_earlier_corruption_rejected() {
    let dir = TempDir::new().unwrap();
    let (mut store, _machine) = reopen(dir.path()).await;
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    for index in 0..20 {
        append(&mut store, index..index + 1).await;
    }
    let image = crash(dir.path());
    let path = schema::wal_path(image.path());
    let bytes = fs::read(&path).unwrap();

    fs::write(&path, &bytes[..bytes.len() - 100]).unwrap();
    let (mut after, _) = Store::open(image.path(), no_fatal()).unwrap();
    assert_eq!(after.get_log_state().await.unwrap().last_log_id, Some(log_id(18)));
    after.close().await;

    let image = crash(dir.path());
    let path = schema::wal_path(image.path());
    let mut corrupted = bytes.clone();
    corrupted[bytes.len() / 2] ^= 1;
    fs::write(&path, corrupted).unwrap();
    let error = open_error(&image);
    assert!(error.contains("slotkeeper.db-wal, frame") && error.contains("not a torn tail"), "{error}");
}

#[tokio::test]
async fn stored_entry_with_newer_version_is_rejected() {
    let unknown = r#"{"v":999,"body":{"log_id":{},"payload":{"Normal":{"version":999,"op":{"op":"teleport"}}}}}"#;
    let mut newer = entry(20);
    let EntryPayload::Normal(request) = &mut newer.payload else { panic!("a command") };
    *request = SharedCommand::new(Command { version: 999, ..request.command().clone() });
    for text in [unknown, &codec::encode_entry(&newer).unwrap()] {
        let dir = filled().await;
        let crc = codec::checksum(&20_i64.to_le_bytes(), text.as_bytes());
        execute_sql(&dir, &format!("UPDATE raft_log SET entry = '{text}', crc = {crc} WHERE idx = 20"));
        let error = open_error(&dir);
        let expected = "raft_log, entry 20: unsupported format version 999";
        assert!(error.contains(expected), "{error}");
    }
}
