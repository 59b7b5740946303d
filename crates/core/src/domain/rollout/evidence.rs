//! The evidence from which any leader can tell whether a failover or a restart has lost keys that a rollout moved.
//!
//! Redis replicates asynchronously, so a target that fails over or restarts can lose moved keys that no longer exist on
//! their source. A server's writes form one sequence, and a replica or a file on disk holds a prefix of it. A
//! [`Checkpoint`] names a position in that sequence, and an [`Arrival`] records the one after an action's last key.
//!
//! This file stores them and compares checkpoints, and `data_loss` draws the conclusions. See
//! `docs/decisions/0010-data-safety.md`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::domain::{Action, ActionId, Durability, Instant, NodeId, ShardId, SharedMap, Slot, SlotSet, TargetMemory};

/// The number of checkpoints that a rollout keeps per shard, in addition to those of its actions.
const CHECKPOINTS_MAX: usize = 16;

/// With `appendfsync everysec`, a write counts as on disk after this time. Redis delays a write by at most two seconds,
/// and the rest is a margin.
const EVERY_SECOND_FLUSHED_MS: u64 = 5_000;

/// A position in the sequence of a primary's writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The primary.
    pub node: NodeId,
    /// The server process. It changes on restart.
    pub run_id: String,
    /// The replication stream to which `offset` refers.
    pub replication_id: String,
    /// The length of the replication stream in bytes.
    pub offset: u64,
    /// Where this stream left an earlier one, if the server was promoted or has loaded a snapshot. It comes from
    /// `master_replid2` and `second_repl_offset` in `INFO`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<Fork>,
    /// What a restart of the server preserves.
    pub durability: Durability,
    /// The server's uptime in milliseconds.
    pub uptime_ms: u64,
    /// The keys that the process has evicted. Read only for the checkpoints of a shard, not for those of an action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evicted_keys: Option<u64>,
}

/// The point up to which a server shares an earlier replication stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The earlier stream.
    pub replication_id: String,
    /// How many bytes of it the server has.
    pub offset: u64,
}

impl Fork {
    /// Returns the fork of a restarted server that was found to have all keys which the process of `earlier` received.
    ///
    /// A server that restarts from its AOF has no fork of its own. The driver sets this one after it has looked for the
    /// keys. Its offset is the highest possible, so it covers every checkpoint on the stream of `earlier`.
    #[must_use]
    pub fn after(earlier: &Checkpoint) -> Self {
        Self { replication_id: earlier.replication_id.clone(), offset: u64::MAX }
    }
}

/// What a shard held when an action had moved slots to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    /// The shard that received the slots.
    pub shard: ShardId,
    /// A position after the last moved key.
    pub checkpoint: Checkpoint,
    /// The key count in database 0 of each slot that may hold keys. A data loss report removes the slots that it names.
    pub keys: Vec<(Slot, u64)>,
}

impl Arrival {
    fn without(&self, slots: &SlotSet) -> Self {
        let mut rest = self.clone();
        rest.keys.retain(|(slot, _)| !slots.contains(*slot));
        rest
    }
}

/// The evidence of an active rollout. It is discarded when the rollout ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// The arrivals of each action, oldest first. A move that has stopped has one for each part, because a restart
    /// between two parts can lose the first and keep the second.
    pub arrivals: SharedMap<ActionId, Arc<Vec<Arrival>>>,
    /// For each unfinished move, the slots that its target has claimed or is about to claim, including empty ones. If a
    /// failover gives such a slot back to the source, the target deletes its keys, and this record lets any leader
    /// notice that.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub claims: SharedMap<ActionId, Arc<Arrival>>,
    /// For each shard that receives slots, a checkpoint from before its first move and one after each restart or
    /// failover, with the times of their commits.
    checkpoints: SharedMap<ShardId, Arc<Vec<(Instant, Checkpoint)>>>,
    /// What is known about the memory of the shards that receive slots and can evict keys.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub memory: SharedMap<ShardId, TargetMemory>,
}

