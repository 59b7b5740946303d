//! The page of one node in the web console. `node.html` calls the methods.
//!
//! It shows the node's load and its condition, such as healthy or unreachable. Its buttons lead to a maintenance, to a
//! drain and to its removal.

use askama::Template;
use slotkeeper_core::domain::{Condition, NodeState, Permission};
use slotkeeper_core::wire::{FindingView, LoadHistoryView, NodeRole, NodeStatusView, NodeView, ShardView, WhoAmI};

use super::faults::Faults;
use super::form::{Button, Buttons};
use super::load::LoadCharts;
use super::text::{Number, ToHtml, Words};
use super::{ClusterSummary, Form, ShardIndex, review_path};
use crate::format::duration;
use crate::remedy::hint;

#[derive(Template)]
#[template(path = "node.html")]
pub struct NodePage<'a> {
    pub summary: ClusterSummary,
    pub node: NodeView,
    pub shard: ShardView,
    pub history: LoadHistoryView,
    pub shards: ShardIndex<'a>,
    pub user: &'a WhoAmI,
    pub form: &'a Form,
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
        Some(LoadCharts::new(self.node.status.as_ref()?.current_load(), &self.history, self.summary.now))
    }

    fn findings(&self) -> Vec<&FindingView> {
        self.summary.health.drift().iter().filter(|finding| finding.nodes.first() == Some(&self.node.id)).collect()
    }

    fn faults(&self) -> Faults<'_> {
        Faults::new(&self.summary, self.findings(), &self.shards, self.user, self.form)
    }

    fn buttons(&self) -> Buttons {
        let name = &self.summary.cluster.name;
        let cluster = format!("/ui/clusters/{name}");
        // A query must not contain the brackets of an IPv6 address.
        let address = self.node.address.to_string().replace('[', "%5B").replace(']', "%5D");
        // `Button::new` takes the name of the operation, the label and the style. The empty style is the default one.
        let mut buttons = Vec::new();
        let is_polled = self.node.status.is_some();
        if is_polled {
            let href = format!("{cluster}/maintenance?name={address}");
            buttons.push(Button::new("maintenance", "Maintenance", "").link_to(href));
        }
        // A node with faults of its own leads only to a plan for them.
        let repair = match self.findings().first() {
            Some(finding) => self.summary.find_repair(finding),
            None => self.summary.repairs.first(),
        };
        if let Some(plan) = repair {
            let review = Button::new("review", "Review the urgent plan", "primary");
            buttons.push(review.link_to(review_path(name, &plan.id)));
            return Buttons { buttons };
        }
        let serves_slots = self.node.role == NodeRole::Primary && self.shard.slots > 0;
        // Neither a drain nor a removal could start. The faults have the remedy.
        if serves_slots && self.summary.health.is_dead(&self.node.id) {
            return Buttons { buttons };
        }
        if self.node.state == NodeState::Active {
            let field = if self.shards.is_plain() { "drain_shards" } else { "drain" };
            let drain = Button::new("drain", "Drain node", "").link_to(format!("{cluster}/new-plan?{field}={address}"));
            buttons.push(drain.require(self.user, Permission::Operate));
        }
        let remove = Button::new("remove", "Remove node", "danger")
            .page_of(&format!("{cluster}/nodes/{}", self.node.id))
            .disable_if(serves_slots, "A node that serves slots must be drained before it is removed.");
        buttons.push(remove.require(self.user, Permission::Operate));
        Buttons { buttons }
    }
}
