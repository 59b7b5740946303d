//! The *marker*: a small file next to a member's database, from which startup can tell that data has been lost.
//!
//! To SQLite, a deleted database looks like a new one, and a database without its write-ahead log (WAL) looks intact.
//! The member would then run without votes and entries that it has acknowledged. The marker therefore records which
//! store is in the directory, the ID of its last start, and whether the WAL must exist. Startup calls [`require_wal`]
//! before it opens the database, [`check`] afterwards, and finally [`write()`].

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;

use super::files::{DATABASE, create, sync_directory};
use crate::raft::OpenError;
use crate::raft::identity::{BootHistory, StoreIdentity};

pub(crate) const MARKER: &str = "slotkeeper.member";

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Marker {
    member: MemberId,
    group: String,
    /// The random ID of the store; see [`StoreIdentity::incarnation`].
    store: String,
    /// The random ID of the last start; see [`BootHistory`].
    start: String,
    /// Whether the WAL must exist because it may hold the only copy of some commits. Set after the first commit of each
    /// process start and cleared after a full checkpoint. SQLite never shrinks the WAL in between.
    #[serde(default)]
    wal_required: bool,
}

impl Marker {
    fn read(dir: &Path) -> Result<Option<Self>, OpenError> {
        let path = dir.join(MARKER);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(cause) => return Err(OpenError::Directory { path, cause }),
        };
        serde_json::from_slice(&text).map(Some).map_err(|error| {
            let reason = format!(
                "corrupt marker ({error}); if {DATABASE} and {DATABASE}-wal are unmodified, delete the marker \
                 and restart"
            );
            OpenError::corrupt(&path, "contents", &reason)
        })
    }

    fn write(&self, dir: &Path) -> Result<(), OpenError> {
        let path = dir.join(MARKER);
        let temp_path = dir.join(format!("{MARKER}.new"));
        let write = || -> io::Result<()> {
            let mut file = create(&temp_path)?;
            serde_json::to_writer(&mut file, self)?;
            file.write_all(b"\n")?;
            file.sync_all()?;
            fs::rename(&temp_path, &path)?;
            sync_directory(dir)
        };
        write().map_err(|cause| OpenError::Directory { path: path.clone(), cause })
    }

    fn describe(&self) -> String {
        format!("{MARKER} identifies member {} of group {}", self.member, self.group)
    }
}

/// Fails if a required WAL is missing or shorter than one commit. Call this before opening the database, because SQLite
/// silently creates a new WAL.
pub(crate) fn require_wal(dir: &Path, log: &Path, shortest_bytes: u64) -> Result<(), OpenError> {
    let Some(marker) = Marker::read(dir)?.filter(|marker| marker.wal_required) else { return Ok(()) };
    let state = match fs::metadata(log) {
        Ok(metadata) if metadata.len() >= shortest_bytes => return Ok(()),
        Ok(metadata) if metadata.len() == 0 => "empty",
        Ok(_) => "truncated",
        Err(error) if error.kind() == ErrorKind::NotFound => "missing",
        Err(cause) => return Err(OpenError::Directory { path: log.to_owned(), cause }),
    };
    let reason = format!("file is {state} but held the latest acknowledged writes; {}", marker.describe());
    Err(OpenError::corrupt(log, "the write-ahead log", &reason))
}

/// Records in the marker file that the WAL is no longer required, because a checkpoint copied all its commits into the
/// database file.
pub(crate) fn mark_checkpointed(dir: &Path) -> Result<(), OpenError> {
    match Marker::read(dir)? {
        Some(marker) if marker.wal_required => Marker { wal_required: false, ..marker }.write(dir),
        _ => Ok(()),
    }
}

/// Fails if the database lacks the store identity or the process start that the marker file recorded. Such a database
/// was emptied, replaced or rolled back.
pub(crate) fn check(
    dir: &Path,
    database: &Path,
    identity: Option<&StoreIdentity>,
    boots: &BootHistory,
) -> Result<(), OpenError> {
    let Some(marker) = Marker::read(dir)? else { return Ok(()) };
    let lost = |reason: &str| {
        OpenError::corrupt(database, "the database file", &format!("{reason}, but {}", marker.describe()))
    };
    match identity {
        None => Err(lost("database is empty")),
        Some(identity) if identity.incarnation != marker.store => Err(lost("database belongs to a different store")),
        Some(_) if !boots.contains(&marker.start) => {
            Err(lost("database predates the last start or lost its write-ahead log"))
        }
        Some(_) => Ok(()),
    }
}

