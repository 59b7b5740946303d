//! Looks for evidence that a restarted target has kept the keys that were moved to it.
//!
//! `MIGRATE` deletes keys on the source, so a target that restarts without them has lost them. An append-only file
//! holds a prefix of a server's writes. If the keys that arrived last are there, so are all earlier ones, whatever
//! `appendfsync` says. A snapshot proves nothing: it can date from when the server last owned the slots, and have the
//! same names.
//!
//! For example, the target acknowledges the keys `a` to `z`, crashes, and restarts from its append-only file. With
//! `appendfsync everysec`, it may have lost the last second, so the rollout would have to report a possible loss. If
//! the target still has `y` and `z`, that report is unnecessary.
//!
//! Classic migration calls [`LastKeys::record`] after each batch. Each probe of a shard's primary calls
//! [`LastKeys::examine`]. Key names are user data, so they stay in the leader's memory.
//!
//! The `fork` of a [`Checkpoint`] has nothing to do with `fork(2)`. It says "this server also has the earlier
//! replication stream X up to offset N", and the checks for lost keys accept every write that it covers. Redis reports
//! a fork after a promotion or the loading of a snapshot, but not after loading an append-only file. This module
//! supplies one if it finds the keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use parking_lot::Mutex;
use slotkeeper_core::domain::{ActionId, Checkpoint, Durability, Fork, NodeId};

use super::connection::Connection;
use super::error::{ConnectionError, Reply};
use super::reply::{command, number};

/// How many keys from the end of each batch are recorded. The batches of concurrent actions can arrive in another order
/// than their replies, so the record covers the ends of several batches instead of one whole batch.
const KEYS_PER_BATCH: usize = 2;
/// The number of keys that are kept per node.
const KEYS_MAX: usize = 32;
/// For how long a refused lookup is repeated, counted from the first probe of the new process. This must be well above
/// the 2 s for which a primary answers `CLUSTERDOWN` after it has loaded its data.
const LOOKUP_PERIOD_MS: u64 = 8_000;

/// The action that sent a key, and the key's name.
type SentKey = (ActionId, Vec<u8>);

/// The keys that classic migration has sent last to each node.
#[derive(Debug, Default)]
pub(crate) struct LastKeys(Mutex<BTreeMap<NodeId, Record>>);

/// What is known about one node.
#[derive(Debug, Default)]
struct Record {
    /// The process that received `names`. `None` if other keys may have arrived after them, so that they prove nothing.
    receiver: Option<Checkpoint>,
    /// The newest first.
    names: VecDeque<SentKey>,
    /// The process that was probed last, whether or not it has restarted. Its evidence must stay the same when `record`
    /// or `forget` changes the other two fields.
    process: Option<Process>,
}

/// A server process, and whether it has the keys that an earlier process received.
#[derive(Debug)]
struct Process {
    run_id: String,
    /// The uptime at the first probe of this process.
    first_uptime_ms: u64,
    evidence: Evidence,
}

#[derive(Debug)]
enum Evidence {
    /// No lookup has been answered, or none is needed so far.
    Pending,
    /// The keys were found. Every checkpoint of this process gets this fork.
    Kept(Fork),
    /// The keys were not found, or a lookup does not apply. The loss checks use only what the server reports.
    Unproven,
}

/// The keys to look for on a restarted server.
struct Lookup {
    /// The earlier process, which received the keys.
    receiver: Checkpoint,
    /// The newest first.
    keys: Vec<SentKey>,
    /// Whether `LOOKUP_PERIOD_MS` has passed. A key whose lookup is refused then counts as missing.
    is_last_attempt: bool,
}

impl LastKeys {
    /// Records that `receiver` has acknowledged `names`, in this order.
    pub(crate) fn record(&self, receiver: &Checkpoint, action: ActionId, names: &[&[u8]]) {
        let mut records = self.0.lock();
        let record = records.entry(receiver.node.clone()).or_default();
        // The older names stay only if the server has neither restarted nor been promoted since it received them.
        let is_same_history = record.receiver.as_ref().is_some_and(|earlier| receiver.continues(earlier));
        if !is_same_history {
            record.names.clear();
        }
        record.receiver = Some(receiver.clone());
        for name in names.iter().rev().take(KEYS_PER_BATCH).rev() {
            record.names.push_front((action, name.to_vec()));
        }
        record.names.truncate(KEYS_MAX);
        drop(records);
    }

    /// Stops using the keys of `node`, or of all nodes if it is `None`. Call this when keys may arrive without
    /// [`Self::record`], as in an atomic migration or under another leader. The recorded keys are then not the last.
    ///
    /// Clearing `receiver` is enough: no lookup happens without it, and the next `record` drops the names. Evidence
    /// that has been found stays valid.
    pub(crate) fn forget(&self, node: Option<&NodeId>) {
        for (_, record) in self.0.lock().iter_mut().filter(|(id, _)| node.is_none_or(|node| node == *id)) {
            record.receiver = None;
        }
    }

