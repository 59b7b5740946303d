//! The end of `slotkeeper apply`: prints the result with the problems that remain, and chooses the exit code.
//!
//! A *failure* is the controller's reason why the request is not fulfilled.

use slotkeeper_core::domain::Remedy;
use slotkeeper_core::wire::FindingView;

use super::Apply;
use crate::commands::check::HealthSummary;
use crate::commands::rollout::{describe_failures, describe_running_servers};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::OutputFormat;

impl Apply<'_> {
    /// Prints what has changed and the problems that remain. Fails if the result is not what the user has asked for.
    pub(super) fn summarize(&self, no_plan_reason: Option<&str>) -> Result<(), CliError> {
        let changed = self.report.borrow().changed;
        // The preview has printed the plan, and there is no result to describe.
        if changed && self.args.dry_run {
            return Ok(());
        }
        // A killed run can have left Redis settings changed that it had adjusted for its moves. The end of a rollout
        // restores them, but this run has had no rollout.
        if !changed
            && !self.args.dry_run
            && let Some(local) = &self.session.local
        {
            local.restore_settings();
        }
        let health = self.read_final_health(changed)?;
        // With these settings, messages show addresses instead of node IDs.
        let settings = &health.add_node_addresses(self.settings);
        let failure = describe_failures(&self.report.borrow().failures, settings);
        if !matches!(settings.output.format, OutputFormat::Json | OutputFormat::Jsonl) {
            let headline = self.choose_headline(no_plan_reason, failure.as_deref(), settings);
            let problems = health.format_problems(settings);
            settings.output.text(&format!("{headline} The cluster has {}.\n{problems}", health.size()))?;
            if let Some(rollout) = &self.report.borrow().rollout {
                settings.output.text(&describe_running_servers(rollout, settings))?;
            }
        }
        self.require_fulfilled(&health, failure)
    }

    /// Reads the problems that the cluster has at the end of the command.
    fn read_final_health(&self, changed: bool) -> Result<HealthSummary, CliError> {
        let health = HealthSummary::read(self.api)?;
        let Some(local) = &self.session.local else { return Ok(health) };
        // The next run begins by reading the topology from the servers, and may then see the problems differently. Do
        // the same now, so that the printed hints work in that run.
        if changed && !health.is_ok() && self.read_cluster_again(&local.seed().address).is_ok() {
            return HealthSummary::read(self.api);
        }
        Ok(health)
    }

    fn choose_headline(&self, no_plan_reason: Option<&str>, failure: Option<&str>, settings: &Settings) -> String {
        let report = self.report.borrow();
        let is_full_success = failure.is_none() && report.earlier_data_loss.is_empty();
        match no_plan_reason {
            Some(reason) if !report.changed => format!("No changes: {}.", settings.describe(reason)),
            _ if is_full_success => "Done.".to_owned(),
            _ => "The plan has run.".to_owned(),
        }
    }

    /// Fails unless the cluster is as the user has asked. `failure` is the controller's reason why it is not.
    fn require_fulfilled(&self, health: &HealthSummary, failure: Option<String>) -> Result<(), CliError> {
        let report = self.report.borrow();
        if self.args.repair && !health.is_ok() {
            return Err(CliError::conflict("problems remain that a repair cannot fix"));
        }
        if !report.earlier_data_loss.is_empty() {
            let message = "the cluster is repaired, but the aborted rollout may have lost keys, as reported above";
            return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
        }
        // A file describes the whole cluster, so any fault counts, unless it passes by itself.
        let is_lasting = |item: &FindingView| {
            item.remedy.as_ref().is_none_or(|remedy| !matches!(remedy.data, Some(Remedy::Wait(_))))
        };
        let has_fault = health.drift_items().iter().any(is_lasting) || health.has_forgotten_replica;
        let failure = failure.or_else(|| {
            let is_unhealthy = self.args.file.is_some() && has_fault;
            is_unhealthy.then(|| "the cluster has the problems that are shown above".to_owned())
        });
        match failure {
            None => Ok(()),
            Some(reason) if report.changed => Err(CliError::Exit(Exit::RolloutStopped, reason)),
            Some(reason) => Err(CliError::Exit(Exit::Conflict, reason)),
        }
    }
}
