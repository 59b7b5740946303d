//! The web console under `/ui`.
//!
//! Pages call the REST API in-process with the session of the cookie, so they reuse its authorization and
//! validation. Each form is posted to the page that contains it, which then redirects to a live page.
//!
//! The exceptions are the answers that no other member could show again: an error with the user's input, a preview and
//! the secret of a new token. They are rendered in place, and `console.js` keeps the browser from posting them again.
//!
//! This file leads a request to the module of its page: `handle`, `respond`, `page` and `route`, in that order. Those
//! modules gather the data, and the `slotkeeper-render` crate turns it into HTML.

mod admin;
mod audit;
mod clusters;
mod form;
mod health;
mod local_sessions;
mod maintenance;
mod new_plan;
mod nodes;
mod origin;
mod plan_commands;
mod plan_records;
mod plans;
mod response;
mod rest;
mod session;
mod slots;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use slotkeeper_core::wire::{Problem, WhoAmI};
use slotkeeper_render::html::{self, Form, PageLayout, RenderedPage};

use self::form::{decode, encode, invalid, unchanged};
use self::health::HealthCache;
use self::local_sessions::LocalSessions;
use self::response::render;
use self::rest::Rest;
use super::Shared;
use super::error::ApiError;
use super::middleware::validate;

const SECURITY_HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    // Do not use `no-referrer`: browsers would then submit forms with `Origin: null`, which fails the origin check.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// A `Problem` is the body of an API error, which pages show to the user.
type Result<T> = std::result::Result<T, Box<Problem>>;

impl From<ApiError> for Box<Problem> {
    fn from(error: ApiError) -> Self {
        error.into_pending().0
    }
}

/// State shared by all requests to the console.
struct Console {
    app: Shared,
    /// The REST API, which the pages call in memory.
    api: Router,
    health: HealthCache,
    /// The sessions that were created while the group had no leader.
    local_sessions: LocalSessions,
}

/// The request of a signed-in user.
struct PageRequest<'a> {
    console: &'a Console,
    /// A client of the API that has this user's session.
    rest: Rest,
    user: WhoAmI,
    /// The submitted fields and the query parameters.
    form: Form,
    /// Whether the form is to be carried out. One with the field `show` only passes its input on to this page.
    is_post: bool,
}

enum Reply {
    Page(RenderedPage),
    Redirect(String),
}

/// Adds the console's routes to `api`.
pub fn mount(api: Router, app: Shared) -> Router {
    let console = Arc::new(Console {
        app,
        api: api.clone(),
        health: HealthCache::default(),
        local_sessions: LocalSessions::default(),
    });
    let handler = get(handle).post(handle).with_state(console);
    api.route("/ui", handler.clone()).route("/ui/", handler.clone()).route("/ui/{*path}", handler)
}

/// Sends browsers from `/` to the console. Other clients get the API index.
pub fn redirect_root(request: &Request) -> Option<Response> {
    let is_root = request.uri().path() == "/" && request.method() == Method::GET;
    (is_root && header(request.headers(), "accept").contains("text/html")).then(|| Redirect::to("/ui").into_response())
}

