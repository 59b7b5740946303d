//! The cluster as its servers report it, read without slotkeeper's code.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Context as _, Result, ensure};
use slotkeeper_test_support::redis::cluster::NodeLine;

use crate::deployment::Deployment;
use crate::network::Host;

pub const SLOTS: usize = 16384;

#[derive(Clone, PartialEq, Eq)]
pub struct Shard {
    /// The primary comes first.
    pub hosts: Vec<Host>,
    /// The weight that the operator has asked for. The servers do not know it.
    pub weight: usize,
    pub slots: BTreeSet<u16>,
}

impl Shard {
    pub fn new(hosts: Vec<Host>) -> Self {
        Self { hosts, weight: 1, slots: BTreeSet::new() }
    }

    pub fn primary(&self) -> Host {
        self.hosts[0]
    }

    pub fn replicas(&self) -> &[Host] {
        &self.hosts[1..]
    }
}

/// Returns the hosts of all shards in ascending order.
pub fn list_hosts(shards: &[Shard]) -> Vec<Host> {
    let mut hosts: Vec<_> = shards.iter().flat_map(|shard| shard.hosts.clone()).collect();
    hosts.sort_unstable();
    hosts
}

#[derive(PartialEq, Eq)]
pub struct Layout {
    pub shards: Vec<Shard>,
    /// A server's `run_id` changes when it restarts.
    pub run_ids: BTreeMap<Host, String>,
}

impl Layout {
    /// Reads the layout. Fails unless exactly `hosts` form a healthy cluster and agree about it.
    pub fn observe(deployment: &Deployment, hosts: &[Host]) -> Result<Self> {
        let members = hosts.iter().map(|&host| Ok((deployment.read_node_id(host)?, host))).collect::<Result<_>>()?;
        let read = |host| read_view(deployment, host, &members).with_context(|| format!("in the view of {host}"));
        let shards = read(hosts[0])?;
        let mut run_ids = BTreeMap::new();
        for shard in &shards {
            for &host in &shard.hosts {
                let info = deployment.call(host, "INFO")?.text();
                if host != shard.primary() {
                    check_replication(&info, &deployment.peer_endpoint(shard.primary()))
                        .with_context(|| format!("{host} does not replicate {}", shard.primary()))?;
                }
                run_ids.insert(host, find_field(&info, "run_id")?.to_owned());
            }
        }
        for &host in hosts {
            let view = read(host)?;
            ensure!(view == shards, "{host} sees {view:?}, but {} sees {shards:?}", hosts[0]);
            let info = deployment.call(host, "CLUSTER INFO")?.text();
            ensure!(find_field(&info, "cluster_state")? == "ok", "{host} reports that the cluster is down");
        }
        Ok(Self { shards, run_ids })
    }
}

/// Returns the shards in one server's `CLUSTER NODES`, ordered by their lowest host. `members` maps node IDs to hosts.
fn read_view(deployment: &Deployment, viewer: Host, members: &BTreeMap<String, Host>) -> Result<Vec<Shard>> {
    let mut shards = BTreeMap::new();
    let mut primary_ids = BTreeMap::new();
    let text = deployment.call(viewer, "CLUSTER NODES")?.text();
    for line in text.lines() {
        let node = NodeLine::parse(line);
        let host = *members.get(&node.id).with_context(|| format!("a node should not be a member: {line}"))?;
        let is_healthy = node.flags.iter().all(|flag| ["myself", "master", "slave"].contains(&flag.as_str()));
        ensure!(is_healthy, "{host} has the flags {:?}", node.flags);
        ensure!(node.open.is_empty(), "{host} has open slots: {:?}", node.open);
        match node.primary {
            Some(id) => _ = primary_ids.insert(host, id),
            None => _ = shards.insert(node.id, Shard { slots: node.slots, ..Shard::new(vec![host]) }),
        }
    }
    for (replica, id) in primary_ids {
        let shard = shards.get_mut(&id).with_context(|| format!("{replica} follows {id}, which is not a primary"))?;
        shard.hosts.push(replica);
    }
    let mut shards: Vec<_> = shards.into_values().collect();
    shards.sort_by_key(|shard| shard.hosts.iter().min().copied());
    ensure!(text.lines().count() == members.len(), "a member is missing from {shards:?}");
    Ok(shards)
}

/// Checks that the `INFO` of a replica shows a link to the given address.
pub fn check_replication(info: &str, (ip, port): &(String, u16)) -> Result<()> {
    for (name, expected) in [("master_link_status", "up"), ("master_host", ip), ("master_port", &port.to_string())] {
        let value = find_field(info, name)?;
        ensure!(value == expected, "{name} is {value}");
    }
    Ok(())
}

pub fn find_field<'a>(info: &'a str, name: &str) -> Result<&'a str> {
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.with_context(|| format!("the server does not report {name}"))
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} with {} slots", self.hosts, self.slots.len())
    }
}
