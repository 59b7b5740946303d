//! Limits client connections so that Raft and the store do not run out of file descriptors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::{info, warn};

/// Descriptors reserved for the store, peers and other internal use.
const RESERVED: u64 = 512;
/// Always allow this many client connections, even if fewer than `RESERVED` descriptors then remain.
const CONNECTIONS_MIN: u64 = 64;

/// Raises the open file limit to the hard limit. Returns the number of client connections to allow, at most `wanted`.
pub fn connections(wanted: usize) -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        warn!(%error, "failed to raise the open file limit");
    }
    let limit = getrlimit(Resource::Nofile).current;
    let connections = client_limit(limit, wanted);
    if connections < wanted {
        info!(limit, connections, "connection limit reduced to fit the open file limit");
    }
    connections
}

/// Returns how many unauthenticated connections the peer port may hold: a quarter of the file descriptors that remain
/// after subtracting `client_connections` from the open file limit.
pub fn unauthenticated_peer_connections(client_connections: usize) -> usize {
    let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
    (limit.unwrap_or(usize::MAX).saturating_sub(client_connections) / 4).clamp(8, 4096)
}

/// Returns how many client connections fit in the open file limit `limit` (`None` means unlimited), at most `wanted`.
fn client_limit(limit: Option<u64>, wanted: usize) -> usize {
    let available = limit.map_or(u64::MAX, |limit| limit.saturating_sub(RESERVED).max(CONNECTIONS_MIN));
    usize::try_from(available).map_or(wanted, |available| available.min(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_limit_excludes_reserved_descriptors() {
        assert_eq!(client_limit(None, 12_000), 12_000);
        assert_eq!(client_limit(Some(1 << 20), 12_000), 12_000);
        assert_eq!(client_limit(Some(4096), 12_000), 4096 - 512);
        assert_eq!(client_limit(Some(256), 12_000), 64);
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        connections(1);
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
    }
}
