//! The two streams of server-sent events. Each handler builds a stream of frames, and `event_stream` sends them.
//!
//! - `stream_topology` sends each new version of one cluster's topology (its slot table and addresses) to applications.
//! - `stream_events` sends the changes of clusters, plans and rollouts to the console and other tools of operators.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use futures::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::json;
use slotkeeper_core::domain::{ClusterName, Rejection, Version, parse_duration};
use slotkeeper_core::wire::Problem;
use utoipa::{IntoParams, ToSchema};

use super::ClusterPath;
use super::event_stream::{Timing, frame, respond};
use super::fan_out::{Form, Recipient, Subscription};
use super::waiting::{STALE_MAX, WAIT_MAX};
use crate::controller::{ClusterEvent, EventKind, subscribe};
use crate::publish::Rendered;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::query::{PathParams, Query, version};
use crate::server::{App, Shared, views};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// A duration such as `10s`.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(try_from = "String")]
#[schema(value_type = String, example = "5s")]
struct TimeLimit(Duration);

impl TryFrom<String> for TimeLimit {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        parse_duration(&text).map(Self).map_err(|invalid| invalid.reason)
    }
}

/// Query parameters of the topology stream.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TopologyEventsQuery {
    /// The topology version that the client already has, as `GENERATION.EPOCH`. Only newer versions are sent. The
    /// `Last-Event-ID` header overrides this parameter.
    #[serde(default, deserialize_with = "version")]
    #[param(value_type = Option<String>)]
    after: Option<Version>,
    /// Send a delta when it is smaller than the full topology. Defaults to `true`.
    delta: Option<bool>,
    /// Send an event or a comment at least this often, so that the client can detect a hung member. Defaults to `10s`, and is
    /// limited to between `100ms` and `55s`.
    #[param(inline)]
    heartbeat: Option<TimeLimit>,
    /// End the stream when the responding member's state may be out of date by more than this duration. By default
    /// there is no limit.
    #[param(inline)]
    max_stale: Option<TimeLimit>,
    /// End the stream after this duration. By default the stream stays open.
    #[param(inline)]
    timeout: Option<TimeLimit>,
}

/// Query parameters of the event stream.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EventsQuery {
    /// Send only the events of this cluster. Defaults to all clusters that the token may access.
    #[param(value_type = Option<String>)]
    cluster: Option<ClusterName>,
    /// End the stream when the responding member's state may be out of date by more than this duration. Defaults to
    /// `10s`.
    #[param(inline)]
    max_stale: Option<TimeLimit>,
    /// End the stream after this duration. By default the stream stays open.
    #[param(inline)]
    timeout: Option<TimeLimit>,
}

/// Stream topology changes.
///
/// Each `topology` event has the ID `GENERATION.EPOCH` and contains a full topology or a delta from the previous event.
/// A final `problem` event with `code` and `detail` reports why the server ended the stream.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/topology/events", tag = "topology",
    params(ClusterPath, TopologyEventsQuery,
        ("Last-Event-ID" = Option<String>, Header, description = "ID of the last event received, from any member.")),
    responses(
        (status = 200, description = "Server-sent events.", content_type = "text/event-stream"),
        (status = 429, description = "Too many streams.", body = Problem, content_type = "application/problem+json"),
    ))]
pub async fn stream_topology(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster }): PathParams<ClusterPath>,
    Query(query): Query<TopologyEventsQuery>,
    Extension(context): Extension<Context>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let after = last_event_id(&headers)?.or(query.after).unwrap_or_default();
    let delta = query.delta.unwrap_or(true);
    app.controller.ready()?;
    app.wait_until_published(&cluster).await?;
    app.wait_for_generation(&cluster, after.generation).await?;
    let recipient = Recipient::new(&context, delta, Form::Event);
    let follower = Follower { app: Arc::clone(&app), cluster, after, delta, recipient };
    let frames = stream::try_unfold(follower, async |mut follower| Ok(Some((follower.next_frame().await?, follower))));
    let heartbeat = query.heartbeat.map_or(HEARTBEAT_INTERVAL, |limit| limit.0.clamp(HEARTBEAT_INTERVAL_MIN, WAIT_MAX));
    let max_stale = query.max_stale.map(|limit| limit.0);
    let timing = Timing { heartbeat, max_stale, timeout: query.timeout.map(|limit| limit.0) };
    respond(&app, &app.clients, &context, timing, frames)
}

/// The client of a topology stream.
struct Follower {
    app: Shared,
    cluster: ClusterName,
    /// The newest version that the client has or was sent, not counting a subscription that is still running.
    after: Version,
    delta: bool,
    recipient: Option<Recipient>,
}

