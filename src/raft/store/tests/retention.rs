//! Audit log retention.

use super::super::audit::AUDIT_RETAINED;
use super::super::rows::signed;
use super::*;
use crate::state::{AuditHead, AuditOnlyOp};

/// How many more audit records the test creates than the store retains.
const SURPLUS: u64 = 700;

/// An entry whose only effect is an audit record.
fn note(index: u64) -> Entry {
    let by = Actor::system("test");
    let by = Actor { role: slotkeeper_core::domain::Role::Admin, ..by };
    let op = Op::Note { what: AuditOnlyOp::Backup };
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

async fn apply_notes(machine: &mut StateMachine, indexes: std::ops::Range<u64>) {
    machine.apply(futures::stream::iter(indexes.map(|index| Ok((note(index), None))))).await.unwrap();
}

/// Verifies that the stored records form a chain ending at `end`. Returns the first sequence number.
async fn verify_chain(store: &Store, end: &AuditHead) -> u64 {
    let records = store.audit(0, usize::MAX).await.unwrap();
    let first = &records[0];
    let before = AuditHead { seq: first.seq - 1, hash: first.previous.clone() };
    assert_eq!(before.verify(&records).unwrap(), *end);
    first.seq
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_retention_drops_oldest_records_and_keeps_the_chain() {
    let dir = TempDir::new().unwrap();
    let (mut store, mut machine) = reopen(dir.path()).await;
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    // The test creates audit records by applying entries directly, so it appends only one entry to the Raft log.
    let last = AUDIT_RETAINED + SURPLUS - 1;
    store.blocking_append([note(0)]).await.unwrap();
    apply_notes(&mut machine, 0..AUDIT_RETAINED).await;
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let (_, full) = machine.snapshot();
    assert_eq!(full.audit_head.seq, 65_536);
    assert_eq!(verify_chain(&store, &full.audit_head).await, 1, "nothing is deleted at the limit");

    apply_notes(&mut machine, AUDIT_RETAINED..last + 1).await;
    // Take two snapshots: old audit records are deleted only when neither of the two retained snapshots needs them.
    for _ in 0..2 {
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    }
    for term in 2..8 {
        store.save_vote(&Vote::new_committed(term, 1)).await.unwrap();
    }
    let (meta, state) = machine.snapshot();
    assert_eq!(state.audit_head.seq, 65_536 + SURPLUS);
    assert_eq!(verify_chain(&store, &state.audit_head).await, SURPLUS + 1);

    // An export contains all retained records.
    let snapshot_file = store.export_snapshot(meta, state.clone()).await.unwrap();
    assert_eq!((snapshot_file.header.audit.first, snapshot_file.header.records), (SURPLUS + 1, 65_536));
    snapshot_file.check_records().unwrap();
    store.close().await;
    drop(machine);

    // The store reopens although the oldest audit records were deleted. It must fail to open if the first retained
    // record is missing too.
    let (store, loaded) = Store::open(dir.path(), no_fatal()).unwrap();
    assert_eq!(loaded.snapshot.unwrap().1, state);
    assert_eq!(verify_chain(&store, &state.audit_head).await, SURPLUS + 1);
    store.close().await;
    let database = Connection::open(dir.path().join(DATABASE)).unwrap();
    database.execute("DELETE FROM raft_audit WHERE seq = ?", [signed(SURPLUS + 1)]).unwrap();
    drop(database);
    let error = Store::open(dir.path(), no_fatal()).err().unwrap().to_string();
    assert!(error.contains(&format!("audit log is truncated: expected record {}", SURPLUS + 1)), "{error}");
}
