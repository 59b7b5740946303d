//! Follows a request on the servers, to find the moment for a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::{Context as _, Result, bail, ensure};
use slotkeeper_test_support::redis::cluster::NodeLine;
use slotkeeper_test_support::redis::resp::{Connection, Reply};

use crate::deployment::Deployment;
use crate::draw::Server;
use crate::layout::{Layout, list_hosts};
use crate::network::Host;
use crate::request::Request;

/// An atomic transfer of a few keys takes only milliseconds.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(2);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Two primaries between which slots are moving.
#[derive(Clone, Copy)]
pub struct Route {
    pub source: Host,
    pub target: Host,
}

/// What a server says about itself.
#[derive(Clone)]
struct View {
    node: NodeLine,
    member_count: usize,
}

impl View {
    fn imported_slots(&self) -> impl Iterator<Item = u16> {
        self.node.open.iter().filter_map(|open| open[1..].split_once("-<-")?.0.parse().ok())
    }
}

pub struct Watch<'a> {
    deployment: &'a Deployment,
    before: &'a Layout,
    connections: BTreeMap<Host, Option<Connection>>,
    initial: BTreeMap<Host, View>,
    previous: BTreeMap<Host, View>,
    current: BTreeMap<Host, View>,
}

impl<'a> Watch<'a> {
    /// Reads the servers before the request begins.
    pub fn start(deployment: &'a Deployment, before: &'a Layout, request: &Request) -> Self {
        let hosts = list_hosts(&before.shards).into_iter().chain(list_hosts(&request.goal.shards));
        let connections = hosts.map(|host| (host, None)).collect();
        let (initial, previous, current) = Default::default();
        let mut watch = Self { deployment, before, connections, initial, previous, current };
        watch.refresh();
        watch.initial = watch.current.clone();
        watch
    }

    /// Reads all servers again. One that does not answer has no view.
    pub fn refresh(&mut self) {
        self.previous = mem::take(&mut self.current);
        for (&host, connection) in &mut self.connections {
            if connection.is_none() {
                *connection = self.deployment.connect(host).ok();
            }
            match connection.as_mut().map(read_view) {
                Some(Ok(view)) => _ = self.current.insert(host, view),
                _ => *connection = None,
            }
        }
    }

    pub fn has_node_changed(&self) -> bool {
        let differ = |a: &View, b: &View| a.node.primary != b.node.primary || a.member_count != b.member_count;
        self.initial.iter().any(|(host, initial)| self.current.get(host).is_none_or(|view| differ(initial, view)))
    }

    pub fn count_moved_slots(&self) -> usize {
        let count_gains = |(host, view): (&Host, &View)| {
            let shard = self.before.shards.iter().find(|shard| shard.hosts.contains(host));
            shard.map_or(view.node.slots.len(), |shard| view.node.slots.difference(&shard.slots).count())
        };
        self.current.iter().map(count_gains).sum()
    }

    /// Returns the routes with an open slot, or with a hand-over between the last two readings. An atomic migration
    /// opens no slot.
    pub fn list_routes(&self) -> impl Iterator<Item = Route> {
        self.current.iter().filter(|&(&host, _)| self.is_primary(host)).filter_map(|(&target, view)| {
            let imported = view.imported_slots().next();
            let slot = imported.or_else(|| self.find_new_slot(target))?;
            let shard = self.before.shards.iter().find(|shard| shard.slots.contains(&slot))?;
            let source = shard.hosts.iter().copied().find(|&host| self.is_primary(host))?;
            (source != target).then_some(Route { source, target })
        })
    }

    /// Returns true as soon as `source` is in the middle of a transfer. The rate limit leaves gaps between them.
    pub fn wait_for_transfer(&mut self, source: Host) -> bool {
        let Some(Some(connection)) = self.connections.get_mut(&source) else { return false };
        let started = Instant::now();
        while started.elapsed() < TRANSFER_TIMEOUT {
            if is_transferring(connection, self.deployment.site.server).unwrap_or(false) {
                return true;
            }
            thread::sleep(TRANSFER_POLL_INTERVAL);
        }
        false
    }

