//! A worker that serves the counters of its slots, and runs their jobs. See `docs/how-to/workers.md`.

mod counters;
mod jobs;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, put};
use clap::Parser;
use deadpool_postgres::tokio_postgres::NoTls;
use deadpool_postgres::{Manager, Pool};
use slotkeeper_client::domain::{Address, ClusterName};
use slotkeeper_client::{CacheOptions, Client, TopologyCache, Worker};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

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
    counters: Counters,
    database: Pool,
}

type Reply = Result<String, (StatusCode, String)>;

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::parse();
    let address = options.address.to_string();
    let listener = TcpListener::bind(&address).await.with_context(|| format!("cannot listen on {address}"))?;

    let client = Client::builder(options.endpoint).token(options.token).build()?;
    let cache = TopologyCache::start(&client, &options.cluster, CacheOptions::default());
    let mut worker = Worker::new(cache, options.address);
    if let Some(limit) = options.release_after {
        worker = worker.release_after(limit)?;
    }
    let database = Pool::builder(Manager::new(options.database.parse()?, NoTls)).build()?;
    let app = Arc::new(App { worker: worker.clone(), counters: Counters::new(database.clone()), database });
    tokio::spawn(forget_lost_slots(Arc::clone(&app)));

    let mut terminate = signal(SignalKind::terminate())?;
    let stopped = async move {
        terminate.recv().await;
        if !worker.stop(STOP_TIMEOUT).await {
            eprintln!("stopping, although no other worker has taken the slots");
        }
    };
    let router = Router::new()
        .route("/", get(check_health))
        // The platform's readiness probe must not depend on the controllers, as `check_health` does.
        .route("/ready", get("ok\n"))
        .route("/counters/{name}/{request}", put(increment))
        .route("/jobs/{name}", put(run_job));
    axum::serve(listener, router.with_state(app)).with_graceful_shutdown(stopped).await?;
    Ok(())
}

async fn forget_lost_slots(app: Arc<App>) {
    let mut changes = app.worker.watch();
    loop {
        for lost in changes.next().await.lost {
            for slot in lost.range.slots() {
                app.counters.forget(slot).await;
            }
            eprintln!("lost slots {}", lost.range);
        }
    }
}

async fn increment(State(app): State<Arc<App>>, Path((name, request)): Path<(String, String)>) -> Reply {
    let Some((slot, ownership)) = app.worker.find_ownership(name.as_bytes()) else {
        return Err((StatusCode::MISDIRECTED_REQUEST, "this worker does not own the counter\n".to_owned()));
    };
    let value = app.counters.increment(slot, ownership, &name, &request).await.map_err(refuse)?;
    Ok(format!("{value}\n"))
}

async fn run_job(State(app): State<Arc<App>>, Path(name): Path<String>) -> Reply {
    if app.worker.find_ownership(name.as_bytes()).is_none() {
        return Err((StatusCode::MISDIRECTED_REQUEST, "this worker does not own the job\n".to_owned()));
    }
    // The job gets its own task, because a client that disconnects would otherwise cancel a job that is taken.
    let job = tokio::spawn(async move { jobs::run_once(&app.database, &name).await });
    let has_run = job.await.map_err(refuse)?.map_err(refuse)?;
    Ok(if has_run { "ran\n" } else { "already taken\n" }.to_owned())
}

async fn check_health(State(app): State<Arc<App>>, headers: HeaderMap) -> Reply {
    let listed_as = headers.get("slotkeeper-node").and_then(|address| address.to_str().ok());
    app.worker.check_health(listed_as).map_err(refuse)?;
    app.counters.check_database().await.context("cannot use the database").map_err(refuse)?;
    Ok("ok\n".to_owned())
}

fn refuse(reason: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason:#}\n"))
}
