//! Chooses the steps of `slotkeeper maintenance roll`, and their order.
//!
//! A *step* restarts one node or host during a *maintenance*, in which the controller has reserved those nodes (the
//! maintenance's `target`). `self.progress` has the nodes that are `done`, and the `current` step if one has begun.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{MaintenanceTarget, NodeState, ShardId};
use slotkeeper_core::wire::{MaintenanceView, NodeRole, NodeView};

use super::Roll;
use super::step::RollStep;
use crate::commands::maintenance::format_command;
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::session::Session;

impl Roll<'_> {
    /// Returns the remaining steps: first one that has begun, and then those with the fewest primaries.
    ///
    /// # Errors
    /// Fails if a step has every node of a shard, or a node that is in another maintenance, so that the roll does not
    /// stop halfway for those reasons.
    pub(super) fn list_remaining_steps(&self) -> Result<Vec<RollStep>, CliError> {
        let Session { api, settings, .. } = self.session;
        let mut nodes = api.call(api.cluster.nodes())?;
        let begun = api.call(api.cluster.show())?.maintenance;
        let own_maintenance = self.find_own_maintenance(&begun);
        nodes.retain(|node| takes_part(node, own_maintenance));
        nodes.sort_by(|one, other| one.address.cmp(&other.address));

        let mut steps = self.group_into_steps(&nodes, own_maintenance);
        steps.retain(|step| !step.ids().is_subset(&self.progress.done));

        let shards = api.call(api.cluster.shards())?;
        let owners: BTreeSet<&ShardId> = shards.iter().filter(|shard| shard.slots > 0).map(|shard| &shard.id).collect();
        for step in &steps {
            require_copy_outside_step(step, &nodes, &owners)?;
        }
        // `ordered` starts with the step that has begun, if there is one. Its maintenance belongs to this roll.
        let (mut ordered, mut new_steps): (Vec<_>, Vec<_>) =
            steps.into_iter().partition(|step| self.find_current(step).is_some());
        for step in &new_steps {
            require_no_other_maintenance(step, &begun, settings)?;
        }
        new_steps.sort_by_cached_key(|step| (step.count_primaries(), step.nodes[0].address.clone()));
        ordered.append(&mut new_steps);
        Ok(ordered)
    }

    /// Returns the maintenance of the step that this roll has begun but not finished.
    fn find_own_maintenance<'m>(&self, begun: &'m [MaintenanceView]) -> Option<&'m MaintenanceView> {
        let current = self.progress.current.as_ref()?;
        begun.iter().find(|maintenance| maintenance.target == current.target)
    }

    fn group_into_steps(&self, nodes: &[NodeView], own_maintenance: Option<&MaintenanceView>) -> Vec<RollStep> {
        let mut groups: BTreeMap<MaintenanceTarget, Vec<NodeView>> = BTreeMap::new();
        for node in nodes {
            groups.entry(self.choose_target(node, own_maintenance)).or_default().push(node.clone());
        }
        groups.into_iter().map(|(target, nodes)| RollStep { target, nodes }).collect()
    }

    /// Returns the target of the maintenance in which `node` restarts: the node itself, or its host.
    fn choose_target(&self, node: &NodeView, own_maintenance: Option<&MaintenanceView>) -> MaintenanceTarget {
        let target = if self.args.is_per_node() {
            MaintenanceTarget::Node(node.id.clone())
        } else {
            MaintenanceTarget::Host(node.address.host.clone())
        };
        match own_maintenance {
            // A server can lose its ID in the restart, but its maintenance still goes by the old ID.
            Some(own) if own.addresses.contains(&node.address) && own.target.kind() == target.kind() => {
                own.target.clone()
            }
            _ => target,
        }
    }
}

/// Returns whether the roll restarts `node`. It skips the nodes that an operator has declared lost, and those that wait
/// for a plan to join them to the cluster (`unjoined`).
fn takes_part(node: &NodeView, own_maintenance: Option<&MaintenanceView>) -> bool {
    if node.state == NodeState::Lost {
        return false;
    }
    // A server that has lost its ID in this roll's restart appears as a node that has yet to join.
    !node.unjoined || own_maintenance.is_some_and(|own| own.addresses.contains(&node.address))
}

/// Fails if `step` would stop all nodes of a shard in `owners`, the shards that own slots.
fn require_copy_outside_step(step: &RollStep, nodes: &[NodeView], owners: &BTreeSet<&ShardId>) -> Result<(), CliError> {
    let ids = step.ids();
    let has_copy = |shard: &ShardId| nodes.iter().any(|node| node.shard == *shard && !ids.contains(&node.id));
    let mut primaries = step.nodes.iter().filter(|node| node.role == NodeRole::Primary && owners.contains(&node.shard));
    let Some(primary) = primaries.find(|node| !has_copy(&node.shard)) else { return Ok(()) };
    let has_replica = step.nodes.iter().any(|node| node.shard == primary.shard && node.id != primary.id);
    let reason = if has_replica {
        "all of its nodes are on one host; with {port}, the command runs once per node"
    } else {
        "it has no replica"
    };
    Err(CliError::conflict(format!("the shard of {} cannot restart without an outage: {reason}", primary.address)))
}

/// Fails if a node of `step` is in one of the maintenances in `begun`, whose owner may be working on it.
fn require_no_other_maintenance(
    step: &RollStep,
    begun: &[MaintenanceView],
    settings: &Settings,
) -> Result<(), CliError> {
    for address in step.nodes.iter().map(|node| node.address.clone()) {
        if let Some(maintenance) = begun.iter().find(|maintenance| maintenance.addresses.contains(&address)) {
            let end = format_command("end", maintenance, settings);
            let owner = &maintenance.by;
            return Err(CliError::conflict(format!("{address} is in a maintenance of {owner}\n  to end that: {end}")));
        }
    }
    Ok(())
}
