//! How commands call the controller's HTTP API, and choose the cluster to work on.
//!
//! The SDK is asynchronous, and commands are not. [`Api`] blocks on each request, shows a spinner if it is slow, and
//! turns an error into a message and an exit code.

use std::fmt::Write as _;
use std::future::Future;
use std::time::Duration;

use secrecy::ExposeSecret as _;
use slotkeeper_client::{Client, ClientError, ClusterClient};
use slotkeeper_core::domain::{Address, ClusterName, NodeId, Permission, Remedy, ShardId};
use slotkeeper_core::wire::{ClusterView, Problem, RemedyView};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::short_ids::has_generated_id;
use tokio::runtime::Runtime;

use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::hints;
use crate::term::output::{OutputFormat, resolve_prefix};

/// How long to wait for the addresses of the nodes. Without them, messages show IDs.
const ADDRESSES_TIMEOUT: Duration = Duration::from_secs(2);

/// The spinner text of a request that has no description of its own.
pub const CONTROLLER_WAIT: &str = "waiting for the controller";

/// The spinner text of a request that may propose a plan.
pub const PLANNING: &str = "checking the nodes and planning";

/// Maximum length, in characters, of the `detail` field of an API error that also has a `changes` list. If `detail` is
/// longer, the CLI prints the error's shorter `title` field instead.
const DETAIL_MAX: usize = 200;

/// Maximum number of entries printed from an API error's `changes` list.
const CHANGES_MAX: usize = 5;

/// Maximum number of cluster names in an error.
const CLUSTERS_MAX: usize = 10;

/// A blocking client for the controller and the selected cluster.
pub struct Api {
    runtime: Runtime,
    pub client: Client,
    pub cluster: ClusterClient,
    settings: Settings,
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
        Ok(Self { runtime, client, cluster, settings: settings.clone() })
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
        if let Some(message) = &self.settings.connection_error {
            return Err(CliError::Exit(Exit::Unavailable, message.clone()));
        }
        self.try_while(activity, request).map_err(|error| with_next_command(error, &self.settings, |_| None))
    }

    /// Like [`Self::call_while`], but returns the SDK's error for the caller to inspect. Node IDs in its text are
    /// replaced by addresses.
    pub fn try_while<T>(
        &self,
        activity: &str,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let mut result = self.settings.output.while_waiting(activity, || self.wait(request));
        if let Err(ClientError::Problem(problem)) = &mut result
            && std::iter::once(&problem.detail).chain(&problem.changes).any(|text| has_generated_id(text))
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
        if self.settings.output.format != OutputFormat::Table {
            return Addresses::default();
        }
        let request = async { tokio::time::timeout(ADDRESSES_TIMEOUT, cluster.nodes()).await };
        match self.settings.output.while_waiting(CONTROLLER_WAIT, || self.wait(request)) {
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

/// Turns an error of the API into a message and an exit code. A `Problem` is the JSON body of such an error.
impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        let exit = match &error {
            ClientError::Problem(problem) if problem.code == "node-unreachable" => Exit::Unavailable,
            ClientError::Problem(problem) => exit_for_status(problem.status),
            ClientError::Unreachable { .. } | ClientError::Timeout { .. } => Exit::Unavailable,
            ClientError::Config { .. } => Exit::Invalid,
            ClientError::Protocol { .. } => Exit::Error,
        };
        let message = match &error {
            ClientError::Problem(problem) => describe(problem),
            _ => error.to_string(),
        };
        Self::Exit(exit, message)
    }
}

/// Converts an API error, and names the commands of its hint. Appends the follow-up command that `next` suggests, or
/// else the one that suits the error's code.
pub fn with_next_command(
    mut error: ClientError,
    settings: &Settings,
    next: impl FnOnce(&Problem) -> Option<String>,
) -> CliError {
    let ClientError::Problem(problem) = &mut error else { return error.into() };
    if let Some(RemedyView { hint, data: Some(remedy), .. }) = &mut problem.remedy {
        *hint = hints::render(remedy, settings);
    }
    let has_advice =
        matches!(&problem.remedy, Some(RemedyView { data: Some(Remedy::Prepare(_) | Remedy::Suggest(_)), .. }));
    // These commands need a group, and a hint has its own.
    let next = if settings.seed_flags.is_some() || has_advice {
        None
    } else {
        next(problem).or_else(|| hints::after_refusal(problem))
    };
    match (CliError::from(error), next) {
        (CliError::Exit(exit, message), Some(next)) => {
            CliError::Exit(exit, format!("{message}\n  next: slotkeeper{} {next}", settings.global_flags()))
        }
        (other, _) => other,
    }
}

