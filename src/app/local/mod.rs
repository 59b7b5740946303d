//! The local controller of commands such as `apply --seed` and `check`.
//!
//! It lets a user change a Redis cluster without deploying a controller group. It is the controller of `serve` with a
//! single Raft member and no listeners: the CLI's client calls the HTTP router in memory. The CLI crate cannot depend
//! on this one, so `main` gives it [`HOOKS`].
//!
//! The CLI starts the polling of the nodes and the executor only when it needs them. A dry run thus cannot continue a
//! rollout that the store still holds. The trait `LocalController` in the CLI crate documents the methods that commands
//! call.

mod in_memory;
mod log;
mod record;
mod seeds;
mod settings;
mod state_dir;

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures::future::join_all;
use secrecy::{ExposeSecret as _, SecretString};
use slotkeeper_cli::local::{LocalController, LocalError, LocalHooks, LocalOptions, LocalState, Seed};
use slotkeeper_client::Client;
use slotkeeper_core::domain::{
    Address, ClusterScope, DriverKind, FindingCode, NodeId, Pace, Policy, PrincipalName, Role, SlotSet,
};
use slotkeeper_driver::Driver;
use slotkeeper_driver::redis::{ConnectionPool, Redis, RedisSettings, Servers};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::Level;

use self::in_memory::transport;
use self::seeds::{find_cluster, list_witnesses};
use self::settings::{driver_settings, load_limits};
use self::state_dir::StateDir;
use super::args::LogFormat;
use super::listeners::wait_for_stop;
use super::runtimes::Runtimes;
use super::telemetry;
use super::token_file::write_secret;
use crate::controller::{BootstrapConfig, Caller, ControlError, Controller, Drivers, Op};
use crate::executor;
use crate::raft::{self, OpenError, Raft};
use crate::server::listener::{self, ListenerLimits};
use crate::server::{self, ServerConfig};

/// What the CLI needs from this module.
pub const HOOKS: LocalHooks = LocalHooks { start, read: record::read };

/// Raft needs an address for each member, but a single member never connects to one.
const UNUSED_PEER_ADDRESS: &str = "127.0.0.1:0";
/// The file in the state directory with the token that opens the console of this run.
const CONSOLE_TOKEN_FILE: &str = "console.token";
/// The time between two polls of a cluster with up to `NODES_PER_POLL_INTERVAL` nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// No client follows the topology of a local controller, so it polls a large cluster less often than a group does.
const NODES_PER_POLL_INTERVAL: usize = 32;
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The timeout of a request. There is no network to fail, and the controller limits its own queries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// A running local controller. Dropping it shuts the controller down.
struct Local {
    controller: Controller,
    /// The drivers as the executor takes them. The only one is `redis`.
    drivers: Drivers,
    redis: Arc<Redis>,
    /// Read-only queries of the Redis servers, for the questions that the CLI asks directly.
    servers: Servers,
    /// The HTTP API and the web console. `client` calls it in memory with `token`.
    router: Router,
    client: Client,
    token: SecretString,
    seed: Seed,
    /// The user's `--pace`, which sets how much load the executor may cause.
    pace: Pace,
    /// Set to true to end the background tasks.
    stop: watch::Sender<bool>,
    is_monitoring: Cell<bool>,
    is_executing: Cell<bool>,
    // Fields are dropped in this order, and the runtimes must stop before a temporary directory is deleted.
    runtimes: Runtimes,
    state_dir: StateDir,
}

