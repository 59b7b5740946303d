//! The last step of `slotkeeper apply`: waits until the user's request is fulfilled.
//!
//! A plan can succeed and still leave work, for example because a replica has followed another primary meanwhile. After
//! each rollout, the controller therefore looks at the servers again. It either gives its *verdict*, with a *shortfall*
//! for each part of the request that is not fulfilled, or proposes a *follow-up* plan. The command shows, confirms and
//! runs a follow-up like the first plan.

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
    /// Runs follow-up plans until the request has a verdict, and records its shortfalls.
    pub(super) fn finish_request(&self) -> Result<(), CliError> {
        loop {
            // `self.outcome` is the command's own report. Its `plan` is the last plan that has run, and `run_plan` sets
            // it.
            let Some(id) = self.outcome.borrow().plan.as_ref().map(|plan| plan.id.clone()) else { return Ok(()) };
            let outcome = wait_for_verdict(self.api, &self.api.cluster.plan(&id))?;
            // The request is done or has failed. Otherwise, `outcome.plan` is the follow-up.
            if outcome.status.is_final() {
                self.outcome.borrow_mut().shortfalls = outcome.shortfalls;
                return Ok(());
            }
            // `rejoining` lists the servers that the first plan removes, so that the follow-up can add them elsewhere.
            self.outcome.borrow_mut().rejoining.clear();
            let follow_up = self.api.call(self.api.cluster.plan(&outcome.plan.id).show())?;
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
