//! The format of a snapshot of the replicated state. It is the same on disk, between members and in backups.
//!
//! A file consists of JSON lines:
//!
//! 1. The [`Header`].
//! 2. The state.
//! 3. Zero or more audit records. Each contains the hash of the previous one.
//! 4. The *trailer*, which is the SHA-256 of all preceding bytes.
//!
//! [`write()`] creates a file, and [`SnapshotFile`] reads one. The checksum is verified before any content is used.
//! Only the state is held in memory.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use slotkeeper_core::domain::hex;

use super::codec::{self, CodecError};
use super::format_14;
use crate::raft::protocol::snapshot_meta;
use crate::raft::types::SnapshotMeta;
use crate::state::{AuditRecord, BASE_VERSION, COMMAND_VERSION, State};

/// Prefix of every snapshot, in all format versions.
const MAGIC: &[u8] = b"{\"slotkeeper_snapshot\":";
/// Length of the last line: `{"sha256":"`, 64 hex digits, `"}` and a newline.
const TRAILER_BYTES: u64 = 78;
/// Size limit of the header line, which grows with the number of members.
const HEADER_MAX_BYTES: usize = 1 << 20;
/// A snapshot is synced each time this many bytes are written. One large sync at the end would stall Raft log writes on
/// the same disk.
const SYNC_EVERY_BYTES: usize = 1 << 20;
/// The snapshot writer pauses for at most this long after each sync, so that Raft log writes can use the disk.
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// Bytes read or written at a time.
const CHUNK_BYTES: usize = 128 << 10;

/// The first line of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The version of the file format, which is `BASE_VERSION` except in a backup of format 14. This field must stay
    /// first, because of `MAGIC`.
    slotkeeper_snapshot: u16,
    /// The slotkeeper version that wrote the snapshot.
    pub(crate) written_by: String,
    pub(crate) group_id: String,
    /// Last applied log ID and membership.
    #[serde(with = "snapshot_meta")]
    pub(crate) meta: SnapshotMeta,
    /// The audit records retained when the snapshot was taken.
    pub(crate) audit: AuditSpan,
    /// Number of audit records in this file. A backup or a snapshot sent to a peer contains all records in `audit`. A
    /// local snapshot contains none, because they are in the member's database.
    pub(crate) records: u64,
}

/// The range of audit records that have not been deleted yet. The records form a hash chain, so `previous` and `hash`
/// let a reader detect missing records at either end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuditSpan {
    /// Sequence number of the first record; `last + 1` if the range is empty.
    pub(crate) first: u64,
    /// Hash of the record before `first`.
    pub(crate) previous: String,
    /// Sequence number of the last record.
    pub(crate) last: u64,
    /// Hash of the last record.
    pub(crate) hash: String,
}

