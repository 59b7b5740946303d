//! What `slotkeeper apply` does about earlier work: it brings an unfinished rollout to its end or sets it aside, and
//! waits for what a killed run has left going on.
//!
//! In a group, that rollout is still running and may belong to another user. With a local controller, it was left by an
//! interrupted run, and nothing is executing it.
//!
//! For example, `apply --add X` is killed after half of its moves. Repeating the command offers to continue, abort or
//! roll back those moves. `apply --yes --drain Y` fails instead, because no operator has agreed to continue the
//! addition.

use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{
    Ack, Activity, Address, CauseCode, FindingCode, NodeState, PlanId, PlanState, RemedyStep, SlotSet, StopReason,
};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{
    ActionStatus, FindingView, NodeRole, NodeView, PlanRequest, RolloutAction, RolloutView, SteerRequest,
};

use super::Apply;
use crate::api;
use crate::commands::check::HealthSummary;
use crate::commands::rollout::{self, wait_for_verdict};
use crate::error::{CliError, Exit};
use crate::shared::prompt::{choose, confirm};
use crate::term::output::{escape, warn_line};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long to wait for atomic migrations. Afterwards the command goes on, and the controller refuses the plan if one
/// is still running (the check `other-migration`).
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(600);

/// Twice the default `cluster-node-timeout` of Redis, after which nodes consider a silent peer failed.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(30);

const GOSSIP_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Apply<'_> {
    /// Implements `--abort` and `--rollback`.
    pub(super) fn end_unfinished(&self, plan: &PlanId) -> Result<(), CliError> {
        let handle = self.api.cluster.plan(plan);
        self.show_unfinished(&handle)?;
        let (decision, question, goal) = if self.args.abort {
            (Decision::Abort, "Abort it? Moved slots stay on their targets.", PlanState::Aborted)
        } else {
            (Decision::RollBack, "Roll it back? Moved slots return to their sources.", PlanState::RolledBack)
        };
        confirm(self.settings, question)?;
        let rollout = self.carry_out(decision, &handle)?;
        let leaves_open_slots = rollout.warnings.iter().any(|warning| warning.code == CauseCode::SlotsOpen);
        let is_clean = rollout.data_loss.is_empty() && !leaves_open_slots;
        // The requested end is a success for this command, unless it has lost keys or left slots half moved.
        if rollout.state == goal && is_clean { Ok(()) } else { self.require_success(&rollout) }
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
        if self.args.repair && !self.has_awaited_ack(&rollout) && self.is_stuck(&rollout)? {
            return self.abort_for_repair(&handle);
        }
        let Some(local) = &self.session.local else {
            // The rollout may belong to another user, so the command only watches it.
            self.require_success(&self.follow(&handle, || Ok(()))?)?;
            // After a rollout, the controller gives its verdict or proposes a follow-up plan. Wait for either.
            return rollout::wait_for_verdict(api, &handle).map(drop);
        };
        self.finish_local_rollout(&handle, &rollout, request, &local.seed().address)
    }

    /// Aborts the rollout. Unlike the rollout itself, an abort gives up on the actions that cannot finish.
    fn abort_for_repair(&self, handle: &PlanHandle) -> Result<(), CliError> {
        confirm(self.settings, "Abort it, and plan a repair? Moved slots stay on their targets.")?;
        self.print_notes(vec!["the repair aborts this rollout; to finish its change, request that again".to_owned()])?;
        let rollout = self.carry_out(Decision::Abort, handle)?;
        if !rollout.has_ended() {
            return self.require_success(&rollout);
        }
        // The cluster may be down, so the repair runs first. The reports of lost keys fail the command afterwards.
        self.report.borrow_mut().earlier_data_loss = rollout.data_loss;
        match &self.session.local {
            Some(local) => self.read_cluster_again(&local.seed().address),
            None => Ok(()),
        }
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
            decision == Decision::Continue && !rollout.is_ending() && !self.has_awaited_ack(rollout);
        if continues_as_planned && let Some(change) = self.find_conflicting_drift(handle)? {
            return self.abort_outdated_rollout(handle, &change, seed);
        }
        // With `--yes`, `choose` has picked "continue". That flag confirms only the request of this command.
        if settings.yes && !rollout.is_ending() {
            self.require_same_request(handle, request)?;
        }
        self.note_ignored_pace(handle, request)?;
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
        let change = escape(&api.add_node_addresses(settings).describe(&change.message));
        settings.output.note(&format!("The cluster has changed since: {change}."));
        settings.output.note("A new plan replaces the rest of this rollout.");
        let rollout = self.carry_out(Decision::Abort, handle)?;
        if rollout.state != PlanState::Aborted {
            return self.require_success(&rollout);
        }
        if !rollout.data_loss.is_empty() {
            let message = "the rollout may have lost keys, as reported above\n  run the same command to plan the rest";
            return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
        }
        self.read_cluster_again(seed)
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
        if self.classify_request(&PlanRequest { limits, ..request.clone() })? == RequestKind::Repetition {
            return Ok(());
        }
        Err(CliError::conflict(
            "the unfinished rollout belongs to another request, which this command does not ask for\n  to continue \
             it, repeat its command, or name no change; to end it, use --abort or --rollback",
        ))
    }

    /// Tells the user if `--pace` has no effect. The pace is part of the approved plan.
    fn note_ignored_pace(&self, handle: &PlanHandle, request: &PlanRequest) -> Result<(), CliError> {
        let pace = self.api.call(handle.show())?.limits.pace;
        let requested_pace = request.limits.as_ref().and_then(|limits| limits.pace);
        if requested_pace.is_some_and(|requested| requested != pace) {
            let note = format!("The rollout keeps the batches and the keys at risk of its pace, {}.", pace.as_str());
            self.settings.output.note(&note);
        }
        Ok(())
    }
}

