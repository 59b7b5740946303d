//! Gives a lower bound on the *stray keys* of a server, which are in slots that it does not own.

use crate::redis::conn::reply::field;
use crate::redis::info::databases;

/// Returns a lower bound on the keys that a server holds in slots that it does not own. `owned` is the key count of all
/// of its own slots, which was read between the `INFO` replies `before` and `after`.
///
/// For example, `INFO` shows 1,000 keys both times, and the owned slots have 900. If 30 writes, expirations and
/// evictions happened in between, each may have removed a key before it was counted. At least 70 keys are then stray.
///
/// Redis 8.4 and later report no keys for a slot that they do not own, so those slots cannot be counted directly.
pub(super) fn count_stray_keys(before: &str, owned: u64, after: &str) -> u64 {
    // After an atomic migration, Redis deletes the source's keys in the background. Those are not stray keys.
    if field(before, "cluster_slot_migration_active_trim_running") == Some("1") {
        return 0;
    }
    let increase = |name| {
        let value = |info| field(info, name)?.parse::<u64>().ok();
        value(after)?.checked_sub(value(before)?)
    };
    let counters = ["rdb_changes_since_last_save", "expired_keys", "evicted_keys"];
    // If a counter is missing, or a save has reset it, the only safe lower bound is 0.
    let Some(removed) = counters.into_iter().map(increase).sum::<Option<u64>>() else { return 0 };
    let total = |info| databases(info).values().sum::<u64>();
    total(before).min(total(after)).saturating_sub(owned).saturating_sub(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_removals_are_not_stray_keys() {
        let info = |changes: u64, expired: u64| {
            format!(
                "rdb_changes_since_last_save:{changes}\r\nexpired_keys:{expired}\r\nevicted_keys:0\r\n\
                 db0:keys=90,expires=0\r\ndb2:keys=10,expires=0\r\n"
            )
        };
        assert_eq!(count_stray_keys(&info(7, 1), 60, &info(7, 1)), 40);
        assert_eq!(count_stray_keys(&info(7, 1), 60, &info(37, 5)), 6);
        assert_eq!(count_stray_keys(&info(7, 1), 100, &info(7, 1)), 0);
        // A snapshot has reset the change counter.
        assert_eq!(count_stray_keys(&info(7, 1), 60, &info(0, 1)), 0);
    }
}
