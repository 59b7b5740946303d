//! Lets a running controller pick up new *access settings*: the credentials, TLS settings and allowed networks with
//! which it reaches the Redis servers. Passwords and certificates can thus be rotated without a restart.
//!
//! `member` spawns one [`Reloader`]. It reads the password and TLS files every second, and the configuration file on
//! SIGHUP. All other settings need a restart, and a change of them is only logged.
//!
//! A valid file can still have a wrong password, which would stop a *rollout*, the execution of a plan, in the middle
//! of moving slots. New settings are therefore first tried on the nodes of every cluster that has a rollout.

use std::sync::Arc;
use std::time::Duration;

use clap::ArgMatches;
use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, ClusterName, DriverKind};
use slotkeeper_driver::health::Prober;
use slotkeeper_driver::redis::{ConnectionPool, RedisSettings, Servers};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use toml::Table;
use tracing::{error, info, warn};

use super::config::Config;
use super::oidc::OidcTable;
use super::options;
use super::redis::RedisTable;
use super::validation::ConfigError;
use crate::controller::Controller;

/// How often the password and TLS files are read.
const FILE_INTERVAL: Duration = Duration::from_secs(1);
const CONCURRENT_QUERIES: usize = 32;

/// The command line of `serve`, and the options that it had at the start.
#[derive(Clone)]
pub(super) struct Source {
    pub matches: ArgMatches,
    pub options: Table,
}

/// Receives SIGHUP, which then no longer terminates the process.
pub(super) struct Hangups {
    signal: Signal,
    source: Source,
}

impl Hangups {
    pub fn listen(source: Source) -> std::io::Result<Self> {
        Ok(Self { signal: signal(SignalKind::hangup())?, source })
    }
}

/// Why a reload has changed nothing.
#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("cluster {cluster} has a rollout, and the new settings would cut it off from {address}: {reason}")]
    Lockout { cluster: ClusterName, address: Address, reason: String },
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Keeps the access settings of the driver and the health checks up to date.
pub(super) struct Reloader {
    /// The table whose access settings are in use.
    table: RedisTable,
    /// The `[oidc]` section at the start. It is kept only to report a change that needs a restart.
    oidc: Option<OidcTable>,
    insecure_dev: bool,
    controller: Controller,
    /// The connections of the driver, which is the code that moves slots between Redis servers.
    pool: Arc<ConnectionPool>,
    /// The health checks, which have connections of their own.
    prober: Arc<Prober>,
}

impl Reloader {
    pub fn new(config: &Config, controller: Controller, pool: Arc<ConnectionPool>, prober: Arc<Prober>) -> Self {
        Self {
            table: config.redis.clone(),
            oidc: config.oidc.clone(),
            insecure_dev: config.insecure_dev,
            controller,
            pool,
            prober,
        }
    }

    /// Reads the configuration file on each SIGHUP, and the files that it names every second. Never returns. `hangups`
    /// is `None` for `dev`, which has no configuration file.
    pub async fn run(mut self, mut hangups: Option<Hangups>) {
        let mut last_error = None;
        loop {
            let hangup = async {
                let hangups = hangups.as_mut()?;
                hangups.signal.recv().await.map(|()| hangups.source.clone())
            };
            tokio::select! {
                Some(source) = hangup => match self.reload_config(source).await {
                    Ok(changed) => info!(changed, "reloaded the Redis access settings"),
                    Err(error) => {
                        error!(%error, "failed to reload the configuration; the previous settings stay in use");
                    }
                },
                () = sleep(FILE_INTERVAL) => last_error = self.reload_files(last_error).await,
            }
        }
    }

    /// Reads the configuration file again, and applies its access settings. Returns whether they have changed.
    async fn reload_config(&mut self, source: Source) -> Result<bool, ReloadError> {
        let Source { matches, options: before } = source;
        let (args, now) = spawn_blocking(move || options::resolve(&matches)).await??;
        // An invalid file must change nothing, so first make the checks of the start that `apply` does not repeat. This
        // one rejects a password without TLS or allowed networks, which would be sent to any address that a user adds
        // as a node.
        args.redis.check_exposure(self.insecure_dev)?;
        // The next two calls parse `observe_interval` and `[oidc]`. Only their errors matter, because a new value needs
        // a restart.
        args.redis.observe_every()?;
        args.oidc.as_ref().map(OidcTable::load).transpose()?;
        let changed = self.apply(args.redis.clone()).await?;

        // Tell the operator about the changes that have not taken effect.
        let removed = before.keys().filter(|key| !now.contains_key(*key));
        let differing = now.iter().filter(|(key, value)| before.get(*key) != Some(value)).map(|(key, _)| key);
        let mut ignored: Vec<&str> = removed.chain(differing).map(String::as_str).collect();
        // Take over the new access settings, so that the periodic reload reads the files that they name. The other keys
        // of `[redis]` keep their old values, and the call returns those whose change was thereby ignored.
        let ignored_redis_keys = self.table.replace_access(args.redis);
        ignored.extend(ignored_redis_keys);
        // `before` and `now` have only the options that are also flags, and lack the sections `[redis]` and `[oidc]`.
        if args.oidc != self.oidc {
            ignored.push("oidc");
        }
        if !ignored.is_empty() {
            warn!(keys = ignored.join(", "), "some changed settings need a restart");
        }
        Ok(changed)
    }

