//! Sign-in to the web console.
//!
//! A user signs in in one of two ways:
//!
//! - With an API token, which `sign_in` exchanges for a session.
//! - At an OIDC identity provider. `begin_sign_in` sends the browser there, and `finish_sign_in` handles its return.
//!
//! The session cookie then holds the secret of a session, which every member knows and only the console accepts. A
//! group without a leader cannot create one, so a token then gets a session on this member only.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{AppendHeaders, Html, IntoResponse, Redirect, Response};
use cookie::time::Duration;
use cookie::{Cookie, CookieBuilder, SameSite};
use futures::StreamExt as _;
use serde_json::json;
use slotkeeper_core::wire::{SignInBegun, TokenCreated, WhoAmI};
use slotkeeper_render::html::{Form, RenderedPage, SignIn};

use super::{Console, Rest, Result, decode, encode, header, render};
use crate::controller::Bearer;
use crate::server::error::ApiError;
use crate::server::extract::source::RequestSource;

const COOKIE: &str = "slotkeeper_session";
/// Holds the secret of a sign-in at the identity provider and the page to show afterwards, encoded like a form.
const ATTEMPT_COOKIE: &str = "slotkeeper_sign_in";
const ATTEMPT_LIFETIME: Duration = Duration::minutes(15);

/// Shows the sign-in page, or on a POST exchanges the submitted token for a session cookie.
pub async fn sign_in(console: &Console, parts: &Parts, submitted: Form) -> Response {
    let next = next_page(&submitted);
    // Start with an empty form, so that the response never contains the submitted token.
    let mut form = Form::default();
    if parts.method == Method::POST {
        match create_session(console, parts, submitted.get("token").trim()).await {
            // Derive the cookie's `Secure` flag from `Origin`, which shows HTTPS even if a proxy terminates TLS.
            Ok(secret) => {
                return redirect(next, &cookie(&secret).secure(header(&parts.headers, "origin").starts_with("https:")));
            }
            Err(mut problem) => {
                problem.field = Some("token".to_owned());
                form.error = Some(problem);
            }
        }
    } else if console.app.config.insecure_dev {
        // A development controller needs no sign-in.
        return Redirect::to(next).into_response();
    }
    let response = render_sign_in(console, parts, &form, next);
    if header(&parts.headers, "sec-fetch-site") == "cross-site" {
        // The user may already be signed in: browsers omit the cookie when following a link from another site. Make the
        // browser request the page again from this site, which sends the cookie.
        return ([("refresh", format!("0; url={next}"))], response).into_response();
    }
    response
}

/// Exchanges a token for the secret of a session.
async fn create_session(console: &Console, parts: &Parts, token: &str) -> Result<String> {
    // `Rest` calls the HTTP API within this process, with the user's token.
    let rest = Rest::new(console.api.clone(), parts, None).with_token(token);
    // Test the token by listing clusters. `/v1/whoami` would also accept roles that cannot read any page.
    rest.send(Method::GET, "/v1/clusters?limit=1&consistency=local", None).await?;
    match rest.post_empty::<TokenCreated>("/v1/sessions").await {
        Ok(session) => Ok(session.secret),
        // The group cannot commit a session, for example because it has no leader.
        Err(problem) if problem.status == 503 => {
            let bearer = Bearer::read(token).ok_or(problem)?;
            let secret = console.local_sessions.create(bearer, console.app.config.session_lifetime);
            let user: WhoAmI = rest.get("/v1/whoami").await?;
            let source = RequestSource::read(&parts.extensions, &parts.headers);
            tracing::warn!(target: "slotkeeper::auth", name = %user.principal, %source, "signed in to this member only");
            Ok(secret)
        }
        Err(problem) => Err(problem),
    }
}

/// Sends the browser to the identity provider.
pub async fn begin_sign_in(console: &Console, parts: &Parts, form: &Form) -> Response {
    let next = next_page(form);
    let rest = Rest::new(console.api.clone(), parts, None);
    match rest.post::<SignInBegun>("/v1/oidc/begin", json!({})).await {
        Ok(begun) => {
            let value = format!("{}&{}", encode("attempt", &begun.attempt), encode("next", next));
            redirect(&begun.url, &attempt_cookie(console, &value).max_age(ATTEMPT_LIFETIME))
        }
        Err(problem) => render_sign_in(console, parts, &Form { error: Some(problem), ..Form::default() }, next),
    }
}

/// Handles the browser's return from the identity provider.
pub async fn finish_sign_in(console: &Console, parts: &Parts) -> Response {
    let values = read_cookie(&parts.headers, ATTEMPT_COOKIE).and_then(|value| decode(value.as_bytes()).ok());
    let stored = Form { values: values.unwrap_or_default(), ..Form::default() };
    let next = next_page(&stored);
    let result: Result<TokenCreated> = if let Some(attempt) = stored.text("attempt") {
        let body = json!({"attempt": attempt, "query": parts.uri.query().unwrap_or_default()});
        Rest::new(console.api.clone(), parts, None).post("/v1/oidc/finish", body).await
    } else {
        let detail = "the sign-in took longer than 15 minutes, or did not begin in this browser";
        Err(ApiError::new(StatusCode::FORBIDDEN, "sign-in-refused", detail).into())
    };
    match result {
        Ok(session) => {
            let cookies = [cookie(&session.secret).secure(is_https(console)), attempt_cookie(console, "").removal()];
            let cookies = AppendHeaders(cookies.map(|cookie| ("set-cookie", cookie.to_string())));
            // The session cookie is `SameSite=Strict`. After a redirect, the request would still count as coming from
            // the provider's site, and the browser would omit the cookie. A page that refreshes itself makes a new
            // request from this site.
            let page = Html("<!doctype html><title>Signed in</title>");
            (cookies, [("refresh", format!("0; url={next}"))], page).into_response()
        }
        Err(problem) => render_sign_in(console, parts, &Form { error: Some(problem), ..Form::default() }, next),
    }
}

