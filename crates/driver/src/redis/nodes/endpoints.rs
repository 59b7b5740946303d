//! Reads the addresses that a server announces, and corrects with `CLUSTER MEET` what its peers know about it.

use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use redis::Value;
use slotkeeper_cluster_nodes::{NodeEntry, Role, View};
use slotkeeper_core::domain::{Address, Endpoints, Host, NodeId, Topology, TopologyShard};

use super::{CONCURRENCY, Servers};
use crate::drift::{has_expected_id, members, misaddressed};
use crate::nodes::{Depth, LeaseGuard, NodesError, Survey};
use crate::redis::conn::reply::{fields, text};
use crate::redis::probe::member_ids;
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
    let name =
        host("cluster-announce-hostname").filter(|_| setting("cluster-preferred-endpoint-type") == Some("hostname"));
    let announces_port = ["port", "tls-port", "client-port", "client-tls-port"]
        .iter()
        .any(|name| setting(&format!("cluster-announce-{name}")).is_some_and(|value| value != "0"));
    let preferred = (!settings.is_empty()).then(|| Address {
        host: name.as_ref().or(client_host.as_ref()).or(bus_host.as_ref()).unwrap_or(&address.host).clone(),
        port: if announces_port { port } else { address.port },
    });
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

/// Returns whether redirects name the primary that has `view` by its host name. Its news must be left to gossip: Redis 8
/// and Valkey send a `MEET` without that name, and the receiver then redirects clients to `?` for about 100 ms.
fn is_reached_by_name(survey: &Survey, view: &View) -> bool {
    let Some(me) = view.myself().filter(|me| me.role == Role::Master) else { return false };
    let preferred = survey.report(&me.id).and_then(|report| report.facts.endpoints.as_ref()?.preferred.as_ref());
    me.hostname.as_ref().is_some_and(|name| preferred.is_none_or(|preferred| preferred.host == *name))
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
            match misaddressed(topology, &survey).get(node) {
                Some(peers) => self.send_meet(guard, &survey, node, peers).await?,
                None if survey.report(node).is_some_and(|report| has_expected_id(node, report)) => return Ok(()),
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

    /// Spreads the new roles in `shard` after a promotion, if another shard has a spare replica.
    ///
    /// The new primary tells every node of itself, but its replicas do not. A spare replica that sees it without any
    /// for 5 s migrates to it. See `clusterHandleSlaveMigration` in Redis 7.0.
    pub(in crate::redis) async fn announce_replicas(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        shard: &TopologyShard,
    ) {
        if !topology.shards.iter().any(|other| other.id != shard.id && other.replicas.len() > 1) {
            return;
        }
        let survey = self.survey_cluster(topology, Depth::Views).await;
        let ids = member_ids(shard);
        for (id, report) in members(topology, &survey) {
            if ids.contains(id) {
                self.announce_role(guard, (topology, &survey), (&survey.nodes[id].address, &report.view)).await;
            }
        }
    }

    /// Makes the primary `node` contact the members that have not learned its config epoch or its slots.
    pub(in crate::redis) async fn announce_config(&self, guard: &LeaseGuard, topology: &Topology, node: &NodeId) {
        let survey = self.survey_cluster(topology, Depth::Views).await;
        let Some(report) = survey.report(node) else { return };
        if is_reached_by_name(&survey, &report.view) {
            return;
        }
        let is_outdated = |_: &NodeId, me: &NodeEntry, seen: &NodeEntry| {
            seen.config_epoch < me.config_epoch || seen.ranges != me.ranges
        };
        self.announce(guard, (topology, &survey), (&survey.nodes[node].address, &report.view), is_outdated).await;
    }

    /// Makes `node` replace its bus link to `peer`, whose reply on the new link has its slots. Errors are ignored,
    /// because the old link recovers too.
    pub(in crate::redis) async fn renew_link(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        node: &NodeId,
        peer: &NodeId,
    ) {
        let survey = self.survey_cluster(topology, Depth::Views).await;
        let Some(report) = survey.report(node) else { return };
        self.announce(guard, (topology, &survey), (&survey.nodes[node].address, &report.view), |id, _, _| id == peer)
            .await;
    }

    /// Makes the node at `address` contact the members that see it in an outdated role.
    ///
    /// A server learns a role only from the node that has it, and gossip can postpone their next ping for much longer
    /// than the node timeout. That ping remains as the fallback, so errors are ignored.
    pub(super) async fn announce_role(
        &self,
        guard: &LeaseGuard,
        cluster: (&Topology, &Survey),
        node: (&Address, &View),
    ) {
        if is_reached_by_name(cluster.1, node.1) {
            return;
        }
        let has_announced = self.announce(guard, cluster, node, |_, me, seen| seen.role != me.role).await;
        // A late handshake would close a link during an election, or meet a server that has been reset since.
        if has_announced {
            drop(self.client(node.0).status_after_handshakes().await);
        }
    }

    /// Returns whether any member was contacted. `is_outdated` gets a member, the node's own entry and that member's
    /// entry for the node.
    async fn announce(
        &self,
        guard: &LeaseGuard,
        (topology, survey): (&Topology, &Survey),
        (address, view): (&Address, &View),
        is_outdated: impl Fn(&NodeId, &NodeEntry, &NodeEntry) -> bool,
    ) -> bool {
        let Some(me) = view.myself() else { return false };
        let mut has_announced = false;
        for (id, peer) in members(topology, survey) {
            let is_outdated = peer.view.node(&me.id).is_some_and(|entry| is_outdated(id, me, entry));
            let Some(link) = view.node(id).filter(|link| is_outdated && link.connected) else { continue };
            let (Some(host), Some(endpoints)) = (&link.host, &peer.facts.endpoints) else { continue };
            // Keep the address of the link, unless Valkey lists one that is meant for clients.
            let ip = if endpoints.hosts.contains(host) { endpoints.bus_ip.to_string() } else { host.to_string() };
            let port = link.port.to_string();
            let bus = endpoints.bus_port.map(|bus| bus.to_string());
            let mut args = vec!["CLUSTER", "MEET", &ip, &port];
            args.extend(bus.as_deref());
            if self.client(address).execute(guard, &args, "before-meet").await.is_err() {
                break;
            }
            has_announced = true;
        }
        has_announced
    }

    /// Asks peers to `CLUSTER MEET` a node at its current address. A peer that already knows the node updates its
    /// address after the handshake.
    pub(super) async fn send_meet(
        &self,
        guard: &LeaseGuard,
        survey: &Survey,
        node: &NodeId,
        peers: &[&NodeId],
    ) -> Result<(), NodesError> {
        let endpoints = |id: &NodeId| survey.report(id)?.facts.endpoints.as_ref();
        let me = survey.report(node).and_then(|report| report.view.myself());
        let (Some(Endpoints { bus_ip, bus_port, .. }), Some(me)) = (endpoints(node), me) else { return Ok(()) };
        let ip = bus_ip.to_string();
        let port = me.port.to_string();
        let bus = bus_port.map(|bus| bus.to_string());
        let mut args = vec!["CLUSTER", "MEET", &ip, &port];
        args.extend(bus.as_deref());
        let args = &args;
        let mut meets = Vec::new();
        for peer in peers {
            let address = &survey.nodes[*peer].address;
            if endpoints(peer).is_some_and(|peer| !can_reach(peer.bus_ip, *bus_ip)) {
                return Err(NodesError::Refused(format!(
                    "node {node} has the loopback address {ip}, which {address} cannot reach; give it another address"
                )));
            }
            meets.push(async move { self.client(address).execute(guard, args, "before-meet").await });
        }
        let results: Vec<_> = stream::iter(meets).buffer_unordered(CONCURRENCY).collect().await;
        results.into_iter().try_for_each(|result| result.map(drop))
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
