//! The page of one node in the web console. `node.html` calls the methods.
//!
//! It shows the node's load and its condition, such as healthy or unreachable. Its buttons lead to a maintenance, to a
//! drain and to its removal.

use askama::Template;
use slotkeeper_core::domain::{Condition, Instant, NodeState, Permission};
use slotkeeper_core::wire::{
    ClusterView, LoadHistoryView, NodeRole, NodeStatusView, NodeView, PlanItem, ShardView, WhoAmI,
};

use super::cluster::find_urgent_review;
use super::form::{Button, Buttons};
use super::load::LoadCharts;
use super::review_path;
use super::text::{Number, ToHtml, Words};
use crate::format::duration;
use crate::remedy::hint;

#[derive(Template)]
#[template(path = "node.html")]
pub struct NodePage<'a> {
    pub cluster: ClusterView,
    pub node: NodeView,
    pub shard: ShardView,
    pub history: LoadHistoryView,
    /// The plans of the cluster that need approvals.
    pub proposed: Vec<PlanItem>,
    pub now: Instant,
    pub user: &'a WhoAmI,
}

/// Returns the labels of a node: its condition or the result of its health checks, its state unless that is active,
/// and its maintenance.
pub(super) fn badges(node: &NodeView) -> Vec<&'static str> {
    // Only Redis Cluster nodes have a `status`, from the controller's polls. A node has `health` if its cluster has
    // health checks configured.
    let condition = node.status.as_ref().map(|status| status.condition.as_str());
    let probed = node.health.as_ref().map(|health| health.status.as_str());
    let state = match node.state {
        NodeState::Active => None,
        NodeState::Draining => Some("draining"),
        NodeState::Lost => Some("lost"),
    };
    let maintenance = node.maintenance.then_some("maintenance");
    [condition.or(probed), state, maintenance].into_iter().flatten().collect()
}

impl NodePage<'_> {
    fn problem(&self) -> Option<&NodeStatusView> {
        self.node.status.as_ref().filter(|status| status.condition != Condition::Healthy)
    }

    fn charts(&self) -> Option<LoadCharts> {
        Some(LoadCharts::new(self.node.status.as_ref()?.current_load(), &self.history, self.now))
    }

    fn buttons(&self) -> Buttons {
        let cluster = format!("/ui/clusters/{}", self.cluster.name);
        let id = &self.node.id;
        // `Button::new` takes the name of the operation, the label and the style. The empty style is the default one.
        let mut buttons = Vec::new();
        let is_polled = self.node.status.is_some();
        if is_polled {
            buttons.push(
                Button::new("maintenance", "Maintenance", "").link_to(format!("{cluster}/maintenance?name={id}")),
            );
        }
        if let Some(plan) = find_urgent_review(&self.proposed) {
            buttons.push(
                Button::new("review", "Review the urgent plan", "primary")
                    .link_to(review_path(&self.cluster.name, &plan.id)),
            );
            return Buttons { buttons };
        }
        if self.node.state == NodeState::Active {
            let drain = Button::new("drain", "Drain node", "").link_to(format!("{cluster}/new-plan?drain={id}"));
            buttons.push(drain.require(self.user, Permission::Operate));
        }
        let serves_slots = self.node.role == NodeRole::Primary && self.shard.slots > 0;
        let remove = Button::new("remove", "Remove node", "danger")
            .page_of(&format!("{cluster}/nodes/{id}"))
            .disable_if(serves_slots, "A node that serves slots must be drained before it is removed.");
        buttons.push(remove.require(self.user, Permission::Operate));
        Buttons { buttons }
    }
}