impl Evidence {
    /// Returns whether nothing is recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.arrivals.is_empty() && self.claims.is_empty() && self.checkpoints.is_empty() && self.memory.is_empty()
    }

    /// Returns what is known about the memory of `shard`.
    #[must_use]
    pub fn memory_of(&self, shard: &ShardId) -> TargetMemory {
        self.memory.get(shard).copied().unwrap_or_default()
    }

    /// Adds a checkpoint of `shard`. If there are too many, drops one that adds no proof, or else the oldest.
    pub fn add_checkpoint(&mut self, shard: &ShardId, now: Instant, checkpoint: Checkpoint) {
        let mut checkpoints = self.checkpoints.get(shard).map(|known| known.to_vec()).unwrap_or_default();
        if checkpoints.len() == CHECKPOINTS_MAX {
            checkpoints.remove(find_redundant_checkpoint(&checkpoints).unwrap_or(0));
        }
        checkpoints.push((now, checkpoint));
        self.checkpoints.insert(shard.clone(), Arc::new(checkpoints));
    }

    /// Replaces the times of the checkpoints. `correct` must keep their order.
    pub fn correct_times(&mut self, mut correct: impl FnMut(Instant) -> Instant) {
        for (shard, known) in &self.checkpoints.clone() {
            let corrected = known.iter().map(|(time, checkpoint)| (correct(*time), checkpoint.clone()));
            self.checkpoints.insert(shard.clone(), Arc::new(corrected.collect()));
        }
    }

    /// Returns the checkpoints of `shard` with the times of their commits, oldest first, if it receives slots.
    #[must_use]
    pub fn checkpoints_of(&self, shard: &ShardId) -> Option<&[(Instant, Checkpoint)]> {
        self.checkpoints.get(shard).map(|known| known.as_slice())
    }

    /// Returns the latest checkpoint of `shard` that was committed by `time`.
    #[must_use]
    pub fn checkpoint_at(&self, shard: &ShardId, time: Instant) -> Option<&Checkpoint> {
        let mut newest_first = self.checkpoints.get(shard)?.iter().rev();
        newest_first.find(|(committed, _)| *committed <= time).map(|(_, checkpoint)| checkpoint)
    }

    /// Records that the slots of `part` have changed their owner. `arrival` replaces what was known about them.
    ///
    /// `part` is an action, reduced to the slots that have just moved. `arrival` is `None` if the driver has reported
    /// none. The action's claim ends here.
    pub fn add_arrival(&mut self, part: &Action, arrival: Option<&Arrival>) {
        let mut arrivals = self.arrivals.get(&part.id).map(|known| known.to_vec()).unwrap_or_default();
        for earlier in &mut arrivals {
            earlier.keys.retain(|(slot, _)| !part.kind.affects_slot(*slot));
        }
        arrivals.retain(|earlier| !earlier.keys.is_empty());
        arrivals.extend(arrival.cloned());
        if arrivals.is_empty() {
            self.arrivals.remove(&part.id);
        } else {
            self.arrivals.insert(part.id, Arc::new(arrivals));
        }
        self.claims.remove(&part.id);
    }

    /// Stops tracking the keys of `slots`, so that their loss is reported only once.
    pub fn forget_keys(&mut self, slots: &SlotSet) {
        for (id, claim) in &self.claims.clone() {
            self.claims.insert(*id, Arc::new(claim.without(slots)));
        }
        for (id, arrivals) in &self.arrivals.clone() {
            let arrivals = arrivals.iter().map(|arrival| arrival.without(slots)).collect();
            self.arrivals.insert(*id, Arc::new(arrivals));
        }
    }

    /// Returns the arrivals at `shard` with their actions.
    pub fn arrivals_at(&self, shard: &ShardId) -> impl Iterator<Item = (ActionId, &Arrival)> {
        let all = self.arrivals.iter().flat_map(|(id, arrivals)| arrivals.iter().map(|arrival| (*id, arrival)));
        all.filter(move |(_, arrival)| arrival.shard == *shard)
    }
}

/// Returns the index of the oldest checkpoint that lies between two others of the same process and stream.
///
/// The first checkpoint of a process links it to the writes of its predecessor, and the last one shows what it has
/// written to disk. Those in between add nothing, but with `appendfsync everysec` there is one for each move.
fn find_redundant_checkpoint(checkpoints: &[(Instant, Checkpoint)]) -> Option<usize> {
    for (index, window) in checkpoints.windows(3).enumerate() {
        let [(_, before), (_, middle), (_, after)] = window else { continue };
        let is_one_stream = before.replication_id == after.replication_id;
        if is_one_stream && middle.continues(before) && after.continues(middle) {
            return Some(index + 1);
        }
    }
    None
}

