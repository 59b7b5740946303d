//! Decides when to *purge* the Raft log, that is, to delete its oldest entries, which a snapshot has replaced. [`run`]
//! is a background task of every member, and takes the place of openraft's own purging.
//!
//! Every member retains a tail of the log for lagging followers, and all entries after the previous snapshot in case
//! the latest one is corrupt. The leader also retains entries for followers that are catching up; otherwise a slow
//! snapshot transfer would be followed by another, forever. Retention is bounded in both entries and bytes.
//!
//! For example, the snapshots end at 950 and 1000, and the tail has 100 entries. The log is then purged up to 900, or
//! only up to 700 if a follower has replicated that far.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use slotkeeper_core::domain::MemberId;
use tokio::time::sleep;

use super::config::Tuning;
use super::peer::outgoing::OutgoingSnapshots;
use super::state_machine::Core;
use super::store::Store;
use super::types::{LogId, Types};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The leader delays purging the log for a lagging follower only if that follower responded within this time.
const ACTIVE_WINDOW: Duration = Duration::from_secs(5);
/// For a lagging follower, the leader retains at most these multiples of `entries_kept` and `log_bytes`.
const MAX_RETENTION_FACTOR: u64 = 20;
const MAX_RETENTION_BYTES_FACTOR: u64 = 8;
/// Entries are purged in batches. The minimum batch is this many entries or an eighth of the retained entries,
/// whichever is less.
const BATCH_MAX: u64 = 256;

/// Purges the log periodically, and triggers a snapshot when the log exceeds its byte limit. Returns when Raft stops.
///
/// `core` is the handle of openraft, and `outgoing` tracks the snapshots that are being sent to followers.
pub(crate) async fn run(core: Core, outgoing: Arc<OutgoingSnapshots>, store: Store, tuning: Tuning) {
    let Tuning { entries_kept, log_bytes, .. } = tuning;
    // The last index whose purge was requested. openraft reports it as purged only later.
    let mut last_requested = 0;
    let mut snapshots = Snapshots::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let Some((log, applied)) = read_positions(&core, &store, &tuning, &mut snapshots) else { return };
        // Repeating the trigger is harmless: openraft ignores it while a snapshot is being built.
        if store.bytes_between(log.snapshot, applied) > log_bytes && core.trigger().snapshot().await.is_err() {
            return;
        }

        let batch_min = (log.retained / 8).clamp(1, BATCH_MAX);
        let upto_min = log.purged.max(last_requested) + batch_min;
        // Followers can only lower the limit, so they need not be considered if it is too low already.
        if log.local_purge_limit() < upto_min {
            continue;
        }
        let followers = list_active_followers(&core.metrics().borrow_watched(), &outgoing);
        let max_lag_entries = entries_kept.saturating_mul(MAX_RETENTION_FACTOR);
        let max_lag_bytes = log_bytes.saturating_mul(MAX_RETENTION_BYTES_FACTOR);
        let max_lag = store.entries_within(log.snapshot, max_lag_entries, max_lag_bytes);
        let upto = log.purge_limit(&followers, max_lag);
        if upto < upto_min {
            continue;
        }

        warn_about_lagging_followers(&log, &followers, upto);
        last_requested = upto;
        // openraft does not purge entries while it is sending them, so stop their replication first.
        outgoing.mark_purged(upto);
        if core.trigger().purge_log(upto).await.is_err() {
            return;
        }
    }
}

/// Returns the positions in the log and the applied index, or `None` if Raft has stopped.
fn read_positions(
    core: &Core,
    store: &Store,
    tuning: &Tuning,
    snapshots: &mut Snapshots,
) -> Option<(LogPositions, u64)> {
    let metrics = core.metrics();
    let now = metrics.borrow_watched();
    if now.running_state.is_err() {
        return None;
    }
    let snapshot = index(now.snapshot.as_ref());
    let retained = store.entries_within(snapshot, tuning.entries_kept, tuning.log_bytes);
    let previous = snapshots.previous(snapshot);
    let log = LogPositions { snapshot, previous, purged: index(now.purged.as_ref()), retained };
    Some((log, index(now.last_applied.as_ref())))
}

