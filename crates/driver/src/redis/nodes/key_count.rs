//! Counts the stray keys of a server. A migration that ends with `CLUSTER SETSLOT NODE` before all keys have moved can
//! leave such keys. The caller, `stray_keys`, passes the server's foreign slots. All others count as its own here.
//!
//! No command returns that number, so the first of three methods that works is used:
//!
//! 1. Subtract the keys of the server's own slots from its total, in scripts that block it for about a millisecond
//!    each. This fails if clients write in between.
//! 2. On Redis 8.4 and later, subtract them with one `CLUSTER SLOT-STATS`.
//! 3. On other servers, add up the keys of the foreign slots.
//!
//! A count costs the server thousands of commands. The leader's periodic checks therefore reuse a recent count as long
//! as the server has run no command that could change it.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use parking_lot::Mutex;
use slotkeeper_core::domain::{Address, Slot, SlotSet, ranges_of};
use tokio::time::Instant;

use super::client::REPLY_TIMEOUT;
use super::slot_stats::{parse_entry, slot_stats};
use super::{QUERY_TIMEOUT, Servers};
use crate::nodes::{Depth, NodeSurvey};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::Reply;
use crate::redis::conn::reply::{command, field, list, number, text};
use crate::redis::info::databases;
use crate::redis::tasks::list_running_tasks;

/// Returns the fields of a [`ScriptReply`] for the inclusive slot ranges in `ARGV`. The pattern `last_save:` matches
/// `rdb_changes_since_last_save`.
const SCRIPT: &str = "\
local function read(section, pattern) return tonumber(string.match(redis.call('INFO', section), pattern) or 0) end
local keys = 0
for at = 1, #ARGV, 2 do
  for slot = tonumber(ARGV[at]), tonumber(ARGV[at + 1]) do keys = keys + redis.call('CLUSTER', 'COUNTKEYSINSLOT', slot) end
end
return {keys, read('keyspace', 'db0:keys=(%d+)'), read('persistence', 'last_save:(%d+)')}";
/// This keeps one script to about a millisecond.
const SLOTS_PER_SCRIPT: usize = 384;
/// How often [`subtract_at_once`] sends its pipeline before it gives up.
const SNAPSHOT_ATTEMPTS_MAX: usize = 5;
/// Parts of the names of the commands that can leave a key in a foreign slot. They are matched against the lines of
/// `INFO commandstats`, so `asking` also covers the `RESTORE-ASKING` that `MIGRATE` sends.
const DISPLACING_COMMANDS: [&str; 5] = ["asking", "setslot", "delslots", "flushslots", "debug"];
/// A module can write to any slot without such a command, so a count also expires.
const COUNT_LIFETIME: Duration = Duration::from_secs(600);

/// The recent counts and when each was made. The key is the result of `fingerprint_server`.
pub(super) type KnownCounts = Mutex<BTreeMap<u64, (Instant, Count)>>;

/// A finished count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Count {
    foreign_keys: u64,
    /// The keys of the whole server at that time.
    total_keys: Option<u64>,
}

impl Count {
    /// Whether the count still holds for a server that now has `total_keys`. The caller has checked that the server can
    /// have gained no stray key, so a count of zero holds. Stray keys can expire or be deleted, so a higher count holds
    /// only while the total is unchanged.
    fn is_current(self, total_keys: Option<u64>) -> bool {
        self.foreign_keys == 0 || total_keys.is_some() && self.total_keys == total_keys
    }
}

/// What one script has read.
struct ScriptReply {
    /// The keys in the slots that the script was given.
    keys: u64,
    total_keys: u64,
    /// The server's count of changes since its last save.
    writes: u64,
}

impl Servers {
    /// Returns the number of keys in the `foreign` slots, or `None` if the server does not tell.
    ///
    /// `node` has the server's address and its latest status. An earlier count is reused only if `depth` is
    /// [`Depth::ChangedKeys`], as in the leader's periodic checks.
    pub(super) async fn count_keys(&self, node: &NodeSurvey, foreign: &SlotSet, depth: Depth) -> Option<u64> {
        let facts = &node.report.as_ref().ok()?.facts;
        let queries = vec![command(&["CLUSTER", "INFO"]), command(&["INFO", "commandstats"])];
        let replies = self.client(&node.address).pipeline(queries).await.ok()?;
        let cluster_info = replies[0].as_ref().ok().and_then(text);
        let command_stats = replies[1].as_ref().ok().and_then(text);
        let fingerprint = command_stats.map(|stats| fingerprint_server(facts.cluster_hash, foreign, stats));
        if let Some(known) = self.find_recent_count(fingerprint)
            && depth == Depth::ChangedKeys
            && known.is_current(facts.keys)
        {
            return Some(known.foreign_keys);
        }

        // Open a separate connection, because a server under `CLIENT PAUSE WRITE` holds a script back, which would
        // stall the shared one. It only reads, so it needs no fencing.
        let link = self.links.dial_unfenced(&node.address.host, node.address.port).await.ok()?;
        let running_trims = field(cluster_info.unwrap_or_default(), "cluster_slot_migration_active_trim_running");
        // Only Redis 8.4 and later have that field. They report no keys for a slot that they do not own.
        let hides_foreign_keys = running_trims.is_some();
        let own: Vec<Slot> = Slot::all().filter(|slot| !foreign.contains(*slot)).collect();
        // A server that has not replied in time gets no further queries.
        let keys = match subtract_in_steps(&link, &own).await {
            Some(keys) => keys,
            None if link.has_timed_out() => return None,
            None if hides_foreign_keys => subtract_at_once(&link, &own).await?,
            None => self.add_up(&link, &node.address, foreign).await?,
        };
        // An atomic slot migration (`CLUSTER MIGRATION`, or `CLUSTER MIGRATESLOTS` on Valkey) keeps keys in foreign
        // slots: on its target until that owns the slots, and on its source until that has deleted (*trimmed*) them.
        // These are not stray keys. While such a migration or trim runs, report none, and do not remember this count.
        let is_trimming = running_trims.is_some_and(|count| count != "0");
        if keys > 0 && (is_trimming || !list_running_tasks(&link, QUERY_TIMEOUT).await.ok()?.is_empty()) {
            return Some(0);
        }
        if let Some(hash) = fingerprint {
            let count = Count { foreign_keys: keys, total_keys: facts.keys };
            self.counts.lock().insert(hash, (Instant::now(), count));
        }
        Some(keys)
    }

