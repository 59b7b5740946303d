//! The background task that keeps a `TopologyCache` up to date.
//!
//! The topology comes from the controllers, which are the *members* of a Raft group. An *endpoint* is the URL of one of
//! them. The task follows one endpoint at a time, in one of two ways:
//!
//! - A *long poll* is a request that the member answers as soon as it has a newer topology, or with "unchanged" after
//!   `wait`. Long polls catch up and report errors. One that ends without a change is *idle*.
//! - A *stream* is one response on which the member sends each new topology, and a heartbeat while nothing changes. It
//!   follows an idle poll, because a heartbeat costs a member much less than a request. Any problem on the stream leads
//!   back to a long poll.
//!
//! A poll normally requires *fresh* state: it has the query parameter `max_stale`, and a member that has been cut off
//! from its leader for longer than that rejects it. After a failure, [`EndpointRotation`] moves on to the next
//! endpoint. Once all have failed, the task backs off, and its next poll omits `max_stale` to accept *stale* state. See
//! `docs/reference/client-protocol.md`.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use slotkeeper_core::domain::Version;
use tokio::time::Instant;

use super::current::{CacheError, OfferOutcome};
use super::{CacheOptions, Shared};
use crate::backoff::{Backoff, MAX_DELAY};
use crate::http::{Failure, StreamEnd};
use crate::{PollResponse, Routes};

/// If a member answers "unchanged" in less than this time, it did not hold the long poll open. The poller then backs
/// off to avoid a busy loop.
const MIN_POLL_DURATION: Duration = Duration::from_millis(100);
/// If a poll lasts at least this long before it fails, assume that it connected and was then cut off by a member
/// shutdown or a proxy timeout. Such a failure does not increase the backoff.
const CONNECTED_THRESHOLD: Duration = Duration::from_secs(3);
/// Maximum duration of a long poll once every endpoint has failed and the poller accepts stale topologies. It is short
/// so that the poller soon looks for an up-to-date controller again.
const STALE_POLL_WAIT: Duration = Duration::from_secs(2);
/// The clients of a member whose streams have closed wait for a random part of this time, so that they do not all reach
/// the other members at once.
const RECONNECT_SPREAD: Duration = Duration::from_secs(1);
/// The poller shuffles its endpoints after a random number of heartbeats or idle polls from this range. Each takes
/// `CacheOptions::wait`, 3 s by default, so a restarted controller regains its share of the clients in about ten
/// minutes.
const RESHUFFLE_POLLS: Range<u32> = 100..300;

