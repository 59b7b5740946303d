//! Sign-in and cross-site request protection.
//!
//! The session cookie holds the bearer token itself. A session is therefore valid on every member, and ends when the
//! token is revoked or expires.

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use cookie::{Cookie, CookieBuilder, SameSite};
use slotkeeper_render::html::{Form, Page, SignIn};

use super::{Console, Rest, Result, encode, header, render};
use crate::server::ServerConfig;
use crate::server::error::ApiError;

const COOKIE: &str = "slotkeeper_session";

pub fn token(headers: &HeaderMap) -> Option<String> {
    // Decode the header leniently, because another application on the same host may have set a non-ASCII cookie.
    let cookies = headers.get_all("cookie").iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let cookie = cookies.flat_map(Cookie::split_parse).flatten().find(|cookie| cookie.name() == COOKIE)?;
    Some(cookie.value().to_owned())
}

/// Prevents cross-site request forgery: fails unless the `Origin` header matches `Host` or `public_url`. The cookie's
/// `SameSite` attribute is not enough, because it allows requests from other ports and subdomains.
pub fn check_origin(headers: &HeaderMap, config: &ServerConfig) -> Result<()> {
    let origin = header(headers, "origin");
    let host = header(headers, "host");
    let public_url = config.public_url.as_deref();
    // `Host` has no scheme, so comparing it with `Origin` would accept a form sent from http:// to https:// on the same
    // host. Behind a proxy that is not in the configuration, only `Sec-Fetch-Site` detects that case.
    let is_https = config.api_tls.is_some() || public_url.and_then(|url| url.strip_prefix("https://")) == Some(host);
    let matches_host =
        origin.split_once("://").is_some_and(|(scheme, from)| from == host && (scheme == "https" || !is_https));
    let is_foreign = matches!(header(headers, "sec-fetch-site"), "cross-site" | "same-site");
    if (matches_host || Some(origin) == public_url) && !is_foreign {
        return Ok(());
    }
    let detail =
        format!("the form came from origin {origin:?}, not from the console; behind a proxy, set --public-url");
    Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", detail).into())
}

fn cookie(token: &str) -> CookieBuilder<'_> {
    Cookie::build((COOKIE, token)).path("/ui").http_only(true).same_site(SameSite::Strict)
}

fn redirect(path: &str, cookie: &CookieBuilder<'_>) -> Response {
    ([("set-cookie", cookie.to_string())], Redirect::to(path)).into_response()
}

pub fn require_sign_in(parts: &Parts) -> Response {
    let next = parts.uri.path_and_query().map_or("/ui", |path| path.as_str());
    let path = format!("/ui/sign-in?{}", encode("next", next));
    // Clear the cookie only if the request sent one. Browsers omit it from cross-site requests, and another site must
    // not be able to sign the user out.
    if token(&parts.headers).is_some() {
        redirect(&path, &cookie("").removal())
    } else {
        Redirect::to(&path).into_response()
    }
}

pub async fn sign_in(console: &Console, parts: &Parts, submitted: Form) -> Response {
    let is_local = |path: &&str| path.starts_with("/ui/") && path.bytes().all(|byte| byte.is_ascii_graphic());
    let next = submitted.text("next").filter(is_local).unwrap_or("/ui");
    // Start with an empty form, so that the response never contains the submitted token.
    let mut form = Form::default();
    if parts.method == Method::POST {
        let token = submitted.get("token").trim();
        let rest = Rest::new(console.api.clone(), parts, Some(token.to_owned()));
        // Test the token by listing clusters. `/v1/whoami` would also accept roles that cannot read any page.
        let Err(mut problem) = rest.send(Method::GET, "/v1/clusters?limit=1&consistency=local", None).await else {
            // Derive the cookie's `Secure` flag from `Origin`, which shows HTTPS even if a proxy terminates TLS.
            return redirect(next, &cookie(token).secure(header(&parts.headers, "origin").starts_with("https:")));
        };
        problem.field = Some("token".to_owned());
        form.error = Some(problem);
    } else if console.app.config.insecure_dev {
        return Redirect::to(next).into_response();
    }
    let response = render(parts, &console.layout(parts, Page::new("Sign in", &SignIn { form: &form }), None, &form));
    if header(&parts.headers, "sec-fetch-site") == "cross-site" {
        // The user may already be signed in: browsers omit the cookie when following a link from another site. Make the
        // browser request the page again from this site, which sends the cookie.
        return ([("refresh", format!("0; url={next}"))], response).into_response();
    }
    response
}

pub fn sign_out() -> Response {
    redirect("/ui/sign-in", &cookie("").removal())
}
