//! The worker of `crates/client/README.md`. It counts requests in memory, and saves the counts only on release.
//! Usage: `worker CONTROLLER_URL HOST:PORT`, with a `client` token in `SLOTKEEPER_TOKEN` if the controllers need one

use std::collections::BTreeMap;
use std::{env, fs, io, process, time::Duration};

use axum::extract::{Path, Request, State};
use axum::http::HeaderMap;
use axum::response::Result as HttpResult;
use axum::routing::{get, post};
use parking_lot::Mutex;
use slotkeeper_client::domain::Slot;
use slotkeeper_client::{CacheOptions, CallbackError, Client, SlotCallbacks, TopologyCache, Worker, WorkerRange};

static COUNTS: Mutex<BTreeMap<Slot, BTreeMap<String, u64>>> = Mutex::new(BTreeMap::new());
struct Files;
impl SlotCallbacks for Files {
    async fn acquire(&self, slots: &[WorkerRange]) -> Result<(), CallbackError> {
        for slot in slots.iter().flat_map(|owned| owned.range.slots()) {
            let saved = if fs::exists(slot.to_string())? { fs::read(slot.to_string())? } else { "{}".into() };
            COUNTS.lock().insert(slot, serde_json::from_slice(&saved)?);
        }
        Ok(())
    }
    async fn release(&self, slots: &[WorkerRange]) -> Result<(), CallbackError> {
        for slot in slots.iter().flat_map(|owned| owned.range.slots()).filter(|slot| !COUNTS.lock()[slot].is_empty()) {
            let draft = format!("{slot}.{}", process::id());
            fs::write(&draft, serde_json::to_vec(&COUNTS.lock()[&slot])?)?;
            fs::rename(draft, slot.to_string())?;
        }
        Ok(())
    }
}

async fn count(State(worker): State<Worker>, Path(key): Path<String>, request: Request) -> HttpResult<String> {
    let (guard, _request) = worker.guard_or_forward(key.as_bytes(), request).await.into_result()?;
    let count = *COUNTS.lock().entry(guard.slot).or_default().entry(key).and_modify(|count| *count += 1).or_insert(1);
    Ok(format!("{count}\n"))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let [_, url, address] = &env::args().collect::<Vec<_>>()[..] else { anyhow::bail!("expected URL HOST:PORT") };
    let listener = tokio::net::TcpListener::bind(address).await?;
    let client = Client::builder([url]).token(env::var("SLOTKEEPER_TOKEN").unwrap_or_default()).build()?;
    let cache = TopologyCache::start(&client, &"default".parse()?, CacheOptions::default());
    let worker = Worker::new(cache, address.parse()?).with_callbacks(Files);
    let probe = get(async |State(worker): State<Worker>, headers: HeaderMap| worker.answer_probe(&headers, None).await);
    let router = axum::Router::new().route("/", probe).route("/counters/{key}", post(count)).with_state(worker.clone());
    let server = |stopped| axum::serve(listener, router).with_graceful_shutdown(stopped);
    Ok(worker.serve(Duration::from_secs(10), server).await?)
}
