//! The steps of `slotkeeper apply` that deal with the aftermath of an interrupted run.
//!
//! With `--seed`, a *local* controller runs inside the command, and dies with it. What it has set in motion can go on:
//! an atomic slot migration, or the gossip about a server that it has reset. A plan made meanwhile would start from a
//! state that is about to change, so `Apply::run` calls the waits in this file before it plans. None of them applies to
//! a controller group, which keeps running between commands.
//!
//! A *rollout* is the execution of a plan. `HealthSummary` has the *findings* of `slotkeeper check`, which compares the
//! servers with the controller's recorded topology. A finding can have a *remedy*, whose steps say what to do.

use std::time::{Duration, Instant};

use slotkeeper_core::domain::{Activity, FindingCode, PlanState, RemedyStep};
use slotkeeper_core::wire::{FindingView, PlanRequest};

use super::Apply;
use crate::commands::check::HealthSummary;
use crate::commands::rollout::wait_for_verdict;
use crate::error::CliError;
use crate::term::output::warn_line;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for atomic migrations. Afterwards the command goes on, and the controller refuses the plan if one
/// is still running (the check `other-migration`).
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(600);
/// Twice the default `cluster-node-timeout` of Redis, after which nodes consider a silent peer failed.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(30);
const GOSSIP_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Apply<'_> {
    /// Waits for the atomic migrations that are running. They outlive the process that has started them.
    pub(super) fn wait_for_atomic_migrations(&self) {
        if self.args.dry_run {
            return;
        }
        let Some(local) = &self.session.local else { return };
        let Some(migration) = local.find_atomic_migration() else { return };
        let started = Instant::now();
        self.settings.output.while_waiting(&format!("waiting for {migration}"), || {
            while started.elapsed() < MIGRATION_TIMEOUT && local.find_atomic_migration().is_some() {
                std::thread::sleep(POLL_INTERVAL);
            }
        });
    }

    /// Waits until a local controller has given its verdict on the last rollout, which says whether the request is
    /// fulfilled. The controller could otherwise propose a follow-up plan while the command reads the cluster.
    pub(super) fn wait_for_earlier_verdict(&self) -> Result<(), CliError> {
        let api = self.api;
        if self.session.is_local()
            && let Some(newest) = api.call(api.cluster.plans())?.first()
            && newest.state == PlanState::Running(Activity::Verifying)
        {
            wait_for_verdict(api, &api.cluster.plan(&newest.id))?;
        }
        Ok(())
    }

    /// Waits until the other nodes have noticed that an interrupted removal has reset a server.
    ///
    /// A removal first resets the server, and then makes the other nodes forget its old ID. If the command was killed
    /// in between, the user repeats it. The other nodes may then still consider the old ID running, and the controller
    /// does not make them forget a running node.
    pub(super) fn wait_for_reset_servers(&self, request: &PlanRequest) -> Result<(), CliError> {
        // Only a request that drains nodes can be the repetition of a removal.
        if !self.session.is_local() || request.repair || !request.drains() {
            return Ok(());
        }
        let started = Instant::now();
        while started.elapsed() < GOSSIP_TIMEOUT
            && HealthSummary::read(self.api)?.drift_items().iter().any(is_running_unknown_node)
        {
            self.print_notes(vec!["waiting for the nodes to agree on a server that may have been reset".to_owned()])?;
            std::thread::sleep(GOSSIP_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Shows the way to a repair if the request has failed without a plan, and an interrupted run has left slots open.
    pub(super) fn show_open_slots(&self) {
        if self.report.borrow().plan.is_some() {
            return;
        }
        let Ok(health) = HealthSummary::read(self.api) else { return };
        let has_open_slots = health.drift_items().iter().any(|item| item.code == FindingCode::OpenSlot);
        if has_open_slots {
            warn_line(health.format_problems(&health.add_node_addresses(self.settings)).trim_end());
        }
    }
}

/// Returns whether `finding` is about a node outside the recorded topology that its peers consider running. The finding
/// shows that only through its remedy: the controller advises an import of the topology only if the node runs.
fn is_running_unknown_node(finding: &FindingView) -> bool {
    let steps = finding.remedy().map(|remedy| remedy.steps()).unwrap_or_default();
    finding.code == FindingCode::UnknownNode && steps.iter().any(|step| matches!(step, RemedyStep::Import { .. }))
}