/// Polls until the task is aborted.
pub(super) async fn run(shared: Arc<Shared>, options: CacheOptions) {
    let mut rotation = EndpointRotation::new(shared.endpoints.len(), options.spread);
    let mut versions = shared.current.watch();
    loop {
        let endpoint = rotation.endpoints[0];
        let started = Instant::now();
        versions.mark_unchanged();
        let has_topology = versions.borrow().is_some();
        // `outcome` is `Ok(true)` if a newer topology has arrived, and `Ok(false)` if it is unchanged.
        let (outcome, retry_after) = poll(&shared, endpoint, options.wait, rotation.requires_fresh()).await;
        // `record_current` notes when the cached topology was last known to be the latest. Only a fresh poll shows
        // that. `record_poll` below records every outcome, for `TopologyCache::status`.
        if outcome.is_ok() && rotation.requires_fresh() {
            shared.record_current();
        }
        // A request that fails slowly normally counts as an interrupted long poll and does not increase the backoff.
        // Without a cached topology, however, the controller should answer at once, so a slow failure suggests
        // overload. Use an elapsed time of zero in that case to increase the backoff.
        let elapsed = if has_topology { started.elapsed() } else { Duration::ZERO };
        // An up-to-date member has held the poll open and has nothing newer. This must be evaluated before
        // `rotation.next`, which changes `requires_fresh`.
        let is_idle = matches!(outcome, Ok(false)) && elapsed >= options.wait / 2 && rotation.requires_fresh();
        let mut delay = rotation.next(&outcome, elapsed, retry_after);
        shared.record_poll(&shared.endpoints[endpoint], outcome.map(drop));
        // `rotation.next` may have shuffled the endpoints. Another member must first answer a poll of its own.
        let keeps_endpoint = rotation.endpoints[0] == endpoint;
        if is_idle && delay.is_zero() && rotation.may_stream && keeps_endpoint {
            delay = match follow_stream(&shared, &mut rotation, options.wait).await {
                // The endpoints were shuffled, or the member refused the stream or sent an unusable item. Poll at once.
                // If there is a real error, that poll reports it.
                Ok(()) | Err(StreamEnd::Unusable) => Duration::ZERO,
                Err(StreamEnd::Closed) => RECONNECT_SPREAD.mul_f64(rand::random()),
                // The member hangs, or a proxy buffers the stream. Treat that like a poll that was cut off after it had
                // connected, which moves on to the next endpoint without a longer backoff.
                Err(StreamEnd::Silent(error)) => {
                    let outcome = Err(CacheError::Client(error));
                    let delay = rotation.next(&outcome, CONNECTED_THRESHOLD, Duration::ZERO);
                    shared.record_poll(&shared.endpoints[endpoint], outcome.map(drop));
                    delay
                }
            };
            // The versions that the stream has stored must not cut the delay below short.
            versions.mark_unchanged();
        }
        // Every endpoint has failed. If no topology has arrived yet, start routing by the one in the cache file.
        if !rotation.requires_fresh() {
            shared.current.fall_back_to_saved();
        }
        // Sleep for `delay`, but wake early if `TopologyCache::refresh` stores a new topology meanwhile.
        let _ = tokio::time::timeout(delay, versions.changed()).await;
    }
}

/// Follows the current endpoint's stream. Returns `Ok` when it is time to shuffle the endpoints, and otherwise the
/// reason why the stream has ended.
async fn follow_stream(shared: &Shared, rotation: &mut EndpointRotation, heartbeat: Duration) -> Result<(), StreamEnd> {
    let endpoint = rotation.endpoints[0];
    let cached = || shared.current.routes().ok_or(StreamEnd::Unusable);
    // Assume that streams do not work here, until this one shows otherwise.
    rotation.may_stream = false;
    let after = cached()?.version();
    let mut stream = shared.cluster.open_stream(endpoint, after, heartbeat).await?;
    loop {
        let item = stream.next().await;
        // An item shows that streams work. A closed stream only means that its member has stopped.
        if matches!(item, Ok(_) | Err(StreamEnd::Closed)) {
            rotation.may_stream = true;
        }
        let item = item?;
        let cached = cached()?;
        // Convert the item to the response that a long poll would have had, and handle it in the same way.
        let response = item.apply(cached.topology())?;
        let changed = apply_response(shared, endpoint, Some(cached.version()), Ok(response));
        let changed = changed.map_err(|_| StreamEnd::Unusable)?;
        shared.record_poll(&shared.endpoints[endpoint], Ok(()));
        shared.record_current();
        if changed {
            continue;
        }
        let has_reshuffled = rotation.count_idle_poll();
        if has_reshuffled {
            return Ok(());
        }
    }
}

/// Chooses the next endpoint and the delay before polling it.
struct EndpointRotation {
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
    may_stream: bool,
    polls_until_reshuffle: u32,
}

