//! Chooses which controller the poller asks next, and how long it waits before that.
//!
//! A failure moves on to the next endpoint. Once all have failed, the poller backs off, and its next poll also accepts
//! the state of a controller that is cut off from its leader.

use std::ops::Range;
use std::time::Duration;

use rand::seq::SliceRandom as _;

use super::current::CacheError;
use crate::backoff::{Backoff, MAX_DELAY};
use crate::http::LongPoll;

/// If a member answers "unchanged" in less than this time, it did not hold the long poll open. The poller then backs
/// off to avoid a busy loop.
const MIN_POLL_DURATION: Duration = Duration::from_millis(100);
/// If a poll lasts at least this long before it fails, assume that it connected and was then cut off by a member
/// shutdown or a proxy timeout. Such a failure does not increase the backoff.
pub(super) const CONNECTED_THRESHOLD: Duration = Duration::from_secs(3);
/// The poller shuffles its endpoints after a random number of heartbeats or idle polls from this range. Each takes
/// `CacheOptions::wait`, 3 s by default, so a restarted controller regains its share of the clients in about ten
/// minutes.
const RESHUFFLE_POLLS: Range<u32> = 100..300;
/// Maximum duration of a long poll once every endpoint has failed and the poller accepts stale topologies. It is short
/// so that the poller soon looks for an up-to-date controller again.
const STALE_POLL_WAIT: Duration = Duration::from_secs(2);

/// What a successful poll has done to the cached topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Update {
    Newer,
    Unchanged,
}

pub(super) struct EndpointRotation {
    /// Endpoint indexes, current first. With `spread` each client has its own order, so the clients of a failed member
    /// are distributed over all others.
    endpoints: Vec<usize>,
    /// Whether a reshuffle changes the order of the endpoints.
    spread: bool,
    /// The polls in a row that have failed quickly. Each went to another endpoint.
    consecutive_failures: usize,
    backoff: Backoff,
    /// Whether an idle poll may be followed by a stream. A proxy can refuse or buffer streams. After a stream that was
    /// refused or stayed silent, the task therefore only polls until the next reshuffle.
    pub(super) may_stream: bool,
    polls_until_reshuffle: u32,
}

impl EndpointRotation {
    pub(super) fn new(count: usize, spread: bool) -> Self {
        let mut rotation = Self {
            endpoints: (0..count).collect(),
            spread,
            consecutive_failures: 0,
            backoff: Backoff::new(),
            may_stream: true,
            polls_until_reshuffle: 0,
        };
        rotation.reshuffle();
        rotation
    }

    /// Returns the index of the current endpoint.
    pub(super) fn endpoint(&self) -> usize {
        self.endpoints[0]
    }

    pub(super) const fn has_every_endpoint_failed(&self) -> bool {
        self.consecutive_failures >= self.endpoints.len()
    }

    /// Returns the poll to send next. It requires fresh state even if there is only one endpoint, because that may be a
    /// load balancer for several controllers. Once every endpoint has failed, a stale topology is better than none.
    pub(super) fn next_poll(&self, wait: Duration) -> LongPoll {
        if self.has_every_endpoint_failed() {
            return LongPoll { endpoint: self.endpoint(), wait: wait.min(STALE_POLL_WAIT), requires_fresh: false };
        }
        LongPoll { endpoint: self.endpoint(), wait, requires_fresh: true }
    }

    /// Records how a poll has ended after `elapsed`, and returns the delay before the next one. `retry_after` is the
    /// server's `Retry-After`, or zero.
    pub(super) fn record_outcome(
        &mut self,
        outcome: &Result<Update, CacheError>,
        elapsed: Duration,
        retry_after: Duration,
    ) -> Duration {
        match outcome {
            Ok(Update::Newer) => {
                self.reset_failures();
                Duration::ZERO
            }
            Ok(Update::Unchanged) if elapsed < MIN_POLL_DURATION => self.backoff.next(),
            Ok(Update::Unchanged) => {
                self.reset_failures();
                self.count_idle_poll();
                Duration::ZERO
            }
            Err(error) => self.record_failure(error, elapsed, retry_after),
        }
    }

    /// Moves on to the next endpoint, and returns the delay before polling it.
    fn record_failure(&mut self, error: &CacheError, elapsed: Duration, retry_after: Duration) -> Duration {
        let had_connected = elapsed >= CONNECTED_THRESHOLD;
        if had_connected {
            self.reset_failures();
        }
        self.endpoints.rotate_left(1);
        if matches!(error, CacheError::OtherCluster { .. }) {
            // Poll as rarely as possible: the cluster ID mismatch lasts until an operator intervenes, and each poll
            // downloads a full topology.
            self.backoff = Backoff::longest();
            return self.backoff.next();
        }
        if !had_connected {
            self.consecutive_failures += 1;
            let ends_round = self.consecutive_failures.is_multiple_of(self.endpoints.len());
            if ends_round {
                return self.backoff.next().max(retry_after.min(MAX_DELAY));
            }
        }
        // Wait a short random time, so that the clients of a failed controller do not all reconnect at once.
        Backoff::new().next()
    }

