//! Takes servers away, brings them back, and decides from their own views whether the cluster is whole.

use std::collections::BTreeMap;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::draw::{Outage, OutageKind};
use super::{HEALING_TIMEOUT, wait};
use crate::deployment::Deployment;
use crate::layout::{Shard, check_replication, find_field, list_hosts};
use crate::network::Host;
use crate::process::{log, run_script};

pub struct Servers {
    pub deployment: Deployment,
    /// The shards that the rollout must leave. Any host of a shard may be its primary.
    pub staying: Vec<Shard>,
    /// The servers that the rollout removes.
    pub leaving: Vec<Host>,
    pub has_silent_addresses: bool,
}

/// A line of `CLUSTER NODES`, without the slots, on which the servers need not agree while a rollout runs.
#[derive(Debug, PartialEq, Eq)]
struct Node {
    id: String,
    primary_id: Option<String>,
    has_slots: bool,
}

impl Servers {
    /// Stops `victim`, which is in `shard`, and brings it back. Returns the host on which it runs afterwards.
    pub fn cause_outage(&mut self, outage: Outage, shard: &Shard, victim: Host) -> Result<Host> {
        if outage.kind == OutageKind::Stall {
            log(format_args!("{victim} gets SIGSTOP"));
            run_script(&format!("kill -s STOP $(cat {victim}/pid)"))?;
            thread::sleep(outage.absence);
            log(format_args!("{victim} gets SIGCONT"));
            run_script(&format!("kill -s CONT $(cat {victim}/pid)"))?;
            return Ok(victim);
        }
        let id = self.deployment.read_node_id(victim)?;
        log(format_args!("{victim} ({id}) gets SIGKILL"));
        if self.has_silent_addresses {
            self.deployment.silence(victim)?;
        }
        run_script(&format!("sh server stop {victim} KILL"))?;
        let stopped_at = Instant::now();
        if outage.awaits_election {
            wait(HEALING_TIMEOUT, || self.check_succession(&id, shard.replicas()))?;
        }
        thread::sleep(outage.absence.saturating_sub(stopped_at.elapsed()));

        let mut host = victim;
        if outage.kind == OutageKind::EmptyReturn {
            run_script(&format!("cd {victim}; rm -rf nodes.conf *.rdb appendonly*"))?;
        } else if outage.kind == OutageKind::Relocation {
            host = self.deployment.relocate(victim)?;
            self.rename(victim, host);
        }
        if self.has_silent_addresses && host == victim {
            self.deployment.end_silence(host)?;
        }
        log(format_args!("The server of {victim} starts on {host}"));
        run_script(&format!("sh server start {host}"))?;
        Ok(host)
    }

    /// Notes which replicas have swapped shards. By decision 0027, the leader records that and does not undo it.
    pub fn follow_swaps(&mut self, observed: &[Shard]) {
        for shard in &mut self.staying {
            if let Some(now) = observed.iter().find(|now| shard.hosts.contains(&now.primary())) {
                shard.hosts = now.hosts.iter().copied().filter(|host| !self.leaving.contains(host)).collect();
            }
        }
    }

    fn rename(&mut self, old: Host, new: Host) {
        let staying = self.staying.iter_mut().flat_map(|shard| &mut shard.hosts);
        for host in staying.chain(&mut self.leaving) {
            if *host == old {
                *host = new;
            }
        }
    }

    /// Checks that a replica has replaced the primary `id`, or that a drain has left that primary no slot to fail over.
    fn check_succession(&self, id: &str, replicas: &[Host]) -> Result<()> {
        for &replica in replicas {
            let text = self.deployment.call(replica, "CLUSTER NODES")?.text();
            let is_elected = text.contains("myself,master");
            let has_slots = text.lines().any(|line| line.starts_with(id) && lists_slots(line));
            if is_elected || !has_slots {
                return Ok(());
            }
        }
        Err(anyhow!("none of the replicas {replicas:?} has been elected"))
    }

    pub fn is_synchronized(&self, host: Host) -> bool {
        let info = self.deployment.call(host, "INFO replication");
        info.is_ok_and(|info| info.text().contains("master_link_status:up"))
    }

