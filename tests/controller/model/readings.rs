//! Turns the model into the replies that the Redis driver would have parsed.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use slotkeeper_core::domain::{
    Address, Condition, Durability, Endpoints, MemoryFacts, NodeFacts, NodeId, ReplicaFacts, ReplicationRole, Topology,
};
use slotkeeper_driver::nodes::{NodeSurvey, NodesError, Survey};
use slotkeeper_driver::reading::Reading;
use tokio::time::Instant;

use super::{Entry, Link, MEMORY_MAX_BYTES, Model, NODE_TIMEOUT, Power, Server};

/// What an empty server uses.
const BASE_MEMORY_BYTES: u64 = 2 << 20;
/// The servers' clock at the start. It is above 0, which stands for "never" in a reply.
const START_MS: u64 = 1_000_000;

impl Model {
    /// Queries the server at `address`.
    pub(super) fn query(&mut self, address: &Address) -> Result<Reading, NodesError> {
        let Some(server) = self.find_at(address).filter(|server| server.power == Power::Running) else {
            return Err(NodesError::Unavailable(format!("cannot connect to {address}")));
        };
        let number = server.number;
        let uptime_s = server.power_since.elapsed().as_secs();
        if !self.replies.contains_key(&number) {
            let view = slotkeeper_cluster_nodes::view(self.print_nodes(server).as_bytes(), None);
            let reading = Reading::from(view.expect("the model prints valid text")).with_facts(self.list_facts(server));
            self.replies.insert(number, reading);
        }
        let mut reading = self.replies[&number].clone();
        reading.facts.uptime_s = Some(uptime_s);
        Ok(reading)
    }

    /// Queries each node, and adds the conditions that only the topology shows.
    pub(super) fn survey(&mut self, topology: &Topology) -> Survey {
        let mut survey = Survey::default();
        for shard in &topology.shards {
            let primary = self.find_running(&shard.primary.id).map(|server| server.id.clone());
            let primary = primary.filter(|id| self.find_primary(id).is_none());
            for node in shard.nodes() {
                let address = Address::from(node);
                let mut report = self.query(&address);
                if let Ok(Reading { facts, .. }) = &mut report {
                    let is_astray = self.find_primary(&node.id) != primary.as_ref();
                    if facts.id.as_ref() != Some(&node.id) {
                        facts.diagnosis = Some(Condition::WrongIdentity.because("it reports another node ID"));
                    } else if node.id != shard.primary.id && primary.is_some() && is_astray {
                        facts.diagnosis = Some(Condition::ReplicationDown.because("it does not follow its primary"));
                    }
                }
                survey.nodes.insert(node.id.clone(), NodeSurvey { address, report });
            }
        }
        survey
    }

    /// Returns the reply of `server` to `CLUSTER NODES`.
    pub(super) fn print_nodes(&self, server: &Server) -> String {
        if !self.entries.contains_key(&server.id) {
            return format!("{} {}@16379 myself,master - 0 0 0 connected\n", server.id, server.address);
        }
        let mut text = String::new();
        for (id, entry) in &self.entries {
            let is_myself = *id == server.id;
            // A former primary cannot announce its new role before it returns.
            let is_former_primary = entry.down_since.is_some() && entry.primary.is_some() && entry.was_primary;
            let primary = entry.primary.as_ref().filter(|_| !is_former_primary);
            let address = entry.address.as_ref().map_or(":0@0".to_owned(), |address| format!("{address}@16379"));
            let flags = self.list_flags(id, entry, is_myself, primary.is_some()).join(",");
            let primary = primary.map_or("-", NodeId::as_str);
            let replied_ms = self.read_clock_ms(entry.down_since.unwrap_or_else(Instant::now));
            let (asked_ms, link) =
                if entry.down_since.is_some() { (replied_ms, "disconnected") } else { (0, "connected") };
            _ = write!(text, "{id} {address} {flags} {primary} {asked_ms} {replied_ms} 1 {link}");
            for range in entry.slots.ranges() {
                _ = write!(text, " {}-{}", range.first().get(), range.last().get());
            }
            if is_myself && let Some((slot, target)) = &entry.open {
                _ = write!(text, " [{}->-{target}]", slot.get());
            }
            text.push('\n');
        }
        text
    }

