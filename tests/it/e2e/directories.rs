//! Data directories: mount points, ownership, permissions and interrupted restores.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use super::disk::Small;
use super::*;
use crate::harness::{BINARY, Group};

/// UID and GID of an unprivileged service user.
const SERVICE: u32 = 65534;

/// Creates a world-readable backup and returns its path.
async fn backup(folder: &Path) -> PathBuf {
    let mut member = Member::dev(folder);
    member.ready().await;
    let file = folder.join("backup");
    member.cli_ok(&["snapshot", "save", file.to_str().unwrap()]);
    member.kill_9();
    for (path, mode) in [(folder, 0o755), (&file, 0o644)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    file
}

fn restore(program: &Path, file: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command.args(["snapshot", "restore"]).arg(file).arg("--data-dir").arg(dir).args(["--by", "me", "--reason", "fire"]);
    // A restore is offline, so it must not read the token file.
    command.env("SLOTKEEPER_TOKEN_FILE", "/nowhere");
    command
}

#[track_caller]
fn succeeded(output: &Output) {
    assert!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
}

/// Returns the name, UID and mode of `dir` and each of its entries.
fn owners(dir: &Path) -> Vec<(String, u32, u32)> {
    let all = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).chain([dir.to_owned()]);
    let look = |path: PathBuf| {
        let metadata = fs::metadata(&path).unwrap();
        (path.file_name().unwrap().to_str().unwrap().to_owned(), metadata.uid(), metadata.mode() & 0o777)
    };
    all.map(look).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires permission to mount"]
async fn restore_into_mount_point_succeeds_on_tmpfs() {
    let folder = tempfile::tempdir().unwrap();
    let file = backup(folder.path()).await;
    let volume = Small::mount(&folder.path().join("volume"));
    // The root of an ext4 volume contains this directory.
    fs::create_dir(volume.0.join("lost+found")).unwrap();
    succeeded(&restore(Path::new(BINARY), &file, &volume.0).output().unwrap());
    let member = Member::serve(&volume.0, &[], Vec::new());
    member.ready().await;
    drop(member);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires root"]
async fn restore_keeps_ownership_as_service_user_and_as_root() {
    assert!(rustix::process::geteuid().is_root(), "this test must run as root");
    let folder = tempfile::tempdir().unwrap();
    let file = backup(folder.path()).await;
    let program = folder.path().join("slotkeeper");
    fs::copy(BINARY, &program).unwrap();
    let run = |mut command: Command| command.uid(SERVICE).gid(SERVICE).output().unwrap();
    for by_root in [false, true] {
        let dir = folder.path().join(format!("data-{by_root}"));
        fs::create_dir(&dir).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).unwrap();
        chown(&dir, Some(SERVICE), Some(SERVICE)).unwrap();
        let command = restore(&program, &file, &dir);
        succeeded(&if by_root { { command }.output().unwrap() } else { run(command) });
        let check = || {
            for (name, owner, mode) in owners(&dir) {
                let expected = if name.starts_with("data") { 0o750 } else { 0o600 };
                assert_eq!((owner, mode), (SERVICE, expected), "{name}, restored by root: {by_root}");
            }
        };
        check();

        // The service user can use the store both before and after root runs `force-new-group`.
        let force = || {
            let mut command = Command::new(&program);
            command.args(["force-new-group", "--confirm-data-loss", "--reason", "fire", "--data-dir"]).arg(&dir);
            command
        };
        succeeded(&run(force()));
        succeeded(&force().output().unwrap());
        check();
        succeeded(&run(force()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn half_a_restored_store_is_refused_by_name_and_restored_again() {
    let folder = tempfile::tempdir().unwrap();
    let file = backup(folder.path()).await;
    let whole = folder.path().join("whole");
    succeeded(&restore(Path::new(BINARY), &file, &whole).output().unwrap());
    let names: Vec<_> = fs::read_dir(&whole).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.iter().any(|name| name == "slotkeeper.db") && names.len() == 3, "{names:?}");
    // Simulate an interruption after `moved` files have left the staging directory.
    for moved in 0..=names.len() {
        let dir = folder.path().join(format!("half-{moved}"));
        let inside = dir.join("slotkeeper.restoring");
        fs::create_dir_all(&inside).unwrap();
        for (number, name) in names.iter().enumerate() {
            fs::copy(whole.join(name), if number < moved { &dir } else { &inside }.join(name)).unwrap();
        }
        let mut member = Member::serve(&dir, &[], Vec::new());
        assert_eq!(end_of(&mut member).await, 10, "{}", member.log_text());
        assert!(member.log_text().contains("slotkeeper.restoring, the restored store"), "{}", member.log_text());
        fs::write(dir.join("mine"), "").unwrap();
        let refused = restore(Path::new(BINARY), &file, &dir).output().unwrap();
        assert_eq!(refused.status.code(), Some(2), "a restore must not delete unrelated files: {refused:?}");
        fs::remove_file(dir.join("mine")).unwrap();
        succeeded(&restore(Path::new(BINARY), &file, &dir).output().unwrap());
        member.start();
        member.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_owner_reads_a_data_directory() {
    let folder = tempfile::tempdir().unwrap();
    let mut group = Group::start(folder.path(), [0, 1, 2]).await;
    let member = &mut group.members[0];
    member.request(Method::POST, "/v1/snapshots", None).await.unwrap().expect(200);
    let dir = member.data_dir();
    let check = || {
        let found = owners(&dir);
        assert!(found.iter().any(|(name, ..)| name.contains(".jsonl")) && found.len() >= 6, "{found:?}");
        for (name, _, mode) in found {
            assert_eq!(mode, if name == "member-1" { 0o700 } else { 0o600 }, "{name}");
        }
    };
    check();
    // Startup tightens permissions that are too open.
    member.kill_9();
    for entry in fs::read_dir(&dir).unwrap() {
        fs::set_permissions(entry.unwrap().path(), fs::Permissions::from_mode(0o644)).unwrap();
    }
    member.start();
    member.ready().await;
    check();
}
