//! The background task that keeps a `TopologyCache` up to date. It follows one controller at a time, in two ways:
//!
//! - A long poll is answered as soon as there is a newer topology, or with "unchanged" after `wait`. Long polls catch
//!   up and report errors.
//! - A *stream* carries each new topology, and heartbeats in between. It follows a poll without a change, because a
//!   heartbeat costs a controller much less than a request. Any problem on the stream leads back to a long poll.
//!
//! See `docs/reference/client-protocol.md`.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::Version;
use tokio::sync::watch;
use tokio::time::Instant;

use super::current::{CacheError, OfferOutcome};
use super::rotation::{CONNECTED_THRESHOLD, EndpointRotation, Update};
use super::{CacheOptions, Shared};
use crate::http::{Failure, LongPoll, StreamEnd};
use crate::{PollResponse, Routes};

/// The clients of a member whose streams have closed wait for a random part of this time, so that they do not all reach
/// the other members at once.
const RECONNECT_SPREAD: Duration = Duration::from_secs(1);

/// What follows a long poll.
enum AfterPoll {
    /// Another poll, after this delay.
    Poll(Duration),
    /// The stream of the same endpoint.
    Stream,
}

/// Polls until the task is aborted.
pub(super) async fn run(shared: Arc<Shared>, options: CacheOptions) {
    let mut rotation = EndpointRotation::new(shared.endpoints.len(), options.spread);
    let mut versions = shared.current.watch();
    loop {
        versions.mark_unchanged();
        let after_poll = poll(&shared, &mut rotation, &versions).await;
        let delay = match after_poll {
            AfterPoll::Poll(delay) => delay,
            AfterPoll::Stream => {
                let delay = stream(&shared, &mut rotation).await;
                // The versions that the stream has stored must not cut the delay below short.
                versions.mark_unchanged();
                delay
            }
        };
        if rotation.has_every_endpoint_failed() {
            shared.current.fall_back_to_saved();
        }
        // Sleep for `delay`, but wake early if another request reaches a controller meanwhile.
        tokio::select! {
            biased;
            _ = tokio::time::timeout(delay, versions.changed()) => {}
            () = shared.controller_found.notified() => {}
        }
    }
}

/// Answers each `TopologyCache::request_confirmation` until the task is aborted. It asks all endpoints at once, so that
/// a silent one causes no delay.
pub(super) async fn confirm_on_request(shared: Arc<Shared>) {
    loop {
        shared.confirmation_wanted.notified().await;
        let requests = (0..shared.endpoints.len()).map(|endpoint| Box::pin(confirm(&shared, endpoint)));
        if futures::future::select_ok(requests).await.is_ok() {
            shared.record_fresh_confirmation();
            shared.controller_found.notify_one();
        }
    }
}

/// Brings the cache up to date without waiting for a change. The endpoint must be in contact with its leader.
pub(super) async fn confirm(shared: &Shared, endpoint: usize) -> Result<Update, CacheError> {
    let request = LongPoll { endpoint, wait: Duration::ZERO, requires_fresh: true };
    let cached = shared.current.routes();
    let response = shared.cluster.poll_delta(request, cached.as_deref().map(Routes::topology)).await;
    apply_response(shared, endpoint, cached.map(|routes| routes.version()), response).await
}

/// Sends one long poll to the current endpoint, and records its outcome.
async fn poll(
    shared: &Shared,
    rotation: &mut EndpointRotation,
    versions: &watch::Receiver<Option<Version>>,
) -> AfterPoll {
    let started = Instant::now();
    let has_topology = versions.borrow().is_some();
    let request = rotation.next_poll(shared.wait);
    let cached = shared.current.routes();
    let response = shared.cluster.poll_delta(request, cached.as_deref().map(Routes::topology)).await;
    let retry_after = response.as_ref().err().map_or(Duration::ZERO, Failure::retry_after);
    let outcome = apply_response(shared, request.endpoint, cached.map(|routes| routes.version()), response).await;
    if outcome.is_ok() && request.requires_fresh {
        shared.record_fresh_confirmation();
    }

    // Without a cached topology, the controller should answer at once. A slow failure then suggests overload, and must
    // increase the backoff as a quick one does.
    let held_open = if has_topology { started.elapsed() } else { Duration::ZERO };
    let is_idle = matches!(outcome, Ok(Update::Unchanged)) && held_open >= shared.wait / 2;
    let delay = rotation.record_outcome(&outcome, held_open, retry_after);
    shared.record_poll(&shared.endpoints[request.endpoint], outcome.map(drop));

    // The rotation may have shuffled the endpoints. Another controller must first answer a poll of its own.
    let is_caught_up = is_idle && request.requires_fresh && rotation.endpoint() == request.endpoint;
    if is_caught_up && delay.is_zero() && rotation.may_stream { AfterPoll::Stream } else { AfterPoll::Poll(delay) }
}

