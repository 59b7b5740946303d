//! Derives the limits on connections from the open file limit of the process, once at the start of a controller.
//!
//! Many applications can wait for changes of the slot table, each with a connection of its own. Without limits, they
//! could use up the file descriptors that Raft, its store and the connections to the managed servers need.
//!
//! For example, an open file limit of 4096 is divided like this:
//!
//! ```text
//! 4096 descriptors
//!   512 reserved for the store, peers and data nodes (an eighth)
//!     128 unauthenticated_peers (a quarter of the reserve)
//!   3584 connections to the API
//!     2986 clients (five sixths, or --max-clients)
//!     299 watchers (half of the rest)
//!     299 left, so that short requests always find room
//! ```

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

use super::validation::ConfigError;

/// The fewest descriptors that are kept for the store, peers and data nodes.
const RESERVED_MIN: usize = 512;
/// Allow this many connections even if fewer than [`RESERVED_MIN`] descriptors then remain, up to half of all.
const CONNECTIONS_MIN: usize = 64;
/// The connections that `--max-clients` must leave for other requests, or a fifth of its value if that is less.
const SPARE_CONNECTIONS: usize = 256;
/// The largest open file limit that is used. Some container runtimes set one of a billion.
const OPEN_FILES_MAX: usize = 1 << 20;
/// macOS reports no hard limit, but may refuse a soft limit above its `OPEN_MAX`; see its manual of `setrlimit`.
const MACOS_OPEN_FILES_MAX: u64 = 10_240;

/// The most connections of each kind that a controller accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Connections to the API.
    pub connections: usize,
    /// Long polls and event streams for topologies. The remaining connections let a full member answer with 429.
    pub clients: usize,
    /// Other long polls and event streams.
    pub watchers: usize,
    /// Unauthenticated connections to the peer port, which serves the other Raft members.
    pub unauthenticated_peers: usize,
}

impl Capacity {
    /// Raises the open file limit to the hard limit, and divides it. `max_clients` is `--max-clients`.
    ///
    /// # Errors
    /// Fails if `max_clients` does not fit.
    pub fn reserve(max_clients: Option<u32>) -> Result<Self, ConfigError> {
        raise_open_file_limit();
        let open_files = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
        let max_clients = max_clients.map(|count| usize::try_from(count).unwrap_or(usize::MAX));
        Self::divide(open_files.unwrap_or(usize::MAX), max_clients)
    }

    fn divide(open_files: usize, max_clients: Option<usize>) -> Result<Self, ConfigError> {
        let default_connections = count_default_connections(open_files);
        let default_clients = default_connections * 5 / 6;
        let clients = max_clients.unwrap_or(default_clients);
        let connections = if clients > default_clients {
            default_connections.max(count_needed_connections(clients, open_files)?)
        } else {
            default_connections
        };
        let watchers = (connections - clients) / 2;
        let reserved = open_files.saturating_sub(connections);
        // Anyone who reaches the peer port can open these, so they get only a part of the reserve.
        let unauthenticated_peers = (reserved / 4).clamp(8, 4096);
        Ok(Self { connections, clients, watchers, unauthenticated_peers })
    }
}

fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(MACOS_OPEN_FILES_MAX);
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        warn!(%error, "failed to raise the open file limit");
    }
}

fn count_default_connections(open_files: usize) -> usize {
    let usable = open_files.min(OPEN_FILES_MAX);
    let reserved = RESERVED_MIN.max(usable / 8);
    let connections_min = CONNECTIONS_MIN.min(usable / 2);
    usable.saturating_sub(reserved).max(connections_min)
}

/// Returns the connections that `--max-clients` needs. Fails if they would not leave the smallest reserve.
fn count_needed_connections(clients: usize, open_files: usize) -> Result<usize, ConfigError> {
    let spare = SPARE_CONNECTIONS.min(clients.div_ceil(5));
    let needed_files = clients.saturating_add(spare + RESERVED_MIN);
    if needed_files > open_files {
        return Err(ConfigError::Inconsistent(format!(
            "--max-clients {clients} needs an open file limit of at least {needed_files}, but the limit is {open_files}"
        )));
    }
    Ok(clients + spare)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_follow_the_open_file_limit() {
        for (open_files, connections, clients) in
            [(64, 32, 26), (256, 64, 53), (4096, 3584, 2986), (65_536, 57_344, 47_786), (usize::MAX, 917_504, 764_586)]
        {
            let capacity = Capacity::divide(open_files, None).unwrap();
            assert_eq!((capacity.connections, capacity.clients), (connections, clients), "{open_files}");
        }
    }

    #[test]
    fn setting_overrides_the_limit_on_clients_if_it_fits() {
        for (wanted, connections) in [(1, 57_344), (50_000, 57_344), (64_768, 65_024)] {
            let capacity = Capacity::divide(65_536, Some(wanted)).unwrap();
            assert_eq!((capacity.connections, capacity.clients), (connections, wanted));
            assert!(capacity.watchers >= 128, "{capacity:?}");
        }
        let error = Capacity::divide(65_536, Some(64_769)).unwrap_err().to_string();
        assert!(error.contains("at least 65537, but the limit is 65536"), "{error}");
        assert!(Capacity::divide(1111, Some(500)).unwrap_err().to_string().contains("at least 1112"));
        assert_eq!(Capacity::divide(1112, Some(500)).unwrap().clients, 500);
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        Capacity::reserve(None).unwrap();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
    }
}
