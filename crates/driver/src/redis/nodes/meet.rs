//! Sends `CLUSTER MEET`. No other module does. Joins and repairs describe each command that they want as a [`Meeting`],
//! and [`Servers::meet`] sends those that are harmless.
//!
//! Since Redis 7, a `MEET` between nodes that know each other replaces their cluster bus link, and the pub/sub messages
//! and votes of up to 100 ms are lost (`setClusterNodeToInboundClusterLink`). It also names an address instead of an
//! ID, so a late one brings back a server that has been reset. It is therefore never sent on a link in use.

use std::net::IpAddr;

use futures::{StreamExt as _, stream};
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::Address;

use super::{CONCURRENCY, Servers};
use crate::nodes::{LeaseGuard, NodesError};
use crate::reading::Reading;

/// The address at which other servers reach a server.
#[derive(Clone, Copy)]
pub(super) struct BusAddress {
    pub ip: IpAddr,
    pub port: u16,
    pub bus_port: Option<u16>,
}

impl BusAddress {
    /// Returns the address that a server announces, or else the one at which the controller has reached it.
    pub fn of(report: &Reading) -> Option<Self> {
        let endpoints = report.facts.endpoints.as_ref()?;
        Some(Self { ip: endpoints.bus_ip, port: report.own_entry()?.port, bus_port: endpoints.bus_port })
    }

    /// Returns the address at which the node with `reading` should call the server with `report`. If that node has a
    /// working link to the server, this keeps the link's IP address, which is known to be reachable from there.
    /// Otherwise it is the same as [`Self::of`].
    pub fn seen_by(reading: &Reading, report: &Reading) -> Option<Self> {
        let own = Self::of(report)?;
        let link = reading.entry(report.own_id()?).filter(|link| link.connected);
        // Valkey can list an address that is meant for clients and not for the bus. If the listed host is one that the
        // server announces, use its bus address instead.
        let announced = &report.facts.endpoints.as_ref()?.hosts;
        let host = link.and_then(|link| link.host.as_ref()).filter(|host| !announced.contains(host));
        Some(Self { ip: host.and_then(|host| host.as_str().parse().ok()).unwrap_or(own.ip), ..own })
    }
}

/// The two ends of a meeting.
#[derive(Clone, Copy)]
pub(super) enum Pair<'a> {
    /// One is a server whose join has not ended, so nothing relies on its links yet.
    Joining,
    /// Two members whose link has failed to deliver a message, although they list it as connected.
    Stalled,
    /// Two members, by their readings.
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
    /// Starts those of `meetings` that replace no link in use. Tries them all, and returns the first error.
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
                self.client(sender).execute(guard, &args, "before-meet").await.map(drop)
            });
        }
        let results: Vec<_> = stream::iter(commands).buffer_unordered(CONCURRENCY).collect().await;
        results.into_iter().collect()
    }
}
