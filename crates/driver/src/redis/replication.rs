//! Reads `INFO` to judge a replica whose link to its primary is down, for example during a full sync.
//!
//! Actions that wait for a replica use [`measure_sync`] to tell a full sync that advances from one that stalls or keeps
//! starting over. [`can_be_elected`] tells whether such a replica could still replace its primary.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Node, Remedy};
use tokio::time::Instant;

use super::conn::pool::ConnectionPool;
use super::conn::reply::{command, field, text};
use super::info::Info;
use crate::progress::{STALLED_AFTER, SyncWait};
use crate::{Job, Reason};

/// The settings that [`can_be_elected`] needs, under the names that every supported server accepts.
pub(super) const ELECTION_SETTINGS: [&str; 4] =
    ["cluster-slave-no-failover", "cluster-slave-validity-factor", "cluster-node-timeout", "repl-ping-slave-period"];

/// Returns whether a replica would stand for election if its primary failed now. `info` is its `INFO replication`. What
/// cannot be read counts in favor. See `clusterHandleSlaveFailover` in Redis 7.0.
pub(super) fn can_be_elected(info: &str, settings: &BTreeMap<&str, String>) -> bool {
    let [no_failover, factor, node_timeout_ms, ping_period_s] = ELECTION_SETTINGS.map(|name| settings.get(name));
    if no_failover.is_some_and(|value| value == "yes") {
        return false;
    }
    let number = |value: Option<&String>| value?.parse::<i64>().ok();
    // A replica does not stand if its link has been down for longer than the node timeout times the validity factor,
    // plus one node timeout and one ping period. The result is `None` if the link is up, a value is unknown, or the
    // factor is 0, which turns the rule off.
    let is_outdated = || {
        let down_s: i64 = field(info, "master_link_down_since_seconds")?.parse().ok()?;
        let factor = number(factor).filter(|factor| *factor > 0)?;
        let timeouts_s = number(node_timeout_ms)?.checked_mul(factor.checked_add(1)?)? / 1000;
        // The server reports -1 if the link was never up.
        Some(down_s < 0 || down_s > timeouts_s.checked_add(number(ping_period_s)?)?)
    };
    is_outdated() != Some(true)
}

/// Returns whether the `INFO replication` of a primary lists a replica that waits for or receives a full copy.
///
/// Until the snapshot begins, that replica reports only that its link is down. The primary's list cannot be matched to
/// a node, because address translation changes both the IP address and the port.
pub(super) fn serves_full_sync(info: &str) -> bool {
    info.lines().any(|line| line.starts_with("slave") && line.contains(",state=") && !line.contains(",state=online"))
}

impl SyncWait {
    /// Begins a wait. A `SyncWait` is what one action remembers between two polls of a full sync: the time of the last
    /// poll (`seen_at`), how far the sync had come (`position`), when that last changed (`progressed_at`), and the
    /// primary's counter `sync_full` at the first poll (`full_syncs_before`).
    fn start() -> Self {
        Self { seen_at: Instant::now(), progressed_at: Instant::now(), position: [None; 3], full_syncs_before: None }
    }

    /// Records how far the sync has come, and when it last advanced. If the primary keeps starting syncs over, returns
    /// how many it has started during this wait.
    fn update(&mut self, replica: &Info<'_>, primary: &Info<'_>) -> Option<u64> {
        self.seen_at = Instant::now();
        let full_syncs = primary.number("sync_full");
        self.full_syncs_before = self.full_syncs_before.or(full_syncs);
        let started_during_wait =
            full_syncs.zip(self.full_syncs_before).map(|(now, before)| now.saturating_sub(before));
        // Each replica may need one full sync. More than that means that syncs start over.
        let repeats =
            started_during_wait.filter(|count| *count > primary.number("connected_slaves").unwrap_or(0).max(1));
        // A sync has three phases: the primary writes a snapshot, transfers it, and the replica loads it. Each field is
        // `None` if `INFO` lacks it. Arrays compare from the left, so the last phase comes first. For example,
        // `[Some(1), None, None]` (loading) is further than `[None, Some(900), None]` (transfer).
        let position = [
            replica.number("loading_loaded_bytes"),
            replica.number("master_sync_read_bytes"),
            primary.number("current_save_keys_processed"),
        ];
        // A lower position means that a new sync has begun. If syncs keep starting over, one makes progress only when
        // it gets further than those before it.
        let has_advanced = position > self.position;
        let is_new_sync = position < self.position && repeats.is_none();
        if has_advanced || is_new_sync {
            self.position = position;
            self.progressed_at = self.seen_at;
        }
        repeats
    }
}

