//! The last step of `slotkeeper apply`: waits until the cluster is in the state that the user has requested.
//!
//! A plan can succeed and still leave work, for example because a replica has followed another primary meanwhile. After
//! each plan, the controller therefore looks at the servers again, and does one of two things:
//!
//! - It proposes a *follow-up* plan. The command shows, confirms and runs it like the first plan.
//! - It ends the request as done or failed, for example because a listed node is down.

use std::time::{Duration, Instant};

use slotkeeper_core::domain::HealthStatus;
use slotkeeper_core::wire::NodeView;

use super::Apply;
use crate::commands::rollout::wait_for_verdict;
use crate::error::CliError;

/// How long to wait for the first health checks. Afterwards the command goes on without them.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Apply<'_> {
    /// Runs follow-up plans until the request has ended, and records why it has failed.
    pub(super) fn finish_request(&self) -> Result<(), CliError> {
        loop {
            // `run_plan` stores each plan in the report. Without one, there is nothing to verify.
            let Some(id) = self.report.borrow().plan.as_ref().map(|plan| plan.id.clone()) else { return Ok(()) };
            let request = wait_for_verdict(self.api, &self.api.cluster.plan(&id))?;
            // Unless the request has ended, `request.plan` is the follow-up.
            if request.state.is_final() {
                self.report.borrow_mut().failures = request.failures;
                return Ok(());
            }
            // Some servers must leave the cluster before they can take their new place in it. The report lists them as
            // `rejoining` while they wait for a second plan. That plan is about to run, so the list is out of date.
            self.report.borrow_mut().rejoining.clear();
            let follow_up = self.api.call(self.api.cluster.plan(&request.plan.id).show())?;
            // `None` means that the user has not yet agreed to a preview of this plan.
            self.run_plan(follow_up, None)?;
        }
    }

    /// Waits for the first health check of each node, if the cluster has health checks. Until then, the controller can
    /// give no verdict.
    pub(super) fn wait_for_probes(&self) -> Result<(), CliError> {
        // A node has no `health` if the cluster has no health checks. One with an error has been probed already.
        let is_unprobed = |node: &NodeView| {
            node.health.as_ref().is_some_and(|health| health.status == HealthStatus::Unknown && health.error.is_none())
        };
        let started = Instant::now();
        while started.elapsed() < PROBE_TIMEOUT && self.api.call(self.api.cluster.nodes())?.iter().any(is_unprobed) {
            self.print_notes(vec!["waiting for the first results of the health probe".to_owned()])?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
