//! Puts copies of keys back on a primary that may lack them. Existing keys are left to `compare`.

use std::time::Instant;

use redis::{Cmd, Value};
use slotkeeper_core::domain::{NodeId, Slot, SlotSet, plural};

use super::compare::{COPY_PREFIX, Existing, examine};
use super::{KeyCopy, dump_reply_limit};
use crate::redis::conn::connection::{Connection, reply};
use crate::redis::conn::error::{ConnectionError, ErrorReply, Reply};
use crate::redis::conn::last_keys::look_up;
use crate::redis::conn::reply::{command, format_key, number};
use crate::redis::deadline::{deadline_check, deadline_ms};
use crate::redis::keys::transit::is_mostly_lost;
use crate::redis::probe::NodeProbe;
use crate::{Job, Loss};

/// Restores keys on the owner of a `MIGRATING` slot, which would redirect the commands. No client sees the slot closed.
///
/// `ARGV` holds the deadline, the slot and the node to which it redirects, and then each key's name, TTL and dump.
const MIGRATING_SCRIPT: &str = concat!(
    deadline_check!("1"),
    "\
redis.call('CLUSTER', 'SETSLOT', ARGV[2], 'STABLE')
local replies = {}
for at = 4, #ARGV, 3 do replies[#replies + 1] = redis.pcall('RESTORE-ASKING', ARGV[at], ARGV[at + 1], ARGV[at + 2]) end
redis.call('CLUSTER', 'SETSLOT', ARGV[2], 'MIGRATING', ARGV[3])
return replies"
);

/// What it means if the primary has a key already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expectation {
    /// The primary has received none of the keys, so a client has written that one.
    NoKeys,
    /// It may have received the first keys, each of them whole.
    FirstKeys,
    /// It may have received any keys of a transfer, and one of them only in part.
    AnyParts,
    /// Like `AnyParts`, but it lacks most of the keys, so a client has probably written one that differs.
    FewParts,
}

impl Expectation {
    pub(super) const fn is_transfer(self) -> bool {
        matches!(self, Self::AnyParts | Self::FewParts)
    }
}

/// What a restore has done and found so far.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) restored_keys: u64,
    pub(crate) restored_slots: SlotSet,
    /// The missing keys that have no copy, or whose copy the server cannot read.
    pub(crate) missing: Vec<Vec<u8>>,
    /// The keys whose copies are now stored beside them.
    pub(crate) conflicting: Vec<Vec<u8>>,
}

impl Findings {
    pub(super) fn add_restored(&mut self, slot: Slot) {
        self.restored_keys += 1;
        self.restored_slots.insert(slot);
    }

    /// Reports the keys that could not be put back. `event` describes the failover.
    pub(crate) fn report_losses(&self, job: &Job, event: &str) {
        let count = |keys: &[Vec<u8>]| plural(keys.len() as u64, "key");
        let message = format!(
            "{event}, and {} that no replica had confirmed could not be put back; that is a loss unless clients \
             deleted them",
            count(&self.missing)
        );
        report_keys(job, &self.missing, &message);
        let message = format!(
            "{event}, and the old values of {} may be lost, because clients have changed what arrived or have written \
             first; each old value is now in a key whose name starts with {COPY_PREFIX}",
            count(&self.conflicting)
        );
        report_keys(job, &self.conflicting, &message);
    }
}

fn report_keys(job: &Job, names: &[Vec<u8>], message: &str) {
    if !names.is_empty() {
        let slots = names.iter().map(|name| Slot::of_key(name)).collect();
        let mut report = Loss::Possible.to_report(job.action.id, &slots, message);
        report.keys = names.iter().map(|name| format_key(name)).collect();
        job.progress.queue_loss(job.direction, report);
    }
}

/// Returns those of `keys` that the server does not have. It must own or import their slots.
pub(crate) async fn find_absent(conn: &Connection, mut keys: Vec<KeyCopy>) -> Result<Vec<KeyCopy>, ConnectionError> {
    let names: Vec<&[u8]> = keys.iter().map(|key| key.name.as_slice()).collect();
    let mut replies = look_up(conn, &names).await?.into_iter();
    // `look_up` sends `MEMORY USAGE`, so a number means that the server has the key.
    keys.retain(|_| replies.next().and_then(Result::ok).as_ref().and_then(number).is_none());
    Ok(keys)
}