const fn exit_for_status(status: u16) -> Exit {
    match status {
        400 | 405 | 406 | 413 | 414 | 415 | 422 | 431 => Exit::Invalid,
        401 | 403 => Exit::Denied,
        404 => Exit::NotFound,
        409 | 412 => Exit::Conflict,
        408 | 429 | 502 | 503 | 504 => Exit::Unavailable,
        _ => Exit::Error,
    }
}

/// Formats an API error for the terminal. Leaves out the fields that its `detail` already mentions.
fn describe(problem: &Problem) -> String {
    let mut text = String::new();
    if let Some(field) = problem.field.as_ref().filter(|field| !problem.detail.starts_with(field.as_str())) {
        let _ = write!(text, "{field}: ");
    }
    let detail = if problem.detail.chars().count() > DETAIL_MAX && !problem.changes.is_empty() {
        &problem.title
    } else {
        &problem.detail
    };
    let _ = write!(text, "{detail} ({})", problem.code);
    let changes: Vec<&String> = problem.changes.iter().filter(|change| !detail.contains(change.as_str())).collect();
    for change in changes.iter().take(CHANGES_MAX) {
        let _ = write!(text, "\n  changed since: {change}");
    }
    if changes.len() > CHANGES_MAX {
        let _ = write!(text, "\n  … and {} more changes", changes.len() - CHANGES_MAX);
    }
    for missing in problem.missing.iter().filter(|missing| !problem.detail.contains(missing.as_str())) {
        let _ = write!(text, "\n  missing: {missing}");
    }
    if let Some(remedy) = &problem.remedy {
        let _ = write!(text, "\n  hint: {}", remedy.hint);
    }
    if problem.status == 401 {
        text += "\n  run `slotkeeper login`, or pass a token with --token-file FILE or SLOTKEEPER_TOKEN";
    }
    text
}

/// Returns the settings for a command that works on one cluster. Unless the user has named it, this is `default` if
/// that exists, and otherwise the only cluster that the token may access.
pub fn select_cluster(settings: &Settings) -> Result<Settings, CliError> {
    if settings.is_cluster_selected {
        return Ok(settings.clone());
    }
    let mut silent = settings.clone();
    silent.verbose = false;
    let api = Api::open(&silent)?;
    let list_names = |clusters: Vec<ClusterView>| clusters.into_iter().map(|cluster| cluster.name).collect::<Vec<_>>();
    // First ask for the contacted member's own copy of the list. That works without a leader, as some commands must. It
    // can miss a cluster that has just been created, so if it gives no choice, the leader is asked too.
    match api.call(api.client.clusters_local()) {
        Ok(clusters) => choose_cluster(&list_names(clusters), settings)
            .or_else(|_| choose_cluster(&list_names(api.call(api.client.clusters())?), settings)),
        // The command's first request reports this error, after the command has checked its arguments.
        Err(CliError::Exit(Exit::Unavailable, message)) => {
            let mut settings = settings.clone();
            settings.connection_error = Some(message);
            Ok(settings)
        }
        // Not every role may list the clusters, but a token that is limited to some clusters names them.
        Err(CliError::Exit(Exit::Denied, _)) => {
            match api.call(api.client.whoami())?.grants.scope(Permission::ReadTopology).names() {
                Some(names) => choose_cluster(&names.iter().cloned().collect::<Vec<_>>(), settings),
                None => Ok(settings.clone()),
            }
        }
        Err(error) => Err(error),
    }
}

fn choose_cluster(names: &[ClusterName], settings: &Settings) -> Result<Settings, CliError> {
    let default = names.iter().find(|name| name.as_str() == settings.cluster);
    match (default, names) {
        (Some(name), _) | (None, [name]) => Ok(settings.for_cluster(name)),
        (None, []) => {
            let message = format!(
                "the group has no cluster that you can access; create one with `slotkeeper{} cluster create NAME \
                 --driver redis` (or cache, manual or none)",
                settings.global_flags()
            );
            Err(CliError::Exit(Exit::NotFound, message))
        }
        (None, _) => {
            let mut shown: Vec<&str> = names.iter().take(CLUSTERS_MAX).map(ClusterName::as_str).collect();
            if names.len() > CLUSTERS_MAX {
                shown.push("and more");
            }
            Err(CliError::invalid(format!(
                "the group has several clusters ({}); select one with --cluster or SLOTKEEPER_CLUSTER",
                shown.join(", ")
            )))
        }
    }
}
