//! A handler panic affects only its own request.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use axum::routing::get;
use http_body_util::BodyExt;
use tower::ServiceExt;

use crate::controller::{Controller, InMemoryGroup};
use crate::server::{App, ServerConfig, with_middleware};

#[tokio::test]
async fn handler_panic_returns_500_and_is_counted() {
    let controller = Controller::new(InMemoryGroup::new());
    let config = ServerConfig { insecure_dev: true, ..ServerConfig::default() };
    let app = Arc::new(App::new(controller, config));
    let routes = axum::Router::new().route("/livez", get(async || -> &'static str { panic!("injected panic") }));
    let service = with_middleware(routes, Arc::clone(&app));
    let request = Request::get("/livez").header("host", "localhost").body(Body::empty()).unwrap();
    let response = service.oneshot(request).await.unwrap();
    assert_eq!(500, response.status().as_u16());
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let problem: slotkeeper_core::wire::Problem = serde_json::from_slice(&body).unwrap();
    assert_eq!(("internal", 500, 16), (problem.code.as_str(), problem.status, problem.request_id.len()));
    assert!(!problem.detail.contains("injected panic"), "the panic message must not reach the client");
    let metrics = app
        .metrics
        .render(&slotkeeper_core::domain::ClusterScope::ALL, crate::server::metrics::MetricsFormat::Prometheus)
        .await;
    assert!(metrics.contains("slotkeeper_http_panics_total 1\n"));
}