/// Returns how much of its full copy a replica has, as a suffix for a message.
pub(super) fn describe_received(replica: &Info<'_>) -> String {
    match (replica.number("loading_loaded_bytes"), replica.number("master_sync_read_bytes")) {
        (Some(bytes), _) => format!(" ({} MiB loaded)", bytes >> 20),
        (None, Some(bytes)) => format!(" ({} MiB received)", bytes >> 20),
        (None, None) => String::new(),
    }
}

/// Returns the reply to `INFO`, or an empty text if there is none.
pub(super) async fn read_info(pool: &ConnectionPool, job: &Job, node: &Node) -> String {
    let Ok(conn) = pool.shared(&job.cluster, node).await else { return String::new() };
    let reply = conn.call(&command(&["INFO"])).await.ok();
    reply.as_ref().and_then(text).unwrap_or_default().to_owned()
}

/// Polls the full sync that the running action `job` waits for. Returns a message for the operator, and the time at
/// which the sync last advanced.
///
/// A full sync is normal, so the message comes with advice (a `Remedy`) only if syncs keep starting over, or if this
/// one has not advanced for `STALLED_AFTER`.
pub(super) async fn measure_sync(
    pool: &ConnectionPool,
    job: &Job,
    replica: &Node,
    primary: &Node,
) -> (Reason, Instant) {
    let (replica_info, primary_info) = futures::join!(read_info(pool, job, replica), read_info(pool, job, primary));
    let runs_as_primary = field(&replica_info, "role") == Some("master");
    let replica_info = Info::parse(&replica_info);
    // Continue the action's previous wait if it was polled recently. An older one was about another sync.
    let ongoing = job.progress.last_sync_wait(job.action.id).filter(|wait| wait.seen_at.elapsed() < STALLED_AFTER);
    let mut wait = ongoing.unwrap_or_else(SyncWait::start);
    let repeats = wait.update(&replica_info, &Info::parse(&primary_info));
    job.progress.record_sync_wait(job.action.id, wait);
    if runs_as_primary {
        let message = format!("replica {replica} runs as a primary, and receives no copy of {primary}");
        return (Reason::new(message, Remedy::Repair), wait.progressed_at);
    }
    let message =
        format!("replica {replica} is receiving a full copy of {primary}{}", describe_received(&replica_info));
    let remedy =
        Remedy::CheckSync { replica: replica.to_string(), primary: primary.into(), is_repeating: repeats.is_some() };
    let reason = match repeats {
        Some(count) => {
            Reason::new(format!("{message}, which has started a full sync {count} more times during this wait"), remedy)
        }
        None if wait.progressed_at.elapsed() >= STALLED_AFTER => Reason::new(message, remedy),
        None => message.into(),
    };
    (reason, wait.progressed_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_sync_makes_progress_only_beyond_the_earlier_ones() {
        let mut wait = SyncWait::start();
        for (full_syncs, bytes, expected) in [
            (7, 50, (None, true)),
            (7, 50, (None, false)),
            (8, 10, (None, true)),
            (8, 50, (None, true)),
            (9, 10, (Some(2), false)),
            (9, 50, (Some(2), false)),
            (9, 60, (Some(2), true)),
        ] {
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
            let replica = format!("master_sync_read_bytes:{bytes}");
            let primary = format!("sync_full:{full_syncs}\r\nconnected_slaves:1");
            let repeats = wait.update(&Info::parse(&replica), &Info::parse(&primary));
            assert_eq!((repeats, wait.progressed_at == Instant::now()), expected, "{full_syncs} {bytes}");
        }
    }

    #[test]
    fn replica_stands_for_election_unless_it_is_known_not_to() {
        let defaults = ["no", "10", "15000", "10"];
        // redis.conf gives the limit as 15 s * 10 + 10 s. The server first subtracts one node timeout from the age.
        for (down_s, values, expected) in [
            ("175", &defaults[..], true),
            ("176", &defaults, false),
            ("-1", &defaults, false),
            ("", &defaults, true),
            ("-1", &["no", "0", "15000", "10"], true),
            ("-1", &[], true),
            ("1", &["yes"], false),
        ] {
            let info = format!("master_link_down_since_seconds:{down_s}\r\n");
            let settings = ELECTION_SETTINGS.into_iter().zip(values.iter().map(ToString::to_string)).collect();
            assert_eq!(can_be_elected(&info, &settings), expected, "{down_s} {values:?}");
        }
    }
}
