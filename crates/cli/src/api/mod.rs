//! How commands call the controller's HTTP API.
//!
//! The SDK is asynchronous, and commands are not. [`Api`] blocks on each request, shows a spinner if it is slow, and
//! turns an error into a message and an exit code.

mod cluster_choice;
mod errors;

use std::future::Future;
use std::time::Duration;

use secrecy::ExposeSecret as _;
use slotkeeper_client::{Client, ClientError, ClusterClient};
use slotkeeper_core::domain::{Address, ClusterName, NodeId, ShardId};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::short_ids::has_redis_id;
use tokio::runtime::Runtime;

pub use self::cluster_choice::select_cluster;
pub use self::errors::with_next_command;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::{Output, OutputFormat};
use crate::term::prefix::resolve_prefix;

/// How long to wait for the addresses of the nodes. Without them, messages show IDs.
const ADDRESSES_TIMEOUT: Duration = Duration::from_secs(2);
/// The spinner text of a request that has no description of its own.
pub const CONTROLLER_WAIT: &str = "waiting for the controller";
/// The spinner text of a request that may propose a plan.
pub const PLANNING: &str = "checking the nodes and planning";

/// A blocking client for the controller and the selected cluster.
pub struct Api {
    runtime: Runtime,
    pub client: Client,
    pub cluster: ClusterClient,
    output: Output,
    /// Set if `select_cluster` could not reach a controller. `call` then fails with this message at once, instead of
    /// waiting for the same failure again.
    connection_error: Option<String>,
}

impl Api {
    /// Builds a client for the configured endpoints without connecting.
    pub fn open(settings: &Settings) -> Result<Self, CliError> {
        let mut builder = Client::builder(settings.endpoints.clone());
        if settings.timeout_given {
            builder = builder.timeout(settings.timeout);
        }
        if let Some(token) = &settings.token {
            builder = builder.token(token.expose_secret().to_owned());
        }
        let client = settings.tls.apply(builder).build().map_err(|error| settings.tls.annotate(error))?;
        if settings.verbose {
            settings.output.note(&format!(
                "using endpoints {} for cluster {}",
                client.endpoints().join(", "),
                settings.cluster
            ));
        }
        Self::with_client(client, &settings.cluster, settings)
    }

    pub fn with_client(client: Client, cluster: &str, settings: &Settings) -> Result<Self, CliError> {
        let cluster = client.cluster(&ClusterName::new(cluster)?);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self {
            runtime,
            client,
            cluster,
            output: settings.output,
            connection_error: settings.connection_error.clone(),
        })
    }

    /// Blocks on a request and maps its error to an exit code.
    pub fn call<T>(&self, request: impl Future<Output = Result<T, ClientError>>) -> Result<T, CliError> {
        self.call_while(CONTROLLER_WAIT, request)
    }

    /// Like [`Self::call`], and shows `activity`, such as `checking the nodes`, if the request takes over a second.
    pub fn call_while<T>(
        &self,
        activity: &str,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, CliError> {
        if let Some(message) = &self.connection_error {
            return Err(CliError::Exit(Exit::Unavailable, message.clone()));
        }
        self.try_while(activity, request).map_err(CliError::from)
    }

    /// Like [`Self::call_while`], but returns the SDK's error for the caller to inspect. Node IDs in its text are
    /// replaced by addresses.
    pub fn try_while<T>(
        &self,
        activity: &str,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let mut result = self.output.while_waiting(activity, || self.wait(request));
        if let Err(ClientError::Problem(problem)) = &mut result
            && std::iter::once(&problem.detail).chain(&problem.changes).any(|text| has_redis_id(text))
        {
            let addresses = self.addresses(&self.cluster);
            problem.detail = addresses.replace_ids(&problem.detail);
            for change in &mut problem.changes {
                *change = addresses.replace_ids(change);
            }
        }
        result
    }

    /// Returns settings whose messages name the current nodes of the selected cluster by address.
    pub fn add_node_addresses(&self, settings: &Settings) -> Settings {
        settings.with_addresses(self.addresses(&self.cluster))
    }

    /// Reads the addresses of a cluster's nodes. Returns none if the output format keeps IDs or the request fails.
    pub fn addresses(&self, cluster: &ClusterClient) -> Addresses {
        if self.output.format != OutputFormat::Table {
            return Addresses::default();
        }
        let request = async { tokio::time::timeout(ADDRESSES_TIMEOUT, cluster.nodes()).await };
        match self.output.while_waiting(CONTROLLER_WAIT, || self.wait(request)) {
            Ok(Ok(nodes)) => Addresses::of_nodes(&nodes),
            _ => Addresses::default(),
        }
    }

    /// Sleeps. The timer is created inside the async block because it needs a runtime context.
    pub fn pause(&self, time: Duration) {
        self.runtime.block_on(async { tokio::time::sleep(time).await });
    }

    /// Blocks on any future, which must show its own progress.
    pub fn wait<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Resolves a node id, unique id prefix or `host:port`.
    pub fn node(&self, text: &str) -> Result<NodeId, CliError> {
        let nodes = self.call(self.cluster.nodes())?;
        let address = text.parse::<Address>().ok();
        if let Some(node) = nodes.iter().find(|node| address.as_ref() == Some(&node.address)) {
            return Ok(node.id.clone());
        }
        resolve_prefix("node", text, nodes.iter().map(|node| node.id.as_str()), Exit::NotFound)?
            .parse()
            .map_err(CliError::from)
    }

    /// Resolves a shard id, unique id prefix or the `host:port` of one of the shard's nodes.
    pub fn shard(&self, text: &str) -> Result<ShardId, CliError> {
        // Ids cannot contain a colon, so this is an address.
        if text.contains(':') {
            return Ok(self.call(self.cluster.node(&self.node(text)?))?.shard);
        }
        let shards = self.call(self.cluster.shards())?;
        resolve_prefix("shard", text, shards.iter().map(|shard| shard.id.as_str()), Exit::NotFound)?
            .parse()
            .map_err(CliError::from)
    }
}