    /// Returns the slots that the primaries import, each with its target.
    pub fn list_imports(&self) -> Vec<(Host, u16)> {
        let mut imports = Vec::new();
        for (&host, view) in self.current.iter().filter(|&(&host, _)| self.is_primary(host)) {
            imports.extend(view.imported_slots().map(|slot| (host, slot)));
        }
        imports
    }

    /// Describes each primary by its number of slots and its statistics of `MIGRATE`. Fails if one has an open slot or
    /// an atomic transfer.
    pub fn read_idle_primaries(&mut self) -> Result<Vec<String>> {
        self.refresh();
        let mut primaries = Vec::new();
        for (&host, view) in self.current.iter().filter(|(_, view)| view.node.primary.is_none()) {
            let mut connection = self.deployment.connect(host)?;
            ensure!(view.node.open.is_empty(), "{host} has the open slots {:?}", view.node.open);
            ensure!(!is_transferring(&mut connection, self.deployment.site.server)?, "{host} has a transfer");
            let statistics = connection.call(&["INFO", "commandstats"])?.text();
            let migrations = statistics.lines().find(|line| line.starts_with("cmdstat_migrate:")).unwrap_or_default();
            primaries.push(format!("{host}: {} slots {migrations}", view.node.slots.len()));
        }
        Ok(primaries)
    }

    /// Returns a slot that a server has claimed between the last two readings.
    pub fn find_new_slot(&self, host: Host) -> Option<u16> {
        self.current.get(&host)?.node.slots.difference(&self.previous.get(&host)?.node.slots).next().copied()
    }

    pub fn list_slots(&self, host: Host) -> BTreeSet<u16> {
        self.current.get(&host).map(|view| view.node.slots.clone()).unwrap_or_default()
    }

    pub fn list_replicas(&self, primary: Host) -> Vec<Host> {
        let Some(primary) = self.current.get(&primary) else { return Vec::new() };
        let replicas = self.current.iter().filter(|(_, view)| view.node.primary.as_ref() == Some(&primary.node.id));
        replicas.map(|(&host, _)| host).collect()
    }

    pub fn is_primary(&self, host: Host) -> bool {
        self.current.get(&host).is_some_and(|view| view.node.primary.is_none())
    }
}

fn is_transferring(connection: &mut Connection, server: Server) -> Result<bool> {
    let is_active = |task: Reply| {
        let fields = task.array();
        ["success", "failed", "cancelled"].into_iter().all(|state| !fields.contains(&Reply::Bulk(state.into())))
    };
    let has_atomic_task = match server {
        Server::Redis6 | Server::Redis7 => false,
        Server::Redis8 => call_cluster(connection, "INFO")?.text().contains("cluster_slot_migration_active_tasks:1"),
        Server::Valkey => call_cluster(connection, "GETSLOTMIGRATIONS")?.array().into_iter().any(is_active),
    };
    Ok(has_atomic_task || call_cluster(connection, "NODES")?.text().contains("->-"))
}

fn call_cluster(connection: &mut Connection, subcommand: &str) -> Result<Reply> {
    match connection.call(&["CLUSTER", subcommand])? {
        Reply::Error(error) => bail!(error),
        reply => Ok(reply),
    }
}

fn read_view(connection: &mut Connection) -> Result<View> {
    let text = call_cluster(connection, "NODES")?.text();
    let line = text.lines().find(|line| line.contains("myself")).context("the server does not list itself")?;
    // A `CLUSTER MEET` between members also adds a line, for the time of its handshake.
    let member_count = text.lines().filter(|line| !line.contains("handshake")).count();
    Ok(View { node: NodeLine::parse(line), member_count })
}
