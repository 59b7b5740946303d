//! The *guard*, a Lua script around `MIGRATE` that keeps clients away from the copies that a failure leaves on the
//! target.
//!
//! After an I/O error, both nodes may have the keys. That is also possible if the source reuses a connection and the
//! target rejects its `AUTH` or `SELECT`. In both cases, the script sets the slot to `MIGRATING` to a third primary
//! before any client command can run, and reports which keys the source still has.

use std::collections::BTreeSet;

use redis::{Arg, Cmd};
use slotkeeper_core::domain::{ClusterName, NodeId, Slot};

use crate::Job;
use crate::redis::conn::error::ErrorReply;
use crate::redis::conn::reply::command;
use crate::redis::deadline::{deadline_check, deadline_ms};
use crate::redis::keys::newer_copies::NewerCopies;
use crate::redis::migration_state::{InDoubtSlot, InDoubtSlots};
use crate::redis::probe::NodeProbe;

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
/// The number of arguments before `ARGV`: `EVAL`, the script and the key count.
const EVAL_ARGS: usize = 3;
/// The number of values in `ARGV` before the padding.
const SCRIPT_PARAMETERS: usize = 5;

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
    /// The primary to which the script redirects clients. `None` if `MIGRATE` must run without the script.
    third_primary: Option<&'a NodeId>,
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
        source: &'a NodeProbe,
        target: &'a NodeProbe,
        returns_keys: bool,
        newer_copies: &'a NewerCopies,
    ) -> Self {
        // No redirect can keep clients away from the slot's owner, and Valkey cannot run `SETSLOT` in a script.
        let can_guard = !returns_keys && !source.is_valkey() && !records.without_scripts.lock().contains(&source.id);
        let third = source
            .entries()
            .find(|node| node.is_primary() && node.is_reachable() && ![&source.id, &target.id].contains(&&node.id));
        let third_primary = third.filter(|_| can_guard).map(|node| &node.id);
        // Without a deadline, each queued `MIGRATE` to an unresponsive target would block the source again, until the
        // cluster marks the source as failed.
        let deadline_ms = deadline_ms(source);
        Self { records, cluster: &job.cluster, source, third_primary, deadline_ms, newer_copies }
    }

    /// Wraps a `MIGRATE` whose last `key_count` arguments are key names.
    pub(crate) fn wrap(&self, migrate: Cmd, slot: Slot, key_count: usize) -> Cmd {
        let Some(third_primary) = self.third_primary else { return migrate };
        let words: Vec<&[u8]> = migrate
            .args_iter()
            .filter_map(|word| if let Arg::Simple(word) = word { Some(word) } else { None })
            .collect();
        let has_password = words.iter().any(|word| [&b"AUTH"[..], b"AUTH2"].contains(word));
        let padding = if has_password { SLOWLOG_ARGS - EVAL_ARGS - SCRIPT_PARAMETERS } else { 0 };
        // Lua counts `ARGV` from 1.
        let command_index = 1 + SCRIPT_PARAMETERS + padding;
        let first_key_index = command_index + words.len() - key_count;
        let mut eval = command(&["EVAL", SCRIPT, "0"]);
        eval.arg(slot.get()).arg(third_primary.as_str()).arg(first_key_index).arg(command_index).arg(self.deadline_ms);
        for _ in 0..padding {
            eval.arg("");
        }
        eval.arg(words);
        eval
    }

    /// Classifies the error reply to a `MIGRATE`. If the script has redirected the slot, records which of `keys` may
    /// have stale copies on the target.
    pub(crate) fn record_error<'k>(
        &self,
        slot: Slot,
        keys: impl Iterator<Item = &'k [u8]>,
        error_reply: &ErrorReply,
    ) -> GuardOutcome {
        let Some(third_primary) = self.third_primary else { return GuardOutcome::Other };
        if error_reply.is_script_rejection() {
            self.records.without_scripts.lock().insert(self.source.id.clone());
            return GuardOutcome::ScriptRejected;
        }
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
}
