//! Concludes from a rollout's [`Evidence`] whether the keys that it has moved to a shard are still there.
//!
//! The keys of an action survive if the shard's current primary has all writes up to the checkpoint of their arrival.
//! An arrival for which nothing proves this is *unproven*. The driver then counts its keys, and can report a loss.

use crate::domain::{ActionId, Arrival, Checkpoint, Evidence, ShardId};

impl Evidence {
    /// Returns the actions whose keys cannot be shown to be on `current`, the latest checkpoint of `shard`.
    #[must_use]
    pub fn unproven_arrivals(&self, shard: &ShardId, current: &Checkpoint) -> Vec<(ActionId, &Arrival)> {
        // Try the direct proof first, which succeeds unless the shard has failed over or restarted.
        let arrivals = self.arrivals_at(shard).filter(|(_, arrival)| !arrival.keys.is_empty());
        let mut unproven: Vec<(ActionId, &Arrival)> =
            arrivals.filter(|(_, arrival)| !current.contains(&arrival.checkpoint)).collect();
        if !unproven.is_empty() {
            let proven = self.proven_checkpoints(shard, current);
            unproven.retain(|(_, arrival)| !proven.contains(&&arrival.checkpoint));
        }
        unproven
    }

    /// Returns the recorded checkpoints that `current` contains, directly or through other checkpoints. A server
    /// remembers only its last promotion, so two failovers need the checkpoint between them.
    fn proven_checkpoints<'a>(&'a self, shard: &ShardId, current: &'a Checkpoint) -> Vec<&'a Checkpoint> {
        let committed = self.checkpoints_of(shard).unwrap_or_default().iter().map(|(_, checkpoint)| checkpoint);
        let recorded: Vec<&Checkpoint> =
            committed.chain(self.arrivals_at(shard).map(|(_, arrival)| &arrival.checkpoint)).collect();
        // Search backwards from `current`. `proven` is also the work list.
        let mut unproven = recorded.clone();
        let mut proven = vec![current];
        let mut next = 0;
        while let Some(&later) = proven.get(next) {
            proven.extend(unproven.extract_if(.., |earlier| has_writes_of(later, earlier, &recorded)));
            next += 1;
        }
        proven
    }

    /// Returns the actions whose keys `current` can only have read from disk, if it is the first checkpoint of `shard`
    /// after a restart. The server's settings say nothing about whether its files were still there.
    ///
    /// `unproven_arrivals` trusts those settings, so the driver counts the keys of these arrivals once, as a second
    /// check.
    #[must_use]
    pub fn reloaded_arrivals(&self, shard: &ShardId, current: &Checkpoint) -> Vec<(ActionId, &Arrival)> {
        // This process already has a committed checkpoint, so its restart was examined earlier.
        if self.latest_checkpoint(shard).is_some_and(|latest| current.continues(latest)) {
            return Vec::new();
        }
        self.arrivals_at(shard).filter(|(_, arrival)| current.has_restarted_from_log(&arrival.checkpoint)).collect()
    }

    /// Returns whether committing `current` would let a later leader prove more about `shard`.
    #[must_use]
    pub fn needs_checkpoint(&self, shard: &ShardId, current: &Checkpoint) -> bool {
        // A checkpoint is needed for a new shard, and after a restart, a promotion or any other change of the stream.
        let Some(latest) = self.latest_checkpoint(shard) else { return true };
        if !current.continues(latest) || current.replication_id != latest.replication_id {
            return true;
        }
        // The stream is unchanged. A new checkpoint helps only if it is the first to show that the newest arrival is on
        // disk.
        let arrivals = self.arrivals_at(shard).map(|(_, arrival)| &arrival.checkpoint);
        let newest = arrivals.filter(|arrival| current.continues(arrival)).max_by_key(|arrival| arrival.uptime_ms);
        newest.is_some_and(|newest| current.has_flushed(newest) && !latest.has_flushed(newest))
    }

    fn latest_checkpoint(&self, shard: &ShardId) -> Option<&Checkpoint> {
        let (_, latest) = self.checkpoints_of(shard)?.last()?;
        Some(latest)
    }
}

/// Returns whether `later` has the writes before `earlier`. `recorded` has all checkpoints of their shard.
fn has_writes_of(later: &Checkpoint, earlier: &Checkpoint, recorded: &[&Checkpoint]) -> bool {
    // Without replicas, the offset does not advance. `contains` then also accepts a checkpoint that the same process
    // has reached only after `later`, so the uptime must tell their order.
    let is_in_wrong_order = later.continues(earlier) && later.uptime_ms < earlier.uptime_ms;
    if later.contains(earlier) && !is_in_wrong_order {
        return true;
    }
    // With `appendfsync everysec`, a restart keeps the writes that some checkpoint shows to be on disk.
    later.has_restarted_from_log(earlier) && recorded.iter().any(|other| other.has_flushed(earlier))
}
