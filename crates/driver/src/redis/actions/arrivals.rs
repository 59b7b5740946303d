//! Detects that a shard has lost slots or keys after they were moved to it. The executor calls [`check_shards`] while
//! the plan runs.
//!
//! For example, an action moves 500 keys to primary T, whose replication offset is then 9000. T fails, and its replica
//! is promoted. If the replica had reached offset 9000, it has the keys. If it had reached only 8000, this file counts
//! the keys of those slots and reports that some may be lost.
//!
//! To allow that comparison, the executor commits an arrival when an action ends. `query.evidence` holds all arrivals
//! and checkpoints. Any later leader can compare them with a probe of the primary, and report:
//!
//! - slots that the shard no longer serves;
//! - keys that a restart or a failover has lost, or may have lost.
//!
//! An arrival is *proven* if the primary's present checkpoint shows that it has all writes up to that arrival. Key
//! counts are only the fallback, because clients change them too. A report says `Loss::Shown` if the loss is certain,
//! and `Loss::Possible` otherwise. After either, the plan waits for an operator's acknowledgement.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use slotkeeper_core::domain::{
    ActionId, Arrival, Checkpoint, Continuation, Fork, Remedy, Slot, SlotSet, TopologyShard,
};

use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::keys::transit::is_mostly_lost;
use crate::redis::nodes::read_memory;
use crate::redis::probe::{self, NodeError, NodeProbe, find_address, member_ids, probe_primary};
use crate::{Direction, Loss, Reason, ShardQuery, ShardReport};

/// Probes the shards that have received slots in finished actions (`query.finished`), and those between which slots are
/// about to move (`query.sources` and `query.targets`).
///
/// Lost keys are reported to `query.progress`. The result has the new checkpoints to commit, and an `outage` if no
/// further move may begin.
pub(crate) async fn check_shards(pool: &ConnectionPool, query: &ShardQuery<'_>) -> ShardReport {
    let ids: BTreeSet<_> = query.finished.keys().chain(&query.sources).chain(&query.targets).collect();
    let shards: Vec<_> = query.topology.shards.iter().filter(|shard| ids.contains(&shard.id)).collect();
    let results = join_all(shards.iter().map(|shard| check_shard(pool, query, shard))).await;
    let mut report = ShardReport::default();
    for (shard, result) in shards.into_iter().zip(results) {
        let finished = query.finished.get(&shard.id).into_iter().flat_map(SlotSet::iter);
        let (unserved, reason) = match result {
            Ok(primary) => {
                // Give the executor a newer checkpoint to commit, for example after a restart or a promotion. Later
                // checks compare against it. A shard that only gives slots away needs none.
                let receives_slots = query.targets.contains(&shard.id) || query.finished.contains_key(&shard.id);
                if receives_slots && query.evidence.needs_checkpoint(&shard.id, &primary.checkpoint) {
                    report.checkpoints.push((shard.id.clone(), read_checkpoint(pool, shard, &primary).await));
                }
                let unserved: Vec<Slot> = finished.filter(|slot| !primary.owns(*slot)).collect();
                // If this slotkeeper has lost its hold, another slotkeeper may have moved the slots with their keys.
                // That is no loss, and the executor reports the change.
                let address = primary.node.to_string();
                if !unserved.is_empty() && !pool.holds.is_lost(&query.topology.cluster_id, &address).await {
                    report_taken(query, shard, &primary, &unserved);
                }
                let Some(reason) = describe_unserved(query, &primary, &unserved) else { continue };
                (unserved, reason)
            }
            Err(error) => (finished.collect(), error.reason().clone()),
        };
        // The keys of these slots cannot be checked, so no further move may begin.
        for slot in unserved {
            report.unchecked.insert(slot);
        }
        report.outage.get_or_insert_with(|| reason.followed_by(Continuation::RolloutContinues));
    }
    report
}

/// Returns the checkpoint of `primary`, with its count of evicted keys if that can be read.
async fn read_checkpoint(pool: &ConnectionPool, shard: &TopologyShard, primary: &NodeProbe) -> Checkpoint {
    let memory = read_memory(pool, shard).await.ok().flatten();
    // The count of evicted keys starts over at a restart, so it must come from the same process.
    let memory = memory.filter(|memory| memory.run_id == primary.checkpoint.run_id);
    let mut checkpoint = primary.checkpoint.clone();
    checkpoint.evicted_keys = memory.map(|memory| memory.facts.evicted_keys);
    checkpoint
}

