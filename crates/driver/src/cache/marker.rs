//! Raises the *version marker* of a cache server: the highest topology version under which someone has used it.
//!
//! Clients read the marker with each request, and learn from it that they lag. A job raises it before it takes a value
//! from a server, so that no client with an older topology can still write there unawares.
//!
//! Only jobs write markers. If the health checks did, a group that was restored for a rehearsal would lock the real
//! clients out with its higher generation.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_client::Routes;
use slotkeeper_core::domain::{Address, Epoch, Generation, Version};
use tokio::time::timeout;

use super::job::ValueJob;
use super::server::{CacheServer, ValueError};

/// A client can learn a topology a moment before the job does. To wait for it is cheaper than to repeat the scan.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(2);

/// The marker in one database of a server, during one scan. The server can evict it, so each scan raises it again.
pub(super) struct Marker<'a> {
    job: &'a ValueJob,
    address: &'a Address,
    raised_to: Option<Version>,
}

impl<'a> Marker<'a> {
    pub(super) const fn new(job: &'a ValueJob, address: &'a Address) -> Self {
        Self { job, address, raised_to: None }
    }

    /// Returns the job's latest routes, once the marker on `server` has their version.
    pub(super) async fn raise(&mut self, server: &mut impl CacheServer) -> Result<Arc<Routes>, ValueError> {
        let mut routes = self.job.latest_routes();
        while self.raised_to != Some(routes.version()) {
            self.job.wait_for_lease().await?;
            let key = format!("slotkeeper:version:{}", routes.topology().cluster_id);
            match server.raise_marker(key.as_bytes(), routes.version()).await? {
                Some(found) if found > routes.version() => routes = self.catch_up(found).await?,
                _ => self.raised_to = Some(routes.version()),
            }
        }
        Ok(routes)
    }

    async fn catch_up(&self, version: Version) -> Result<Arc<Routes>, ValueError> {
        let mut updates = self.job.routes.clone();
        match timeout(CATCH_UP_TIME_MAX, updates.wait_for(|routes| routes.version() >= version)).await {
            Ok(Ok(routes)) => Ok(Arc::clone(&routes)),
            _ => Err(ValueError::Unavailable(format!(
                "{} has been used under the topology version {version}, which is newer than the controller's",
                self.address
            ))),
        }
    }
}

/// Parses the value of a marker. Returns `None` unless it is `GENERATION.EPOCH` in decimal digits. The suffix of
/// a final marker concerns only clients.
pub(super) fn parse_marker(value: &[u8]) -> Option<Version> {
    let value = value.strip_suffix(b" all").unwrap_or(value);
    let (generation, epoch) = std::str::from_utf8(value).ok()?.split_once('.')?;
    Some(Version { generation: Generation(parse_part(generation)?), epoch: Epoch(parse_part(epoch)?) })
}

/// A number with too many digits counts as the highest, because the script that raises a marker on Redis keeps it too.
fn parse_part(digits: &str) -> Option<u64> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_decimal_numbers_are_a_version() {
        let version = |generation, epoch| Some(Version { generation: Generation(generation), epoch: Epoch(epoch) });
        assert_eq!(parse_marker(b"1798637742.10"), version(1_798_637_742, 10));
        assert_eq!(parse_marker(b"7.1 all"), version(7, 1));
        assert_eq!(parse_marker(b"99999999999999999999999.1"), version(u64::MAX, 1));
        for other in ["", "7", "7.", ".7", "+7.1", "7.1 ", "7.1.2", "a.b"] {
            assert_eq!(parse_marker(other.as_bytes()), None, "{other}");
        }
    }
}
