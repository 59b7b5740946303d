//! Prevents deleted keys from reappearing after a `MIGRATE` with an unknown outcome.
//!
//! Suppose that the source sends key K with `MIGRATE`, and the target's reply times out (`IOERR`). The source keeps K,
//! but the target may have a copy too, or may receive it later. A client now deletes K on the source. The source no
//! longer has K, so it sends the next client to the target with `ASK`, where K is back. These steps prevent that:
//!
//! 1. `MIGRATE` runs in a Lua script, the *guard*. On such an error, the script at once sets the slot to `MIGRATING` to
//!    a third primary, which has no part in the move. The slot is now *in doubt*.
//! 2. The source still serves the keys that it has. For other keys, it sends clients to the third primary, which sends
//!    them back. These requests fail in a redirect loop, but never see a stale copy.
//! 3. [`find_in_doubt`] recognizes the slot by that flag, after the driver has read the servers again.
//! 4. [`resolve_in_doubt`] deletes the copies on the target, after `discard_pending_restores` has made sure that no
//!    more arrive.
//! 5. The driver sets the slot to `MIGRATING` to the target again.
//!
//! The names of the affected keys are only in the memory of the Raft leader. A new leader finds such slots, but can
//! only warn of their copies.
//!
//! See `docs/internals/redis-protocol.md` and `migrateCommand` in Redis 7.0.

use std::collections::{BTreeMap, BTreeSet};

use redis::{Arg, Cmd, Value};
use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{ClusterName, NodeId, Slot, SlotSet};
use tracing::info;

use crate::Job;
use crate::redis::conn::connection::{Connection, reply};
use crate::redis::conn::error::{ConnectionError, ErrorReply, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{client_field, command, number, text};
use crate::redis::deadline::{deadline_check, deadline_ms, pipeline_asking};
use crate::redis::hints::format_slots;
use crate::redis::keys::listing::KeyBatch;
use crate::redis::keys::newer_copies::NewerCopies;
use crate::redis::migration_state::{InDoubtSlot, InDoubtSlots};
use crate::redis::probe::{NodeError, NodeProbe, member_ids, members};
use crate::redis::setslot::{SetSlot, set_slot};

/// Marks the start of the `held=` and `left=` fields that the guard script appends to a `MIGRATE` error.
const STATUS_MARKER: &str = " held=";

/// The number of arguments that the slow log records per command. The driver pads the script's arguments so that the
/// password is not among them. The server redacts passwords in a plain `MIGRATE`, but not in `EVAL`.
const SLOWLOG_ARGS: usize = 31;

/// The number of arguments before `ARGV`: `EVAL`, the script and the key count.
const EVAL_ARGS: usize = 3;

/// The number of values in `ARGV` before the padding.
const SCRIPT_PARAMETERS: usize = 6;

/// How many times to search the target's `CLIENT LIST` for `MIGRATE` connections. A new connection is recognizable only
/// after the server has read from it, which has happened by the second scan.
const CLIENT_SCANS: usize = 2;

/// The maximum number of keys that one pipeline deletes.
const DELETES_MAX: usize = 200;

/// The guard, which keeps clients away from the copies that a failed `MIGRATE` leaves on the target.
///
/// After an I/O error, both nodes may have the keys. That is also possible if the source reuses a connection and the
/// target rejects its `AUTH` or `SELECT`. In both cases, the script sets the slot to `MIGRATING` to a third primary
/// before any client command can run, and reports which keys the source still has.
///
/// `ARGV` holds the slot, the ID of the third primary, the index of the first key, the index of the command, the
/// deadline, and 1 if the keys are to be copied. Optional padding and the `MIGRATE` command follow. Without a third
/// primary, the script only copies.
///
/// The copies are the replies to `PTTL` and `DUMP` for each key. They follow the reply to `MIGRATE` in one array.
///
/// If `MIGRATE` fails with an I/O error or a rejected `AUTH` or `SELECT`, the script appends two fields to the error.
/// `held=1` means that it has redirected the slot. `left=` has one digit per key, which is 1 if the source still has
/// it.
const SCRIPT: &str = concat!(
    deadline_check!("5"),
    "\
local function migrate()
  local sent = redis.pcall(unpack(ARGV, tonumber(ARGV[4])))
  if type(sent) ~= 'table' or not sent.err or ARGV[2] == '' then return sent end
  local says = function(word) return string.find(sent.err, word, 1, true) end
  if not (says('IOERR') or says('password') or says('select')) then return sent end
  local held = redis.pcall('CLUSTER', 'SETSLOT', ARGV[1], 'MIGRATING', ARGV[2])
  local left = ''
  for at = tonumber(ARGV[3]), #ARGV do
    left = left .. (type(redis.pcall('MEMORY', 'USAGE', ARGV[at], 'SAMPLES', '1')) == 'number' and '1' or '0')
  end
  return redis.error_reply(sent.err .. ' held=' .. (held.ok and '1' or '0') .. ' left=' .. left)
end
if ARGV[6] ~= '1' then return migrate() end
local replies, count, call = {false}, 1, redis.pcall
for at = tonumber(ARGV[3]), #ARGV do
  replies[count + 1] = call('PTTL', ARGV[at])
  replies[count + 2] = call('DUMP', ARGV[at])
  count = count + 2
end
replies[1] = migrate()
return replies"
);

/// What the guard script, the Lua wrapper around `MIGRATE`, did when the command failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GuardOutcome {
    /// `MIGRATE` failed with an I/O error. The source now redirects the slot's clients to a third primary, until the
    /// target is reachable again.
    InDoubt,
    /// The target rejected `AUTH` or `SELECT`, and the source now redirects the slot's clients to a third primary. The
    /// caller must call `in_doubt::resume`.
    LoginRejected,
    /// The server rejected the script. The caller must resend the batch without it.
    ScriptRejected,
    /// The slot's state is unchanged. The caller handles the reply as an ordinary `MIGRATE` error.
    Other,
}