/// Probes the shard's primary, reports the moved keys that it has lost or may have lost, and returns the probe.
async fn check_shard(
    pool: &ConnectionPool,
    query: &ShardQuery<'_>,
    shard: &TopologyShard,
) -> Result<NodeProbe, NodeError> {
    let mut primary = probe_primary(pool, query.topology.into(), shard, &shard.primary.id, &[]).await?;
    let Some(finished) = query.finished.get(&shard.id) else { return Ok(primary) };
    check_orphaned_slots(pool, query, shard, &primary, finished).await?;
    let owned: SlotSet = finished.iter().filter(|slot| primary.owns(*slot)).collect();
    check_reloaded_keys(pool, query, shard, &primary, &owned).await?;
    check_unproven_keys(pool, query, shard, &mut primary, &owned).await?;
    Ok(primary)
}

/// Counts the keys of those `finished` slots that have no owner.
///
/// Through the bug redis#12564, a primary that comes back after an outage can win a slot, which makes this server
/// delete its keys, and then give the slot up again. The replication offset does not show that.
async fn check_orphaned_slots(
    pool: &ConnectionPool,
    query: &ShardQuery<'_>,
    shard: &TopologyShard,
    primary: &NodeProbe,
    finished: &SlotSet,
) -> Result<(), NodeError> {
    let orphaned: SlotSet = finished.iter().filter(|slot| primary.owner(*slot).is_none()).collect();
    // Redis 8.4 reports no keys in a slot that it does not own, so its count says nothing.
    if orphaned.is_empty() || primary.hides_unowned_keys() {
        return Ok(());
    }
    let arrivals: Vec<_> = query.evidence.arrivals_at(&shard.id).collect();
    if let Some(mut count) = KeyCount::read(pool, query, primary, &orphaned, &arrivals).await?
        && is_mostly_lost(count.present, count.expected)
    {
        count.event = format!("{} lost its ownership", primary.node);
        count.report(query);
    }
    Ok(())
}

/// Counts the keys that the primary has read from disk after a restart, in case its files were missing. Deletes and
/// expiry can explain fewer keys, so more than half must be gone.
async fn check_reloaded_keys(
    pool: &ConnectionPool,
    query: &ShardQuery<'_>,
    shard: &TopologyShard,
    primary: &NodeProbe,
    owned: &SlotSet,
) -> Result<(), NodeError> {
    let reloaded = query.evidence.reloaded_arrivals(&shard.id, &primary.checkpoint);
    if let Some(count) = KeyCount::read(pool, query, primary, owned, &reloaded).await?
        && is_mostly_lost(count.present, count.expected)
    {
        count.report(query);
    }
    Ok(())
}

/// Reports the arrivals that the primary's replication position does not prove, after a restart or a failover.
///
/// There is one exception: the server has restarted from its AOF, and every slot still has exactly its recorded count.
/// A loss would hardly leave the counts so.
async fn check_unproven_keys(
    pool: &ConnectionPool,
    query: &ShardQuery<'_>,
    shard: &TopologyShard,
    primary: &mut NodeProbe,
    owned: &SlotSet,
) -> Result<(), NodeError> {
    let unproven = query.evidence.unproven_arrivals(&shard.id, &primary.checkpoint);
    let Some(count) = KeyCount::read(pool, query, primary, owned, &unproven).await? else { return Ok(()) };
    let last = unproven.iter().map(|(_, arrival)| &arrival.checkpoint).max_by_key(|checkpoint| checkpoint.uptime_ms);
    if let Some(last) = last
        && count.is_unchanged
        && primary.checkpoint.has_restarted_from_log(last)
    {
        // Clients will soon change the counts, so save the conclusion in the checkpoint, which the executor commits.
        // Its `fork` says up to which offset the server has an earlier replication stream.
        primary.checkpoint.fork.get_or_insert_with(|| Fork::after(last));
    } else {
        count.report(query);
    }
    Ok(())
}

