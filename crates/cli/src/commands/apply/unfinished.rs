//! What `slotkeeper apply` does if the cluster already has an unfinished *rollout*, the execution of an earlier plan.
//!
//! For example, `apply --add X` is killed after half of its moves. Repeating the command offers to continue, abort or
//! roll back those moves. `apply --yes --drain Y` fails instead, because no operator has agreed to continue the
//! addition.
//!
//! The answer depends on the controller. In a controller *group*, the rollout is still running and may belong to
//! another user. A *local* controller runs inside this command, so its rollout was left by an interrupted run, and
//! nothing is executing it. `Apply::run` takes one of three ways:
//!
//! - With `--abort` or `--rollback`, `end_unfinished` ends the rollout, and the command does nothing else. An abort
//!   keeps the moved slots on their targets, and a rollback returns them.
//! - If `can_plan_beside` agrees, the new request is planned at once. A group queues the plan. A local controller
//!   accepts only an *urgent* plan, such as a new replica, and offers to continue the old rollout afterwards.
//! - Otherwise, `finish_unfinished` brings the rollout to its end before the new request is planned.
//!
//! A rollout can be *blocked* by a risk that the user must accept with `--ack`. *Drift* is a difference between the
//! servers and the topology that the controller has recorded.
//!
//! A rollout that waits or is blocked has a `cause`, whose *remedy* lists the steps that the user can take. A `Steer`
//! is one of the commands pause, resume, abort and rollback. `api.call` turns any error into a `CliError`.
//! `api.try_while` keeps the `ClientError`, so that a refusal by the controller (`Problem`) can be distinguished from a
//! failed connection.

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{
    Ack, Address, CauseCode, FindingCode, NodeState, PlanId, PlanState, RemedyStep, RolloutState, ShardId, SlotSet,
};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{
    ActionStatus, FindingView, NodeRole, PlanRequest, RolloutAction, RolloutView, SteerRequest,
};

use super::Apply;
use crate::api;
use crate::commands::rollout;
use crate::error::{CliError, Exit};
use crate::shared::prompt::{choose, confirm};
use crate::term::output::escape;

/// What the user wants to do with the rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Continue,
    Abort,
    RollBack,
}

