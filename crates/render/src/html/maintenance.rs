//! The page of the web console that begins, lists and ends maintenance. `maintenance.html` calls the methods.
//!
//! A maintenance is `requested` while the controller switches its primaries over, then `granted`, and `restoring` while
//! the former primaries take over again.

use askama::Template;
use slotkeeper_core::domain::{Condition, HealthStatus, Instant, MaintenanceState, Permission};
use slotkeeper_core::wire::{ClusterView, MaintenanceView, NodeView, PlanItem, WhoAmI};

use super::Form;
use super::form::{Button, Buttons};
use super::text::{ToHtml, Words};

#[derive(Template)]
#[template(path = "maintenance.html")]
pub struct MaintenancePage<'a> {
    pub cluster: ClusterView,
    pub plans: Vec<PlanItem>,
    pub nodes: Vec<NodeView>,
    pub now: Instant,
    pub user: &'a WhoAmI,
    pub form: &'a Form,
}

/// Returns the plan of `maintenance`, while that can still act.
fn find_pending_plan<'a>(maintenance: &MaintenanceView, plans: &'a [PlanItem]) -> Option<&'a PlanItem> {
    plans.iter().find(|plan| maintenance.plan.as_ref() == Some(&plan.id) && plan.state.can_act())
}

/// Returns whether only a repeated request keeps `maintenance` from going on.
pub(super) fn awaits_continue(maintenance: &MaintenanceView, plans: &[PlanItem]) -> bool {
    maintenance.state == MaintenanceState::Requested && find_pending_plan(maintenance, plans).is_none()
}

fn is_healthy(node: &NodeView) -> bool {
    node.status.as_ref().is_none_or(|status| status.condition == Condition::Healthy)
        && node.health.as_ref().is_none_or(|health| health.status == HealthStatus::Healthy)
}

impl MaintenancePage<'_> {
    fn pending_plan(&self, maintenance: &MaintenanceView) -> Option<&PlanItem> {
        find_pending_plan(maintenance, &self.plans)
    }

    /// Returns an unhealthy node that has left a node of a maintenance as the only copy of its shard.
    fn find_failed_copy(&self, maintenance: &MaintenanceView) -> Option<&NodeView> {
        if maintenance.state != MaintenanceState::Granted && !awaits_continue(maintenance, &self.plans) {
            return None;
        }
        let mut own = self.nodes.iter().filter(|node| maintenance.addresses.contains(&node.address));
        own.find_map(|node| {
            let mut others = self.nodes.iter().filter(|other| other.shard == node.shard && !other.maintenance);
            if others.clone().any(is_healthy) { None } else { others.next() }
        })
    }

    fn may_stop(&self, maintenance: &MaintenanceView) -> bool {
        maintenance.state == MaintenanceState::Granted && self.find_failed_copy(maintenance).is_none()
    }

    /// Disables `buttons` unless the user may begin and end maintenance.
    fn require(&self, buttons: Vec<Button>) -> Buttons {
        Buttons { buttons: buttons.into_iter().map(|button| button.require(self.user, Permission::Maintain)).collect() }
    }

    fn begin_button(&self) -> Buttons {
        self.require(vec![Button::new("begin", "Begin maintenance", "primary")])
    }

    /// Returns the buttons of one maintenance. The first argument of a button is the `op` that its form submits.
    fn buttons_of(&self, maintenance: &MaintenanceView) -> Buttons {
        let end = Button::new("end", "End", "");
        let restore = Button::new("restore", "End and restore primaries", "");
        self.require(match maintenance.state {
            MaintenanceState::Requested => {
                // The request of another principal would begin a second maintenance.
                let is_foreign = maintenance.by.id() != self.user.principal.id();
                let reason = format!("Only {} can continue it.", maintenance.by);
                let resume = Button::new("continue", "Continue", "primary").disable_if(is_foreign, &reason);
                vec![resume, Button::new("end", "Cancel", "")]
            }
            MaintenanceState::Granted => vec![end, restore, Button::new("force", "End without waiting", "danger")],
            MaintenanceState::Restoring => vec![restore, end],
        })
    }
}
