//! The handler that imports a running cluster, for `cluster adopt`.
//!
//! The request names one of three sources: the output of `CLUSTER NODES`, a seed that the controller asks for that
//! output, or a topology that another controller group has published. The body is either JSON with options, or plain
//! text with the options in the query.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use slotkeeper_core::domain::{Address, Host, Rejection, Topology, Zones};
use slotkeeper_core::wire::{AdoptRequest, AdoptResponse, RemedyView, Text, TopologyBody, schema};
use utoipa::IntoParams;

use super::{ClusterPath, ConditionalHeaders};
use crate::controller::{
    ControlError, ImportOptions, ImportResult, Resource, import_nodes_text, import_seed, import_topology,
};
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, WriteBody, decode, unsupported};
use crate::server::extract::json::check_size;
use crate::server::extract::query::PathParams;
use crate::server::extract::write::ConditionalWrite;
use crate::server::{Shared, views};

/// Options, for use with a `text/plain` body.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ImportQuery {
    /// Host to use for nodes that have an empty host in the `CLUSTER NODES` output.
    #[param(value_type = Option<schema::HostText>, inline)]
    pub default_host: Option<Host>,
    /// Replace the existing slot table.
    #[serde(default)]
    pub replace: bool,
    /// Reason to record in the audit log.
    #[param(value_type = Option<String>, max_length = 1024)]
    pub reason: Option<Text>,
}

/// An import request parsed from JSON or plain text.
#[derive(Debug)]
pub struct ImportPayload {
    source: Source,
    options: ImportOptions,
    reason: Option<Text>,
}

/// The source of the imported topology.
#[derive(Debug)]
enum Source {
    /// The output of `CLUSTER NODES`, and the host of the nodes for which it has none.
    Text(Vec<u8>, Option<Host>),
    Topology(Box<Topology>),
    Seed(Address),
}

impl Source {
    /// Recognizes a topology in JSON. Any other text is taken as the output of `CLUSTER NODES`.
    fn from_text(text: Vec<u8>, default_host: Option<Host>) -> Result<Self, ApiError> {
        let Some(json) = AdoptRequest::find_topology(&text) else { return Ok(Self::Text(text, default_host)) };
        check_size(json)?;
        let invalid = |error: &dyn ToString| ControlError::from(Rejection::invalid("topology", &error.to_string()));
        let body: TopologyBody = serde_json::from_slice(json).map_err(|error| invalid(&error))?;
        let topology = Topology::try_from(body).map_err(|error| invalid(&error))?;
        Ok(Self::Topology(Box::new(topology)))
    }
}

impl WriteBody for ImportPayload {
    fn read(media: Option<&str>, bytes: &[u8]) -> Result<Self, ApiError> {
        match media {
            Some("text/plain") => {
                let source = Source::from_text(decode(bytes)?.into_bytes(), None)?;
                Ok(Self { source, options: ImportOptions::default(), reason: None })
            }
            Some("application/json") => {
                let Body(request) = Body::<AdoptRequest>::read(media, bytes)?;
                Self::from_json(request)
            }
            other => Err(unsupported(other.unwrap_or("(none)"))),
        }
    }
}

impl ImportPayload {
    fn from_json(request: AdoptRequest) -> Result<Self, ApiError> {
        request.validate()?;
        let AdoptRequest {
            nodes_text,
            default_host,
            seed,
            other_seeds,
            keep_failed,
            infer_replicas,
            zones,
            zone_pattern,
            weights,
            replace,
            dry_run,
            reason,
        } = request;
        let source = match seed {
            Some(seed) => Source::Seed(seed),
            None => Source::from_text(nodes_text.unwrap_or_default().into_bytes(), default_host)?,
        };
        let zones = Zones { named: zones, pattern: zone_pattern };
        // `adopt_cluster` overrides `has_history`.
        let options = ImportOptions {
            zones,
            weights,
            replace,
            dry_run,
            other_seeds,
            keep_failed,
            infer_replicas,
            has_history: false,
        };
        Ok(Self { source, options, reason })
    }
}

/// Adopt a running cluster.
///
/// Reads nodes, shards and slots from `CLUSTER NODES` output, or from the nodes known to a seed node. The cluster
/// must have no shards unless `replace` is set. An adoption from a seed accepts a degraded cluster; the drift endpoint
/// then lists its problems.
///
/// The text can also be the topology of a `cache` or `manual` cluster in another group. The cluster must then be empty.
/// It gets the cluster ID of that topology, a higher generation and new ownership numbers.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/adopt", tag = "clusters",
    params(ClusterPath, ImportQuery, ConditionalHeaders),
    request_body(content((AdoptRequest = "application/json"), (String = "text/plain"))),
    responses((status = 200, description = "The cluster was adopted in one new epoch.", body = AdoptResponse)))]
pub async fn adopt_cluster(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<ImportPayload, ImportQuery>,
) -> Result<Json<AdoptResponse>, ApiError> {
    let body = &input.body;
    let query = &input.query;
    let caller = input.caller_for(Resource::Cluster, body.reason.as_ref().or(query.reason.as_ref()));
    let options = ImportOptions {
        replace: body.options.replace || query.replace,
        // A replica that has lost its `nodes.conf` runs as an empty primary. With `has_history`, the import trusts the
        // recorded topology and puts such a node back into its old shard. A controller group keeps that record current.
        // The temporary controller inside a command such as `apply --seed` (`is_local`) can have an outdated one.
        has_history: !app.config.is_local,
        ..body.options.clone()
    };
    let imported = match &body.source {
        Source::Seed(seed) => import_seed(&app.controller, &caller, &name, seed, &options).await,
        Source::Topology(topology) => import_topology(&app.controller, &caller, &name, topology, &options).await,
        Source::Text(text, default_host) => {
            let default_host = default_host.as_ref().or(query.default_host.as_ref());
            import_nodes_text(&app.controller, &caller, &name, text, default_host, &options).await
        }
    };
    let ImportResult { receipt, cluster, notes, remedies } =
        imported.map_err(|error| app.cluster_error(&name, error))?;
    // The receipt is `None` if nothing was committed, as in a dry run.
    let version = views::version_after(receipt.as_ref(), &cluster);
    let generation = version.generation.0;
    let epoch = version.epoch.0;
    let mut nodes = Vec::new();
    if options.dry_run {
        nodes.extend(cluster.nodes.keys().filter_map(|id| views::node(&cluster, id)));
    }
    let remedies = remedies.iter().map(RemedyView::without_choices).collect();
    Ok(Json(AdoptResponse { generation, epoch, cluster: app.view_cluster(&cluster).await, notes, remedies, nodes }))
}