/// Wraps `MIGRATE` in the script, and records the slots in which it may have left stale copies on the target.
pub(crate) struct MigrateGuard<'a> {
    records: &'a InDoubtSlots,
    cluster: &'a ClusterName,
    source: &'a NodeProbe,
    /// The primary to which the script redirects clients, if it can.
    third_primary: Option<&'a NodeId>,
    /// Whether the script returns copies of the keys.
    reads_copies: bool,
    /// The script returns `TRYAGAIN` without running `MIGRATE` if it starts after this time, in Unix milliseconds on
    /// the source's clock.
    deadline_ms: u64,
    newer_copies: &'a NewerCopies,
}

impl<'a> MigrateGuard<'a> {
    /// Creates a guard. `returns_keys` means that the keys move back to the slot's owner.
    pub(crate) fn new(
        records: &'a InDoubtSlots,
        job: &'a Job,
        (source, target): (&'a NodeProbe, &'a NodeProbe),
        returns_keys: bool,
        keeps_copies: bool,
        newer_copies: &'a NewerCopies,
    ) -> Self {
        // No redirect can keep clients away from the slot's owner, and Valkey cannot run `SETSLOT` in a script.
        let can_script = !returns_keys && !records.without_scripts.lock().contains(&source.id);
        let can_guard = can_script && !source.is_valkey();
        let third = source
            .entries()
            .find(|node| node.is_primary() && node.is_reachable() && ![&source.id, &target.id].contains(&&node.id));
        let third_primary = third.filter(|_| can_guard).map(|node| &node.id);
        // Without a deadline, each queued `MIGRATE` to an unresponsive target would block the source again, until the
        // cluster marks the source as failed.
        let deadline_ms = deadline_ms(source);
        let reads_copies = can_script && keeps_copies;
        Self { records, cluster: &job.cluster, source, third_primary, reads_copies, deadline_ms, newer_copies }
    }

    /// Returns whether the replies must pass [`split_copies`].
    pub(super) const fn reads_copies(&self) -> bool {
        self.reads_copies
    }

    /// Wraps the `MIGRATE` of `batch`, whose last arguments are the key names.
    pub(in crate::redis) fn wrap(&self, migrate: Cmd, batch: &KeyBatch) -> Cmd {
        if self.third_primary.is_none() && !self.reads_copies {
            return migrate;
        }
        let words: Vec<&[u8]> = migrate
            .args_iter()
            .filter_map(|word| if let Arg::Simple(word) = word { Some(word) } else { None })
            .collect();
        let has_password = words.iter().any(|word| [&b"AUTH"[..], b"AUTH2"].contains(word));
        let padding = if has_password { SLOWLOG_ARGS - EVAL_ARGS - SCRIPT_PARAMETERS } else { 0 };
        // Lua counts `ARGV` from 1.
        let command_index = 1 + SCRIPT_PARAMETERS + padding;
        let first_key_index = command_index + words.len() - batch.keys.len();
        let mut eval = command(&["EVAL", SCRIPT, "0"]);
        eval.arg(batch.slot.get()).arg(self.third_primary.map_or("", NodeId::as_str));
        eval.arg(first_key_index).arg(command_index).arg(self.deadline_ms).arg(u8::from(self.reads_copies));
        for _ in 0..padding {
            eval.arg("");
        }
        eval.arg(words);
        eval
    }

