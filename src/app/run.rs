//! From a configuration to a running controller, and to its orderly end.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::{FutureExt as _, select_all};
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::client::Client;
use crate::controller::{BootstrapConfig, Caller, Controller, ImportOptions};
use crate::domain::{Address, ClusterName, DriverKind, Policy};
use crate::driver::redis::{Links, Redis};
use crate::driver::{Driver, Flip, Manual};
use crate::executor;
use crate::raft::{self, OpenError, Raft, Tuning};
use crate::server::listener::{self, Limits};
use crate::server::{self, ServerConfig};

use super::args::{DevArgs, ServeArgs};
use super::config::{Config, is_special};
use super::descriptors;
use super::dev_welcome::welcome;
use super::redis_servers::RedisServers;
use super::telemetry;
use super::threads::Threads;

/// The configuration or the data directory cannot be used as given.
const EXIT_CONFIGURATION: u8 = 2;

/// How long a group may take to take this member in.
const JOIN_WITHIN: Duration = Duration::from_secs(30);

/// How often, and how far apart, the servers of `dev` are asked for their cluster: they may not agree at once.
const ADOPT_TRIES: u32 = 20;
const ADOPT_PAUSE: Duration = Duration::from_millis(500);

/// How long requests of peers that are under way may take to end.
const PEERS_DRAIN: Duration = Duration::from_millis(200);

/// `slotkeeper serve`: runs until SIGTERM or SIGINT.
#[must_use]
pub fn serve(args: ServeArgs) -> ExitCode {
    match Config::of_serve(args) {
        Ok(config) => {
            telemetry::start(config.log_format, "info,openraft=warn");
            run(config, |_, _| {})
        }
        Err(fault) => refuse(&fault),
    }
}

/// `slotkeeper dev`: one member on loopback, no tokens, runs until SIGTERM or SIGINT.
#[must_use]
pub fn dev(args: DevArgs) -> ExitCode {
    let data_dir = args.data_dir.display().to_string();
    let (count, base) = (args.with_redis, args.redis_port);
    let mut config = match Config::of_dev(args) {
        Ok(config) => config,
        Err(fault) => return refuse(&fault),
    };
    telemetry::start(config.log_format, "warn,openraft=error");
    // Started from this thread, which lives as long as the process; and ended after the controller.
    let started = count.map(|count| RedisServers::start(&config.data_dir, count, base)).transpose();
    match started {
        Ok(servers) => {
            config.seed = servers.as_ref().map(RedisServers::seed);
            let ports: Vec<u16> = servers.iter().flat_map(RedisServers::ports).collect();
            run(config, move |address, controller| welcome(address, &data_dir, &ports, controller))
        }
        Err(fault) => fail(&fault),
    }
}

fn refuse(fault: &dyn std::fmt::Display) -> ExitCode {
    eprintln!("slotkeeper: {fault}");
    ExitCode::from(EXIT_CONFIGURATION)
}

fn run(config: Config, started: impl FnOnce(SocketAddr, &Controller)) -> ExitCode {
    let threads = match Threads::start() {
        Ok(threads) => threads,
        Err(fault) => return fail(&anyhow::Error::new(fault).context("the runtime cannot start")),
    };
    match threads.serving.block_on(carry(config, &threads, started)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(fault) => fail(&fault),
    }
}

fn fail(fault: &anyhow::Error) -> ExitCode {
    // Its log may be a file on the disk that is full, and a panic would give another exit code.
    drop(writeln!(std::io::stderr(), "slotkeeper: {fault:#}"));
    fault.downcast_ref::<OpenError>().map_or(ExitCode::FAILURE, |error| ExitCode::from(error.exit_code()))
}

