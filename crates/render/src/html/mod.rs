//! Renders the pages of the web console and of `-o html` from `wire` types. The templates are in `templates/`.
//!
//! Templates escape every value. Only the output of another template, `text::Markup` and the embedded assets bypass
//! the escaping.

mod action_text;
mod cluster;
mod decision;
mod faults;
mod flows;
mod form;
mod health;
mod history;
mod layout;
mod load;
mod maintenance;
mod node;
mod overview;
mod pages;
mod review;
mod rollout;
mod shards;
mod slot;
mod slot_map;
mod summary;
pub(crate) mod text;
mod title;

pub use cluster::ClusterPage;
pub use form::Form;
pub use health::ClusterCheck;
pub use layout::{PageLayout, RenderedPage};
pub use load::HotSlots;
pub use maintenance::MaintenancePage;
pub use node::NodePage;
pub use overview::Overview;
pub use pages::{Admin, Audit, Confirm, Diff, ErrorPage, Export, NewPlan, SignIn};
pub use review::{Mode, Review, Reviewer};
pub use rollout::RolloutPage;
pub use shards::ShardIndex;
pub use slot::SlotPage;
pub use summary::ClusterSummary;
pub use title::stored_plan_title;

/// The stylesheet of all pages.
pub const STYLESHEET: &str = include_str!("assets/console.css");
/// The ES module that updates pages live.
pub const SCRIPT: &str = include_str!("assets/console.js");
/// The logo, as SVG.
pub const ICON: &str = include_str!("assets/icon.svg");

/// Returns the URL path of a plan's review page.
#[must_use]
pub fn review_path(cluster: &slotkeeper_core::domain::ClusterName, plan: &slotkeeper_core::domain::PlanId) -> String {
    format!("/ui/clusters/{cluster}/plans/{plan}")
}