impl Apply<'_> {
    /// Implements `--abort` and `--rollback`.
    pub(super) fn end_unfinished(&self, plan: &PlanId) -> Result<(), CliError> {
        let handle = self.api.cluster.plan(plan);
        self.show_unfinished(&handle)?;
        let (decision, question, goal) = if self.args.abort {
            (Decision::Abort, "Abort it? Moved slots stay on their targets.", RolloutState::Aborted)
        } else {
            (Decision::RollBack, "Roll it back? Moved slots return to their sources.", RolloutState::RolledBack)
        };
        confirm(self.settings, question)?;
        let rollout = self.carry_out(decision, &handle)?;
        let leaves_open_slots = rollout.warnings.iter().any(|warning| warning.code == CauseCode::SlotsOpen);
        let is_clean = rollout.data_loss.is_empty() && !leaves_open_slots;
        // The requested end is a success for this command, unless it has lost keys or left slots half moved.
        if rollout.state == goal && is_clean { Ok(()) } else { self.require_success(&rollout) }
    }

    /// Returns whether the caller should send `request` now, although the rollout of `plan` is unfinished. `false`
    /// means that it must call `finish_unfinished` first.
    ///
    /// A group can queue any plan until the rollout has ended. A local controller exits with this command, so it takes
    /// only an urgent plan, which runs before the rest of the rollout.
    pub(super) fn can_plan_beside(&self, plan: &PlanId, request: &PlanRequest) -> Result<bool, CliError> {
        let Self { api, args, .. } = *self;
        let rollout = api.call(api.cluster.plan(plan).rollout())?;
        // A command that names no change, or that brings the `--ack` for which the rollout waits, only continues the
        // rollout. `--repair` first aborts a rollout that is stuck.
        if args.asks_for_nothing() || self.answers_block(&rollout) {
            return Ok(false);
        }
        if args.repair && self.is_stuck(&rollout)? {
            return Ok(false);
        }
        let is_local = self.session.local.is_some();
        // An abort or a rollback cannot pause for an urgent plan.
        if is_local && is_ending(&rollout) {
            return Ok(false);
        }
        // An urgent plan waits until the moves in flight have stopped, which they cannot do if a primary is lost. The
        // rollout must be aborted instead, which gives up on those moves and reports their slots.
        if is_local && rollout.progress.actions_in_flight > 0 && self.gives_up_primary(request)? {
            return Ok(false);
        }
        // A dry run shows what kind of plan the request would get.
        match api.try_while(api::PLANNING, api.cluster.propose(request, true)) {
            Ok(response) => Ok(match response.plan {
                // The controller answers an equal request with the running plan.
                Some(new) if new.state == PlanState::Running => false,
                // A group queues any plan. A local controller takes only one that may interrupt the rollout.
                Some(new) => new.urgent || !is_local,
                // The request needs no plan at present. A local command still finishes the rollout first. The exception
                // is `--repair`, which gets here only if the rollout is paused and not stuck, and which leaves it
                // paused.
                None => !is_local || args.repair,
            }),
            // The controller has refused the request. A local command finishes the rollout first, which may remove the
            // reason. With a group, that helps only if the rollout is the stated reason. For any other reason, the
            // caller sends the real request, which reports the refusal.
            Err(ClientError::Problem(problem)) => Ok(!is_local && problem.code != "rollout-active"),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether the request declares a primary lost, alone or with its whole shard.
    fn gives_up_primary(&self, request: &PlanRequest) -> Result<bool, CliError> {
        if !request.lost {
            return Ok(false);
        }
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let mut primaries = nodes.iter().filter(|node| node.role == NodeRole::Primary);
        Ok(!request.drain_shards.is_empty() || primaries.any(|node| self.args.drain.contains(&node.address)))
    }

    /// Pauses a local rollout, which would otherwise go on by itself after the urgent request. Returns its plan, or
    /// `None` for a group or a dry run.
    pub(super) fn pause_local_rollout(&self, plan: PlanId) -> Result<Option<PlanId>, CliError> {
        if self.session.local.is_none() || self.args.dry_run {
            return Ok(None);
        }
        let handle = self.api.cluster.plan(&plan);
        self.show_unfinished(&handle)?;
        self.print_notes(vec!["this request is urgent, so it goes before the unfinished rollout".to_owned()])?;
        match self.api.try_while(api::CONTROLLER_WAIT, handle.steer(Steer::Pause, &SteerRequest::default())) {
            // A rollout that is paused, or waits for a decision, does not go on anyway.
            Ok(_) | Err(ClientError::Problem(_)) => Ok(Some(plan)),
            Err(error) => Err(error.into()),
        }
    }

    /// Asks whether to continue the local rollout that an urgent request has interrupted. With `--yes`, the rollout
    /// stays paused, because that flag has confirmed only the urgent request.
    pub(super) fn offer_to_continue(&self, plan: &PlanId) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let handle = api.cluster.plan(plan);
        let rollout = api.call(handle.rollout())?;
        // The urgent plan can have changed the nodes or slots of the remaining actions, so that none of them can run.
        let has_obsolete = rollout.warnings.iter().any(|warning| warning.code == CauseCode::ActionsObsolete);
        let is_exhausted = has_obsolete && rollout.progress.actions_done == rollout.progress.actions_total;
        if is_exhausted && rollout.data_loss.is_empty() {
            settings.output.note("No action of the unfinished rollout can run any more, so it is aborted.");
            return self.carry_out(Decision::Abort, &handle).map(drop);
        }
        if settings.yes || confirm(settings, "Continue the unfinished rollout now?").is_err() {
            settings.output.note("The unfinished rollout is paused. To continue it, repeat its command.");
            return Ok(());
        }
        self.outcome.borrow_mut().plan = Some(api.call(handle.show())?);
        self.require_success(&self.carry_out(Decision::Continue, &handle)?)?;
        // The interrupted request may need further plans. Run those too.
        self.finish_request()?;
        self.summarize(None)
    }

    /// Brings the rollout to its end, so that a new plan can start from the servers' present state.
    ///
    /// # Errors
    /// Fails if the user aborts or rolls it back, or if it does not succeed.
    pub(super) fn finish_unfinished(&self, plan: &PlanId, request: &PlanRequest) -> Result<(), CliError> {
        let api = self.api;
        let handle = api.cluster.plan(plan);
        let rollout = self.show_unfinished(&handle)?;
        if self.args.dry_run {
            return Err(CliError::conflict("no plan can be shown until this rollout has ended"));
        }
        if self.args.repair && !self.answers_block(&rollout) && self.is_stuck(&rollout)? {
            return self.abort_for_repair(&handle);
        }
        let Some(local) = &self.session.local else {
            // The rollout may belong to another user, so the command only watches it.
            self.require_success(&self.follow(&handle, || Ok(()))?)?;
            // After a rollout, the controller checks whether the cluster is as requested (the *verdict*), and may
            // propose a follow-up plan for the rest. Wait for either.
            return rollout::wait_for_verdict(api, &handle).map(drop);
        };
        self.finish_local_rollout(&handle, &rollout, request, &local.seed().address)
    }

    /// Asks the user what should happen to the rollout of an interrupted run, and carries that out.
    fn finish_local_rollout(
        &self,
        handle: &PlanHandle,
        rollout: &RolloutView,
        request: &PlanRequest,
        seed: &Address,
    ) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let options = [("continue", Decision::Continue), ("abort", Decision::Abort), ("roll back", Decision::RollBack)];
        let decision = choose(settings, "Continue, abort (keep the moved slots) or roll back?", &options)?;

        // The remaining actions may no longer fit the servers. That is not checked if the rollout is ending anyway, or
        // if the user has specified with `--ack` how to go on.
        let continues_as_planned =
            decision == Decision::Continue && !is_ending(rollout) && !self.answers_block(rollout);
        if continues_as_planned && let Some(change) = self.find_conflicting_drift(handle)? {
            return self.abort_outdated_rollout(handle, &change, seed);
        }
        // `--yes` has chosen to continue, but it confirms only the request of this command.
        if settings.yes && !is_ending(rollout) {
            self.require_same_request(handle, request)?;
        }
        // The *pace* (gentle, normal or fast) sets the size of `MIGRATE` batches, and how many moved keys may be
        // unreplicated at a time. It is part of the approved plan, so `--pace` cannot change it.
        let pace = api.call(handle.show())?.limits.pace;
        let requested_pace = request.limits.as_ref().and_then(|limits| limits.pace);
        if requested_pace.is_some_and(|requested| requested != pace) {
            settings
                .output
                .note(&format!("The rollout keeps the batches and the keys at risk of its pace, {}.", pace.as_str()));
        }
        self.require_success(&self.carry_out(decision, handle)?)?;
        // Without this wait, the controller could propose a follow-up plan while the command reads the cluster again.
        rollout::wait_for_verdict(api, handle)?;
        self.read_cluster_again(seed)
    }

    /// Aborts a rollout that cannot finish because of `change`, so that a new plan can do the rest.
    fn abort_outdated_rollout(
        &self,
        handle: &PlanHandle,
        change: &FindingView,
        seed: &Address,
    ) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let change = escape(&api.name_servers(settings).describe(&change.message));
        settings.output.note(&format!("The cluster has changed since: {change}."));
        settings.output.note("A new plan replaces the rest of this rollout.");
        let rollout = self.carry_out(Decision::Abort, handle)?;
        if rollout.state != RolloutState::Aborted {
            return self.require_success(&rollout);
        }
        if !rollout.data_loss.is_empty() {
            let message = "the rollout may have lost keys, as reported above\n  run the same command to plan the rest";
            return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
        }
        self.read_cluster_again(seed)
    }

    /// Returns whether an `--ack` of this command answers what has blocked the rollout.
    ///
    /// For example, a move has met a big key and waits for consent. The ack must be of a kind that a running action can
    /// wait for (`answers_action`), and the rollout's remedy must suggest resuming with it. `discard-values:ID`, which
    /// chooses between two values of a key, always counts.
    fn answers_block(&self, rollout: &RolloutView) -> bool {
        let steps = rollout.remedy().map(|remedy| remedy.steps()).unwrap_or_default();
        self.args.ack.iter().any(|ack| {
            let is_offered = steps.contains(&RemedyStep::Resume { ack: Some(ack.clone()) });
            matches!(ack, Ack::DiscardValues(_)) || (ack.answers_action() && is_offered)
        })
    }

    /// Returns whether the rollout is stuck, so that `--repair` aborts it. Any other rollout goes on after the repair.
    fn is_stuck(&self, rollout: &RolloutView) -> Result<bool, CliError> {
        // No process is running a local rollout, so only a complete pause shows that it has left nothing half done.
        if self.session.local.is_some() {
            // A paused rollout has a `cause` if it has met an obstacle. It then counts as stuck too.
            return Ok(rollout.state != RolloutState::Paused || rollout.cause.is_some());
        }
        // The controller cannot repair a cluster whose nodes it cannot query, so an abort would gain nothing.
        if !self.api.call(self.api.cluster.show())?.driver.capabilities().observes_nodes {
            return Ok(false);
        }
        let cause = rollout.cause.as_ref().map(|cause| cause.code);
        Ok(match rollout.state {
            RolloutState::Blocked | RolloutState::Aborting => true,
            // A pause that waits for a server leaves slots open.
            RolloutState::Pausing => cause.is_some(),
            // Waiting for a node and backing off from a loaded server are ordinary waits. Any other cause means stuck.
            _ => !matches!(cause, None | Some(CauseCode::ActionWaiting | CauseCode::BackingOff)),
        })
    }

    /// Aborts the rollout. Unlike the rollout itself, an abort gives up on the actions that cannot finish.
    fn abort_for_repair(&self, handle: &PlanHandle) -> Result<(), CliError> {
        confirm(self.settings, "Abort it, and plan a repair? Moved slots stay on their targets.")?;
        self.print_notes(vec!["the repair aborts this rollout; to finish its change, request that again".to_owned()])?;
        let rollout = self.carry_out(Decision::Abort, handle)?;
        if !rollout.state.is_final() {
            return self.require_success(&rollout);
        }
        // The cluster may be down, so the repair runs first. The reports of lost keys fail the command afterwards.
        self.outcome.borrow_mut().earlier_data_loss = rollout.data_loss;
        match &self.session.local {
            Some(local) => self.read_cluster_again(&local.seed().address),
            None => Ok(()),
        }
    }

    /// Refuses to continue a rollout without asking, unless it carries out the request of this command.
    fn require_same_request(&self, handle: &PlanHandle, request: &PlanRequest) -> Result<(), CliError> {
        let Self { api, args, .. } = *self;
        // These commands may continue any rollout:
        // - One that names no change, because continuing is all that it asks for.
        // - `--repair`, which gets here only with the `--ack` that the rollout waits for.
        // - `--prune`, which afterwards removes the servers that the cluster file does not list.
        if args.asks_for_nothing() || args.repair || args.prune {
            return Ok(());
        }
        // Two requests with different speed limits are not equal. The limits of a rollout cannot be changed anyway, so
        // compare the requests under the rollout's own.
        let limits = api.call(handle.show())?.request.and_then(|running| running.limits);
        // Ask for a preview of the request, to see whether the controller recognizes it.
        let repetition = PlanRequest { limits, ..request.clone() };
        // The controller answers an equal request with the running plan.
        match api.try_while(api::PLANNING, api.cluster.propose(&repetition, true)) {
            Ok(response) if response.plan.as_ref().is_some_and(|plan| plan.state == PlanState::Running) => Ok(()),
            Ok(_) | Err(ClientError::Problem(_)) => Err(CliError::conflict(
                "the unfinished rollout belongs to another request, which this command does not ask for\n  to continue \
                 it, repeat its command, or name no change; to end it, use --abort or --rollback",
            )),
            Err(error) => Err(error.into()),
        }
    }

    /// Replaces a local controller's topology with that of the servers, after a rollout that may have removed `seed`.
    pub(super) fn read_cluster_again(&self, seed: &Address) -> Result<(), CliError> {
        self.session.import(&self.choose_seed(seed)?)
    }

    /// Returns `seed` if it is still a node, and otherwise a primary.
    fn choose_seed(&self, seed: &Address) -> Result<Address, CliError> {
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let topology = self.api.call(self.api.cluster.topology_linearizable())?;
        if nodes.iter().any(|node| node.address == *seed) {
            return Ok(seed.clone());
        }
        let owner = topology.shards.iter().find(|shard| topology.table.count_of(&shard.id) > 0);
        Ok(owner.map_or_else(|| seed.clone(), |shard| Address::from(&shard.primary)))
    }

    /// Prints the status of the rollout, and returns the rollout.
    fn show_unfinished(&self, handle: &PlanHandle) -> Result<RolloutView, CliError> {
        let Self { api, .. } = *self;
        let settings = &api.name_servers(self.settings);
        let rollout = api.call(handle.rollout())?;
        self.outcome.borrow_mut().rollout = Some(rollout.clone());
        if !settings.output.is_human_readable() {
            return Ok(rollout);
        }
        let title = slotkeeper_render::screen::plan_title(&api.call(handle.show())?);
        let mut text = format!("A rollout is unfinished: {title}, started {}\n", rollout.started_at);
        if let Some(local) = &self.session.local {
            text.extend(["Its state is in ", &local.state_dir().display().to_string(), "\n"]);
        }
        // The stored state of a killed run still says `running`, but no process has been executing the rollout.
        let is_interrupted =
            self.session.local.is_some() && matches!(rollout.state, RolloutState::Running | RolloutState::Pausing);
        let shown = if is_interrupted {
            RolloutView { state: RolloutState::Paused, eta_seconds: None, ..rollout.clone() }
        } else {
            rollout.clone()
        };
        text += &rollout::render_status(&shown, settings);
        settings.output.text(&text)?;
        Ok(rollout)
    }

    /// Returns the first drift that keeps the rollout from finishing. That is a change to the slots that the rollout
    /// has not made, or with `--lost`, a dead node that the rollout still counts on.
    fn find_conflicting_drift(&self, handle: &PlanHandle) -> Result<Option<FindingView>, CliError> {
        let drift = self.api.call_while("checking the nodes", self.api.cluster.drift())?.drift;
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let actions = self.api.call(handle.rollout_in_full())?.actions;
        let repaired_slots = list_repaired_slots(&actions);
        for finding in drift {
            let node = nodes.iter().find(|node| finding.nodes.first() == Some(&node.id));
            // A move that failed while its target was down has left its slots `IMPORTING` there. That is no conflict,
            // because the rollout retries the move.
            if finding.code == FindingCode::OpenSlot {
                let incoming_slots = list_incoming_slots(&actions, node.map(|node| &node.shard));
                if is_within(&finding, &incoming_slots) {
                    continue;
                }
            }
            // An unreachable node may come back, unless the user says that it is lost. A finding affects ownership if a
            // slot has no owner, two owners or the wrong one, or is open (`MIGRATING` or `IMPORTING`).
            let is_conflict = if finding.code == FindingCode::Unreachable {
                let is_marked_lost = node.is_some_and(|node| node.state == NodeState::Lost);
                self.args.lost && !is_marked_lost
            } else {
                finding.code.affects_ownership() && !is_within(&finding, &repaired_slots)
            };
            if is_conflict {
                return Ok(Some(finding));
            }
        }
        Ok(None)
    }

    /// Sends the commands that `decision` needs, and follows the rollout until it ends or is blocked.
    fn carry_out(&self, decision: Decision, handle: &PlanHandle) -> Result<RolloutView, CliError> {
        let Self { api, args, .. } = *self;
        let state = api.call(handle.rollout())?.state;
        let commands = select_commands(decision, state, &args.ack);
        let request = SteerRequest { acks: args.ack.clone(), reason: args.reason.text()? };
        self.follow(handle, || {
            for command in commands {
                api.try_while(api::CONTROLLER_WAIT, handle.steer(*command, &request)).map_err(explain_missing_acks)?;
            }
            Ok(())
        })
    }
}