/// Returns the highest replicated log index of each follower that responded recently. A snapshot that is still being
/// sent counts as received.
fn list_active_followers(metrics: &RaftMetrics<Types>, outgoing: &OutgoingSnapshots) -> BTreeMap<MemberId, u64> {
    let is_active = |id: &MemberId| {
        let last = metrics.heartbeat.as_ref().and_then(|times| times.get(id)?.as_ref());
        last.is_some_and(|last| last.elapsed() < ACTIVE_WINDOW)
    };
    // Only a leader's metrics have this map, so the result is empty on a follower.
    let all = metrics.replication.iter().flatten();
    let followers = all.filter(|(id, _)| **id != metrics.id && is_active(id));
    followers.map(|(&id, matching)| (id, index(matching.as_ref()).max(outgoing.sent_upto(id)))).collect()
}

/// Warns about each follower that loses the entries it needs if the log is purged up to `upto`.
fn warn_about_lagging_followers(log: &LogPositions, followers: &BTreeMap<MemberId, u64>, upto: u64) {
    for (id, matched) in followers {
        if (log.purged..upto).contains(matched) {
            let behind = log.snapshot - matched;
            tracing::warn!(
                "member {id} is {behind} entries behind and needs a snapshot; its disk or network cannot keep up \
                 with the write rate"
            );
        }
    }
}

fn index(id: Option<&LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

/// Indexes of the two latest snapshots.
#[derive(Default)]
struct Snapshots {
    newest: Option<u64>,
    previous: u64,
}

impl Snapshots {
    /// Records `newest` and returns the previous snapshot's index. After startup this is 0 until a new snapshot is
    /// taken.
    fn previous(&mut self, newest: u64) -> u64 {
        if let Some(known) = self.newest
            && known != newest
        {
            self.previous = known;
        }
        self.newest = Some(newest);
        self.previous
    }
}

/// The positions in this member's log that limit a purge.
struct LogPositions {
    /// Index of the latest snapshot.
    snapshot: u64,
    /// Index of the previous snapshot.
    previous: u64,
    /// Index of the last purged entry.
    purged: u64,
    /// How many entries up to `snapshot` are kept for lagging followers.
    retained: u64,
}

impl LogPositions {
    /// Returns the highest log index that can be purged if followers are not considered.
    fn local_purge_limit(&self) -> u64 {
        self.snapshot.saturating_sub(self.retained).min(self.previous)
    }

    /// The last index that can be purged. `followers` has the last replicated index of each follower. Ignores followers
    /// that already need a snapshot or lag by more than `max_lag` entries.
    fn purge_limit(&self, followers: &BTreeMap<MemberId, u64>, max_lag: u64) -> u64 {
        let can_catch_up = |matched: &u64| *matched >= self.purged && self.snapshot.saturating_sub(*matched) <= max_lag;
        let slowest = followers.values().copied().filter(can_catch_up).min();
        self.local_purge_limit().min(slowest.unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_retained_for_lagging_followers() {
        let log = LogPositions { snapshot: 1000, previous: 950, purged: 300, retained: 100 };
        let upto = |followers: &[(MemberId, u64)]| log.purge_limit(&followers.iter().copied().collect(), 2000);
        assert_eq!(upto(&[]), 900);
        assert_eq!(upto(&[(2, 950), (3, 1200)]), 900, "both are within the retained tail");
        assert_eq!(upto(&[(2, 950), (3, 700)]), 700);
        assert_eq!(upto(&[(2, 400), (3, 700)]), 400);
        assert_eq!(upto(&[(2, 300)]), 300);
        assert_eq!(upto(&[(2, 299), (3, 0)]), 900, "both already need a snapshot");
    }

    #[test]
    fn retention_for_followers_is_bounded() {
        let log = LogPositions { snapshot: 5000, previous: 4900, purged: 0, retained: 100 };
        let upto = |followers: &[(MemberId, u64)]| log.purge_limit(&followers.iter().copied().collect(), 2000);
        assert_eq!(upto(&[(2, 3000)]), 3000);
        assert_eq!(upto(&[(2, 2999)]), 4900);
        assert_eq!(upto(&[(2, 2999), (3, 4000)]), 4000);
    }

    #[test]
    fn entries_after_the_previous_snapshot_are_retained() {
        let mut snapshots = Snapshots::default();
        let upto = [0, 0, 210, 210, 425, 425, 640].map(|snapshot| {
            let log = LogPositions { snapshot, previous: snapshots.previous(snapshot), purged: 0, retained: 20 };
            log.purge_limit(&BTreeMap::new(), 400)
        });
        assert_eq!(upto, [0, 0, 0, 0, 210, 210, 425]);
        // The previous snapshot is unknown after a restart.
        let mut snapshots = Snapshots::default();
        assert_eq!([640, 640, 850].map(|snapshot| snapshots.previous(snapshot)), [0, 0, 640]);
    }
}
