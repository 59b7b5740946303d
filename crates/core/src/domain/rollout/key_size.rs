//! The size limit for keys that are moved with `MIGRATE`.
//!
//! `MIGRATE` blocks both the source and the target while it transfers a key. If that takes as long as
//! `cluster-node-timeout`, the other nodes take the server for failed and replace it.

/// A conservative estimate of `MIGRATE` throughput for one key. On Redis 7.0, a 60 MB hash took 4 s and caused a
/// failover of the source.
pub const MIGRATE_BYTES_PER_MS: u64 = 10_000;

/// Returns the size of the largest key that can be migrated within half of `cluster-node-timeout`.
#[must_use]
pub const fn max_safe_key_bytes(node_timeout_ms: u64) -> u64 {
    (node_timeout_ms / 2).saturating_mul(MIGRATE_BYTES_PER_MS)
}
