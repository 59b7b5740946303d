//! Serves a cluster's topology. This is the most frequent request.
//!
//! The `publish` module has already serialized each version into a `Snapshot`, so the handler only chooses a response:
//!
//! 1. Make sure that this member's state is as recent as the client demands.
//! 2. Without `after`, send the full topology, or 304 if the client has it cached.
//! 3. With `after`, send a newer version if there is one, as a delta if the client accepts that.
//! 4. Otherwise wait for a newer version (a long poll), which `fan_out` sends. If none appears, answer that nothing has
//!    changed.
//!
//! A version is written `GENERATION.EPOCH`. The epoch rises with each change, and the generation with each restore from
//! a backup.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use slotkeeper_core::domain::{ClusterName, Epoch, Generation, Rejection, Version, parse_duration};
use slotkeeper_core::wire::{Problem, TopologyResponse};
use tokio::time::Instant;
use utoipa::IntoParams;

use super::ClusterPath;
use super::fan_out::{Form, Recipient, Subscription};
use super::topology_response::Conditions;
use super::waiting::{WAIT_MAX, Waiter};
use crate::publish::Snapshot;
use crate::server::conn::context::Context;
use crate::server::conn::deferred;
use crate::server::error::ApiError;
use crate::server::extract::query::{self, Consistency, PathParams, Query, duration, flag, version};
use crate::server::{App, Shared};

/// The URL path pattern that the [`topology`] handler serves.
pub const PATH: &str = "/v1/clusters/{cluster}/topology";

/// How long a topology request waits for this member to catch up to the version that the request requires.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Query parameters for reading the topology.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TopologyQuery {
    /// The client's current version, as `GENERATION.EPOCH`. Only a newer topology is returned. A member
    /// that does not reach this generation within 2 s responds with 503.
    #[serde(default, deserialize_with = "version")]
    #[param(value_type = Option<String>, pattern = "^(0|[1-9][0-9]{0,19})\\.(0|[1-9][0-9]{0,19})$",
        example = "1772460300.41")]
    pub after: Option<Version>,
    /// Return only the changes since version `after` if they are smaller than the full topology. Requires `after`. The
    /// response's `kind` field says whether it is a delta or a full topology.
    #[serde(default, deserialize_with = "flag")]
    pub delta: bool,
    /// How long to wait for a version newer than `after`, such as `30s` or `500ms`. Capped at `55s`.
    #[serde(default, deserialize_with = "duration")]
    #[param(value_type = Option<String>, example = "30s")]
    pub wait: Option<Duration>,
    /// Minimum acceptable version, as `GENERATION.EPOCH`. Use it to read your own writes.
    #[serde(default, deserialize_with = "version")]
    #[param(value_type = Option<String>, pattern = "^(0|[1-9][0-9]{0,19})\\.(0|[1-9][0-9]{0,19})$")]
    pub min_version: Option<Version>,
    /// Respond with 503 if the member's state may be out of date by more than this duration, such as `10s`. The limit
    /// also applies while a long poll waits.
    #[serde(default, deserialize_with = "duration")]
    #[param(value_type = Option<String>, example = "10s")]
    pub max_stale: Option<Duration>,
    /// Read consistency. Defaults to `local`. `linearizable` includes all writes committed before the request; `lease`
    /// does the same but assumes bounded clock drift.
    #[param(inline)]
    pub consistency: Option<Consistency>,
}

/// Get the topology, or wait for a newer version.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/topology", tag = "topology",
    params(ClusterPath, TopologyQuery,
        ("If-None-Match" = Option<String>, Header, description = "`ETag` of the client's cached topology."),
        ("Prefer" = Option<String>, Header,
            description = "`wait=SECONDS`, an alternative to `wait`. Invalid values are ignored (RFC 7240).")),
    responses(
        (status = 200, description = "The full topology or a delta.", body = TopologyResponse, headers(
            ("ETag" = String), ("Slotkeeper-Cluster" = String), ("Slotkeeper-Generation" = u64),
            ("Slotkeeper-Epoch" = u64), ("Slotkeeper-Role" = String), ("Slotkeeper-Leader" = u64),
            ("Slotkeeper-Stale-Ms" = u64))),
        (status = 204, description = "No version newer than `after` is available. See the version headers."),
        (status = 304, description = "The client's cached topology is current."),
        (status = 429, description = "Too many long polls.", body = Problem, content_type = "application/problem+json"),
    ))]