    /// Drops the counts that have expired, and returns the one that was made with the same `fingerprint`.
    fn find_recent_count(&self, fingerprint: Option<u64>) -> Option<Count> {
        let mut counts = self.counts.lock();
        counts.retain(|_, (counted_at, _)| counted_at.elapsed() < COUNT_LIFETIME);
        counts.get(&fingerprint?).map(|(_, count)| *count)
    }

    /// Method 3: adds up the keys of the `foreign` slots. They are the majority, so this takes more commands, but no
    /// client writes to them in between.
    async fn add_up(&self, link: &Connection, address: &Address, foreign: &SlotSet) -> Option<u64> {
        let slots: Vec<Slot> = foreign.iter().collect();
        let mut keys = 0_u64;
        for chunk in slots.chunks(SLOTS_PER_SCRIPT) {
            let Some(step) = run_script(link, chunk).await else {
                // The script was rejected, so count with plain commands. A total that omits slots would be too low.
                let stats = slot_stats(&self.client(address), &slots).await.ok()?;
                return (stats.len() == slots.len()).then(|| stats.values().map(|slot| slot.keys).sum());
            };
            keys = keys.checked_add(step.keys)?;
        }
        Some(keys)
    }
}

/// Hashes all that changes when a server gains a stray key: its view of the cluster, its foreign slots, and how often
/// it has run the [`DISPLACING_COMMANDS`].
fn fingerprint_server(cluster_hash: u64, foreign: &SlotSet, command_stats: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (cluster_hash, foreign.ranges()).hash(&mut hasher);
    let is_displacing = |line: &&str| DISPLACING_COMMANDS.iter().any(|name| line.contains(name));
    command_stats.lines().filter(is_displacing).for_each(|line| line.hash(&mut hasher));
    hasher.finish()
}

async fn run_script(link: &Connection, slots: &[Slot]) -> Option<ScriptReply> {
    let mut script = command(&["EVAL", SCRIPT, "0"]);
    for range in ranges_of(slots.iter().copied()) {
        script.arg(range.first().get()).arg(range.last().get());
    }
    let reply = link.request(&script, REPLY_TIMEOUT).await.ok()?.ok()?;
    let [keys, total_keys, writes] = list(&reply)? else { return None };
    Some(ScriptReply { keys: number(keys)?, total_keys: number(total_keys)?, writes: number(writes)? })
}

/// Method 1: subtracts the keys of the `own` slots from the total. Returns `None` if the data changes between two
/// steps, or if a script fails, as it does if the ACL user may not run scripts.
async fn subtract_in_steps(link: &Connection, own: &[Slot]) -> Option<u64> {
    let mut chunks = own.chunks(SLOTS_PER_SCRIPT);
    let first = run_script(link, chunks.next().unwrap_or_default()).await?;
    let mut rest = first.total_keys.checked_sub(first.keys)?;
    for chunk in chunks {
        let step = run_script(link, chunk).await?;
        if (step.total_keys, step.writes) != (first.total_keys, first.writes) {
            return None;
        }
        rest = rest.checked_sub(step.keys)?;
    }
    Some(rest)
}

/// Method 2: subtracts the keys of the `own` slots from the total with one `CLUSTER SLOT-STATS`. A server normally runs
/// a short pipeline without interruption. To confirm that, the pipeline reads the total at both ends, and is repeated
/// if the two differ.
async fn subtract_at_once(link: &Connection, own: &[Slot]) -> Option<u64> {
    let parse_total = |reply: &Reply| Some(databases(text(reply.as_ref().ok()?)?).get(&0).copied().unwrap_or(0));
    // The statistics omit the slots that the server is importing. The first attempt finds out which those are, and the
    // next one counts them with `COUNTKEYSINSLOT` in the same pipeline.
    let mut omitted: Vec<Slot> = Vec::new();
    for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
        let total = command(&["INFO", "keyspace"]);
        let mut commands = vec![total.clone(), command(&["CLUSTER", "SLOT-STATS", "SLOTSRANGE", "0", "16383"])];
        commands.extend(omitted.iter().map(|slot| command(&["CLUSTER", "COUNTKEYSINSLOT", &slot.to_string()])));
        commands.push(total);
        let replies = link.pipeline(commands, REPLY_TIMEOUT).await.ok()?;
        let [before, Ok(stats), counts @ .., after] = replies.as_slice() else { return None };
        let entries = list(stats)?.iter().filter_map(parse_entry);
        let mut keys: BTreeMap<u16, u64> = entries.map(|(slot, stats)| (slot, stats.keys)).collect();
        for (slot, count) in omitted.iter().zip(counts) {
            keys.insert(slot.get(), number(count.as_ref().ok()?)?);
        }
        omitted.extend(own.iter().filter(|slot| !keys.contains_key(&slot.get())));
        let has_all_slots = omitted.len() == counts.len();
        if has_all_slots && parse_total(before) == parse_total(after) {
            return own.iter().try_fold(parse_total(before)?, |rest, slot| rest.checked_sub(keys[&slot.get()]));
        }
    }
    None
}
