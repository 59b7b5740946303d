//! Starts a controller, runs it until a signal arrives, and shuts it down. `main` calls [`serve`] or [`dev`].
//!
//! A controller is one *member* of a Raft *group*, which may have no other member. It starts in this order:
//!
//! 1. Load the settings and bind the ports, so that a mistake fails before the data directory is touched.
//! 2. Join an existing group if `--join` asks for that, and open the Raft store.
//! 3. Spawn the background tasks. They include the *executor*, which changes the managed clusters while this member is
//!    the leader.
//! 4. Serve the peer port, on which the members talk to each other, and the API port.
//! 5. *Bootstrap* a new group: create its first admin token, and show that to the operator.
//!
//! `dev` is a single member without authentication, which can also start Redis servers or create a sample cluster.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::select_all;
use slotkeeper_client::Client;
use slotkeeper_core::domain::{Address, ClusterName, DriverKind, Policy};
use slotkeeper_core::wire::ClusterPatch;
use slotkeeper_driver::health::Prober;
use slotkeeper_driver::redis::{ConnectionPool, Redis};
use slotkeeper_driver::{Driver, Manual, TableOnly};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{Level, error, info, warn};

use super::args::{DevArgs, LogFormat};
use super::config::{Config, InitialToken, is_special};
use super::descriptors::Capacity;
use super::dev_welcome::print_banner;
use super::listeners::{Listener, wait_for_stop};
use super::options;
use super::redis_servers::RedisServers;
use super::reload::{Hangups, Reloader, Source};
use super::runtimes::Runtimes;
use super::telemetry;
use crate::controller::{BootstrapConfig, Caller, Controller, Drivers, ImportOptions, import_seed};
use crate::executor;
use crate::monitor::{self, Webhook};
use crate::raft::{self, OpenError, Raft, Tuning};
use crate::server::{self, ServerConfig, listener};
use crate::tls::ReloadableTls;

/// Exit code for an invalid configuration or data directory.
const EXIT_CONFIGURATION: u8 = 2;

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// How many times `dev` tries to import its Redis cluster. New nodes take a moment to agree on the topology.
const IMPORT_ATTEMPTS: u32 = 20;
const IMPORT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// `slotkeeper serve`: runs until SIGTERM or SIGINT, and reloads on SIGHUP. `matches` holds the parsed
/// [`super::ServeArgs`].
#[must_use]
pub fn serve(matches: &clap::ArgMatches) -> ExitCode {
    let (args, explicit) = match options::resolve(matches) {
        Ok(resolved) => resolved,
        Err(error) => return config_failure(options::log_format(matches), &error),
    };
    if args.print_config {
        return write!(std::io::stdout(), "{explicit}").map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let format = args.log_format;
    match Config::from_serve_args(args) {
        Ok(config) => {
            telemetry::start(config.log_format, telemetry::filter(config.log_level));
            run(config, Some(Source { matches: matches.clone(), options: explicit }), |_, _| {})
        }
        Err(error) => config_failure(format, &error),
    }
}

/// `slotkeeper dev`: one member on loopback, no tokens, runs until SIGTERM or SIGINT.
#[must_use]
pub fn dev(args: DevArgs) -> ExitCode {
    let data_dir = args.data_dir.display().to_string();
    let server_count = args.with_redis;
    let first_port = args.redis_port;
    let mut config = match Config::from_dev_args(args) {
        Ok(config) => config,
        Err(error) => return config_failure(LogFormat::Text, &error),
    };
    telemetry::start(config.log_format, "warn,openraft=error");
    // Refuse a data directory of another format now, because the Redis servers write to it before the store is opened.
    if let Err(error) = raft::check_format(&config.data_dir) {
        return fail(config.log_format, &error.into());
    }
    // The value stops the servers when it is dropped, so `servers` must stay alive until `run` has returned.
    let started = server_count.map(|count| RedisServers::start(&config.data_dir, count, first_port)).transpose();
    match started {
        Ok(servers) => {
            config.seed = servers.as_ref().map(RedisServers::seed);
            let ports: Vec<u16> = servers.iter().flat_map(RedisServers::ports).collect();
            run(config, None, move |address, controller| print_banner(address, &data_dir, &ports, controller))
        }
        Err(error) => fail(config.log_format, &error),
    }
}

fn config_failure(format: LogFormat, error: &dyn std::fmt::Display) -> ExitCode {
    telemetry::report(format, Level::ERROR, &error.to_string());
    ExitCode::from(EXIT_CONFIGURATION)
}

/// Starts the async runtimes, and runs the controller on them. `source` has the command line, from which a reload finds
/// the configuration file. `started` is called once the API is ready.
fn run(config: Config, source: Option<Source>, started: impl FnOnce(SocketAddr, &Controller)) -> ExitCode {
    let format = config.log_format;
    // A connection writes only to the start of its buffers. With huge pages, the rest would be resident too.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "failed to disable transparent huge pages");
    }
    let runtimes = match Runtimes::start() {
        Ok(runtimes) => runtimes,
        Err(error) => return fail(format, &anyhow::Error::new(error).context("failed to start the async runtime")),
    };
    match runtimes.serving.block_on(run_controller(config, source, &runtimes, started)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(format, &error),
    }
}

