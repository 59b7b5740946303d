//! Tracks for how long servers have been unreachable.
//!
//! Each probe of a node reports its result here. An action that waits for a node asks when the outage began, so that
//! ten actions do not wait for ten timeouts in a row. The record lives only in the leader's memory.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use slotkeeper_core::domain::Node;
use tokio::time::Instant;

use super::tcp::format_address;

/// An outage is forgotten if the server has not been probed for this long. It may have been up in the meantime.
const OUTAGE_TTL: Duration = Duration::from_secs(10);

/// The outage of each unreachable address.
#[derive(Debug, Default)]
pub(crate) struct Outages(Mutex<BTreeMap<String, Outage>>);

#[derive(Debug)]
struct Outage {
    since: Instant,
    last_probed_at: Instant,
}

impl Outage {
    fn has_expired(&self) -> bool {
        self.last_probed_at.elapsed() >= OUTAGE_TTL
    }
}

impl Outages {
    /// Returns when the node became unreachable, or the current time if it is reachable. Actions measure their timeout
    /// from this time, so that they do not each wait for a full timeout during the same outage.
    pub(crate) fn unreachable_since(&self, node: &Node) -> Instant {
        let outages = self.0.lock();
        let outage = outages.get(&format_address(&node.host, node.port)).filter(|outage| !outage.has_expired());
        outage.map_or_else(Instant::now, |outage| outage.since)
    }

    /// Ends the node's outage after a successful probe. A failed probe extends the outage or begins a new one.
    pub(crate) fn record_probe(&self, node: &Node, is_reachable: bool) {
        let mut outages = self.0.lock();
        let now = Instant::now();
        let key = format_address(&node.host, node.port);
        if is_reachable {
            outages.remove(&key);
            return;
        }
        let outage = outages.entry(key).or_insert(Outage { since: now, last_probed_at: now });
        if outage.has_expired() {
            outage.since = now;
        }
        outage.last_probed_at = now;
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}
