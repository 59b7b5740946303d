//! Simulates crashes during writes, checkpoints and snapshot changes. Recovery must keep every acknowledged operation
//! and must not expose a partial one.

use openraft::StorageHelper;

use super::super::super::{Join, MemberConfig, Raft};
use super::receiving::received;
use super::*;
use crate::state::AuditHead;

/// The expected contents of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    vote: Option<Vote>,
    purged: Option<u64>,
    /// Index and term of each entry.
    entries: BTreeMap<u64, u64>,
}

/// One operation of the workload, each awaited before the next.
#[derive(Clone, Copy, Debug)]
enum Step {
    Vote(u64),
    /// Appends entries. The fields are the term and the number of entries.
    Append(u64, u64),
    /// Removes the entries after this index.
    Truncate(u64),
    /// `Compact(at, upto)` takes a snapshot at log index `at` and purges the log up to index `upto`.
    Compact(u64, u64),
}

impl Model {
    fn after(&self, step: Step) -> Self {
        let mut model = self.clone();
        match step {
            Step::Vote(term) => model.vote = Some(Vote::new_committed(term, 1)),
            Step::Append(term, count) => {
                let next = model.next();
                model.entries.extend((next..next + count).map(|index| (index, term)));
            }
            Step::Truncate(after) => drop(model.entries.split_off(&(after + 1))),
            Step::Compact(_, purge) => {
                model.entries = model.entries.split_off(&(purge + 1));
                model.purged = Some(purge);
            }
        }
        model
    }

    fn next(&self) -> u64 {
        self.entries.last_key_value().map_or(self.purged.map_or(0, |purged| purged + 1), |(last, _)| last + 1)
    }

    fn of(loaded: &StoredData, store: &Store) -> Self {
        let log = store.log.lock();
        let term = |entry: &Entry| entry.log_id.committed_leader_id().term;
        Self {
            vote: loaded.vote,
            purged: loaded.purged.map(|id| id.index),
            entries: log.entries.iter().map(|(&index, counted)| (index, term(&counted.entry))).collect(),
        }
    }
}

fn entry_of(term: u64, index: u64) -> Entry {
    let leader = openraft::impls::leader_id_std::LeaderId::<u64, u64>::new(term, 1);
    Entry { log_id: LogId::new(leader.to_committed(), index), ..entry(index) }
}

fn workload() -> Vec<Step> {
    use Step::{Append, Compact, Truncate, Vote};
    vec![
        Vote(1),
        Append(1, 1),
        Append(1, 3),
        Vote(2),
        Append(2, 6),
        Truncate(7),
        Vote(3),
        Append(3, 5),
        Compact(6, 2),
        Append(3, 1),
        Truncate(10),
        Append(4, 8),
        Vote(5),
        Compact(12, 9),
        Append(5, 2),
        Vote(6),
        Append(6, 20),
        Compact(25, 20),
        Truncate(30),
        Append(7, 4),
    ]
}

/// A copy of the directory after one operation, and its expected contents.
struct CrashPoint {
    image: TempDir,
    /// WAL size after the operation.
    wal: u64,
    /// WAL size in bytes when the operation finished writing its snapshot, if any. A crash with a shorter WAL happened
    /// before that snapshot existed.
    snapshots_at: u64,
    model: Model,
}

async fn run_workload() -> Vec<CrashPoint> {
    let dir = TempDir::new().unwrap();
    let (mut store, mut machine) = reopen(dir.path()).await;
    let (mut model, mut applied, mut points) = (Model::default(), 0, Vec::new());
    let size = || fs::metadata(schema::wal_path(dir.path())).unwrap().len();
    for step in workload() {
        let mut snapshots_at = size();
        match step {
            Step::Vote(term) => store.save_vote(&Vote::new_committed(term, 1)).await.unwrap(),
            Step::Append(term, count) => {
                let next = model.next();
                store.blocking_append((next..next + count).map(|index| entry_of(term, index))).await.unwrap();
            }
            Step::Truncate(after) => {
                store.truncate_after(Some(entry_of(model.entries[&after], after).log_id)).await.unwrap();
            }
            Step::Compact(upto, purge) => {
                let entries: Vec<_> =
                    (applied..=upto).map(|index| (entry_of(model.entries[&index], index), None)).collect();
                applied = upto + 1;
                machine.apply(futures::stream::iter(entries.into_iter().map(Ok))).await.unwrap();
                machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
                snapshots_at = size();
                store.purge(entry_of(model.entries[&purge], purge).log_id).await.unwrap();
            }
        }
        // Force deferred jobs to disk.
        store.durable(Job::Flush).await.unwrap();
        model = model.after(step);
        let wal = size();
        points.push(CrashPoint { image: crash(dir.path()), wal, snapshots_at, model: model.clone() });
    }
    assert!(points.windows(2).all(|pair| pair[0].wal < pair[1].wal), "every operation writes, and no checkpoint ran");
    points
}

