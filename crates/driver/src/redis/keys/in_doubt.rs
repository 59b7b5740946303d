//! Prevents deleted keys from reappearing after a `MIGRATE` with an unknown outcome.
//!
//! Suppose that the source sends key K with `MIGRATE`, and the target's reply times out (`IOERR`). The source keeps K,
//! but the target may have a copy too, or may receive it later. A client now deletes K on the source. The source no
//! longer has K, so it sends the next client to the target with `ASK`, where K is back. Such copies also arise if the
//! source reuses a connection to the target and the target rejects its `AUTH` or `SELECT`, but in that case none arrive
//! later.
//!
//! `MIGRATE` therefore runs in a Lua script, called the *guard*, so that no client command can follow the error
//! directly:
//!
//! 1. On such an error, the script runs `CLUSTER SETSLOT slot MIGRATING third`, naming a primary that has no part in
//!    the move. It also reports which keys remain on the source. The slot is now *in doubt*.
//! 2. The source still serves the keys that it has. For other keys, it sends clients to the third primary, which is not
//!    importing the slot and sends them back. These requests fail in a redirect loop, but never see a stale copy.
//! 3. The driver kills the source's connections on the target, which discards their unread `RESTORE-ASKING` commands.
//!    It then deletes the reported keys on the target.
//! 4. The driver marks the slot as `MIGRATING` to the target again.
//!
//! [`MigrateGuard`] wraps the command, and records a failure as an `InDoubtSlot`. After a rejected `AUTH` or `SELECT`,
//! the caller runs [`resume`] at once. After an `IOERR`, a later attempt finds the slot with [`find_redirected`] and
//! cleans up with [`resolve_in_doubt`]. The records are only in the memory of the Raft leader, so a new leader finds
//! such slots but can only warn of their copies.
//!
//! A `Job` is the action that is being executed. A `NodeProbe` is a recent reading of one server, with its
//! `CLUSTER NODES` output and its key counts.
//!
//! See `docs/internals/redis-protocol.md` and `migrateCommand` in Redis 7.0.

use std::collections::{BTreeMap, BTreeSet};

use redis::{Arg, Cmd};
use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{ClusterName, NodeId, Slot, SlotSet};
use tracing::info;

use crate::Job;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, ErrorReply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{client_field, command, number, text};
use crate::redis::deadline::{deadline_check, deadline_ms, pipeline_asking};
use crate::redis::hints::format_slots;
use crate::redis::migration_state::{InDoubtSlot, InDoubtSlots};
use crate::redis::probe::{NodeError, NodeProbe, member_ids, members};
use crate::redis::setslot::{SetSlot, set_slot};

/// The guard script. `ARGV` holds the slot, the ID of the third primary, the index of the first key, the index of the
/// command and the deadline, followed by optional padding and the `MIGRATE` command.
///
/// If `MIGRATE` fails with an I/O error or a rejected `AUTH` or `SELECT`, the script appends two fields to the error.
/// `held=1` means that it has redirected the slot. `left=` has one digit per key, which is 1 if the source still has
/// it.
const SCRIPT: &str = concat!(
    deadline_check!("5"),
    "\
local sent = redis.pcall(unpack(ARGV, tonumber(ARGV[4])))
if type(sent) ~= 'table' or not sent.err then return sent end
local says = function(word) return string.find(sent.err, word, 1, true) end
if not (says('IOERR') or says('password') or says('select')) then return sent end
local held = redis.pcall('CLUSTER', 'SETSLOT', ARGV[1], 'MIGRATING', ARGV[2])
local left = ''
for at = tonumber(ARGV[3]), #ARGV do
  left = left .. (type(redis.pcall('MEMORY', 'USAGE', ARGV[at], 'SAMPLES', '1')) == 'number' and '1' or '0')
end
return redis.error_reply(sent.err .. ' held=' .. (held.ok and '1' or '0') .. ' left=' .. left)"
);
/// Marks the start of the `held=` and `left=` fields that the guard script appends to a `MIGRATE` error.
const STATUS_MARKER: &str = " held=";
/// The number of arguments that the slow log records per command. The driver pads the script's arguments so that the
/// password is not among them. The server redacts passwords in a plain `MIGRATE`, but not in `EVAL`.
const SLOWLOG_ARGS: usize = 31;
/// The number of arguments before the padding: `EVAL`, the script, the key count and the script's five parameters.
const PREFIX_ARGS: usize = 8;
/// How many times to search the target's `CLIENT LIST` for `MIGRATE` connections. A new connection is recognizable only
/// after the server has read from it, which has happened by the second scan.
const CLIENT_SCANS: usize = 2;
/// The maximum number of keys that one pipeline deletes.
const DELETES_MAX: usize = 200;