/// Starts everything, waits for a signal, stops everything: listeners first, the group last.
async fn carry(config: Config, threads: &Threads, started: impl FnOnce(SocketAddr, &Controller)) -> anyhow::Result<()> {
    // First of all, so that a signal ends it in order from the first moment on.
    let mut signals = Signals::listen()?;
    let own = std::iter::once(config.listen).chain(config.peer_listen).collect();
    let redis = config.redis.load(own).map_err(|fault| OpenError::Config(fault.to_string()))?;
    let observe_every = config.redis.observe_every().map_err(|fault| OpenError::Config(fault.to_string()))?;
    let links = Arc::new(Links::new(redis));
    // Bound before the store is opened, so that a second process on the same ports touches nothing.
    let listener = bind(config.listen).await?;
    let address = listener.local_addr()?;
    let peer_listener = match config.peer_listen {
        Some(address) => Some(threads.raft.spawn(bind(address)).await??),
        None => None,
    };
    let joined = tokio::select! {
        joined = join(&config) => joined?,
        // Nothing runs that would have to be stopped.
        () = signals.come() => return Ok(()),
    };
    let (raft, peers) = threads.raft.spawn(Raft::open(raft_config(&config, joined))).await??;
    let mut removed = raft.removed();
    let controller = Controller::new(raft.clone());
    let (stop, stopping) = watch::channel(false);

    let stopped = |mut stopping: watch::Receiver<bool>| async move {
        // A sender that is gone is a stop as well.
        let _ = stopping.wait_for(|stop| *stop).await;
    };
    let drivers = executor::drivers([Arc::new(Flip) as Arc<dyn Driver>, Arc::new(Manual), Arc::new(Redis::new(links))]);
    let mut tasks = vec![controller.spawn_background(stopping.clone())];
    {
        let _on = threads.moving.enter();
        controller.set_drivers(drivers.clone());
        tasks.push(executor::observe(controller.clone(), observe_every, stopping.clone()));
        tasks.push(executor::spawn(controller.clone(), drivers, stopping.clone()));
    }
    let (part, parting) = watch::channel(false);
    let mut peers = threads.raft.spawn(async move {
        let limits = Limits { drain: PEERS_DRAIN, ..Limits::default() };
        match peer_listener {
            Some(listener) => {
                listener::serve(listener, peers, limits, stopped(parting).inspect(move |()| raft.part())).await;
            }
            None => stopped(parting).await,
        }
    });
    let server_config = ServerConfig { insecure_dev: config.insecure_dev, ..ServerConfig::default() };
    let router = server::router(controller.clone(), server_config);
    let limits = Limits::default();
    let limits = Limits { connections_max: descriptors::connections(limits.connections_max), ..limits };
    tasks.push(tokio::spawn(listener::serve(listener, router, limits, stopped(stopping))));
    info!(%address, "serving");

    let end = tokio::select! {
        () = signals.come() => End::Signal,
        // None of them ends by itself but by a defect; a member that goes on without one would only look alive.
        _ = select_all(&mut tasks) => End::Defect,
        _ = &mut peers => End::Defect,
        Ok(why) = removed.wait_for(Option::is_some) => End::Removed(why.clone().unwrap_or_default()),
        () = async {
            first_start(&controller, &config).await;
            started(address, &controller);
            std::future::pending::<()>().await;
        } => End::Signal,
    };
    info!("stopping");
    // Before the listeners close, so that what comes meanwhile finds the next leader through this member.
    controller.hand_over().await;
    stop.send_replace(true);
    for task in tasks.into_iter().filter(|task| !task.is_finished()) {
        if let Err(fault) = task.await {
            error!(%fault, "a task ended badly");
        }
    }
    // What is under way needs the entries that the next leader sends.
    part.send_replace(true);
    if !peers.is_finished()
        && let Err(fault) = peers.await
    {
        error!(%fault, "the peer listener ended badly");
    }
    controller.shutdown().await;
    match end {
        End::Signal => Ok(()),
        End::Defect => anyhow::bail!("a part of the controller ended by itself; the log says why"),
        End::Removed(why) => Err(OpenError::Refused { path: config.data_dir, why }.into()),
    }
}

/// Those that end it.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// From now on a signal ends nothing by itself.
    fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Returns when one has come.
    async fn come(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Why a controller ends.
enum End {
    Signal,
    Defect,
    /// The group goes on without this member.
    Removed(String),
}

async fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))
}

fn raft_config(config: &Config, join: Option<raft::Join>) -> raft::Config {
    let id = config.member_id.unwrap_or(1);
    let listed = config.initial_members.get(&id).or(config.peer_address.as_ref());
    raft::Config {
        member_id: config.member_id,
        initial_members: config.initial_members.clone(),
        join,
        peer_secret: config.peer_secret.as_ref().map(|secret| secret.expose().to_owned()),
        tuning: if config.fast_lan { Tuning::fast_lan() } else { Tuning::default() },
        ..raft::Config::new(&config.data_dir, listed.map_or("127.0.0.1:0", String::as_str))
    }
}

/// Asks the group to take this member in, unless it has been taken in before.
async fn join(config: &Config) -> anyhow::Result<Option<raft::Join>> {
    let Some(join) = &config.join else { return Ok(None) };
    if raft::has_member(&config.data_dir)? {
        return Ok(None);
    }
    let token = std::fs::read_to_string(&join.token_file)
        .map_err(|fault| OpenError::Config(format!("join token file {}: {fault}", join.token_file.display())))?;
    let client = Client::builder(join.endpoints.clone()).token(token.trim()).timeout(JOIN_WITHIN).build()?;
    let answer = client.join().await.with_context(|| format!("joining through {}", join.endpoints.join(", ")))?;
    info!(member = answer.member_id, group = answer.group_id, "joining");
    if config.peer_address.as_ref() != Some(&answer.peer_address) {
        warn!(address = answer.peer_address, "the others reach this member there: it must lead to --peer-listen");
    }
    Ok(Some(raft::Join {
        group_id: answer.group_id,
        member_id: answer.member_id,
        members: answer.members.into_iter().map(|peer| (peer.id, peer.peer_address)).collect(),
    }))
}