    /// Reads the password and TLS files again, and returns the error if that fails. An error that equals `last_error`
    /// is not logged, because it would otherwise appear every second.
    async fn reload_files(&self, last_error: Option<String>) -> Option<String> {
        let result = self.apply(self.table.clone()).await.map_err(|error| error.to_string());
        match &result {
            Ok(true) => info!("reloaded the Redis passwords and certificates"),
            Err(error) if last_error.as_ref() != Some(error) => {
                error!(%error, "failed to reload the Redis passwords and certificates; the previous ones stay in use");
            }
            _ => {}
        }
        result.err()
    }

    /// Puts the access settings of `table` to use. Returns whether they differ from the previous ones.
    async fn apply(&self, table: RedisTable) -> Result<bool, ReloadError> {
        let old = self.pool.settings();
        // These are the controller's own listen addresses, which the driver must never connect to.
        let own = old.networks.own.clone();
        // `overrides` gives particular servers other credentials and TLS settings.
        let RedisSettings { credentials, tls, overrides, networks, .. } =
            spawn_blocking(move || table.load(own)).await??;
        if (&credentials, &tls, &overrides, &networks) == (&old.credentials, &old.tls, &old.overrides, &old.networks) {
            return Ok(false);
        }
        let new = RedisSettings { credentials, tls, overrides, networks, ..RedisSettings::clone(&old) };
        self.check_rollouts(&old, &new).await?;
        self.prober.set_settings(new.clone());
        self.pool.set_settings(new);
        Ok(true)
    }

    /// Fails if a node of a cluster with a rollout allows a command with the `old` settings, but not with the `new`
    /// ones. Other clusters are not checked, because it must be possible to withdraw access.
    async fn check_rollouts(&self, old: &RedisSettings, new: &RedisSettings) -> Result<(), ReloadError> {
        let clusters = self.controller.clusters();
        let busy = clusters.iter().filter(|cluster| cluster.driver == DriverKind::Redis && cluster.has_rollout());
        let is_affected = |Address { host, port }: &Address| {
            old.networks != new.networks || old.access(host, *port) != new.access(host, *port)
        };
        let mut queries = Vec::new();
        for cluster in busy {
            let addresses = cluster.nodes.values().map(|node| Address::from(&node.value));
            queries.extend(addresses.filter(is_affected).map(|address| check_node(&cluster.name, address, old, new)));
        }
        let results: Vec<_> = stream::iter(queries).buffered(CONCURRENT_QUERIES).collect().await;
        results.into_iter().collect()
    }
}

/// Fails if the `new` settings allow less on one node than the `old` ones. The queries use connections of their own, so
/// that they cannot disturb those of the rollout.
async fn check_node(
    cluster: &ClusterName,
    address: Address,
    old: &RedisSettings,
    new: &RedisSettings,
) -> Result<(), ReloadError> {
    let servers = |settings: &RedisSettings| Servers::new(Arc::new(ConnectionPool::new(settings.clone())));
    // This logs in, and asks which of the commands that a rollout needs the user's ACL forbids.
    let outcome = servers(new).list_denied_commands(&address).await;
    if outcome.as_ref().is_ok_and(Vec::is_empty) {
        return Ok(());
    }
    // If the old settings do not work either, for example because the node is down, the new ones lose nothing.
    let Ok(denied_before) = servers(old).list_denied_commands(&address).await else { return Ok(()) };
    let reason = match outcome {
        Ok(mut denied) => {
            denied.retain(|command| !denied_before.contains(command));
            if denied.is_empty() {
                return Ok(());
            }
            format!("the user may not run {}", denied.join(", "))
        }
        Err(error) => error.to_string(),
    };
    Err(ReloadError::Lockout { cluster: cluster.clone(), address, reason })
}