    fn reset_failures(&mut self) {
        // A poll that accepted stale state does not show that the controllers have recovered.
        let accepted_stale_state = self.has_every_endpoint_failed();
        if !accepted_stale_state {
            self.backoff = Backoff::new();
        }
        self.consecutive_failures = 0;
    }

    /// Counts a heartbeat or a poll without a change. Returns whether it was time to shuffle the endpoints.
    pub(super) fn count_idle_poll(&mut self) -> bool {
        self.polls_until_reshuffle -= 1;
        let is_due = self.polls_until_reshuffle == 0;
        if is_due {
            self.reshuffle();
        }
        is_due
    }

    /// Chooses a new order of the endpoints if `spread` is set, and gives streams another chance.
    fn reshuffle(&mut self) {
        if self.spread {
            self.endpoints.shuffle(&mut rand::rng());
        }
        self.may_stream = true;
        self.polls_until_reshuffle = rand::random_range(RESHUFFLE_POLLS);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use slotkeeper_core::domain::ClusterId;

    use super::*;
    use crate::ClientError;

    const WAIT: Duration = Duration::from_secs(30);
    const FAST: Duration = Duration::from_millis(5);
    /// Upper bound of the first backoff delay.
    const SHORT: Duration = Duration::from_millis(100);

    fn unreachable() -> Result<Update, CacheError> {
        Err(ClientError::Unreachable { tried: Vec::new() }.into())
    }

    #[test]
    fn clients_of_a_failed_member_spread_over_the_others() {
        let mut transitions = BTreeSet::new();
        for _ in 0..300 {
            let mut rotation = EndpointRotation::new(3, true);
            let left = rotation.endpoints[0];
            assert!(rotation.record_outcome(&unreachable(), WAIT / 2, Duration::ZERO) <= SHORT);
            transitions.insert((left, rotation.endpoints[0]));
        }
        assert_eq!(transitions, BTreeSet::from([(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)]));
        let mut ordered = EndpointRotation::new(3, false);
        let mut order = Vec::new();
        for _ in 0..4 {
            order.push(ordered.endpoints[0]);
            ordered.record_outcome(&unreachable(), FAST, Duration::ZERO);
        }
        assert_eq!(order, [0, 1, 2, 0], "endpoints are tried in list order");
    }

    #[test]
    fn idle_polls_eventually_use_every_endpoint() {
        let (mut rotation, mut ordered) = (EndpointRotation::new(3, true), EndpointRotation::new(3, false));
        let mut used = BTreeSet::new();
        for _ in 0..20_000 {
            used.insert(rotation.endpoints[0]);
            for rotation in [&mut rotation, &mut ordered] {
                assert_eq!(rotation.record_outcome(&Ok(Update::Unchanged), WAIT, Duration::ZERO), Duration::ZERO);
            }
        }
        assert_eq!((used.len(), ordered.endpoints[0]), (3, 0));
    }

    #[test]
    fn proxy_timeout_does_not_increase_the_backoff() {
        let mut rotation = EndpointRotation::new(1, true);
        for _ in 0..10 {
            assert!(rotation.record_outcome(&unreachable(), WAIT / 2, Duration::ZERO) <= SHORT);
            assert!(rotation.next_poll(WAIT).requires_fresh);
        }
        // Connection attempts fail within the 2 s connect timeout.
        let delays = [(); 7].map(|()| rotation.record_outcome(&unreachable(), Duration::from_secs(2), Duration::ZERO));
        assert!(delays.is_sorted() && delays[6] >= Duration::from_secs(3), "{delays:?}");
        assert!(!rotation.next_poll(WAIT).requires_fresh);
    }

    #[test]
    fn backoff_grows_while_all_members_are_stale() {
        let mut rotation = EndpointRotation::new(2, true);
        let round = |rotation: &mut EndpointRotation| {
            rotation.record_outcome(&unreachable(), FAST, Duration::ZERO);
            let delay = rotation.record_outcome(&unreachable(), FAST, Duration::ZERO);
            assert!(!rotation.next_poll(WAIT).requires_fresh);
            delay
        };
        let delays = [(); 7].map(|()| {
            let delay = round(&mut rotation);
            assert_eq!(
                rotation.record_outcome(&Ok(Update::Unchanged), STALE_POLL_WAIT, Duration::ZERO),
                Duration::ZERO
            );
            assert!(rotation.next_poll(WAIT).requires_fresh);
            delay
        });
        assert!(delays.is_sorted() && delays[6] >= Duration::from_secs(3), "{delays:?}");
        // A member catches up again.
        rotation.record_outcome(&Ok(Update::Unchanged), WAIT, Duration::ZERO);
        assert!(round(&mut rotation) <= SHORT);
    }

    #[test]
    fn recreated_cluster_is_polled_at_maximum_backoff() {
        let id = |text| ClusterId::new(text).unwrap();
        let other = Err(CacheError::OtherCluster { cached: id("c"), offered: id("d") });
        let mut rotation = EndpointRotation::new(3, true);
        for elapsed in [FAST, WAIT, FAST] {
            assert!(rotation.record_outcome(&other, elapsed, Duration::ZERO) >= Duration::from_secs(5));
        }
    }
}