/// Why a snapshot file could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("snapshot format {found} was written by a newer version; this version supports up to {COMMAND_VERSION}")]
    Newer { found: u16 },
    #[error("snapshot format {found} is not supported; this version reads the formats 14 and {BASE_VERSION}")]
    OtherFormat { found: u16 },
    #[error("not a slotkeeper snapshot")]
    NotASnapshot,
    #[error("{location}: {reason}")]
    Corrupt { location: String, reason: String },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl SnapshotError {
    #[expect(clippy::needless_pass_by_value, reason = "callers pass owned errors")]
    pub(crate) fn corrupt(location: impl Into<String>, reason: impl ToString) -> Self {
        Self::Corrupt { location: location.into(), reason: reason.to_string() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WriteSummary {
    pub(crate) bytes: u64,
    /// Hex SHA-256 of the file except for its last line, which stores this checksum.
    pub(crate) sha256: String,
}

impl Header {
    pub(crate) fn new(group_id: &str, meta: &SnapshotMeta, audit: AuditSpan, records: u64) -> Self {
        let written_by = env!("CARGO_PKG_VERSION").to_owned();
        let group_id = group_id.to_owned();
        let meta = meta.clone();
        Self { slotkeeper_snapshot: BASE_VERSION, written_by, group_id, meta, audit, records }
    }
}

/// Whether a snapshot file must survive a crash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    Synced,
    /// For a temporary file.
    Unsynced,
}

/// Writes a snapshot to an empty file. `records` must yield exactly `header.records` JSON audit records.
pub(crate) fn write(
    file: &File,
    durability: Durability,
    header: &Header,
    state: &State,
    records: impl IntoIterator<Item = io::Result<String>>,
) -> io::Result<WriteSummary> {
    let mut sink = HashingWriter { file, sha: Sha256::new(), bytes: 0, durability, unsynced: 0 };
    // `State::hash` uses the same type of writer, so the state's large serializer is compiled only once.
    let mut out: BufWriter<&mut dyn Write> = BufWriter::with_capacity(CHUNK_BYTES, &mut sink);
    serde_json::to_writer(&mut out, header)?;
    out.write_all(b"\n")?;
    // The state line has a version of its own, which a group can raise up to `COMMAND_VERSION` without a change to the
    // file format.
    codec::write(&mut out, state.version.0, state).map_err(io::Error::other)?;
    out.write_all(b"\n")?;
    let mut count = 0;
    for record in records {
        out.write_all(record?.as_bytes())?;
        out.write_all(b"\n")?;
        count += 1;
    }
    if count != header.records {
        return Err(io::Error::other(format!("found {count} audit records, expected {}", header.records)));
    }
    out.into_inner().map_err(io::IntoInnerError::into_error)?;
    let sha256 = hex(&std::mem::take(&mut sink.sha).finalize());
    let bytes = sink.bytes + TRAILER_BYTES;
    sink.file.write_all(trailer(&sha256).as_bytes())?;
    if durability == Durability::Synced {
        sink.file.sync_all()?;
    }
    Ok(WriteSummary { bytes, sha256 })
}

/// Hashes written bytes and syncs periodically.
struct HashingWriter<'a> {
    file: &'a File,
    sha: Sha256,
    bytes: u64,
    durability: Durability,
    /// The bytes written since the last sync.
    unsynced: usize,
}

impl Write for HashingWriter<'_> {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        self.file.write_all(chunk)?;
        self.sha.update(chunk);
        self.bytes += chunk.len() as u64;
        self.unsynced += chunk.len();
        if self.durability == Durability::Synced && self.unsynced >= SYNC_EVERY_BYTES {
            let started = Instant::now();
            self.file.sync_data()?;
            self.unsynced = 0;
            // Pause for as long as the sync took, up to `PAUSE_MAX`, so that Raft log writes can use the disk.
            thread::sleep(started.elapsed().min(PAUSE_MAX));
        }
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn trailer(sha256: &str) -> String {
    format!("{{\"sha256\":\"{sha256}\"}}\n")
}

/// An open snapshot file with a verified checksum.
#[derive(Debug)]
pub(crate) struct SnapshotFile {
    file: File,
    pub(crate) header: Header,
    pub(crate) bytes: u64,
    pub(crate) sha256: String,
    /// The offset of the line with the state.
    state_at: u64,
    /// The offset of the first audit record, or of the trailer if there is none.
    records_at: u64,
}

impl SnapshotFile {
    /// Verifies the format version and checksum and parses the header.
    pub(crate) fn open(file: File) -> Result<Self, SnapshotError> {
        let bytes = file.metadata()?.len();
        let end = bytes.saturating_sub(TRAILER_BYTES);
        let Scan { sha256, beginning, line_ends } = scan(&file, end)?;

        if !beginning.starts_with(MAGIC) {
            return Err(SnapshotError::NotASnapshot);
        }
        let header_end = line_ends.first().and_then(|&end| usize::try_from(end).ok());
        let header_line = header_end.and_then(|end| beginning.get(..end)).unwrap_or(&beginning);
        // Check the version first, so that a file of another format is not reported as corrupt.
        check_version(header_line)?;
        let mut last_line = vec![0; usize::try_from(bytes - end).expect("the checksum line's length fits in usize")];
        file.read_exact_at(&mut last_line, end)?;
        if last_line != trailer(&sha256).as_bytes() {
            return Err(SnapshotError::corrupt(
                "trailer",
                format!("SHA-256 mismatch over {end} bytes: the file is truncated or modified"),
            ));
        }
        let header: Header =
            serde_json::from_slice(header_line).map_err(|error| SnapshotError::corrupt("header", error))?;
        let [header_end, state_end] = line_ends[..] else {
            return Err(SnapshotError::corrupt("state", "missing"));
        };
        Ok(Self { file, header, bytes, sha256, state_at: header_end + 1, records_at: state_end + 1 })
    }

    /// Decodes the state and checks its invariants.
    pub(crate) fn state(&self) -> Result<State, SnapshotError> {
        let mut text = Vec::new();
        self.range(self.state_at, self.records_at - 1).read_to_end(&mut text)?;
        if self.header.slotkeeper_snapshot == format_14::FORMAT {
            text = format_14::convert(&text).map_err(|error| SnapshotError::corrupt("state", error))?;
        }
        let state: State = codec::decode(&text).map_err(|error| match error {
            CodecError::Newer { found } => SnapshotError::Newer { found },
            CodecError::Malformed(error) => SnapshotError::corrupt("state", error),
        })?;
        let span = &self.header.audit;
        // The state has the sequence number and the hash of its newest audit record.
        let end = &state.audit_head;
        if (span.last, &span.hash) != (end.seq, &end.hash) {
            return Err(SnapshotError::corrupt("header", "audit head does not match the state"));
        }
        match state.invariant_violation() {
            Some(error) => Err(SnapshotError::corrupt("state", error)),
            None => Ok(state),
        }
    }

    /// Iterates over the audit records, verifying the hash chain.
    pub(crate) fn records(&self) -> impl Iterator<Item = Result<AuditRecord, SnapshotError>> {
        let lines =
            BufReader::with_capacity(CHUNK_BYTES, self.range(self.records_at, self.bytes - TRAILER_BYTES)).lines();
        let AuditSpan { first, previous, last, hash } = &self.header.audit;
        let mut chain = crate::state::AuditHead { seq: first.saturating_sub(1), hash: previous.clone() };
        lines.map(move |line| {
            let location = format!("audit record {}", chain.seq + 1);
            let record: AuditRecord = serde_json::from_slice(line?.as_bytes())
                .map_err(|error| SnapshotError::corrupt(location.as_str(), error))?;
            // Check the record's number and hashes against its predecessor, and make it the new end of the chain.
            chain = chain.verify([&record]).map_err(|error| SnapshotError::corrupt(location.as_str(), error))?;
            if chain.seq == *last && chain.hash != *hash {
                return Err(SnapshotError::corrupt(location, "hash does not match the state's audit head"));
            }
            Ok(record)
        })
    }

    /// Verifies that the file contains the complete retained audit chain.
    pub(crate) fn check_records(&self) -> Result<(), SnapshotError> {
        let mut count = 0;
        for record in self.records() {
            record?;
            count += 1;
        }
        let AuditSpan { first, last, .. } = self.header.audit;
        if count != self.header.records || count != (last + 1).saturating_sub(first) {
            return Err(SnapshotError::corrupt(
                "audit records",
                format!("found {count} records, expected sequence numbers {first} to {last}"),
            ));
        }
        Ok(())
    }

    /// Reads up to `max_bytes` at offset `at`.
    pub(crate) fn read_at(&self, at: u64, max_bytes: usize) -> io::Result<Vec<u8>> {
        let size = usize::try_from(self.bytes.saturating_sub(at)).unwrap_or(max_bytes).min(max_bytes);
        let mut chunk = vec![0; size];
        self.file.read_exact_at(&mut chunk, at)?;
        Ok(chunk)
    }

    fn range(&self, at: u64, end: u64) -> FileRange<'_> {
        FileRange { file: &self.file, at, end }
    }
}

