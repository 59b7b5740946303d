//! Detects keys that a target loses after their action has finished.
//!
//! A target that restarts, or fails over to a replica that lags, can lose the keys of every earlier action. The check
//! keeps the key counts from the end of each action, and counts again if the shard's primary has since restarted or was
//! replaced. Otherwise it costs one probe.

use std::collections::BTreeMap;
use std::sync::Mutex;

use slotkeeper_core::domain::{ClusterName, ShardId, Slot, SlotSet, TopologyShard};
use tracing::{error, warn};

use super::loss_check::{Arrival, Counters};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::migration_state::locked;
use crate::redis::probe::{NodeError, probe_primary};
use crate::{Direction, ProgressReporter};

/// The key counts of the slots that one rollout has moved, by shard and by the history of the primary that received
/// them. They are lost when the leader changes.
#[derive(Debug, Default)]
pub(crate) struct MovedKeys(Mutex<BTreeMap<(ShardId, String), Received>>);

/// All slots that one primary has received.
#[derive(Debug)]
struct Received {
    /// The latest arrival, with the key counts of the earlier ones added.
    latest: Arrival,
    /// The primary's statistics at the first arrival.
    first_counters: Option<Counters>,
}

impl MovedKeys {
    /// Records slots that have arrived at `shard`.
    pub(crate) fn record(&self, shard: &ShardId, arrival: Arrival) {
        let first_counters = arrival.baseline.counters(&arrival.node.id).cloned();
        self.insert(shard, Received { latest: arrival, first_counters });
    }

    fn insert(&self, shard: &ShardId, mut received: Received) {
        let mut records = locked(&self.0);
        let key = (shard.clone(), received.latest.history.clone());
        if let Some(mut earlier) = records.remove(&key) {
            earlier.latest.baseline.keys.append(&mut received.latest.baseline.keys);
            received.latest.baseline.keys = earlier.latest.baseline.keys;
            received.first_counters = earlier.first_counters;
        }
        records.insert(key, received);
    }

    /// Stops tracking `slots`, because their keys are about to move again.
    pub(crate) fn forget(&self, slots: &[Slot]) {
        for received in locked(&self.0).values_mut() {
            for slot in slots {
                received.latest.baseline.keys.remove(slot);
            }
        }
    }

    /// Reports to `progress` if `shard` has lost keys that it received earlier. Each decrease is reported once.
    ///
    /// # Errors
    /// Fails if the shard has received slots and its primary cannot be queried.
    pub(crate) async fn check(
        &self,
        pool: &ConnectionPool,
        cluster: &ClusterName,
        shard: &TopologyShard,
        progress: &ProgressReporter,
    ) -> Result<(), NodeError> {
        let mut keys: Vec<_> = locked(&self.0).keys().filter(|(id, _)| *id == shard.id).cloned().collect();
        if keys.is_empty() {
            return Ok(());
        }
        let primary = probe_primary(pool, Some(cluster), shard, &shard.primary.id, &[]).await?;
        keys.retain(|(_, history)| *history != primary.history);
        for key in keys {
            // Removing the record keeps concurrent actions from reporting the same loss.
            let Some(mut received) = locked(&self.0).remove(&key) else { continue };
            let result = received.recount(pool, cluster, shard, progress).await;
            if !received.latest.baseline.keys.is_empty() {
                self.insert(&shard.id, received);
            }
            self.record(&shard.id, result?);
        }
        Ok(())
    }
}

impl Received {
    /// Compares the key counts with those of the shard's current primary, and reports a decrease. The slots that this
    /// primary owns move from `self` to the result.
    async fn recount(
        &mut self,
        pool: &ConnectionPool,
        cluster: &ClusterName,
        shard: &TopologyShard,
        progress: &ProgressReporter,
    ) -> Result<Arrival, NodeError> {
        let Arrival { action, node, baseline, .. } = &mut self.latest;
        let slots: Vec<Slot> = baseline.keys.keys().copied().collect();
        let owner = probe_primary(pool, Some(cluster), shard, &shard.primary.id, &slots).await?;
        let conn = pool.shared(cluster, &owner.node).await?;
        let counters = Counters::read(&conn).await?;
        let missing = baseline.missing_keys(&owner);
        if !missing.is_empty() {
            // Normal removals fall into three periods: until the latest arrival, from then until the former primary
            // stopped, which can only be estimated, and on the current primary.
            let mut allowance = baseline.estimate_removals(&conn).await?;
            if let Some(latest) = baseline.counters(&node.id) {
                allowance = allowance.plus(latest.allowance_since(self.first_counters.as_ref(), &conn).await?.0);
            }
            allowance = allowance.plus(counters.allowance_since(baseline.counters(&owner.id), &conn).await?.0);
            let slots: SlotSet = missing.keys().copied().collect();
            let total: u64 = missing.values().sum();
            let message = format!(
                "{node} restarted or failed over after it received the slots, and {} now holds {total} fewer keys in \
                 them",
                owner.node
            );
            if allowance.unexplained(missing.into_values().collect()) > 0 {
                let message = format!("{message}, which deletes, expiry and eviction do not explain");
                error!(%cluster, %action, %slots, evidence = message, "data loss detected");
                progress.report_data_loss(*action, Direction::Forward, &slots, &message);
            } else {
                // The slots come last, because a long warning is truncated.
                let message = format!("key counts could not be verified: {message}: slots {slots}");
                warn!(%cluster, %action, warning = message, "action reported a warning");
                progress.warn(*action, &message);
            }
        }
        let arrival = Arrival::new(*action, baseline, &owner, counters);
        baseline.keys.retain(|slot, _| !owner.owns(*slot));
        Ok(arrival)
    }
}