/// Returns the commands that make a rollout in `state` do what the user has decided.
fn select_commands(decision: Decision, state: RolloutState, acks: &[Ack]) -> &'static [Steer] {
    match (decision, state) {
        (Decision::Continue, RolloutState::Pausing | RolloutState::Paused | RolloutState::Blocked) => &[Steer::Resume],
        // Only a resume retries failed actions, and a running rollout must be paused before it can be resumed.
        (Decision::Continue, RolloutState::Running) => &[Steer::Pause, Steer::Resume],
        // The rollout already does what was decided. A resume only delivers acknowledgements to its actions.
        (Decision::Continue, _)
        | (Decision::Abort, RolloutState::Aborting)
        | (Decision::RollBack, RolloutState::RollingBack) => {
            if acks.iter().any(Ack::answers_action) {
                &[Steer::Resume]
            } else {
                &[]
            }
        }
        (Decision::Abort, _) => &[Steer::Abort],
        (Decision::RollBack, _) => &[Steer::RollBack],
    }
}

/// Converts `error`, and names the `--ack` flags to add if the controller has refused a command for lack of them.
fn explain_missing_acks(error: ClientError) -> CliError {
    match &error {
        ClientError::Problem(problem) if !problem.missing.is_empty() => {
            let flags: Vec<String> = problem.missing.iter().map(|name| format!("--ack {name}")).collect();
            CliError::Exit(Exit::Declined, format!("to accept what is reported above, add {}", flags.join(" ")))
        }
        _ => error.into(),
    }
}