/// Tells whether a Redis server still has the writes that preceded an earlier [`Checkpoint`] of its shard.
///
/// A promoted replica begins a new replication stream, and remembers as its *fork* how much of the old one it had. See
/// `shiftReplicationId` in Redis 7.0.
///
/// For example, an action's last key reaches the target at offset 5000 of stream X, and the target then fails over. If
/// the promoted replica has the fork (X, 5200), it has all the keys. With the fork (X, 4800), it may lack some.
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

    /// Returns whether the server provably has no write that follows `earlier`.
    #[must_use]
    pub fn has_forked_before(&self, earlier: &Self) -> bool {
        let Some(fork) = &self.fork else { return false };
        fork.replication_id == earlier.replication_id && fork.offset <= earlier.offset
    }

    /// Returns whether this replica has all writes of its primary up to `primary`.
    #[must_use]
    pub fn has_replicated(&self, primary: &Self) -> bool {
        self.replication_id == primary.replication_id && self.offset >= primary.offset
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

#[cfg(test)]
mod tests {
    use super::*;

    fn primary(node: &str, run: &str, stream: &str, offset: u64) -> Checkpoint {
        Checkpoint {
            node: node.parse().unwrap(),
            run_id: run.to_owned(),
            replication_id: stream.to_owned(),
            offset,
            fork: None,
            durability: Durability::None,
            uptime_ms: 0,
            evicted_keys: None,
        }
    }

    fn promoted(node: &str, stream: &str, (from, offset): (&str, u64)) -> Checkpoint {
        Checkpoint {
            fork: Some(Fork { replication_id: from.to_owned(), offset }),
            ..primary(node, node, stream, offset)
        }
    }

    fn shard() -> ShardId {
        "s".parse().unwrap()
    }

    /// Returns evidence in which action N moved one key in slot N.
    fn evidence(checkpoints: &[Checkpoint]) -> Evidence {
        let mut evidence = Evidence::default();
        for (number, checkpoint) in (1..).zip(checkpoints) {
            let keys = vec![(Slot::at(number as usize), 1)];
            let arrival = Arrival { shard: shard(), checkpoint: checkpoint.clone(), keys };
            evidence.arrivals.insert(ActionId(number), Arc::new(vec![arrival]));
        }
        evidence
    }

    fn unproven(evidence: &Evidence, current: &Checkpoint) -> Vec<u32> {
        evidence.unproven_arrivals(&shard(), current).iter().map(|(id, _)| id.0).collect()
    }

    #[test]
    fn only_a_partial_resynchronization_proves_a_failover_lossless() {
        let (earlier, successor) = (primary("a", "a", "r1", 100), promoted("b", "r2", ("r1", 200)));
        let rejoined = promoted("a", "r2", ("r1", 200));
        assert!(successor.has_all_writes_of(&earlier, &rejoined));
        let restarted = Checkpoint { run_id: "new".to_owned(), ..rejoined };
        let fully_synced = primary("a", "a", "r2", 200);
        let cut_off = primary("a", "a", "r1", 200);
        let ahead = promoted("a", "r2", ("r1", 201));
        for former in [restarted, fully_synced, cut_off, ahead] {
            assert!(!successor.has_all_writes_of(&earlier, &former), "{former:?}");
        }
    }

    #[test]
    fn failover_loses_the_actions_after_the_fork() {
        let mut evidence = evidence(&[primary("a", "a", "r1", 100), primary("a", "a", "r1", 200)]);
        assert_eq!(unproven(&evidence, &primary("a", "a", "r1", 900)), [0; 0]);
        assert_eq!(unproven(&evidence, &promoted("b", "r2", ("r1", 200))), [0; 0]);
        assert_eq!(unproven(&evidence, &promoted("b", "r2", ("r1", 199))), [2]);
        assert_eq!(unproven(&evidence, &promoted("b", "r2", ("other", 900))), [1, 2]);
        evidence.forget_keys(&[Slot::at(2)].into_iter().collect());
        assert_eq!(unproven(&evidence, &promoted("b", "r2", ("r1", 199))), [0; 0]);
    }

    #[test]
    fn second_failover_needs_the_checkpoint_in_between() {
        let mut evidence = evidence(&[primary("a", "a", "r1", 100)]);
        let between = promoted("b", "r2", ("r1", 100));
        let back = promoted("a", "r3", ("r2", 150));
        assert_eq!(unproven(&evidence, &back), [1]);
        assert!(evidence.needs_checkpoint(&shard(), &between));
        evidence.add_checkpoint(&shard(), Instant(5), between.clone());
        assert!(!evidence.needs_checkpoint(&shard(), &Checkpoint { offset: 140, ..between }));
        assert_eq!(unproven(&evidence, &back), [0; 0]);
        assert_eq!(evidence.checkpoint_at(&shard(), Instant(4)), None);
    }

    #[test]
    fn proof_of_an_early_failover_outlasts_the_checkpoints_of_many_moves() {
        let mut evidence = evidence(&[primary("a", "a", "r1", 100)]);
        evidence.add_checkpoint(&shard(), Instant(1), promoted("b", "r2", ("r1", 100)));
        let current = promoted("a", "r3", ("r2", 150));
        for uptime_ms in 2..100 {
            evidence.add_checkpoint(&shard(), Instant(uptime_ms), Checkpoint { uptime_ms, ..current.clone() });
        }
        assert_eq!(evidence.checkpoints_of(&shard()).unwrap().len(), CHECKPOINTS_MAX);
        assert_eq!(unproven(&evidence, &Checkpoint { uptime_ms: 100, ..current }), [0; 0]);
    }

    #[test]
    fn restart_keeps_only_what_was_on_disk() {
        let at = |run, durability, uptime_ms| Checkpoint { durability, uptime_ms, ..primary("a", run, run, 0) };
        for (before, after, expected) in [
            (Durability::Always, Durability::Always, &[][..]),
            (Durability::Always, Durability::None, &[1, 2]),
            (Durability::EverySecond, Durability::EverySecond, &[2]),
            (Durability::System, Durability::System, &[1, 2]),
            (Durability::Unknown, Durability::Unknown, &[1, 2]),
        ] {
            let evidence = evidence(&[at("first", before, 0), at("first", before, 6_000)]);
            assert_eq!(unproven(&evidence, &at("second", after, 0)), expected, "{before:?} to {after:?}");
        }
    }
}
