//! The commands that the leader needs to move or copy the values of a cache, as one trait for memcached and Redis.
//!
//! `moves` and `fill` run their jobs through [`CacheServer`]. Each method sends one pipeline, and returns one result
//! per key.

use std::time::Duration;

use slotkeeper_core::domain::{Address, CacheProcess, Version as TopologyVersion};
use tokio::time::timeout;

use crate::redis::RedisSettings;

/// The TTL of a move lock, from the cache protocol.
pub(super) const LOCK_TTL: Duration = Duration::from_secs(10);
/// A holder stores no value after this time, so that its command arrives before the lock expires.
pub(super) const LOCK_USABLE: Duration = Duration::from_secs(5);
/// The limit for a connection and for one pipeline.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Larger values are left to the clients, because the controller would have to hold them in memory.
pub(super) const VALUE_BYTES_MAX: u64 = 16 << 20;

/// Why values were not moved or copied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The job was asked to stop.
    #[error("the controller stopped the job")]
    Stopped,
    /// A server did not reply. Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// Another attempt would meet the same obstacle.
    #[error("{0}")]
    Refused(String),
}

/// A value as it was read from a server.
#[derive(Debug)]
pub(super) struct Item {
    pub data: Vec<u8>,
    /// Whether `data` is the result of Redis's `DUMP`, instead of the bytes of a string.
    pub is_dump: bool,
    /// The client's flags of a memcached value.
    pub flags: u32,
    /// `None` if the value does not expire.
    pub ttl: Option<Duration>,
    /// The time since the value was last used, if a Redis server that evicts by that time has reported it.
    pub idle_seconds: Option<u64>,
    pub version: Version,
}

impl Item {
    /// Returns a string without flags.
    pub const fn new(data: Vec<u8>, ttl: Option<Duration>) -> Self {
        Self { data, is_dump: false, flags: 0, ttl, idle_seconds: None, version: 0 }
    }
}

/// Identifies one write of a key. It is the CAS value on memcached, and always 0 on Redis.
pub(super) type Version = u64;

/// The result of storing a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    Stored(Version),
    /// The server has a newer value, or the value that was to be replaced is gone.
    Superseded,
    /// The server cannot store this value, for the given reason.
    Rejected(&'static str),
}

/// Receives the stored key and the approximate size in bytes of each value of a scan.
pub(super) trait KeySink: Send + Sync {
    /// Returns whether the job needs this key. The size of other keys is not read.
    fn wants(&mut self, key: &[u8]) -> bool;

    fn push(&mut self, key: &[u8], bytes: u64) -> impl Future<Output = Result<(), ValueError>> + Send;

    /// Returns whether the scan should end early.
    fn is_stopped(&self) -> bool;
}

/// A connection to one database of a cache server. It must not be used after an error.
pub(super) trait CacheServer: Sized + Send {
    fn connect(
        settings: &RedisSettings,
        address: &Address,
        database: u32,
    ) -> impl Future<Output = Result<Self, ValueError>> + Send;

    /// Returns the databases that may have keys.
    fn list_databases(&mut self) -> impl Future<Output = Result<Vec<u32>, ValueError>> + Send;

    /// Lists the keys. A key can be listed twice.
    fn scan(&mut self, sink: &mut impl KeySink) -> impl Future<Output = Result<(), ValueError>> + Send;

    /// Identifies the process at the other end of this connection.
    fn read_process(&mut self) -> impl Future<Output = Result<CacheProcess, ValueError>> + Send;

    /// Stores `version` under `key`, unless a higher or equal one is there. Returns the version that it has found.
    fn raise_marker(
        &mut self,
        key: &[u8],
        version: TopologyVersion,
    ) -> impl Future<Output = Result<Option<TopologyVersion>, ValueError>> + Send;

    /// Takes the move locks that no client has. Returns the version of each lock that it has taken.
    fn lock(&mut self, locks: &[&[u8]]) -> impl Future<Output = Result<Vec<Option<Version>>, ValueError>> + Send;

    /// Reads each value with its flags and its remaining TTL.
    fn read(&mut self, keys: &[&[u8]]) -> impl Future<Output = Result<Vec<Option<Item>>, ValueError>> + Send;

    /// Stores the values whose keys do not exist.
    fn add(&mut self, items: &[(&[u8], &Item)]) -> impl Future<Output = Result<Vec<Storage>, ValueError>> + Send;

    /// Deletes the keys that still have these versions. Returns whether each was deleted.
    fn delete(&mut self, keys: &[(&[u8], Version)]) -> impl Future<Output = Result<Vec<bool>, ValueError>> + Send;
}

/// Fails if `call` takes longer than `limit`.
pub(super) async fn limit_time<T>(
    address: &Address,
    limit: Duration,
    call: impl Future<Output = Result<T, ValueError>>,
) -> Result<T, ValueError> {
    match timeout(limit, call).await {
        Ok(result) => result,
        Err(_) => Err(ValueError::Unavailable(format!("{address} did not reply within {} s", limit.as_secs()))),
    }
}
