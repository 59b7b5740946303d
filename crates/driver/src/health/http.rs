//! The health probes `http` and `https`, with which the leader checks the nodes of a user's own service or workers.
//!
//! A probe is one `GET` request to the path in the cluster's health policy. API users choose the nodes' addresses, so
//! the request must not reach an address that the controller's settings forbid, and its error must not reveal a
//! response.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::LazyLock;

use reqwest::{Client, Response, StatusCode, Url, redirect};
use slotkeeper_core::domain::{HealthPolicy, Node, ProbeKind};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::{ERROR_CHARS_MAX, ProbeError};
use crate::redis::{Origin, RedisSettings, RedisTls, Trust, tcp, tls};

/// Tells the node under which address the topology lists it.
const NODE_HEADER: &str = "slotkeeper-node";

/// Reading the system's certificates takes too long to repeat it for each probe.
static SYSTEM_TRUST: LazyLock<Result<ClientConfig, String>> = LazyLock::new(|| {
    tls::config(&RedisTls { trust: Trust::SystemRoots, identity: None, server_name: None }, Origin::File)
});

/// Sends a `GET` request to `node`, and fails unless its status is 2xx. The caller sets the time limit.
pub(super) async fn probe(settings: &RedisSettings, policy: &HealthPolicy, node: &Node) -> Result<(), ProbeError> {
    let addresses = tcp::resolve(&settings.networks, &node.host, node.port).await?;
    let mut authority = node.to_string();
    let tls_config = match (policy.probe, settings.access(&node.host, node.port)) {
        (ProbeKind::Https, (_, Some(configured))) => {
            if let Some(name) = &configured.server_name {
                authority = format!("{name}:{}", node.port);
            }
            tls::config(configured, settings.origin)
        }
        (ProbeKind::Https, (_, None)) => SYSTEM_TRUST.clone(),
        // Plain HTTP must also work on a machine without certificates.
        _ => Ok(ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth()),
    };
    let tls_config = tls_config.map_err(ProbeError::Inconclusive)?;
    let url = format!("{}://{authority}{}", policy.probe.as_str(), policy.http_path);
    let url = Url::parse(&url).map_err(|error| ProbeError::Inconclusive(format!("cannot request {url}: {error}")))?;
    let client = build_client(&url, &addresses, tls_config)?;

    let response = client.get(url).header(NODE_HEADER, node.to_string()).send().await;
    let response = response.map_err(|error| ProbeError::Failed(describe_root_cause(&error)))?;
    if response.status().is_success() {
        return Ok(());
    }
    Err(ProbeError::Failed(describe_refusal(response).await))
}

/// Builds a client that connects only to `addresses`. A proxy, a redirect or a second name lookup could lead it to an
/// address that the controller's settings do not allow.
fn build_client(url: &Url, addresses: &[SocketAddr], tls_config: ClientConfig) -> Result<Client, ProbeError> {
    let mut builder = Client::builder().no_proxy().redirect(redirect::Policy::none()).no_gzip();
    if let Some(name) = url.domain() {
        builder = builder.resolve_to_addrs(name, addresses);
    } else if !url.socket_addrs(|| None)?.iter().all(|address| addresses.contains(address)) {
        return Err(ProbeError::Inconclusive(format!("cannot request {url}: it has another IP address than the node")));
    }
    let client = builder.tls_backend_preconfigured(tls_config).build();
    client.map_err(|error| ProbeError::Inconclusive(describe_root_cause(&error)))
}

/// Returns the status, and for status 503 also the start of the body. Other bodies are not quoted, because an API user
/// could otherwise register any internal service as a node and read its responses.
async fn describe_refusal(mut response: Response) -> String {
    let status = response.status();
    let mut body = Vec::new();
    while status == StatusCode::SERVICE_UNAVAILABLE && body.len() < ERROR_CHARS_MAX {
        let Ok(Some(chunk)) = response.chunk().await else { break };
        body.extend_from_slice(&chunk);
    }
    body.truncate(ERROR_CHARS_MAX);
    let reason = String::from_utf8_lossy(&body).replace(char::is_control, " ");
    match reason.trim() {
        "" => format!("HTTP {status}"),
        reason => format!("HTTP {}: {reason}", status.as_u16()),
    }
}

/// Returns the message of the innermost error, because the outer ones only say that a request has failed.
fn describe_root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string().chars().take(ERROR_CHARS_MAX).collect()
}
