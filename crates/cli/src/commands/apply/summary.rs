//! The end of `slotkeeper apply`: prints the result with the problems that remain, and chooses the exit code.
//!
//! A *failure* is the controller's reason why the request is not fulfilled.

use slotkeeper_core::domain::FindingCode;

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
        // `--prune --lost` asks to remove every node that the file does not list, even a dead one. A dead primary that
        // has failed over belongs to no shard, so the plan has not removed it.
        let has_unknown_node = health.drift_items().iter().any(|item| item.code == FindingCode::UnknownNode);
        if self.args.prune && self.args.lost && has_unknown_node {
            return Err(CliError::conflict(
                "the cluster still knows a node that the file does not list, as shown above",
            ));
        }
        if !report.earlier_data_loss.is_empty() {
            let message = "the cluster is repaired, but the aborted rollout may have lost keys, as reported above";
            return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
        }
        // The controller's verdict counts no keys, and knows nothing of servers outside the cluster.
        let has_stray_keys = health.drift_items().iter().any(|item| item.code == FindingCode::StrayKeys);
        let failure = failure.or_else(|| {
            let is_unhealthy = self.args.file.is_some() && (has_stray_keys || health.has_forgotten_replica);
            is_unhealthy.then(|| "the cluster has the problems that are shown above".to_owned())
        });
        match failure {
            None => Ok(()),
            Some(reason) if report.changed => Err(CliError::Exit(Exit::RolloutStopped, reason)),
            Some(reason) => Err(CliError::Exit(Exit::Conflict, reason)),
        }
    }
}
