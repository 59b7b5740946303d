//! Tracks when a follower last heard from a leader, and how old its copy of the state can be. `Raft::status` reports
//! both.
//!
//! For example, a heartbeat arrives at 10.0 s with commit index 120, and the follower has applied that index at 10.3 s.
//! Its state then counts as current as of 10.0 s, so its age is 0.3 s.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct LeaderContact(Mutex<ContactTimes>);

#[derive(Default)]
struct ContactTimes {
    /// Time of the last message from a leader.
    last_heard: Option<Instant>,
    /// When the local state was last known to be up to date: the arrival time of a leader message whose commit index
    /// this member has applied.
    current_as_of: Option<Instant>,
    /// The oldest leader message whose commit index is not yet applied. If newer messages replaced it, a follower that
    /// always lags slightly would never reach the index and never update `current_as_of`.
    pending: Option<LeaderMessage>,
}

struct LeaderMessage {
    arrived: Instant,
    committed: u64,
}

impl LeaderContact {
    /// Records a leader message with commit index `committed`.
    pub(crate) fn record(&self, committed: u64, applied: u64) {
        let mut times = self.lock_and_refresh(applied);
        let now = Instant::now();
        times.last_heard = Some(now);
        if committed <= applied {
            times.current_as_of = Some(now);
        } else {
            times.pending.get_or_insert(LeaderMessage { arrived: now, committed });
        }
    }

    /// Time since the last leader contact, if any.
    pub(super) fn silence(&self) -> Option<Duration> {
        self.0.lock().last_heard.map(|at| at.elapsed())
    }

    /// Returns how long ago the local state, applied up to index `applied`, was last known to be up to date. Returns
    /// `None` until this member first catches up with a leader.
    pub(crate) fn age(&self, applied: u64) -> Option<Duration> {
        self.lock_and_refresh(applied).current_as_of.map(|at| at.elapsed())
    }

    /// Locks the times, and moves the pending message to `current_as_of` if `applied` has reached its commit index.
    fn lock_and_refresh(&self, applied: u64) -> MutexGuard<'_, ContactTimes> {
        let mut times = self.0.lock();
        if let Some(message) = times.pending.take_if(|message| message.committed <= applied) {
            times.current_as_of = times.current_as_of.max(Some(message.arrived));
        }
        times
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn staleness_follows_the_applied_commit_index() {
        let (contact, ms) = (LeaderContact::default(), |ms| Some(Duration::from_millis(ms)));
        assert_eq!((contact.silence(), contact.age(9)), (None, None));
        contact.record(5, 5);
        assert_eq!((contact.silence(), contact.age(5)), (ms(0), ms(0)));
        // For one second, each heartbeat advances the commit index by 20 while the follower applies nothing.
        for round in 1..=10 {
            advance(Duration::from_millis(100)).await;
            contact.record(5 + 20 * round, 5);
        }
        assert_eq!((contact.silence(), contact.age(5)), (ms(0), ms(1_000)));
        assert_eq!(contact.age(24), ms(1_000));
        assert_eq!(contact.age(25), ms(900), "the first heartbeat's commit index is applied");
        // A follower that stays one heartbeat behind the leader does not grow more stale over time.
        for round in 11..=20 {
            advance(Duration::from_millis(100)).await;
            contact.record(5 + 20 * round, 5 + 20 * (round - 1));
        }
        assert_eq!(contact.age(5 + 20 * 19), ms(100));
        assert_eq!(contact.age(5 + 20 * 20), ms(0));
    }
}
