//! Waits for what an interrupted run has set in motion, before a local controller plans anything new.

use std::time::{Duration, Instant};

use slotkeeper_core::domain::{FindingCode, PlanState, RemedyStep};
use slotkeeper_core::wire::{FindingView, PlanRequest};

use super::Apply;
use crate::commands::check::Health;
use crate::commands::rollout::wait_for_verdict;
use crate::error::CliError;
use crate::term::output::warn_line;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this time, the `other-migration` check refuses the plan.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(600);
/// Twice the default node timeout.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(30);
const GOSSIP_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Apply<'_> {
    /// Waits for the atomic migrations that are running. They outlive the process that has started them.
    pub(super) fn wait_for_atomic_migrations(&self) {
        let Some(local) = self.session.local.as_ref().filter(|_| !self.args.dry_run) else { return };
        let Some(migration) = local.find_atomic_migration() else { return };
        let started = Instant::now();
        self.settings.output.while_waiting(&format!("waiting for {migration}"), || {
            while started.elapsed() < MIGRATION_TIMEOUT && local.find_atomic_migration().is_some() {
                std::thread::sleep(POLL_INTERVAL);
            }
        });
    }

    /// Waits until a local controller has judged the last rollout. It would otherwise propose a follow-up while the command
    /// reads the cluster.
    pub(super) fn wait_for_earlier_verdict(&self) -> Result<(), CliError> {
        let api = self.api;
        if self.session.local.is_some()
            && let Some(newest) = api.call(api.cluster.plans())?.first()
            && newest.state == PlanState::Succeeded
        {
            wait_for_verdict(api, &api.cluster.plan(&newest.id))?;
        }
        Ok(())
    }

    /// Waits until all peers have noticed the reset of an interrupted removal. No repair forgets a node while a peer still
    /// takes it for running.
    pub(super) fn wait_for_reset_servers(&self, request: &PlanRequest) -> Result<(), CliError> {
        if self.session.local.is_none() || request.repair || !request.drains() {
            return Ok(());
        }
        let started = Instant::now();
        while started.elapsed() < GOSSIP_TIMEOUT && Health::read(self.api)?.items().iter().any(is_running_stranger) {
            self.print_notes(vec!["waiting for the nodes to agree on a server that may have been reset".to_owned()])?;
            std::thread::sleep(GOSSIP_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Shows the way to a repair if the request has failed without a plan, and an interrupted run has left slots open.
    pub(super) fn show_open_slots(&self) {
        if self.outcome.borrow().plan.is_some() {
            return;
        }
        let Ok(health) = Health::read(self.api) else { return };
        let has_open_slots = health.items().iter().any(|item| item.code == FindingCode::OpenSlot);
        if has_open_slots {
            warn_line(health.problems(&health.name_servers(self.settings)).trim_end());
        }
    }
}

/// Returns whether `finding` is about an unknown node that its peers take for running.
fn is_running_stranger(finding: &FindingView) -> bool {
    let steps = finding.remedy().map(|remedy| remedy.steps()).unwrap_or_default();
    finding.code == FindingCode::UnknownNode && steps.iter().any(|step| matches!(step, RemedyStep::Import { .. }))
}