/// Finds the cluster of the seeds, and starts a controller with its state.
///
/// # Errors
/// Fails if no seed replies, or if the state is in use or cannot be opened.
fn start(options: &LocalOptions) -> Result<Box<dyn LocalController>, LocalError> {
    let runtimes = Runtimes::start().map_err(|error| failed("cannot start the async runtime", &error))?;
    let pool = Arc::new(ConnectionPool::for_command(driver_settings(options)?, &describe_process()));
    let (seed, nodes) = runtimes.serving.block_on(find_cluster(&Servers::new(Arc::clone(&pool)), &options.seeds))?;
    let state_dir = StateDir::select(&options.state, &nodes)?;
    pool.set_settings(RedisSettings {
        copy_directory: state_dir.path().to_owned(),
        ..RedisSettings::clone(&pool.settings())
    });
    // `Kept` means that the state outlasts the command, which is so if the command changes the cluster. Only then are
    // log files written, because a preview must leave no trace.
    let log_dir = if matches!(options.state, LocalState::Kept(_)) { Some(state_dir.path()) } else { None };
    log::start(options.verbose, log_dir);
    let config = raft::MemberConfig::new(&state_dir.store_path(), UNUSED_PEER_ADDRESS);
    let opened = runtimes.raft.block_on(Raft::open(config));
    let (raft, _) = opened.map_err(|error| describe_open_error(error, &format!("the cluster of {}", seed.address)))?;

    let (stop, stopping) = watch::channel(false);
    let servers = Servers::new(Arc::clone(&pool));
    let redis = Arc::new(Redis::new(pool));
    let drivers = executor::drivers([Arc::clone(&redis) as Arc<dyn Driver>]);
    let (controller, token) = runtimes.serving.block_on(async {
        let controller = Controller::new(raft);
        controller.nodes().set_drivers(drivers.clone());
        // Unlike a controller group, this one has not watched the cluster, and may have no record of an earlier attempt
        // at the same request. Tell it so.
        controller.nodes().set_local();
        supervise(&Handle::current(), controller.spawn_background(stopping.clone()), stopping);
        tokio::spawn(state_dir::record_nodes(controller.clone(), state_dir.path().to_owned()));
        let token = sign_in(&controller).await;
        (controller, token)
    });
    let token = token.map_err(|error| failed(&format!("cannot use {}", state_dir.path().display()), &error))?;
    remove_console_token(&state_dir);

    let config = ServerConfig { is_local: true, ..ServerConfig::default() };
    let router = runtimes.serving.block_on(async { server::router(controller.clone(), config) });
    let client = Client::builder(["http://localhost"])
        .token(token.expose_secret())
        .timeout(REQUEST_TIMEOUT)
        .transport(transport(router.clone(), runtimes.serving.handle().clone()))
        .build()
        .map_err(|error| failed("cannot create the client", &error))?;
    Ok(Box::new(Local {
        controller,
        drivers,
        redis,
        servers,
        router,
        client,
        token,
        seed,
        pace: options.pace,
        stop,
        is_monitoring: Cell::new(false),
        is_executing: Cell::new(false),
        runtimes,
        state_dir,
    }))
}

/// Creates the cluster record if the store is new, and returns an admin token for this run. The tokens of earlier runs
/// are revoked, because the user may have copied them for the web console.
async fn sign_in(controller: &Controller) -> Result<SecretString, ControlError> {
    // There is only one user, so they must be able to approve their own plans.
    let policy = Policy { author_may_approve: true, ..Policy::default_for(DriverKind::Redis) };
    let first = BootstrapConfig { cluster: Some((DriverKind::Redis, policy)), admin_token: None };
    controller.member_admin().bootstrap(&first, |_| Ok(())).await?;
    // Wait until the single member has elected itself and applied its log.
    while controller.linearize().await.is_err() || controller.ready().is_err() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let caller = Caller::system("apply");
    let earlier = controller.tokens().list();
    let user = std::env::var("USER").ok().and_then(|user| PrincipalName::new(&user).ok());
    let name = user.unwrap_or_else(|| PrincipalName::new("local").expect("`local` is a valid principal name"));
    let (_, token) = controller.tokens().create(&caller, name, Role::Admin, ClusterScope::ALL, None).await?;
    // Console sessions need no revocation of their own, because each ends with the token that opened it.
    for token in earlier.into_iter().filter(|token| token.session_of.is_none()) {
        controller.submit(&caller, Op::RevokeToken { id: token.id, may_be_last: false }).await?;
    }
    Ok(token.into())
}

/// Deletes the console's token file, also that of a run that was killed. A failure is harmless: the token works only
/// during its own run.
fn remove_console_token(state_dir: &StateDir) {
    drop(std::fs::remove_file(state_dir.path().join(CONSOLE_TOKEN_FILE)));
}

/// Ends the process if `task` exits before the controller stops. The command would otherwise wait for it forever.
fn supervise(runtime: &Handle, task: JoinHandle<()>, stopping: watch::Receiver<bool>) {
    runtime.spawn(async move {
        drop(task.await);
        if !*stopping.borrow() {
            telemetry::report(LogFormat::Text, Level::ERROR, "a controller task exited unexpectedly");
            std::process::exit(1);
        }
    });
}

impl LocalController for Local {
    fn client(&self) -> Client {
        self.client.clone()
    }

    fn seed(&self) -> &Seed {
        &self.seed
    }

    fn state_dir(&self) -> &Path {
        self.state_dir.path()
    }

    fn log_path(&self) -> Option<PathBuf> {
        // The log is worth mentioning only if this run can have changed a server.
        self.is_executing.get().then(|| self.state_dir.path().join(log::MAIN_FILE))
    }

    fn identify(&self, address: &Address) -> Option<NodeId> {
        let reading = self.runtimes.serving.block_on(self.servers.read_view(address)).ok()?;
        reading.own_id().cloned()
    }

