//! Stock servers, one per host, and the cluster that they form before slotkeeper first sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustls::ClientConfig;
use slotkeeper_test_support::TIMEOUT;
use slotkeeper_test_support::redis::resp::{Connection, Reply};

use crate::draw::{Addressing, Protection, Server, Site};
use crate::layout::{SLOTS, Shard};
use crate::memory::AMPLE_LIMIT_BYTES;
use crate::network::{Host, Network, block_ports, publish_port, unblock_ports};
use crate::process::{capture, retry, run_script};
use crate::records::KEYS;
use crate::security::{ADMIN_USER, issue_certificates};

/// The command for `maintenance roll --exec`.
pub const RESTART_COMMAND: &str = "sh server restart {id}";

const PORT: u16 = 6379;
const BUS_PORT_OFFSET: u16 = 10_000;
const PUBLISHED_PORT_BASE: u16 = 7000;
/// How long the snapshot of an average shard takes in a seed with slow full syncs.
const SLOW_SNAPSHOT: Duration = Duration::from_secs(65);
/// `CONFIG GET` shows the primary of a replica under these names.
const ROLE_SETTINGS: [&str; 2] = ["replicaof", "slaveof"];

/// Returns every port that a connection of the cluster bus can have at its listening end.
pub fn list_bus_ports() -> Vec<u16> {
    let published = (Host::ENTRY.0..Host::APPLICATIONS.0).map(|number| PUBLISHED_PORT_BASE + u16::from(number));
    published.chain([PORT]).map(|port| port + BUS_PORT_OFFSET).collect()
}

pub struct Deployment {
    pub site: Site,
    network: Network,
    binary: PathBuf,
    tls: Arc<ClientConfig>,
    host_count: u8,
    /// What each server reported when it first started.
    initial_settings: BTreeMap<Host, BTreeMap<String, String>>,
    silent_hosts: BTreeSet<Host>,
}

impl Deployment {
    /// Creates the network, without servers.
    pub fn new(site: &Site, tools: &Path) -> Result<Self> {
        let binary = match site.server {
            Server::Redis6 => tools.join("redis6/bin/redis-server"),
            Server::Redis7 => capture(Command::new("sh").args(["-c", "command -v redis-server"]))?.trim().into(),
            Server::Redis8 => tools.join("redis/bin/redis-server"),
            Server::Valkey => tools.join("valkey/bin/valkey-server"),
        };
        ensure!(binary.exists(), "{} is missing; `make test-field` installs it", binary.display());
        fs::write("server", include_str!("server.sh"))?;
        let network = Network::start(site.round_trip)?;
        Ok(Self {
            site: site.clone(),
            network,
            binary,
            tls: issue_certificates()?,
            host_count: 0,
            initial_settings: BTreeMap::new(),
            silent_hosts: BTreeSet::new(),
        })
    }

    pub fn allocate_host(&mut self) -> Host {
        self.host_count += 1;
        Host(self.host_count)
    }

    /// Returns the host name or IP address and the port at which applications reach a server.
    pub fn public_endpoint(&self, host: Host) -> (String, u16) {
        match self.site.addressing {
            Addressing::HostNames => (host.to_string(), PORT),
            _ => self.peer_endpoint(host),
        }
    }

    /// Returns the host name or IP address and the port by which the operator names a server.
    pub fn operator_endpoint(&self, host: Host) -> (String, u16) {
        let (name, port) = self.public_endpoint(host);
        match self.site.addressing {
            Addressing::LoopbackPorts => ("127.0.0.1".to_owned(), port),
            _ => (name, port),
        }
    }

    /// Returns [`Self::operator_endpoint`] as `HOST:PORT`.
    pub fn address(&self, host: Host) -> String {
        let (name, port) = self.operator_endpoint(host);
        format!("{name}:{port}")
    }

    /// Returns the IP address and the port at which the other servers reach a server.
    pub fn peer_endpoint(&self, host: Host) -> (String, u16) {
        match self.published_port(host) {
            Some(port) => (Host::OPERATOR.ip().to_string(), port),
            None => (host.ip().to_string(), PORT),
        }
    }

    fn published_port(&self, host: Host) -> Option<u16> {
        let is_published = matches!(self.site.addressing, Addressing::AnnouncedPorts | Addressing::LoopbackPorts);
        is_published.then_some(PUBLISHED_PORT_BASE + u16::from(host.0))
    }

