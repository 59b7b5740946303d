//! A cluster of real servers on loopback. It is formed and inspected without slotkeeper, using plain commands and
//! `redis-cli --cluster check`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::OnceLock;

use super::resp::{Access, Reply, certificate};
use super::server::{Options, Server};
use crate::until;

/// A running cluster. It must be healthy when it is dropped.
pub struct Cluster {
    /// The servers, including those that are stopped or have not joined.
    pub servers: Vec<Server>,
    dir: PathBuf,
    /// The configuration of new servers.
    pub options: Options,
    skip_check_reason: OnceLock<&'static str>,
}

/// One line of `CLUSTER NODES`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeLine {
    /// The node id.
    pub id: String,
    /// Flags such as `myself` and `master`.
    pub flags: Vec<String>,
    /// The id of a replica's primary.
    pub primary: Option<String>,
    /// The slots that the node owns.
    pub slots: BTreeSet<u16>,
    /// Open slots, as printed: `[5->-id]`, `[5-<-id]`.
    pub open: Vec<String>,
}

impl NodeLine {
    /// Parses a line. Panics if it is malformed.
    pub fn parse(line: &str) -> Self {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (open, ranges): (Vec<&str>, Vec<&str>) = words[8..].iter().partition(|word| word.starts_with('['));
        let slots = ranges.iter().flat_map(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            first.parse::<u16>().unwrap()..=last.parse::<u16>().unwrap()
        });
        Self {
            id: words[0].to_owned(),
            flags: words[2].split(',').map(str::to_owned).collect(),
            primary: (words[3] != "-").then(|| words[3].to_owned()),
            slots: slots.collect(),
            open: open.into_iter().map(str::to_owned).collect(),
        }
    }

    fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own == flag)
    }
}

impl Cluster {
    /// Starts a balanced cluster with `replicas` replicas per primary and waits until it is healthy. Primaries come
    /// first in `servers`; the replica at index `i` follows the primary at `i % primaries`.
    pub fn start(dir: &Path, primaries: usize, replicas: usize, options: &Options) -> Self {
        let mut servers: Vec<Server> = (0..primaries * (1 + replicas)).map(|_| Server::start(dir, options)).collect();
        // The planner orders shards by id. Sorting makes it choose the same slots in every run.
        servers.sort_by_cached_key(Server::id);
        let bounds: Vec<usize> = (0..=primaries).map(|index| (16384 * index).div_ceil(primaries)).collect();
        form_cluster(&servers.iter().collect::<Vec<_>>(), primaries, &bounds);
        Self { servers, dir: dir.to_owned(), options: options.clone(), skip_check_reason: OnceLock::new() }
    }

    /// Starts `count` empty servers that do not know each other.
    pub fn unformed(dir: &Path, count: usize, options: &Options) -> Self {
        let servers = (0..count).map(|_| Server::start(dir, options)).collect();
        Self { servers, dir: dir.to_owned(), options: options.clone(), skip_check_reason: OnceLock::new() }
    }

    /// Starts an empty server without joining it to the cluster. Returns its index.
    pub fn add_server(&mut self) -> usize {
        self.servers.push(Server::start(&self.dir, &self.options));
        self.servers.len() - 1
    }

    /// Joins the last server to the cluster and waits until all servers know it.
    pub fn meet_last(&self) {
        let server = self.servers.last().unwrap();
        server.query(&["CLUSTER", "SET-CONFIG-EPOCH", &self.servers.len().to_string()]);
        meet(server, &self.running_servers());
        self.wait_for_handshakes();
        // A new primary rejects writes for a few seconds after joining.
        self.wait_for_agreement();
    }