    fn require_no_holder(&self) -> Result<(), LocalError> {
        // Fail if another slotkeeper is changing this cluster. Its hold is a named connection to each server, which
        // shows in `CLIENT LIST`.
        let servers = self.redis.nodes().expect("the Redis driver queries nodes");
        let holder = self.runtimes.serving.block_on(async {
            let witnesses = list_witnesses(&self.servers, &self.seed.address).await;
            let holders = join_all(witnesses.iter().map(|address| servers.find_holder(None, address))).await;
            holders.into_iter().flatten().next()
        });
        let Some(holder) = holder else { return Ok(()) };
        Err(LocalError::Conflict(format!(
            "{}: {holder}\n  try again when it has finished",
            FindingCode::OtherMigration
        )))
    }

    fn start_monitor(&self) {
        let was_monitoring = self.is_monitoring.replace(true);
        if !was_monitoring {
            // `observe` spawns its task on the runtime that is entered.
            let _guard = self.runtimes.executor.enter();
            let nodes: usize = self.controller.clusters().iter().map(|cluster| cluster.nodes.len()).sum();
            let task = executor::observe(self.controller.clone(), poll_interval(nodes), self.stop.subscribe());
            supervise(self.runtimes.serving.handle(), task, self.stop.subscribe());
        }
    }

    fn start_executor(&self) {
        self.start_monitor();
        let was_executing = self.is_executing.replace(true);
        if !was_executing {
            let _guard = self.runtimes.executor.enter();
            let task = executor::spawn_with_limits(
                self.controller.clone(),
                self.drivers.clone(),
                load_limits(self.pace),
                self.stop.subscribe(),
            );
            supervise(self.runtimes.serving.handle(), task, self.stop.subscribe());
        }
    }

    fn find_atomic_migration(&self) -> Option<String> {
        self.runtimes.serving.block_on(self.servers.find_atomic_migration(&self.seed.address))
    }

    fn list_temporary_changes(&self) -> Vec<String> {
        let topologies = self.controller.clusters().into_iter().map(|cluster| cluster.topology());
        topologies
            .flat_map(|topology| self.runtimes.serving.block_on(self.servers.list_temporary_changes(&topology)))
            .collect()
    }

    fn list_copied_slots(&self) -> SlotSet {
        self.redis.list_copied_slots()
    }

    fn announce_exit(&self) {
        self.redis.announce_exit();
    }

    fn restore_settings(&self) {
        for cluster in self.controller.clusters() {
            self.runtimes.serving.block_on(self.redis.restore_settings(&cluster.topology()));
        }
    }

    fn open_console(&self, port: u16) -> Result<(SocketAddr, PathBuf), LocalError> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let cannot_listen = |error| failed(&format!("cannot listen on {address}"), &error);
        let socket = self.runtimes.serving.block_on(TcpListener::bind(address)).map_err(cannot_listen)?;
        let address = socket.local_addr().map_err(cannot_listen)?;
        // The output of `apply` often ends up in the log of a CI job, so it gets only the path.
        let token_file = self.state_dir.path().join(CONSOLE_TOKEN_FILE);
        write_secret(&token_file, self.token.expose_secret())
            .map_err(|error| failed(&format!("cannot write {}", token_file.display()), &error))?;
        let stopped = wait_for_stop(self.stop.subscribe());
        self.runtimes.serving.spawn(listener::serve(socket, self.router.clone(), ListenerLimits::default(), stopped));
        Ok((address, token_file))
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        self.runtimes.serving.block_on(self.controller.shutdown());
        remove_console_token(&self.state_dir);
    }
}

/// Returns the time between two polls of a cluster with this many `nodes`: 1 s for up to 32, 2 s for up to 64, and so
/// on.
fn poll_interval(nodes: usize) -> Duration {
    let factor = u32::try_from(nodes.div_ceil(NODES_PER_POLL_INTERVAL)).unwrap_or(u32::MAX);
    (POLL_INTERVAL * factor).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)
}

/// Returns `USER@HOST/PID`, with which a colleague can find this command.
fn describe_process() -> String {
    let user = std::env::var("USER").map(|user| user + "@").unwrap_or_default();
    let system = rustix::system::uname();
    format!("{user}{}/{}", system.nodename().to_string_lossy(), std::process::id())
}

fn failed(what: &str, error: &dyn std::fmt::Display) -> LocalError {
    LocalError::Failed(format!("{what}: {error}"))
}

fn describe_open_error(error: OpenError, cluster: &str) -> LocalError {
    match error {
        OpenError::Locked { path } => LocalError::Conflict(format!(
            "another slotkeeper is working on {cluster}: it holds the state in {}",
            path.display()
        )),
        OpenError::OtherFormat { path } => LocalError::Conflict(format!(
            "the state of `apply` in {} was written by an incompatible version of slotkeeper and is unchanged\n  \
             with that version, finish any rollout or maintenance, and save the weights and zones with `cluster \
             export`\n  then delete that directory, and pass the file to `apply -f` or `cluster adopt -f`",
            path.parent().unwrap_or(&path).display()
        )),
        error => LocalError::Failed(error.to_string()),
    }
}
