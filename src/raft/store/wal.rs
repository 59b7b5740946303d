//! Checks SQLite's write-ahead log (WAL) at startup, before the database is opened.
//!
//! The WAL is a header followed by frames, each of which holds one changed page and a running checksum. SQLite silently
//! discards everything after the first invalid frame. That is correct for a final write that a crash has torn. If the
//! middle is corrupt, however, the member would forget Raft entries that it has acknowledged, so it must refuse to
//! start. See <https://www.sqlite.org/fileformat2.html#walformat>.

use std::fs;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;

use crate::raft::OpenError;

const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
/// Minimum size of a WAL with one commit.
pub(super) const MIN_BYTES: u64 = (HEADER_BYTES + FRAME_HEADER_BYTES + PAGE_BYTES) as u64;
const PAGE_BYTES: usize = 4096;
/// The unit of atomic disk writes.
const SECTOR_BYTES: usize = 512;
const MAGIC_LITTLE_ENDIAN: u32 = 0x377f_0682;
const MAGIC_BIG_ENDIAN: u32 = 0x377f_0683;

// The positions of the fields in the header of the file. The checksum covers everything before it.
const HEADER_PAGE_SIZE_AT: usize = 8;
const HEADER_SALTS: Range<usize> = 16..24;
const HEADER_CHECKSUM_AT: usize = 24;
// The positions of the fields in the header of a frame. The commit field is not 0 if the frame ends a transaction.
const FRAME_COMMIT_AT: usize = 4;
const FRAME_SALTS: Range<usize> = 8..16;
const FRAME_CHECKSUM_AT: usize = 16;