    pub fn connect(&self, host: Host) -> Result<Connection> {
        ensure!(!self.silent_hosts.contains(&host), "{host} is silent");
        let access = self.site.protection.access(ADMIN_USER);
        Connection::open_with((host.ip(), PORT).into(), &access, TIMEOUT, || Arc::clone(&self.tls))
            .with_context(|| format!("cannot connect to {host}"))
    }

    /// Sends a command whose words are separated by spaces. Fails on an error reply.
    pub fn call(&self, host: Host, command: &str) -> Result<Reply> {
        let words: Vec<_> = command.split(' ').collect();
        match self.connect(host)?.call(&words).with_context(|| format!("{host} did not answer {command}"))? {
            Reply::Error(error) => bail!("{host} refused {command}: {error}"),
            reply => Ok(reply),
        }
    }

    pub fn read_node_id(&self, host: Host) -> Result<String> {
        Ok(self.call(host, "CLUSTER MYID")?.text())
    }

    /// Creates the hosts, each with an empty server.
    pub fn start_servers(&mut self, hosts: &[Host]) -> Result<()> {
        for &host in hosts {
            self.network.add_host(host)?;
            if let Some(port) = self.published_port(host) {
                publish_port(port, host, PORT)?;
                publish_port(port + BUS_PORT_OFFSET, host, PORT + BUS_PORT_OFFSET)?;
            }
            fs::create_dir(host.to_string())?;
            symlink(&self.binary, format!("{host}/redis-server"))?;
            fs::write(format!("{host}/server.conf"), self.settings(host)?.join("\n") + "\n")?;
            run_script(&format!("sh server start {host}"))?;
        }
        for &host in hosts {
            retry(TIMEOUT, || self.call(host, "PING"))?;
            self.initial_settings.insert(host, self.read_settings(host)?);
        }
        Ok(())
    }

    /// Moves the files of a stopped server to a new host, and returns that host.
    pub fn relocate(&mut self, old: Host) -> Result<Host> {
        let new = self.allocate_host();
        ensure!(new < Host::APPLICATIONS, "the network has no address left for {old}");
        self.network.add_host(new)?;
        fs::rename(old.to_string(), new.to_string())?;
        let mut settings = self.initial_settings.remove(&old).with_context(|| format!("{old} has no server"))?;
        settings.insert("dir".to_owned(), fs::canonicalize(new.to_string())?.display().to_string());
        self.initial_settings.insert(new, settings);
        Ok(new)
    }

    /// Makes the ports of `host` drop all packets, like the address of a deleted pod.
    pub fn silence(&mut self, host: Host) -> Result<()> {
        self.silent_hosts.insert(host);
        block_ports(host, &[PORT, PORT + BUS_PORT_OFFSET])
    }

    pub fn end_silence(&mut self, host: Host) -> Result<()> {
        self.silent_hosts.remove(&host);
        unblock_ports(host).map(drop)
    }

    fn read_settings(&self, host: Host) -> Result<BTreeMap<String, String>> {
        let words = self.call(host, "CONFIG GET *")?.array();
        let pairs = words.as_chunks().0.iter().map(|[name, value]| (name.clone().text(), value.clone().text()));
        Ok(pairs.filter(|(name, _)| !ROLE_SETTINGS.contains(&name.as_str())).collect())
    }

    /// Checks that the servers have the settings with which they first started.
    pub fn check_settings(&self, hosts: &[Host]) -> Result<()> {
        let mut changes = Vec::new();
        for &host in hosts {
            let settings = self.read_settings(host)?;
            for (name, initial) in &self.initial_settings[&host] {
                let value = settings.get(name).with_context(|| format!("{host} no longer reports {name}"))?;
                if value != initial {
                    changes.push(format!("{name} of {host} has changed from {initial:?} to {value:?}"));
                }
            }
        }
        ensure!(changes.is_empty(), "{}", changes.join(", "));
        Ok(())
    }

    pub fn stop_servers(hosts: &[Host]) -> Result<()> {
        hosts.iter().try_for_each(|host| run_script(&format!("sh server stop {host}")))
    }