#[tokio::test]
async fn crash_after_each_write_recovers_the_exact_state() {
    for point in run_workload().await {
        let (store, loaded) = Store::open(point.image.path(), no_fatal()).unwrap();
        assert_eq!(Model::of(&loaded, &store), point.model);
        store.close().await;
    }
}

/// Copies the directory and replaces its WAL with `log`.
fn crash_with_log(dir: &Path, log: &[u8]) -> TempDir {
    let image = crash(dir);
    fs::write(schema::wal_path(image.path()), log).unwrap();
    image
}

/// Returns the byte offsets at which to truncate the WAL `log`: every frame boundary and two points inside each frame.
fn cuts(log: &[u8]) -> Vec<usize> {
    const HEADER: usize = 32;
    const FRAME: usize = 24 + 4096;
    let frames = (HEADER..=log.len()).step_by(FRAME);
    frames.flat_map(|frame| [frame, frame + 24, frame + 2000]).filter(|&cut| cut <= log.len()).collect()
}

async fn recover_truncated(point: &CrashPoint, complete: &[u8], cut: usize) -> Model {
    let image = crash_with_log(point.image.path(), &complete[..cut]);
    let (store, loaded) = Store::open(image.path(), no_fatal()).unwrap_or_else(|error| panic!("cut at {cut}: {error}"));
    let model = Model::of(&loaded, &store);
    store.close().await;
    model
}

#[tokio::test]
async fn wal_truncated_anywhere_keeps_acknowledged_writes() {
    let points = run_workload().await;
    let complete = fs::read(schema::wal_path(points.last().unwrap().image.path())).unwrap();
    let (mut reported_only, mut more) = (0, 0);
    for cut in cuts(&complete) {
        let reported = points.iter().take_while(|point| point.wal <= cut as u64).count();
        let before = reported.checked_sub(1).map_or_else(Model::default, |last| points[last].model.clone());
        // The interrupted operation may or may not have written its snapshot file. Test recovery in both cases.
        let with = points.get(reported).filter(|next| next.snapshots_at <= cut as u64);
        let without = reported.checked_sub(1).map(|last| &points[last]);
        for rest in with.into_iter().chain(without) {
            let recovered = recover_truncated(rest, &complete, cut).await;
            // The in-flight operation is either complete or absent.
            let in_flight = points.get(reported).is_some_and(|next| recovered == next.model);
            assert!(recovered == before || in_flight, "cut at {cut}: {recovered:?}\nreported: {before:?}");
            reported_only += u32::from(recovered == before);
            more += u32::from(in_flight);
        }
    }
    assert!(reported_only > 100, "{reported_only} {more}");
}

/// The expected contents of the store that `filled()` creates, after appending entries up to index `last`.
fn filled_up_to(last: u64) -> Model {
    let entries = (4..=last).map(|index| (index, 1)).collect();
    Model { vote: Some(Vote::new_committed(1, 1)), purged: Some(3), entries }
}

/// Opens `image`, a data directory as a crash left it, and verifies its audit hash chain. Returns the store's contents
/// and the log index of its snapshot.
async fn recover(image: &TempDir) -> (Model, u64) {
    let (store, loaded) = Store::open(image.path(), no_fatal()).unwrap();
    let model = Model::of(&loaded, &store);
    let (meta, state) = loaded.snapshot.unwrap();
    let records = store.audit(0, usize::MAX).await.unwrap();
    let before = AuditHead { seq: records[0].seq - 1, hash: records[0].previous.clone() };
    let covered = records.iter().take_while(|record| record.seq <= state.audit_head.seq);
    assert_eq!(before.verify(covered).unwrap(), state.audit_head);
    store.close().await;
    (model, meta.last_log_id.unwrap().index)
}

