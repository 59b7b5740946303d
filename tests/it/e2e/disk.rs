//! Failed syncs and full disks. The member must exit with the reason, never retry a sync, and keep every acknowledged
//! write. Faults come from the `LD_PRELOAD` library `disk_shim.c` or from a full tmpfs.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::*;

/// A member whose disk faults are selected through a control file.
struct Failing {
    member: Member,
    control_file: PathBuf,
    dir: PathBuf,
}

/// Compiles `disk_shim.c` and returns the path of the library.
pub(super) fn shim(folder: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/e2e/disk_shim.c");
    let library = folder.join("disk_shim.so");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    library
}

impl Failing {
    async fn start(folder: &Path) -> Self {
        let folder = folder.canonicalize().unwrap();
        let (library, control_file, dir) = (shim(&folder), folder.join("fault"), folder.join("member"));
        let env = [("LD_PRELOAD", &library), ("DISK_SHIM_FILE", &control_file), ("DISK_SHIM_UNDER", &dir)];
        let env = env.map(|(name, path)| (name.to_owned(), path.display().to_string())).to_vec();
        let member = Member::serve(&dir, &[], env);
        member.ready().await;
        Self { member, control_file, dir }
    }

    fn fail(&self, how: &str) {
        std::fs::write(&self.control_file, how).unwrap();
    }

    /// Creates clusters numbered `from..limit`. Returns the first number that fails, or `limit`.
    async fn create_until_refused(&self, from: usize, most: usize) -> usize {
        for number in from..most {
            if !create(&self.member, number).await {
                return number;
            }
        }
        most
    }
}

async fn create(member: &Member, number: usize) -> bool {
    let body = json!({"name": format!("c-{number}"), "driver": "flip"});
    let answer = member.request(Method::POST, "/v1/clusters", Some(body)).await;
    answer.is_ok_and(|answer| answer.status == 201)
}

async fn poll_until_exit(member: &mut Member) -> i32 {
    let deadline = std::time::Instant::now() + crate::harness::PATIENCE;
    loop {
        if let Some(code) = member.ended() {
            return code;
        }
        assert!(std::time::Instant::now() < deadline, "the member did not exit; log:\n{}", member.log_text());
        tokio::task::yield_now().await;
    }
}