/// Gives a new group its first cluster and token; returns when the group is in use.
async fn first_start(controller: &Controller, config: &Config) {
    let driver = if config.seed.is_some() { DriverKind::Redis } else { DriverKind::Flip };
    let policy = Policy { author_may_approve: config.insecure_dev, ..Policy::default_for(driver) };
    let first = BootstrapConfig { driver, policy };
    if let Err(fault) = controller.bootstrap(&first, |token| announce(config, token)).await {
        error!(%fault, "the first start failed");
    }
    if let Some(seed) = &config.seed {
        adopt(controller, seed).await;
    }
}

/// Takes the servers that run beside the controller into its first cluster, unless it has some: then of an earlier start.
async fn adopt(controller: &Controller, seed: &Address) {
    let name = ClusterName::new("default").expect("a valid name");
    let mut tries = 0;
    loop {
        match controller.cluster(&name) {
            Ok(cluster) if !cluster.nodes.is_empty() => return,
            _ => {}
        }
        let adopted = controller.import_seed(&Caller::system("dev"), &name, seed, &ImportOptions::default()).await;
        let Err(fault) = adopted else { return };
        tries += 1;
        if tries == ADOPT_TRIES {
            return error!(%fault, "the cluster of the Redis servers is not adopted");
        }
        tokio::time::sleep(ADOPT_PAUSE).await;
    }
}

/// Shows the first admin token: this once, and nowhere else.
fn announce(config: &Config, token: &str) {
    if config.insecure_dev {
        return;
    }
    match &config.admin_token_file {
        Some(path) => match write_secret(path, token) {
            Ok(before) => {
                info!(path = %path.display(), "the group is new: its first admin token is written");
                if let Some(before) = before {
                    let before = before.display();
                    warn!(%before, "another token was there and is kept: where it is of a group that should be here, its data directory is not");
                }
            }
            Err(fault) => {
                error!(path = %path.display(), %fault, "the first admin token cannot be written there");
                eprintln!("slotkeeper: first admin token, shown this once: {token}");
            }
        },
        None => eprintln!("slotkeeper: first admin token, shown this once: {token}"),
    }
}

/// Writes a secret; where the one that was there is now, which may be the only copy of another group's.
fn write_secret(path: &Path, secret: &str) -> std::io::Result<Option<PathBuf>> {
    use std::os::unix::fs::OpenOptionsExt;
    if is_special(path) {
        return write_through(path, secret).map(|()| None);
    }
    // Written beside and renamed, so that who waits for the file never reads half of it.
    let beside = path.with_extension("new");
    // What a broken start left there keeps its mode when it is opened again.
    match std::fs::remove_file(&beside) {
        Err(fault) if fault.kind() != std::io::ErrorKind::NotFound => return Err(fault),
        _ => {}
    }
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&beside)?;
    writeln!(file, "{secret}")?;
    file.sync_all()?;
    let before = if std::fs::metadata(path).is_ok_and(|old| old.len() > 0) { Some(free_name(path)) } else { None };
    if let Some(before) = &before {
        std::fs::rename(path, before)?;
    }
    std::fs::rename(&beside, path)?;
    Ok(before)
}

/// Into a pipe or a device. Who reads it may come a little later.
fn write_through(path: &Path, secret: &str) -> std::io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    const TRIES: u32 = 25;
    const PAUSE: Duration = Duration::from_millis(200);
    // A pipe without a reader would be waited for, however long.
    let without_waiting = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    let open = || std::fs::OpenOptions::new().write(true).custom_flags(without_waiting).open(path);
    let mut opened = open();
    for _ in 1..TRIES {
        let unread = rustix::io::Errno::NXIO.raw_os_error();
        if !opened.as_ref().is_err_and(|fault| fault.raw_os_error() == Some(unread)) {
            break;
        }
        std::thread::sleep(PAUSE);
        opened = open();
    }
    writeln!(opened?, "{secret}")
}

/// `admin.token.1`, or the next number that is free.
fn free_name(path: &Path) -> PathBuf {
    let mut numbered = (1..=u32::MAX).map(|number| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{number}"));
        PathBuf::from(name)
    });
    numbered.find(|name| !name.exists()).expect("there are more numbers than files")
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn a_start_on_a_full_disk_does_not_end_like_a_wrong_setting() {
        for (kind, code) in [(ErrorKind::StorageFull, 10), (ErrorKind::PermissionDenied, 2)] {
            let error = OpenError::Directory { path: "data".into(), source: kind.into() };
            let ended = fail(&anyhow::Error::new(error));
            assert_eq!(format!("{ended:?}"), format!("{:?}", ExitCode::from(code)), "{kind}");
        }
    }

    #[test]
    fn a_token_that_was_there_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("admin.token");
        std::fs::write(&path, "").unwrap();
        assert_eq!(write_secret(&path, "one").unwrap(), None, "an empty file is a place for it");
        for (secret, number) in [("two", 1), ("three", 2)] {
            let kept = folder.path().join(format!("admin.token.{number}"));
            assert_eq!(write_secret(&path, secret).unwrap(), Some(kept));
        }
        let read = |name: &str| std::fs::read_to_string(folder.path().join(name)).unwrap();
        assert_eq!([read("admin.token"), read("admin.token.1"), read("admin.token.2")], ["three\n", "one\n", "two\n"]);
    }
}
