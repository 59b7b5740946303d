//! The web console under `/ui`.
//!
//! Pages call the REST API in-process with the token from the session cookie, so they reuse its authorization and
//! validation. Each form is posted to the page that contains it. On success the page redirects; on failure it is
//! rendered again with the error.
//!
//! `handle` receives every request. It validates it, reads the form, and serves the static files and the sign-in
//! itself. For any other path it looks up the signed-in user, and `route` calls the module of the page. Those modules
//! gather the data, and the `slotkeeper-render` crate turns it into HTML.

mod admin;
mod audit;
mod clusters;
mod health;
mod local_sessions;
mod maintenance;
mod new_plan;
mod nodes;
mod origin;
mod plans;
mod rest;
mod session;

use std::io::Write as _;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::get;
use flate2::Compression;
use flate2::write::GzEncoder;
use slotkeeper_core::wire::{Problem, WhoAmI};
use slotkeeper_render::html::{self, ErrorPage, Form, PageLayout, RenderedPage};

use self::health::HealthCache;
use self::local_sessions::LocalSessions;
use self::rest::Rest;
use super::Shared;
use super::error::ApiError;
use super::extract::write;
use super::middleware::validate;

const FORM_MAX_BYTES: usize = 64 * 1024;

const HEADERS: [(&str, &str); 4] = [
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
    /// A client of the API that has this user's token.
    rest: Rest,
    user: WhoAmI,
    /// The submitted fields and the query parameters.
    form: Form,
    is_post: bool,
}

enum Reply {
    Page(RenderedPage),
    Redirect(String),
}

impl PageRequest<'_> {
    /// Returns the value of `result`. On an error, returns `None` and stores the error in the form, so that the page
    /// shows it along with the user's input.
    fn keep_error<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|problem| self.form.error = Some(problem)).ok()
    }

    /// Maps the field path in an API error to a form field, so that the page can show the error there. For
    /// `add[0].zone`, it uses the form field `zone` if the user filled it in, and otherwise tries `add`.
    fn locate_error(&self, mut problem: Box<Problem>) -> Box<Problem> {
        let path = problem.field.as_deref().unwrap_or_default();
        if let Some(field) = path.rsplit(['.', '[']).find(|part| self.form.text(part).is_some()) {
            problem.detail = problem.detail.replacen(&format!("{path}: "), &format!("{field}: "), 1);
            problem.field = Some(field.to_owned());
        }
        problem
    }

    /// Parses the form field `name`, or returns `None` if it is empty. `expected` describes valid values for the error
    /// message.
    fn parse<T: std::str::FromStr>(&self, name: &str, expected: &str) -> Result<Option<T>> {
        let Some(text) = self.form.text(name) else { return Ok(None) };
        text.parse().map(Some).map_err(|_| invalid(name, text, expected))
    }
}

fn invalid(field: &str, value: &str, expected: &str) -> Box<Problem> {
    ApiError::invalid(field, &format!("invalid value {value:?}: expected {expected}")).into()
}

fn not_found() -> Box<Problem> {
    ApiError::new(StatusCode::NOT_FOUND, "not-found", "the console has no such page").into()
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

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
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
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

impl Console {
    async fn respond(&self, parts: &Parts, body: Body) -> Result<Response> {
        let is_post = parts.method == Method::POST;
        let form = self.read_form(parts, body).await?;
        let rest = Rest::new(self.api.clone(), parts, session::token(self, &parts.headers));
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
            ["events"] => rest.send(Method::GET, "/v1/events", None).await?,
            path => self.page(parts, path, rest, form).await?,
        })
    }

    /// Returns the fields of a submitted form together with the query parameters.
    async fn read_form(&self, parts: &Parts, body: Body) -> Result<Form> {
        let is_post = parts.method == Method::POST;
        let mut form = Form::default();
        if is_post {
            let bytes = write::read(body, FORM_MAX_BYTES).await?;
            origin::check_origin(&parts.headers, &self.app.config)?;
            form.values = decode(&bytes)?;
        }
        // Query parameters prefill the form, so filter them: a link crafted by an attacker must not tick the checkboxes
        // that acknowledge warnings, or add hidden values to a form submission.
        // A POST takes only `next` from the query, which is the page to show after a sign-in.
        let is_allowed = |name: &str| if is_post { name == "next" } else { !matches!(name, "ack" | "acks") };
        let query = decode(parts.uri.query().unwrap_or_default().as_bytes())?;
        form.values.extend(query.into_iter().filter(|(name, _)| is_allowed(name)));
        Ok(form)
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
        // Catch up with the leader if there is one. The page reads this member's local state either way, so it still
        // works without a leader.
        let controller = &self.app.controller;
        let has_leader = controller.standing().leader.is_some() && controller.linearize().await.is_ok();
        let mut request = PageRequest { console: self, rest, user, form, is_post: parts.method == Method::POST };
        let reply = Box::pin(route(&mut request, path)).await;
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

    /// Wraps `page` in the common frame. It shows no warning about a missing leader unless the caller changes that.
    fn layout<'a>(
        &self,
        parts: &'a Parts,
        page: RenderedPage,
        user: Option<&'a WhoAmI>,
        form: &'a Form,
    ) -> PageLayout<'a> {
        PageLayout { page, path: parts.uri.path(), user, form, has_leader: true, now: self.app.controller.now().into() }
    }

    fn error_page(&self, parts: &Parts, user: Option<&WhoAmI>, problem: &Problem) -> Response {
        let page = RenderedPage::new(&problem.title, &ErrorPage { problem });
        (status(problem), render(parts, &self.layout(parts, page, user, &Form::default()))).into_response()
    }
}

/// Dispatches a request to its page. The segments of `path` are still percent-encoded, so pages can insert them into
/// API paths without introducing a `/` or `?`.
async fn route(request: &mut PageRequest<'_>, path: &[&str]) -> Result<Reply> {
    match *path {
        [] | [""] => clusters::overview(request).await,
        ["clusters", cluster] => clusters::show(request, cluster).await,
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

fn decode(bytes: &[u8]) -> Result<Vec<(String, String)>> {
    let pairs: Vec<(String, String)> =
        serde_urlencoded::from_bytes(bytes).map_err(|error| ApiError::malformed(format!("invalid form: {error}")))?;
    // Browsers send line breaks as CRLF, and the API rejects carriage returns.
    Ok(pairs.into_iter().map(|(name, value)| (name, value.replace("\r\n", "\n"))).collect())
}

fn encode(name: &str, value: &str) -> String {
    serde_urlencoded::to_string([(name, value)]).expect("a pair of strings is a valid query")
}

fn status(problem: &Problem) -> StatusCode {
    StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Returns the page as a response. If its form has an error, the response has the status of that error.
fn render(parts: &Parts, layout: &PageLayout<'_>) -> Response {
    let status = layout.form.error.as_deref().map_or(StatusCode::OK, status);
    let page = layout.to_string();
    // Never compress the response to a POST. It can contain a new token's secret, which an attacker could infer from
    // the compressed size (the BREACH attack).
    if parts.method == Method::POST || !header(&parts.headers, "accept-encoding").contains("gzip") {
        return (status, Html(page)).into_response();
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let bytes = encoder.write_all(page.as_bytes()).and_then(|()| encoder.finish()).expect("writing to memory succeeds");
    (status, [("content-encoding", "gzip")], Html(bytes)).into_response()
}