/// What one pass over a snapshot file finds.
struct Scan {
    sha256: String,
    /// The first bytes, which include the header line unless that is too long.
    beginning: Vec<u8>,
    /// The offsets of the first two newlines, which end the header and the state.
    line_ends: Vec<u64>,
}

/// Reads `file` up to the offset `end`.
fn scan(file: &File, end: u64) -> io::Result<Scan> {
    let mut sha = Sha256::new();
    let mut beginning = Vec::new();
    let mut line_ends = Vec::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = 0;
    while at < end {
        let size = CHUNK_BYTES.min(usize::try_from(end - at).unwrap_or(CHUNK_BYTES));
        let read = &mut chunk[..size];
        file.read_exact_at(read, at)?;
        sha.update(&*read);
        if line_ends.is_empty() && beginning.len() < HEADER_MAX_BYTES {
            beginning.extend_from_slice(read);
        }
        let wanted = 2 - line_ends.len();
        line_ends.extend(memchr::memchr_iter(b'\n', read).take(wanted).map(|offset| at + offset as u64));
        at += size as u64;
    }
    Ok(Scan { sha256: hex(&sha.finalize()), beginning, line_ends })
}

/// Fails if the header names another format. A header that cannot be parsed is left to the later checks.
fn check_version(header: &[u8]) -> Result<(), SnapshotError> {
    #[derive(Deserialize)]
    struct VersionOnly {
        slotkeeper_snapshot: u16,
    }
    match serde_json::from_slice::<VersionOnly>(header) {
        Ok(VersionOnly { slotkeeper_snapshot: found }) if ![BASE_VERSION, format_14::FORMAT].contains(&found) => {
            Err(SnapshotError::OtherFormat { found })
        }
        _ => Ok(()),
    }
}

/// Reads a byte range without moving the file cursor.
struct FileRange<'a> {
    file: &'a File,
    at: u64,
    end: u64,
}