pub async fn topology(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster }): PathParams<ClusterPath>,
    Query(query): Query<TopologyQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, _) = request.into_parts();
    let context = parts.extensions.get::<Context>().ok_or_else(|| ApiError::internal("the request has no context"))?;
    app.check_query(&query)?;
    // Boxed, so that the future of a waiting client does not have its size.
    let newest = Box::pin(app.catch_up(&cluster, &query, context)).await?;
    let answer = answer(&app, cluster, &query, &parts.headers, context, &newest)?;
    // The request refers to the connection's read buffer, and hyper needs a second buffer for as long as it lives.
    drop((parts, newest));
    match answer {
        Answer::Now(response) => Ok(response),
        Answer::InHandler(poll) => Ok(poll.run(None).await.expect("nothing is sent without a recipient")),
    }
}

/// Serves a topology `GET` for which this member need not catch up, without the cost of axum's extractors. Returns
/// `None` if the [`topology`] handler must serve the request or report its error.
pub fn fast_path(app: &Shared, request: &Request) -> Option<Response> {
    let name = request.uri().path().strip_prefix("/v1/clusters/")?.strip_suffix("/topology")?;
    // A percent-encoded cluster name fails validation here, so the handler decodes and serves it.
    let cluster = ClusterName::new(name).ok()?;
    let query = query::parse::<TopologyQuery>(request.uri().query()).ok()?;
    let newest = app.controller.publisher().newest(&cluster)?;
    let is_behind = query.after.is_some_and(|after| after.generation > newest.topology.version.generation);
    if request.method() != Method::GET || query.consistency.is_some() || query.min_version.is_some() || is_behind {
        return None;
    }
    app.check_query(&query).ok()?;
    match answer(app, cluster, &query, request.headers(), request.extensions().get()?, &newest).ok()? {
        Answer::Now(response) => Some(response),
        Answer::InHandler(_) => None,
    }
}

/// What a request for a topology gets.
enum Answer {
    /// A response, which may stand in for a deferred one.
    Now(Response),
    /// A wait whose response cannot be deferred.
    InHandler(LongPoll),
}

/// Answers a request once this member is recent enough for it. Fails with 429 if too many clients wait.
fn answer(
    app: &Shared,
    cluster: ClusterName,
    query: &TopologyQuery,
    headers: &HeaderMap,
    context: &Context,
    newest: &Snapshot,
) -> Result<Answer, ApiError> {
    let (delta, conditions) = (query.delta, Conditions::new(headers));
    let Some(after) = query.after else { return Ok(Answer::Now(app.respond_full(newest, &conditions))) };
    let wait = query.wait.or_else(|| preferred_wait(headers)).unwrap_or_default();
    if newest.topology.version > after || wait.is_zero() {
        return Ok(Answer::Now(app.respond_since(newest, after, delta, &conditions)));
    }
    // Shorten the wait randomly so that clients that started together do not poll again together.
    let deadline = Instant::now() + wait.min(WAIT_MAX).mul_f64(1.0 - app.controller.random().fraction() / 16.0);
    let form = context.request_id.clone().map(|request_id| Form::Response { gzip: conditions.gzip, request_id });
    let waiter = Waiter::enter(&app.clients, context, query.max_stale)?;
    let poll = LongPoll { app: Arc::clone(app), waiter, deadline, cluster, after, delta, conditions };
    Ok(match form.and_then(|form| Recipient::new(context, delta, form)) {
        Some(recipient) => Answer::Now(deferred::defer(Box::pin(poll.run(Some(recipient))))),
        None => Answer::InHandler(poll),
    })
}