    fn list_flags(&self, id: &NodeId, entry: &Entry, is_myself: bool, is_replica: bool) -> Vec<&'static str> {
        let mut flags = Vec::new();
        if is_myself {
            flags.push("myself");
        }
        flags.push(if is_replica { "slave" } else { "master" });
        if self.is_suspected(id) {
            flags.push(if self.has_majority() { "fail" } else { "fail?" });
        }
        if entry.address.is_none() {
            flags.push("noaddr");
        }
        flags
    }

    fn list_facts(&self, server: &Server) -> NodeFacts {
        let mut users = BTreeSet::from(["default".to_owned()]);
        if server.has_application_user {
            users.insert("application".to_owned());
        }
        let (role, diagnosis) = self.describe_role(server);
        let replicas = self.servers.iter().filter(|other| self.find_primary(&other.id) == Some(&server.id));
        let copying = replicas.clone().filter(|replica| matches!(replica.link, Link::Copying { .. }));
        let connected = replicas.filter(|replica| replica.link != Link::Down);
        let has_failed_owner = self.entries.iter().any(|(id, entry)| !entry.slots.is_empty() && self.is_suspected(id));
        let endpoints = Endpoints {
            preferred: Some(server.address.clone()),
            hosts: vec![server.address.host.clone()],
            bus_ip: server.address.host.as_str().parse().expect("the host is an IP address"),
            bus_port: Some(16379),
        };
        NodeFacts {
            diagnosis: diagnosis.map(|condition| condition.because("its link is not up")),
            id: Some(server.id.clone()),
            cluster_hash: self.version,
            run_id: Some(self.name_process(server)),
            server: "redis".to_owned(),
            version: "7.4.2".to_owned(),
            cluster: Some(true),
            serves: Some(self.entries.contains_key(&server.id) && !has_failed_owner),
            endpoints: Some(endpoints),
            keys: Some(server.keys.len() as u64),
            keyspace_events: Some(String::new()),
            memory: Some(self.describe_memory(server)),
            bulk_max_bytes: Some(512 << 20),
            modules: Some(BTreeSet::new()),
            replication_id: Some(server.history.to_string()),
            offset: Some(1),
            syncing_replicas: copying.count(),
            downstream: connected.map(|replica| replica.address.clone()).collect(),
            role,
            durability: Durability::Snapshots,
            replica_migration: Some(false),
            node_timeout_ms: Some(NODE_TIMEOUT.as_secs() * 1000),
            user: Some("default".to_owned()),
            users: Some(users),
            has_primary_auth: Some(true),
            denied: Some(Vec::new()),
            ..NodeFacts::default()
        }
    }

    fn describe_role(&self, server: &Server) -> (ReplicationRole, Option<Condition>) {
        let Some(primary) = self.find_primary(&server.id) else { return (ReplicationRole::Primary, None) };
        let is_linked = server.link == Link::Up;
        let link_lost_ms = server.linked_until.map_or(0, |at| self.read_clock_ms(at));
        let facts = ReplicaFacts {
            is_linked,
            upstream: Some(self.server(super::number_of(primary)).address.clone()),
            lag_bytes: is_linked.then_some(0),
            link_lost_ms: (!is_linked).then_some(link_lost_ms),
        };
        let condition = match server.link {
            Link::Down => Some(Condition::ReplicationDown),
            Link::Copying { .. } => Some(Condition::Synchronizing),
            Link::Up => None,
        };
        (ReplicationRole::Replica(facts), condition)
    }

    pub(super) fn describe_memory(&self, server: &Server) -> MemoryFacts {
        let data_bytes = self.count_bytes(&server.keys);
        MemoryFacts {
            used_bytes: BASE_MEMORY_BYTES + data_bytes,
            uncounted_bytes: 0,
            data_bytes,
            backlog_growth_bytes: 0,
            max_bytes: MEMORY_MAX_BYTES,
            host_bytes: 4 * MEMORY_MAX_BYTES,
            eviction_policy: "noeviction".to_owned(),
            evicted_keys: 0,
            expiring_keys: 0,
        }
    }

    /// Returns the run ID.
    pub(super) fn name_process(&self, server: &Server) -> String {
        format!("{}-{}", server.number, self.read_clock_ms(server.power_since))
    }

    fn read_clock_ms(&self, at: Instant) -> u64 {
        START_MS + u64::try_from((at - self.started).as_millis()).expect("a run lasts only days")
    }
}