/// What the guard script, the Lua wrapper around `MIGRATE`, did when the command failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GuardOutcome {
    /// `MIGRATE` failed with an I/O error. The source now redirects the slot's clients to a third primary, until the
    /// target is reachable again.
    InDoubt,
    /// The target rejected `AUTH` or `SELECT`, and the source now redirects the slot's clients to a third primary. The
    /// caller must call [`resume`].
    Rejected,
    /// The server rejected the script. The caller must resend the batch without it.
    Unguarded,
    /// The slot's state is unchanged. The caller handles the reply as an ordinary `MIGRATE` error.
    Other,
}

/// Wraps `MIGRATE` in the guard script (`SCRIPT`), and records the slots in which a failed `MIGRATE` may have left
/// stale copies on the target.
pub(crate) struct MigrateGuard<'a> {
    records: &'a InDoubtSlots,
    cluster: &'a ClusterName,
    /// The source.
    node: &'a NodeId,
    /// The third primary. `None` turns the guard off.
    redirect: Option<&'a NodeId>,
    /// The script returns `TRYAGAIN` without running `MIGRATE` if it starts after this time, in Unix milliseconds on
    /// the source's clock.
    deadline_ms: u64,
    /// The source's current [`NodeProbe::history`], a token that changes when it restarts or is promoted.
    history: &'a str,
    /// For each slot, the source's `history` at a time when the target had no keys in the slot. While `history` is
    /// still the same, each copy on the target stems from the source, so the source's key is at least as new. `None` or
    /// a missing slot means that either copy may be newer.
    trusted: &'a BTreeMap<Slot, Option<String>>,
}

impl<'a> MigrateGuard<'a> {
    /// Creates a guard. The guard does nothing on Valkey, which cannot run `SETSLOT` in a script, on a source that has
    /// rejected a script before, or if the cluster has no third primary. It also does nothing if `returns_keys` is set,
    /// which means that keys move back to the slot's owner. The owner already serves the slot, so no redirect could
    /// keep clients away from it.
    ///
    /// `trusted` decides whether the target's copies may be deleted (see the field). They are kept if the source has
    /// restarted or failed over meanwhile, because its own keys may then be the outdated ones.
    pub(crate) fn new(
        records: &'a InDoubtSlots,
        job: &'a Job,
        source: &'a NodeProbe,
        target: &'a NodeProbe,
        returns_keys: bool,
        trusted: &'a BTreeMap<Slot, Option<String>>,
    ) -> Self {
        let can_guard = !returns_keys && !source.is_valkey() && !records.without_scripts.lock().contains(&source.id);
        let third = source
            .entries()
            .find(|node| node.is_primary() && node.is_reachable() && ![&source.id, &target.id].contains(&&node.id));
        let redirect = third.filter(|_| can_guard).map(|node| &node.id);
        // Without a deadline, each queued `MIGRATE` to an unresponsive target would block the source again, until the
        // cluster marks the source as failed.
        let deadline_ms = deadline_ms(source);
        let cluster = &job.cluster;
        let node = &source.id;
        let history = &source.history;
        Self { records, cluster, node, redirect, deadline_ms, history, trusted }
    }