    /// Classifies the error reply to a `MIGRATE`. If the script has redirected the slot, records which of `keys` may
    /// have stale copies on the target.
    pub(super) fn record_error<'k>(
        &self,
        slot: Slot,
        keys: impl Iterator<Item = &'k [u8]>,
        error_reply: &ErrorReply,
    ) -> GuardOutcome {
        if (self.third_primary.is_some() || self.reads_copies) && error_reply.is_script_rejection() {
            self.records.without_scripts.lock().insert(self.source.id.clone());
            return GuardOutcome::ScriptRejected;
        }
        let Some(third_primary) = self.third_primary else { return GuardOutcome::Other };
        let Some(remaining) = parse_remaining(error_reply.text()) else { return GuardOutcome::Other };

        let new_record = || InDoubtSlot {
            node: self.source.id.clone(),
            redirect: third_primary.clone(),
            keys: BTreeSet::new(),
            may_arrive: false,
            complete: true,
        };
        let mut slots = self.records.slots.lock();
        let record = slots.entry((self.cluster.clone(), slot)).or_insert_with(new_record);
        let is_from_earlier_failure = record.node != self.source.id || record.redirect != *third_primary;
        if is_from_earlier_failure {
            *record = new_record();
        }
        if self.newer_copies.is_owner_newer(slot, &self.source.history) {
            let still_on_source = keys.zip(remaining.bytes()).filter(|(_, digit)| *digit == b'1');
            record.keys.extend(still_on_source.map(|(key, _)| key.to_vec()));
        } else {
            // The target's copies may be the newer ones, so they are not deleted. The operator gets a warning instead.
            record.complete = false;
        }
        if error_reply.text().contains("IOERR") {
            record.may_arrive = true;
            GuardOutcome::InDoubt
        } else {
            GuardOutcome::LoginRejected
        }
    }
}

/// Splits the reply of a script that copies keys into the reply to `MIGRATE`, and those to `PTTL` and `DUMP`.
pub(super) fn split_copies(script_reply: Reply) -> (Reply, Vec<Reply>) {
    match script_reply {
        Ok(Value::Array(parts)) if !parts.is_empty() => {
            let mut replies: Vec<Reply> = parts.into_iter().map(reply).collect();
            (replies.remove(0), replies)
        }
        other => (other, Vec::new()),
    }
}

/// Returns the server's error without the script's status fields.
pub(super) fn server_message(error_reply: &ErrorReply) -> String {
    let message = error_reply.to_string();
    message.split(STATUS_MARKER).next().unwrap_or_default().to_owned()
}

/// Parses the guard script's error. Returns one digit per key of the batch, where `1` means that the key remains on the
/// source. Returns `None` if the script did not redirect the slot.
fn parse_remaining(message: &str) -> Option<&str> {
    message.split_once(STATUS_MARKER)?.1.strip_prefix("1 left=")
}

/// Returns those of `slots` that are in doubt on `owner`. `other` is the second primary of the move, and `shards` has
/// the node IDs of their two shards, in any order.
///
/// Another tool that migrates the slot to a third node leaves the same flag on the owner. But that node then has a flag
/// or keys too.
pub(in crate::redis) async fn find_in_doubt(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    owner: &NodeProbe,
    other: &NodeProbe,
    shards: [&[NodeId]; 2],
    slots: &[Slot],
) -> BTreeSet<Slot> {
    let is_in_owner_shard = |id: &NodeId| shards.iter().any(|shard| shard.contains(&owner.id) && shard.contains(id));
    let mut in_doubt = BTreeSet::new();
    for (third_id, slots) in group_by_third_node(owner, shards, slots) {
        // A slot with a matching record needs no further evidence.
        let is_current = |record: InDoubtSlot| record.node == owner.id && record.redirect == *third_id;
        let is_recorded = |slot: &Slot| records.get(job, *slot).is_some_and(is_current);
        let (recorded, unrecorded): (Vec<Slot>, Vec<Slot>) = slots.into_iter().partition(is_recorded);
        in_doubt.extend(recorded);
        if unrecorded.is_empty() {
            continue;
        }
        let third = probe_node(pool, job, third_id, &unrecorded).await;
        for slot in unrecorded {
            let is_in_doubt = match &third {
                Some(third) => third.flag(slot).is_none() && third.slot_state(slot).keys == 0,
                // The third node is unreachable, so go by whether the slot is part of the move between the two shards.
                None => matches!(other.flag(slot), Some(Flag::Importing(from)) if is_in_owner_shard(from)),
            };
            if is_in_doubt {
                in_doubt.insert(slot);
            }
        }
    }
    in_doubt
}