/// Writes and syncs the marker file. Call this at startup, after the first SQLite commit and before acknowledging any
/// write.
pub(crate) fn write(dir: &Path, identity: &StoreIdentity, boots: &BootHistory) -> Result<(), OpenError> {
    let marker = Marker {
        member: identity.member_id,
        group: identity.group_id.clone(),
        store: identity.incarnation.clone(),
        start: boots.newest().unwrap_or_default().to_owned(),
        wal_required: true,
    };
    marker.write(dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::FatalHook;
    use crate::raft::store::Store;
    use crate::raft::store::offline::has_member;

    fn boots(ids: &[&str]) -> BootHistory {
        ids.iter().fold(BootHistory::default(), |boots, id| boots.with_boot((*id).to_owned()))
    }

    fn identity() -> StoreIdentity {
        StoreIdentity { member_id: 3, group_id: "g".into(), incarnation: "s".into(), joined: false, restored: false }
    }

    #[test]
    fn database_that_contradicts_the_marker_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("slotkeeper.db");
        let identity = identity();
        let check = |identity, boots: &BootHistory| check(dir.path(), &database, identity, boots);
        let (before, now) = (boots(&["a"]), boots(&["a", "b"]));
        assert!(check(None, &BootHistory::default()).is_ok() && !has_member(dir.path()).unwrap());
        write(dir.path(), &identity, &now).unwrap();
        assert!(has_member(dir.path()).unwrap());
        assert!(check(Some(&identity), &now).is_ok());
        assert!(check(Some(&identity), &now.with_boot("c".into())).is_ok(), "a crash may precede the marker update");
        let other = StoreIdentity { incarnation: "t".into(), ..identity.clone() };
        for (identity, boots, reason) in [
            (None, &BootHistory::default(), "database is empty, but slotkeeper.member identifies member 3"),
            (Some(&identity), &before, "predates the last start"),
            (Some(&other), &now, "belongs to a different store"),
        ] {
            let error = check(identity, boots).unwrap_err();
            assert!(error.to_string().contains(reason) && error.exit_code() == 10, "{error}");
        }
        fs::write(dir.path().join(MARKER), "").unwrap();
        let error = check(Some(&identity), &now).unwrap_err();
        assert!(error.to_string().contains("delete the marker and restart") && error.exit_code() == 10, "{error}");
    }

    #[test]
    fn wal_is_required_from_first_commit_until_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("slotkeeper.db-wal");
        let check = || require_wal(dir.path(), &log, 100);
        assert!(check().is_ok(), "a new store");
        write(dir.path(), &identity(), &boots(&["a"])).unwrap();
        let missing = check().unwrap_err();
        assert!(missing.to_string().contains("slotkeeper.db-wal, the write-ahead log: file is missing"), "{missing}");
        assert_eq!(missing.exit_code(), 10);
        for (bytes, good) in [(0, false), (99, false), (100, true)] {
            fs::write(&log, vec![0; bytes]).unwrap();
            assert_eq!(check().is_ok(), good, "{bytes} bytes");
        }
        mark_checkpointed(dir.path()).unwrap();
        fs::remove_file(&log).unwrap();
        assert!(check().is_ok());
        // `wal_required` defaults to false.
        fs::write(dir.path().join(MARKER), r#"{"member":3,"group":"g","store":"s","start":"a"}"#).unwrap();
        assert!(check().is_ok());
    }

    #[tokio::test]
    async fn directory_has_a_member_once_identity_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let has_member = || has_member(dir.path()).unwrap();
        let no_fatal = || FatalHook::new(|reason| panic!("fatal: {reason}"));
        assert!(!has_member());
        // Simulate a crash before the first write, then one after creating the schema.
        fs::write(dir.path().join(DATABASE), "").unwrap();
        assert!(!has_member());
        let (store, _) = Store::open(dir.path(), no_fatal()).unwrap();
        store.close().await;
        assert!(!has_member());
        let (store, _) = Store::open(dir.path(), no_fatal()).unwrap();
        store.save_identity(&identity()).await.unwrap();
        store.close().await;
        assert!(has_member(), "the identity counts even without a marker");
    }
}