    /// Wraps a `MIGRATE` whose last `keys` arguments are key names.
    pub(crate) fn wrap(&self, migrate: Cmd, slot: Slot, keys: usize) -> Cmd {
        let Some(redirect) = self.redirect else { return migrate };
        let words: Vec<&[u8]> = migrate
            .args_iter()
            .filter_map(|word| if let Arg::Simple(word) = word { Some(word) } else { None })
            .collect();
        let has_password = words.iter().any(|word| [&b"AUTH"[..], b"AUTH2"].contains(word));
        let padding = if has_password { SLOWLOG_ARGS - PREFIX_ARGS } else { 0 };
        // Lua counts `ARGV` from 1, and the script's five parameters come first.
        let command_start = 6 + padding;
        let mut eval = command(&["EVAL", SCRIPT, "0"]);
        eval.arg(slot.get())
            .arg(redirect.as_str())
            .arg(command_start + words.len() - keys)
            .arg(command_start)
            .arg(self.deadline_ms);
        for _ in 0..padding {
            eval.arg("");
        }
        eval.arg(words);
        eval
    }

    /// Classifies the error reply to a `MIGRATE`. If the guard script redirected the slot to a third primary, records
    /// which of `keys` may have stale copies on the target.
    pub(crate) fn record_error<'k>(
        &self,
        slot: Slot,
        keys: impl Iterator<Item = &'k [u8]>,
        error_reply: &ErrorReply,
    ) -> GuardOutcome {
        let Some(redirect) = self.redirect else { return GuardOutcome::Other };
        if error_reply.is_script_rejection() {
            self.records.without_scripts.lock().insert(self.node.clone());
            return GuardOutcome::Unguarded;
        }
        let Some(remaining) = parse_remaining(error_reply.text()) else { return GuardOutcome::Other };
        // The target's copies are known to be stale only if the source has not restarted or failed over since the
        // target had no keys in the slot. Otherwise they may be the newer ones. No key is then recorded for deletion,
        // and `complete = false` makes `clear` warn about the slot.
        let is_source_newer = self.trusted.get(&slot).is_some_and(|history| history.as_deref() == Some(self.history));
        let remaining = keys.zip(remaining.bytes()).filter(|(_, exists)| is_source_newer && *exists == b'1');
        let remaining = remaining.map(|(key, _)| key.to_vec());
        let new = || InDoubtSlot {
            node: self.node.clone(),
            redirect: redirect.clone(),
            keys: BTreeSet::new(),
            may_arrive: false,
            complete: true,
        };
        let mut slots = self.records.slots.lock();
        let record = slots.entry((self.cluster.clone(), slot)).or_insert_with(new);
        // A record with another source or third primary stems from an earlier failure, and is outdated.
        if record.node != *self.node || record.redirect != *redirect {
            *record = new();
        }
        record.keys.extend(remaining);
        record.complete &= is_source_newer;
        let may_arrive = error_reply.text().contains("IOERR");
        record.may_arrive |= may_arrive;
        if may_arrive { GuardOutcome::InDoubt } else { GuardOutcome::Rejected }
    }
}

/// Returns the server's error without the script's status fields.
pub(crate) fn server_message(error_reply: &ErrorReply) -> String {
    let message = error_reply.to_string();
    message.split(STATUS_MARKER).next().unwrap_or_default().to_owned()
}

/// Parses the guard script's error. Returns one digit per key of the batch, where `1` means that the key remains on the
/// source. Returns `None` if the script did not redirect the slot.
fn parse_remaining(message: &str) -> Option<&str> {
    message.split_once(STATUS_MARKER)?.1.strip_prefix("1 left=")
}

