//! Data directories: mount points, ownership, permissions and interrupted restores.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use super::disk::Tmpfs;
use super::*;
use crate::support::harness::{BINARY, Group};

/// UID and GID of an unprivileged service user.
const SERVICE: u32 = 65534;

/// Creates a world-readable backup and returns its path.
async fn create_backup(temp_dir: &Path) -> PathBuf {
    let mut member = Member::dev(temp_dir);
    member.ready().await;
    let file = temp_dir.join("backup");
    member.cli_ok(&["snapshot", "save", file.to_str().unwrap()]);
    member.kill_9();
    for (path, mode) in [(temp_dir, 0o755), (&file, 0o644)] {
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
fn assert_success(output: &Output) {
    assert!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
}

/// Returns the name, UID and mode of `dir` and each of its entries.
fn owners(dir: &Path) -> Vec<(String, u32, u32)> {
    let all = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).chain([dir.to_owned()]);
    let stat = |path: PathBuf| {
        let metadata = fs::metadata(&path).unwrap();
        (path.file_name().unwrap().to_str().unwrap().to_owned(), metadata.uid(), metadata.mode() & 0o777)
    };
    all.map(stat).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires permission to mount"]
async fn restore_into_mount_point_succeeds_on_tmpfs() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = create_backup(temp_dir.path()).await;
    let volume = Tmpfs::mount(&temp_dir.path().join("volume"));
    // The root of an ext4 volume contains this directory.
    fs::create_dir(volume.0.join("lost+found")).unwrap();
    assert_success(&restore(Path::new(BINARY), &file, &volume.0).output().unwrap());
    let member = Member::serve(&volume.0, &[], Vec::new());
    member.ready().await;
    drop(member);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires root"]
async fn restore_keeps_ownership_as_service_user_and_as_root() {
    assert!(rustix::process::geteuid().is_root(), "this test must run as root");
    let temp_dir = tempfile::tempdir().unwrap();
    let file = create_backup(temp_dir.path()).await;
    let program = temp_dir.path().join("slotkeeper");
    fs::copy(BINARY, &program).unwrap();
    let run = |mut command: Command| command.uid(SERVICE).gid(SERVICE).output().unwrap();
    for by_root in [false, true] {
        let dir = temp_dir.path().join(format!("data-{by_root}"));
        fs::create_dir(&dir).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).unwrap();
        chown(&dir, Some(SERVICE), Some(SERVICE)).unwrap();
        let command = restore(&program, &file, &dir);
        assert_success(&if by_root { { command }.output().unwrap() } else { run(command) });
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
        assert_success(&run(force()));
        assert_success(&force().output().unwrap());
        check();
        assert_success(&run(force()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_restore_blocks_startup_and_can_be_repeated() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = create_backup(temp_dir.path()).await;
    let complete = temp_dir.path().join("complete");
    assert_success(&restore(Path::new(BINARY), &file, &complete).output().unwrap());
    let names: Vec<_> = fs::read_dir(&complete).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.iter().any(|name| name == "slotkeeper.db") && names.len() == 3, "{names:?}");
    // Simulate an interruption after `moved` files have left the staging directory.
    for moved in 0..=names.len() {
        let dir = temp_dir.path().join(format!("half-{moved}"));
        let staging = dir.join("slotkeeper.restoring");
        fs::create_dir_all(&staging).unwrap();
        for (number, name) in names.iter().enumerate() {
            fs::copy(complete.join(name), if number < moved { &dir } else { &staging }.join(name)).unwrap();
        }
        let mut member = Member::serve(&dir, &[], Vec::new());
        assert_eq!(wait_for_exit(&mut member).await, 10, "{}", member.log_text());
        assert!(member.log_text().contains("slotkeeper.restoring, the restored store"), "{}", member.log_text());
        fs::write(dir.join("mine"), "").unwrap();
        let rejected = restore(Path::new(BINARY), &file, &dir).output().unwrap();
        assert_eq!(rejected.status.code(), Some(2), "a restore must not delete unrelated files: {rejected:?}");
        fs::remove_file(dir.join("mine")).unwrap();
        assert_success(&restore(Path::new(BINARY), &file, &dir).output().unwrap());
        member.start();
        member.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_is_readable_only_by_its_owner() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let member = &mut group.members[0];
    member.request(Method::POST, "/v1/snapshots", None).await.unwrap().expect(200);
    let dir = member.data_dir();
    let check = || {
        let entries = owners(&dir);
        assert!(entries.iter().any(|(name, ..)| name.contains(".jsonl")) && entries.len() >= 6, "{entries:?}");
        for (name, _, mode) in entries {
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

#[tokio::test(flavor = "multi_thread")]
async fn clean_stop_leaves_no_entry_to_apply_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(dir.path());
    member.ready().await;
    member.skip_reviews().await;
    let applied = member.get("/v1/status").await.expect(200)["applied"].as_u64().unwrap();
    assert!(member.terminate().success());

    let mut snapshot_indexes = Vec::new();
    for entry in std::fs::read_dir(member.data_dir()).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "jsonl") {
            let text = std::fs::read_to_string(path).unwrap();
            let header: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
            snapshot_indexes.push(header["meta"]["last_log_id"]["index"].as_u64().unwrap());
        }
    }
    assert!(snapshot_indexes.iter().any(|index| *index >= applied), "{snapshot_indexes:?}, applied {applied}");
}

#[tokio::test]
async fn relative_data_dir_does_not_leave_a_member_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(dir.path());
    member.ready().await;
    member.terminate();
    let data_dir = member.data_dir();
    let home = data_dir.parent().unwrap();
    fs::create_dir(home.join("etc")).unwrap();
    let resolve = |config: &str| {
        fs::write(home.join(config), format!("data_dir = '{}'", data_dir.file_name().unwrap().display())).unwrap();
        let mut serve = Command::new(BINARY);
        serve.args(["serve", "--print-config", "--config", config]).current_dir(home).output().unwrap()
    };
    assert!(resolve("c.toml").status.success(), "both meanings are the same directory");
    let refused = resolve("etc/c.toml");
    let message = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(2), "{message}");
    assert!(message.contains(&format!("{} has the data of a controller", data_dir.display())), "{message}");
}