/// What goes first if the cluster has an unfinished rollout: that rollout, or the new request.
///
/// A group keeps running, so it can queue the new plan behind the rollout. A local controller exits with this command.
/// It therefore takes only an urgent plan, which runs before the rest of the rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstStep {
    FinishRollout,
    SendRequest,
}

/// What the controller would do with a request while a rollout is unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// The unfinished rollout already carries out this request.
    Repetition,
    Urgent,
    Ordinary,
    NeedsNoPlan,
    RefusedDuringRollout,
    RefusedForOtherReason,
}

impl Apply<'_> {
    /// Chooses between the unfinished rollout of `plan` and the new `request`.
    pub(super) fn choose_first_step(&self, plan: &PlanId, request: &PlanRequest) -> Result<FirstStep, CliError> {
        let Self { api, args, .. } = *self;
        let rollout = api.call(api.cluster.plan(plan).rollout())?;
        let only_continues_rollout = args.asks_for_nothing() || self.has_awaited_ack(&rollout);
        if only_continues_rollout {
            return Ok(FirstStep::FinishRollout);
        }
        // A repair begins by aborting a rollout that is stuck.
        if args.repair && self.is_stuck(&rollout)? {
            return Ok(FirstStep::FinishRollout);
        }
        if self.session.is_local() { self.choose_locally(&rollout, request) } else { self.choose_in_group(request) }
    }

    fn choose_in_group(&self, request: &PlanRequest) -> Result<FirstStep, CliError> {
        Ok(match self.classify_request(request)? {
            RequestKind::Repetition | RequestKind::RefusedDuringRollout => FirstStep::FinishRollout,
            // Waiting would not remove another reason for a refusal. Sending the request reports it.
            RequestKind::Urgent
            | RequestKind::Ordinary
            | RequestKind::NeedsNoPlan
            | RequestKind::RefusedForOtherReason => FirstStep::SendRequest,
        })
    }

    fn choose_locally(&self, rollout: &RolloutView, request: &PlanRequest) -> Result<FirstStep, CliError> {
        // An abort or a rollback cannot pause for an urgent plan.
        if rollout.is_ending() {
            return Ok(FirstStep::FinishRollout);
        }
        // An urgent plan waits until the moves in flight have stopped, which they cannot do if a primary is lost. The
        // rollout must be aborted instead, which gives up on those moves and reports their slots.
        if rollout.progress.actions_in_flight > 0 && self.declares_primary_lost(request)? {
            return Ok(FirstStep::FinishRollout);
        }
        Ok(match self.classify_request(request)? {
            RequestKind::Urgent => FirstStep::SendRequest,
            // The rollout is not stuck, so it is cleanly paused. A repair that finds nothing to do leaves it so.
            RequestKind::NeedsNoPlan if self.args.repair => FirstStep::SendRequest,
            // This includes every refusal, because the end of the rollout may remove its reason.
            _ => FirstStep::FinishRollout,
        })
    }

    /// Finds out with a dry run what the controller would do with `request`.
    fn classify_request(&self, request: &PlanRequest) -> Result<RequestKind, CliError> {
        match self.api.try_while(api::PLANNING, self.api.cluster.propose(request, true)) {
            Ok(response) => Ok(match response.plan {
                // The controller answers an equal request with the running plan.
                Some(plan) if plan.state.is_rolling_out() => RequestKind::Repetition,
                Some(plan) if plan.urgent => RequestKind::Urgent,
                Some(_) => RequestKind::Ordinary,
                None => RequestKind::NeedsNoPlan,
            }),
            Err(ClientError::Problem(refusal)) if refusal.code == "rollout-active" => {
                Ok(RequestKind::RefusedDuringRollout)
            }
            Err(ClientError::Problem(_)) => Ok(RequestKind::RefusedForOtherReason),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether the request declares a primary lost, alone or with its whole shard.
    fn declares_primary_lost(&self, request: &PlanRequest) -> Result<bool, CliError> {
        if !request.lost {
            return Ok(false);
        }
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let mut primaries = nodes.iter().filter(|node| node.role == NodeRole::Primary);
        Ok(!request.drain_shards.is_empty() || primaries.any(|node| self.args.drains(node)))
    }
}

/// Finds out what holds up an unfinished rollout.
impl Apply<'_> {
    /// Returns whether an `--ack` of this command answers what has blocked the rollout.
    ///
    /// For example, a move has met a big key and waits for consent. The ack must be of a kind that a running action can
    /// wait for (`answers_action`), and the rollout's remedy must suggest resuming with it. `discard-values:ID`, which
    /// chooses between two values of a key, always counts.
    fn has_awaited_ack(&self, rollout: &RolloutView) -> bool {
        let steps = rollout.remedy().map(|remedy| remedy.steps()).unwrap_or_default();
        self.args.ack.iter().any(|ack| {
            let is_offered = steps.contains(&RemedyStep::Resume { ack: Some(ack.clone()) });
            matches!(ack, Ack::DiscardValues(_)) || (ack.answers_action() && is_offered)
        })
    }

    /// Returns whether the rollout is stuck, so that `--repair` aborts it. Any other rollout goes on after the repair.
    fn is_stuck(&self, rollout: &RolloutView) -> Result<bool, CliError> {
        // No process is running a local rollout, so only a clean pause shows that it has left nothing half done.
        if self.session.is_local() {
            let is_cleanly_paused = rollout.state == PlanState::Stopped(StopReason::Paused) && rollout.cause.is_none();
            return Ok(!is_cleanly_paused);
        }
        // The controller cannot repair a cluster whose nodes it cannot query, so an abort would gain nothing.
        if !self.api.call(self.api.cluster.show())?.driver.capabilities().observes_nodes {
            return Ok(false);
        }
        let cause = rollout.cause.as_ref().map(|cause| cause.code);
        Ok(match rollout.state.without_interruption(rollout.direction) {
            PlanState::Stopped(StopReason::Blocked) | PlanState::Running(Activity::Aborting) => true,
            // A pause that waits for a server leaves slots open.
            PlanState::Running(Activity::Pausing) => cause.is_some(),
            // A slow first copy goes on during the repair.
            _ if cause == Some(CauseCode::ActionStalled) && only_joins(rollout) => false,
            // Waiting for a node and backing off from a loaded server are ordinary waits. Any other cause means stuck.
            _ => !matches!(cause, None | Some(CauseCode::ActionWaiting | CauseCode::BackingOff)),
        })
    }
}

