//! Finds the IP address at which a server's peers reach it. Behind a published port or a tunnel, it differs from the
//! address at which the controller does.
//!
//! Joins need it for `CLUSTER MEET`, and classic migration for `MIGRATE`. The first of these rules decides:
//!
//! 1. If a peer's cluster bus link uses the same address as the controller, that address is known to work.
//! 2. The server's `cluster-announce-ip`.
//! 3. The address of a peer's cluster bus link to the server.
//! 4. The server's own address on the controller's connection, if that connection came through a forwarded port.
//! 5. The address to which the controller has connected.

use std::net::{IpAddr, SocketAddr};

use super::config::Networks;
use super::conn::connection::Connection;
use super::conn::error::ConnectionError;
use super::conn::reply::{client_field, command, fields, number, text};

/// Returns the IP address that peers should use for the server which `conn` reaches at `port`. `linked` is the address
/// that a peer with a working cluster bus link lists for it.
///
/// Keys and the server's password are sent to the result. An address that `networks` forbids is therefore replaced with
/// that of `conn`, which has passed the same check.
///
/// # Errors
/// Fails if the server does not reply. A denied query only leaves its answer unknown.
pub(super) async fn find_ip(
    networks: &Networks,
    (conn, port): (&Connection, u16),
    linked: Option<IpAddr>,
) -> Result<IpAddr, ConnectionError> {
    let connected = conn.ip().to_canonical();
    // Rule 1 is the usual case, and needs no query.
    if linked == Some(connected) {
        return Ok(connected);
    }
    let config = conn.request(&command(&["CONFIG", "GET", "cluster-announce-*"]), conn.timeout()).await?;
    let settings = config.as_ref().map(fields).unwrap_or_default();
    let announced = |name: &str| text(settings.get(&format!("cluster-announce-{name}"))?)?.parse::<IpAddr>().ok();
    // `linked` comes from `CLUSTER NODES`. If a Valkey server sets `cluster-announce-client-ipv4` or `-ipv6`, that
    // output shows this address for clients, and hides the one that the peers use. It is then no evidence.
    let is_for_clients = [announced("client-ipv4"), announced("client-ipv6")].contains(&linked);
    let linked = if is_for_clients { None } else { linked };
    let found = match announced("ip").or(linked) {
        Some(ip) => Some(ip),
        None => find_forwarded_ip(conn, port).await?,
    };
    Ok(found.filter(|ip| networks.check(SocketAddr::new(*ip, port)).is_ok()).unwrap_or(connected))
}

/// Returns the server's own address on `conn`, if `conn` came through a forwarded port. Returns `None` if nothing
/// indicates forwarding, if peers could not use the address, or if the server does not tell.
async fn find_forwarded_ip(conn: &Connection, port: u16) -> Result<Option<IpAddr>, ConnectionError> {
    let id = conn.request(&command(&["CLIENT", "ID"]), conn.timeout()).await?;
    let Some(id) = id.as_ref().ok().and_then(number) else { return Ok(None) };
    let client = conn.request(&command(&["CLIENT", "LIST", "ID", &id.to_string()]), conn.timeout()).await?;
    // `laddr` is the server's end of the connection.
    let local: Option<SocketAddr> =
        client.as_ref().ok().and_then(|client| client_field(text(client)?, "laddr")?.parse().ok());
    let Some(local) = local else { return Ok(None) };
    let local_ip = local.ip().to_canonical();
    // The server runs on the controller's host, or a tunnel ends on the server's host. A peer on another host would
    // reach itself at a loopback address, so this one is no better than the controller's.
    if local_ip.is_loopback() {
        return Ok(None);
    }
    // A connection to a loopback address that arrives at another address was forwarded, even if the port is the same.
    // An example is a container whose port 6379 is published as 127.0.0.1:6379.
    let is_forwarded = local.port() != port || conn.ip().to_canonical().is_loopback();
    Ok(is_forwarded.then_some(local_ip))
}
