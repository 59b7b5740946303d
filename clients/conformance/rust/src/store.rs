//! Keeps the counters of each slot in memory, and exchanges them with the test's store in the callbacks.

use std::collections::HashMap;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use slotkeeper_client::domain::{Address, Slot};
use slotkeeper_client::{CallbackError, SlotCallbacks, WorkerRange};

/// The request IDs of each counter, by slot and name.
type States = HashMap<u16, HashMap<String, Vec<String>>>;

pub struct Store {
    url: String,
    worker: Address,
    http: Client<HttpConnector, Body>,
    states: Mutex<States>,
}

#[derive(Deserialize)]
struct Acquired {
    states: States,
}

impl Store {
    pub fn new(url: String, worker: Address) -> Self {
        let http = Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build_http();
        Self { url, worker, http, states: Mutex::default() }
    }

    /// Appends `id` to a counter unless it is there, and returns its position.
    pub fn append(&self, slot: Slot, name: String, id: String) -> usize {
        let mut states = self.states.lock();
        let ids = states.entry(slot.get()).or_default().entry(name).or_default();
        if let Some(index) = ids.iter().position(|earlier| *earlier == id) {
            return index + 1;
        }
        ids.push(id);
        ids.len()
    }

    fn describe(&self, slots: &[WorkerRange]) -> Value {
        let triple = |owned: &WorkerRange| (owned.range.first().get(), owned.range.last().get(), owned.ownership);
        json!({"worker": self.worker.to_string(), "ranges": slots.iter().map(triple).collect::<Vec<_>>()})
    }

    async fn post(&self, path: &str, body: Value) -> Result<Bytes, CallbackError> {
        let request = Request::post(format!("{}{path}", self.url)).header(CONTENT_TYPE, "application/json");
        let response = self.http.request(request.body(body.to_string().into())?).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("the store has replied to {path} with {}", response.status()).into());
        }
        Ok(to_bytes(Body::new(response.into_body()), usize::MAX).await?)
    }
}

impl SlotCallbacks for Store {
    async fn acquire(&self, slots: &[WorkerRange]) -> Result<(), CallbackError> {
        let acquired: Acquired = serde_json::from_slice(&self.post("/acquire", self.describe(slots)).await?)?;
        let mut states = self.states.lock();
        states.retain(|slot, _| !contains(slots, *slot));
        states.extend(acquired.states);
        Ok(())
    }

    async fn release(&self, slots: &[WorkerRange]) -> Result<(), CallbackError> {
        let mut released = self.states.lock().clone();
        released.retain(|slot, _| contains(slots, *slot));
        let mut body = self.describe(slots);
        body["states"] = json!(released);
        self.post("/release", body).await?;
        self.states.lock().retain(|slot, _| !contains(slots, *slot));
        Ok(())
    }
}

fn contains(slots: &[WorkerRange], slot: u16) -> bool {
    slots.iter().any(|owned| owned.range.contains(Slot::at(slot.into())))
}
