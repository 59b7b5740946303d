//! Plans of a controller: propose, list, show, compare, review, start.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::args::{ApproveArgs, CreateArgs, EndArgs, ListArgs, ObjectiveArg, PlanArgs, ShowArgs, StartArgs};
use super::screen::fit;
use super::{Shown, curve, detailed_exit, offline, show, statistics};
use crate::cli::api::{self, Api};
use crate::cli::fault::Fault;
use crate::cli::node;
use crate::cli::output::{Format, escape};
use crate::cli::policy;
use crate::cli::prompt::{can_ask, confirm};
use crate::cli::reason;
use crate::cli::rollout;
use crate::cli::settings::Settings;
use crate::cli::table::{left, render, right};
use crate::client::{ClientError, PlanHandle};
use crate::domain::{Address, Digest, PlanId, PlanState, Slot};
use crate::wire::plan::GoalView;
use crate::wire::{
    ApprovalRequest, EndRequest, NodeSpec, PlanAnswer, PlanItem, PlanRequest, ReasonRequest, StatisticsView, Text,
    Timestamp,
};

/// Characters of a reason in the list of plans.
const REASON_SHOWN: usize = 30;

/// Proposes a plan.
pub fn create(args: &CreateArgs, settings: &Settings) -> Result<(), Fault> {
    refuse_those_of_files(args)?;
    let goal = offline::goal(args)?;
    let statistics = args.stats.as_deref().map(statistics::read).transpose()?;
    let add = args.add.iter().map(|text| node::spec(text).map_err(|fault| fault.about("--add")));
    let (add, copied): (Vec<NodeSpec>, Vec<Option<Address>>) = add.collect::<Result<Vec<_>, _>>()?.into_iter().unzip();
    let mut body = PlanRequest {
        add,
        repair: args.repair,
        goal: if args.revert.is_some() || args.repair { None } else { Some(GoalView::from(goal)) },
        objective: args.objective.map(ObjectiveArg::objective),
        statistics: statistics.map(|of| StatisticsView::new(&of, Timestamp(super::now()))),
        limits: policy::limits(&args.limits),
        placement: args.placement().map(Into::into),
        revert: args.revert.as_deref().map(PlanId::new).transpose()?,
        reason: reason::text(args.reason.as_deref())?,
        ..PlanRequest::default()
    };
    let api = Api::open(settings)?;
    for (node, copied) in body.add.iter_mut().zip(copied) {
        node.replica_of = match copied {
            Some(copied) => Some(api.shard(&copied.to_string()).map_err(|fault| fault.about("--add"))?),
            // One that is not there yet may be another one's of the same plan.
            None => node.replica_of.take().map(|shard| api.shard(shard.as_str()).unwrap_or(shard)),
        };
    }
    body.drain = args.drain.iter().map(|text| api.node(text)).collect::<Result<_, _>>()?;
    body.drain_shards = args.drain_shard.iter().map(|text| api.shard(text)).collect::<Result<_, _>>()?;
    body.reweight = reweight(&args.weight, &api)?;
    body.validate().map_err(|fault| Fault::invalid(fault.to_string()))?;
    let answer = api.wait(api.cluster.propose(&body, args.dry_run));
    let is_wanted = |plan: &PlanId| is_still_wanted(&api, plan);
    let answer = answer.map_err(|error| not_taken_back(error, body.revert.as_ref(), is_wanted, settings))?;
    let not_empty = answer.plan.as_ref().is_some_and(|plan| !plan.actions.is_empty());
    // What is to be approved is always shown: by now it is stored.
    show_answer(&answer, args.full, !args.dry_run, settings)?;
    if let Some(plan) = answer.plan.as_ref().filter(|_| args.curve && settings.output.is_for_people()) {
        settings.output.text(&format!("\n{}", curve::draw(plan)))?;
    }
    detailed_exit(args.detailed_exitcode && not_empty)
}