/// Returns the slots that `owner` has `MIGRATING` to a node outside both `shards`, grouped by that node.
fn group_by_third_node<'a>(
    owner: &'a NodeProbe,
    shards: [&[NodeId]; 2],
    slots: &[Slot],
) -> BTreeMap<&'a NodeId, Vec<Slot>> {
    let mut groups: BTreeMap<&NodeId, Vec<Slot>> = BTreeMap::new();
    for &slot in slots {
        if let Some(Flag::Migrating(to)) = owner.flag(slot)
            && !shards.iter().any(|shard| shard.contains(to))
        {
            groups.entry(to).or_default().push(slot);
        }
    }
    groups
}

/// Reads the state of `slots` on the node `id`. Returns `None` if the node is unknown or does not reply.
async fn probe_node(pool: &ConnectionPool, job: &Job, id: &NodeId, slots: &[Slot]) -> Option<NodeProbe> {
    let node = job.topology.shards.iter().flat_map(members).find(|node| node.id == *id)?;
    let conn = pool.shared(&job.cluster, node).await.ok()?;
    NodeProbe::fetch(&conn, node, slots).await.ok()
}

/// Ensures that the target executes no further commands from earlier `MIGRATE` calls.
///
/// `MIGRATE` sends the keys as `RESTORE-ASKING` commands, on a connection from the source to the target. After a
/// timeout, those can still wait there unread. `CLIENT KILL` on the target discards them.
async fn discard_pending_restores(
    pool: &ConnectionPool,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
) -> Result<(), NodeError> {
    // Servers accept connections in order. Once this new connection works, the target has also accepted the source's
    // earlier `MIGRATE` connection.
    let conn = pool.connect(&job.cluster, &target.node).await?;
    let source_ip = pool.shared(&job.cluster, &source.node).await.ok().map(|conn| conn.ip().to_string());
    for _ in 0..CLIENT_SCANS {
        kill_restore_clients(&conn, source_ip.as_deref()).await?;
    }
    Ok(())
}

/// Kills the incoming `MIGRATE` connections that are older than `conn`, which discards their unread commands. Kills
/// only those from `source_ip`. If there are none, kills those from every address, because the
/// source may connect from another one. Sources reconnect automatically.
async fn kill_restore_clients(conn: &Connection, source_ip: Option<&str>) -> Result<(), NodeError> {
    // Clients with a lower ID connected before `conn`. If `CLIENT ID` is denied, all clients count as older.
    let own_id = conn.request(&command(&["CLIENT", "ID"]), conn.timeout()).await?.ok().and_then(|id| number(&id));
    let clients = conn.call(&command(&["CLIENT", "LIST"])).await?;
    let clients = text(&clients).ok_or_else(|| conn.unexpected("list of clients"))?;
    let is_older = |line: &&str| {
        let id = client_field(line, "id").and_then(|id| id.parse::<u64>().ok());
        own_id.is_none_or(|own_id| id.is_some_and(|id| id < own_id))
    };
    let is_from_source = |line: &&str| {
        client_field(line, "addr").and_then(|address| address.rsplit_once(':')).map(|(ip, _)| ip) == source_ip
    };
    let restoring: Vec<&str> = clients.lines().filter(|line| is_restore_client(line)).filter(is_older).collect();
    let has_found_source = restoring.iter().any(is_from_source);
    let kills: Vec<Cmd> = restoring
        .into_iter()
        .filter(|line| !has_found_source || is_from_source(line))
        .filter_map(|line| client_field(line, "id"))
        .map(|id| command(&["CLIENT", "KILL", "ID", id]))
        .collect();
    for reply in conn.pipeline(kills, conn.timeout()).await? {
        // Fail only on a permission error. Any other error means that the client has already disconnected.
        if let Err(error_reply) = reply
            && error_reply.is_denied()
        {
            return Err(conn.reply_error(error_reply).into());
        }
    }
    Ok(())
}

