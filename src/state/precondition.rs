//! Makes a command depend on the revision of a resource, for optimistic concurrency control.
//!
//! The API returns the revision of a cluster, node, shard or plan as its `ETag`. If a request has an `If-Match` header,
//! its command carries a [`Precondition`]. The state machine checks that when it applies the command, so no other write
//! can come in between.

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{NodeId, PlanId, Rejection, ShardId};

use super::Cluster;
use super::apply::check_revision;

/// The revision that a resource must have when a command is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precondition {
    /// The resource.
    pub resource: Resource,
    /// The expected revision.
    pub revision: u64,
}

/// A part of a cluster that has a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    /// The cluster's configuration.
    Cluster,
    /// A node.
    Node(NodeId),
    /// A shard.
    Shard(ShardId),
    /// A plan and its rollout.
    Plan(PlanId),
}

impl Precondition {
    /// Compares the resource's revision in `cluster` with the expected one.
    ///
    /// # Errors
    /// Returns [`Rejection::RevisionMismatch`], or [`Rejection::NotFound`] if the resource does not exist.
    pub fn check(&self, cluster: &Cluster) -> Result<(), Rejection> {
        let (what, id, actual) = match &self.resource {
            Resource::Cluster => ("cluster", cluster.name.as_str(), Some(cluster.revision)),
            Resource::Node(id) => {
                // `departed` lists the nodes that were recently removed by a drain request. Such a node has the
                // revision 0, so a request with its old `ETag` fails with a mismatch instead of "not found".
                let departed = || cluster.departed.iter().any(|(_, node)| node.id == *id).then_some(0);
                ("node", id.as_str(), cluster.nodes.get(id).map(|node| node.revision).or_else(departed))
            }
            Resource::Shard(id) => ("shard", id.as_str(), cluster.shards.get(id).map(|shard| shard.revision)),
            Resource::Plan(id) => ("plan", id.as_str(), cluster.plans.get(id).map(|record| record.revision)),
        };
        check_revision(what, &id, actual.ok_or_else(|| Rejection::not_found(what, &id))?, Some(self.revision))
    }
}
