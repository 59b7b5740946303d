//! The worker of `crates/client/README.md`. It counts requests in memory, and saves the counts only on release.
//! Usage: `worker CONTROLLER_URL HOST:PORT`, with a `client` token in `SLOTKEEPER_TOKEN`

use std::collections::BTreeMap;
use std::{env, fs, time::Duration};

use axum::extract::{Path, Request, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use parking_lot::Mutex;
use slotkeeper_client::domain::Slot;
use slotkeeper_client::{
    CacheOptions, CallbackError, Client, Routed, SlotCallbacks, TopologyCache, Worker, WorkerRange,
};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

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
        let mut used =
            slots.iter().flat_map(|owned| owned.range.slots()).filter(|slot| !COUNTS.lock()[slot].is_empty());
        used.try_for_each(|slot| Ok(fs::write(slot.to_string(), serde_json::to_vec(&COUNTS.lock()[&slot])?)?))
    }
}

async fn count(State(worker): State<Worker>, Path(key): Path<String>, request: Request) -> Response {
    let guard = match worker.guard_or_forward(key.as_bytes(), request).await {
        Routed::Local(guard, _request) => guard,
        Routed::Reply(response) => return response.into_response(),
    };
    let count = *COUNTS.lock().entry(guard.slot).or_default().entry(key).and_modify(|count| *count += 1).or_insert(1);
    format!("{count}\n").into_response()
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let [_, url, address] = &env::args().collect::<Vec<_>>()[..] else { anyhow::bail!("expected URL HOST:PORT") };
    let client = Client::builder([url]).token(env::var("SLOTKEEPER_TOKEN")?).build()?;
    let cache = TopologyCache::start(&client, &"default".parse()?, CacheOptions::default());
    let worker = Worker::new(cache, address.parse()?).with_callbacks(Files);
    let probe = get(async |State(worker): State<Worker>, headers: HeaderMap| worker.answer_probe(&headers, None).await);
    let router = axum::Router::new().route("/", probe).route("/{key}", post(count)).with_state(worker.clone());
    tokio::spawn(axum::serve(TcpListener::bind(address).await?, router).into_future());
    signal(SignalKind::terminate())?.recv().await;
    worker.stop(Duration::from_secs(20)).await;
    Ok(())
}