/// Refuses flags that tell what a file does not and a controller knows, with where it is told there.
fn refuse_those_of_files(args: &CreateArgs) -> Result<(), Fault> {
    let told_elsewhere = [
        (!args.pin.is_empty(), "--pin", "slotkeeper shard set SHARD --pin RANGES"),
        (!args.max_slots.is_empty(), "--max-slots", "slotkeeper shard set SHARD --max-slots N"),
        (!args.min_slots.is_empty(), "--min-slots", "slotkeeper shard set SHARD --min-slots N"),
        (args.driver.is_some(), "--driver", "slotkeeper cluster configure --driver DRIVER"),
        (!args.zones.is_empty(), "--zones and --zone-pattern", "slotkeeper node set NODE --zone ZONE"),
        (args.explain_slot.is_some(), "--explain-slot", "slotkeeper plan show PLAN --slot SLOT, once it is proposed"),
        (
            args.explain_shard.is_some(),
            "--explain-shard",
            "slotkeeper plan show PLAN --shard SHARD, once it is proposed",
        ),
    ];
    match told_elsewhere.into_iter().find(|(given, ..)| *given) {
        Some((_, flag, instead)) => Err(Fault::invalid(format!(
            "{flag}: only for a plan from a file (--offline FILE). With a controller: {instead}"
        ))),
        None => Ok(()),
    }
}

fn reweight(values: &[String], api: &Api) -> Result<BTreeMap<crate::domain::ShardId, crate::domain::Weight>, Fault> {
    let mut weights = BTreeMap::new();
    for value in values {
        let (shard, number) =
            value.rsplit_once('=').ok_or_else(|| Fault::invalid(format!("--weight {value:?}: not SHARD=NUMBER")))?;
        let number = node::weight(number).map_err(|fault| fault.about("--weight"))?;
        weights.insert(api.shard(shard)?, number);
    }
    Ok(weights)
}

fn show_answer(answer: &PlanAnswer, full: bool, stored: bool, settings: &Settings) -> Result<(), Fault> {
    if !settings.output.is_for_people() {
        return settings.output.json(answer);
    }
    if let Some(plan) = &answer.plan {
        return show(plan, &Shown { cluster: &settings.cluster, full, stored, file: None }, settings);
    }
    let why = answer.empty_because.as_deref().unwrap_or("nothing is to move");
    settings.output.text(&format!("No plan is needed: {}.", escape(why)))
}

/// Lists plans, newest first.
pub fn list(args: &ListArgs, settings: &Settings) -> Result<(), Fault> {
    let api = Api::open(settings)?;
    let mut plans = api.call(api.cluster.plans())?;
    if let Some(state) = &args.state {
        plans.retain(|plan| plan.state.as_str() == state);
    }
    plans.sort_by_key(|plan| std::cmp::Reverse(plan.created_at));
    if !settings.output.is_for_people() {
        return settings.output.json_list(&plans);
    }
    let room = if settings.output.format == Format::Wide { usize::MAX } else { REASON_SHOWN };
    let row = |plan: &PlanItem| {
        vec![
            plan.id.to_string(),
            plan.rollout_state
                .filter(|_| plan.state == PlanState::Running)
                .map_or(plan.state.as_str(), |state| state.as_str())
                .to_owned(),
            plan.slots.to_string(),
            format!("{}/{}", plan.approvals, plan.approvals_required),
            plan.base_epoch.to_string(),
            plan.author.to_string(),
            plan.created_at.to_string(),
            fit(&plan.reason, room),
        ]
    };
    let columns = [
        left("PLAN"),
        left("STATE"),
        right("SLOTS"),
        right("APPROVALS"),
        right("EPOCH"),
        left("AUTHOR"),
        left("PROPOSED"),
        left("REASON"),
    ];
    settings.output.text(&render(&columns, &plans.iter().map(row).collect::<Vec<_>>()))
}