/// Follows the current endpoint's stream until it ends. Returns the delay before the next poll.
async fn stream(shared: &Shared, rotation: &mut EndpointRotation) -> Duration {
    let endpoint = rotation.endpoint();
    match read_stream_until_reshuffle(shared, rotation).await {
        // If there is a real error, the poll reports it.
        Ok(()) | Err(StreamEnd::Unusable) => Duration::ZERO,
        Err(StreamEnd::Closed) => RECONNECT_SPREAD.mul_f64(rand::random()),
        // Treat silence like a poll that was cut off after it had connected, which moves on to the next endpoint
        // without a longer backoff.
        Err(StreamEnd::Silent(error)) => {
            let outcome = Err(CacheError::Client(error));
            let delay = rotation.record_outcome(&outcome, CONNECTED_THRESHOLD, Duration::ZERO);
            shared.record_poll(&shared.endpoints[endpoint], outcome.map(drop));
            delay
        }
    }
}

async fn read_stream_until_reshuffle(shared: &Shared, rotation: &mut EndpointRotation) -> Result<(), StreamEnd> {
    let endpoint = rotation.endpoint();
    let cached = || shared.current.routes().ok_or(StreamEnd::Unusable);
    // Assume that streams do not work here, until this one shows otherwise.
    rotation.may_stream = false;
    let after = cached()?.version();
    let mut stream = shared.cluster.open_stream(endpoint, after, shared.wait).await?;
    loop {
        let item = stream.next().await;
        // An item shows that streams work. A closed stream only means that its controller has stopped.
        if matches!(item, Ok(_) | Err(StreamEnd::Closed)) {
            rotation.may_stream = true;
        }
        let item = item?;
        let cached = cached()?;
        // Another member may have sent the new generation. Only a poll shows whether this one has it too.
        if cached.version().generation != after.generation {
            return Ok(());
        }
        let response = item.into_poll_response(cached.topology())?;
        let update = apply_response(shared, endpoint, Some(cached.version()), Ok(response)).await;
        let update = update.map_err(|_| StreamEnd::Unusable)?;
        shared.record_poll(&shared.endpoints[endpoint], Ok(()));
        shared.record_fresh_confirmation();
        if update == Update::Newer {
            continue;
        }
        let has_reshuffled = rotation.count_idle_poll();
        if has_reshuffled {
            return Ok(());
        }
    }
}

/// Offers the topology in `response` to the cache. `after` is the version that it had when the request was made.
async fn apply_response(
    shared: &Shared,
    endpoint: usize,
    after: Option<Version>,
    response: Result<PollResponse, Failure>,
) -> Result<Update, CacheError> {
    let response = response.map_err(Failure::into_error)?;
    let endpoint = &shared.endpoints[endpoint];
    match shared.receive(endpoint, response).await? {
        None => Ok(Update::Unchanged),
        Some(OfferOutcome::Stored) => Ok(Update::Newer),
        // A concurrent refresh already stored this version.
        Some(OfferOutcome::Ignored { cached, .. }) if Some(cached) != after => Ok(Update::Newer),
        // The controller has sent a topology although it had no newer one. Count that as its failure.
        Some(OfferOutcome::Ignored { cached, offered }) => {
            Err(CacheError::NotNewer { endpoint: endpoint.clone(), cached, offered })
        }
    }
}
