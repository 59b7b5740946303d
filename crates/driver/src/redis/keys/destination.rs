//! The address and the credentials with which a source sends keys to a target.
//!
//! `MIGRATE` makes the source connect to the target itself. The address at which the controller reaches the target may
//! not work for that: it can be a published port or a tunnel, and the servers can use TLS among themselves while the
//! controller does not, or the reverse.
//!
//! [`Destination::find`] therefore distinguishes two cases:
//!
//! - The peers reach the target at another IP address than the controller. For example, the controller connects to
//!   `127.0.0.1:7001`, which Docker forwards to `172.18.0.2:6379`. `MIGRATE` then gets the peers' address, and the port
//!   that the target announces or listens on (`find_peer_port`).
//! - Both use the same IP address. `MIGRATE` then gets the controller's address and port for the target. If only one
//!   side uses TLS, it gets the target's port for the other protocol instead (`find_protocol_port`).
//!
//! The first case falls back to the second if the settings do not give the target's password to the peers' address.

use std::net::IpAddr;

use redis::Cmd;
use slotkeeper_core::domain::{Host, Node, Remedy};

use super::listing::config_value;
use crate::Reason;
use crate::redis::config::{Credentials, RedisSettings};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::command;
use crate::redis::peer_address;
use crate::redis::probe::{NodeError, NodeProbe};

/// The arguments of `MIGRATE` that identify the target.
pub(crate) struct Destination {
    pub(crate) host: String,
    pub(crate) port: u16,
    credentials: Option<Credentials>,
}

impl Destination {
    /// Determines how `source` reaches `target`. Each comes with the controller's connection to it.
    ///
    /// # Errors
    /// Fails if the target cannot be queried, or has no address that the source could use.
    pub(crate) async fn find(
        settings: &RedisSettings,
        (source, source_conn): (&NodeProbe, &Connection),
        (target, target_conn): (&Node, &Connection),
    ) -> Result<Self, NodeError> {
        let (credentials, tls) = settings.access(&target.host, target.port);
        let controller_uses_tls = tls.is_some();
        // `link` is the target's line in the source's `CLUSTER NODES`, if their cluster bus link works.
        let link = source.entry(&target.id).filter(|entry| entry.is_reachable());
        let linked_ip = link.and_then(|entry| entry.host.as_ref()?.as_str().parse().ok());
        let peer_ip = peer_address::find_ip(&settings.networks, (target_conn, target.port), linked_ip).await?;
        // `MIGRATE` uses the protocol of the cluster bus, which can differ from the controller's.
        let needs_tls = source.has_tls_bus.unwrap_or(controller_uses_tls);
        let port = if needs_tls == controller_uses_tls {
            target.port
        } else {
            find_protocol_port(source, (target, target_conn), needs_tls).await?
        };
        // The peers use another address than the controller, so the port can differ too.
        if peer_ip != target_conn.ip().to_canonical() {
            let host = peer_ip.to_string();
            let port = find_peer_port((target, target_conn), needs_tls).await?;
            // `MIGRATE` sends the password to this address, and the target itself may have named it
            // (`cluster-announce-ip`). Use the address only if the settings have the same credentials for it, so that a
            // server cannot direct the password elsewhere.
            let is_configured = Host::new(&host).is_ok_and(|host| settings.access(&host, port).0 == credentials);
            if credentials.is_none() || is_configured {
                return Ok(Self { host, port, credentials: credentials.cloned() });
            }
        }
        let host = find_host(settings, (source, source_conn), (target, target_conn))?;
        Ok(Self { host, port, credentials: credentials.cloned() })
    }