/// Returns whether a `CLIENT LIST` line belongs to a `MIGRATE` connection. Either its last command was a restore, or it
/// has buffered input and has run nothing except `AUTH` and `SELECT`.
fn is_restore_client(line: &str) -> bool {
    let last = client_field(line, "cmd").unwrap_or_default().to_lowercase();
    let is_starting = ["null", "auth", "select"].contains(&last.as_str());
    last == "restore-asking" || is_starting && client_field(line, "qbuf").is_some_and(|bytes| bytes != "0")
}

/// Deletes the stale copies that a failed `MIGRATE` left on the target. Affects only those `slots` that the source now
/// redirects to a third node. Must run before clients are sent to the target again, and before a rollback moves keys
/// back.
///
/// The caller sets `MIGRATING` to the target again afterwards.
///
/// The [`InDoubtSlot`] of each slot names the keys.
pub(in crate::redis) async fn resolve_in_doubt(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    slots: &[Slot],
) -> Result<(), NodeError> {
    let mut redirects = Vec::new();
    for &slot in slots {
        match source.flag(slot) {
            Some(Flag::Migrating(to)) if *to != target.id => redirects.push(Redirect { slot, to: to.clone() }),
            // The slot is not in doubt, so any record of it is outdated.
            _ => {
                records.slots.lock().remove(&(job.cluster.clone(), slot));
            }
        }
    }
    clean_up(pool, records, job, source, target, &redirects).await
}

/// Removes stale copies after the target rejected a login, and marks the slots as `MIGRATING` to the target again. This
/// must happen immediately: the migration may stop here, and clients need the keys that have already moved.
pub(super) async fn resume(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    slots: &BTreeSet<Slot>,
) -> Result<(), NodeError> {
    let find_redirect = |slot: &Slot| Some(Redirect { slot: *slot, to: records.get(job, *slot)?.redirect });
    let redirects: Vec<Redirect> = slots.iter().filter_map(find_redirect).collect();
    if redirects.is_empty() {
        return Ok(());
    }
    clean_up(pool, records, job, source, target, &redirects).await?;
    let conn = pool.shared(&job.cluster, &source.node).await?;
    let open = redirects.iter().map(|redirect| set_slot(redirect.slot, SetSlot::Migrating(&target.id))).collect();
    for reply in conn.pipeline(open, conn.timeout()).await? {
        reply.map_err(|error_reply| conn.reply_error(error_reply))?;
    }
    Ok(())
}

/// A slot that the source has `MIGRATING` to another node than the target.
struct Redirect {
    slot: Slot,
    to: NodeId,
}

/// Deletes the stale copies in the slots of `redirects`, and their records.
///
/// Missing permissions cause only a warning. An error would leave the slots redirected to the third node, so clients
/// could not reach the migrated keys.
async fn clean_up(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    redirects: &[Redirect],
) -> Result<(), NodeError> {
    if redirects.is_empty() {
        return Ok(());
    }
    // Wait until this controller is sure that it is still the Raft leader. A former leader must not delete keys.
    job.lease.held().await;
    let slots = format_slots(&redirects.iter().map(|redirect| redirect.slot).collect::<Vec<_>>());
    let node = &target.node;
    let mut recorded: Vec<(&Redirect, Option<InDoubtSlot>)> = Vec::new();
    for redirect in redirects {
        // A record that names another source or third node stems from an earlier failure. Clients may have written its
        // keys on the target since.
        let is_current = |record: &InDoubtSlot| record.node == source.id && record.redirect == redirect.to;
        recorded.push((redirect, records.get(job, redirect.slot).filter(is_current)));
    }

    // A late `RESTORE-ASKING` could bring a deleted copy back. Without a record, it is unknown whether one is pending.
    let may_keys_arrive = recorded.iter().any(|(_, record)| record.as_ref().is_none_or(|record| record.may_arrive));
    if may_keys_arrive {
        match discard_pending_restores(pool, job, source, target).await {
            Err(NodeError::Permanent(reason)) => job.warn(&format!(
                "{slots}: keys sent to {node} earlier may still arrive, so keys that clients delete may \
             reappear: {reason}"
            )),
            result => result?,
        }
    }

    let mut with_unknown_copies = SlotSet::new();
    for (redirect, record) in &recorded {
        let has_unknown_copies = match record {
            Some(record) => !record.complete,
            // A flag that names another node of the target shard stems from a failover, not from a failed `MIGRATE`.
            None => !is_in_shard_of(job, target, &redirect.to),
        };
        if has_unknown_copies {
            with_unknown_copies.insert(redirect.slot);
        }
    }
    warn_of_stale_copies(job, target, &with_unknown_copies);

    for (redirect, record) in recorded {
        let slot = redirect.slot;
        let keys = record.map(|record| record.keys).unwrap_or_default();
        match remove_stale_copies(pool, job, source, target, slot, &keys).await {
            Err(error @ ConnectionError::Denied { .. }) => job.warn(&format!(
                "{slots}: cannot remove stale copies from {node}, so keys that clients delete may reappear: \
             {error}"
            )),
            result => result?,
        }
        records.slots.lock().remove(&(job.cluster.clone(), slot));
    }
    Ok(())
}