impl EndpointRotation {
    fn new(count: usize, spread: bool) -> Self {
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

    /// Chooses a new order of the endpoints if `spread` is set, and gives streams another chance.
    fn reshuffle(&mut self) {
        if self.spread {
            self.endpoints.shuffle(&mut rand::rng());
        }
        self.may_stream = true;
        self.polls_until_reshuffle = rand::random_range(RESHUFFLE_POLLS);
    }

    /// Counts a heartbeat or an idle poll. Returns whether it was time to shuffle the endpoints.
    fn count_idle_poll(&mut self) -> bool {
        self.polls_until_reshuffle -= 1;
        let is_due = self.polls_until_reshuffle == 0;
        if is_due {
            self.reshuffle();
        }
        is_due
    }

    /// Whether the next poll sends `max_stale`, which makes a controller with stale state reject the poll. Returns
    /// `false` once every endpoint has failed, because a stale topology is better than none. A client with one endpoint
    /// also tries `max_stale` first, because that endpoint may be a load balancer for several controllers.
    fn requires_fresh(&self) -> bool {
        self.consecutive_failures < self.endpoints.len()
    }

    /// Records a poll's outcome (`Ok(true)` for a newer topology) and returns the delay before the next poll.
    ///
    /// A failure moves on to the next endpoint. `elapsed` is the duration of the poll, and `retry_after` is the
    /// server's `Retry-After`, or zero.
    fn next(&mut self, outcome: &Result<bool, CacheError>, elapsed: Duration, retry_after: Duration) -> Duration {
        // A poll is *normal* if it has lasted long enough that repeating it at once cannot become a busy loop.
        let min_duration = match outcome {
            Ok(true) => Duration::ZERO,
            Ok(false) => MIN_POLL_DURATION,
            Err(_) => CONNECTED_THRESHOLD,
        };
        // A normal failure resets the counters too: the member was reachable, and only its long poll was cut off.
        let is_normal = elapsed >= min_duration;
        let was_fresh = self.requires_fresh();
        if is_normal {
            self.consecutive_failures = 0;
            // A poll that accepted stale state does not show that the controllers have recovered, so it does not reset
            // the backoff.
            if was_fresh {
                self.backoff = Backoff::new();
            }
        }
        match outcome {
            Ok(_) if !is_normal => return self.backoff.next(),
            Ok(changed) => {
                if !changed {
                    self.count_idle_poll();
                }
                return Duration::ZERO;
            }
            Err(_) => self.endpoints.rotate_left(1),
        }
        if matches!(outcome, Err(CacheError::OtherCluster { .. })) {
            // Poll as rarely as possible: the cluster ID mismatch lasts until an operator intervenes, and each poll
            // downloads a full topology.
            self.backoff = Backoff::longest();
            return self.backoff.next();
        }
        if !is_normal {
            self.consecutive_failures += 1;
            // Back off once per round, after each endpoint has failed.
            if self.consecutive_failures.is_multiple_of(self.endpoints.len()) {
                return self.backoff.next().max(retry_after.min(MAX_DELAY));
            }
        }
        // Move on to the next endpoint without increasing the backoff. Wait a short random time, so that the clients of
        // a failed controller do not all reconnect at once.
        Backoff::new().next()
    }
}

/// Polls once. Returns whether a newer topology arrived, and the server's `Retry-After`.
async fn poll(
    shared: &Shared,
    endpoint: usize,
    wait: Duration,
    require_fresh: bool,
) -> (Result<bool, CacheError>, Duration) {
    let cached = shared.current.routes();
    let wait = if require_fresh { wait } else { wait.min(STALE_POLL_WAIT) };
    let response =
        shared.cluster.poll_delta(endpoint, cached.as_deref().map(Routes::topology), wait, require_fresh).await;
    let retry_after = if let Err(Failure::Transient(_, delay)) = &response { *delay } else { Duration::ZERO };
    (apply_response(shared, endpoint, cached.map(|routes| routes.version()), response), retry_after)
}

/// Offers the topology in `response` to the cache. Returns whether the cache now has a newer version than `after`,
/// which is the version that it had when the request was made.
fn apply_response(
    shared: &Shared,
    endpoint: usize,
    after: Option<Version>,
    response: Result<PollResponse, Failure>,
) -> Result<bool, CacheError> {
    match response {
        Err(failure) => Err(failure.into_error().into()),
        Ok(PollResponse::Unchanged(_)) => Ok(false),
        Ok(PollResponse::Newer(topology)) => {
            let offered = topology.version;
            match shared.current.offer(*topology)? {
                OfferOutcome::Stored(_) => Ok(true),
                // A concurrent refresh already stored this version.
                OfferOutcome::Ignored(cached) if Some(cached) != after => Ok(true),
                // The member has sent a topology although it had no newer one. Count that as its failure.
                OfferOutcome::Ignored(cached) => {
                    let endpoint = shared.endpoints[endpoint].clone();
                    Err(CacheError::NotNewer { endpoint, cached, offered })
                }
            }
        }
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

    fn unreachable() -> Result<bool, CacheError> {
        Err(ClientError::Unreachable { tried: Vec::new() }.into())
    }

    #[test]
    fn clients_of_a_failed_member_spread_over_the_others() {
        let mut transitions = BTreeSet::new();
        for _ in 0..300 {
            let mut rotation = EndpointRotation::new(3, true);
            let left = rotation.endpoints[0];
            assert!(rotation.next(&unreachable(), WAIT / 2, Duration::ZERO) <= SHORT);
            transitions.insert((left, rotation.endpoints[0]));
        }
        assert_eq!(transitions, BTreeSet::from([(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)]));
        let mut ordered = EndpointRotation::new(3, false);
        let mut order = Vec::new();
        for _ in 0..4 {
            order.push(ordered.endpoints[0]);
            ordered.next(&unreachable(), FAST, Duration::ZERO);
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
                assert_eq!(rotation.next(&Ok(false), WAIT, Duration::ZERO), Duration::ZERO);
            }
        }
        assert_eq!((used.len(), ordered.endpoints[0]), (3, 0));
    }

    #[test]
    fn proxy_timeout_does_not_increase_the_backoff() {
        let mut rotation = EndpointRotation::new(1, true);
        for _ in 0..10 {
            assert!(rotation.next(&unreachable(), WAIT / 2, Duration::ZERO) <= SHORT);
            assert!(rotation.requires_fresh());
        }
        // Connection attempts fail within the 2 s connect timeout.
        let delays = [(); 7].map(|()| rotation.next(&unreachable(), Duration::from_secs(2), Duration::ZERO));
        assert!(delays.is_sorted() && delays[6] >= Duration::from_secs(3), "{delays:?}");
        assert!(!rotation.requires_fresh());
    }

    #[test]
    fn backoff_grows_while_all_members_are_stale() {
        let mut rotation = EndpointRotation::new(2, true);
        let round = |rotation: &mut EndpointRotation| {
            rotation.next(&unreachable(), FAST, Duration::ZERO);
            let delay = rotation.next(&unreachable(), FAST, Duration::ZERO);
            assert!(!rotation.requires_fresh());
            delay
        };
        let delays = [(); 7].map(|()| {
            let delay = round(&mut rotation);
            assert_eq!(rotation.next(&Ok(false), STALE_POLL_WAIT, Duration::ZERO), Duration::ZERO);
            assert!(rotation.requires_fresh());
            delay
        });
        assert!(delays.is_sorted() && delays[6] >= Duration::from_secs(3), "{delays:?}");
        // A member catches up again.
        rotation.next(&Ok(false), WAIT, Duration::ZERO);
        assert!(round(&mut rotation) <= SHORT);
    }

    #[test]
    fn recreated_cluster_is_polled_at_maximum_backoff() {
        let id = |text| ClusterId::new(text).unwrap();
        let other = Err(CacheError::OtherCluster { cached: id("c"), offered: id("d") });
        let mut rotation = EndpointRotation::new(3, true);
        for elapsed in [FAST, WAIT, FAST] {
            assert!(rotation.next(&other, elapsed, Duration::ZERO) >= Duration::from_secs(5));
        }
    }
}
