//! Identifies the process of a cache server, so that a restart is noticed without a comparison of times.

use serde::{Deserialize, Serialize};

/// The process that replies at the address of a cache node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheProcess {
    /// memcached, with its process ID and start time.
    Memcached(String),
    /// Redis or Valkey, with the `run_id` from `INFO server`.
    Redis(String),
    /// A server that replies to Redis commands, but does not tell its run ID.
    Unidentified,
}

impl CacheProcess {
    /// Returns the *run ID*, a text that changes whenever the server restarts.
    #[must_use]
    pub fn run_id(&self) -> Option<&str> {
        match self {
            Self::Memcached(run_id) | Self::Redis(run_id) => Some(run_id),
            Self::Unidentified => None,
        }
    }

    /// Returns whether this may be another process than the one with the run ID `earlier`. Without such an ID, nothing
    /// counts as a restart.
    #[must_use]
    pub fn replaces(&self, earlier: Option<&str>) -> bool {
        earlier.is_some() && self.run_id() != earlier
    }
}
