//! Authentication and authorization for all routes.
//!
//! The middleware calls `authorize` before each handler:
//!
//! 1. Find the request's entry in `routes::ROUTES`, which names the permission that it needs. A route without an entry
//!    is refused, so that a forgotten entry cannot leave it open.
//! 2. Find the caller's identity from the bearer token, or from the cookie if the console makes the call.
//! 3. Check that one of the caller's roles has that permission. A role can be limited to some clusters.
//! 4. Refuse a cookie any new secret. Other programs on the host can receive the cookie, so the access that it gives
//!    must end with its session.

use axum::extract::{MatchedPath, Request};
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderValue, Method, StatusCode};
use slotkeeper_core::domain::{Actor, ClusterScope, Grants, Permission, Principal, PrincipalName, Role};

use crate::controller::{AuthenticatedCaller, Bearer};
use crate::server::App;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::routes::{ApiRoute, RouteAccess, find};

/// Checks that the caller has the permission that the route requires and may access the requested cluster. Stores the
/// caller's identity and accessible clusters in the request's [`Context`]. Returns the route, if one matches.
pub fn authorize(app: &App, request: &mut Request) -> Result<Option<&'static ApiRoute>, ApiError> {
    // No route matched, so the fallback responds with 404.
    let Some(path) = request.extensions().get::<MatchedPath>() else { return Ok(None) };
    let route = find(request.method(), path.as_str()).ok_or_else(|| refuse_unlisted(path.as_str()))?;
    // The other kind of route is open to everybody.
    if let RouteAccess::Needs(permission) = route.access {
        let identity = authenticate(app, request)?;
        let permitted = check_access(route, permission, &identity, request.uri().path());
        let context = request.extensions_mut().get_or_insert_default::<Context>();
        // Store the identity before a refusal is returned, so that the log of refusals can name the caller.
        let identity = context.identity.insert(identity);
        let (role, scope) = permitted?;
        if context.cookie.is_some() && route.issues_secret() {
            let detail = "a session of the console cannot create tokens; use an admin token";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", detail));
        }
        context.actor = Some(Actor { principal: identity.principal.clone(), role, token: identity.token.clone() });
        context.scope = scope;
        // From now on, the listener does not close this connection to make room for a new one.
        if let Some(connection) = &context.connection {
            connection.mark_authenticated();
        }
    }
    request.extensions_mut().get_or_insert_default::<Context>().route = Some(route);
    Ok(Some(route))
}

/// Returns the error for a method that `routes::ROUTES` does not list for `path`. No handler runs, even if there is one.
fn refuse_unlisted(path: &str) -> ApiError {
    let methods = [Method::GET, Method::HEAD, Method::OPTIONS, Method::POST, Method::PATCH, Method::DELETE];
    let allowed: Vec<&str> = methods.iter().filter(|method| find(method, path).is_some()).map(Method::as_str).collect();
    if allowed.is_empty() { missing_route_error(path) } else { ApiError::method_not_allowed(&allowed) }
}

fn missing_route_error(path: &str) -> ApiError {
    tracing::error!(path, "route is missing from the route table");
    ApiError::new(StatusCode::FORBIDDEN, "forbidden", "this route has no access rule")
}

/// Returns the role that permits a request for `path`, and the clusters on which the caller has `permission`.
fn check_access(
    route: &ApiRoute,
    permission: Permission,
    identity: &AuthenticatedCaller,
    path: &str,
) -> Result<(Role, ClusterScope), ApiError> {
    // A grant is one role with its scope. `select_role` picks the most powerful role that has the permission on the
    // cluster in the path. For a path without a cluster, `is_in_scope` decides whether a limited role suffices.
    let grants = &identity.grants;
    let scope = grants.scope(permission);
    let role = grants.select_role(permission, route.find_cluster(path).as_ref());
    if let Some(role) = role
        && route.is_in_scope(&scope, path)
    {
        return Ok((role, scope));
    }
    let detail = if grants.may(permission) {
        format!("the role that permits {} {} is limited to clusters {scope}", route.method, route.path)
    } else {
        format!("role {grants} may not {} {}", route.method, route.path)
    };
    Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", detail))
}

/// Finds the caller from the `Authorization` header or the console's cookie. A development server treats a request
/// without either as an admin's.
fn authenticate(app: &App, request: &Request) -> Result<AuthenticatedCaller, ApiError> {
    let reject = |detail: &str| Err(ApiError::new(StatusCode::UNAUTHORIZED, "unauthenticated", detail));
    let mut values = request.headers().get_all(AUTHORIZATION).iter();
    let value = values.next();
    let another = values.next();
    let bearer = match (value, another) {
        (Some(value), None) if !value.as_bytes().is_ascii() => {
            return reject("the token has a character that is not ASCII, such as the byte order mark of its file");
        }
        (Some(value), None) => cached_bearer(request, value),
        (Some(_), Some(_)) => return reject("duplicate Authorization header"),
        (None, _) => match cookie(request) {
            Some(cookie) => Some(cookie.clone()),
            None if app.config.insecure_dev => return Ok(dev_identity()),
            None => return reject("missing token; send an `Authorization: Bearer` header"),
        },
    };
    if let Some(identity) = bearer.as_ref().and_then(|bearer| app.controller.tokens().authenticate(bearer)) {
        return Ok(identity);
    }
    // A member that is still catching up may not have the token yet. Return 503 instead of 401, so that the client
    // tries another member.
    if bearer.is_some() {
        app.controller.ready()?;
    }
    reject("the token is unknown, revoked or expired")
}

fn cookie(request: &Request) -> Option<&Bearer> {
    request.extensions().get::<Context>()?.cookie.as_ref()
}

/// Returns whether the token is well-formed, but this member cannot judge it yet. The token may be new and not yet
/// replicated here, or the member has not yet compared its clock with the others, which it needs for the expiry.
pub fn has_unknown_token(app: &App, request: &Request) -> bool {
    let bearer = match request.headers().get(AUTHORIZATION) {
        Some(value) => cached_bearer(request, value),
        None => cookie(request).cloned(),
    };
    bearer.is_some_and(|bearer| !app.controller.tokens().can_judge(&bearer))
}

/// Rejects the request if its token was revoked or expired after authorization.
pub fn recheck_token(app: &App, context: Option<&Context>) -> Result<(), ApiError> {
    let actor = context.and_then(|context| context.actor.as_ref());
    if actor.is_some_and(|actor| app.controller.tokens().is_valid(actor)) { Ok(()) } else { Err(revoked_error()) }
}

/// Returns the error for a token that became invalid during the request.
pub fn revoked_error() -> ApiError {
    let detail = "the token was revoked or expired during the request";
    ApiError::new(StatusCode::UNAUTHORIZED, "unauthenticated", detail)
}

/// Parses the header, or reuses the result from the connection's previous request. Does not validate the token.
fn cached_bearer(request: &Request, value: &HeaderValue) -> Option<Bearer> {
    let connection = request.extensions().get::<Context>().and_then(|context| context.connection.as_ref());
    match connection {
        Some(connection) => connection.bearer(value, parse_bearer),
        None => parse_bearer(value),
    }
}

fn parse_bearer(value: &HeaderValue) -> Option<Bearer> {
    let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") { Bearer::read(token.trim()) } else { None }
}

fn dev_identity() -> AuthenticatedCaller {
    let name = PrincipalName::new("dev").expect("`dev` is a valid principal name");
    AuthenticatedCaller {
        principal: Principal::program(name),
        grants: Grants::one(Role::Admin, ClusterScope::ALL),
        token: None,
    }
}