/// Restores those of `keys` that the server lacks. It must own or import their slots.
///
/// # Errors
/// Fails if the server is unreachable or refuses writes for now. The call can then be repeated.
pub(crate) async fn put_back(
    conn: &Connection,
    mut keys: Vec<KeyCopy>,
    expectation: &mut Expectation,
    findings: &mut Findings,
) -> Result<(), ConnectionError> {
    let now = Instant::now();
    keys.retain(|key| !key.has_expired(now));
    let replies = send(conn, keys.iter().map(|key| restore_or_find(key, &key.name, now)).collect(), &keys).await?;

    let mut refusal = None;
    let mut missing = Vec::new();
    let mut existing = Vec::new();
    for (key, reply) in keys.iter().zip(replies) {
        let was_absent = match classify(key, reply) {
            Outcome::Restored => {
                findings.add_restored(key.slot());
                true
            }
            Outcome::Missing => {
                missing.push(key.name.clone());
                true
            }
            Outcome::Exists => {
                existing.push(Existing { copy: key, expectation: *expectation });
                false
            }
            Outcome::Refused(error) => {
                refusal = Some(error);
                false
            }
        };
        if was_absent && *expectation == Expectation::FirstKeys {
            *expectation = Expectation::NoKeys;
        }
    }
    if let Some(error) = refusal {
        return Err(conn.reply_error(error));
    }
    // A transfer arrives slot by slot. If most of these keys were absent, it was cut off before the others too.
    if expectation.is_transfer() && is_mostly_lost(existing.len() as u64, keys.len() as u64) {
        for key in &mut existing {
            key.expectation = Expectation::FewParts;
        }
    }
    examine(conn, existing, findings).await?;
    findings.missing.extend(missing);
    Ok(())
}

/// Restores those of `keys` that `owner` lacks, in a `slot` that is `MIGRATING` to `redirect`.
///
/// # Errors
/// Fails if the server is unreachable, or refuses the script or a write. Valkey allows no `SETSLOT` in a script.
pub(crate) async fn put_back_while_migrating(
    conn: &Connection,
    owner: &NodeProbe,
    (slot, redirect): (Slot, &NodeId),
    keys: &[&KeyCopy],
    findings: &mut Findings,
) -> Result<(), ConnectionError> {
    let now = Instant::now();
    let mut eval = command(&["EVAL", MIGRATING_SCRIPT, "0"]);
    eval.arg(deadline_ms(owner)).arg(slot.get()).arg(redirect.as_str());
    // An empty dump gets `BUSYKEY` if the key exists, and otherwise the same error as one that is unreadable.
    for key in keys {
        eval.arg(key.name.as_slice()).arg(key.ttl_argument(now)).arg(key.dump.as_deref().unwrap_or_default());
    }
    let script_reply = send(conn, vec![eval], keys.iter().copied()).await?.pop();
    let Some(Value::Array(replies)) = script_reply.transpose().map_err(|error| conn.reply_error(error))? else {
        return Err(conn.unexpected("list of replies"));
    };
    for (key, value) in keys.iter().zip(replies) {
        match classify(key, reply(value)) {
            Outcome::Restored => findings.add_restored(slot),
            Outcome::Missing => findings.missing.push(key.name.clone()),
            // The `MIGRATE` has failed, or the owner has failed over.
            Outcome::Exists => {}
            Outcome::Refused(error) => return Err(conn.reply_error(error)),
        }
    }
    Ok(())
}

/// Builds the command that restores `key` as `name` unless that exists. Without a dump, it only looks for the key.
pub(super) fn restore_or_find(key: &KeyCopy, name: &[u8], now: Instant) -> Cmd {
    let Some(dump) = &key.dump else {
        let mut find = command(&["MEMORY", "USAGE"]);
        find.arg(name).arg("SAMPLES").arg(1);
        return find;
    };
    let mut restore = command(&["RESTORE-ASKING"]);
    restore.arg(name).arg(key.ttl_argument(now)).arg(dump.as_slice());
    restore
}

/// Sends each command after `ASKING`, and returns the replies to the commands. They carry or read the values of `keys`.
pub(super) async fn send<'a>(
    conn: &Connection,
    commands: Vec<Cmd>,
    keys: impl IntoIterator<Item = &'a KeyCopy>,
) -> Result<Vec<Reply>, ConnectionError> {
    let bytes: u64 = keys.into_iter().filter_map(|key| key.dump.as_ref()).map(|dump| dump.len() as u64).sum();
    let commands = commands.into_iter().flat_map(|inner| [command(&["ASKING"]), inner]).collect();
    conn.raise_reply_limit(dump_reply_limit(bytes));
    // A slow link gets a second for each further megabyte.
    let time_limit = conn.timeout() + std::time::Duration::from_micros(bytes);
    Ok(conn.pipeline(commands, time_limit).await?.into_iter().skip(1).step_by(2).collect())
}

pub(super) enum Outcome {
    Restored,
    Exists,
    Missing,
    Refused(ErrorReply),
}

pub(super) fn classify(key: &KeyCopy, reply: Reply) -> Outcome {
    match reply {
        Ok(_) if key.dump.is_some() => Outcome::Restored,
        Ok(size) if number(&size).is_some() => Outcome::Exists,
        Err(error) if error.code() == "BUSYKEY" => Outcome::Exists,
        // `ERR` means that the server cannot read the dump, for example because it is older than the source.
        Err(error) if error.code() != "ERR" => Outcome::Refused(error),
        _ => Outcome::Missing,
    }
}
