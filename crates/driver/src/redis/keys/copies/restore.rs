//! Puts copies of keys back on a primary that may lack them, and overwrites nothing.
//!
//! A key that exists there can still have lost its old value. A client may have written it while it was missing, or an
//! atomic transfer may have been cut off in the middle of a large collection. The copy of such a key is stored beside
//! it, under [`COPY_PREFIX`], and the key is reported.

use std::time::Instant;

use redis::Cmd;
use slotkeeper_core::domain::{Slot, SlotSet, plural};

use super::{KeyCopy, dump_reply_limit, query_dump};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, ErrorReply, Reply};
use crate::redis::conn::last_keys::look_up;
use crate::redis::conn::reply::{bytes, command, format_key, number};
use crate::redis::keys::transit::is_mostly_lost;
use crate::{Job, Loss};

pub(crate) const COPY_PREFIX: &str = "slotkeeper:copy:";
/// The first byte of the dump of a string.
const STRING_TYPE: u8 = 0;

/// What it means if the primary has a key already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expectation {
    /// The primary has received none of the keys, so a client has written that one.
    NoKeys,
    /// It may have received the first keys, each of them whole.
    FirstKeys,
    /// It may have received any keys, and a collection only in part.
    AnyParts,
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
    /// Reports the keys that could not be put back. `event` describes the failover.
    pub(crate) fn report_losses(&self, job: &Job, event: &str) {
        let count = |keys: &[Vec<u8>]| plural(keys.len() as u64, "key");
        let message = format!(
            "{event}, and {} that no replica had confirmed could not be put back; that is a loss unless clients deleted \
             them",
            count(&self.missing)
        );
        report_keys(job, &self.missing, &message);
        let message = format!(
            "{event}, and {} arrived incomplete or had been written by clients before the old values were back; those \
             values are now in the keys {COPY_PREFIX}{{N}}:KEY",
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
    let commands = keys.iter().flat_map(|key| [command(&["ASKING"]), restore_or_find(key, &key.name, now)]);
    let replies = send(conn, commands.collect(), &keys).await?;

    let mut refusal = None;
    let mut missing = Vec::new();
    let mut existing = Vec::new();
    for (key, reply) in keys.iter().zip(replies) {
        let was_absent = match classify(key, reply) {
            Outcome::Restored => {
                findings.restored_keys += 1;
                findings.restored_slots.insert(key.slot());
                true
            }
            Outcome::Missing => {
                missing.push(key.name.clone());
                true
            }
            Outcome::Exists => {
                existing.push((key, *expectation));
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
    let was_cut_off = *expectation == Expectation::AnyParts && is_mostly_lost(existing.len() as u64, keys.len() as u64);
    let mut suspects = Vec::new();
    for (key, expectation) in existing {
        let expectation = if was_cut_off { Expectation::NoKeys } else { expectation };
        suspects.extend(may_conflict(key, expectation).then(|| (key.clone(), expectation)));
    }
    let conflicting = store_conflicting(conn, suspects).await?;
    findings.conflicting.extend(conflicting);
    findings.missing.extend(missing);
    Ok(())
}

/// Builds the command that restores `key` as `name` unless that exists. Without a dump, it only looks for the key.
fn restore_or_find(key: &KeyCopy, name: &[u8], now: Instant) -> Cmd {
    let Some(dump) = &key.dump else {
        let mut find = command(&["MEMORY", "USAGE"]);
        find.arg(name).arg("SAMPLES").arg(1);
        return find;
    };
    // A TTL of 0 means that the key does not expire.
    let ttl_ms = key.expires.map_or(0, |expires| (expires - now).as_millis().max(1));
    let mut restore = command(&["RESTORE-ASKING"]);
    restore.arg(name).arg(ttl_ms.to_string()).arg(dump.as_slice());
    restore
}

/// Sends one command for each of `keys`, each after `ASKING`, and returns the replies to those commands.
async fn send(conn: &Connection, commands: Vec<Cmd>, keys: &[KeyCopy]) -> Result<Vec<Reply>, ConnectionError> {
    let bytes: u64 = keys.iter().filter_map(|key| key.dump.as_ref()).map(|dump| dump.len() as u64).sum();
    conn.raise_reply_limit(dump_reply_limit(bytes));
    // A slow link gets a second for each further megabyte.
    let time_limit = conn.timeout() + std::time::Duration::from_micros(bytes);
    Ok(conn.pipeline(commands, time_limit).await?.into_iter().skip(1).step_by(2).collect())
}

enum Outcome {
    Restored,
    Exists,
    Missing,
    Refused(ErrorReply),
}

fn classify(key: &KeyCopy, reply: Reply) -> Outcome {
    match reply {
        Ok(_) if key.dump.is_some() => Outcome::Restored,
        Ok(size) if number(&size).is_some() => Outcome::Exists,
        Err(error) if error.code() == "BUSYKEY" => Outcome::Exists,
        // `ERR` means that the server cannot read the dump, for example because it is older than the source.
        Err(error) if error.code() != "ERR" => Outcome::Refused(error),
        _ => Outcome::Missing,
    }
}

/// Returns whether an existing key must be compared with its copy.
fn may_conflict(key: &KeyCopy, expectation: Expectation) -> bool {
    let Some(dump) = &key.dump else { return false };
    match expectation {
        Expectation::NoKeys => true,
        Expectation::FirstKeys => false,
        Expectation::AnyParts => dump.first() != Some(&STRING_TYPE),
    }
}

/// Compares existing keys with their copies, stores the copies of those in conflict, and returns their names.
async fn store_conflicting(
    conn: &Connection,
    suspects: Vec<(KeyCopy, Expectation)>,
) -> Result<Vec<Vec<u8>>, ConnectionError> {
    let (keys, expectations): (Vec<KeyCopy>, Vec<Expectation>) = suspects.into_iter().unzip();
    let queries = keys.iter().flat_map(|key| [command(&["ASKING"]), query_dump(&key.name)]);
    let replies = send(conn, queries.collect(), &keys).await?;
    let mut conflicting = Vec::new();
    for ((key, expectation), reply) in keys.into_iter().zip(expectations).zip(replies) {
        let reply = reply.map_err(|error| conn.reply_error(error))?;
        let (Some(present), Some(copy)) = (bytes(&reply), &key.dump) else { continue };
        // A key that has arrived may have had later writes, so only a smaller value shows that a part is missing.
        let is_conflict = if expectation == Expectation::NoKeys { present != copy } else { present.len() < copy.len() };
        if is_conflict {
            conflicting.push(key);
        }
    }
    let now = Instant::now();
    let mut commands = Vec::new();
    for keys in conflicting.chunk_by(|one, other| one.slot() == other.slot()) {
        let prefix = copy_prefix(keys[0].slot());
        for key in keys {
            commands
                .extend([command(&["ASKING"]), restore_or_find(key, &[prefix.as_bytes(), &key.name].concat(), now)]);
        }
    }
    for (key, reply) in conflicting.iter().zip(send(conn, commands, &conflicting).await?) {
        if let Outcome::Refused(error) = classify(key, reply) {
            return Err(conn.reply_error(error));
        }
    }
    Ok(conflicting.into_iter().map(|key| key.name).collect())
}

/// Returns a prefix that puts any name into `slot`, so that the operator can `RENAME` a copy to its key.
fn copy_prefix(slot: Slot) -> String {
    let tag = (0..u32::MAX).find(|tag| Slot::of_key(tag.to_string().as_bytes()) == slot);
    format!("{COPY_PREFIX}{{{}}}:", tag.expect("the numbers below 120,000 cover all slots"))
}