/// A request for a version that this member does not have yet.
struct LongPoll {
    app: Shared,
    waiter: Waiter,
    deadline: Instant,
    cluster: ClusterName,
    after: Version,
    delta: bool,
    conditions: Conditions,
}

impl LongPoll {
    /// Waits, and returns the response unless `recipient` has got it already.
    async fn run(self, recipient: Option<Recipient>) -> Option<Response> {
        let Self { app, waiter, deadline, cluster, after, delta, conditions } = &self;
        let _waiting = app.controller.publisher().count_as_waiting();
        let subscription = Subscription::begin(app, cluster, *after, recipient);
        let wakeup = waiter.wait(app, *deadline, pin!(subscription.ended())).await;
        // Whatever has ended the wait, a version may have been sent at the same moment.
        if subscription.end() > *after {
            return None;
        }
        let newest = wakeup.and_then(|_| app.newest(cluster));
        Some(newest.map(|newest| app.respond_since(&newest, *after, *delta, conditions)).into_response())
    }
}

impl App {
    /// Fails with 400 for parameters that contradict each other. Fails with 503 if this member has not caught up since
    /// its start, or has been out of touch with the leader for longer than the client allows.
    fn check_query(&self, query: &TopologyQuery) -> Result<(), ApiError> {
        if query.delta && query.after.is_none() {
            return Err(ApiError::malformed("delta=true requires `after`").field("delta"));
        }
        self.controller.ready()?;
        if let Some(max_stale) = query.max_stale {
            self.time_until_stale(max_stale)?;
        }
        Ok(())
    }

    /// Waits until the published topology satisfies `consistency` and `min_version` and has the generation of `after`,
    /// and returns it.
    ///
    /// A topology is published shortly after its change is applied. Catching up with the leader is therefore not
    /// enough, and this also waits for the publication of the version that the state then has.
    async fn catch_up(
        &self,
        cluster: &ClusterName,
        query: &TopologyQuery,
        context: &Context,
    ) -> Result<Arc<Snapshot>, ApiError> {
        if let Some(consistency @ (Consistency::Linearizable | Consistency::Lease)) = query.consistency {
            consistency.ensure(self, Some(context)).await?;
            let version = self.controller.cluster(cluster)?.version();
            self.wait_for_version(cluster, version).await?;
        }
        if let Some(version) = query.min_version {
            self.wait_for_version(cluster, version).await?;
        }
        self.wait_until_published(cluster).await?;
        if let Some(after) = query.after {
            self.wait_for_generation(cluster, after.generation).await?;
        }
        self.newest(cluster)
    }

    /// Returns the latest published topology. Fails with 503 if the cluster has none yet, and with 404 if it is
    /// unknown.
    fn newest(&self, cluster: &ClusterName) -> Result<Arc<Snapshot>, ApiError> {
        self.controller.publisher().newest(cluster).ok_or_else(|| match self.controller.cluster(cluster) {
            Ok(_) => ApiError::unavailable("the topology is not published on this member yet"),
            Err(_) => Rejection::not_found("cluster", cluster).into(),
        })
    }

    /// Returns the cluster's latest published topology. If the cluster is so new that none is published yet, waits up
    /// to `CATCH_UP_TIMEOUT`.
    pub(super) async fn wait_until_published(&self, cluster: &ClusterName) -> Result<Arc<Snapshot>, ApiError> {
        match self.newest(cluster) {
            Err(error) if error.status() == StatusCode::SERVICE_UNAVAILABLE => {
                let found = self.controller.publisher().wait_newer(cluster, Version::default(), CATCH_UP_TIMEOUT).await;
                found.ok_or(error)
            }
            found => found,
        }
    }

