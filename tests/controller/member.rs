//! Starts the controller under test: the tasks of `slotkeeper serve`, with one Raft log in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Deserialize;
use serde_json::{Value, json};
use slotkeeper::controller::{BootstrapConfig, Controller, Group as _, InMemoryGroup};
use slotkeeper::notifications::{Webhook, WebhookConfig};
use slotkeeper::server::ServerConfig;
use slotkeeper::state::Command;
use slotkeeper::{executor, notifications, server};
use slotkeeper_core::domain;
use slotkeeper_driver::health::Prober;
use slotkeeper_driver::{Driver, Manual, TableOnly};
use strum::VariantArray as _;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::api::Api;
use crate::timeline::{Person, name_of};

/// Monday, 5 January 2026, at midnight in UTC.
const START_UNIX_MS: u64 = 1_767_571_200_000;
const COMMIT_MS: u64 = 2;
const ELECTION_TIME: Duration = Duration::from_millis(400);
/// The default of `observe_interval`.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);

/// A message to the webhook.
#[derive(Clone, Debug, Deserialize)]
pub struct Notification {
    #[serde(rename = "type")]
    pub kind: String,
    pub timestamp: String,
    pub text: String,
    pub data: Value,
}

impl Notification {
    /// Returns a field of `data`, or an empty string if this type of message lacks it.
    pub fn field(&self, name: &str) -> &str {
        self.data[name].as_str().unwrap_or_default()
    }
}

pub struct Member {
    pub api: Api,
    pub controller: Controller,
    /// The messages that nobody has taken yet.
    pub inbox: Arc<Mutex<Vec<Notification>>>,
    /// Whether the leader does not learn that its next message has arrived.
    loses_receipt: Arc<AtomicBool>,
    /// How far the wall clock is ahead.
    clock_offset_s: Arc<AtomicI64>,
    group: InMemoryGroup,
    tasks: Vec<JoinHandle<()>>,
    _stop: watch::Sender<bool>,
}

impl Member {
    pub async fn start(redis: Arc<dyn Driver>, prober: Arc<dyn Prober>) -> Self {
        let group = InMemoryGroup::new();
        group.set_commit_ms(COMMIT_MS);
        let started = Instant::now();
        let clock_offset_s = Arc::new(AtomicI64::new(0));
        let offset_s = Arc::clone(&clock_offset_s);
        let clock = move || {
            let true_ms = START_UNIX_MS + u64::try_from(started.elapsed().as_millis()).unwrap();
            domain::Instant(true_ms.saturating_add_signed(1000 * offset_s.load(Ordering::Relaxed)))
        };
        let random = Mutex::new(StdRng::seed_from_u64(0));
        let controller = Controller::with_sources(group.clone(), clock, move || random.lock().random());

        let (stop, stopping) = watch::channel(false);
        let inbox = Arc::default();
        let loses_receipt = Arc::default();
        let webhook = create_webhook(Arc::clone(&inbox), Arc::clone(&loses_receipt));
        let drivers = executor::drivers([redis, Arc::new(Manual), Arc::new(TableOnly)]);
        controller.nodes().set_drivers(drivers.clone());
        let tasks = vec![
            controller.spawn_background(stopping.clone()),
            notifications::spawn(controller.clone(), Some(webhook), stopping.clone()),
            executor::observe(controller.clone(), OBSERVE_INTERVAL, stopping.clone()),
            executor::heal(controller.clone(), stopping.clone()),
            executor::move_values(controller.clone(), Arc::clone(&prober), PathBuf::new(), stopping.clone()),
            executor::check_health(controller.clone(), prober, stopping.clone()),
            executor::spawn(controller.clone(), drivers, stopping),
        ];
        Self {
            api: sign_in(&controller).await,
            controller,
            inbox,
            loses_receipt,
            clock_offset_s,
            group,
            tasks,
            _stop: stop,
        }
    }

    /// Ends the term, and begins the next one a little later.
    pub fn elect(&self) {
        let Some(term) = *self.controller.leading().borrow() else { return };
        self.group.set_leading(None);
        let group = self.group.clone();
        tokio::spawn(async move {
            sleep(ELECTION_TIME).await;
            group.set_leading(Some(term + 1));
        });
    }

    pub async fn wait_for_leader(&self) {
        drop(self.controller.leading().wait_for(Option::is_some).await);
    }

    pub fn lose_next_receipt(&self) {
        self.loses_receipt.store(true, Ordering::Relaxed);
    }

    /// Moves the wall clock. The monotonic clock stays as it is.
    pub fn step_clock(&self, by_s: i64) {
        self.clock_offset_s.fetch_add(by_s, Ordering::Relaxed);
    }

    pub fn read_clock_offset_s(&self) -> i64 {
        self.clock_offset_s.load(Ordering::Relaxed)
    }

    pub fn hash_state(&self) -> String {
        self.group.state_hash().1
    }

    pub fn list_commands(&self) -> Vec<Command> {
        self.group.log()
    }

    /// Returns whether a task has ended, which only a panic can cause.
    pub fn has_crashed(&self) -> bool {
        self.tasks.iter().any(JoinHandle::is_finished)
    }
}

fn create_webhook(inbox: Arc<Mutex<Vec<Notification>>>, loses_receipt: Arc<AtomicBool>) -> Webhook {
    let url = "http://pager.invalid/".parse().unwrap();
    let config = WebhookConfig { url, keys: Vec::new(), retry_period: Duration::from_secs(3600) };
    let webhook = Webhook::new(config, "http://console.invalid".to_owned()).unwrap();
    webhook.with_transport(Arc::new(move |request| {
        let body = request.body().and_then(reqwest::Body::as_bytes).expect("a notification has a body");
        inbox.lock().push(serde_json::from_slice(body).expect("a notification has the documented fields"));
        let status = if loses_receipt.swap(false, Ordering::Relaxed) { 504 } else { 200 };
        Box::pin(async move { axum::http::Response::builder().status(status).body("").unwrap().into() })
    }))
}

/// Creates a token for each person.
async fn sign_in(controller: &Controller) -> Api {
    let mut tokens = BTreeMap::new();
    let config = BootstrapConfig { cluster: None, admin_token: None };
    let keep_token = |token: &str| {
        tokens.insert(Person::Admin, token.to_owned());
        Ok(())
    };
    controller.member_admin().bootstrap(&config, keep_token).await.unwrap();
    let router = server::router(controller.clone(), ServerConfig::default());
    let mut api = Api { router, tokens, forgeries: RefCell::default() };
    for &person in Person::VARIANTS.iter().filter(|person| **person != Person::Admin) {
        let role = match person {
            Person::Reviewer => "approver",
            // Some remedies adopt the cluster again.
            Person::OnCall => "admin",
            Person::FirstMover | Person::SecondMover => "mover",
            _ => "operator",
        };
        let body = json!({"name": name_of(person), "role": role});
        let reply = api.send(Person::Admin, "POST", "/v1/tokens", &body).await.require_success();
        api.tokens.insert(person, reply["secret"].as_str().unwrap().to_owned());
    }
    api
}
