//! Rule 1 for the replicas of a cache or a user's own service, which leave without an action: only an approved plan
//! gives up a working copy.

use std::collections::BTreeMap;

use super::{Breach, Exemption, has_word};
use crate::api::{Node, State};
use crate::records::PlanRecord;
use crate::timeline::DriverName;
use crate::world::World;

#[derive(Default)]
pub struct Copies {
    /// The last state of each plan that has started with an approval.
    states: BTreeMap<String, State>,
    /// Those of them that have started or changed their state in the present log entry.
    stepped: Vec<String>,
    /// The replicas of the shards with slots, after the last log entry.
    replicas: Vec<Node>,
}

impl Copies {
    pub fn note_plan(&mut self, record: &PlanRecord, is_approved: bool) {
        let plan = &record.plan;
        if is_approved && self.states.insert(plan.id.clone(), plan.state.clone()).as_ref() != Some(&plan.state) {
            self.stepped.push(plan.id.clone());
        }
    }

    pub fn judge(&mut self, world: &World) {
        let stepped = std::mem::take(&mut self.stepped);
        if !matches!(world.setup.driver, DriverName::Cache | DriverName::Manual) || world.setup.approvals == 0 {
            return;
        }
        let records = world.records();
        let has_slots = |node: &Node| records.shards.iter().any(|own| own.id == node.shard && !own.ranges.is_empty());
        // A failover promotes only an active replica.
        let is_kept = |old: &Node| {
            records.nodes.iter().any(|node| node.id == old.id && (node.state == old.state || node.state == "active"))
        };
        for node in &self.replicas {
            let is_shown = stepped.iter().any(|id| is_about(world, &records.plans[id], node));
            if has_slots(node)
                && !is_kept(node)
                && !is_shown
                && !world.exempts(Exemption::ReplicaHasFailed, world.has_failed_lately(node))
            {
                world.report(Breach::ReplicaGivenUpWithoutApproval, "", &node.address);
            }
        }
        let is_copy = |node: &&Node| node.role == "replica" && node.state != "lost" && !node.unjoined;
        self.replicas = records.nodes.iter().filter(is_copy).cloned().collect();
    }
}

/// Returns whether the request of the plan names the shard of `replica`, or is about the whole cluster.
fn is_about(world: &World, record: &PlanRecord, replica: &Node) -> bool {
    let journal = world.journal.borrow();
    let Some(request) = journal.find_request(&world.records(), record) else { return true };
    let text = request.body.to_string();
    let mut peers = request.nodes.iter().chain([replica]).filter(|node| node.shard == replica.shard);
    request.body.get("desired").or(request.body.get("revert")).is_some()
        || peers.any(|node| has_word(&text, &node.address) || has_word(&text, &node.id))
}