impl Read for FileRange<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let size = into.len().min(usize::try_from(self.end.saturating_sub(self.at)).unwrap_or(usize::MAX));
        let read = self.file.read_at(&mut into[..size], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use slotkeeper_core::domain::{Actor, ClusterId, ClusterName, DriverKind, Instant, Policy};

    use super::*;
    use crate::state::{Command, Op};

    /// A state with three clusters, and its audit records.
    fn sample() -> (State, Vec<AuditRecord>) {
        let mut state = State::default();
        let records = ["a", "b", "c"].map(|name| {
            let (name, id) = (ClusterName::new(name).unwrap(), ClusterId::new(name).unwrap());
            let (driver, by) = (DriverKind::Manual, Actor::system("test"));
            let op = Op::CreateCluster { name, id, driver, policy: Policy::default_for(driver) };
            let (version, at) = (COMMAND_VERSION, Instant(1));
            let command = Command { version, at, by, reason: None, idempotency: None, precondition: None, op };
            state.apply(&command).audit.unwrap()
        });
        (state, records.into())
    }

    fn write_sample(path: &Path) -> (State, Vec<AuditRecord>) {
        let (state, records) = sample();
        let end = &state.audit_head;
        let span = AuditSpan { first: 1, previous: String::new(), last: end.seq, hash: end.hash.clone() };
        let header = Header::new("group", &SnapshotMeta::default(), span, 3);
        let lines = records.iter().map(|record| Ok(serde_json::to_string(record).unwrap()));
        let written = write(&File::create(path).unwrap(), Durability::Synced, &header, &state, lines).unwrap();
        assert_eq!(written.bytes, fs::metadata(path).unwrap().len());
        (state, records)
    }

    #[test]
    fn snapshot_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let (state, records) = write_sample(&path);
        let snapshot_file = SnapshotFile::open(File::open(&path).unwrap()).unwrap();
        assert_eq!(snapshot_file.state().unwrap(), state);
        assert_eq!(snapshot_file.records().collect::<Result<Vec<_>, _>>().unwrap(), records);
        assert_eq!(snapshot_file.header.group_id, "group");
        let bytes = fs::read(&path).unwrap();
        assert_eq!(snapshot_file.read_at(10, 20).unwrap(), bytes[10..30]);
        assert_eq!(snapshot_file.read_at(bytes.len() as u64 - 5, 20).unwrap(), bytes[bytes.len() - 5..]);
    }

    #[test]
    fn truncation_or_bit_flip_at_any_byte_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        write_sample(&path);
        let bytes = fs::read(&path).unwrap();
        let corrupted = dir.path().join("bent");
        let expect_rejected = |content: &[u8], what: &str| {
            fs::write(&corrupted, content).unwrap();
            SnapshotFile::open(File::open(&corrupted).unwrap())
                .err()
                .unwrap_or_else(|| panic!("{what} was not detected"))
        };
        for at in 0..bytes.len() {
            expect_rejected(&bytes[..at], &format!("a cut at {at}"));
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            expect_rejected(&flipped, &format!("a flip at {at}"));
        }
        expect_rejected(&[&bytes[..], b"\n"].concat(), "a byte more");
        assert!(matches!(expect_rejected(b"", "nothing"), SnapshotError::NotASnapshot));
        assert!(matches!(expect_rejected(&bytes[..bytes.len() / 2], "half"), SnapshotError::Corrupt { .. }));
    }

    #[test]
    fn other_format_is_reported_before_checksum_errors() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let text = format!("{{\"slotkeeper_snapshot\":2,\"other\":[]}}\nwhat{}", "ever".repeat(50));
        fs::write(&path, text).unwrap();
        let error = SnapshotFile::open(File::open(&path).unwrap()).unwrap_err();
        assert!(matches!(error, SnapshotError::OtherFormat { found: 2 }), "{error}");
    }

    #[test]
    fn broken_audit_chain_with_valid_checksum_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let (state, mut records) = sample();
        records[1].events.clear();
        let end = &state.audit_head;
        let span = AuditSpan { first: 1, previous: String::new(), last: end.seq, hash: end.hash.clone() };
        let header = Header::new("group", &SnapshotMeta::default(), span, 3);
        let lines = records.iter().map(|record| Ok(serde_json::to_string(record).unwrap()));
        write(&File::create(&path).unwrap(), Durability::Unsynced, &header, &state, lines).unwrap();
        let snapshot_file = SnapshotFile::open(File::open(&path).unwrap()).unwrap();
        let error = snapshot_file.records().find_map(Result::err).unwrap();
        assert!(error.to_string().starts_with("audit record 2: "), "{error}");
    }
}
