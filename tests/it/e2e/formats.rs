//! Data of an incompatible version is refused, and its clusters move to a new group. See `docs/how-to/upgrade.md`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use slotkeeper::state::BASE_VERSION;

use super::*;
use crate::support::harness::BINARY;

/// Clears the application ID of the database in `dir`, which then looks like one of 0.1.0.
pub fn erase_format(dir: &Path) {
    let database = File::options().write(true).open(dir.join("slotkeeper.db")).unwrap();
    database.write_all_at(&[0; 4], 68).unwrap();
}

pub fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn store_and_backup_of_another_format_are_refused_untouched() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    let dir = member.data_dir();
    let backup = dir.join("backup");
    member.cli_ok(&["snapshot", "save", backup.to_str().unwrap()]);
    member.kill_9();
    erase_format(&dir);
    let text = fs::read_to_string(&backup).unwrap();
    fs::write(&backup, text.replacen(&format!(":{BASE_VERSION},"), ":1,", 1)).unwrap();
    fs::remove_file(dir.join("slotkeeper.lock")).unwrap();
    let before = read_files(&dir);
    assert!(!before[&dir.join("slotkeeper.db-wal")].is_empty());
    for command in [
        "force-new-group --data-dir . --confirm-data-loss --reason test",
        "serve --data-dir . --listen 127.0.0.1:0",
        "dev --data-dir . --listen 127.0.0.1:0 --with-redis 3",
        "snapshot verify backup",
        "snapshot restore backup --data-dir new --reason test",
    ] {
        let output = Command::new(BINARY).args(command.split(' ')).current_dir(&dir).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(10), "{command}: {stderr}");
        assert!(stderr.contains("`cluster adopt`") && stderr.contains("`topology show"), "{command}: {stderr}");
        assert!(read_files(&dir) == before, "{command} changed the directory");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn output_of_topology_show_is_imported_by_another_group() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [old, new] = dirs.each_ref().map(|dir| Member::dev(dir.path()));
    for member in [&old, &new] {
        member.ready().await;
        member.cli_ok(&["cluster", "create", "main", "--driver=manual"]);
    }
    let show = async |member: &Member| {
        member.get("/v1/clusters/main/topology?consistency=linearizable").await.expect(200);
        cli_json(member, &["topology", "show", "--cluster=main"])
    };
    old.post("/v1/clusters/main/adopt", fixture("01-3m3r.nodes.txt").into()).await.expect(200);
    let exported = show(&old).await;
    let text = exported.to_string();
    for damaged in [&text[..text.len() / 2], &text.replace("16383]", "16382]")] {
        new.post("/v1/clusters/main/adopt", damaged.into()).await.expect(422);
    }
    let file = dirs[0].path().join("topology.json");
    fs::write(&file, text).unwrap();
    new.cli_ok(&["cluster", "adopt", "--nodes", file.to_str().unwrap(), "--cluster=main"]);
    let imported = show(&new).await;
    for field in ["cluster_id", "shards", "unassigned"] {
        assert_eq!(imported[field], exported[field]);
    }
    assert!(imported["generation"].as_u64() > exported["generation"].as_u64());
}
