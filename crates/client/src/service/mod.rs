//! Shards and replicates your own service, in a cluster with the `manual` driver.
//!
//! Each server implements [`Store`] and starts a [`Node`], through which it reads and writes all keys. At least one
//! process calls [`Service::run_mover`]. Clients use [`TopologyCache::call`]. `examples/kv` in the repository is a
//! complete service, and `docs/reference/service-protocol.md` specifies what the processes say to each other.

mod log;
mod message;
#[cfg(test)]
mod model;
mod mover;
mod node;
mod peers;
mod replication;
mod slots;
mod steps;
mod store;

use std::time::Duration;

pub use message::{MESSAGE_BYTES_MAX, RECORD_BYTES_MAX, Refusal};
pub use node::Node;
pub use peers::{PATH, Service};
use slotkeeper_core::domain::Address;
pub use store::{Batch, Error, Record, Store};
use tokio::time::{Instant, sleep, timeout};

use crate::TopologyCache;

const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(200);

impl TopologyCache {
    /// Calls `send` with the address of the node that serves `key`. Repeats that for up to `limit` after a redirect or
    /// a request to retry. `send` should return [`Refusal::Retry`] if it cannot connect.
    ///
    /// # Errors
    /// Returns the last refusal. A write may have taken effect only if that is [`Refusal::InDoubt`].
    pub async fn call<T, F>(&self, key: &[u8], limit: Duration, send: impl Fn(Address) -> F) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        let started = Instant::now();
        let mut redirect = None;
        loop {
            let is_redirected = redirect.is_some();
            let result = match redirect.take().or_else(|| self.route(key).map(|node| Address::from(&*node))) {
                Some(address) => send(address).await,
                None => Err(Refusal::Retry),
            };
            let delay = (started.elapsed() / 8).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
            match result {
                _ if started.elapsed() >= limit => return result,
                Err(Refusal::Redirect(address)) if !is_redirected => {
                    // The redirect also works while the controllers are down, so it does not wait for them.
                    let cache = self.clone();
                    tokio::spawn(async move { timeout(limit, cache.refresh()).await });
                    redirect = Some(address);
                }
                Err(Refusal::Redirect(_) | Refusal::Retry) => sleep(delay).await,
                result => return result,
            }
        }
    }
}