/// Shows a plan, or what it does with one slot or one shard, and why.
pub fn show_one(args: &ShowArgs, settings: &Settings) -> Result<(), Fault> {
    let api = Api::open(settings)?;
    let handle = api.cluster.plan(&PlanId::new(&args.plan)?);
    if args.slot.is_some() || args.shard.is_some() {
        let slot = args.slot.map(Slot::new).transpose()?;
        let shard = args.shard.as_deref().map(|text| api.shard(text)).transpose()?;
        let answer = api.call(handle.explain(slot, shard.as_ref()))?;
        if !settings.output.is_for_people() {
            return settings.output.json(&answer);
        }
        return super::explain::show(&answer.because, settings.output);
    }
    let plan = api.call(handle.show())?;
    if args.curve && settings.output.is_for_people() {
        settings.output.text(&curve::draw(&plan))
    } else if settings.output.is_for_people() {
        show(&plan, &Shown { cluster: &settings.cluster, full: args.full, stored: true, file: None }, settings)
    } else {
        settings.output.json(&plan)
    }
}

/// Approves a plan by its digest.
pub fn approve(args: &ApproveArgs, settings: &Settings) -> Result<(), Fault> {
    let digest: Digest = args.digest.parse().map_err(|fault| Fault::from(fault).about("--digest"))?;
    let acks = args.ack.iter().map(|ack| Text::new(ack)).collect::<Result<_, _>>()?;
    let body = ApprovalRequest { digest, acks, reason: reason::text(args.reason.as_deref())? };
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let answer = api.wait(plan.approve(&body)).map_err(|error| refused(error, &plan, settings))?;
    short_answer(&answer, false, settings)
}

/// A refusal, with the command that helps where there is one.
fn refused(error: ClientError, plan: &PlanHandle, settings: &Settings) -> Fault {
    api::refused(error, settings, |problem| match (problem.code.as_str(), problem.state.as_deref()) {
        // Whoever reads this may be its reviewer, and would not be one any more.
        ("plan-stale", _) => Some(format!(
            "plan refresh {}    # leave it to its proposer: whoever refreshes a plan is the author of the new one, and may not approve it unless the policy lets authors do so",
            plan.id()
        )),
        // Its last lines approve it, with the digest and what has to be acknowledged.
        ("plan-state", Some("proposed")) => Some(format!("plan show {}", plan.id())),
        // A plan is reviewed by the policy that it was made under.
        ("self-approval", _) => Some(format!(
            "cluster configure --author-may-approve true && slotkeeper{} plan refresh {}    # only where nobody else can approve: needs an admin, and holds for all later plans; else let somebody else approve it",
            settings.globals(),
            plan.id()
        )),
        _ => None,
    })
}

/// A refusal, with the command that helps where the plan that is to be taken back was rolled back: its slots are home, and what it
/// asked for is another matter, where that is wanted still.
fn not_taken_back(
    error: ClientError,
    plan: Option<&PlanId>,
    is_wanted: impl FnOnce(&PlanId) -> bool,
    settings: &Settings,
) -> Fault {
    api::refused(error, settings, |problem| {
        let is_home = problem.code == "plan-state" && problem.state.as_deref() == Some("rolled_back");
        let plan = plan.filter(|&plan| is_home && is_wanted(plan))?;
        Some(format!("rollout show {plan}    # tells what of it is wanted still, and how to take that back"))
    })
}

/// Whether there is something to take back of a plan that was rolled back.
fn is_still_wanted(api: &Api, plan: &PlanId) -> bool {
    api.wait(api.cluster.plan(plan).show()).is_ok_and(|plan| !plan.still_wanted.is_empty())
}

/// Rejects or withdraws a plan.
pub fn end(args: &EndArgs, withdraw: bool, settings: &Settings) -> Result<(), Fault> {
    let body = EndRequest { revert_intent: args.revert_intent, reason: reason::text(args.reason.as_deref())? };
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let answer = if withdraw { api.wait(plan.withdraw(&body)) } else { api.wait(plan.reject(&body)) };
    let is_wanted = |plan: &PlanId| is_still_wanted(&api, plan);
    let answer = answer.map_err(|error| not_taken_back(error, Some(plan.id()), is_wanted, settings))?;
    short_answer(&answer, args.revert_intent, settings)
}