    /// Returns only what the drawn site requires. Never add a setting to make a seed pass or run faster.
    fn settings(&self, host: Host) -> Result<Vec<String>> {
        let site = &self.site;
        let mut lines = vec!["cluster-enabled yes".to_owned(), "protected-mode no".to_owned()];
        lines.extend(site.protection.settings(site.server, PORT)?);
        if site.is_append_only {
            lines.push("appendonly yes".to_owned());
        }
        if site.min_replicas_to_write > 0 {
            lines.push(format!("min-replicas-to-write {}", site.min_replicas_to_write));
        }
        if let Some(policy) = site.memory_policy {
            lines.push(format!("maxmemory {AMPLE_LIMIT_BYTES}"));
            lines.push(format!("maxmemory-policy {policy}"));
        }
        if site.addressing == Addressing::HostNames && site.server != Server::Redis6 {
            lines.push(format!("cluster-announce-hostname {host}"));
            lines.push("cluster-preferred-endpoint-type hostname".to_owned());
        }
        if let Some(port) = self.published_port(host) {
            let kind = if site.protection == Protection::Tls { "tls-port" } else { "port" };
            lines.push(format!("cluster-announce-ip {}", Host::OPERATOR.ip()));
            lines.push(format!("cluster-announce-{kind} {port}"));
            lines.push(format!("cluster-announce-bus-port {}", port + BUS_PORT_OFFSET));
        }
        if site.has_slow_sync {
            // A delay per key stands in for gigabytes. As with real data, an empty server still synchronizes quickly.
            let delay = SLOW_SNAPSHOT / u32::try_from(KEYS / site.shares.len())?;
            lines.push(format!("rdb-key-save-delay {}", delay.as_micros()));
        }
        Ok(lines)
    }

    /// Starts the initial servers and joins them, without waiting for them to agree.
    ///
    /// As with `redis-cli --cluster create`, the first hosts are the primaries, and the replicas are shifted by one.
    pub fn form_cluster(&mut self) -> Result<Vec<Shard>> {
        let count = self.site.shares.len();
        let hosts: Vec<_> = (0..count * (self.site.replicas + 1)).map(|_| self.allocate_host()).collect();
        self.start_servers(&hosts)?;
        let (primaries, replicas) = hosts.split_at(count);
        self.assign_slots(primaries)?;
        for (index, &host) in hosts.iter().enumerate() {
            self.call(host, &format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1))?;
            for &peer in &hosts[..index] {
                let (ip, port) = self.peer_endpoint(peer);
                self.call(host, &format!("CLUSTER MEET {ip} {port}"))?;
            }
        }
        // A replica that first hears of a primary through gossip can take it for orphaned and migrate to it.
        self.wait_for_handshakes(&hosts)?;
        let mut shards: Vec<_> = primaries.iter().map(|&primary| Shard::new(vec![primary])).collect();
        for (index, &replica) in replicas.iter().enumerate() {
            let shard = &mut shards[(index + count - 1) % count];
            let command = format!("CLUSTER REPLICATE {}", self.read_node_id(shard.primary())?);
            retry(TIMEOUT, || self.call(replica, &command))?;
            shard.hosts.push(replica);
        }
        Ok(shards)
    }

    fn wait_for_handshakes(&self, hosts: &[Host]) -> Result<()> {
        for &host in hosts {
            retry(TIMEOUT, || {
                let nodes = self.call(host, "CLUSTER NODES")?.text();
                let known = nodes.lines().filter(|line| !line.contains("handshake")).count();
                ensure!(known == hosts.len(), "{host} knows {known} of {} servers", hosts.len());
                Ok(())
            })?;
        }
        Ok(())
    }

    fn assign_slots(&self, primaries: &[Host]) -> Result<()> {
        let shares = &self.site.shares;
        let first_slot = |index: usize| SLOTS * shares[..index].iter().sum::<usize>() / shares.iter().sum::<usize>();
        for (index, &primary) in primaries.iter().enumerate() {
            let slots: Vec<_> = (first_slot(index)..first_slot(index + 1)).map(|slot| slot.to_string()).collect();
            self.call(primary, &format!("CLUSTER ADDSLOTS {}", slots.join(" ")))?;
        }
        Ok(())
    }

    /// Saves what each server reports in `state.txt`, beside its log.
    pub fn save_views(&self) {
        for host in (1..=self.host_count).map(Host) {
            let read = |command| self.call(host, command).map_or_else(|error| format!("{error:#}"), Reply::text);
            let replies = ["CLUSTER NODES", "CLIENT LIST", "INFO everything"].map(read);
            // An error here must not hide the failure of the seed.
            let _ = fs::write(format!("{host}/state.txt"), replies.join("\n"));
        }
    }
}