/// Reports the slots among `unserved` that another shard owns. A node deletes its keys in a slot that it loses.
fn report_taken(query: &ShardQuery<'_>, shard: &TopologyShard, primary: &NodeProbe, unserved: &[Slot]) {
    let own = member_ids(shard);
    // Skip slots whose loss is already reported. `query.reported` has the reports that are committed to the Raft log,
    // and `pending` has those that are not yet.
    let pending = query.progress.pending_lost_slots();
    let unreported = unserved.iter().filter(|slot| !query.reported.contains(**slot) && !pending.contains(**slot));
    let mut taken: BTreeMap<_, SlotSet> = BTreeMap::new();
    for &slot in unreported {
        if let Some(owner) = primary.owner(slot).filter(|owner| !own.contains(&owner.id)) {
            taken.entry(&owner.id).or_default().insert(slot);
        }
    }
    for (owner, slots) in taken {
        let arrivals = query.evidence.arrivals_at(&shard.id);
        // Blame the first action that brought keys of these slots, or else the shard's first action.
        let first = arrivals.min_by_key(|(_, arrival)| !arrival.keys.iter().any(|(slot, _)| slots.contains(*slot)));
        let Some((action, _)) = first else { continue };
        let message = format!(
            "{} lost the slots to {} after they had moved; their keys are deleted unless another tool migrated them",
            primary.node,
            find_address(query.topology, owner)
        );
        query.progress.report_data_loss(action, Direction::Forward, Loss::Possible, &slots, &message);
    }
}

/// How many keys some moved slots had when they arrived (`expected`), and how many they have now (`present`).
struct KeyCount {
    /// The action that a report names.
    first_action: ActionId,
    /// The beginning of a report's message, which describes the restart or failover since the first arrival.
    event: String,
    slots: SlotSet,
    expected: u64,
    present: u64,
    /// Whether each slot has as many keys as it had.
    is_unchanged: bool,
    /// Whether the server has no key at all.
    is_empty: bool,
}

impl KeyCount {
    /// Counts the keys of those slots of `arrivals` that are in `candidates`. Skips slots whose loss has just been
    /// reported and is not committed yet. Returns `None` if no slot is left.
    async fn read(
        pool: &ConnectionPool,
        query: &ShardQuery<'_>,
        primary: &NodeProbe,
        candidates: &SlotSet,
        arrivals: &[(ActionId, &Arrival)],
    ) -> Result<Option<Self>, NodeError> {
        let reported = query.progress.pending_lost_slots();
        let is_counted = |slot: Slot| candidates.contains(slot) && !reported.contains(slot);
        let mut first = None;
        let mut slots = Vec::new();
        let mut expected = Vec::new();
        for (action, arrival) in arrivals {
            for (slot, keys) in arrival.keys.iter().filter(|(slot, _)| is_counted(*slot)) {
                first.get_or_insert((*action, &arrival.checkpoint));
                slots.push(*slot);
                expected.push(*keys);
            }
        }
        let Some((first_action, checkpoint)) = first else { return Ok(None) };
        let conn = pool.shared_at(None, &primary.node.host, primary.node.port).await?;
        let counted = NodeProbe::fetch(&conn, &primary.node, &slots).await?;
        let present: Vec<u64> = slots.iter().map(|slot| counted.slot_state(*slot).keys).collect();
        Ok(Some(Self {
            first_action,
            event: primary.describe_change(query.topology, checkpoint),
            present: present.iter().sum(),
            slots: slots.into_iter().collect(),
            expected: expected.iter().sum(),
            is_unchanged: present == expected,
            is_empty: !probe::has_keys(&conn).await?,
        }))
    }

    /// Reports the loss. It is certain only if the server is entirely empty, because clients can delete and add keys.
    fn report(&self, query: &ShardQuery<'_>) {
        let Self { event, expected, present, .. } = self;
        let (loss, caveat) = if present < expected && self.is_empty {
            (Loss::Shown, "")
        } else if present < expected {
            (Loss::Possible, "; deletes and expiry can also explain that")
        } else {
            (Loss::Possible, "; it cannot prove that it has the same writes, and new keys can hide missing ones")
        };
        let message =
            format!("{event} after it received the slots, which held {expected} keys and now hold {present}{caveat}");
        query.progress.report_data_loss(self.first_action, Direction::Forward, loss, &self.slots, &message);
    }
}

/// Explains why `primary` does not serve `slots`, judging by the first of them. Returns `None` if there are none.
fn describe_unserved(query: &ShardQuery<'_>, primary: &NodeProbe, slots: &[Slot]) -> Option<Reason> {
    let prefix = format!("{} does not serve the moved {}", primary.node, hints::format_slots(slots));
    let Some(owner) = primary.owner(*slots.first()?) else {
        return Some(Reason::new(format!("{prefix}, which have no owner"), Remedy::AbortAndRepair));
    };
    let address = find_address(query.topology, &owner.id);
    Some(if primary.sees_as_running(&owner.id) {
        Reason::new(format!("{prefix}: {address} owns them"), Remedy::AbortAndRepair)
    } else {
        Reason::new(format!("{prefix}: their owner {address} is down"), Remedy::StartOwnerAndRepair(address))
    })
}
