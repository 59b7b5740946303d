//! The route table: the permission that each route requires, and the largest body that it accepts.
//!
//! The authorization middleware looks up every request here, and denies a route that is not listed. The `OpenAPI`
//! document takes its permissions from the same table. A role grants permissions either on all clusters or only on
//! some.

use std::collections::HashMap;
use std::sync::LazyLock;

use axum::http::Method;
use slotkeeper_core::domain::{ClusterName, ClusterScope, Permission};

use crate::server::extract::accept::{EVENT_STREAM, MARKDOWN, TEXT};

/// The access rule of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteAccess {
    /// No token is required.
    Open,
    /// One of the caller's roles must have this permission.
    Needs(Permission),
}

/// An entry in the route table.
#[derive(Clone, Copy, Debug)]
pub struct ApiRoute {
    /// HTTP method.
    pub method: &'static str,
    /// Path template, as registered with the router.
    pub path: &'static str,
    /// Access rule.
    pub access: RouteAccess,
    /// Maximum request body size.
    pub body_max_bytes: usize,
}

impl ApiRoute {
    /// Returns whether a token with `scope` may request `path`, which must match this route.
    ///
    /// Any scope may use a read route that has no cluster in its path. The handlers of those routes omit the clusters
    /// outside the scope from the response.
    #[must_use]
    pub fn is_in_scope(&self, scope: &ClusterScope, path: &str) -> bool {
        if scope.is_all() {
            return true;
        }
        if self.path.contains("{cluster}") {
            return self.find_cluster(path).is_some_and(|name| scope.allows(&name));
        }
        let is_read = matches!(self.access, RouteAccess::Needs(Read | ReadTopology));
        // A new cluster's name is in the body, so the state machine checks it against the scope.
        let is_checked_later = self.path == "/v1/clusters";
        // All other routes without a cluster, such as those for members and tokens, need a role on all clusters.
        is_read || is_checked_later
    }

    /// Returns whether the response has a new token, join token or session, which can outlast the caller's own.
    #[must_use]
    pub fn issues_secret(&self) -> bool {
        self.method == "POST" && matches!(self.path, "/v1/tokens" | "/v1/members" | "/v1/sessions")
    }

    /// Returns the cluster that `path` names. The path must match this route.
    ///
    /// The segment is not percent-decoded, because no valid cluster name needs encoding. An encoded name fails to
    /// parse, so only a role for all clusters permits the request.
    #[must_use]
    pub fn find_cluster(&self, path: &str) -> Option<ClusterName> {
        let mut segments = self.path.split('/').zip(path.split('/'));
        let (_, name) = segments.find(|(template, _)| *template == "{cluster}")?;
        ClusterName::new(name).ok()
    }
}

const SMALL_BODY_BYTES: usize = 256 * 1024;
const LARGE_BODY_BYTES: usize = 8 * 1024 * 1024;

const fn route(method: &'static str, path: &'static str, permission: Permission) -> ApiRoute {
    ApiRoute { method, path, access: RouteAccess::Needs(permission), body_max_bytes: SMALL_BODY_BYTES }
}

const fn large(method: &'static str, path: &'static str, permission: Permission) -> ApiRoute {
    ApiRoute { method, path, access: RouteAccess::Needs(permission), body_max_bytes: LARGE_BODY_BYTES }
}

const fn open(path: &'static str) -> ApiRoute {
    ApiRoute { method: "GET", path, access: RouteAccess::Open, body_max_bytes: 0 }
}

const fn open_post(path: &'static str) -> ApiRoute {
    ApiRoute { method: "POST", path, access: RouteAccess::Open, body_max_bytes: 16 * 1024 }
}

// `ReadTopology` covers only slot owners and node addresses, and `Read` also plans and the audit log. `Operate`
// proposes and runs plans, and `Review` approves them. `Move` is for a user's own program that moves the data and
// reports its progress. `Join` lets a new member enter the Raft group.
use Permission::{Administer, Join, Maintain, Move, Operate, Read, ReadTopology, Review};

