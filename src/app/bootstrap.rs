//! Prepares a new group for its first use, once the controller serves its API: creates the first admin token and writes
//! it to a file. For `dev`, it also sets up the cluster `default`.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use slotkeeper_client::Client;
use slotkeeper_core::domain::{Address, ClusterName, DriverKind, Policy};
use slotkeeper_core::wire::ClusterPatch;
use tracing::{Level, error, warn};

use super::admin_token::InitialToken;
use super::config::Config;
use super::telemetry;
use super::token_file::write_secret;
use crate::controller::{BootstrapConfig, Caller, Controller, ImportOptions, import_seed};

/// How many times `dev` tries to import its Redis cluster. New nodes take a moment to agree on the topology.
const IMPORT_ATTEMPTS: u32 = 20;
const IMPORT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Creates the first admin token of a new group, and the cluster of `dev`.
pub(super) async fn bootstrap(controller: &Controller, config: &Config, address: SocketAddr) {
    let admin_token = match &config.initial_admin_token {
        InitialToken::Missing(path) => return report_missing_token(controller, path).await,
        InitialToken::Supplied(token) => Some(token.clone()),
        InitialToken::Generated => None,
    };
    // Default to the `redis` driver. It checks the servers, so it fails visibly if they are a cache fleet. The `cache`
    // driver would report success on a Redis cluster without moving a key.
    let driver = config.driver.unwrap_or(DriverKind::Redis);
    // Without authentication, all callers are the same user, who must be able to approve their own plans.
    let policy = Policy { author_may_approve: config.insecure_dev, ..Policy::default_for(driver) };
    let first = BootstrapConfig { cluster: config.has_default_cluster.then_some((driver, policy)), admin_token };
    if let Err(error) = controller.member_admin().bootstrap(&first, |token| store_admin_token(config, token)).await {
        error!(%error, "bootstrap failed");
    }
    set_up_dev_cluster(controller, config, address).await;
}

/// Logs an error if the group still needs its first admin token, whose file at `path` is missing. Bootstrapping would
/// generate a token that the operator did not choose.
async fn report_missing_token(controller: &Controller, path: &Path) {
    while controller.linearize().await.is_err() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    if !controller.member_admin().is_bootstrapped() {
        let path = path.display();
        error!(%path, "cannot bootstrap the group: restore the initial admin token file and restart this member");
    }
}

/// Writes the first admin token to its file, and reports the path. The token itself never goes to the log, which more
/// people can read.
fn store_admin_token(config: &Config, token: &str) -> io::Result<()> {
    // A development controller needs no token.
    if config.insecure_dev {
        return Ok(());
    }
    let path = config.admin_token_file.display();
    let backup = write_secret(&config.admin_token_file, token)
        .map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
    telemetry::report(
        config.log_format,
        Level::WARN,
        &format!("wrote the first admin token of the new group to {path}"),
    );
    if let Some(backup) = backup {
        let backup = backup.display();
        warn!(
            "existing token file moved to {backup}; if this is not a new deployment, check that the data \
             volume is mounted"
        );
    }
    Ok(())
}

/// Applies the options of `dev` to the cluster `default`. `serve` sets none of them.
async fn set_up_dev_cluster(controller: &Controller, config: &Config, address: SocketAddr) {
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
