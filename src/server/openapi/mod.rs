//! Builds the `OpenAPI` document from the handler annotations and the route table.
//!
//! utoipa derives the operations and schemas from the handlers. `finish` adds what they have in common, so that no
//! handler repeats it: the required permission, the usual error responses and the list of error codes. The result is
//! served at `/openapi.json`, and is the input of client generators.

mod simplify;

use std::collections::BTreeMap;

use axum::Router;
use serde_json::{Value, json};
use slotkeeper_core::wire::Problem;
use utoipa::openapi::path::{Operation, PathItem};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{
    ComponentsBuilder, ContentBuilder, InfoBuilder, LicenseBuilder, OpenApi, Ref, RefOr, Response, ResponseBuilder,
};
use utoipa::{PartialSchema, ToSchema};
use utoipa_swagger_ui::{Config, SwaggerUi};

use crate::server::routes::{ApiRoute, ROUTES, RouteAccess};
use crate::server::{Shared, error};

const BEARER: &str = "bearer";

/// Serves Swagger UI from embedded assets.
pub fn ui() -> Router<Shared> {
    SwaggerUi::new("/docs").config(Config::from("/openapi.json").validator_url("none")).into()
}

/// Adds the API description, the security scheme, the error responses and the examples.
pub fn finish(mut document: OpenApi) -> Value {
    document.info = InfoBuilder::new()
        .title("slotkeeper")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(
            "Manages the 16384 hash slots of each cluster: plans minimal slot moves, rolls them out after review, \
             and publishes versioned topologies. Errors are problem details (RFC 9457) with a stable `code`.",
        ))
        .license(Some(LicenseBuilder::new().name("Apache-2.0").identifier(Some("Apache-2.0")).build()))
        .build();
    let mut components = document.components.take().unwrap_or_else(|| ComponentsBuilder::new().build());
    let mut nested = Vec::new();
    Problem::schemas(&mut nested);
    nested.push((Problem::name().into_owned(), Problem::schema()));
    components.schemas.extend(nested);
    let bearer = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).description(Some("`sk_<id>_<secret>`")).build();
    components.security_schemes.insert(BEARER.to_owned(), RefOr::T(SecurityScheme::Http(bearer)));
    document.components = Some(components);
    for (path, item) in &mut document.paths.paths {
        for (method, operation) in operations(item) {
            let route = ROUTES.iter().find(|route| route.path == path && route.method == method);
            add_common_responses(
                operation,
                route.unwrap_or_else(|| panic!("{method} {path} is missing from the route table")),
            );
        }
    }
    let mut document = json!(document);
    simplify::simplify(&mut document);
    document["servers"] = json!([{"url": "/", "description": "The member that serves this document."}]);
    let code = &mut document["components"]["schemas"]["Problem"]["properties"]["code"];
    code["enum"] = error::CODES.iter().map(|(code, ..)| *code).collect();
    code["description"] = format!("Stable, machine-readable error code.\n\n{}", error::markdown_table()).into();
    add_examples(&mut document);
    document
}

/// Adds the example request and response bodies from `examples.json` to `document`. The file is keyed first by route,
/// such as `GET /v1/clusters`, and then by `request` or a response status code.
fn add_examples(document: &mut Value) {
    let examples: BTreeMap<&str, BTreeMap<&str, Value>> =
        serde_json::from_str(include_str!("examples.json")).expect("examples.json is valid");
    for (route, bodies) in examples {
        let (method, path) = route.split_once(' ').expect("an example's key is a method and a path");
        let operation = &mut document["paths"][path][method.to_lowercase()];
        for (key, example) in bodies {
            let body = if key == "request" { &mut operation["requestBody"] } else { &mut operation["responses"][key] };
            let content = body["content"].as_object_mut().and_then(|content| content.values_mut().next());
            content.unwrap_or_else(|| panic!("{route} has no body for the example {key}"))["example"] = example;
        }
    }
}

/// The operations of a path with their methods.
fn operations(item: &mut PathItem) -> impl Iterator<Item = (&'static str, &mut Operation)> {
    let PathItem { get, post, patch, delete, .. } = item;
    [("GET", get), ("POST", post), ("PATCH", patch), ("DELETE", delete)]
        .into_iter()
        .filter_map(|(method, operation)| Some((method, operation.as_mut()?)))
}

fn add_common_responses(operation: &mut Operation, route: &ApiRoute) {
    let mut problems = vec![
        ("400", "The request is malformed."),
        ("403", "The caller does not have the required permission."),
        ("404", "The resource was not found."),
        ("406", "`Accept` excludes every available media type."),
        ("414", "The URI is longer than 8 KiB."),
        ("431", "The request has more than 16 KiB of headers."),
        ("500", "Internal server error."),
        ("503", "There is no leader, or this member has not caught up. Retry the request."),
    ];
    operation.security = Some(Vec::new());
    if let RouteAccess::Needs(permission) = route.access {
        problems.push(("401", "A valid token is required."));
        let requirement = SecurityRequirement::new(BEARER, Vec::<String>::new());
        operation.security = Some(vec![requirement]);
        let note = format!("Requires the `{permission:?}` permission.");
        operation.description = Some(match operation.description.take() {
            Some(text) => format!("{text}\n\n{note}"),
            None => note,
        });
    }
    if route.path.contains('{') {
        problems.push(("422", "A value is invalid. `field` identifies it."));
    }
    if route.method != "GET" {
        problems.extend([
            ("408", "The body took more than 10 s to arrive."),
            ("409", "The request conflicts with the current state. See `generation` and `epoch`."),
            ("413", "The body is too large."),
            ("415", "The content type or encoding is not supported."),
            ("422", "A value is invalid. `field` identifies it."),
        ]);
    }
    if route.method != "GET" && route.path.contains("{cluster}") {
        problems.push(("412", "The resource's revision does not match `If-Match`."));
    }
    for (status, description) in problems {
        operation.responses.responses.entry(status.to_owned()).or_insert_with(|| RefOr::T(problem(description)));
    }
}

fn problem(description: &str) -> Response {
    let schema = Ref::from_schema_name(Problem::name());
    let content = ContentBuilder::new().schema(Some(schema)).build();
    ResponseBuilder::new().description(description).content("application/problem+json", content).build()
}