async fn handle(State(console): State<Arc<Console>>, request: Request) -> Response {
    let checked = validate::check_request(&console.app, &request);
    let (parts, body) = request.into_parts();
    let mut response = match checked {
        // The rejected request's body length may be ambiguous, so the connection must not be reused.
        Err(error) => {
            ([("connection", "close")], console.error_page(&parts, None, &error.into_pending().0)).into_response()
        }
        Ok(()) => console.respond(&parts, body).await.unwrap_or_else(|error| console.error_page(&parts, None, &error)),
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

impl Console {
    async fn respond(&self, parts: &Parts, body: Body) -> Result<Response> {
        let is_post = parts.method == Method::POST;
        let form = form::read(&self.app, parts, body).await?;
        let rest = Rest::new(self.api.clone(), parts, session::find(self, &parts.headers));
        let asset = |media: &'static str, text: &'static str| ([("content-type", media)], text).into_response();
        // Skip the empty segment before the first slash, and `ui`.
        let path: Vec<&str> = parts.uri.path().split('/').skip(2).collect();
        Ok(match path.as_slice() {
            ["console.css"] => asset("text/css; charset=utf-8", html::STYLESHEET),
            ["console.js"] => asset("text/javascript; charset=utf-8", html::SCRIPT),
            ["icon.svg"] => asset("image/svg+xml", html::ICON),
            ["sign-in"] => session::sign_in(self, parts, form).await,
            ["sign-in", "begin"] => session::begin_sign_in(self, parts, &form).await,
            ["sign-in", "callback"] => session::finish_sign_in(self, parts).await,
            ["sign-out"] if is_post => session::sign_out(self, parts, &rest).await?,
            // A live page follows this stream to learn when to update. The browser has only the cookie, and no bearer
            // token with which it could call the API itself.
            ["events"] => session::stream_events(self, parts).await?,
            path => self.page(parts, path, rest, form).await?,
        })
    }

    /// Renders a page that needs a signed-in user, or redirects to the sign-in.
    async fn page(&self, parts: &Parts, path: &[&str], rest: Rest, form: Form) -> Result<Response> {
        let mut user: WhoAmI = match rest.get("/v1/whoami").await {
            Err(problem) if problem.status == 401 => return Ok(session::require_sign_in(parts)),
            user => user?,
        };
        // The pages of a cluster offer what the roles on that cluster permit.
        if let ["clusters", cluster, ..] = path
            && let Ok(cluster) = cluster.parse()
        {
            user.grants = user.grants.on(&cluster);
        }
        // The page reads this member's local state, so it still works without a leader.
        let has_leader = self.catch_up_with_leader().await;
        let is_post = parts.method == Method::POST && form.text("show").is_none();
        let mut request = PageRequest { console: self, rest, user, form, is_post };
        let reply = Box::pin(route(&mut request, path)).await;
        if let ["clusters", cluster, ..] = path {
            request.name_nodes_in_error(cluster).await;
        }
        let PageRequest { user, form, .. } = &request;
        Ok(match reply {
            Ok(Reply::Page(page)) => {
                render(parts, &PageLayout { has_leader, ..self.layout(parts, page, Some(user), form) })
            }
            Ok(Reply::Redirect(path)) => Redirect::to(&path).into_response(),
            Err(problem) if problem.status == 401 => session::require_sign_in(parts),
            Err(problem) => self.error_page(parts, Some(user), &problem),
        })
    }

    /// Returns `false` if there is no leader, or if this member could not catch up with it.
    async fn catch_up_with_leader(&self) -> bool {
        let controller = &self.app.controller;
        controller.standing().leader.is_some() && controller.linearize().await.is_ok()
    }
}

/// Dispatches a request to its page. The segments of `path` are still percent-encoded, so pages can insert them into
/// API paths without introducing a `/` or `?`.
async fn route(request: &mut PageRequest<'_>, path: &[&str]) -> Result<Reply> {
    match *path {
        [] | [""] => clusters::overview(request).await,
        ["clusters", cluster] => clusters::show(request, cluster).await,
        ["clusters", cluster, "slot"] => slots::show(request, cluster).await,
        ["clusters", cluster, "hot-slots"] => clusters::hot_slots(request, cluster).await,
        ["clusters", cluster, "nodes", node] => nodes::show(request, cluster, node).await,
        ["clusters", cluster, "nodes", node, "remove"] => nodes::remove(request, cluster, node).await,
        ["clusters", cluster, "maintenance"] => maintenance::show(request, cluster).await,
        ["clusters", cluster, "new-plan"] => new_plan::show(request, cluster).await,
        ["clusters", cluster, "plans", plan, "diff", other] => plans::diff(request, cluster, plan, other).await,
        ["clusters", cluster, "plans", plan] => plans::show(request, cluster, plan, None).await,
        ["clusters", cluster, "plans", plan, page] => plans::show(request, cluster, plan, Some(page)).await,
        ["audit"] => audit::show(request).await,
        ["admin"] => admin::show(request).await,
        ["admin", collection, id, op] => admin::confirm(request, collection, id, op).await,
        _ => Err(not_found()),
    }
}

fn not_found() -> Box<Problem> {
    ApiError::new(StatusCode::NOT_FOUND, "not-found", "the console has no such page").into()
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