/// Returns whether an abort or a rollback has begun and has not finished.
const fn is_ending(rollout: &RolloutView) -> bool {
    matches!(rollout.state, RolloutState::Aborting | RolloutState::RollingBack)
}

/// Returns the slots that `actions` repair. Drift in these slots is the reason for the rollout, not an obstacle.
fn list_repaired_slots(actions: &[RolloutAction]) -> SlotSet {
    let slots = actions.iter().filter_map(|action| match action.action.kind {
        ActionKindView::RepairSlot { slot, .. } => Some(slot),
        _ => None,
    });
    slots.collect()
}

/// Returns the slots that the unfinished ones of `actions` move to `shard`.
fn list_incoming_slots(actions: &[RolloutAction], shard: Option<&ShardId>) -> SlotSet {
    let remaining = actions.iter().filter(|action| action.state != ActionStatus::Done);
    let incoming = remaining.filter_map(|action| match &action.action.kind {
        ActionKindView::MoveSlots { to, ranges, .. } if Some(to) == shard => Some(ranges),
        _ => None,
    });
    incoming.flatten().flat_map(|range| range.slots()).collect()
}

/// Returns whether every slot that `finding` is about is one of `slots`.
fn is_within(finding: &FindingView, slots: &SlotSet) -> bool {
    finding.ranges.iter().flat_map(|range| range.slots()).all(|slot| slots.contains(slot))
}
