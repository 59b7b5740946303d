//! Deals with an unfinished rollout: one that an earlier run has left, or one that is running in a controller group.

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{
    Ack, Address, CauseCode, FindingCode, NodeState, PlanId, PlanState, RemedyStep, RolloutState, SlotSet,
};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ActionStatus, FindingView, NodeRole, NodeView, PlanRequest, RolloutView, SteerRequest};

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
        if rollout.state == goal && is_clean { Ok(()) } else { self.require_success(&rollout) }
    }

    /// Returns whether `request` gets a plan of its own while the rollout of `plan` is unfinished. A group queues any
    /// plan. A local controller ends with this command, so it takes only an urgent one.
    pub(super) fn can_plan_beside(&self, plan: &PlanId, request: &PlanRequest) -> Result<bool, CliError> {
        let Self { api, args, .. } = *self;
        let rollout = api.call(api.cluster.plan(plan).rollout())?;
        if args.asks_for_nothing() || self.answers_block(&rollout) || args.repair && self.yields_to_repair(&rollout)? {
            return Ok(false);
        }
        let is_local = self.session.local.is_some();
        if is_local && matches!(rollout.state, RolloutState::Aborting | RolloutState::RollingBack) {
            return Ok(false);
        }
        // The moves of a killed run cannot stop without that primary. An abort gives up on them, and names their slots.
        if is_local && rollout.progress.actions_in_flight > 0 && self.gives_up_primary(request)? {
            return Ok(false);
        }
        match api.try_while(api::PLANNING, api.cluster.propose(request, true)) {
            Ok(response) => Ok(match response.plan {
                // The controller answers an equal request with the running plan.
                Some(new) if new.state == PlanState::Running => false,
                Some(new) => new.urgent || !is_local,
                None => !is_local || args.repair,
            }),
            // The real request reports the problem, unless the end of the rollout can remove it.
            Err(ClientError::Problem(problem)) => Ok(!is_local && problem.code != "rollout-active"),
            Err(error) => Err(error.into()),
        }
    }

    fn gives_up_primary(&self, request: &PlanRequest) -> Result<bool, CliError> {
        if !request.lost {
            return Ok(false);
        }
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let mut primaries = nodes.iter().filter(|node| node.role == NodeRole::Primary);
        Ok(!request.drain_shards.is_empty() || primaries.any(|node| self.args.drain.contains(&node.address)))
    }

    /// Keeps a local rollout from going on by itself after the urgent request, and returns its plan.
    pub(super) fn hold_local_rollout(&self, plan: PlanId) -> Result<Option<PlanId>, CliError> {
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

    /// Asks whether to continue the local rollout that an urgent request has interrupted. `--yes` has confirmed only
    /// that request.
    pub(super) fn offer_to_continue(&self, plan: &PlanId) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let handle = api.cluster.plan(plan);
        let rollout = api.call(handle.rollout())?;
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
        self.finish_request()?;
        self.summarize(None)
    }

    /// Brings the rollout to its end, so that a new plan can start from the servers' present state.
    ///
    /// # Errors
    /// Fails if the user aborts or rolls it back, or if it does not succeed.
    pub(super) fn finish_unfinished(&self, plan: &PlanId, request: &PlanRequest) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let handle = api.cluster.plan(plan);
        let before = self.show_unfinished(&handle)?;
        if self.args.dry_run {
            return Err(CliError::conflict("no plan can be shown until this rollout has ended"));
        }
        let has_chosen = self.answers_block(&before);
        if self.args.repair && !has_chosen && self.yields_to_repair(&before)? {
            return self.abort_for_repair(&handle);
        }
        let Some(local) = &self.session.local else {
            // The rollout may belong to another user, so it is neither resumed nor ended.
            self.require_success(&self.follow(&handle, || Ok(()))?)?;
            return rollout::wait_for_verdict(api, &handle).map(drop);
        };
        let options = [("continue", Decision::Continue), ("abort", Decision::Abort), ("roll back", Decision::RollBack)];
        let decision = choose(settings, "Continue, abort (keep the moved slots) or roll back?", &options)?;
        let is_ending = matches!(before.state, RolloutState::Aborting | RolloutState::RollingBack);
        let may_replace = decision == Decision::Continue && !is_ending && !has_chosen;
        let changes = if may_replace { self.find_other_changes(&handle)? } else { Vec::new() };
        if let Some(change) = changes.first() {
            let change = escape(&api.name_servers(settings).describe(&change.message));
            settings.output.note(&format!("The cluster has changed since: {change}."));
            settings.output.note("A new plan replaces the rest of this rollout.");
            let rollout = self.carry_out(Decision::Abort, &handle)?;
            if rollout.state != RolloutState::Aborted {
                return self.require_success(&rollout);
            }
            if !rollout.data_loss.is_empty() {
                let message =
                    "the rollout may have lost keys, as reported above\n  run the same command to plan the rest";
                return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
            }
        } else {
            if settings.yes && !is_ending {
                self.require_same_request(&handle, request)?;
            }
            let pace = api.call(handle.show())?.limits.pace;
            if request.limits.as_ref().and_then(|limits| limits.pace).is_some_and(|asked| asked != pace) {
                settings.output.note(&format!(
                    "The rollout keeps the batches and the keys at risk of its pace, {}.",
                    pace.as_str()
                ));
            }
            self.require_success(&self.carry_out(decision, &handle)?)?;
            // The controller would otherwise propose a follow-up while the command reads the cluster again.
            rollout::wait_for_verdict(api, &handle)?;
        }
        self.read_cluster_again(&local.seed().address)
    }

    /// Returns whether an `--ack` of this command answers what has blocked the rollout.
    fn answers_block(&self, rollout: &RolloutView) -> bool {
        let steps = rollout.remedy().map(|remedy| remedy.steps()).unwrap_or_default();
        self.args.ack.iter().any(|ack| {
            let is_offered = steps.contains(&RemedyStep::Resume { ack: Some(ack.clone()) });
            matches!(ack, Ack::DiscardValues(_)) || ack.answers_action() && is_offered
        })
    }

    /// Returns whether a repair replaces the rollout, because that is stuck. Any other rollout goes on after the repair.
    fn yields_to_repair(&self, rollout: &RolloutView) -> Result<bool, CliError> {
        // No process is running a local rollout, so only a complete pause shows that it has left nothing half done.
        if self.session.local.is_some() {
            return Ok(rollout.state != RolloutState::Paused || rollout.cause.is_some());
        }
        // The controller refuses the repair of such a cluster, so nothing may be aborted for it.
        if !self.api.call(self.api.cluster.show())?.driver.capabilities().observes_nodes {
            return Ok(false);
        }
        let cause = rollout.cause.as_ref().map(|cause| cause.code);
        Ok(match rollout.state {
            RolloutState::Blocked | RolloutState::Aborting => true,
            // A pause that waits for a server leaves slots open.
            RolloutState::Pausing => cause.is_some(),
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
        // The cluster may be down, so the repair runs before these reports fail the command.
        self.outcome.borrow_mut().earlier_data_loss = rollout.data_loss;
        match &self.session.local {
            Some(local) => self.read_cluster_again(&local.seed().address),
            None => Ok(()),
        }
    }

    /// Refuses to continue a rollout without asking, unless it carries out the request of this command.
    fn require_same_request(&self, handle: &PlanHandle, request: &PlanRequest) -> Result<(), CliError> {
        let Self { api, args, .. } = *self;
        // A repair that gets here has answered the rollout's question, and a pruning file undoes whatever it does not list.
        if args.asks_for_nothing() || args.repair || args.prune {
            return Ok(());
        }
        // The limits of a rollout are fixed, so those of the command apply only to later plans.
        let limits = api.call(handle.show())?.request.and_then(|running| running.limits);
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
        let is_member = |node: &NodeView| node.address == *seed;
        let primary = self.primaries()?.into_iter().next().filter(|_| !nodes.iter().any(is_member));
        Ok(primary.unwrap_or_else(|| seed.clone()))
    }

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
        // No process has been running a local rollout.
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

    /// Returns what keeps the rollout from finishing: changes to the slots that it has not made, and with `--lost`, the
    /// dead nodes that it still counts on.
    fn find_other_changes(&self, handle: &PlanHandle) -> Result<Vec<FindingView>, CliError> {
        let mut drift = self.api.call_while("checking the nodes", self.api.cluster.drift())?.drift;
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let is_known_lost = |item: &FindingView| {
            nodes.iter().any(|node| item.nodes.first() == Some(&node.id) && node.state == NodeState::Lost)
        };
        let actions = self.api.call(handle.rollout_in_full())?.actions;
        let repaired = actions.iter().filter_map(|action| match action.action.kind {
            ActionKindView::RepairSlot { slot, .. } => Some(slot),
            _ => None,
        });
        let repaired: SlotSet = repaired.collect();
        let is_planned = |slot| repaired.contains(slot);
        // A move that has failed while its target was down could not close the slots there. Its retry does.
        let is_open_at_target = |item: &FindingView| {
            let shard = nodes.iter().find(|node| item.nodes.first() == Some(&node.id)).map(|node| &node.shard);
            let remaining = actions.iter().filter(|action| action.state != ActionStatus::Done);
            let incoming = remaining.filter_map(|action| match &action.action.kind {
                ActionKindView::MoveSlots { to, ranges, .. } if Some(to) == shard => Some(ranges),
                _ => None,
            });
            let incoming: SlotSet = incoming.flatten().flat_map(|range| range.slots()).collect();
            item.ranges.iter().flat_map(|range| range.slots()).all(|slot| incoming.contains(slot))
        };
        drift.retain(|item| match item.code {
            FindingCode::OpenSlot if is_open_at_target(item) => false,
            FindingCode::Unreachable => self.args.lost && !is_known_lost(item),
            kind => kind.affects_ownership() && !item.ranges.iter().flat_map(|range| range.slots()).all(is_planned),
        });
        Ok(drift)
    }

    /// Returns the addresses of the primaries that own slots.
    fn primaries(&self) -> Result<Vec<Address>, CliError> {
        let topology = self.api.call(self.api.cluster.topology_linearizable())?;
        let owners = topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) > 0);
        Ok(owners.map(|shard| Address::from(&shard.primary)).collect())
    }

    fn carry_out(&self, decision: Decision, handle: &PlanHandle) -> Result<RolloutView, CliError> {
        let Self { api, args, .. } = *self;
        let rollout = api.call(handle.rollout())?;
        let answers_action = args.ack.iter().any(Ack::answers_action);
        let commands: &[Steer] = match (decision, rollout.state) {
            (Decision::Continue, RolloutState::Pausing | RolloutState::Paused | RolloutState::Blocked) => {
                &[Steer::Resume]
            }
            // Only a resume retries failed actions.
            (Decision::Continue, RolloutState::Running) => &[Steer::Pause, Steer::Resume],
            (Decision::Continue, _)
            | (Decision::Abort, RolloutState::Aborting)
            | (Decision::RollBack, RolloutState::RollingBack) => {
                if answers_action {
                    &[Steer::Resume]
                } else {
                    &[]
                }
            }
            (Decision::Abort, _) => &[Steer::Abort],
            (Decision::RollBack, _) => &[Steer::RollBack],
        };
        let request = SteerRequest { acks: args.ack.clone(), reason: args.reason.text()? };
        self.follow(handle, || {
            for command in commands {
                api.try_while(api::CONTROLLER_WAIT, handle.steer(*command, &request)).map_err(
                    |error| match &error {
                        ClientError::Problem(problem) if !problem.missing.is_empty() => {
                            let flags: Vec<String> =
                                problem.missing.iter().map(|name| format!("--ack {name}")).collect();
                            CliError::Exit(
                                Exit::Declined,
                                format!("to accept what is reported above, add {}", flags.join(" ")),
                            )
                        }
                        _ => error.into(),
                    },
                )?;
            }
            Ok(())
        })
    }
}