/// The state of a plan after a review, and what is next.
fn short_answer(answer: &PlanAnswer, reverting: bool, settings: &Settings) -> Result<(), Fault> {
    if !settings.output.is_for_people() {
        return settings.output.json(answer);
    }
    let Some(plan) = &answer.plan else { return settings.output.text("Done.") };
    let mut text = format!("Plan {} is {}", plan.id, plan.state.as_str());
    if matches!(plan.state, PlanState::Proposed | PlanState::Approved) {
        let _ = write!(text, " ({} of {} approvals)", plan.approvals.len(), plan.approvals_required);
    }
    text += ".\n";
    if let Some(ended) = &plan.ended {
        for (title, sentences) in [("Taken back", &ended.reverted), ("Left as it is", &ended.kept)] {
            for sentence in sentences {
                let _ = writeln!(text, "{title}: {}.", escape(&settings.output.shortened(sentence)));
            }
        }
        if reverting && ended.reverted.is_empty() && ended.kept.is_empty() {
            text += "There was nothing to take back of what it asked for.\n";
        }
        if !reverting && ended.still_desired {
            text += "What it asked for stays desired, and the next plan does it: take it back (node drain or undrain, shard drain or undrain, shard set, node remove), \
                     or end plans with --revert-intent.\n";
        }
    }
    for line in super::screen::next(plan, &settings.globals()) {
        let _ = writeln!(text, "{line}");
    }
    settings.output.text(&text)
}

/// Proposes a plan anew.
pub fn refresh(args: &PlanArgs, settings: &Settings) -> Result<(), Fault> {
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let answer = api.call(plan.refresh(&ReasonRequest::default()))?;
    show_answer(&answer, false, true, settings)?;
    if answer.plan.is_some() || !settings.output.is_for_people() {
        return Ok(());
    }
    // Nothing took its place: it stays open, and an import or another driver would wait for it.
    if matches!(api.call(plan.show())?.state, PlanState::Proposed | PlanState::Approved) {
        settings.output.text(&format!("Next: slotkeeper{} plan withdraw {}", settings.globals(), plan.id()))?;
    }
    Ok(())
}

/// Starts a rollout.
pub fn start(args: &StartArgs, settings: &Settings) -> Result<(), Fault> {
    can_ask(settings)?;
    let api = Api::open(settings)?;
    let handle = api.cluster.plan(&PlanId::new(&args.plan)?);
    let body = ReasonRequest { reason: reason::text(args.reason.as_deref())? };
    if !settings.yes {
        let plan = api.call(handle.show())?;
        let slots = plan.summary.slots + plan.summary.assigned;
        confirm(
            settings,
            &format!("Start {}: {slots} slots of cluster {} get another owner?", plan.id, settings.cluster),
        )?;
    }
    let answer = api.wait(handle.start(&body)).or_else(|error| {
        rollout::again::started(&error, &api, &handle, settings)?.ok_or_else(|| refused(error, &handle, settings))
    })?;
    if args.watch {
        return rollout::watch(&api, &handle, settings);
    }
    if !settings.output.is_for_people() {
        return settings.output.json(&answer);
    }
    let (plan, globals) = (handle.id(), settings.globals());
    settings.output.text(&format!(
        "The rollout of {plan} is {}.\nNext: slotkeeper{globals} rollout watch {plan}",
        answer.rollout.state.as_str()
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::settings::GlobalArgs;

    #[test]
    fn who_takes_back_what_was_rolled_back_is_told_where_the_rest_stands() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let refused = |state: &str, is_wanted: bool| {
            let problem = serde_json::from_value(json!({
                "type": "urn:slotkeeper:problem:plan-state", "title": "t", "status": 409, "code": "plan-state",
                "detail": "no", "request_id": "r", "plan": "p-1", "state": state,
            }));
            let error = ClientError::Problem(Box::new(problem.unwrap()));
            let plan = PlanId::new("p-1").unwrap();
            match not_taken_back(error, Some(&plan), |_| is_wanted, &settings) {
                Fault::Exit(_, why) => why,
                other @ Fault::ClosedPipe => panic!("{other:?}"),
            }
        };
        let told = refused("rolled_back", true);
        assert!(told.contains("\n  next: slotkeeper rollout show p-1 "), "{told}");
        assert!(!refused("rolled_back", false).contains("next:"), "it would tell nothing");
        assert!(!refused("proposed", true).contains("next:"));
    }
}
