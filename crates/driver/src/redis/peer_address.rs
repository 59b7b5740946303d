//! Finds the IP address at which the other servers reach a server. Behind a published port or a tunnel, it differs from
//! the address at which the controller does.
//!
//! Joins need it for `CLUSTER MEET`, and key-by-key migration for `MIGRATE`. The evidence is, in this order: the
//! address that the server announces, the one at which a peer has a link to it, and the one at which our connection
//! arrived.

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
    if linked == Some(connected) {
        return Ok(connected);
    }
    let config = conn.request(&command(&["CONFIG", "GET", "cluster-announce-*"]), conn.timeout()).await?;
    let settings = config.as_ref().map(fields).unwrap_or_default();
    let announced = |name: &str| text(settings.get(&format!("cluster-announce-{name}"))?)?.parse::<IpAddr>().ok();
    // Valkey lists an address that is meant for clients in place of that of the link.
    let is_for_clients = [announced("client-ipv4"), announced("client-ipv6")].contains(&linked);
    let linked = if is_for_clients { None } else { linked };
    let found = match announced("ip").or(linked) {
        Some(ip) => Some(ip),
        None => find_forwarded_ip(conn, port).await?,
    };
    Ok(found.filter(|ip| networks.check(SocketAddr::new(*ip, port)).is_ok()).unwrap_or(connected))
}

/// Returns the address at which `conn` arrived, if a port was forwarded there.
async fn find_forwarded_ip(conn: &Connection, port: u16) -> Result<Option<IpAddr>, ConnectionError> {
    let id = conn.request(&command(&["CLIENT", "ID"]), conn.timeout()).await?;
    let Some(id) = id.as_ref().ok().and_then(number) else { return Ok(None) };
    let client = conn.request(&command(&["CLIENT", "LIST", "ID", &id.to_string()]), conn.timeout()).await?;
    let local = client.as_ref().ok().and_then(|client| client_field(text(client)?, "laddr")?.parse().ok());
    let is_forwarded = |local: &SocketAddr| local.port() != port || conn.ip().to_canonical().is_loopback();
    Ok(local.filter(is_forwarded).map(|local| local.ip().to_canonical()).filter(|ip| !ip.is_loopback()))
}
