//! Recovery of slots that a former primary still owns.
//!
//! A primary can save a new slot to `nodes.conf` and fail before announcing it. Its replica then takes over every other
//! slot, and the former primary restarts as a second primary of the shard, with the only copy of the new slot. The
//! driver recovers such slots with an ordinary migration whose source is the former primary.

use super::links::Links;
use super::ownership::probe_reported_owners;
use super::sight::{Fault, Sight, members, primary};
use super::soon::{self, until_ms};
use super::steps::{Set, set_slot};
use super::value::command;
use crate::cluster_nodes::Flag;
use crate::domain::{Node, NodeId, Slot, TopologyShard};
use crate::driver::Job;

/// A migration from a former primary of the source or target shard to the current primary of the target shard.
pub(super) struct Recovery {
    /// The former primary, as a shard of its own.
    pub(super) from: TopologyShard,
    /// The target shard without the former primary.
    pub(super) to: TopologyShard,
    pub(super) slots: Vec<Slot>,
    target: Sight,
    /// The node that replaced the former primary.
    successor: NodeId,
}

impl Recovery {
    /// Finds a former primary that owns some of `slots`. Returns `None` if there is none or a node is unreachable; the
    /// ownership invariant protects the keys in the latter case.
    pub(super) async fn find(
        links: &Links,
        job: &Job,
        from: &TopologyShard,
        to: &TopologyShard,
        slots: &[Slot],
    ) -> Option<Self> {
        if from.replicas.is_empty() && to.replicas.is_empty() {
            return None;
        }
        let (source, target) = futures::join!(
            primary(links, Some(&job.cluster), from, &from.primary.id, &[]),
            primary(links, Some(&job.cluster), to, &to.primary.id, &[]),
        );
        let (source, target) = (source.ok(), target.ok()?);
        // A source that has lost its last slot may have become a replica.
        if source.is_none() && !target.has_as_replicas(from) {
            return None;
        }
        let probes: Vec<&Sight> = source.iter().chain([&target]).collect();
        probe_reported_owners(links, job, &probes, slots).await.into_iter().find_map(|owner| {
            let includes_owner = |shard: &TopologyShard| members(shard).any(|node| node.id == owner.id);
            let (shard, successor) = if includes_owner(to) { (to, &target) } else { (from, source.as_ref()?) };
            let slots: Vec<Slot> = slots.iter().copied().filter(|slot| owner.owns(*slot)).collect();
            // During a failover, both nodes briefly claim the same slots. The servers resolve that without help.
            let is_settled = !owner.owned().any(|slot| successor.owns(slot));
            let is_replica = |node: &&Node| node.id != owner.id && node.id != target.id;
            (includes_owner(shard) && is_settled && !slots.is_empty()).then(|| Self {
                from: TopologyShard { primary: owner.node.clone(), replicas: Vec::new(), ..shard.clone() },
                to: TopologyShard {
                    primary: target.node.clone(),
                    replicas: members(to).filter(is_replica).cloned().collect(),
                    ..to.clone()
                },
                slots,
                target: target.clone(),
                successor: successor.id.clone(),
            })
        })
    }

    /// Points the imports that an earlier attempt opened at the former primary. An importing node ignores gossip about
    /// the slot, so it does not learn the owner in any other way.
    pub(super) async fn redirect_imports(&self, links: &Links, job: &Job) -> Result<(), Fault> {
        let owner = &self.from.primary.id;
        let mut commands = Vec::new();
        for &slot in &self.slots {
            if matches!(self.target.view.flag(slot), Some(Flag::Importing(_))) {
                commands.extend([set_slot(slot, Set::Node(owner)), set_slot(slot, Set::Importing(owner))]);
            }
        }
        if commands.is_empty() {
            return Ok(());
        }
        let link = links.shared(&job.cluster, &self.target.node).await?;
        job.lease.held().await;
        for reply in soon::ask(&link, &self.target, until_ms(&self.target), commands).await? {
            reply.map_err(|error| link.answered(error))?;
        }
        Ok(())
    }

    /// Makes the former primary a replica of its successor. The server refuses while it still has slots or keys.
    pub(super) async fn reattach(&self, links: &Links, job: &Job) -> Result<(), Fault> {
        let link = links.shared(&job.cluster, &self.from.primary).await?;
        job.lease.held().await;
        link.call(&command(&["CLUSTER", "REPLICATE", self.successor.as_str()])).await?;
        Ok(())
    }
}