/// Finds those of `slots` that are in doubt, which means that the guard script has redirected them to a third node.
///
/// Such a slot is `MIGRATING` to a third node that neither has the slot open nor holds keys in it. If another tool were
/// migrating the slot, that node would have a flag or keys. If the third node is unreachable, the slot counts as in
/// doubt if `other` is importing it.
///
/// `owner` is the primary that owns the slots, and `other` is the second primary of the move. `shards` has the node IDs
/// of their two shards, in any order.
pub(crate) async fn find_redirected(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    owner: &NodeProbe,
    other: &NodeProbe,
    shards: [&[NodeId]; 2],
    slots: &[Slot],
) -> BTreeSet<Slot> {
    // Group the slots that `owner` redirects to a node outside both shards by that node.
    let mut open: BTreeMap<&NodeId, Vec<Slot>> = BTreeMap::new();
    for slot in slots {
        if let Some(Flag::Migrating(to)) = owner.flag(*slot)
            && !shards.iter().any(|shard| shard.contains(to))
        {
            open.entry(to).or_default().push(*slot);
        }
    }
    let mut redirected = BTreeSet::new();
    for (to, slots) in open {
        // A slot with a matching record needs no further evidence. For the others, ask the third node.
        let is_known = |record: InDoubtSlot| record.node == owner.id && record.redirect == *to;
        let known = |slot: &Slot| records.get(job, *slot).is_some_and(is_known);
        let (recorded, others): (Vec<Slot>, Vec<Slot>) = slots.into_iter().partition(known);
        redirected.extend(recorded);
        let node = job.topology.shards.iter().flat_map(members).find(|node| node.id == *to);
        if others.is_empty() {
            continue;
        }
        let probe_third = async {
            let conn = pool.shared(&job.cluster, node?).await.ok()?;
            NodeProbe::fetch(&conn, node?, &others).await.ok()
        };
        let third = probe_third.await;
        let is_owner_shard =
            |from: &NodeId| shards.iter().any(|shard| shard.contains(&owner.id) && shard.contains(from));
        redirected.extend(others.into_iter().filter(|slot| match &third {
            Some(third) => third.flag(*slot).is_none() && third.slot_state(*slot).keys == 0,
            None => matches!(other.flag(*slot), Some(Flag::Importing(from)) if is_owner_shard(from)),
        }));
    }
    redirected
}

/// Deletes the stale copies that a failed `MIGRATE` left on the target. Affects only those `slots` that the source now
/// redirects to a third node. Must run before clients are sent to the target again, and before a rollback moves keys
/// back.
///
/// The caller sets `MIGRATING` to the target again afterwards.
pub(crate) async fn resolve_in_doubt(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    slots: &[Slot],
) -> Result<(), NodeError> {
    let redirect = |slot: &Slot| match source.flag(*slot) {
        Some(Flag::Migrating(to)) if *to != target.id => Some(to.clone()),
        _ => None,
    };
    let redirected: Vec<(Slot, NodeId)> = slots.iter().filter_map(|slot| Some((*slot, redirect(slot)?))).collect();
    // Forget the in-doubt records of slots that are no longer redirected to a third node.
    for slot in slots.iter().filter(|slot| !redirected.iter().any(|(redirected, _)| redirected == *slot)) {
        records.slots.lock().remove(&(job.cluster.clone(), *slot));
    }
    clear(pool, records, job, source, target, &redirected).await
}

/// Removes stale copies after the target rejected a batch, and marks the slots as `MIGRATING` to the target again. This
/// must happen immediately: the migration may stop here, and clients need the keys that have already moved.
pub(crate) async fn resume(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    slots: &BTreeSet<Slot>,
) -> Result<(), NodeError> {
    let redirect = |slot: &Slot| Some((*slot, records.get(job, *slot)?.redirect));
    let redirected: Vec<(Slot, NodeId)> = slots.iter().filter_map(redirect).collect();
    if redirected.is_empty() {
        return Ok(());
    }
    clear(pool, records, job, source, target, &redirected).await?;
    let conn = pool.shared(&job.cluster, &source.node).await?;
    let open = redirected.iter().map(|(slot, _)| set_slot(*slot, SetSlot::Migrating(&target.id))).collect();
    for reply in conn.pipeline(open, conn.timeout()).await? {
        reply.map_err(|error_reply| conn.reply_error(error_reply))?;
    }
    Ok(())
}

