//! Sends `CLUSTER MEET`. No other module does. The code that adds a server or repairs a cluster describes each command
//! that it wants as a [`Meeting`], and [`Servers::meet`] sends those that are harmless.
//!
//! Since Redis 7, a `MEET` between nodes that know each other replaces their cluster bus link, and the pub/sub messages
//! and votes of up to 100 ms are lost (see `setClusterNodeToInboundClusterLink` in Redis). A `MEET` also names an
//! address instead of a node ID. If the server at that address is removed and reset before the handshake completes, the
//! `MEET` brings it back into the cluster. Two nodes with a working link are therefore never instructed to meet.

use std::net::IpAddr;

use futures::{StreamExt as _, stream};
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::Address;

use super::{CONCURRENCY, Servers};
use crate::nodes::{LeaseGuard, NodesError};
use crate::reading::Reading;

/// The arguments of `CLUSTER MEET ip port [bus_port]`. Without `bus_port`, Redis uses `port` plus 10000.
#[derive(Clone, Copy)]
pub(super) struct BusAddress {
    pub ip: IpAddr,
    pub port: u16,
    pub bus_port: Option<u16>,
}

impl BusAddress {
    /// Returns the address that a server announces, or else the one at which the controller has reached it.
    /// Returns `None` if the reading lacks the server's addresses or its `myself` line.
    pub fn of(receiver: &Reading) -> Option<Self> {
        let endpoints = receiver.facts.endpoints.as_ref()?;
        Some(Self { ip: endpoints.bus_ip, port: receiver.own_entry()?.port, bus_port: endpoints.bus_port })
    }

    /// Returns the address to put into a `MEET` from `sender` to `receiver`. If the sender already has a link to the
    /// receiver, this keeps the link's IP address, which is known to be reachable from the sender. Otherwise it is the
    /// same as [`Self::of`].
    pub fn seen_by(sender: &Reading, receiver: &Reading) -> Option<Self> {
        let own = Self::of(receiver)?;
        let link = sender.entry(receiver.own_id()?).filter(|link| link.connected);
        // In `CLUSTER NODES`, Valkey can list an address that the receiver announces to clients, instead of the link's
        // address. So ignore the listed host if it is one that the receiver announces.
        let announced = &receiver.facts.endpoints.as_ref()?.hosts;
        let host = link.and_then(|link| link.host.as_ref()).filter(|host| !announced.contains(host));
        Some(Self { ip: host.and_then(|host| host.as_str().parse().ok()).unwrap_or(own.ip), ..own })
    }
}

/// What the caller knows about the link between the sender and the receiver. This decides whether `MEET` is sent.
#[derive(Clone, Copy)]
pub(super) enum Pair<'a> {
    /// One of them is still being added to the cluster, so nothing relies on its links yet. `MEET` is always sent.
    Joining,
    /// Two members whose link has failed to deliver a message, although they list it as connected. `MEET` is always
    /// sent, in order to replace that link.
    Stalled,
    /// Any other two members. `MEET` is sent unless their readings show a working link.
    Members(&'a Reading, &'a Reading),
}

impl Pair<'_> {
    /// Whether both nodes list each other as healthy and connected, so that a `MEET` would replace a working link.
    fn has_link_in_use(self) -> bool {
        let Self::Members(one, other) = self else { return false };
        let reaches = |from: &Reading, to: &Reading| {
            to.own_id().and_then(|id| from.entry(id)).is_some_and(NodeEntry::is_reachable)
        };
        reaches(one, other) && reaches(other, one)
    }
}

/// One `CLUSTER MEET`.
pub(super) struct Meeting<'a> {
    pub sender: &'a Address,
    pub receiver: BusAddress,
    pub pair: Pair<'a>,
}

impl Servers {
    /// Sends those of `meetings` that replace no working link. Tries them all, and returns the first error. Does not
    /// wait for the handshakes. Before each command, `guard` confirms that this controller is still the Raft leader.
    pub(super) async fn meet(&self, guard: &LeaseGuard, meetings: Vec<Meeting<'_>>) -> Result<(), NodesError> {
        let mut commands = Vec::new();
        for Meeting { sender, receiver, pair } in meetings {
            if pair.has_link_in_use() {
                continue;
            }
            commands.push(async move {
                let ip = receiver.ip.to_string();
                let port = receiver.port.to_string();
                let bus_port = receiver.bus_port.map(|port| port.to_string());
                let mut args = vec!["CLUSTER", "MEET", &ip, &port];
                args.extend(bus_port.as_deref());
                // `before-meet` names a failpoint, at which tests can interrupt the controller.
                self.client(sender).execute(guard, &args, "before-meet").await.map(drop)
            });
        }
        let results: Vec<_> = stream::iter(commands).buffer_unordered(CONCURRENCY).collect().await;
        results.into_iter().collect()
    }
}