/// Reports `error`, and returns its exit code. Errors of the configuration or the store have codes of their own.
fn fail(format: LogFormat, error: &anyhow::Error) -> ExitCode {
    telemetry::report(format, Level::ERROR, &format!("{error:#}"));
    error.downcast_ref::<OpenError>().map_or(ExitCode::FAILURE, |error| ExitCode::from(error.exit_code()))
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

/// Runs the controller until a signal arrives, then stops the listeners and finally Raft.
async fn run_controller(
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
    let observe_every = config.redis.observe_every().map_err(|error| OpenError::Config(error.to_string()))?;
    // The prober runs the health checks, and the pool has the driver's connections to Redis servers.
    let prober = Arc::new(Prober::new(redis.clone()));
    let pool = Arc::new(ConnectionPool::new(redis));
    // Raise the open file limit, and derive the limits on connections from it.
    let capacity = Capacity::claim(config.max_clients).map_err(|error| OpenError::Config(error.to_string()))?;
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

    let drivers = executor::drivers(list_drivers(Redis::new(pool)));
    let mut tasks = vec![controller.spawn_background(stopping.clone())];
    tasks.push(monitor::spawn(controller.clone(), webhook, stopping.clone()));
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

/// Spawns the tasks that work with the managed servers. They have a `runtime` of their own, with a lower priority.
fn spawn_executor(
    runtime: &Runtime,
    controller: &Controller,
    drivers: Drivers,
    prober: Arc<Prober>,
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

/// Why the controller stops.
enum ExitReason {
    Signal,
    TaskFailed,
    /// This member was removed from the group.
    Removed(String),
}

/// Returns a driver for each kind of cluster. A driver performs the actions of a plan on that kind of server.
fn list_drivers(redis: Redis) -> [Arc<dyn Driver>; 4] {
    // `Manual` leaves the actions to the user's own programs. `TableOnly` changes only the slot table.
    [Arc::new(redis), Arc::new(Manual), Arc::new(TableOnly(DriverKind::Cache)), Arc::new(TableOnly(DriverKind::None))]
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

/// Joins the group, unless the data directory already belongs to a member.
async fn join(config: &Config) -> anyhow::Result<Option<raft::Join>> {
    let Some(join) = &config.join else { return Ok(None) };
    if raft::has_member(&config.data_dir)? {
        return Ok(None);
    }
    let token = std::fs::read_to_string(&join.token_file)
        .map_err(|error| OpenError::Config(format!("join token file {}: {error}", join.token_file.display())))?;
    let mut client = Client::builder(join.endpoints.clone()).token(token.trim()).timeout(JOIN_TIMEOUT);
    let mut flags = "--join".to_owned();
    if let Some(path) = &join.ca_file {
        flags = format!("--join with --join-ca-file {}", path.display());
        client =
            client.authorities(std::fs::read(path).map_err(|error| OpenError::Config(format!("{flags}: {error}")))?);
    }
    let client = client.build().map_err(|error| OpenError::Config(format!("{flags}: {error}")))?;
    let response = match client.join().await {
        // Another attempt cannot succeed, so the exit code must not cause a restart.
        Err(error) if error.code() == Some("unauthenticated") => {
            let file = join.token_file.display();
            return Err(OpenError::Config(format!("the group refused the join token in {file}: {error}")).into());
        }
        outcome => outcome.with_context(|| format!("joining through {}", join.endpoints.join(", ")))?,
    };
    info!(member = response.member_id, group = response.group_id, "joining");
    if config.peer_address.as_ref() != Some(&response.peer_address) {
        warn!(
            address = response.peer_address,
            "the advertised address differs from --peer-listen; make sure that it routes to that listener"
        );
    }
    Ok(Some(raft::Join {
        group_id: response.group_id,
        member_id: response.member_id,
        members: response.members.into_iter().map(|peer| (peer.id, peer.peer_address)).collect(),
    }))
}

/// Creates the first admin token of a new group, and the cluster of `dev`.
async fn bootstrap(controller: &Controller, config: &Config, address: SocketAddr) {
    if let InitialToken::Missing(path) = &config.initial_admin_token {
        // The initial admin token file is missing. Do not bootstrap, because that would generate and log a token that
        // the operator did not choose. Instead, catch up with the leader and log an error if the group still needs to
        // be bootstrapped.
        while controller.linearize().await.is_err() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        if !controller.member_admin().is_bootstrapped() {
            let path = path.display();
            error!(%path, "cannot bootstrap the group: restore the initial admin token file and restart this member");
        }
        return;
    }
    let admin_token = match &config.initial_admin_token {
        InitialToken::Supplied(token) => Some(token.clone()),
        _ => None,
    };
    // Default to the `redis` driver. It checks the servers, so it fails visibly if they are a cache fleet. The `cache`
    // driver would report success on a Redis cluster without moving a key.
    let driver = config.driver.unwrap_or(DriverKind::Redis);
    // Without authentication, all callers are the same user, who must be able to approve their own plans.
    let policy = Policy { author_may_approve: config.insecure_dev, ..Policy::default_for(driver) };
    let first = BootstrapConfig { cluster: config.has_default_cluster.then_some((driver, policy)), admin_token };
    if let Err(error) = controller.member_admin().bootstrap(&first, |token| publish_admin_token(config, token)).await {
        error!(%error, "bootstrap failed");
    }
    // The remaining steps apply only to `dev`.
    if let Some(driver) = config.driver
        && let Err(error) = select_driver(address, driver).await
    {
        return error!(%error, "failed to set the driver of cluster default");
    }
    if let Some(seed) = &config.seed {
        import_dev_cluster(controller, seed).await;
    }
    if config.sample
        && let Err(error) = super::sample::create(address).await
    {
        error!(%error, "failed to create the sample cluster");
    }
}

/// Sets the driver of the `default` cluster, which an earlier run of `dev` may have created with another driver.
async fn select_driver(address: SocketAddr, driver: DriverKind) -> anyhow::Result<()> {
    let cluster = Client::builder(vec![format!("http://{address}")]).build()?.cluster(&ClusterName::new("default")?);
    let current = cluster.show().await?;
    if current.driver == driver {
        return Ok(());
    }
    anyhow::ensure!(current.nodes == 0, "it has nodes and uses the {} driver", current.driver.as_str());
    cluster.configure(current.revision, &ClusterPatch { driver: Some(driver), ..ClusterPatch::default() }).await?;
    Ok(())
}

/// Imports the servers of `dev` into the `default` cluster, unless it already has nodes.
async fn import_dev_cluster(controller: &Controller, seed: &Address) {
    let name = ClusterName::new("default").expect("`default` is a valid cluster name");
    let mut tries = 0;
    loop {
        if controller.cluster(&name).is_ok_and(|cluster| !cluster.nodes.is_empty()) {
            return;
        }
        let imported = import_seed(controller, &Caller::system("dev"), &name, seed, &ImportOptions::default()).await;
        let Err(error) = imported else { return };
        tries += 1;
        if tries == IMPORT_ATTEMPTS {
            return error!(%error, "failed to adopt the Redis cluster");
        }
        tokio::time::sleep(IMPORT_RETRY_DELAY).await;
    }
}

/// Writes the first admin token to the configured file or stderr. It cannot be retrieved later.
fn publish_admin_token(config: &Config, token: &str) {
    // A development controller needs no token.
    if config.insecure_dev {
        return;
    }
    if let Some(path) = &config.admin_token_file {
        match write_secret(path, token) {
            Ok(backup) => {
                info!(path = %path.display(), "new group created; wrote the first admin token");
                if let Some(backup) = backup {
                    let backup = backup.display();
                    warn!(
                        "existing token file moved to {backup}; if this is not a new deployment, check that the \
                         data volume is mounted"
                    );
                }
                return;
            }
            // Print the token instead. It would otherwise be lost, and no operator could administer the group.
            Err(error) => error!(path = %path.display(), %error, "failed to write the first admin token"),
        }
    }
    telemetry::report(config.log_format, Level::WARN, &format!("first admin token, shown only once: {token}"));
}

/// Writes `secret` to `path`. An existing file may hold another group's only admin token, so it is renamed and its new
/// path is returned.
fn write_secret(path: &Path, secret: &str) -> std::io::Result<Option<PathBuf>> {
    use std::os::unix::fs::OpenOptionsExt;
    // A pipe or a device must not be replaced by a rename.
    if is_special(path) {
        return write_to_pipe(path, secret).map(|()| None);
    }
    // Write and rename so that readers never see a partial token.
    let temp_path = path.with_extension("new");
    // Remove any leftover temporary file instead of reusing it, because its mode may not be 0600.
    match std::fs::remove_file(&temp_path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path)?;
    writeln!(file, "{secret}")?;
    file.sync_all()?;
    let backup = if std::fs::metadata(path).is_ok_and(|old| old.len() > 0) { Some(backup_path(path)) } else { None };
    if let Some(backup) = &backup {
        std::fs::rename(path, backup)?;
    }
    std::fs::rename(&temp_path, path)?;
    Ok(backup)
}

/// Writes to a pipe or device, waiting up to five seconds for a reader.
fn write_to_pipe(path: &Path, secret: &str) -> std::io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    const TRIES: u32 = 25;
    const PAUSE: Duration = Duration::from_millis(200);
    // A blocking open would wait forever on a pipe without a reader.
    let nonblocking = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    let open = || std::fs::OpenOptions::new().write(true).custom_flags(nonblocking).open(path);
    let mut opened = open();
    for _ in 1..TRIES {
        let no_reader = rustix::io::Errno::NXIO.raw_os_error();
        let lacks_reader = opened.as_ref().is_err_and(|error| error.raw_os_error() == Some(no_reader));
        if !lacks_reader {
            break;
        }
        std::thread::sleep(PAUSE);
        opened = open();
    }
    writeln!(opened?, "{secret}")
}

/// Returns the first unused name among `PATH.1`, `PATH.2`, and so on.
fn backup_path(path: &Path) -> PathBuf {
    let mut numbered = (1..=u32::MAX).map(|number| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{number}"));
        PathBuf::from(name)
    });
    numbered.find(|name| !name.exists()).expect("some numbered backup file name is unused")
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn full_disk_and_config_error_have_different_exit_codes() {
        for (kind, code) in [(ErrorKind::StorageFull, 10), (ErrorKind::PermissionDenied, 2)] {
            let error = OpenError::Directory { path: "data".into(), cause: kind.into() };
            let exit_code = fail(LogFormat::Text, &anyhow::Error::new(error));
            assert_eq!(format!("{exit_code:?}"), format!("{:?}", ExitCode::from(code)), "{kind}");
        }
    }

    #[test]
    fn existing_token_file_is_backed_up() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.token");
        std::fs::write(&path, "").unwrap();
        assert_eq!(write_secret(&path, "one").unwrap(), None, "an empty file needs no backup");
        for (secret, number) in [("two", 1), ("three", 2)] {
            let kept = dir.path().join(format!("admin.token.{number}"));
            assert_eq!(write_secret(&path, secret).unwrap(), Some(kept));
        }
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!([read("admin.token"), read("admin.token.1"), read("admin.token.2")], ["three\n", "one\n", "two\n"]);
    }
}
