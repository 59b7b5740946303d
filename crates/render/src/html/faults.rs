//! The notice that lists the faults of a cluster or of one node, each with its remedy. `faults.html` calls the methods.
//!
//! A remedy that is a plan has a button. Once that plan is proposed, the notice leads to its review instead.

use std::collections::BTreeSet;

use askama::Template;
use askama::filters::HtmlSafe;
use slotkeeper_core::domain::{Address, Permission, RemedyStep};
use slotkeeper_core::wire::{FindingView, NodeRef, PlanView, WhoAmI};

use super::form::{Button, Buttons};
use super::text::Number as _;
use super::{ClusterSummary, Form, ShardIndex};
use crate::remedy::{DISCARD_LABEL, GIVE_UP_LABEL, REPAIR_LABEL, hint};

/// The notice lists this many faults unless the user asks for all.
const FAULTS_SHOWN: usize = 5;

#[derive(Template)]
#[template(path = "faults.html")]
pub(super) struct Faults<'a> {
    summary: &'a ClusterSummary,
    findings: Vec<&'a FindingView>,
    limit: usize,
    shards: &'a ShardIndex<'a>,
    user: &'a WhoAmI,
}

impl HtmlSafe for Faults<'_> {}

impl<'a> Faults<'a> {
    pub fn new(
        summary: &'a ClusterSummary,
        findings: Vec<&'a FindingView>,
        shards: &'a ShardIndex<'a>,
        user: &'a WhoAmI,
        form: &Form,
    ) -> Self {
        let limit = if form.text("all").is_some() { usize::MAX } else { FAULTS_SHOWN };
        Self { summary, findings, limit, shards, user }
    }

    fn shown(&self) -> &[&'a FindingView] {
        &self.findings[..self.limit.min(self.findings.len())]
    }

    fn heading(&self) -> &'static str {
        let is_unhealthy = self.findings.iter().any(|finding| finding.condition.is_some());
        if is_unhealthy { "Unhealthy nodes" } else { "Topology drift detected" }
    }

    /// Returns the steps of the remedies that no plan carries out yet.
    fn open_steps(&self) -> impl Iterator<Item = RemedyStep> {
        let open = self.findings.iter().filter(|finding| self.summary.find_repair(finding).is_none());
        open.flat_map(|finding| list_steps(finding))
    }

    /// Returns the nodes that the remedies offer to give up.
    fn lost_nodes(&self) -> BTreeSet<Address> {
        let lists =
            self.open_steps().filter_map(|step| if let RemedyStep::GiveUp { lost } = step { Some(lost) } else { None });
        lists.flatten().collect()
    }

    /// Returns a button for each remedy that is a plan.
    fn buttons(&self) -> Option<Buttons> {
        let offers = |wanted: RemedyStep| self.open_steps().any(|step| step == wanted);
        let mut buttons = Vec::new();
        if offers(RemedyStep::Repair) {
            buttons.push(Button::new("repair", REPAIR_LABEL, ""));
        }
        if offers(RemedyStep::DiscardStrayKeys) {
            buttons.push(Button::new("discard-stray-keys", DISCARD_LABEL, ""));
        }
        if !self.lost_nodes().is_empty() {
            buttons.push(Button::new("give-up", GIVE_UP_LABEL, ""));
        }
        if buttons.is_empty() {
            return None;
        }
        let buttons = buttons.into_iter().map(|button| button.require(self.user, Permission::Operate));
        Some(Buttons { buttons: buttons.collect() })
    }
}

fn list_steps(finding: &FindingView) -> Vec<RemedyStep> {
    finding.remedy().map(|remedy| remedy.steps()).unwrap_or_default()
}

/// Returns whether the request of `plan` is one of those that the remedy of `finding` offers.
pub(super) fn is_remedy_for(plan: &PlanView, finding: &FindingView) -> bool {
    let Some(request) = &plan.request else { return false };
    let drains = |address: &Address| {
        let mut nodes = plan.shards.iter().flat_map(|shard| shard.nodes.iter().zip(&shard.addresses));
        nodes.any(|(id, at)| at == address && request.drain.contains(&NodeRef::Id(id.clone())))
    };
    list_steps(finding).iter().any(|step| match step {
        RemedyStep::Repair => request.repair,
        RemedyStep::DiscardStrayKeys => request.discard_stray_keys,
        RemedyStep::GiveUp { lost } | RemedyStep::Replace { lost } => lost.iter().all(drains),
        _ => false,
    })
}
