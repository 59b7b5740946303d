//! Reads the addresses that a server announces, and corrects with `CLUSTER MEET` what its peers know about it.
//!
//! A server can be reached at different addresses by the controller, by clients and by its peers on the cluster bus.
//! [`parse`] derives the last two during each survey. The methods of [`Servers`] below use them when a repair
//! reconnects a node that has moved, or a migration finds a bus link stalled.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use redis::Value;
use slotkeeper_core::domain::{Address, Endpoints, Host, NodeId, Topology};

use super::Servers;
use super::meet::{BusAddress, Meeting, Pair};
use crate::drift::{has_expected_id, members, misaddressed};
use crate::nodes::{Depth, LeaseGuard, NodesError, Survey};
use crate::redis::conn::reply::{fields, text};
use crate::redis::wait::{Interval, PollTimer};

/// How long the peers may take to learn a node's address.
const MEET_TIMEOUT: Duration = Duration::from_secs(20);
const MEET_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(500));

/// Determines the addresses at which clients and peers reach a server. The controller connected to it at `address`,
/// which resolved to `ip`. `port` and `bus_port` come from the `myself` line of its `CLUSTER NODES` output, and
/// `config` is its reply to `CONFIG GET cluster-*`.
pub(super) fn parse(
    (address, ip): (&Address, IpAddr),
    (port, bus_port): (u16, Option<u16>),
    config: Option<&Value>,
) -> Endpoints {
    let settings = config.map(fields).unwrap_or_default();
    let setting = |name: &str| text(settings.get(name)?);
    let host = |name: &str| Host::new(setting(name)?).ok();
    let bus_host = host("cluster-announce-ip");
    // Only Valkey can announce an IP address for clients that differs from its cluster bus address.
    let client_host = host(if ip.is_ipv4() { "cluster-announce-client-ipv4" } else { "cluster-announce-client-ipv6" });
    let prefers_name = setting("cluster-preferred-endpoint-type") == Some("hostname");
    let name = if prefers_name { host("cluster-announce-hostname") } else { None };
    let announced_host = name.as_ref().or(client_host.as_ref()).or(bus_host.as_ref());
    let announces_port = ["port", "tls-port", "client-port", "client-tls-port"]
        .iter()
        .any(|name| setting(&format!("cluster-announce-{name}")).is_some_and(|value| value != "0"));
    let address_for_clients = Address {
        host: announced_host.unwrap_or(&address.host).clone(),
        port: if announces_port { port } else { address.port },
    };
    let could_read_settings = !settings.is_empty();
    let preferred = could_read_settings.then_some(address_for_clients);
    let bus_ip = bus_host.as_ref().and_then(|host| host.as_str().parse().ok()).unwrap_or(ip);
    let hosts = [Host::new(&bus_ip.to_string()).ok(), bus_host, client_host].into_iter().flatten().collect();
    Endpoints { preferred, hosts, bus_ip, bus_port }
}

/// Parses the bus port from the `host:port@bus` field of the `myself` line.
pub(super) fn bus_port(text: &[u8]) -> Option<u16> {
    let line = std::str::from_utf8(text).ok()?.lines().find(|line| line.contains("myself"))?;
    let digits = line.split(' ').nth(1)?.split('@').nth(1)?.split(',').next()?;
    digits.parse().ok().filter(|port| *port > 0)
}

/// Returns whether a node at `server` can connect to `other`. It cannot if only `other` is a loopback address, which
/// often happens when the controller resolves the name of its own host.
pub(super) const fn can_reach(server: IpAddr, other: IpAddr) -> bool {
    !other.is_loopback() || server.is_loopback()
}