/// Returns whether each action in flight is a join.
fn only_joins(rollout: &RolloutView) -> bool {
    let mut in_flight = rollout.actions.iter().filter(|action| action.state == ActionStatus::Begun);
    in_flight.all(|action| matches!(action.action.kind, ActionKindView::Join { .. }))
}

/// Checks whether an interrupted rollout still fits the servers, before the command continues it.
impl Apply<'_> {
    /// Returns the first drift that keeps the rollout from finishing. That is a change to the slots that the rollout
    /// has not made, or with `--lost`, a dead node that the rollout still counts on.
    fn find_conflicting_drift(&self, handle: &PlanHandle) -> Result<Option<FindingView>, CliError> {
        let drift = self.api.call_while("checking the nodes", self.api.cluster.drift())?.drift;
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let actions = self.api.call(handle.rollout_in_full())?.actions;
        let repaired_slots = list_repaired_slots(&actions);
        for finding in drift {
            let node = nodes.iter().find(|node| finding.nodes.first() == Some(&node.id));
            let is_conflict = match finding.code {
                // An unreachable node may come back, unless the user says that it is lost.
                FindingCode::Unreachable => {
                    let is_already_lost = node.is_some_and(|node| node.state == NodeState::Lost);
                    self.args.lost && !is_already_lost
                }
                // A move that failed while its target was down has left its slots `IMPORTING` there. The rollout
                // retries that move.
                FindingCode::OpenSlot if is_within(&finding, &list_incoming_slots(&actions, node)) => false,
                // Ownership is affected if a slot has no owner, two owners or the wrong one, or is open.
                _ => finding.code.affects_ownership() && !is_within(&finding, &repaired_slots),
            };
            if is_conflict {
                return Ok(Some(finding));
            }
        }
        Ok(None)
    }
}

