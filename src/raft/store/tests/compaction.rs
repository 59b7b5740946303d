//! Tests that log compaction does not delay commits. They count transactions and deleted rows instead of measuring
//! time.

use super::*;

/// Counts the rows of `table` whose `key` column is below `bound`.
fn rows_below(dir: &Path, table: &str, key: &str, bound: i64) -> i64 {
    let connection = schema::open_reader(dir).unwrap();
    let sql = format!("SELECT count(*) FROM {table} WHERE {key} < ?");
    connection.query_row(&sql, [bound], |row| row.get(0)).unwrap()
}

#[tokio::test]
async fn compaction_deletes_a_bounded_number_of_rows_per_commit() {
    let dir = TempDir::new().unwrap();
    let (mut store, mut machine) = reopen(dir.path()).await;
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    append(&mut store, 0..1500).await;
    apply(&mut machine, 0..1500).await;
    store.durable(Job::Flush).await.unwrap();
    let other = schema::open_reader(dir.path()).unwrap();
    // `data_version` changes whenever another connection commits a transaction.
    let commits = || other.query_row("PRAGMA data_version", [], |row| row.get::<_, i64>(0)).unwrap();

    let before = commits();
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    assert_eq!(commits(), before, "a snapshot must not write to the database");
    append(&mut store, 1500..1501).await;
    assert_ne!(commits(), before, "data_version must detect commits");

    // A purge does not delete all rows at once. Each following commit deletes some of them.
    store.purge(log_id(1199)).await.unwrap();
    store.send(Job::AuditFrom(1001)).unwrap();
    let (mut log, mut audit) = (1200, 1000);
    for term in 2..20 {
        store.save_vote(&Vote::new_committed(term, 1)).await.unwrap();
        let left = rows_below(dir.path(), "raft_log", "idx", 1200);
        let left_audit = rows_below(dir.path(), "raft_audit", "seq", 1001);
        assert!(log - left <= 256 && audit - left_audit <= 256, "{log} to {left}, {audit} to {left_audit}");
        (log, audit) = (left, left_audit);
    }
    assert_eq!((log, audit), (0, 0));
    assert_eq!(rows_below(dir.path(), "raft_log", "idx", i64::MAX), 301);
    store.close().await;
}

#[tokio::test]
async fn purged_rows_are_ignored_before_deletion() {
    let dir = TempDir::new().unwrap();
    let (mut store, mut machine) = reopen(dir.path()).await;
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    append(&mut store, 0..1501).await;
    apply(&mut machine, 0..1501).await;
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    store.purge(log_id(1400)).await.unwrap();
    store.close().await;
    assert!(rows_below(dir.path(), "raft_log", "idx", i64::MAX) > 0);
    let (store, _) = Store::open(dir.path(), no_fatal()).unwrap();
    assert_eq!(store.log.lock().entries.keys().copied().collect::<Vec<_>>(), (1401..1501).collect::<Vec<_>>());
}

/// An entry slightly larger than `bytes`.
fn large(index: u64, bytes: usize) -> Entry {
    let Entry { log_id, payload } = entry(index);
    let EntryPayload::Normal(request) = payload else { unreachable!("`entry` returns a command entry") };
    let command = Command { reason: Some("x".repeat(bytes)), ..request.command().clone() };
    Entry { log_id, payload: EntryPayload::Normal(SharedCommand::new(command)) }
}

#[tokio::test]
async fn compaction_deletes_a_bounded_number_of_bytes_per_commit() {
    let dir = TempDir::new().unwrap();
    let (mut store, _) = reopen(dir.path()).await;
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    store.blocking_append((0..20).map(|index| large(index, 1 << 20))).await.unwrap();
    store.purge(log_id(17)).await.unwrap();
    let mut rows = 18;
    for term in 2..8 {
        store.save_vote(&Vote::new_committed(term, 1)).await.unwrap();
        let left = rows_below(dir.path(), "raft_log", "idx", 18);
        assert!(rows - left <= 4, "{rows} to {left}");
        rows = left;
    }
    assert_eq!(rows, 0);
    store.close().await;
}

#[tokio::test]
async fn log_size_accounting_matches_stored_rows() {
    let dir = TempDir::new().unwrap();
    let (mut store, mut machine) = reopen(dir.path()).await;
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    let size = |index: u64| usize::try_from(index * 7 % 100).unwrap();
    store.blocking_append((0..100).map(|index| large(index, size(index)))).await.unwrap();
    store.truncate_after(Some(log_id(79))).await.unwrap();
    store.blocking_append((80..120).map(|index| large(index, size(index + 1)))).await.unwrap();
    apply(&mut machine, 0..120).await;
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let reader = schema::open_reader(dir.path()).unwrap();
    let mut sizes = reader.prepare("SELECT length(CAST(entry AS BLOB)) FROM raft_log ORDER BY idx").unwrap();
    let sizes = sizes.query_map([], |row| row.get::<_, i64>(0)).unwrap();
    let sizes: Vec<u64> = sizes.map(|size| u64::try_from(size.unwrap()).unwrap()).collect();
    let sum = |after: usize, upto: usize| sizes[after + 1..=upto].iter().sum::<u64>();
    let check = |store: &Store, first: usize| {
        for (after, upto) in [(first, 119), (first, first), (78, 81), (79, 80), (90, 119)] {
            assert_eq!(store.bytes_between(after as u64, upto as u64), sum(after, upto), "{after} to {upto}");
        }
        for bytes in [0, 500, 5_000] {
            let count = (first..119).rev().take_while(|after| sum(*after, 119) <= bytes).count() as u64;
            assert_eq!(store.entries_within(119, 119 - first as u64, bytes), count, "{bytes} bytes");
            assert_eq!(store.entries_within(119, 1, bytes), count.min(1));
        }
    };
    check(&store, 0);
    store.purge(log_id(30)).await.unwrap();
    check(&store, 30);
    store.close().await;
    let (store, _) = Store::open(dir.path(), no_fatal()).unwrap();
    check(&store, 30);
    store.close().await;
}
