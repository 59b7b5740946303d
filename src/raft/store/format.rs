//! Recognizes a data directory that an incompatible slotkeeper release has written. Startup refuses such a directory
//! and must leave it unchanged, so that the other release can still read it.
//!
//! The format number, `BASE_VERSION`, cannot be kept in a table, because SQLite writes to the directory even to read a
//! database in WAL mode. It is stored as the application ID in the header of the database file, which can be read
//! without SQLite. See <https://www.sqlite.org/fileformat2.html#the_database_header>.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::Path;

use rusqlite::Connection;

use super::files::DATABASE;
use super::format_14;
use crate::raft::OpenError;
use crate::state::BASE_VERSION;

const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
/// The length of the header up to the end of the application ID, which is a big-endian number in bytes 68 to 71.
const PREFIX_BYTES: usize = 72;

/// Checks that `dir` has no store of another format. A missing or damaged database is left to the later checks.
///
/// Do not call this while the process has the store open: closing any descriptor of a file releases all POSIX locks
/// of the process on that file, including SQLite's.
///
/// # Errors
/// Returns [`OpenError::Format14`] or [`OpenError::OtherFormat`], or [`OpenError::Directory`] if the database cannot be
/// read.
pub fn check_format(dir: &Path) -> Result<(), OpenError> {
    let path = dir.join(DATABASE);
    let mut header = [0; PREFIX_BYTES];
    if let Err(cause) = File::open(&path).and_then(|mut file| file.read_exact(&mut header)) {
        return match cause.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::UnexpectedEof => Ok(()),
            _ => Err(OpenError::Directory { path, cause }),
        };
    }
    let has_format = |format: u16| header.ends_with(&u32::from(format).to_be_bytes());
    if !header.starts_with(SQLITE_MAGIC) || has_format(BASE_VERSION) {
        Ok(())
    } else if has_format(format_14::FORMAT) {
        Err(OpenError::Format14 { path: dir.to_owned() })
    } else {
        Err(OpenError::OtherFormat { path: dir.to_owned() })
    }
}

/// Records the format in an empty database. Call this before enabling the WAL, so that it reaches the file at once.
///
/// A database that has pages keeps the format that it was created with.
pub(super) fn record_format(connection: &Connection) -> rusqlite::Result<()> {
    let pages: i64 = connection.query_row("PRAGMA page_count", [], |row| row.get(0))?;
    if pages > 0 {
        return Ok(());
    }
    connection.pragma_update(None, "application_id", BASE_VERSION)
}
