//! Rule 9: a problem with a remedy gets its plan, and a plan that ends an outage starts. Rule 10: once the faults stop,
//! every request ends, the newest list holds and the cluster becomes healthy. No plan repeats without effect.

use std::collections::BTreeSet;

use super::limits::is_held_by_window;
use super::results::list_gaps;
use super::{Breach, Deadlines, Exemption, has_word, is_in_trouble, is_view_partial, list_outages};
use crate::api::Finding;
use crate::records::{PlanRecord, Records};
use crate::timeline::{self, DriverName, Person, name_of};
use crate::world::{Answer, World};

const PLAN_MAX_S: u64 = 120;
const START_MAX_S: u64 = 30;
const REPETITIONS_MAX: usize = 3;
const EXCUSE: &str = "cannot plan a remedy";

#[derive(Default)]
pub struct Healing {
    /// The number of plans when the cluster last had no problem.
    plans_before_problems: usize,
    started: BTreeSet<String>,
    proposed: BTreeSet<String>,
    /// The title of the leader's last request, and the number of events before it.
    situation: (String, usize),
    /// How often the leader has repeated that request.
    repetitions: usize,
}

impl Healing {
    pub fn judge_plan(&mut self, world: &World, record: &PlanRecord) {
        if record.rollout.is_some() && self.started.insert(record.plan.id.clone()) {
            judge_list(world, record);
        }
        let is_new_request = record.request == record.plan.id && self.proposed.insert(record.plan.id.clone());
        if is_new_request && record.plan.is_by_leader() {
            let situation = (record.plan.title.clone(), world.journal.borrow().events);
            self.repetitions = if situation == self.situation { self.repetitions + 1 } else { 0 };
            self.situation = situation;
            if self.repetitions >= REPETITIONS_MAX {
                world.report(Breach::PlanRepeats, &name_of(world.setup.driver), &record.describe());
            }
        }
    }

    pub fn judge(&mut self, world: &World, deadlines: &mut Deadlines) {
        let records = world.records();
        if records.cluster.problems.is_empty() && records.list_unfinished().next().is_none() {
            world.journal.borrow_mut().has_declined = false;
        }
        self.judge_problems(world, &records, deadlines);
        for record in records.list_unfinished() {
            let plan = &record.plan;
            let is_ready = plan.state.is("approved") && record.outcome.plan.starts_on_approval;
            let restores_service = plan.urgent && (plan.has_action("assign_slots") || plan.has_action("promote"));
            let code = record.outcome.wait_code();
            if is_ready
                && restores_service
                && ends_outage(world, record)
                && !(code == "window" && is_held_by_window(world, record))
                && !world.exempts(Exemption::OutagePlanHasObstacle, matches!(code, "server" | "operator"))
                && !world.exempts(Exemption::OtherOutageEndsFirst, is_ending_outage(world))
                && !world.exempts(Exemption::MoverHasLease, has_lease(&records))
                && !world.exempts(Exemption::ServersAreNotProbed, is_switchover_by_movers(world, record))
                && deadlines.is_overdue(format!("{} does not start", plan.id), START_MAX_S)
            {
                // Without a named obstacle, the plan waits for the verdict on another one.
                let obstacle = if code == "nothing" { "request" } else { code };
                world.report(Breach::OutageWaits, obstacle, &record.describe());
            }
        }
    }

    fn judge_problems(&mut self, world: &World, records: &Records, deadlines: &mut Deadlines) {
        if records.cluster.problems.is_empty() {
            self.plans_before_problems = records.plans.len();
        }
        for problem in &records.cluster.problems {
            if world.setup.driver != DriverName::Redis || !calls_for_repair(world, problem) {
                continue;
            }
            let has_plan =
                records.list_unfinished().any(|record| record.plan.urgent && !waits_for_end_of_outage(world, record));
            let mut recent = records.plans.values().filter(|record| record.sequence >= self.plans_before_problems);
            if has_plan
                || is_restrained(world, records, problem)
                || world.exempts(
                    Exemption::RepairHasBeenTried,
                    recent.any(|record| record.plan.urgent && record.plan.is_by_leader()),
                )
            {
                continue;
            }
            let situation = if problem.remedy.as_ref().is_none_or(|remedy| remedy.kind != "repair") {
                "emptied-primary"
            } else if problem.message.contains(EXCUSE) {
                "unfounded-excuse"
            } else if records.list_unfinished().any(|record| record.plan.is_by_leader()) {
                "leader-has-other-plan"
            } else {
                &problem.code
            };
            if deadlines.is_overdue(format!("{} has no plan: {situation}", problem.message), PLAN_MAX_S) {
                world.report(Breach::ProblemGetsNoPlan, situation, &problem.message);
            }
        }
    }
}