    /// Returns a `MIGRATE` that sends `keys` to the target's database 0. `option` is `COPY` or `REPLACE`.
    pub(crate) fn migrate<'k>(
        &self,
        timeout_ms: u64,
        option: Option<&str>,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Cmd {
        let mut migrate = command(&["MIGRATE", &self.host]);
        // The single key is empty, because `KEYS` follows.
        migrate.arg(self.port).arg("").arg(0).arg(timeout_ms).arg(option);
        if let Some(credentials) = &self.credentials {
            match &credentials.username {
                Some(username) => migrate.arg("AUTH2").arg(username).arg(credentials.password.expose()),
                None => migrate.arg("AUTH").arg(credentials.password.expose()),
            };
        }
        migrate.arg("KEYS");
        for key in keys {
            migrate.arg(key);
        }
        migrate
    }
}

/// Returns the host at which the controller reaches the target, normally as an IP address. The source may be unable to
/// resolve the target's name, or resolve it to an address that `allow_networks` forbids.
fn find_host(
    settings: &RedisSettings,
    (source, source_conn): (&NodeProbe, &Connection),
    (target, target_conn): (&Node, &Connection),
) -> Result<String, NodeError> {
    let ip = target_conn.ip().to_canonical();
    // A loopback address works only if the source is on the controller's host too.
    if !ip.is_loopback() || source_conn.ip().to_canonical().is_loopback() {
        return Ok(ip.to_string());
    }
    // Pass on the host from the topology. If it is an IP address, there is no other to try. If it is a name, the source
    // may resolve it to a usable address. That address cannot be checked here, so a name is passed on only if the
    // setting `allow_networks`, which limits where servers may be, is empty.
    if target.host.as_str().parse::<IpAddr>().is_ok() || settings.networks.allowed.is_empty() {
        return Ok(target.host.as_str().to_owned());
    }
    // The target's name resolves to loopback here, as is common if the controller runs on the target's host. The source
    // is on another host, so it would connect to itself.
    let reason = format!("{target} resolves to {ip} on this controller, which {} cannot connect to", source.node);
    Err(NodeError::Permanent(Reason::new(reason, Remedy::UseReachableAddress)))
}

/// Returns the target's TLS port if `needs_tls`, and otherwise its plain port.
async fn find_protocol_port(
    source: &NodeProbe,
    (target, conn): (&Node, &Connection),
    needs_tls: bool,
) -> Result<u16, NodeError> {
    let (setting, tls_cluster) = if needs_tls { ("tls-port", "yes") } else { ("port", "no") };
    read_port(conn, needs_tls).await?.ok_or_else(|| {
        let reason = format!("{} has tls-cluster {tls_cluster}, but {target} reports no {setting}", source.node);
        NodeError::Permanent(reason.into())
    })
}

/// Returns the port that peers use for a target which the controller reaches at another address.
async fn find_peer_port((target, conn): (&Node, &Connection), needs_tls: bool) -> Result<u16, NodeError> {
    if let Some(port) = read_port(conn, needs_tls).await? {
        return Ok(port);
    }
    // `CLUSTER NODES` is the second choice, because Valkey can list a port there that is meant for clients.
    Ok(NodeProbe::fetch(conn, target, &[]).await?.own_entry().map_or(target.port, |me| me.port))
}

/// Returns the TLS or plain port that a server announces, or else listens on. Returns `None` if it has no such port or
/// denies `CONFIG GET`.
async fn read_port(conn: &Connection, needs_tls: bool) -> Result<Option<u16>, NodeError> {
    let read = async |name: &str| -> Result<Option<u16>, NodeError> {
        Ok(config_value(conn, name).await?.and_then(|port| port.parse().ok()).filter(|port| *port > 0))
    };
    let setting = if needs_tls { "tls-port" } else { "port" };
    let Some(port) = read(setting).await? else { return Ok(None) };
    let mut announced = read(&format!("cluster-announce-{setting}")).await?;
    // Without a plain port, `cluster-announce-port` can only mean the TLS port, as it does up to Redis 7.0.
    if announced.is_none() && needs_tls && read("port").await?.is_none() {
        announced = read("cluster-announce-port").await?;
    }
    Ok(Some(announced.unwrap_or(port)))
}