/// Ends the session. Keeps the cookie if the group cannot commit that, so that the user can try again.
pub async fn sign_out(console: &Console, parts: &Parts, rest: &Rest) -> Result<Response> {
    let is_local = read_cookie(&parts.headers, COOKIE).is_some_and(|secret| console.local_sessions.end(&secret));
    // An error below 500 means that there is no valid session to end, so the cookie can go.
    if !is_local
        && let Err(mut problem) = rest.send(Method::DELETE, "/v1/sessions/current", None).await
        && problem.status >= 500
    {
        problem.detail = format!("the session may still be valid: {}", problem.detail);
        return Err(problem);
    }
    Ok(redirect("/ui/sign-in", &cookie("").removal()))
}

/// Redirects to the sign-in page, which returns to the requested page afterwards.
pub fn require_sign_in(parts: &Parts) -> Response {
    let next = parts.uri.path_and_query().map_or("/ui", |path| path.as_str());
    let path = format!("/ui/sign-in?{}", encode("next", next));
    // Clear the cookie only if the request sent one. Browsers omit it from cross-site requests, and another site must
    // not be able to sign the user out.
    if read_cookie(&parts.headers, COOKIE).is_some() {
        redirect(&path, &cookie("").removal())
    } else {
        Redirect::to(&path).into_response()
    }
}

/// Returns the session of the request's cookie, or the token for which a session on this member stands.
pub fn find(console: &Console, headers: &HeaderMap) -> Option<Bearer> {
    let secret = read_cookie(headers, COOKIE)?;
    console.local_sessions.find_token(&secret).or_else(|| Bearer::read_cookie(&secret))
}

/// Returns the API's event stream, which ends with the session.
pub async fn stream_events(console: &Console, parts: &Parts) -> Result<Response> {
    // The API knows only the token of a session on this member, and would keep the stream open as long as that. Watch
    // the session before looking up its token, so that its end cannot be missed.
    let local_end = read_cookie(&parts.headers, COOKIE).and_then(|secret| console.local_sessions.wait_for_end(&secret));
    let rest = Rest::new(console.api.clone(), parts, find(console, &parts.headers));
    let response = rest.send(Method::GET, "/v1/events", None).await?;
    Ok(match local_end {
        Some(end) => response.map(|body| Body::from_stream(body.into_data_stream().take_until(end))),
        None => response,
    })
}

fn render_sign_in(console: &Console, parts: &Parts, form: &Form, next: &str) -> Response {
    let config = &console.app.config;
    // The provider returns to the public URL, so the attempt's cookie must be set there.
    let link =
        format!("{}/ui/sign-in/begin?{}", config.public_url.as_deref().unwrap_or_default(), encode("next", next));
    let provider = config.oidc.as_ref().map(|provider| (provider.host(), link.as_str()));
    let page = SignIn { form, provider, action: &format!("/ui/sign-in?{}", encode("next", next)) };
    render(parts, &console.layout(parts, RenderedPage::new("Sign in", &page), None, form))
}

/// Returns the page to show after a sign-in. Only a page of the console is accepted.
fn next_page(form: &Form) -> &str {
    let is_local = |path: &&str| path.starts_with("/ui/") && path.bytes().all(|byte| byte.is_ascii_graphic());
    form.text("next").filter(is_local).unwrap_or("/ui")
}

fn redirect(path: &str, cookie: &CookieBuilder<'_>) -> Response {
    ([("set-cookie", cookie.to_string())], Redirect::to(path)).into_response()
}

fn cookie(token: &str) -> CookieBuilder<'_> {
    Cookie::build((COOKIE, token)).path("/ui").http_only(true).same_site(SameSite::Strict)
}

/// The cookie is `Lax`, because the browser must send it when it returns from the provider's site.
fn attempt_cookie<'a>(console: &Console, value: &'a str) -> CookieBuilder<'a> {
    let cookie = Cookie::build((ATTEMPT_COOKIE, value)).path("/ui/sign-in");
    cookie.http_only(true).same_site(SameSite::Lax).secure(is_https(console))
}

fn read_cookie(headers: &HeaderMap, name: &str) -> Option<String> {
    // Decode the header leniently, because another application on the same host may have set a non-ASCII cookie.
    let cookies = headers.get_all("cookie").iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let cookie = cookies.flat_map(Cookie::split_parse).flatten().find(|cookie| cookie.name() == name)?;
    Some(cookie.value().to_owned())
}

fn is_https(console: &Console) -> bool {
    console.app.config.public_url.as_deref().is_some_and(|url| url.starts_with("https:"))
}
