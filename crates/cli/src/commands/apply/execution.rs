//! The step of `slotkeeper apply` that starts an approved plan and follows its execution, the *rollout*.
//!
//! With a *group* of long-running controllers, the command only watches, and the rollout goes on after Ctrl-C. With
//! `--seed`, a *local* controller runs the rollout in this process: see `local_rollout`.
//!
//! A *blocked* rollout has stopped at an obstacle, and starts no new action.

use slotkeeper_client::PlanHandle;
use slotkeeper_core::domain::{PlanState, ShortfallCode};
use slotkeeper_core::wire::{ReasonRequest, RolloutView};

use super::Apply;
use super::interrupts::DeferredSignals;
use crate::commands::rollout;
use crate::error::{CliError, Exit};
use crate::settings::Settings;

impl Apply<'_> {
    /// Runs an approved plan to its end.
    pub(super) fn execute(&self, handle: &PlanHandle) -> Result<(), CliError> {
        let Self { api, args, .. } = *self;
        let rollout = self.follow(handle, || {
            let request = ReasonRequest { reason: args.reason.text()? };
            match api.call_while("checking the nodes again", handle.start(&request)) {
                // A refusal does not matter if another user has started the plan meanwhile.
                Err(error) if api.call(handle.show())?.started_at.is_none() => Err(error),
                // The plan is queued behind other work.
                Ok(None) => rollout::wait_for_start(api, handle, self.settings).map(drop),
                _ => Ok(()),
            }
        })?;
        self.require_success(&rollout)
    }

    /// Calls `begin`, which starts or steers the rollout, and follows the rollout until it ends or is blocked. Signals
    /// do not end the process meanwhile.
    ///
    /// # Errors
    /// Returns [`Exit::Interrupted`] after a signal, or if the rollout has been paused.
    pub(super) fn follow(
        &self,
        handle: &PlanHandle,
        begin: impl FnOnce() -> Result<(), CliError>,
    ) -> Result<RolloutView, CliError> {
        // While `signals` lives, a signal is only recorded. It is taken before `begin`, which can set slots in motion.
        let signals = self.interrupts.defer();
        begin()?;
        // Messages name servers by address. The addresses are read after `begin`, because the start adds the new nodes
        // to the cluster.
        let mut settings = self.api.add_node_addresses(self.settings);
        // A hint to continue the rollout must repeat the flags of this command.
        settings.request_flags = self.args.request_flags();
        let settings = &settings;
        self.report.borrow_mut().changed = true;
        let rollout = if let Some(local) = &self.session.local {
            self.execute_locally(local.as_ref(), handle, &signals, settings)?
        } else {
            self.watch(handle, &signals, settings)?
        };
        self.report.borrow_mut().rollout = Some(rollout.clone());
        if self.interrupts.is_received() || rollout.state.is_paused() {
            let status = rollout::status_line(&rollout);
            let next =
                if rollout.has_ended() { "" } else { "\n  run the same command to continue, abort or roll back" };
            return Err(CliError::Exit(Exit::Interrupted, format!("{}{next}", settings.describe(&status))));
        }
        Ok(rollout)
    }

    /// Shows the progress until the rollout ends or is blocked, or a signal arrives.
    pub(super) fn watch(
        &self,
        handle: &PlanHandle,
        signals: &DeferredSignals<'_>,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        self.api.wait(async {
            tokio::select! {
                biased;
                () = signals.wait() => Err(rollout::stopped_watching(handle, settings)),
                followed = rollout::follow(handle, settings) => followed,
            }
        })
    }

    /// Fails with [`Exit::RolloutStopped`] unless the rollout has succeeded.
    pub(super) fn require_success(&self, rollout: &RolloutView) -> Result<(), CliError> {
        let state = rollout.state;
        let message = match state {
            // The command reports a request that is not fulfilled at its end.
            _ if state.has_succeeded() => return Ok(()),
            PlanState::Aborted | PlanState::RolledBack => format!("the rollout was {state}"),
            PlanState::Failed(ShortfallCode::DataLoss) => "the rollout completed with data loss".to_owned(),
            PlanState::Failed(_) => "the rollout completed, but may have lost data".to_owned(),
            _ if !self.session.is_local() => format!("the rollout is {state}"),
            _ => format!("the rollout is {state}\n  run the same command to continue, abort or roll back"),
        };
        Err(CliError::Exit(Exit::RolloutStopped, message))
    }
}