    /// Returns the client address of each server.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.iter().map(Server::address).collect()
    }

    /// Returns the index of the running server with this node id.
    pub fn index_of(&self, id: &str) -> usize {
        self.servers
            .iter()
            .position(|server| server.is_running() && server.id() == id)
            .expect("a running server with this id")
    }

    /// Returns the server's `CLUSTER NODES` output.
    pub fn view(&self, index: usize) -> Vec<NodeLine> {
        view(&self.servers[index])
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.servers.len()).filter(|index| self.servers[*index].is_running())
    }

    fn running_servers(&self) -> Vec<&Server> {
        self.servers.iter().filter(|server| server.is_running()).collect()
    }

    /// Waits until all running servers have completed their handshakes with each other.
    pub fn wait_for_handshakes(&self) {
        wait_for_handshakes(&self.running_servers());
    }

    /// Waits until all running servers agree on slots and roles, mark no node as failing, and serve requests.
    pub fn wait_for_agreement(&self) {
        wait_for_agreement(&self.running_servers());
    }

    /// Waits until a replica has reached the primary's current replication offset.
    pub fn wait_for_replication(&self, primary: usize) {
        let query = |server: usize| self.servers[server].query(&["INFO", "replication"]).text();
        let offset = |info: &str, name: &str| -> Option<u64> {
            info.lines().find_map(|line| line.strip_prefix(name)).map(|offset| offset.parse().unwrap())
        };
        let written = offset(&query(primary), "master_repl_offset:").expect("INFO reports the offset");
        let of_primary = format!("master_port:{}\r\n", self.servers[primary].port);
        until("a replica catches up", || {
            let replicas = self.running().map(query).filter(|info| info.contains(&of_primary));
            let copied = replicas.filter_map(|info| offset(&info, "slave_repl_offset:")).max();
            if copied >= Some(written) { Ok(()) } else { Err(format!("{copied:?} of {written}")) }
        });
    }

    /// Returns the index and the `myself` line of each running primary.
    pub fn primaries(&self) -> Vec<(usize, NodeLine)> {
        let own_line = |index| self.view(index).into_iter().find(|line| line.has("myself")).expect("a myself line");
        self.running().map(|index| (index, own_line(index))).filter(|(_, line)| line.has("master")).collect()
    }

    /// Lists the importing and migrating flags, each prefixed with the server's index.
    pub fn open_slots(&self) -> Vec<String> {
        let open = self.primaries().into_iter();
        open.flat_map(|(index, line)| line.open.into_iter().map(move |flag| format!("{index}: {flag}"))).collect()
    }

    /// Runs `redis-cli` with the cluster's credentials and TLS settings.
    pub fn redis_cli(&self, args: &[&str]) -> Output {
        redis_cli(&self.options.access, args)
    }

    /// Runs `redis-cli --cluster check`. Any warning or error fails the check and returns the output.
    pub fn check(&self) -> Result<(), String> {
        // Start from a slot owner: a removed server still runs but knows no other node.
        let (index, _) =
            self.primaries().into_iter().find(|(_, line)| !line.slots.is_empty()).expect("an owner of slots");
        check_cluster(&self.servers[index]).map(drop)
    }

    /// Waits for `redis-cli --cluster check` to pass and asserts that no slot is open.
    pub fn assert_clean(&self) {
        until("redis-cli --cluster check is clean", || self.check());
        assert_eq!(self.open_slots(), Vec::<String>::new(), "slots left open");
    }

    /// Disables the check on drop, for tests that deliberately leave the cluster broken.
    pub fn skip_final_check(&self, reason: &'static str) {
        self.skip_check_reason.set(reason).expect("the check is disabled only once");
    }
}

impl Drop for Cluster {
    /// Asserts that the test left the cluster healthy.
    fn drop(&mut self) {
        if let Some(reason) = self.skip_check_reason.get() {
            println!("skipping the final cluster check: {reason}");
        } else if !std::thread::panicking() && self.running().next().is_some() {
            self.assert_clean();
        }
    }
}