impl Servers {
    /// Sends `CLUSTER MEET` until every reachable peer has the current address of `node`.
    pub(in crate::redis) async fn reconnect(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        node: &NodeId,
    ) -> Result<(), NodesError> {
        let mut timer = PollTimer::start(MEET_INTERVAL);
        loop {
            let survey = self.survey_cluster(topology, Depth::Views).await;
            // `misaddressed` maps each node to the peers that have a broken link and an outdated address for it.
            match misaddressed(topology, &survey).get(node) {
                Some(peers) => self.send_meet(guard, &survey, node, peers).await?,
                None if survey.report(node).is_some_and(|report| has_expected_id(node, report)) => return Ok(()),
                // The node itself has not replied, so nothing is known about its address yet.
                None => {}
            }
            if timer.has_lasted(MEET_TIMEOUT) {
                return Err(NodesError::Unavailable(format!(
                    "the peers of node {node} did not learn its address; check that the node is running and that they \
                     can reach its cluster bus port"
                )));
            }
            timer.pause().await;
        }
    }

    /// Makes `node` replace its cluster bus link to `peer`. A migration calls this if `node` does not learn of the
    /// slots that `peer` has taken, although it lists the link as connected. The reply of `peer` on the new link has
    /// its slots.
    ///
    /// This only saves time, because the old link recovers too. It therefore ignores errors, and does nothing unless
    /// both nodes reply as members of the cluster.
    pub(in crate::redis) async fn renew_link(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        node: &NodeId,
        peer: &NodeId,
    ) {
        let survey = self.survey_cluster(topology, Depth::Views).await;
        let members: BTreeMap<_, _> = members(topology, &survey).into_iter().collect();
        let (Some(own), Some(other)) = (members.get(node), members.get(peer)) else { return };
        if own.has_link_to(peer)
            && let Some(receiver) = BusAddress::seen_by(own, other)
        {
            let meeting = Meeting { sender: &survey.nodes[node].address, receiver, pair: Pair::Stalled };
            drop(self.meet(guard, vec![meeting]).await);
        }
    }

    /// Asks peers to `CLUSTER MEET` a node at its current address. A peer that already knows the node updates its
    /// address after the handshake.
    ///
    /// Skips the nodes that did not reply in `survey`. Callers that need the result take another survey and try again.
    pub(super) async fn send_meet(
        &self,
        guard: &LeaseGuard,
        survey: &Survey,
        node: &NodeId,
        peers: &[&NodeId],
    ) -> Result<(), NodesError> {
        let Some(report) = survey.report(node) else { return Ok(()) };
        let Some(receiver) = BusAddress::of(report) else { return Ok(()) };
        let mut meetings = Vec::new();
        for id in peers {
            let Some(peer) = survey.report(id) else { continue };
            let sender = &survey.nodes[*id].address;
            if BusAddress::of(peer).is_some_and(|peer| !can_reach(peer.ip, receiver.ip)) {
                return Err(NodesError::Refused(format!(
                    "node {node} has the loopback address {}, which {sender} cannot reach; give it another address",
                    receiver.ip
                )));
            }
            meetings.push(Meeting { sender, receiver, pair: Pair::Members(peer, report) });
        }
        self.meet(guard, meetings).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";

    #[test]
    fn loopback_address_is_reachable_only_from_loopback() {
        for (server, other, found) in [
            ("10.0.0.1", "127.0.1.1", false),
            ("fd00::1", "::1", false),
            ("127.0.0.1", "127.0.1.1", true),
            ("127.0.0.1", "10.0.0.2", true),
            ("10.0.0.1", "10.0.0.2", true),
        ] {
            assert_eq!(can_reach(server.parse().unwrap(), other.parse().unwrap()), found, "{server} {other}");
        }
    }

    #[test]
    fn bus_port_is_read_from_the_myself_line() {
        let line = |address: &str| format!("x 1.1.1.1:1@2 master\n{ME} {address} myself,master - 0 0 0 connected");
        for (address, bus) in
            [("10.0.0.9:7@10007", Some(10007)), ("::1:7@99,name,shard-id=x", Some(99)), (":7@0", None), ("h:7", None)]
        {
            assert_eq!(bus_port(line(address).as_bytes()), bus, "{address}");
        }
    }
}