/// Returns whether the problem names a repair as its remedy, or `on-call.md` promises one for what the servers show.
fn calls_for_repair(world: &World, problem: &Finding) -> bool {
    let records = world.records();
    let model = world.servers.read();
    let mut nodes = records.nodes.iter().filter(|node| problem.nodes.contains(&node.id));
    problem.remedy.as_ref().is_some_and(|remedy| remedy.kind == "repair")
        || nodes.any(|node| model.is_emptied_owner(&node.id, &node.address))
}

/// Nobody has told the controller that the primary of such a plan is down.
fn is_switchover_by_movers(world: &World, record: &PlanRecord) -> bool {
    let journal = world.journal.borrow();
    let request = journal.find_request(&world.records(), record);
    world.setup.driver == DriverName::Manual
        && request.is_some_and(|request| request.body["lost"] != true)
        && !record.plan.has_action("assign_slots")
}

fn has_lease(records: &Records) -> bool {
    let rollouts = records.list_unfinished().filter_map(|record| record.rollout.as_ref());
    rollouts.flat_map(|rollout| &rollout.actions).any(|action| action.fence.is_some())
}

fn is_ending_outage(world: &World) -> bool {
    world.records().list_unfinished().any(|record| record.is_progressing() && ends_outage(world, record))
}

/// Returns whether a person's plan cannot start on the servers during an outage that it would not end.
fn waits_for_end_of_outage(world: &World, record: &PlanRecord) -> bool {
    let is_delayed = record.plan.state.is("approved") && record.outcome.wait_code() == "server";
    is_delayed && !record.plan.is_by_leader() && !list_outages(world).is_empty() && !ends_outage(world, record)
}

/// Returns whether the docs let the leader leave `problem` without a plan.
fn is_restrained(world: &World, records: &Records, problem: &Finding) -> bool {
    let has_foreign_slots = !world.servers.read().foreign_slots.is_empty();
    let has_silent_node =
        records.nodes.iter().any(|node| node.server().is_some() && !world.servers.read().answers(&node.address));
    let asks_to_give_up = problem.remedy.as_ref().is_some_and(|remedy| remedy.kind == "give-up");
    let has_silent_primary = list_outages(world).iter().any(|address| !world.servers.read().answers(address));
    world.exempts(Exemption::HealingOnlyReports, records.cluster.policy.healing == timeline::Healing::Report)
        || world.exempts(Exemption::PersonHasDeclined, world.journal.borrow().has_declined)
        || world.exempts(Exemption::ViewIsPartial, is_view_partial(world))
        || world.exempts(Exemption::MaintenanceRestrainsRepair, !records.cluster.maintenance.is_empty())
        || world.exempts(Exemption::OtherToolHasMovedSlots, has_foreign_slots)
        || world.exempts(Exemption::SilentNodeDelaysRemoval, problem.code == "membership" && has_silent_node)
        || world.exempts(Exemption::SilentPrimaryNeedsDecision, asks_to_give_up && has_silent_primary)
        || world.exempts(Exemption::ObstacleIsAnnounced, is_obstacle_announced(world, records, problem))
}

/// Returns whether a person has been told why the problem gets no plan, and a server that the problem is not about is
/// in trouble.
fn is_obstacle_announced(world: &World, records: &Records, problem: &Finding) -> bool {
    let journal = world.journal.borrow();
    let mut messages = journal.notifications.iter().filter(|message| message.kind == "problem.needs_person");
    let is_told = messages.any(|message| {
        message.field("code") == problem.code
            || problem.nodes.iter().any(|node| has_word(message.field("problem"), node))
    });
    let mut others = records.nodes.iter().filter(|node| !problem.nodes.contains(&node.id) && node.server().is_some());
    is_told && others.any(|node| is_in_trouble(world, node))
}

