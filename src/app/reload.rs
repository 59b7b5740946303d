//! Lets a running controller pick up new *access settings*: the credentials, TLS settings and allowed networks with
//! which it reaches the Redis servers. Passwords and certificates can thus be rotated without a restart.
//!
//! `member` spawns one [`Reloader`]. It reads the password and TLS files every second, and the configuration file on
//! SIGHUP. All other settings need a restart, and a change of them is only logged.
//!
//! A valid file can still have a wrong password, which would stop a rollout in the middle of moving slots. `lockout`
//! therefore tries new settings before they are used.

use std::sync::Arc;
use std::time::Duration;

use clap::ArgMatches;
use slotkeeper_driver::health::NetworkProber;
use slotkeeper_driver::redis::{ConnectionPool, RedisSettings};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use toml::Table;
use tracing::{error, info, warn};

use super::args::ServeArgs;
use super::config::Config;
use super::lockout::{self, Lockout};
use super::oidc::OidcTable;
use super::options;
use super::redis::RedisTable;
use super::validation::ConfigError;
use crate::controller::Controller;

/// How often the password and TLS files are read.
const FILE_INTERVAL: Duration = Duration::from_secs(1);

/// The command line of `serve`, and the options that it had at the start.
#[derive(Clone)]
pub(super) struct Source {
    pub matches: ArgMatches,
    /// The options that are also flags. The sections `[redis]` and `[oidc]` are not among them.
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
    #[error(transparent)]
    Lockout(#[from] Box<Lockout>),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Keeps the access settings of the driver and the health checks up to date.
pub(super) struct Reloader {
    /// The `[redis]` section that is in use.
    redis: RedisTable,
    /// The `[oidc]` section at the start. It is kept only to report a change that needs a restart.
    oidc: Option<OidcTable>,
    insecure_dev: bool,
    controller: Controller,
    /// The connections of the driver.
    pool: Arc<ConnectionPool>,
    /// The health checks, which have connections of their own.
    prober: Arc<NetworkProber>,
}

impl Reloader {
    pub fn new(config: &Config, controller: Controller, pool: Arc<ConnectionPool>, prober: Arc<NetworkProber>) -> Self {
        Self {
            redis: config.redis.clone(),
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
        let Source { matches, options: start_options } = source;
        let (args, new_options) = spawn_blocking(move || options::resolve(&matches)).await??;
        self.validate(&args)?;
        let changed = self.apply(args.redis.clone()).await?;
        // From now on, `reload_files` reads the files that the new settings name.
        let ignored_redis_keys = self.redis.replace_access(args.redis);

        let mut needs_restart = list_changed_keys(&start_options, &new_options);
        needs_restart.extend(ignored_redis_keys);
        if args.oidc != self.oidc {
            needs_restart.push("oidc");
        }
        if !needs_restart.is_empty() {
            warn!(keys = needs_restart.join(", "), "some changed settings need a restart");
        }
        Ok(changed)
    }

    /// Makes the checks of a start that `apply` does not repeat, because an invalid file must change nothing.
    fn validate(&self, args: &ServeArgs) -> Result<(), ConfigError> {
        args.redis.check_exposure(self.insecure_dev)?;
        args.redis.observe_every()?;
        args.oidc.as_ref().map(OidcTable::load).transpose()?;
        Ok(())
    }

    /// Reads the password and TLS files again, and returns the error if that fails. An error that equals `last_error`
    /// is not logged, because it would otherwise appear every second.
    async fn reload_files(&self, last_error: Option<String>) -> Option<String> {
        let result = self.apply(self.redis.clone()).await.map_err(|error| error.to_string());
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
        let own_addresses = old.networks.own.clone();
        // `overrides` gives particular servers other credentials and TLS settings.
        let RedisSettings { credentials, tls, overrides, cluster_overrides, networks, .. } =
            spawn_blocking(move || table.load(own_addresses)).await??;
        let in_use = (&old.credentials, &old.tls, &old.overrides, &old.cluster_overrides, &old.networks);
        if (&credentials, &tls, &overrides, &cluster_overrides, &networks) == in_use {
            return Ok(false);
        }
        let new =
            RedisSettings { credentials, tls, overrides, cluster_overrides, networks, ..RedisSettings::clone(&old) };
        lockout::check_rollouts(&self.controller, &old, &new).await?;
        self.prober.set_settings(new.clone());
        self.pool.set_settings(new);
        Ok(true)
    }
}

/// Returns the keys that were removed, and then those that were added or have another value.
fn list_changed_keys<'a>(old: &'a Table, new: &'a Table) -> Vec<&'a str> {
    let removed = old.keys().filter(|key| !new.contains_key(*key));
    let differing = new.iter().filter(|(key, value)| old.get(*key) != Some(value)).map(|(key, _)| key);
    removed.chain(differing).map(String::as_str).collect()
}
