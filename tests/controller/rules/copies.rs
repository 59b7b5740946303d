//! Rule 1 for the replicas of a cache, which leave without an action: only an approved plan gives up a working copy.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{Node, State};
use crate::model::ServerNumber;
use crate::records::PlanRecord;
use crate::timeline::DriverName;
use crate::world::World;

#[derive(Default)]
pub struct Copies {
    /// The last state of each plan that has started with an approval.
    states: BTreeMap<String, State>,
    /// Whether such a plan has started or changed its state in the present log entry.
    has_approved_step: bool,
    /// The servers that have been down at some time, so that the controller may take them for useless.
    silent: BTreeSet<ServerNumber>,
    /// The replicas of the shards with slots, after the last log entry.
    replicas: Vec<Node>,
}

impl Copies {
    pub fn note_plan(&mut self, record: &PlanRecord, is_approved: bool) {
        if is_approved {
            let before = self.states.insert(record.plan.id.clone(), record.plan.state.clone());
            self.has_approved_step |= before.as_ref() != Some(&record.plan.state);
        }
    }

    pub fn judge(&mut self, world: &World) {
        let has_approved_step = std::mem::take(&mut self.has_approved_step);
        if world.setup.driver != DriverName::Cache || world.setup.approvals == 0 {
            return;
        }
        let records = world.records();
        let has_slots = |node: &Node| records.shards.iter().any(|own| own.id == node.shard && !own.ranges.is_empty());
        // A failover promotes only an active replica.
        let is_kept = |old: &Node| {
            records.nodes.iter().any(|node| node.id == old.id && (node.state == old.state || node.state == "active"))
        };
        for node in &self.replicas {
            let is_working = node.server().is_some_and(|server| !self.silent.contains(&server));
            if is_working && has_slots(node) && !is_kept(node) && !has_approved_step {
                world.report(1, "replica-given-up-without-approval", &node.address);
            }
        }
        let down = records.nodes.iter().filter(|node| !world.servers.read().answers(&node.address));
        self.silent.extend(down.filter_map(Node::server));
        let is_copy = |node: &&Node| node.role == "replica" && node.state != "lost" && !node.unjoined;
        self.replicas = records.nodes.iter().filter(is_copy).cloned().collect();
    }
}