/// Discards the target's unread `RESTORE-ASKING` commands and deletes its stale copies. Missing permissions cause only
/// a warning: an error would leave the slots redirected to the third node, so clients could not reach the migrated
/// keys.
///
/// `redirected` has each slot with the node to which the source redirects it. The slots' records are removed.
async fn clear(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    redirected: &[(Slot, NodeId)],
) -> Result<(), NodeError> {
    if redirected.is_empty() {
        return Ok(());
    }
    // Wait until this controller is sure that it is still the Raft leader. A former leader must not delete keys.
    job.lease.held().await;
    let slots = format_slots(&redirected.iter().map(|(slot, _)| *slot).collect::<Vec<_>>());
    let node = &target.node;
    // Pair each slot with its record, if there is one.
    let with_record = |(slot, redirect): &(Slot, NodeId)| {
        // Ignore recorded keys if the record names another source or third node. It then stems from an earlier failure,
        // and clients may have written those keys on the target since.
        let is_current = |record: &InDoubtSlot| record.node == source.id && record.redirect == *redirect;
        (*slot, records.get(job, *slot).filter(is_current))
    };
    let slot_records: Vec<(Slot, Option<InDoubtSlot>)> = redirected.iter().map(with_record).collect();
    // Discard pending commands before deleting, or a late one could restore a deleted copy. Without a record, it is
    // unknown whether any are pending.
    if slot_records.iter().any(|(_, record)| record.as_ref().is_none_or(|record| record.may_arrive)) {
        match discard_pending_restores(pool, job, source, target).await {
            Err(NodeError::Permanent(reason)) => job.warn(&format!(
                "{slots}: keys sent to {node} earlier may still arrive, so keys that clients delete may \
             reappear: {reason}"
            )),
            result => result?,
        }
    }
    // Warn about slots whose stale copies cannot all be identified. Skip a slot that has no record and is `MIGRATING`
    // to another node of the target shard: a failover caused that state, not an interrupted `MIGRATE`.
    let target_shard = job.topology.shards.iter().map(member_ids).find(|ids| ids.contains(&target.id));
    let unknown = redirected.iter().zip(&slot_records).filter(|((_, redirect), (_, record))| match record {
        Some(record) => !record.complete,
        None => target_shard.as_ref().is_none_or(|ids| !ids.contains(redirect)),
    });
    warn_of_stale_copies(job, target, &unknown.map(|((slot, _), _)| *slot).collect());
    for (slot, record) in slot_records {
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

/// Warns that the target may keep copies from an interrupted `MIGRATE` that the driver cannot identify and remove.
pub(crate) fn warn_of_stale_copies(job: &Job, target: &NodeProbe, slots: &SlotSet) {
    if !slots.is_empty() {
        job.warn(&format!(
            "slots {slots}: a MIGRATE to {} was interrupted and its outcome is unknown; keys that clients deleted \
             during the interruption may reappear",
            target.node
        ));
    }
}

/// Ensures that the target executes no further commands from earlier `MIGRATE` calls.
async fn discard_pending_restores(
    pool: &ConnectionPool,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
) -> Result<(), NodeError> {
    // Servers accept connections in order. Once this new connection works, the target has also accepted the source's
    // earlier `MIGRATE` connection.
    let conn = pool.connect(&job.cluster, &target.node).await?;
    let from = pool.shared(&job.cluster, &source.node).await.ok().map(|conn| conn.ip().to_string());
    for _ in 0..CLIENT_SCANS {
        kill_restore_clients(&conn, from.as_deref()).await?;
    }
    Ok(())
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
    // Delete nothing if the target (`state.me`) owns the slot, because clients may have written to its copies.
    if keys.is_empty() || state.owner.as_ref() == Some(&state.me) {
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

/// Kills the incoming `MIGRATE` connections that are older than `conn`, which discards their unread commands. Kills
/// only those from the source's IP address, `from`. If there are none, kills those from every address, because the
/// source may connect from another one. Sources reconnect automatically.
async fn kill_restore_clients(conn: &Connection, from: Option<&str>) -> Result<(), NodeError> {
    // Clients with a lower ID connected before `conn`. If `CLIENT ID` is denied, all clients count as older.
    let newest = conn.request(&command(&["CLIENT", "ID"]), conn.timeout()).await?.ok().and_then(|id| number(&id));
    let clients = conn.call(&command(&["CLIENT", "LIST"])).await?;
    let clients = text(&clients).ok_or_else(|| conn.unexpected("list of clients"))?;
    let is_older = |line: &&str| {
        let id = client_field(line, "id").and_then(|id| id.parse::<u64>().ok());
        newest.is_none_or(|newest| id.is_some_and(|id| id < newest))
    };
    let is_from =
        |line: &&str| client_field(line, "addr").and_then(|address| address.rsplit_once(':')).map(|(ip, _)| ip) == from;
    let restoring: Vec<&str> = clients.lines().filter(|line| is_restore_client(line)).filter(is_older).collect();
    let is_known = restoring.iter().any(is_from);
    let kills: Vec<Cmd> = restoring
        .into_iter()
        .filter(|line| !is_known || is_from(line))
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