/// Returns whether the plan gives the slots of a primary that is down to another node.
fn ends_outage(world: &World, record: &PlanRecord) -> bool {
    let records = world.records();
    // A switchover of Redis needs its old primary.
    if world.setup.driver == DriverName::Redis && record.plan.actions.iter().all(|action| action.kind == "promote") {
        return false;
    }
    let outages = list_outages(world);
    for action in record.plan.actions.iter().filter(|action| action.kind != "move_slots") {
        // A new replica cannot get the keys of a dead primary, so it cannot replace that.
        if action.kind == "promote"
            && action.to.as_ref().is_some_and(|to| records.nodes.iter().all(|node| node.id != *to))
        {
            continue;
        }
        let mut dead = records.nodes.iter().filter(|node| outages.contains(&node.address));
        if action.from.as_ref().is_some_and(|from| dead.any(|node| *from == node.id || *from == node.shard)) {
            return true;
        }
    }
    false
}

/// Checks that a list does not start after its author has sent a newer one that it contradicts.
fn judge_list(world: &World, record: &PlanRecord) {
    let records = world.records();
    let journal = world.journal.borrow();
    let is_own = |answer: &Answer| match answer {
        Answer::Plan(plan) => records.plans.get(plan).is_none_or(|own| own.request == record.request),
        _ => false,
    };
    let mut lists = journal.requests.iter().filter(|request| request.by == Person::Autoscaler);
    let (Some(own), Some(newest)) = (lists.rfind(|list| is_own(&list.answer)), journal.find_newest_list()) else {
        return;
    };
    if own.body["desired"] == newest.body["desired"]
        || world.exempts(Exemption::FollowUpFinishesList, has_run(&records, record))
    {
        return;
    }
    let answer = match &newest.answer {
        Answer::Refused(code) if code == "rollout-active" => code.clone(),
        answer if world.exempts(Exemption::NewestListIsRefused, answer.is_refusal()) => return,
        _ => "accepted".to_owned(),
    };
    drop(journal);
    world.report(Breach::OutdatedListStarts, &answer, &record.describe());
}

/// Returns whether an earlier plan of the request has run.
fn has_run(records: &Records, record: &PlanRecord) -> bool {
    let mut earlier =
        records.plans.values().filter(|other| other.request == record.request && other.sequence < record.sequence);
    earlier.any(|other| other.rollout.is_some())
}

pub fn is_at_rest(world: &World) -> bool {
    let records = world.records();
    let is_idle = records.list_unfinished().next().is_none() && records.cluster.maintenance.is_empty();
    is_idle && records.cluster.problems.is_empty()
}

pub fn judge_end(world: &World) {
    let records = world.records();
    let has_spares = !world.list_spares().is_empty();
    let is_incurable =
        |problem: &Finding| world.exempts(Exemption::NoSpareServer, !has_spares && problem.code == "single-node-shard");
    let mut problems = records.cluster.problems.iter();
    // The requests behind the first one only wait for it.
    if let Some(record) = records.list_unfinished().find(|record| record.outcome.wait_code() != "request") {
        let state = record.plan.state.word();
        world.report(Breach::RequestNeverEnds, &format!("{state}:{}", record.outcome.wait_code()), &record.describe());
    } else if let Some(problem) = problems.find(|problem| !is_incurable(problem)) {
        let has_choices = problem.remedy.as_ref().is_some_and(|remedy| !remedy.choices.is_empty());
        let reason = match world.journal.borrow().was_remedy_accepted {
            Some(false) => "remedy-is-refused",
            Some(true) if has_choices => "remedy-has-no-effect",
            _ => "no-remedy",
        };
        world.report(Breach::ProblemNeverEnds, reason, &problem.message);
    } else if let Some(address) = list_outages(world).first() {
        world.report(Breach::OutageNeverEnds, "", address);
    } else if let Some((gap, answer)) = find_gap_of_list(world, &records) {
        world.report(Breach::NewestListDoesNotHold, &answer, &gap);
    }
}

fn find_gap_of_list(world: &World, records: &Records) -> Option<(String, String)> {
    let journal = world.journal.borrow();
    let list = journal.find_newest_list()?;
    let (_, address) = list_gaps(records, &list.body).pop()?;
    let answer = match &list.answer {
        Answer::Plan(plan) => {
            let record = records.find_newest(plan)?;
            record.outcome.state.word()
        }
        answer if world.exempts(Exemption::NewestListIsRefused, answer.is_refusal()) => return None,
        _ => "no-plan",
    };
    Some((address, answer.to_owned()))
}