/// Every route.
pub const ROUTES: &[ApiRoute] = &[
    open("/livez"),
    open("/readyz"),
    open("/readyz/read"),
    // The API documentation needs no token: browsers do not send bearer tokens, and its content is public anyway.
    open("/openapi.json"),
    open("/docs"),
    open("/docs/"),
    open("/docs/{*rest}"),
    open_post("/v1/oidc/begin"),
    open_post("/v1/oidc/finish"),
    route("POST", "/v1/sessions", Read),
    route("DELETE", "/v1/sessions/current", ReadTopology),
    route("GET", "/", ReadTopology),
    route("GET", "/metrics", Read),
    route("GET", "/v1/whoami", ReadTopology),
    route("GET", "/v1/status", Read),
    route("GET", "/v1/members", Read),
    route("POST", "/v1/members", Administer),
    route("PATCH", "/v1/members/{member}", Administer),
    route("DELETE", "/v1/members/{member}", Administer),
    route("POST", "/v1/members/{member}/promote", Administer),
    route("POST", "/v1/members/{member}/transfer-leadership", Administer),
    route("POST", "/v1/join", Join),
    route("GET", "/v1/audit", Read),
    route("GET", "/v1/events", Read),
    route("GET", "/v1/tokens", Administer),
    route("POST", "/v1/tokens", Administer),
    route("DELETE", "/v1/tokens/{token}", Administer),
    route("POST", "/v1/snapshots", Administer),
    route("GET", "/v1/snapshots/latest", Administer),
    route("GET", "/v1/clusters", Read),
    route("POST", "/v1/clusters", Administer),
    route("GET", "/v1/clusters/{cluster}", Read),
    route("PATCH", "/v1/clusters/{cluster}", Administer),
    route("DELETE", "/v1/clusters/{cluster}", Administer),
    large("POST", "/v1/clusters/{cluster}/adopt", Administer),
    route("GET", "/v1/clusters/{cluster}/drift", Read),
    route("GET", "/v1/clusters/{cluster}/statistics", Read),
    route("GET", "/v1/clusters/{cluster}/load", Read),
    route("GET", "/v1/clusters/{cluster}/nodes/{node}/load", Read),
    route("GET", "/v1/clusters/{cluster}/nodes", Read),
    route("POST", "/v1/clusters/{cluster}/nodes", Operate),
    route("GET", "/v1/clusters/{cluster}/nodes/{node}", Read),
    route("PATCH", "/v1/clusters/{cluster}/nodes/{node}", Operate),
    route("POST", "/v1/clusters/{cluster}/nodes/{node}/drain", Operate),
    route("POST", "/v1/clusters/{cluster}/nodes/{node}/probe", ReadTopology),
    route("GET", "/v1/clusters/{cluster}/shards", Read),
    route("GET", "/v1/clusters/{cluster}/shards/{shard}", Read),
    route("POST", "/v1/clusters/{cluster}/shards/{shard}/primary", Move),
    route("POST", "/v1/clusters/{cluster}/maintenance/begin", Maintain),
    route("POST", "/v1/clusters/{cluster}/maintenance/end", Maintain),
    route("GET", "/v1/clusters/{cluster}/plans", Read),
    large("POST", "/v1/clusters/{cluster}/plans", Operate),
    route("GET", "/v1/clusters/{cluster}/plans/{plan}", Read),
    route("GET", "/v1/clusters/{cluster}/plans/{plan}/actions", Read),
    route("GET", "/v1/clusters/{cluster}/plans/{plan}/diff/{other}", Read),
    route("GET", "/v1/clusters/{cluster}/plans/{plan}/outcome", Read),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/approvals", Review),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rejection", Review),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/withdrawal", Operate),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/refresh", Operate),
    route("GET", "/v1/clusters/{cluster}/plans/{plan}/rollout", Read),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout", Operate),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/pause", Operate),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/resume", Operate),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/abort", Operate),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/rollback", Operate),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/throttle", Operate),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/begin", Move),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/renew", Move),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/done", Move),
    route("POST", "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/failed", Move),
    route("GET", "/v1/clusters/{cluster}/topology", ReadTopology),
    route("GET", "/v1/clusters/{cluster}/topology/events", ReadTopology),
    route("GET", "/v1/clusters/{cluster}/slots/{slot}", ReadTopology),
    route("GET", "/v1/clusters/{cluster}/explain", Read),
    route("GET", "/v1/clusters/{cluster}/keyslot", ReadTopology),
];

/// Returns the media types that a path template offers besides JSON.
#[must_use]
pub fn other_media_types(path: &str) -> &'static [&'static str] {
    match path {
        "/v1/clusters/{cluster}/plans/{plan}" => &[TEXT, MARKDOWN],
        "/v1/events" | "/v1/clusters/{cluster}/topology/events" => &[EVENT_STREAM],
        _ => &[],
    }
}

/// Index of [`ROUTES`] by path template.
static BY_PATH: LazyLock<HashMap<&str, Vec<&ApiRoute>>> = LazyLock::new(|| {
    let mut by_path = HashMap::<_, Vec<_>>::new();
    for route in ROUTES {
        by_path.entry(route.path).or_default().push(route);
    }
    by_path
});

/// Looks up a route by method and path template. `HEAD` uses the `GET` entry, and so does `OPTIONS` of a health
/// check.
#[must_use]
pub fn find(method: &Method, path: &str) -> Option<&'static ApiRoute> {
    let is_health_check = method == Method::OPTIONS && matches!(path, "/livez" | "/readyz" | "/readyz/read");
    let method = if method == Method::HEAD || is_health_check { "GET" } else { method.as_str() };
    BY_PATH.get(path)?.iter().find(|route| route.method == method).copied()
}
