//! Runs one step of `slotkeeper maintenance roll`, which restarts one node or host:
//!
//! 1. Begin a *maintenance*, in which the controller reserves the nodes and switches their primaries over to replicas.
//! 2. Record each server's `run_id`, which changes in a restart, and run the user's shell command.
//! 3. End the maintenance. The controller waits until the servers have new run IDs and are synchronized, and makes the
//!    former primaries primaries again.
//!
//! The progress is written to a journal file, so that an interrupted step can continue.

use std::process::{Command, Stdio};

use slotkeeper_core::domain::FindingCode;
use slotkeeper_core::wire::{MaintenanceBegin, MaintenanceEnd, Text};

use super::Roll;
use super::errors::explain_absence;
use super::step::RollStep;
use crate::commands::maintenance::journal::CurrentStep;
use crate::commands::maintenance::requests::{SwitchoverSession, WaitPolicy};
use crate::error::CliError;

impl Roll<'_> {
    /// Begins the maintenance of `step`, restarts its servers, and ends the maintenance.
    pub(super) fn run_step(
        &mut self,
        requests: &SwitchoverSession<'_>,
        step: &RollStep,
        label: &str,
    ) -> Result<(), CliError> {
        let output = self.session.settings.output;
        let report = |activity: &str| output.note(&format!("{label}: {activity}"));
        let timeout = self.args.wait.wait;
        let reason = self.args.reason.text()?;
        if step.count_primaries() > 0 {
            report("switching over");
        }
        // Each switchover is a plan, which needs an approval. In a group, one approval covers all plans with the same
        // roll ID. A local controller needs no ID, because the command approves each plan itself.
        let roll = if self.session.is_local() { None } else { Some(Text::new(&self.progress.id)?) };
        let begin =
            MaintenanceBegin { target: step.target.clone().into(), duration_ms: None, roll, reason: reason.clone() };
        let recorded_run_ids = self.find_current(step).and_then(|current| current.run_ids.clone());
        // Record the step before its maintenance exists. After an interruption, the next run could otherwise take that
        // maintenance for another user's, and refuse to continue.
        if recorded_run_ids.is_none() {
            self.record_current(step, None)?;
        }
        // Hide the warning `DataFormat`. It says that the former primary could not load a full copy from a newer
        // server. The roll upgrades that node next, so the warning does not apply.
        let omitted = Some(FindingCode::DataFormat);
        // Wait until the nodes may be stopped. `AnyObstacle` also waits for approvals and for other work on the
        // cluster, instead of failing. `grant` has the servers' present run IDs.
        let grant = requests.begin(&begin, WaitPolicy::AnyObstacle, timeout, omitted)?;

        let run_ids = if let Some(recorded) = recorded_run_ids {
            // An interrupted run has already started the shell command, and that restart can still come. Suppose that
            // the command ran again. The first restart would end this step, and make the node a primary again. The
            // second restart would then stop a primary that serves clients.
            report("the command is not run twice; restart the server yourself if it has not done that");
            recorded
        } else {
            report("restarting");
            self.restart(step, &grant.run_ids)?;
            grant.run_ids
        };

        // `end` waits until the servers have other run IDs than these. With `restore`, it then switches back to the
        // former primaries.
        report("synchronizing");
        let end =
            MaintenanceEnd { target: begin.target, restore: true, force: false, run_ids, roll: begin.roll, reason };
        requests.end(&end, timeout).map_err(|error| explain_absence(error, step, self.session))?;
        self.record_done(step)
    }

    /// Runs the shell command. The journal has the `run_ids` before it starts, so that it is not run twice after an
    /// interruption. If the command fails, they are removed again, so that the next run retries it.
    fn restart(&mut self, step: &RollStep, run_ids: &[String]) -> Result<(), CliError> {
        self.record_current(step, Some(run_ids.to_vec()))?;
        if let Err(error) = self.execute(&step.expand(&self.args.exec)) {
            self.record_current(step, None)?;
            return Err(error);
        }
        Ok(())
    }

    fn execute(&self, command: &str) -> Result<(), CliError> {
        // Keep the command's output out of a JSON document.
        let is_text = self.session.settings.output.is_human_readable();
        let stdout = if is_text { Stdio::inherit() } else { std::io::stderr().into() };
        let status = Command::new("sh").args(["-c", command]).stdout(stdout).status();
        let status = status.map_err(|error| CliError::error(format!("cannot run sh: {error}")))?;
        if status.success() { Ok(()) } else { Err(CliError::error(format!("the command failed ({status})"))) }
    }

    /// Writes to the journal that `step` has begun. `run_ids` is `Some` if its shell command counts as started.
    fn record_current(&mut self, step: &RollStep, run_ids: Option<Vec<String>>) -> Result<(), CliError> {
        self.progress.current = Some(CurrentStep { target: step.target.clone(), run_ids, is_abandoned: false });
        self.journal.write(&self.progress)
    }

    /// Records the end of `step`. Its nodes count as restarted, unless that was done by an earlier `--exec` command.
    fn record_done(&mut self, step: &RollStep) -> Result<(), CliError> {
        let finished = self.progress.current.take();
        if finished.is_some_and(|current| !current.is_abandoned) {
            let api = &self.session.api;
            let nodes = api.call(api.cluster.nodes())?;
            for old in &step.nodes {
                // The restart can have changed the server's address or its ID.
                let same_id = nodes.iter().find(|node| node.id == old.id);
                if let Some(node) = same_id.or_else(|| nodes.iter().find(|node| node.address == old.address)) {
                    self.progress.done.insert(node.id.clone());
                }
            }
        }
        self.journal.write(&self.progress)
    }
}
