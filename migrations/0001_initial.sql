-- Storage of one member. SQLite does not checksum database pages, so each `crc` holds the CRC-32C of the row's key and
-- text. Checksums are verified at startup.

-- Vote, commit index, purge point and identity, each as a JSON value.
CREATE TABLE raft_meta (
    key   TEXT PRIMARY KEY,
    value TEXT NOT NULL,
    crc   INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- The Raft log. Entries after the purge point are contiguous.
CREATE TABLE raft_log (
    idx   INTEGER PRIMARY KEY,
    entry TEXT NOT NULL,
    crc   INTEGER NOT NULL
) STRICT;

-- The most recent records of the audit chain, without gaps.
CREATE TABLE raft_audit (
    seq    INTEGER PRIMARY KEY,
    record TEXT NOT NULL,
    crc    INTEGER NOT NULL
) STRICT;