/// Fails if the WAL has damage that a crash cannot explain. Each commit is synced before the next starts, so a crash
/// can damage only the last one. If two or more commits end at or after the first invalid frame, the file is corrupt.
pub(super) fn check_wal(path: &Path) -> Result<(), OpenError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(cause) => return Err(OpenError::Directory { path: path.to_owned(), cause }),
    };
    match find_corruption(&bytes) {
        None => Ok(()),
        Some(Corruption { frame, commits_after }) => {
            let location = frame.map_or("the header".to_owned(), |number| format!("frame {number}"));
            let reason = format!("corruption affects {commits_after} committed transactions, so it is not a torn tail");
            Err(OpenError::corrupt(path, &location, &reason))
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Corruption {
    /// The first invalid frame, counted from 1. `None` if the header is invalid.
    frame: Option<usize>,
    /// How many transactions end at or after the damage.
    commits_after: usize,
}

/// Returns the damage in the WAL `bytes`, unless there is none or a torn last write explains it.
fn find_corruption(bytes: &[u8]) -> Option<Corruption> {
    let header = bytes.get(..HEADER_BYTES)?;
    let damage = if is_valid_header(header) { find_invalid_frame(bytes)? } else { assess_invalid_header(bytes)? };
    let is_torn_write = damage.commits_after < 2;
    if is_torn_write { None } else { Some(damage) }
}

fn is_valid_header(header: &[u8]) -> bool {
    let page_bytes = word(header, HEADER_PAGE_SIZE_AT);
    matches!(word(header, 0), MAGIC_BIG_ENDIAN | MAGIC_LITTLE_ENDIAN)
        && page_bytes.is_power_of_two()
        && (512..=65536).contains(&page_bytes)
        && header_checksum(header) == stored_checksum(header, HEADER_CHECKSUM_AT)
}

/// Counts the commits of a WAL whose header is invalid. A crash can damage the header only during the first commit.
fn assess_invalid_header(bytes: &[u8]) -> Option<Corruption> {
    // The header's salts and page size cannot be trusted, so use the first frame's salts and the default page size.
    let frames = &bytes[HEADER_BYTES..];
    let salts = frames.get(FRAME_SALTS)?;
    Some(Corruption { frame: None, commits_after: commits(frames, PAGE_BYTES, salts) })
}

/// Finds the first invalid frame of a WAL whose header is valid, and counts the commits from there on.
///
/// The *salts* are two numbers in the header, which each frame repeats. SQLite overwrites the file from its start after
/// a checkpoint, with new salts. The valid frames are therefore often followed by old ones, which count as no commits.
fn find_invalid_frame(bytes: &[u8]) -> Option<Corruption> {
    let header = &bytes[..HEADER_BYTES];
    let big_endian = is_big_endian(header);
    let salts = &header[HEADER_SALTS];
    let page_bytes = word(header, HEADER_PAGE_SIZE_AT) as usize;
    let frame_bytes = FRAME_HEADER_BYTES + page_bytes;
    let mut sums = header_checksum(header);
    for (index, frame) in bytes[HEADER_BYTES..].chunks_exact(frame_bytes).enumerate() {
        checksum(&frame[..FRAME_SALTS.start], big_endian, &mut sums);
        checksum(&frame[FRAME_HEADER_BYTES..], big_endian, &mut sums);
        if frame[FRAME_SALTS] != *salts || sums != stored_checksum(frame, FRAME_CHECKSUM_AT) {
            let start = HEADER_BYTES + index * frame_bytes;
            let count_from = if may_fake_a_commit(start) { start + frame_bytes } else { start };
            let commits_after = commits(&bytes[count_from..], page_bytes, salts);
            return Some(Corruption { frame: Some(index + 1), commits_after });
        }
    }
    None
}

/// Whether the commit field and the salts of the frame at offset `start` span two disk sectors. A crash can write the
/// second sector but not the first. The frame then has the new salts beside the commit field of the old frame that it
/// overwrote, and looks like a commit that never happened.
fn may_fake_a_commit(start: usize) -> bool {
    (start + FRAME_COMMIT_AT) / SECTOR_BYTES != (start + FRAME_SALTS.end - 1) / SECTOR_BYTES
}

fn is_big_endian(header: &[u8]) -> bool {
    word(header, 0) == MAGIC_BIG_ENDIAN
}

fn header_checksum(header: &[u8]) -> (u32, u32) {
    let mut sums = (0, 0);
    checksum(&header[..HEADER_CHECKSUM_AT], is_big_endian(header), &mut sums);
    sums
}

/// Counts the frames that end a transaction and carry `salts`. SQLite changes the salts each time it reuses the WAL
/// file, so frames with other salts are leftovers.
fn commits(frames: &[u8], page_bytes: usize, salts: &[u8]) -> usize {
    frames
        .chunks_exact(FRAME_HEADER_BYTES + page_bytes)
        .filter(|frame| frame[FRAME_SALTS] == *salts && word(frame, FRAME_COMMIT_AT) != 0)
        .count()
}

/// SQLite's running checksum over pairs of words, continued from `sums`.
fn checksum(bytes: &[u8], big_endian: bool, sums: &mut (u32, u32)) {
    let read = |four: &[u8]| {
        let four = four.try_into().expect("the slice is four bytes long");
        if big_endian { u32::from_be_bytes(four) } else { u32::from_le_bytes(four) }
    };
    for pair in bytes.chunks_exact(8) {
        sums.0 = sums.0.wrapping_add(read(&pair[..4])).wrapping_add(sums.1);
        sums.1 = sums.1.wrapping_add(read(&pair[4..])).wrapping_add(sums.0);
    }
}

fn stored_checksum(bytes: &[u8], at: usize) -> (u32, u32) {
    (word(bytes, at), word(bytes, at + 4))
}

/// Reads a header field, which is always big-endian.
fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("the slice is four bytes long"))
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    /// A WAL written by SQLite: a table creation and five single-page transactions.
    fn real_log() -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let connection = Connection::open(&path).unwrap();
        connection.pragma_update(None, "journal_mode", "WAL").unwrap();
        connection.execute_batch("CREATE TABLE t (x)").unwrap();
        for _ in 0..5 {
            connection.execute("INSERT INTO t VALUES (1)", []).unwrap();
        }
        fs::read(dir.path().join("a.db-wal")).unwrap()
    }

    fn frame_at(number: usize) -> usize {
        HEADER_BYTES + (number - 1) * (FRAME_HEADER_BYTES + 4096)
    }

    #[test]
    fn truncated_wal_is_accepted() {
        let bytes = real_log();
        assert!(bytes.len() > frame_at(6));
        for len in (0..=bytes.len()).step_by(97).chain([bytes.len()]) {
            assert_eq!(find_corruption(&bytes[..len]), None, "cut at {len}");
        }
    }

    #[test]
    fn bit_flip_is_rejected_except_in_the_last_commit() {
        let bytes = real_log();
        let frames = (bytes.len() - HEADER_BYTES) / (FRAME_HEADER_BYTES + 4096);
        for number in 1..=frames {
            let mut torn = bytes.clone();
            torn[frame_at(number) + 100] ^= 1;
            let commits_after = (number..=frames).filter(|&later| word(&bytes, frame_at(later) + 4) != 0).count();
            let expected = (commits_after >= 2).then_some(Corruption { frame: Some(number), commits_after });
            assert_eq!(find_corruption(&torn), expected, "frame {number}");
        }
    }

    #[test]
    fn corrupt_header_followed_by_commits_is_rejected() {
        let mut bytes = real_log();
        bytes[13] ^= 1;
        assert!(matches!(find_corruption(&bytes), Some(Corruption { frame: None, .. })));
        assert_eq!(find_corruption(&bytes[..frame_at(2)]), None);
    }
}
