//! The health probes `http` and `https`, with which the leader checks the nodes of a user's own service or workers.
//!
//! A probe is one `GET` request to the path in the cluster's health policy. API users choose the nodes' addresses, so
//! the request must not reach an address that the controller's settings forbid, and its error must not reveal a
//! response.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::LazyLock;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url, redirect};
use slotkeeper_core::domain::{Address, ClusterId, HealthPolicy, ProbeKind, Version};
use slotkeeper_core::wire::{CLUSTER_HEADER, NODE_HEADER, VERSION_HEADER, WORKER_REPORT_TYPE, WorkerReport};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::{ERROR_CHARS_MAX, ProbeError, WorkerReply};
use crate::redis::{Origin, RedisSettings, RedisTls, Trust, tcp, tls};

/// Enough for a report in which every other slot is a range of its own.
const REPORT_BYTES_MAX: usize = 256 * 1024;

/// Reading the system's certificates takes too long to repeat it for each probe.
static SYSTEM_TRUST: LazyLock<Result<ClientConfig, String>> = LazyLock::new(|| {
    tls::config(&RedisTls { trust: Trust::SystemRoots, identity: None, server_name: None }, Origin::File)
});

/// Sends a `GET` request to `node`, and fails unless its status is 2xx. The caller sets the time limit.
pub(super) async fn probe(settings: &RedisSettings, policy: &HealthPolicy, node: &Address) -> Result<(), ProbeError> {
    check_status(send(prepare(settings, policy, node).await?).await?).await
}

/// Like [`probe`], with the headers and the report of `docs/reference/worker-protocol.md`.
pub(super) async fn probe_worker(
    settings: &RedisSettings,
    policy: &HealthPolicy,
    worker: &Address,
    cluster: &ClusterId,
    version: Version,
) -> Result<WorkerReply, ProbeError> {
    let request = prepare(settings, policy, worker).await?;
    let request = request.header(CLUSTER_HEADER, cluster.as_str()).header(VERSION_HEADER, version.to_string());
    let mut response = send(request).await?;
    let status = response.status();
    let media_type = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    if !media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case(WORKER_REPORT_TYPE)) {
        return Ok(check_status(response).await.into());
    }
    let body = read_start(&mut response, REPORT_BYTES_MAX).await;
    let report: WorkerReport = serde_json::from_slice(&body).map_err(|error| {
        ProbeError::Failed(format!(
            "invalid report: {}",
            error.to_string().chars().take(ERROR_CHARS_MAX).collect::<String>()
        ))
    })?;
    let result = if report.stopping {
        Err(ProbeError::Stopping)
    } else if status.is_success() {
        Ok(())
    } else {
        Err(describe_refusal(status, report.error.as_deref().unwrap_or_default()))
    };
    Ok(WorkerReply { report: Some(report), ..result.into() })
}

async fn prepare(
    settings: &RedisSettings,
    policy: &HealthPolicy,
    node: &Address,
) -> Result<RequestBuilder, ProbeError> {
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
    Ok(client.get(url).header(NODE_HEADER, node.to_string()))
}

async fn send(request: RequestBuilder) -> Result<Response, ProbeError> {
    request.send().await.map_err(|error| ProbeError::Failed(describe_root_cause(&error)))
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

/// Fails unless the status is 2xx. Only the body of status 503 is quoted, because an API user could otherwise register
/// any internal service as a node and read its responses.
async fn check_status(mut response: Response) -> Result<(), ProbeError> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let bytes_max = if status == StatusCode::SERVICE_UNAVAILABLE { ERROR_CHARS_MAX } else { 0 };
    Err(describe_refusal(status, &String::from_utf8_lossy(&read_start(&mut response, bytes_max).await)))
}

/// Returns as much of the first `bytes_max` bytes of the body as arrives.
async fn read_start(response: &mut Response, bytes_max: usize) -> Vec<u8> {
    let mut body = Vec::new();
    while body.len() < bytes_max {
        let Ok(Some(chunk)) = response.chunk().await else { break };
        body.extend_from_slice(&chunk);
    }
    body.truncate(bytes_max);
    body
}

fn describe_refusal(status: StatusCode, reason: &str) -> ProbeError {
    let reason: String = reason.chars().take(ERROR_CHARS_MAX).collect();
    ProbeError::Failed(match reason.replace(char::is_control, " ").trim() {
        "" => format!("HTTP {status}"),
        reason => format!("HTTP {}: {reason}", status.as_u16()),
    })
}

/// Returns the message of the innermost error, because the outer ones only say that a request has failed.
fn describe_root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string().chars().take(ERROR_CHARS_MAX).collect()
}
