//! The HTTP API. It calls the controller and has no direct access to Raft.
//!
//! A request passes through these modules in order:
//!
//! 1. `conn` accepts the connection.
//! 2. `service` runs the `middleware`: telemetry, validation, and authorization against [`routes`].
//! 3. `extract` parses the path, query and body.
//! 4. A handler in `api` calls the controller and builds the response with `views`.

mod api;
mod conn;
mod console;
mod error;
mod extract;
mod findings;
mod metrics;
mod middleware;
mod openapi;
mod request_id;
mod requests;
pub mod routes;
mod service;
mod views;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
pub use conn::listener;
use slotkeeper_oidc::Provider;
use tokio::sync::Semaphore;
use tower::layer::layer_fn;

use self::api::{Subscribers, WaitingRoom};
use self::metrics::Metrics;
use self::middleware::refusals::RefusalLog;
use self::service::RouteService;
use crate::controller::Controller;
use crate::tls::ReloadableTls;

/// One working day.
pub const DEFAULT_SESSION_LIFETIME: Duration = Duration::from_secs(8 * 3600);

/// Server settings.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Treat requests without a token as coming from an admin named `dev`. A server with this setting must listen only
    /// on loopback.
    pub insecure_dev: bool,
    /// Whether the controller runs inside a command, such as `apply --seed`, and not in a group.
    pub is_local: bool,
    /// The origin at which users open the console, such as `https://slots.example.org`.
    pub public_url: Option<String>,
    /// The identity provider. It needs `public_url`.
    pub oidc: Option<Arc<Provider>>,
    /// How long a session lasts.
    pub session_lifetime: Duration,
    /// Maximum number of concurrent long polls and event streams for topologies.
    pub clients_max: usize,
    /// Maximum number of other long polls and event streams. They are counted separately, so that operators can follow
    /// a rollout on a member that is full of clients.
    pub watchers_max: usize,
    /// The API port's TLS configuration, used to export its certificate's expiry time as a metric.
    pub api_tls: Option<Arc<ReloadableTls>>,
    /// The Raft peer port's TLS configuration, used to export its certificates' expiry times as metrics.
    pub peer_tls: Option<Arc<ReloadableTls>>,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            insecure_dev: false,
            is_local: false,
            public_url: None,
            oidc: None,
            session_lifetime: DEFAULT_SESSION_LIFETIME,
            clients_max: 10_000,
            watchers_max: 1000,
            api_tls: None,
            peer_tls: None,
        }
    }
}

/// Maximum API requests that wait for a reading of the data nodes. Each response can take megabytes.
const NODE_QUERIES_MAX: usize = 32;

/// State shared by all handlers.
struct App {
    controller: Controller,
    config: ServerConfig,
    metrics: Metrics,
    refusals: RefusalLog,
    /// Enforces [`NODE_QUERIES_MAX`].
    node_queries: Arc<Semaphore>,
    clients: WaitingRoom,
    watchers: WaitingRoom,
    subscribers: Subscribers,
}

impl App {
    fn new(controller: Controller, config: ServerConfig) -> Self {
        let mut metrics = Metrics::new(controller.clone());
        metrics.register_certificates(config.api_tls.clone(), config.peer_tls.clone());
        metrics.register_client_limit(config.clients_max);
        Self {
            clients: WaitingRoom::new(config.clients_max, controller.tokens().watch_revocations()),
            watchers: WaitingRoom::new(config.watchers_max, controller.tokens().watch_revocations()),
            subscribers: Subscribers::default(),
            node_queries: Arc::new(Semaphore::new(NODE_QUERIES_MAX)),
            refusals: RefusalLog::default(),
            controller,
            config,
            metrics,
        }
    }
}

type Shared = Arc<App>;

/// The API router. It is built once per process, because building it also generates the `OpenAPI` document, which is
/// slow.
static ROUTES: LazyLock<Router<Shared>> = LazyLock::new(|| api::routes().split_for_parts().0.merge(openapi::ui()));

/// Builds the HTTP API and the web console for `controller`.
pub fn router(controller: Controller, config: ServerConfig) -> Router {
    let app = Arc::new(App::new(controller, config));
    app.controller.publisher().add_audience(Arc::<App>::downgrade(&app));
    console::mount(with_middleware(ROUTES.clone(), Arc::clone(&app)), app)
}

/// Wraps every route in the middleware.
fn with_middleware(routes: Router<Shared>, app: Shared) -> Router {
    let layer_app = Arc::clone(&app);
    routes.layer(layer_fn(move |route| RouteService::new(route, Arc::clone(&layer_app)))).with_state(app)
}

/// The `OpenAPI` document, generated from the routes.
#[must_use]
pub fn openapi() -> serde_json::Value {
    openapi::finish(api::routes().into_openapi())
}

/// Renders the document that is served at `/openapi.json` and committed under `openapi/`.
#[must_use]
pub fn openapi_json() -> String {
    let mut json = serde_json::to_string_pretty(&openapi()).expect("the OpenAPI document serializes to JSON");
    json.push('\n');
    json
}

#[cfg(test)]
mod tests;
