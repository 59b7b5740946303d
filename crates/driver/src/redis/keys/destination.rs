//! The address and the credentials with which a source sends keys to a target.

use std::net::IpAddr;

use redis::Cmd;
use slotkeeper_core::domain::Node;

use super::listing::config_value;
use crate::redis::config::{Credentials, Settings};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::command;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::{Hint, Reason};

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
        settings: &Settings,
        source: (&NodeProbe, &Connection),
        target: (&Node, &Connection),
    ) -> Result<Self, NodeError> {
        let (credentials, tls) = settings.access(&target.0.host, target.0.port);
        // `MIGRATE` uses the protocol of the cluster bus, which can differ from the controller's.
        let port = match source.0.has_tls_bus {
            Some(has_tls_bus) if has_tls_bus != tls.is_some() => find_port(source.0, target, has_tls_bus).await?,
            _ => target.0.port,
        };
        Ok(Self { host: find_host(settings, source, target)?, port, credentials: credentials.cloned() })
    }

    /// Returns a `MIGRATE` that sends `keys` to the target's database 0. `option` is `COPY` or `REPLACE`.
    pub(crate) fn migrate<'k>(
        &self,
        timeout_ms: u64,
        option: Option<&str>,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Cmd {
        let mut migrate = command(&["MIGRATE", &self.host]);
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

/// If `allow_networks` is set, returns the IP address that passed that check instead of the host name, because the
/// source could resolve the name to another address.
fn find_host(
    settings: &Settings,
    (source, source_conn): (&NodeProbe, &Connection),
    (target, target_conn): (&Node, &Connection),
) -> Result<String, NodeError> {
    // Without an allowlist, let the source resolve the name in its own network.
    if target.host.as_str().parse::<IpAddr>().is_ok() || settings.networks.allowed.is_empty() {
        return Ok(target.host.as_str().to_owned());
    }
    let ip = target_conn.ip().to_canonical();
    if !ip.is_loopback() || source_conn.ip().to_canonical().is_loopback() {
        return Ok(ip.to_string());
    }
    // The target's name resolves to loopback here, as is common if the controller runs on the target's host. The source
    // is on another host, so it would connect to itself.
    let reason = format!("{target} resolves to {ip} on this controller, which {} cannot connect to", source.node);
    let hint = Hint::fix("use `node set` to register an address that the other nodes can reach");
    Err(NodeError::Permanent(Reason::new(reason, hint)))
}

/// Returns the target's TLS port if `needs_tls`, and otherwise its plain port.
async fn find_port(
    source: &NodeProbe,
    (target, conn): (&Node, &Connection),
    needs_tls: bool,
) -> Result<u16, NodeError> {
    let (setting, tls_cluster) = if needs_tls { ("tls-port", "yes") } else { ("port", "no") };
    let read = async |name: &str| -> Result<Option<u16>, NodeError> {
        Ok(config_value(conn, name).await?.and_then(|port| port.parse().ok()).filter(|port| *port > 0))
    };
    let Some(port) = read(setting).await? else {
        let reason = format!("{} has tls-cluster {tls_cluster}, but {target} reports no {setting}", source.node);
        return Err(NodeError::Permanent(reason.into()));
    };
    Ok(read(&format!("cluster-announce-{setting}")).await?.unwrap_or(port))
}
