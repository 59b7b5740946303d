//! A worker that serves the counters of its slots, and runs their jobs. See `docs/how-to/workers.md`.

mod counters;
mod jobs;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, put};
use axum::{Extension, Router};
use clap::Parser;
use deadpool_postgres::tokio_postgres::NoTls;
use deadpool_postgres::{Manager, Pool};
use serde::Deserialize;
use slotkeeper_client::domain::{Address, ClusterName};
use slotkeeper_client::{CacheOptions, Client, Routed, SlotGuard, TopologyCache, Worker};
use tokio::net::TcpListener;
use tokio::sync::OnceCell;

use self::counters::Counters;

/// Kubernetes kills a process 30 s after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Parser)]
struct Options {
    /// The HOST:PORT to listen on, as the topology lists it
    address: Address,
    /// The `postgres://` URL of the database
    #[arg(long, env = "DATABASE_URL", hide_env_values = true)]
    database: String,
    /// The URLs of the controllers
    #[arg(long, env = "SLOTKEEPER_ENDPOINT", value_delimiter = ',', default_value = "http://127.0.0.1:7373")]
    endpoint: Vec<String>,
    /// The name of the cluster
    #[arg(long, env = "SLOTKEEPER_CLUSTER", default_value = "default")]
    cluster: ClusterName,
    /// A token with the role `client`
    #[arg(long, env = "COUNTER_TOKEN", hide_env_values = true)]
    token: String,
    /// Let go of the slots after this long without a current topology
    #[arg(long, value_parser = humantime::parse_duration)]
    release_after: Option<Duration>,
}

struct App {
    worker: Worker,
    counters: Arc<Counters>,
    database: Pool,
    database_check: OnceCell<()>,
}

#[derive(Deserialize)]
struct Key {
    name: String,
}

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).with_target(false).init();
    let address = options.address.to_string();
    let listener = TcpListener::bind(&address).await.with_context(|| format!("cannot listen on {address}"))?;

    let client = Client::builder(options.endpoint).token(options.token).build()?;
    let cache = TopologyCache::start(&client, &options.cluster, CacheOptions::default());
    let mut worker = Worker::new(cache, options.address);
    if let Some(limit) = options.release_after {
        worker = worker.release_after(limit)?;
    }
    let database = Pool::builder(Manager::new(options.database.parse()?, NoTls)).build()?;
    let counters = Arc::new(Counters::new(database.clone()));
    let worker = worker.with_callbacks(Arc::clone(&counters));
    let app = Arc::new(App { worker: worker.clone(), counters, database, database_check: OnceCell::new() });

    let router = Router::new()
        .route("/counters/{name}/{request}", put(increment))
        .route("/jobs/{name}", put(run_job))
        .route_layer(from_fn_with_state(Arc::clone(&app), guard_or_forward))
        .route("/", get(answer_probe))
        // The platform's readiness probe must not depend on the controllers, as `answer_probe` does.
        .route("/ready", get("ok\n"));
    let server = |stopped| axum::serve(listener, router.with_state(app)).with_graceful_shutdown(stopped);
    Ok(worker.serve(STOP_TIMEOUT, server).await?)
}

/// Runs each request on the owner of its key, where the handler gets the guard as an `Extension`.
async fn guard_or_forward(State(app): State<Arc<App>>, Path(key): Path<Key>, request: Request, next: Next) -> Response {
    match app.worker.guard_or_forward(key.name.as_bytes(), request).await {
        Routed::Local(guard, mut request) => {
            request.extensions_mut().insert(Arc::new(guard));
            next.run(request.map(Body::new)).await
        }
        Routed::Reply(response) => response.into_response(),
    }
}

async fn increment(
    State(app): State<Arc<App>>,
    Extension(guard): Extension<Arc<SlotGuard>>,
    Path((name, request)): Path<(String, String)>,
) -> String {
    format!("{}\n", app.counters.increment(&guard, name, request))
}

async fn run_job(
    State(app): State<Arc<App>>,
    Extension(guard): Extension<Arc<SlotGuard>>,
    Path(name): Path<String>,
) -> Result<&'static str, (StatusCode, String)> {
    // The job gets its own task, because a client that disconnects would otherwise cancel a job that is taken.
    let job = tokio::spawn(async move {
        let _guard = guard;
        jobs::run_once(&app.database, &name).await
    });
    let has_run = job.await.map_err(refuse)?.map_err(refuse)?;
    Ok(if has_run { "ran\n" } else { "already taken\n" })
}

async fn answer_probe(State(app): State<Arc<App>>, headers: HeaderMap) -> Response<String> {
    // A later outage of the database must not fail the probe: a failover would lose the counters in memory.
    let checked = app.database_check.get_or_try_init(|| check_database(&app.database)).await;
    app.worker.answer_probe(&headers, checked.err().map(|error| format!("cannot use the database: {error:#}"))).await
}

async fn check_database(database: &Pool) -> Result<()> {
    Ok(database.get().await?.batch_execute("SELECT FROM fences LIMIT 0").await?)
}

fn refuse(reason: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason:#}\n"))
}
