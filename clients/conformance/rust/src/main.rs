//! The program of `clients/conformance/README.md`, for the Rust SDK.

mod store;
mod worker;

use std::env;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::extract::{DefaultBodyLimit, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use slotkeeper_client::domain::Address;
use slotkeeper_client::{CacheOptions, Client, TopologyCache};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let listen = read_variable("LISTEN")?;
    let listener = TcpListener::bind(&listen).await.with_context(|| format!("cannot listen on {listen}"))?;

    let cache = start_cache()?;
    let router =
        Router::new().route("/status", get(report_status)).route("/routes", post(route_keys)).with_state(cache.clone());
    let serve = |router: Router| axum::serve(listener, router.layer(DefaultBodyLimit::disable()));
    let Ok(store_url) = env::var("STORE_URL") else {
        let mut terminate = signal(SignalKind::terminate())?;
        return Ok(serve(router).with_graceful_shutdown(async move { _ = terminate.recv().await }).await?);
    };
    let limit = env::var("STOP_TIMEOUT_MS").map_or(Ok(25_000), |text| text.parse());
    let limit = Duration::from_millis(limit.context("invalid STOP_TIMEOUT_MS")?);
    let (worker, handlers) = worker::start(cache, listen.parse()?, store_url);
    Ok(worker.serve(limit, |stopped| serve(router.merge(handlers)).with_graceful_shutdown(stopped)).await?)
}

fn read_variable(name: &str) -> Result<String> {
    env::var(name).with_context(|| format!("cannot read {name}"))
}

fn start_cache() -> Result<TopologyCache> {
    let token = env::var("SLOTKEEPER_TOKEN").unwrap_or_default();
    let mut client = Client::builder([read_variable("SLOTKEEPER_ENDPOINT")?]).token(token);
    if let Ok(path) = env::var("CA_FILE") {
        client = client.authorities(std::fs::read(&path).with_context(|| format!("cannot read {path}"))?);
    }
    let options = CacheOptions { file: env::var_os("TOPOLOGY_FILE").map(Into::into), ..CacheOptions::default() };
    Ok(TopologyCache::start(&client.build()?, &read_variable("SLOTKEEPER_CLUSTER")?.parse()?, options))
}

async fn report_status(State(cache): State<TopologyCache>) -> Json<Value> {
    let routes = cache.routes();
    Json(json!({
        "version": routes.as_ref().map(|routes| routes.version().to_string()),
        "cluster_id": routes.as_ref().map(|routes| routes.cluster_id().as_str()),
        "error": cache.status().error.map(|error| error.to_string()),
    }))
}

async fn route_keys(State(cache): State<TopologyCache>, keys: String) -> String {
    let route = |key: &str| match cache.route(key.as_bytes()) {
        Some(node) => format!("{}\n", Address::from(node.as_ref())),
        None => "-\n".to_owned(),
    };
    keys.split_terminator('\n').map(route).collect()
}