/// Returns the slots that `actions` repair. Drift in these slots is the reason for the rollout, not an obstacle.
fn list_repaired_slots(actions: &[RolloutAction]) -> SlotSet {
    let slots = actions.iter().filter_map(|action| match action.action.kind {
        ActionKindView::RepairSlot { slot, .. } => Some(slot),
        _ => None,
    });
    slots.collect()
}

/// Returns the slots that the unfinished ones of `actions` move to the shard of `node`.
fn list_incoming_slots(actions: &[RolloutAction], node: Option<&NodeView>) -> SlotSet {
    let shard = node.map(|node| &node.shard);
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

/// What the user wants to do with the rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Continue,
    Abort,
    RollBack,
}

/// Shows an unfinished rollout to the user, and continues, aborts or rolls it back.
impl Apply<'_> {
    /// Prints the status of the rollout, and returns the rollout.
    fn show_unfinished(&self, handle: &PlanHandle) -> Result<RolloutView, CliError> {
        let Self { api, .. } = *self;
        let settings = &api.add_node_addresses(self.settings);
        let rollout = api.call(handle.rollout())?;
        self.report.borrow_mut().rollout = Some(rollout.clone());
        if !settings.output.is_human_readable() {
            return Ok(rollout);
        }
        let title = slotkeeper_render::screen::plan_title(&api.call(handle.show())?);
        let mut text = format!("A rollout is unfinished: {title}, started {}\n", rollout.started_at);
        if let Some(local) = &self.session.local {
            text.extend(["Its state is in ", &local.state_dir().display().to_string(), "\n"]);
        }
        // The stored state of a killed run still says `running`, but no process has been executing the rollout.
        let is_interrupted = self.session.is_local()
            && matches!(rollout.state, PlanState::Running(Activity::Moving | Activity::Pausing));
        let shown = if is_interrupted {
            RolloutView { state: PlanState::Stopped(StopReason::Paused), eta_seconds: None, ..rollout.clone() }
        } else {
            rollout.clone()
        };
        text += &rollout::render_status(&shown, settings);
        settings.output.text(&text)?;
        Ok(rollout)
    }

    /// Sends the commands that `decision` needs, and follows the rollout until it ends or is blocked.
    fn carry_out(&self, decision: Decision, handle: &PlanHandle) -> Result<RolloutView, CliError> {
        let Self { api, args, .. } = *self;
        let rollout = api.call(handle.rollout())?;
        let state = rollout.state.without_interruption(rollout.direction);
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
fn select_commands(decision: Decision, state: PlanState, acks: &[Ack]) -> &'static [Steer] {
    match (decision, state) {
        (Decision::Continue, PlanState::Running(Activity::Pausing) | PlanState::Stopped(_)) => &[Steer::Resume],
        // Only a resume retries failed actions, and a running rollout must be paused before it can be resumed.
        (Decision::Continue, PlanState::Running(Activity::Moving)) => &[Steer::Pause, Steer::Resume],
        // The rollout already does what was decided. A resume only delivers acknowledgements to its actions.
        (Decision::Continue, _)
        | (Decision::Abort, PlanState::Running(Activity::Aborting))
        | (Decision::RollBack, PlanState::Running(Activity::RollingBack)) => {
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

/// Sets an unfinished rollout aside while a local controller runs an urgent request, and returns to it afterwards.
///
/// For example, `apply --add X` is interrupted, and then a replica dies. The command that replaces the replica pauses
/// the addition, does its own work, and then offers to continue the addition.
impl Apply<'_> {
    /// Pauses a local rollout, which would otherwise go on by itself after the urgent request. Returns its plan, or
    /// `None` for a group or a dry run.
    pub(super) fn pause_local_rollout(&self, plan: PlanId) -> Result<Option<PlanId>, CliError> {
        if !self.session.is_local() || self.args.dry_run {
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
        if has_only_obsolete_actions_left(&rollout) && rollout.data_loss.is_empty() {
            settings.output.note("No action of the unfinished rollout can run any more, so it is aborted.");
            return self.carry_out(Decision::Abort, &handle).map(drop);
        }
        if settings.yes || confirm(settings, "Continue the unfinished rollout now?").is_err() {
            settings.output.note("The unfinished rollout is paused. To continue it, repeat its command.");
            return Ok(());
        }
        self.report.borrow_mut().plan = Some(api.call(handle.show())?);
        self.require_success(&self.carry_out(Decision::Continue, &handle)?)?;
        // The interrupted request may need further plans. Run those too.
        self.finish_request()?;
        self.summarize(None)
    }
}

/// Returns whether the urgent plan has changed the nodes or slots of all remaining actions, so that none can run.
const fn has_only_obsolete_actions_left(rollout: &RolloutView) -> bool {
    let progress = &rollout.progress;
    progress.actions_skipped > 0 && progress.actions_done + progress.actions_skipped == progress.actions_total
}

/// Waits for the aftermath of an interrupted run.
///
/// A local controller dies with its command. What it has set in motion can go on: an atomic slot migration, or the
/// gossip about a server that it has reset. A plan made meanwhile would start from a state that is about to change, so
/// `Apply::run` calls these waits before it plans. None of them applies to a group, which keeps running between
/// commands.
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
