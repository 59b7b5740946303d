//! Tells whether a Redis server still has the writes that preceded an earlier [`Checkpoint`] of its shard.
//!
//! A promoted replica begins a new replication stream, and remembers as its *fork* how much of the old one it had. See
//! `shiftReplicationId` in Redis 7.0.
//!
//! For example, an action's last key reaches the target at offset 5000 of stream X, and the target then fails over. If
//! the promoted replica has the fork (X, 5200), it has all the keys. With the fork (X, 4800), it may lack some.

use crate::domain::{Checkpoint, Durability};

/// With `appendfsync everysec`, a write counts as on disk after this time. Redis delays a write by at most two seconds,
/// and the rest is a margin.
const EVERY_SECOND_FLUSHED_MS: u64 = 5_000;

impl Checkpoint {
    /// Returns whether the server provably has every write that precedes `earlier`.
    #[must_use]
    pub fn contains(&self, earlier: &Self) -> bool {
        let has_reached_offset = self.continues(earlier) && self.offset >= earlier.offset;
        has_reached_offset || self.has_forked_after(earlier) || self.has_reloaded(earlier)
    }

    /// After a promotion or the loading of a snapshot, the fork says how much of the earlier stream the server has.
    fn has_forked_after(&self, earlier: &Self) -> bool {
        let Some(fork) = &self.fork else { return false };
        fork.replication_id == earlier.replication_id && fork.offset >= earlier.offset
    }

    /// Returns whether the server has neither restarted nor been promoted since `earlier`.
    ///
    /// A restart changes `run_id`, and a promotion sets a new `fork`. A different replication ID would not show a
    /// promotion, because the ID also changes when the first replica attaches. That clears `fork` too, so a missing
    /// fork does not count as a change.
    #[must_use]
    pub fn continues(&self, earlier: &Self) -> bool {
        self.run_id == earlier.run_id && (self.fork.is_none() || self.fork == earlier.fork)
    }

    /// Returns whether the server has restarted since `earlier`, from a file that had every acknowledged write.
    #[must_use]
    pub fn has_reloaded(&self, earlier: &Self) -> bool {
        self.has_restarted_from_log(earlier) && earlier.durability == Durability::Always
    }

    /// Returns whether this server has replaced the primary of `earlier` and has all of its writes, including those
    /// after `earlier`. `former` is the present position of that primary, which is now a replica of this server.
    ///
    /// A former primary that rejoins asks to continue from its own offset. Its successor refuses that if the former
    /// primary has a write that the successor lacks, and the full resynchronization then clears the fork. A fork on the
    /// former primary therefore shows that nothing was lost, and its offset is where the old stream ended. See
    /// `slaveTryPartialResynchronization` and `clearReplicationId2` in Redis 7.0.
    #[must_use]
    pub fn has_all_writes_of(&self, earlier: &Self, former: &Self) -> bool {
        let (Some(own), Some(end)) = (&self.fork, &former.fork) else { return false };
        let has_replaced_former = self.node != earlier.node && former.replication_id == self.replication_id;
        let former_kept_running = former.run_id == earlier.run_id;
        let both_left_earlier_stream = [own, end].iter().all(|fork| fork.replication_id == earlier.replication_id);
        let has_stream_to_its_end = (earlier.offset..=own.offset).contains(&end.offset);
        has_replaced_former && former_kept_running && both_left_earlier_stream && has_stream_to_its_end
    }

    /// Returns whether the server has restarted since `earlier`, and keeps an append-only file.
    #[must_use]
    pub fn has_restarted_from_log(&self, earlier: &Self) -> bool {
        let has_restarted = self.node == earlier.node && self.run_id != earlier.run_id;
        let has_append_only_file = self.durability >= Durability::System;
        has_restarted && has_append_only_file
    }

    /// Returns whether the writes before `earlier` were on disk by this checkpoint. With `appendfsync everysec`, that
    /// is so once the same process has run for `EVERY_SECOND_FLUSHED_MS` longer.
    pub(super) fn has_flushed(&self, earlier: &Self) -> bool {
        [self, earlier].iter().all(|checkpoint| checkpoint.durability == Durability::EverySecond)
            && self.continues(earlier)
            && self.uptime_ms >= earlier.uptime_ms.saturating_add(EVERY_SECOND_FLUSHED_MS)
    }
}