#[tokio::test]
async fn crash_during_checkpoint_or_wal_restart_loses_nothing() {
    let dir = filled().await;
    let (mut store, _) = reopen(dir.path()).await;
    append(&mut store, 21..60).await;
    let database = || fs::read(dir.path().join(DATABASE)).unwrap();
    let log = || fs::read(schema::wal_path(dir.path())).unwrap();
    let (before, old_log) = (database(), log());
    let other = schema::open_database(dir.path(), schema::Sync::Full).unwrap();
    assert!(schema::checkpoint(&other, dir.path()).unwrap(), "the checkpoint must complete");
    drop(other);
    let after = database();
    assert!(before != after && old_log == log());
    // Interrupt the checkpoint at every page boundary and in the middle of every page.
    for cut in (0..=after.len()).step_by(2048) {
        let image = crash(dir.path());
        let partly = [&after[..cut], before.get(cut..).unwrap_or_default()].concat();
        fs::write(image.path().join(DATABASE), partly).unwrap();
        assert_eq!(recover(&image).await, (filled_up_to(59), 14), "cut at {cut}");
    }

    // After a complete checkpoint, SQLite reuses the WAL, so the next write overwrites its start.
    let vote = Vote::new_committed(2, 1);
    store.save_vote(&vote).await.unwrap();
    let new_log = log();
    assert!(new_log.len() == old_log.len() && new_log[..32] != old_log[..32], "the WAL must restart");
    for cut in cuts(&new_log) {
        let image = crash_with_log(dir.path(), &[&new_log[..cut], &old_log[cut..]].concat());
        let mut expected = filled_up_to(59);
        if new_log[cut..] == old_log[cut..] {
            expected.vote = Some(vote);
        }
        assert_eq!(recover(&image).await, (expected, 14), "cut at {cut}");
    }
    store.close().await;
}

