//! Judges the servers, the keys and the messages after the last fault and the end of the rollout.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::keys::{Excuses, Keys};
use super::webhook::{Message, check_messages};
use super::{Seed, wait};
use crate::judge::{SETTLE_TIMEOUT, check_removals, wait_for_shape};
use crate::layout::{Layout, SLOTS, list_hosts};
use crate::losses::Report;
use crate::operator::rest::{ADMIN, CLUSTER, Caller, list_cli_options, list_reports, read_text, reports_loss};
use crate::operator::run_once;
use crate::process::log;
use crate::request::Goal;

/// The time for the last problem and the last request to end, and for their messages to arrive.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a summary, or fails with everything that is wrong.
pub fn judge(seed: &mut Seed, keys: &Keys) -> Result<String> {
    let goal = Goal::keep(seed.servers.staying.clone());
    let layout = wait_for_shape(&seed.servers.deployment, &goal, SETTLE_TIMEOUT)?;
    let mut failures = Vec::new();
    let mut summary = Vec::new();
    let results = [
        wait(MESSAGE_TIMEOUT, || check_silence(seed)).and_then(|()| judge_messages(seed)),
        judge_keys(seed, keys, &layout),
    ];
    for result in results {
        match result {
            Ok(text) => summary.push(text),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    let results = [
        check_servers(seed, &layout),
        run_once(ADMIN, &["check"], &list_cli_options(ADMIN)),
        seed.members.check_running(),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        failures.push(format!("{error:#}"));
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(summary.join("; "))
}

fn check_servers(seed: &Seed, layout: &Layout) -> Result<()> {
    let share = SLOTS / layout.shards.len();
    let is_even = layout.shards.iter().all(|shard| (share..=share + 1).contains(&shard.slots.len()));
    ensure!(is_even, "the slots are uneven: {:?}", layout.shards);
    let servers = &seed.servers;
    check_removals(&servers.deployment, &servers.leaving, &[])?;
    servers.deployment.check_settings(&[list_hosts(&layout.shards), servers.leaving.clone()].concat())
}

/// Checks that every problem and every request has ended, and that the webhook has said so.
fn check_silence(seed: &Seed) -> Result<()> {
    let messages = seed.inbox.list();
    check_messages(&messages)?;
    let problems = &seed.members.admin.get(CLUSTER)?["problems"];
    ensure!(*problems == json!([]), "the cluster has the problems {problems}");

    // The webhook does not announce a plan that needs no review, so only the API knows all requests.
    for item in list_plans(&seed.members.admin)? {
        let id = read_text(&item, "id")?;
        if select(&messages, "request.finished").any(|message| message.body["data"]["plan"] == id) {
            continue;
        }
        let plan = seed.members.admin.get(&read_text(&item, "href")?)?;
        let has_successor = plan["next"].is_string();
        ensure!(has_successor, "the plan {id} is {} and has no request.finished", plan["state"]);
    }
    Ok(())
}

/// Compares the messages with what has happened.
fn judge_messages(seed: &Seed) -> Result<String> {
    let messages = seed.inbox.list();
    let end = select(&messages, "request.finished")
        .find(|message| message.body["data"]["request"] == seed.rollout.request)
        .context("the rollout has no request.finished")?;
    let state = end.read("state")?;
    let is_loss = reports_loss(&end.body["data"]);
    let may_report_loss = seed.incidents.iter().any(|incident| incident.exposure.is_some());
    ensure!(state == "done" || (is_loss && may_report_loss), "the rollout has ended with {}", end.body["data"]);

    let plans = list_plans(&seed.members.admin)?;
    let leader = json!({"kind": "system", "name": "healing"});
    let own_plans = plans.iter().filter(|plan| plan["author"] == leader).count();
    let problems = select(&messages, "problem.began").count();
    let failovers = select(&messages, "failover").count();
    if seed.incidents.is_empty() {
        for message in &messages {
            let is_routine = ["plan.awaiting_review", "request.finished"].contains(&message.kind());
            ensure!(is_routine, "a seed without faults has raised {}", message.body);
        }
        ensure!(own_plans == 0, "the leader has made {own_plans} plans in a seed without faults");
    } else {
        ensure!(problems > 0, "a replica has returned empty, but the webhook has reported no problem");
        ensure!(own_plans > 0, "a replica has returned empty, but no plan has the author {leader}");
        let elections = seed.incidents.iter().filter(|incident| incident.has_failover).count();
        ensure!(failovers >= elections, "the webhook has reported {failovers} of {elections} failovers");
    }
    Ok(format!("rollout {state}; {problems} problems, {failovers} failovers, {own_plans} plans of the leader"))
}

fn judge_keys(seed: &Seed, keys: &Keys, layout: &Layout) -> Result<String> {
    let reports = collect_reports(&seed.members.admin)?;
    let mut excuses = Excuses { exposures: Vec::new(), reports, slots_of_crashed_targets: BTreeSet::new() };
    for incident in &seed.incidents {
        excuses.exposures.extend(incident.exposure.clone());
        if let Some(index) = incident.crashed_shard {
            let received = &layout.shards[index].slots - &seed.servers.staying[index].slots;
            excuses.slots_of_crashed_targets.extend(received);
        }
    }
    let losses = excuses.reports.iter().filter(|report| report.is_loss()).count();
    let summary = keys.judge(&seed.servers.deployment, layout, &excuses)?;
    Ok(format!("{summary}, {losses} loss reports"))
}

fn collect_reports(admin: &Caller) -> Result<Vec<Report>> {
    let mut reports = Vec::new();
    for plan in list_plans(admin)? {
        if plan["started_at"].is_string() {
            let path = read_text(&plan, "href")? + "/rollout";
            reports.extend(list_reports(&wait(SETTLE_TIMEOUT, || admin.get(&path))?)?);
        }
    }
    for report in &reports {
        log(format_args!("Report of {:?}: {}", report.claim, report.text));
    }
    Ok(reports)
}

fn list_plans(admin: &Caller) -> Result<Vec<Value>> {
    let mut page = wait(SETTLE_TIMEOUT, || admin.get(&format!("{CLUSTER}/plans?limit=1000")))?;
    ensure!(page["next"].is_null(), "the cluster has more plans than fit on one page");
    Ok(serde_json::from_value(page["items"].take())?)
}

fn select<'a>(messages: &'a [Message], kind: &'a str) -> impl Iterator<Item = &'a Message> {
    messages.iter().filter(move |message| message.kind() == kind)
}
