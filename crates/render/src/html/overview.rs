//! The start page of the web console: what needs a user's attention, all clusters, and the controllers.
//!
//! The template `overview.html` calls the methods, and uses some of the imports.

use askama::Template;
use slotkeeper_core::domain::DriverKind;
use slotkeeper_core::wire::{MemberRole, MemberView};

use super::maintenance::awaits_continue;
use super::summary::{ClusterSummary, Item, Priority};
use super::text::{Number as _, ToHtml as _, Words as _};
use crate::short_ids::ShortIds;

#[derive(Template)]
#[template(path = "overview.html")]
pub struct Overview {
    pub clusters: Vec<ClusterSummary>,
    pub members: Vec<MemberView>,
}

impl Overview {
    /// Lists the plans and problems that need a user's attention, most urgent first.
    fn attention(&self) -> Vec<Item> {
        let mut items = Vec::new();
        for summary in &self.clusters {
            let name = &summary.cluster.name;
            items.extend(summary.plans.iter().filter_map(|plan| summary.plan_needing_attention(plan)));
            for maintenance in &summary.cluster.maintenance {
                let (priority, wait) = if awaits_continue(maintenance, &summary.plans) {
                    (Priority::WaitingPlan, "Waits for Continue · ")
                } else {
                    (Priority::Information, "")
                };
                items.push(Item {
                    badge: maintenance.state.as_str().badge(),
                    priority,
                    title: format!("Maintenance of {}", maintenance.title()),
                    detail: format!("{wait}{name} · by {}", maintenance.by),
                    href: format!("/ui/clusters/{name}/maintenance"),
                    created_at: Some(maintenance.began_at),
                });
            }
            items.extend(summary.most_urgent_problem());
        }
        for item in &mut items {
            let detail = ShortIds::within([item.detail.as_str()]).shorten(&item.detail);
            item.detail = detail;
        }
        items.sort_by_key(|item| item.priority);
        items
    }
}
