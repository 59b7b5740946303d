//! Starts a controller, runs it until a signal arrives, and shuts it down.
//!
//! A controller starts in this order:
//!
//! 1. Load the settings and bind the ports, so that a mistake fails before the data directory is touched.
//! 2. Join an existing group if `--join` asks for that, and open the Raft store.
//! 3. Spawn the background tasks, including the executor.
//! 4. Serve the peer port, on which the members talk to each other, and the API port.
//! 5. Let `bootstrap` prepare a new group.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::select_all;
use slotkeeper_driver::health::{NetworkProber, Prober};
use slotkeeper_driver::redis::{ConnectionPool, Redis, RedisSettings};
use slotkeeper_driver::{Driver, Manual, TableOnly};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{error, info};

use super::bootstrap::bootstrap;
use super::config::Config;
use super::descriptors::Capacity;
use super::join::join;
use super::listeners::{Listener, wait_for_stop};
use super::reload::{Hangups, Reloader, Source};
use super::runtimes::Runtimes;
use crate::controller::{Controller, Drivers};
use crate::executor;
use crate::notifications::{self, Webhook};
use crate::raft::{self, OpenError, Raft, Tuning};
use crate::server::{self, ServerConfig, listener};
use crate::tls::ReloadableTls;

/// Why the controller stops.
enum ExitReason {
    Signal,
    TaskFailed,
    /// This member was removed from the group.
    Removed(String),
}

/// Runs the controller until a signal arrives, then stops the listeners and finally Raft.
pub(super) async fn run_controller(
    config: Config,
    source: Option<Source>,
    runtimes: &Runtimes,
    started: impl FnOnce(SocketAddr, &Controller),
) -> anyhow::Result<()> {
    // Install the handlers first so that a signal during startup also exits cleanly.
    let mut signals = Signals::listen()?;
    // `dev` has no configuration to reload, so SIGHUP ends it when its terminal closes.
    let hangups = source.map(Hangups::listen).transpose()?;
    let own_addresses = std::iter::once(config.listen).chain(config.peer_listen).collect();
    let redis = config.redis.load(own_addresses).map_err(|error| OpenError::Config(error.to_string()))?;
    let redis = RedisSettings { copy_directory: config.data_dir.clone(), ..redis };
    let observe_every = config.redis.observe_every().map_err(|error| OpenError::Config(error.to_string()))?;
    // The prober runs the health checks, and the pool has the driver's connections to Redis servers.
    let prober = Arc::new(NetworkProber::new(redis.clone()));
    let pool = Arc::new(ConnectionPool::new(redis));
    // Raise the open file limit, and derive the limits on connections from it.
    let capacity = Capacity::reserve(config.max_clients).map_err(|error| OpenError::Config(error.to_string()))?;
    // Bind first so that a second process on the same ports fails before it opens the store.
    let (api_listener, peer_listener) = Listener::bind_all(&config, capacity, &runtimes.raft).await?;
    let address = api_listener.address;
    let peer_tls = peer_listener.as_ref().and_then(|listener| listener.tls.clone());
    let server_config = server_config(&config, capacity, api_listener.tls.clone(), peer_tls.clone())?;
    let webhook = create_webhook(&config, &api_listener)?;

    let joined = tokio::select! {
        joined = join(&config) => joined?,
        // No task has started yet, so there is nothing to shut down.
        () = signals.recv() => return Ok(()),
    };
    let raft_config = raft::MemberConfig { tls: peer_tls, ..raft_config(&config, joined) };
    let (raft, peer_router) = runtimes.raft.spawn(Raft::open(raft_config)).await??;
    // This becomes `Some`, with a reason, if the group removes this member.
    let mut removed = raft.removed();
    let controller = Controller::new(raft);
    // The reloader needs no orderly stop, so it is not among `tasks` and ends with the runtime.
    tokio::spawn(Reloader::new(&config, controller.clone(), Arc::clone(&pool), Arc::clone(&prober)).run(hangups));
    let (stop, stopping) = watch::channel(false);

    controller.nodes().set_pool(Arc::clone(&pool));
    let drivers = executor::drivers(list_drivers(Redis::new(pool)));
    let mut tasks = vec![controller.spawn_background(stopping.clone())];
    tasks.push(notifications::spawn(controller.clone(), webhook, stopping.clone()));
    tasks.extend(spawn_executor(&runtimes.executor, &controller, drivers, prober, observe_every, &config, &stopping));

    // The peer listener has its own stop signal, because it must outlive the other tasks.
    let (stop_peers, peers_stopping) = watch::channel(false);
    let peer_controller = controller.clone();
    let mut peer_task = runtimes.raft.spawn(async move {
        match peer_listener {
            Some(listener) => listener.serve(peer_router, peer_controller, peers_stopping).await,
            None => wait_for_stop(peers_stopping).await,
        }
    });
    let router = server::router(controller.clone(), server_config);
    tasks.push(tokio::spawn(api_listener.serve(router, controller.clone(), stopping)));
    info!(%address, max_clients = capacity.clients, "serving");

    let end = tokio::select! {
        () = signals.recv() => ExitReason::Signal,
        // A background task exits before shutdown only because of a bug. Stop the member then: without the task, it
        // would appear healthy but not work.
        _ = select_all(&mut tasks) => ExitReason::TaskFailed,
        _ = &mut peer_task => ExitReason::TaskFailed,
        Ok(reason) = removed.wait_for(Option::is_some) => ExitReason::Removed(reason.clone().unwrap_or_default()),
        // This branch never finishes. It is part of the `select!` so that a signal can interrupt the bootstrap.
        () = async {
            bootstrap(&controller, &config, address).await;
            started(address, &controller);
            std::future::pending::<()>().await;
        } => ExitReason::Signal,
    };
    info!("stopping");
    shut_down(&controller, &stop, tasks, &stop_peers, peer_task).await;
    match end {
        ExitReason::Signal => Ok(()),
        ExitReason::TaskFailed => anyhow::bail!("a controller task exited unexpectedly; see the log"),
        ExitReason::Removed(reason) => Err(OpenError::Refused { path: config.data_dir, reason }.into()),
    }
}