impl Follower {
    /// Returns the event of a version that the client lacks. Without one, leaves the client to `fan_out` for as long as
    /// possible, and then returns an empty frame. The connection thus writes what is queued before it asks for more.
    async fn next_frame(&mut self) -> Result<Bytes, ApiError> {
        let snapshot = Box::pin(self.app.wait_until_published(&self.cluster)).await?;
        if snapshot.topology.version > self.after {
            let frame = snapshot.with_body(self.delta.then_some(self.after), Rendered::event);
            self.after = snapshot.topology.version;
            return Ok(frame);
        }
        // Do not keep an old snapshot alive during the wait.
        drop(snapshot);
        let _waiting = self.app.controller.publisher().count_as_waiting();
        let subscription = Subscription::begin(&self.app, &self.cluster, self.after, self.recipient.clone());
        subscription.ended().await;
        self.after = subscription.end();
        Ok(Bytes::new())
    }
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<Version>, ApiError> {
    let Some(value) = headers.get("last-event-id").filter(|value| !value.is_empty()) else { return Ok(None) };
    let version = value.to_str().ok().and_then(|text| text.parse().ok());
    version.map(Some).ok_or_else(|| {
        ApiError::malformed("invalid Last-Event-ID: expected GENERATION.EPOCH, such as 1772460300.41")
            .field("Last-Event-ID")
    })
}

/// Stream changes of clusters, plans, rollouts and drift.
///
/// The stream starts with the current state and coalesces rapid changes. The data of each event has a `cluster` field
/// and one more field, by event type:
///
/// - A `cluster` event has `version`: the topology version as `GENERATION.EPOCH`, or `null` if the cluster was deleted.
/// - A `plan` event has `plan`: a `PlanItem`.
/// - A `rollout` event has `rollout`: a `RolloutView` without actions.
/// - A `drift` event has `drift`: the number of differences between the nodes and the slot table, by kind.
///
/// A final `problem` event with `code` and `detail` reports why the server ended the stream.
#[utoipa::path(get, path = "/v1/events", tag = "events", params(EventsQuery),
    responses(
        (status = 200, description = "Server-sent events.", content_type = "text/event-stream"),
        (status = 429, description = "Too many streams.", body = Problem, content_type = "application/problem+json"),
    ))]
pub async fn stream_events(
    State(app): State<Shared>,
    Query(EventsQuery { cluster, max_stale, timeout }): Query<EventsQuery>,
    Extension(context): Extension<Context>,
) -> Result<Response, ApiError> {
    app.controller.ready()?;
    let scope = context.scope.clone();
    // A cluster that the token may not see is reported like one that does not exist.
    if let Some(name) = &cluster
        && (!scope.allows(name) || app.controller.cluster(name).is_err())
    {
        return Err(ApiError::from(Rejection::not_found("cluster", name)).field("cluster"));
    }
    let shared = Arc::clone(&app);
    let frames = subscribe(&app.controller).filter_map(move |event| {
        let is_selected = scope.allows(&event.cluster) && cluster.as_ref().is_none_or(|name| *name == event.cluster);
        ready(if is_selected { encode(&shared, event).map(Ok) } else { None })
    });
    let max_stale = Some(max_stale.map_or(STALE_MAX, |limit| limit.0));
    let timing = Timing { heartbeat: HEARTBEAT_INTERVAL, max_stale, timeout: timeout.map(|limit| limit.0) };
    respond(&app, &app.watchers, &context, timing, frames)
}

/// Returns the frame for an event, or `None` if its cluster has been deleted since.
fn encode(app: &App, ClusterEvent { cluster, kind }: ClusterEvent) -> Option<Bytes> {
    let (name, field, value) = match kind {
        EventKind::Cluster(version) => ("cluster", "version", json!(version.map(|version| version.to_string()))),
        EventKind::Plan(record) => {
            let current = app.controller.cluster(&cluster).ok()?;
            ("plan", "plan", json!(views::plan_item(&app.config, &current, &record, app.controller.now())))
        }
        EventKind::Rollout(record) => {
            let current = app.controller.cluster(&cluster).ok()?;
            let eta_seconds = app.controller.rollouts().estimate_remaining_seconds(&current, &record);
            let rollout = record.rollout.as_ref()?;
            let no_actions = |_: &_| false;
            let view = views::rollout(&current, &record, rollout, app.controller.now(), eta_seconds, no_actions);
            ("rollout", "rollout", json!(view))
        }
        EventKind::Drift(counts) => ("drift", "drift", json!(counts)),
    };
    Some(frame(name, &json!({"cluster": cluster, field: value})))
}
