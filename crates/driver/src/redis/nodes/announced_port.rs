//! Checks that a server can be reached at the port that it announces with `cluster-announce-port` or its variants.
//!
//! Redis redirects clients to that port. Neither a join nor a migration has to use it, so both can succeed although
//! the port is wrong, and leave the moved slots unavailable.

use futures::future::join_all;
use slotkeeper_core::domain::Address;
use tokio::time::timeout;

use super::Servers;
use super::client::REPLY_TIMEOUT;
use crate::nodes::{Depth, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::conn::tcp;

/// Refuses the server at `address` if it announces another port of the same host, and that port does not lead to it.
/// `reading` is the server's state.
///
/// An address on another host is not tried, because it may work only in the network of the clients.
pub(super) async fn check(servers: &Servers, address: &Address, reading: &Reading) -> Result<(), NodesError> {
    match describe_fault(servers, address, reading).await? {
        Some(fault) => Err(NodesError::Refused(format!("{address} cannot join: it {fault}"))),
        None => Ok(()),
    }
}

/// Describes each server of `survey` that [`check`] would refuse.
pub(super) async fn list_faults(servers: &Servers, survey: &Survey) -> Vec<String> {
    let mut queries = Vec::new();
    for node in survey.nodes.values() {
        let Ok(reading) = &node.report else { continue };
        queries.push(async move {
            let fault = describe_fault(servers, &node.address, reading).await.ok()??;
            Some(format!("{} {fault}", node.address))
        });
    }
    join_all(queries).await.into_iter().flatten().collect()
}

async fn describe_fault(servers: &Servers, address: &Address, reading: &Reading) -> Result<Option<String>, NodesError> {
    let Some(announced) = find_announced(servers, address, reading).await? else { return Ok(None) };
    let Some(fault) = find_fault(servers, address, &announced, reading).await else { return Ok(None) };
    Ok(Some(format!(
        "announces port {} to clients, but {fault}; correct its cluster-announce settings, or forward that port to it",
        announced.port
    )))
}

/// Returns `address` with the port that its server announces, if the server announces another port of the same host.
async fn find_announced(
    servers: &Servers,
    address: &Address,
    reading: &Reading,
) -> Result<Option<Address>, NodesError> {
    // A server lists itself with the port that it announces, so the usual case needs no query.
    if reading.own_entry().is_none_or(|me| me.port == address.port) {
        return Ok(None);
    }
    let client = servers.client(address);
    let endpoints = client.report(Depth::Views).await?.facts.endpoints;
    let Some(announced) = endpoints.and_then(|endpoints| endpoints.preferred) else { return Ok(None) };
    // The server announces no port. It listens on another one, because `address` is forwarded to it.
    if announced.port == address.port {
        return Ok(None);
    }
    let connected_ip = client.link().await?.ip().to_canonical();
    let settings = servers.links.settings();
    let lookup = tcp::resolve(&settings.networks, &announced.host, address.port);
    let Ok(Ok(resolved)) = timeout(REPLY_TIMEOUT, lookup).await else { return Ok(None) };
    let is_same_host = resolved.iter().any(|socket| socket.ip().to_canonical() == connected_ip);
    Ok(is_same_host.then(|| Address { host: address.host.clone(), port: announced.port }))
}

/// Returns why `announced` does not lead to the server at `address`, whose state is `reading`.
async fn find_fault(servers: &Servers, address: &Address, announced: &Address, reading: &Reading) -> Option<String> {
    let settings = servers.links.settings();
    match timeout(REPLY_TIMEOUT, tcp::connect(&settings.networks, &announced.host, announced.port)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => return Some(error.to_string()),
        Err(_) => return Some(format!("a connection to {announced} timed out")),
    }
    if !settings.may_follow([address.clone()], announced) {
        return None;
    }
    // A failed query is no evidence of a fault, because clients may use TLS where the controller does not, or the
    // reverse.
    let found = servers.client(announced).report(Depth::Status).await.ok()?;
    let is_other_process = found.facts.run_id.as_ref()? != reading.facts.run_id.as_ref()?;
    is_other_process.then(|| format!("another server replies at {announced}"))
}
