//! The running servers of a broken cluster, and what each of them sees.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use slotkeeper_test_support::TIMEOUT;
use slotkeeper_test_support::redis::cluster::NodeLine;
use slotkeeper_test_support::redis::resp::Reply;

use crate::deployment::Deployment;
use crate::network::Host;
use crate::process::{log, retry, run_script};

const PIPELINE_COMMANDS: usize = 1000;

/// What the operator knows about a running server.
#[derive(Clone, Copy, Default)]
pub struct History {
    pub was_replica: bool,
    pub is_drained: bool,
    pub former_host: Option<Host>,
}

pub struct Servers {
    pub deployment: Deployment,
    pub running: BTreeMap<Host, History>,
    /// Whether a node ID or an address has stopped answering for good.
    pub has_dead_nodes: bool,
    pub has_silent_addresses: bool,
}

/// One server's `CLUSTER NODES`.
pub struct View {
    pub own: NodeLine,
    text: String,
}

impl View {
    fn find_line(&self, id: &str) -> Option<&str> {
        self.text.lines().find(|line| line.starts_with(id))
    }

    pub fn find(&self, id: &str) -> Option<NodeLine> {
        self.find_line(id).map(NodeLine::parse)
    }

    pub fn knows(&self, id: &str) -> bool {
        self.find_line(id).is_some()
    }

    pub fn count_nodes(&self) -> usize {
        self.text.lines().count()
    }
}

pub struct Membership {
    /// The server that knows, and is known by, the most others. Commands and clients start there.
    pub entry: Host,
    /// The running servers that know the entry, or that it knows.
    pub members: BTreeMap<Host, View>,
    /// The running servers that should be members, but are alone or unknown at their address.
    pub dropped: BTreeSet<Host>,
}

impl Servers {
    pub fn hosts(&self) -> Vec<Host> {
        self.running.keys().copied().collect()
    }

    /// Starts an empty server on a new host.
    pub fn start_spare(&mut self) -> Result<Host> {
        let host = self.deployment.allocate_host();
        self.deployment.start_servers(&[host])?;
        self.running.insert(host, History::default());
        Ok(host)
    }

    pub fn kill(&mut self, host: Host) -> Result<History> {
        log(format_args!("{host} gets SIGKILL"));
        self.has_dead_nodes = true;
        let history = self.running.remove(&host).with_context(|| format!("{host} is already dead"))?;
        if self.has_silent_addresses {
            self.deployment.silence(host)?;
        }
        run_script(&format!("sh server stop {host} KILL"))?;
        Ok(history)
    }

    /// Kills a server, runs `script` on its files, and starts it again.
    pub fn restart(&self, host: Host, script: &str) -> Result<()> {
        log(format_args!("{host} restarts after `{script}`"));
        run_script(&format!("sh server stop {host} KILL; {script}; sh server start {host}"))?;
        retry(TIMEOUT, || self.deployment.call(host, "DBSIZE")).map(drop)
    }

    pub fn read_view(&self, host: Host) -> Result<View> {
        let text = retry(TIMEOUT, || self.deployment.call(host, "CLUSTER NODES"))?.text();
        let own = text.lines().find(|line| line.contains("myself")).context("a server does not list itself")?;
        Ok(View { own: NodeLine::parse(own), text })
    }

    pub fn read_membership(&self) -> Result<Membership> {
        let read = |&host| Ok((host, self.read_view(host)?));
        let mut views: BTreeMap<_, _> = self.running.keys().map(read).collect::<Result<_>>()?;
        let rank = |view: &View| {
            let peers = views.values().filter(|peer| peer.knows(&view.own.id) && view.knows(&peer.own.id));
            (peers.count(), view.count_nodes(), view.own.slots.len())
        };
        let (&entry, _) = views.iter().rev().max_by_key(|(_, view)| rank(view)).context("no server is running")?;
        let entry_view = self.read_view(entry)?;
        let has_dropped_out = |host: &Host| {
            let (ip, port) = self.deployment.peer_endpoint(*host);
            let line = entry_view.find_line(&views[host].own.id).unwrap_or_default();
            let is_connected = line.contains(&format!(" {ip}:{port}@")) && views[host].count_nodes() > 1;
            let is_moved_member = self.running[host].former_host.is_some() && !line.is_empty();
            *host != entry && !is_connected && (is_moved_member || !self.running[host].is_drained)
        };
        let mut dropped: BTreeSet<_> = self.hosts().into_iter().filter(has_dropped_out).collect();
        if !dropped.is_empty() && self.running[&entry].former_host.is_some() {
            dropped.insert(entry);
        }
        views.retain(|_, view| view.knows(&entry_view.own.id) || entry_view.knows(&view.own.id));
        Ok(Membership { entry, members: views, dropped })
    }

    /// Returns the running server that has, or has moved from, a `HOST:PORT`.
    pub fn find_by_address(&self, address: &str) -> Option<Host> {
        self.hosts().into_iter().find(|host| {
            self.running[host].former_host.iter().chain([host]).any(|&host| self.has_address(host, address))
        })
    }

    /// Returns whether `address` names the ID that `host` had before it was reset, moved and joined again. The server
    /// then lists that ID at its former address, and giving it up does not affect the server.
    pub fn is_former_id(&self, host: Host, view: &View, address: &str) -> bool {
        self.running[&host].former_host.filter(|_| !self.has_address(host, address)).is_some_and(|former| {
            let (ip, port) = self.deployment.peer_endpoint(former);
            view.text.lines().any(|line| line.contains(&format!(" {ip}:{port}@")) && !line.contains("myself"))
        })
    }

    pub fn has_address(&self, host: Host, address: &str) -> bool {
        let ways = [Deployment::peer_endpoint, Deployment::public_endpoint, Deployment::operator_endpoint];
        ways.iter().map(|way| way(&self.deployment, host)).any(|(name, port)| format!("{name}:{port}") == address)
    }

    /// Sends commands whose words are separated by spaces on one connection. Returns error replies too.
    pub fn pipeline(&self, host: Host, commands: &[String]) -> Result<Vec<Reply>> {
        let mut connection = self.deployment.connect(host)?;
        let mut replies = Vec::new();
        for chunk in commands.chunks(PIPELINE_COMMANDS) {
            let words: Vec<Vec<_>> = chunk.iter().map(|command| command.split(' ').collect()).collect();
            connection.send(&words.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
            for _ in chunk {
                replies.push(connection.receive().with_context(|| format!("{host} did not answer"))?);
            }
        }
        Ok(replies)
    }

    pub fn log_views(&self, moment: &str) {
        log(format_args!("== CLUSTER NODES {moment}"));
        for host in self.hosts() {
            let read = |command| self.deployment.call(host, command).map_or_else(|e| format!("{e:#}"), Reply::text);
            let keyspace = read("INFO keyspace");
            let keys = keyspace.split([':', ',']).find(|field| field.starts_with("keys=")).unwrap_or("keys=0");
            println!("-- {host} at {}, {keys}", self.deployment.address(host));
            for line in read("CLUSTER NODES").lines() {
                // A server that has lost its nodes.conf claims thousands of single slots.
                println!("{line:.600}");
            }
        }
    }
}
