//! Loads the cluster for `slotkeeper plan create --offline`, which plans without a controller or any server.
//!
//! The file is either the output of `CLUSTER NODES` or the JSON of `topology show`. Both become a [`ClusterFile`],
//! which also resolves the names by which the user's flags refer to nodes and shards.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes as cluster_nodes;
use slotkeeper_cluster_nodes::ParseError;
use slotkeeper_core::domain::{
    ClusterId, Host, Node, NodeId, NodeState, Serving, Shard, ShardId, SlotTable, Topology, Version, normalize_address,
};
use slotkeeper_core::wire::TopologyBody;

use crate::error::{CliError, Exit};
use crate::shared::zones::ZoneArgs;
use crate::term::input;
use crate::term::output::resolve_prefix;

/// Placeholder cluster ID for a cluster loaded from `CLUSTER NODES` output, which contains no cluster ID.
pub const OFFLINE: &str = "offline";

/// A cluster as a file describes it.
#[derive(Clone, Debug)]
pub struct ClusterFile {
    /// Sorted by id.
    pub nodes: Vec<Node>,
    /// The host name that each node announces in `CLUSTER NODES` output, if any.
    pub names: BTreeMap<NodeId, Host>,
    /// Sorted by id.
    pub shards: Vec<Shard>,
    /// The shard that owns each slot.
    pub table: SlotTable,
    /// [`OFFLINE`] if the file has no cluster id.
    pub cluster_id: ClusterId,
    /// The version of the topology, which rises with each change. It is 0.0 if the file has no version.
    pub version: Version,
    /// Notes for the operator.
    pub notes: Vec<String>,
}

impl ClusterFile {
    /// Reads a cluster from the file `path` (`-` for stdin), and sets each node's zone from `zones`. Fails with a
    /// conflict if any slot is migrating or importing.
    pub fn read(path: &str, zones: &ZoneArgs) -> Result<Self, CliError> {
        let zones = zones.read()?;
        let text = input::read(path)?;
        let is_json = text.trim_start().starts_with('{');
        let parse = if is_json { Self::from_topology } else { Self::from_nodes_text };
        let mut source = parse(text.as_bytes()).map_err(|error| error.context(input::name(path)))?;
        source.notes.extend(zones.assign(&mut source.nodes, &source.names));
        Ok(source)
    }

    /// Parses the output of `CLUSTER NODES`.
    pub fn from_nodes_text(text: &[u8]) -> Result<Self, CliError> {
        // `CLUSTER NODES` shows an empty host for a node that does not know its own address. Offline planning never
        // connects to the node, so a placeholder is enough.
        let default_host = Host::new("localhost")?;
        let imported = cluster_nodes::adopt(text, Some(&default_host)).map_err(|error| match &error {
            ParseError::Malformed { .. } => CliError::invalid(error.to_string()),
            ParseError::OpenSlot { .. } => CliError::conflict(error.to_string()),
        })?;
        Ok(Self {
            nodes: imported.nodes,
            names: imported.names,
            shards: imported.shards,
            table: imported.table,
            cluster_id: ClusterId::new(OFFLINE)?,
            version: Version::default(),
            notes: imported.notes,
        })
    }

    fn from_topology(text: &[u8]) -> Result<Self, CliError> {
        let body: TopologyBody = serde_json::from_slice(text)
            .map_err(|error| CliError::invalid(format!("invalid topology JSON: {error}")))?;
        let topology = Topology::try_from(body)?;
        // A move whose source still serves the slots is incomplete. A plan needs a settled owner for each slot.
        if let Some(moving) = topology.moving.iter().find(|moving| moving.serving == Serving::From) {
            let range = moving.range;
            let from = &moving.from;
            let to = &moving.to;
            return Err(CliError::conflict(format!("slots {range} are migrating from {from} to {to}")));
        }
        let mut nodes = Vec::new();
        let mut shards = Vec::new();
        for entry in topology.shards {
            let mut shard = Shard::new(entry.id, entry.primary.id.clone(), entry.weight);
            shard.state = entry.state;
            shard.replicas = entry.replicas.iter().map(|node| node.id.clone()).collect();
            shard.replicas.sort();
            nodes.push(entry.primary);
            nodes.extend(entry.replicas);
            shards.push(shard);
        }
        nodes.sort_by(|a, b| a.id.cmp(&b.id));
        let table = topology.table;
        let cluster_id = topology.cluster_id;
        let version = topology.version;
        Ok(Self { nodes, names: BTreeMap::new(), shards, table, cluster_id, version, notes: Vec::new() })
    }

    /// Finds the shard that `text` names. `text` is a shard ID, a unique ID prefix, or the ID or address of a node in
    /// the shard.
    pub fn shard(&self, text: &str) -> Result<ShardId, CliError> {
        let ids = self.shards.iter().map(|shard| shard.id.as_str());
        match resolve_prefix("shard", text, ids, Exit::NotFound) {
            // No shard ID matches, so try the nodes. An ambiguous prefix has another exit code, and is reported as it
            // is.
            Err(CliError::Exit(Exit::NotFound, message)) => {
                let node = self.node(text).ok();
                let shard = self.shards.iter().find(|shard| shard.nodes().any(|id| Some(id) == node.as_ref()));
                shard.map(|shard| shard.id.clone()).ok_or_else(|| CliError::invalid(message))
            }
            id => Ok(ShardId::new(id?)?),
        }
    }

    /// Resolves a node id, unique id prefix or `host:port`.
    pub fn node(&self, text: &str) -> Result<NodeId, CliError> {
        if let Some(node) = self.nodes.iter().find(|node| node.to_string() == normalize_address(text)) {
            return Ok(node.id.clone());
        }
        let ids = self.nodes.iter().map(|node| node.id.as_str());
        Ok(NodeId::new(resolve_prefix("node", text, ids, Exit::Invalid)?)?)
    }

    /// Returns whether the node is active, which means neither being drained nor declared lost. Only such a node can be
    /// promoted.
    #[must_use]
    pub fn serves(&self, node: &NodeId) -> bool {
        self.nodes.iter().any(|known| known.id == *node && known.state == NodeState::Active)
    }
}
