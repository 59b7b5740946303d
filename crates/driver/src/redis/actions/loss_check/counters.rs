//! Reads a server's statistics, and derives from them how many keys clients, expiry and eviction may have removed.
//!
//! The servers count deletions per node, not per slot, so this gives only a lower bound on the lost keys.
//! Suppose that two slots have shrunk by 100 and by 5 keys, while the servers have counted one `DEL` and 2 expired
//! keys. One `DEL` can name any number of keys of one slot, so it may explain the 100. Expiry explains 2 more. At least
//! 3 keys are lost.

use std::collections::BTreeMap;

use redis::Value;

use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::{command, field, list, text};
use crate::redis::probe::NodeError;

/// The `INFO stats` counters for expiry and eviction. Each increment accounts for at most one removed key.
const REMOVAL_COUNTERS: [&str; 4] = ["expired_keys", "evicted_keys", "expired_subkeys", "expired_fields"];

/// Write commands that do not reduce the number of keys in the cluster. The check assumes that every other write
/// command can delete keys.
const NON_DELETING_WRITES: &str = "append decr decrby function|restore geoadd getset hincrby hincrbyfloat hmset hset \
    hsetnx incr incrby incrbyfloat linsert lpush lset migrate mset msetnx pfadd psetex restore restore-asking rpush \
    sadd set setbit setex setnx setrange xadd zadd zincrby";

/// Cumulative statistics of one server process.
#[derive(Clone, Debug, Default)]
pub(super) struct Counters {
    pub(super) run_id: String,
    /// Keys removed by expiry or eviction.
    removed: u64,
    /// The counter `unexpected_error_replies`.
    pub(super) rejected_writes: u64,
    /// The number of calls of each command, from `INFO commandstats`.
    calls: BTreeMap<String, u64>,
}

impl Counters {
    pub(super) async fn read(conn: &Connection) -> Result<Self, NodeError> {
        let queries = ["server", "stats", "commandstats"].map(|section| command(&["INFO", section]));
        let mut info = String::new();
        for reply in conn.pipeline(queries.into(), conn.timeout()).await? {
            let reply = reply.map_err(|error| conn.reply_error(error))?;
            info.push_str(text(&reply).ok_or_else(|| conn.unexpected("INFO"))?);
        }
        // A server omits the counters of features that it does not have.
        let counter = |name| field(&info, name).and_then(|value| value.parse().ok()).unwrap_or(0);
        let calls = info.lines().filter_map(|line| {
            let (name, stats) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
            Some((name.to_owned(), stats.split(',').next()?.parse().ok()?))
        });
        Ok(Self {
            run_id: field(&info, "run_id").ok_or_else(|| conn.unexpected("run_id"))?.to_owned(),
            removed: REMOVAL_COUNTERS.into_iter().map(counter).fold(0, u64::saturating_add),
            rejected_writes: counter("unexpected_error_replies"),
            calls: calls.collect(),
        })
    }

    /// Returns an upper bound on the keys that the counted events have removed, or `None` if the server does not report
    /// the flags of a command.
    pub(super) async fn bound_removals(mut self, conn: &Connection) -> Option<RemovalBound> {
        self.calls.retain(|name, calls| *calls > 0 && !NON_DELETING_WRITES.split(' ').any(|write| write == name));
        let queries = self.calls.keys().map(|name| command(&["COMMAND", "INFO", name])).collect();
        let replies = conn.pipeline(queries, conn.timeout()).await.ok()?;
        let mut commands = 0_u64;
        for ((name, calls), reply) in self.calls.into_iter().zip(replies) {
            if has_write_flag(&reply.ok()?)? {
                // `FLUSHALL` and `FLUSHDB` can empty every slot.
                commands = if name.contains("flush") { u64::MAX } else { commands.saturating_add(calls) };
            }
        }
        Some(RemovalBound { keys: self.removed, commands })
    }

    /// Returns the increase since `earlier`, or `None` if the server has restarted or reset its statistics.
    pub(super) fn since(&self, earlier: Option<&Self>) -> Option<Self> {
        let earlier = earlier.filter(|earlier| earlier.run_id == self.run_id)?;
        let mut increase = self.clone();
        increase.removed = self.removed.checked_sub(earlier.removed)?;
        increase.rejected_writes = self.rejected_writes.checked_sub(earlier.rejected_writes)?;
        for (name, before) in &earlier.calls {
            let calls = increase.calls.get_mut(name)?;
            *calls = calls.checked_sub(*before)?;
        }
        Some(increase)
    }
}

/// Returns whether the `COMMAND INFO` reply for one command has the `write` flag, or `None` if it has no flag list.
fn has_write_flag(reply: &Value) -> Option<bool> {
    let flags = list(list(list(reply)?.first()?)?.get(2)?)?;
    Some(flags.iter().any(|flag| text(flag) == Some("write")))
}

/// An upper bound on the keys that expiry, eviction and client commands removed. Missing keys within this bound do not
/// count as lost.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RemovalBound {
    /// The number of keys that may have been removed individually, for example by expiry, from any slot.
    keys: u64,
    /// The number of executed commands that can delete keys. Each can delete any number of keys, but from only one
    /// slot.
    commands: u64,
}

impl RemovalBound {
    pub(super) const fn plus(self, other: Self) -> Self {
        Self { keys: self.keys.saturating_add(other.keys), commands: self.commands.saturating_add(other.commands) }
    }

    /// Returns the minimum number of lost keys, given the decrease in the key count of each slot.
    pub(super) fn unexplained(self, mut decreases: Vec<u64>) -> u64 {
        decreases.sort_unstable();
        // Assume that each deleting command has emptied one of the slots that have shrunk most.
        let emptied = usize::try_from(self.commands).unwrap_or(usize::MAX);
        decreases.iter().rev().skip(emptied).sum::<u64>().saturating_sub(self.keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_explains_one_slot_and_expiry_one_key() {
        let unexplained = |keys, commands| RemovalBound { keys, commands }.unexplained(vec![5, 100, 2]);
        assert_eq!(unexplained(0, 0), 107);
        assert_eq!(unexplained(0, 1), 7);
        assert_eq!(unexplained(6, 1), 1);
        assert_eq!(unexplained(107, 0), 0);
        assert_eq!(unexplained(0, u64::MAX), 0);
    }
}