async fn all_there(member: &Member, count: usize) {
    for number in 0..count {
        member.get(&format!("/v1/clusters/c-{number}")).await.expect(200);
    }
    audit_is_whole(member).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_that_fails_ends_the_process_at_once_and_nothing_acknowledged_is_lost() {
    let folder = tempfile::tempdir().unwrap();
    let mut disk = Failing::start(folder.path()).await;
    assert_eq!(disk.create_until_refused(0, 20).await, 20);
    disk.fail("eio");
    assert!(!create(&disk.member, 20).await, "an unsynced write was acknowledged");
    assert_eq!(poll_until_exit(&mut disk.member).await, 10);
    let log = disk.member.log_text();
    assert!(log.contains("fatal error: failed to write to the store: disk I/O error"), "{log}");
    let calls = std::fs::read_to_string(disk.control_file.with_extension("calls")).unwrap();
    assert_eq!(calls, "d", "expected one fdatasync and no retry");

    // Startup fails while the fault persists.
    disk.member.start();
    assert_ne!(poll_until_exit(&mut disk.member).await, 0);
    disk.fail("");
    disk.member.start();
    disk.member.ready().await;
    all_there(&disk.member, 20).await;
    assert!(create(&disk.member, 21).await);
}

/// The database file is synced when the WAL is checkpointed.
#[tokio::test(flavor = "multi_thread")]
async fn a_sync_of_the_database_that_fails_ends_the_process_too() {
    let folder = tempfile::tempdir().unwrap();
    let mut disk = Failing::start(folder.path()).await;
    disk.fail("base");
    let mut written = 0;
    loop {
        let body = json!({"name": format!("t-{written}"), "role": "viewer"});
        let answer = disk.member.request(Method::POST, "/v1/tokens", Some(body)).await;
        if !answer.is_ok_and(|answer| answer.status == 201) {
            break;
        }
        written += 1;
        assert!(written < 1000, "the failed sync was ignored, or no checkpoint ran");
    }
    assert_eq!(poll_until_exit(&mut disk.member).await, 10);
    let log = disk.member.log_text();
    assert!(log.contains("failed to write to the store: disk I/O error"), "{log}");
    let calls = std::fs::read_to_string(disk.control_file.with_extension("calls")).unwrap();
    assert_eq!(calls.len(), 1, "a failed sync must not be retried: {calls}");

    disk.fail("");
    disk.member.start();
    disk.member.ready().await;
    let audit = audit_is_whole(&disk.member).await;
    assert!(audit.iter().filter(|record| record["action"] == "token.create").count() >= written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_whose_sync_fails_ends_the_process_too() {
    let folder = tempfile::tempdir().unwrap();
    let mut disk = Failing::start(folder.path()).await;
    assert_eq!(disk.create_until_refused(0, 3).await, 3);
    disk.fail("eio");
    drop(disk.member.request(Method::POST, "/v1/snapshots", None).await);
    assert_eq!(poll_until_exit(&mut disk.member).await, 10);
    disk.fail("");
    disk.member.start();
    disk.member.ready().await;
    all_there(&disk.member, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_ends_the_process_with_the_reason_and_it_starts_again_when_there_is_space() {
    let folder = tempfile::tempdir().unwrap();
    let mut disk = Failing::start(folder.path()).await;
    assert_eq!(disk.create_until_refused(0, 10).await, 10);
    disk.fail("full");
    assert!(!create(&disk.member, 10).await);
    assert_eq!(poll_until_exit(&mut disk.member).await, 10);
    let log = disk.member.log_text();
    assert!(log.contains("failed to write to the store: database or disk is full"), "{log}");
    // Exit code 2 means a configuration error, after which a supervisor would not restart the member.
    disk.member.start();
    assert_eq!(poll_until_exit(&mut disk.member).await, 10, "{}", disk.member.log_text());
    disk.fail("");
    disk.member.start();
    disk.member.ready().await;
    all_there(&disk.member, 10).await;
    assert!(create(&disk.member, 10).await);
    assert!(disk.dir.join("slotkeeper.db").exists());
}

/// A 4 MiB tmpfs that is unmounted on drop.
pub(super) struct Small(pub(super) PathBuf);

impl Small {
    pub(super) fn mount(at: &Path) -> Self {
        std::fs::create_dir(at).unwrap();
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=4m", "tmpfs"]).arg(at).output().unwrap();
        assert!(mounted.status.success(), "cannot mount a tmpfs: {mounted:?}");
        Self(at.to_owned())
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires permission to mount"]
async fn full_disk_keeps_acknowledged_writes_on_tmpfs() {
    let folder = tempfile::tempdir().unwrap();
    let small = Small::mount(&folder.path().join("small"));
    let mut member = Member::serve(&small.0.join("member"), &[], Vec::new());
    member.ready().await;
    for number in 0..5 {
        assert!(create(&member, number).await);
    }
    let filler = small.0.join("filler");
    let mut file = std::fs::File::create(&filler).unwrap();
    while file.write_all(&[0; 4096]).is_ok() {}
    // Writes succeed until the space already allocated to the WAL runs out.
    let mut acknowledged = 5;
    while create(&member, acknowledged).await {
        acknowledged += 1;
        assert!(acknowledged < 250, "writes still succeed on a full disk");
    }
    assert_eq!(poll_until_exit(&mut member).await, 10);
    assert!(member.log_text().contains("database or disk is full"), "{}", member.log_text());
    member.start();
    assert_eq!(poll_until_exit(&mut member).await, 10, "expected a storage error: {}", member.log_text());
    drop(file);
    std::fs::remove_file(&filler).unwrap();
    member.start();
    member.ready().await;
    all_there(&member, acknowledged).await;
    drop(member);
}