    /// If the server has restarted and has its last keys, marks `current` as having all writes of the earlier process.
    ///
    /// # Errors
    /// Fails if the server cannot answer yet.
    pub(crate) async fn examine(&self, conn: &Connection, current: &mut Checkpoint) -> Result<(), ConnectionError> {
        let Some(Lookup { receiver, keys, is_last_attempt }) = self.prepare_lookup(current) else { return Ok(()) };
        let (actions, names): (Vec<_>, Vec<_>) = keys.into_iter().unzip();
        let replies = look_up(conn, &names).await?;
        // A server that has just started can answer `LOADING` or `CLUSTERDOWN`. The probe then fails, and the next one
        // repeats the lookup.
        let refusal = replies.iter().find_map(|reply| reply.as_ref().err().filter(|error| error.is_transient()));
        if !is_last_attempt && let Some(refusal) = refusal {
            return Err(conn.reply_error(refusal.clone()));
        }
        let found = replies.iter().map(|reply| reply.as_ref().ok().and_then(number).is_some());
        let has_all = has_kept_all(&actions.into_iter().zip(found).collect::<Vec<_>>());
        // The lock was released during the lookup, so the record can be about a later process by now.
        if let Some(process) = self.0.lock().get_mut(&current.node).and_then(|record| record.process.as_mut())
            && process.run_id == current.run_id
        {
            // A concurrent lookup can have decided, and all probes of one process must agree. `Fork::after` stands for
            // all writes of `receiver`.
            if matches!(process.evidence, Evidence::Pending) {
                process.evidence = if has_all { Evidence::Kept(Fork::after(&receiver)) } else { Evidence::Unproven };
            }
            process.apply(current);
        }
        Ok(())
    }

    /// Returns what to look up if the server has restarted since it received keys, and has no evidence yet. Otherwise
    /// applies the evidence, if any, to `current` and returns `None`.
    fn prepare_lookup(&self, current: &mut Checkpoint) -> Option<Lookup> {
        let mut records = self.0.lock();
        let record = records.get_mut(&current.node)?;
        // Each process gets its own evidence.
        record.process.take_if(|process| process.run_id != current.run_id);
        let new = || Process {
            run_id: current.run_id.clone(),
            first_uptime_ms: current.uptime_ms,
            evidence: Evidence::Pending,
        };
        let process = record.process.get_or_insert_with(new);

        // This is `None` if the keys were forgotten, or if the process that received them is still running.
        let former_process = record.receiver.clone().filter(|receiver| receiver.run_id != current.run_id);
        let reports_own_fork = current.fork.is_some();
        let is_lookup_useless = former_process.as_ref().is_some_and(|receiver| !is_lookup_useful(current, receiver));
        if reports_own_fork || is_lookup_useless {
            process.evidence = Evidence::Unproven;
        }
        if !matches!(process.evidence, Evidence::Pending) {
            process.apply(current);
            return None;
        }

        let receiver = former_process?;
        let is_last_attempt = current.uptime_ms >= process.first_uptime_ms.saturating_add(LOOKUP_PERIOD_MS);
        let keys = record.names.iter().cloned().collect();
        drop(records);
        Some(Lookup { receiver, keys, is_last_attempt })
    }
}

/// Returns whether a lookup can prove anything new about the restart between `receiver` and `current`.
fn is_lookup_useful(current: &Checkpoint, receiver: &Checkpoint) -> bool {
    // Both processes need an append-only file. `System` is the weakest level that has one (`appendfsync no`).
    let has_append_only_file = receiver.durability >= Durability::System && current.has_restarted_from_log(receiver);
    // With `appendfsync always`, the file is known to have every acknowledged write.
    let is_already_proven = current.has_reloaded(receiver);
    has_append_only_file && !is_already_proven
}

impl Process {
    /// Sets the fork of `current` if the keys were found.
    fn apply(&self, current: &mut Checkpoint) {
        if let Evidence::Kept(fork) = &self.evidence {
            current.fork = Some(fork.clone());
        }
    }
}

/// Returns whether the lookup shows that the server has all keys. `found` has one entry per key, the newest first.
///
/// The newest key of each action must be there. An older key that is missing was then deleted by a client or has
/// expired, because the file cannot have the later write without the earlier one.
///
/// That reasoning can fail: the server loses the end of its file, and a client then creates the newest key again. The
/// keys before it would mostly be missing in that case, so fewer than a quarter of all keys may be. An empty list
/// proves nothing.
fn has_kept_all(found: &[(ActionId, bool)]) -> bool {
    let mut seen_actions = BTreeSet::new();
    for (action, is_found) in found {
        let is_newest_of_action = seen_actions.insert(action);
        if is_newest_of_action && !is_found {
            return false;
        }
    }
    let missing = found.iter().filter(|(_, is_found)| !is_found).count();
    4 * missing < found.len()
}

/// Returns one reply per key: a number if the server has it, also in a slot that it imports.
///
/// The query is `MEMORY USAGE`, because migration needs that permission anyway, and the controller's ACL user need not
/// have `EXISTS`. The size is not used, so `SAMPLES 1` keeps the query cheap.
pub(crate) async fn look_up(
    conn: &Connection,
    names: &[impl AsRef<[u8]> + Sync],
) -> Result<Vec<Reply>, ConnectionError> {
    let mut queries = Vec::new();
    for name in names {
        let mut usage = command(&["MEMORY", "USAGE"]);
        usage.arg(name.as_ref()).arg("SAMPLES").arg(1);
        queries.extend([command(&["ASKING"]), usage]);
    }
    // Drop the replies to `ASKING`.
    Ok(conn.pipeline(queries, conn.timeout()).await?.into_iter().skip(1).step_by(2).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_key_of_each_action_vouches_for_a_few_deleted_ones() {
        let judge = |missing: &[u32]| {
            has_kept_all(&(0..12).map(|age| (ActionId(age % 2), !missing.contains(&age))).collect::<Vec<_>>())
        };
        assert!(judge(&[]) && judge(&[2, 7]));
        assert!(!judge(&[0]) && !judge(&[1]) && !judge(&[2, 3, 4]));
    }
}