    /// Waits up to [`CATCH_UP_TIMEOUT`] for this member to publish `version`.
    pub(super) async fn wait_for_version(&self, cluster: &ClusterName, version: Version) -> Result<(), ApiError> {
        let is_new_enough = |snapshot: &Snapshot| snapshot.topology.version >= version;
        // Do not wait for a cluster that does not exist.
        let newest = self.newest(cluster);
        if newest.as_ref().is_ok_and(|newest| is_new_enough(newest)) {
            return Ok(());
        }
        if let Err(error) = newest
            && error.status() == StatusCode::NOT_FOUND
        {
            return Err(error);
        }
        // Any version above the predecessor is at least `version`.
        let found = self.controller.publisher().wait_newer(cluster, predecessor(version), CATCH_UP_TIMEOUT).await;
        if found.is_some() {
            return Ok(());
        }
        let detail = format!("this member did not reach version {version} within {} s", CATCH_UP_TIMEOUT.as_secs());
        Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "behind", detail))
    }

    /// Fails with 503 unless this member reaches the `generation` of a client's topology within [`CATCH_UP_TIMEOUT`].
    ///
    /// After a restore, the members of the abandoned group can come back. They would tell a client of the new group for
    /// ever that nothing has changed. The error makes the client try another member.
    pub(super) async fn wait_for_generation(
        &self,
        cluster: &ClusterName,
        generation: Generation,
    ) -> Result<(), ApiError> {
        self.wait_for_version(cluster, Version { generation, epoch: Epoch(0) }).await
    }
}

const PREFER: HeaderName = HeaderName::from_static("prefer");

/// Returns the greatest version below `version`.
fn predecessor(version: Version) -> Version {
    match (version.generation.0, version.epoch.0) {
        (generation, epoch @ 1..) => Version { generation: Generation(generation), epoch: Epoch(epoch - 1) },
        (generation, 0) => Version { generation: Generation(generation.saturating_sub(1)), epoch: Epoch(u64::MAX) },
    }
}

/// Parses a duration and clamps it to [`WAIT_MAX`].
fn parse_wait(text: &str) -> Option<Duration> {
    parse_duration(text).ok().map(|wait| wait.min(WAIT_MAX))
}

/// Parses `Prefer: wait=30`. Invalid values are ignored, as RFC 7240 requires.
fn preferred_wait(headers: &HeaderMap) -> Option<Duration> {
    let values = headers.get_all(PREFER).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split([',', ';'])).find_map(|part| {
        let (name, value) = part.trim().split_once('=')?;
        if name.trim().eq_ignore_ascii_case("wait") { parse_wait(value.trim().trim_matches('"')) } else { None }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_durations_are_parsed_and_clamped() {
        assert_eq!(Some(Duration::from_secs(30)), parse_wait("30s"));
        assert_eq!(Some(Duration::from_secs(30)), parse_wait("30"));
        assert_eq!(Some(Duration::from_secs(3)), parse_wait("3 s"));
        assert_eq!(Some(Duration::from_millis(500)), parse_wait("500ms"));
        for long in ["55s", "3m", "30d", "1000000000"] {
            assert_eq!(Some(WAIT_MAX), parse_wait(long), "{long}");
        }
        assert_eq!(Some(Duration::from_millis(1050)), parse_wait("1.05s"));
        for bad in [
            "abc",
            "",
            "s",
            "-1",
            "nan",
            "inf",
            "infs",
            "+3",
            "3 0s",
            "1e9",
            "1e999",
            "99999999999999999999999s",
            "05s",
            "5.",
            ".5",
            "1e",
            "1e+3",
            "1e03",
            "1.+3",
            "1_0",
            "0x5",
        ] {
            assert_eq!(None, parse_wait(bad), "{bad}");
        }
    }

    #[test]
    fn list_valued_headers_are_parsed() {
        let with = |name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            headers
        };
        assert_eq!(Some(Duration::from_secs(9)), preferred_wait(&with("prefer", "respond-async, wait=9")));
        assert_eq!(None, preferred_wait(&with("prefer", "wait=soon")));
    }

    #[test]
    fn predecessor_is_below_the_version() {
        let version = |generation, epoch| Version { generation: Generation(generation), epoch: Epoch(epoch) };
        for v in [version(5, 3), version(5, 0), version(1, 0)] {
            assert!(predecessor(v) < v);
        }
        assert_eq!(version(4, u64::MAX), predecessor(version(5, 0)));
    }
}