    /// Returns the shards, without their slots. Fails unless the cluster is whole, with all or none of the leaving
    /// servers. Asks `suspect` first, so that most polls of a broken cluster need only one server.
    pub fn observe(&self, suspect: Option<Host>) -> Result<Vec<Shard>> {
        let mut hosts = list_hosts(&self.staying);
        hosts.extend(&self.leaving);
        hosts.sort_by_key(|&host| Some(host) != suspect);
        let error = match self.observe_members(&hosts) {
            Err(error) if !self.leaving.is_empty() => error,
            result => return result,
        };
        hosts.retain(|host| !self.leaving.contains(host));
        self.observe_members(&hosts).with_context(|| format!("{error:#}; and if the drain has ended"))
    }

    fn observe_members(&self, hosts: &[Host]) -> Result<Vec<Shard>> {
        let nodes = self.read_view(hosts[0], hosts)?;
        let mut shards = Vec::new();
        for (&primary, node) in &nodes {
            if node.primary_id.is_some() {
                continue;
            }
            ensure!(node.has_slots, "{primary} is a primary without slots");
            let mut shard = Shard::new(vec![primary]);
            for (&host, other) in &nodes {
                if other.primary_id.as_ref() == Some(&node.id) {
                    let info = self.deployment.call(host, "INFO replication")?.text();
                    check_replication(&info, &self.deployment.peer_endpoint(primary))
                        .with_context(|| format!("{host} does not replicate {primary}"))?;
                    shard.hosts.push(host);
                }
            }
            let replicas = shard.replicas();
            // A former primary of a draining shard can follow the receiver of its last slots. By decision 0027, it stays
            // there until the drain removes it, if its own shard has another replica.
            let is_complete = if self.leaving.contains(&primary) {
                !replicas.is_empty()
            } else {
                replicas.iter().filter(|host| !self.leaving.contains(host)).count() == self.deployment.site.replicas
            };
            ensure!(is_complete, "{primary} has the replicas {replicas:?}");
            shards.push(shard);
        }
        ensure!(list_hosts(&shards).len() == hosts.len(), "a replica follows no primary: {nodes:?}");
        for &host in hosts {
            let view = self.read_view(host, hosts)?;
            ensure!(view == nodes, "{host} sees {view:?}, but {} sees {nodes:?}", hosts[0]);
            let info = self.deployment.call(host, "CLUSTER INFO")?.text();
            ensure!(find_field(&info, "cluster_state")? == "ok", "{host} reports that the cluster is down");
        }
        Ok(shards)
    }

    /// Fails unless `viewer` knows exactly `hosts`, at their present addresses, and suspects none of them.
    fn read_view(&self, viewer: Host, hosts: &[Host]) -> Result<BTreeMap<Host, Node>> {
        let text = self.deployment.call(viewer, "CLUSTER NODES")?.text();
        let mut nodes = BTreeMap::new();
        for line in text.lines() {
            let words: Vec<_> = line.split(' ').collect();
            let [id, address, flags, primary_id, _, _, _, link, ..] = words[..] else {
                return Err(anyhow!("{viewer} has a malformed line in CLUSTER NODES: {line}"));
            };
            let is_healthy = flags.split(',').all(|flag| ["myself", "master", "slave"].contains(&flag));
            ensure!(is_healthy && link == "connected", "{viewer} lists {line:.150}");
            // A server that has moved can go on listing itself at its former address.
            let host = if flags.contains("myself") {
                Some(viewer)
            } else {
                hosts.iter().copied().find(|host| address.starts_with(&format!("{}:", host.ip())))
            };
            let host = host.with_context(|| format!("{viewer} lists an unexpected address in {line:.150}"))?;
            let primary_id = (primary_id != "-").then(|| primary_id.to_owned());
            let node = Node { id: id.to_owned(), primary_id, has_slots: lists_slots(line) };
            ensure!(nodes.insert(host, node).is_none(), "{viewer} lists {host} twice");
        }
        ensure!(nodes.len() == hosts.len(), "{viewer} knows {} of {} servers", nodes.len(), hosts.len());
        Ok(nodes)
    }
}

/// Returns whether a line of `CLUSTER NODES` has slots. They follow eight other fields, and precede the open slots.
fn lists_slots(line: &str) -> bool {
    line.split_whitespace().nth(8).is_some_and(|word| !word.starts_with('['))
}