fn is_in_shard_of(job: &Job, primary: &NodeProbe, node: &NodeId) -> bool {
    let shard = job.topology.shards.iter().map(member_ids).find(|ids| ids.contains(&primary.id));
    shard.is_some_and(|ids| ids.contains(node))
}

/// Warns that the target may keep copies from an interrupted `MIGRATE` that the driver cannot identify and remove.
pub(super) fn warn_of_stale_copies(job: &Job, target: &NodeProbe, slots: &SlotSet) {
    if !slots.is_empty() {
        job.warn(&format!(
            "slots {slots}: a MIGRATE to {} was interrupted and its outcome is unknown; keys that clients deleted \
             during the interruption may reappear",
            target.node
        ));
    }
}

/// Deletes `keys` on the target. Uses the existing connection, because a target that rejected the source's `AUTH` may
/// also reject a new connection from the controller.
async fn remove_stale_copies(
    pool: &ConnectionPool,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    slot: Slot,
    keys: &BTreeSet<Vec<u8>>,
) -> Result<(), ConnectionError> {
    let state = target.slot_state(slot);
    // Delete nothing if the target owns the slot, because clients may have written to its copies.
    if keys.is_empty() || state.is_owner() {
        return Ok(());
    }
    let conn = pool.shared(&job.cluster, &target.node).await?;
    if state.flag.is_none() {
        // The target accepts the deletes only while it imports the slot. A promoted replica has the keys but not the
        // `IMPORTING` flag, so set it.
        conn.call(&set_slot(slot, SetSlot::Importing(&source.id))).await?;
    }
    remove(&conn, target, keys).await?;
    info!(cluster = %job.cluster, %slot, keys = keys.len(), target = %target.node,
        "removed possible stale copies from the target after a failed MIGRATE");
    Ok(())
}

/// Deletes keys in a `MIGRATING` or `IMPORTING` slot of `node`, with `ASKING` and `UNLINK`. The deletes run in a script
/// with a deadline, so that a stalled server does not execute them after clients have written the keys again.
pub(crate) async fn remove(
    conn: &Connection,
    node: &NodeProbe,
    keys: &BTreeSet<Vec<u8>>,
) -> Result<(), ConnectionError> {
    let unlink = |key: &Vec<u8>| {
        let mut unlink = command(&["UNLINK"]);
        unlink.arg(key.as_slice());
        unlink
    };
    // Each pipeline has its own deadline, and blocks the server only briefly.
    for chunk in keys.iter().map(unlink).collect::<Vec<_>>().chunks(DELETES_MAX) {
        for reply in pipeline_asking(conn, deadline_ms(node), chunk.to_vec()).await? {
            reply.map_err(|error_reply| conn.reply_error(error_reply))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_keys_are_parsed_only_after_redirect() {
        let error = "IOERR error or timeout reading to target instance";
        assert_eq!(parse_remaining(&format!("{error} held=1 left=0110")), Some("0110"));
        assert_eq!(parse_remaining(&format!("{error} held=0 left=0110")), None, "the redirect failed");
        assert_eq!(parse_remaining(error), None);
    }

    #[test]
    fn restore_connections_are_distinguished_from_clients() {
        let line = |last: &str, buffered: u32| {
            format!("id=9 addr=10.0.0.1:5 name=cmd=get idle=0 qbuf={buffered} cmd={last} user=default")
        };
        for (last, buffered, expected) in [
            ("restore-asking", 0, true),
            ("RESTORE-ASKING", 9, true),
            ("NULL", 70_000, true),
            ("auth", 70_000, true),
            ("NULL", 0, false),
            ("select", 0, false),
            ("get", 70_000, false),
            ("client|list", 26, false),
        ] {
            assert_eq!(is_restore_client(&line(last, buffered)), expected, "{last} {buffered}");
        }
    }
}