/// Joins empty servers into a cluster and waits until it is healthy.
///
/// The first `primaries` servers become primaries, and the server at a later index `i` replicates the one at
/// `i % primaries`. Primary `i` owns the slots `bounds[i]..bounds[i + 1]`, or none if `bounds` ends before that.
pub fn form_cluster(servers: &[&Server], primaries: usize, bounds: &[usize]) {
    for (index, server) in servers.iter().enumerate() {
        server.query(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
        if let Some([first, end]) = bounds.get(index..index + 2) {
            server.query(&["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &(end - 1).to_string()]);
        }
    }
    for server in servers {
        meet(server, servers);
    }
    wait_for_handshakes(servers);
    for (index, server) in servers.iter().enumerate().skip(primaries) {
        let primary = servers[index % primaries].id();
        until("CLUSTER REPLICATE succeeds", || match server.call(&["CLUSTER", "REPLICATE", &primary]) {
            Ok(Reply::Simple(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    wait_for_agreement(servers);
    for server in &servers[primaries..] {
        until("the replica is in sync", || {
            let info = server.query(&["INFO", "replication"]).text();
            if info.contains("master_link_status:up") { Ok(()) } else { Err(info) }
        });
    }
}

/// Introduces `server` to every server before it in `servers`, which is faster than waiting for gossip.
fn meet(server: &Server, servers: &[&Server]) {
    for other in servers.iter().take_while(|other| other.port != server.port) {
        server.query(&["CLUSTER", "MEET", "127.0.0.1", &other.port.to_string(), &other.bus_port.to_string()]);
    }
}

fn view(server: &Server) -> Vec<NodeLine> {
    server.query(&["CLUSTER", "NODES"]).text().lines().map(NodeLine::parse).collect()
}

fn wait_for_handshakes(servers: &[&Server]) {
    until("every server knows every other", || {
        for server in servers {
            let view = view(server);
            let is_connected = |line: &NodeLine| !line.has("handshake") && !line.has("noaddr") && line.flags.len() < 4;
            if view.len() != servers.len() || !view.iter().all(is_connected) {
                return Err(format!("{}: {view:?}", server.address()));
            }
        }
        Ok(())
    });
}

fn wait_for_agreement(servers: &[&Server]) {
    until("all servers agree", || {
        let mut first = None;
        for server in servers {
            let info = server.query(&["CLUSTER", "INFO"]).text();
            if !info.contains("cluster_state:ok") {
                return Err(format!("{}: {info}", server.address()));
            }
            let view = view(server);
            if let Some(bad) = view.iter().find(|line| line.flags.iter().any(|flag| flag.starts_with("fail"))) {
                return Err(format!("{bad:?}"));
            }
            let report: BTreeMap<_, _> =
                view.into_iter().map(|line| (line.id.clone(), (line.primary.clone(), line.slots))).collect();
            match &first {
                None => first = Some(report),
                Some(first) if *first == report => {}
                Some(_) => return Err(format!("{} disagrees", server.address())),
            }
        }
        Ok(())
    });
}

fn redis_cli(access: &Access, args: &[&str]) -> Output {
    let Access { user, password, tls } = access;
    let mut command = Command::new("redis-cli");
    if let Some(user) = user {
        command.args(["--user", user]);
    }
    if let Some(password) = password {
        command.args(["--pass", password, "--no-auth-warning"]);
    }
    if *tls {
        command.arg("--tls").arg("--cacert").arg(certificate("ca.pem"));
    }
    command.args(args).output().unwrap()
}

/// Runs `redis-cli --cluster check` from `server` and returns its report, as an error if it has a warning or an error.
pub fn check_cluster(server: &Server) -> Result<String, String> {
    let output = redis_cli(&server.options.access, &["--cluster", "check", &server.address().to_string()]);
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    let is_clean = output.status.success()
        && report.contains("[OK] All nodes agree about slots configuration.")
        && report.contains("[OK] All 16384 slots covered.")
        && !report.contains("[WARNING]")
        && !report.contains("[ERR]");
    if is_clean { Ok(report) } else { Err(format!("{}\n{report}", output.status)) }
}