fn halve(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

/// Returns copies of `dir` as a crash would leave it at each step of `change`: writing the temporary snapshot file
/// named `unfinished`, renaming it, and deleting the old snapshots.
fn crash_images(change: impl Fn(&Path) -> io::Result<()>, dir: &Path, unfinished: &str) -> Vec<TempDir> {
    let complete = crash(dir);
    change(complete.path()).unwrap();

    // An old snapshot is renamed to `snapshot.old` before it is deleted. Creating a directory with that name makes
    // `change` fail at that step.
    let now = crash(dir);
    let old = now.path().join("snapshot.old");
    fs::create_dir(&old).unwrap();
    change(now.path()).unwrap_err();
    fs::remove_dir(&old).unwrap();

    let written = crash(now.path());
    fs::rename(snapshot_files(written.path()).pop().unwrap(), written.path().join(unfinished)).unwrap();
    let half = crash(written.path());
    halve(&half.path().join(unfinished));

    let mut image = vec![half, written, crash(now.path())];
    for path in snapshot_files(now.path()).into_iter().rev() {
        if !complete.path().join(path.file_name().unwrap()).exists() {
            fs::rename(path, &old).unwrap();
            halve(&old);
            image.push(crash(now.path()));
            fs::remove_file(&old).unwrap();
            image.push(crash(now.path()));
        }
    }
    image
}

/// Recovers each crashed data directory in `all` and checks that its Raft log is unchanged. Returns the log index of
/// each recovered snapshot.
async fn recover_snapshot_indexes(all: Vec<TempDir>) -> Vec<u64> {
    let mut indexes = Vec::new();
    for image in all {
        let (model, snapshot) = recover(&image).await;
        assert_eq!(model, filled_up_to(20));
        indexes.push(snapshot);
    }
    indexes
}

#[tokio::test]
async fn crash_while_saving_a_snapshot_loses_nothing() {
    let dir = filled().await;
    let (store, mut machine) = reopen(dir.path()).await;
    apply(&mut machine, 15..21).await;
    let (meta, state) = machine.snapshot();
    store.close().await;
    let save = |dir: &Path| snapshots::save(dir, "group", &meta, &state).map(drop);
    let image = crash_images(save, dir.path(), "snapshot.new");
    assert_eq!(recover_snapshot_indexes(image).await, [14, 14, 20, 20, 20]);
}

#[tokio::test]
async fn crash_while_receiving_a_snapshot_loses_nothing() {
    // The store has audit records up to 21. Test a snapshot whose records overlap them (from 1) and one whose records
    // leave a gap (from 30).
    for audit_from in [1, 30] {
        let dir = filled().await;
        let (mut store, mut machine) = reopen(dir.path()).await;
        let (meta, content) = received(&store, 40, audit_from).await;
        let adopt = |dir: &Path| snapshots::adopt(dir, &dir.join("snapshot.part"));
        let image = crash_images(adopt, dir.path(), "snapshot.part");
        assert_eq!(recover_snapshot_indexes(image).await, [14, 14, 40, 40, 40, 40, 40]);

        // Next, crash while importing the audit records and purging the log.
        machine.install_snapshot(&meta, content).await.unwrap();
        store.purge(log_id(40)).await.unwrap();
        store.flush().await.unwrap();
        let log = fs::read(schema::wal_path(dir.path())).unwrap();
        let before = filled_up_to(20);
        let purged = Model { purged: Some(40), entries: BTreeMap::new(), ..before };
        for cut in cuts(&log) {
            let (model, snapshot) = recover(&crash_with_log(dir.path(), &log[..cut])).await;
            let expected = if cut == log.len() { &purged } else { &before };
            assert_eq!((&model, snapshot), (expected, 40), "cut at {cut}");
        }
        store.close().await;
    }
}

/// openraft truncates conflicting entries and then installs the leader's snapshot.
#[tokio::test]
async fn crash_while_snapshot_replaces_conflicting_log_is_recoverable() {
    let dir = TempDir::new().unwrap();
    let (mut store, _) = Store::open(dir.path(), FatalHook::new(|_| ())).unwrap();
    store.save_identity(&identity()).await.unwrap();
    store.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    store.blocking_append((0..21).map(|index| entry_of(0, index))).await.unwrap();
    let mut machine = StateMachine::new(Arc::new(AppliedState::new(None)), store.clone(), None, no_fatal());
    machine.apply(futures::stream::iter((0..3).map(|index| Ok((entry_of(0, index), None))))).await.unwrap();
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();

    let (meta, content) = received(&store, 10, 1).await;
    store.truncate_after(Some(entry_of(0, 2).log_id)).await.unwrap();
    // Make the installation fail right after the new snapshot is renamed.
    let old = dir.path().join("snapshot.old");
    fs::create_dir(&old).unwrap();
    machine.install_snapshot(&meta, content).await.unwrap_err();
    fs::remove_dir(&old).unwrap();
    let image = crash(dir.path());
    let (mut store, mut machine) = reopen(image.path()).await;
    StorageHelper::<Types, _, _>::new(&mut store, &mut machine).with_id(1).get_initial_state().await.unwrap();
    assert_eq!(store.get_log_state().await.unwrap().last_log_id, Some(log_id(10)));
    store.close().await;
}

#[tokio::test]
async fn crash_between_first_entry_and_first_vote_is_recoverable() {
    let dir = TempDir::new().unwrap();
    // Open the store as a joining member, so that startup appends no log entries.
    let join = Join { group_id: "group".to_owned(), member_id: 1, members: BTreeMap::new() };
    let config = MemberConfig { join: Some(join), on_fatal: no_fatal(), ..MemberConfig::new(dir.path(), "m1:1") };
    let (raft, _) = Raft::open(config).await.unwrap();
    raft.shutdown().await;
    let (mut store, _) = Store::open(dir.path(), no_fatal()).unwrap();
    append(&mut store, 0..1).await;
    let image = crash(dir.path());
    let (after, _) = Store::open(image.path(), no_fatal()).unwrap();
    after.close().await;
    store.close().await;
}