fn server_config(
    config: &Config,
    capacity: Capacity,
    api_tls: Option<Arc<ReloadableTls>>,
    peer_tls: Option<Arc<ReloadableTls>>,
) -> Result<ServerConfig, super::validation::ConfigError> {
    Ok(ServerConfig {
        oidc: config.oidc.as_ref().map(|table| table.load().map(Arc::new)).transpose()?,
        session_lifetime: config.session_lifetime,
        insecure_dev: config.insecure_dev,
        is_local: false,
        public_url: config.public_url.clone(),
        clients_max: capacity.clients,
        watchers_max: capacity.watchers,
        api_tls,
        peer_tls,
    })
}

fn create_webhook(config: &Config, api: &Listener) -> anyhow::Result<Option<Webhook>> {
    let scheme = if api.tls.is_some() { "https" } else { "http" };
    let public_url = config.public_url.clone().unwrap_or_else(|| format!("{scheme}://{}", api.address));
    let webhook = config.webhook.clone().map(|webhook| Webhook::new(webhook, public_url));
    webhook.transpose().context("cannot create the webhook client")
}

fn raft_config(config: &Config, join: Option<raft::Join>) -> raft::MemberConfig {
    // A standalone member has ID 1. If it has no peer port either, it gets a placeholder address.
    let id = config.member_id.unwrap_or(1);
    let peer_address = config.initial_members.get(&id).or(config.peer_address.as_ref());
    raft::MemberConfig {
        member_id: config.member_id,
        initial_members: config.initial_members.clone(),
        join,
        // The listener must not close the connection of an authenticated peer to make room for a new one.
        on_authenticated: listener::mark_authenticated,
        peer_secret: config.peer_secret.as_ref().map(|secret| secret.expose().to_owned()),
        tuning: Tuning::default(),
        ..raft::MemberConfig::new(&config.data_dir, peer_address.map_or("127.0.0.1:0", String::as_str))
    }
}

/// Returns a driver for each kind of cluster. A driver performs the actions of a plan on that kind of server.
fn list_drivers(redis: Redis) -> [Arc<dyn Driver>; 3] {
    // `Manual` leaves the actions to the user's own programs. `TableOnly` changes only the slot table of a cache. The
    // driver `none` needs no entry, because the state machine runs its plans.
    [Arc::new(redis), Arc::new(Manual), Arc::new(TableOnly)]
}

/// Spawns the tasks that work with the managed servers. They have a `runtime` of their own, with a lower priority.
fn spawn_executor(
    runtime: &Runtime,
    controller: &Controller,
    drivers: Drivers,
    prober: Arc<dyn Prober>,
    observe_every: Duration,
    config: &Config,
    stopping: &watch::Receiver<bool>,
) -> [JoinHandle<()>; 5] {
    let _guard = runtime.enter();
    controller.nodes().set_drivers(drivers.clone());
    // The tasks, in order:
    // - `observe` polls the Redis nodes.
    // - `heal` reports lasting problems, and proposes plans that repair them.
    // - `move_values` copies the cached values of moved slots to their new servers, in a cache such as memcached.
    // - `check_health` runs the health checks.
    // - `spawn` executes the approved plans.
    [
        executor::observe(controller.clone(), observe_every, stopping.clone()),
        executor::heal(controller.clone(), stopping.clone()),
        executor::move_values(controller.clone(), Arc::clone(&prober), config.data_dir.clone(), stopping.clone()),
        executor::check_health(controller.clone(), prober, stopping.clone()),
        executor::spawn(controller.clone(), drivers, stopping.clone()),
    ]
}

/// Stops `tasks` with the signal `stop`, then the peer listener with `stop_peers`, and finally Raft.
async fn shut_down(
    controller: &Controller,
    stop: &watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    stop_peers: &watch::Sender<bool>,
    peer_task: JoinHandle<()>,
) {
    // Transfer leadership before closing the listeners, so that requests that arrive meanwhile are forwarded to the new
    // leader.
    controller.member_admin().hand_over().await;
    stop.send_replace(true);
    // The caller may already have awaited a finished task, and a second await would panic.
    for task in tasks.into_iter().filter(|task| !task.is_finished()) {
        if let Err(error) = task.await {
            error!(%error, "background task failed");
        }
    }
    // Stop the peer listener last: in-flight client requests can finish only while this member still receives log
    // entries from the new leader.
    stop_peers.send_replace(true);
    if !peer_task.is_finished()
        && let Err(error) = peer_task.await
    {
        error!(%error, "peer listener failed");
    }
    controller.shutdown().await;
}

/// Shutdown signals.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs handlers for SIGTERM and SIGINT, so that they no longer terminate the process immediately.
    fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn recv(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
