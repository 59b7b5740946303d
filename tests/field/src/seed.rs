//! The life of one seed. Its standard output is the transcript, and its files are in the current directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use slotkeeper_test_support::TIMEOUT;

use crate::applications::Applications;
use crate::client::{Client, Library};
use crate::deployment::Deployment;
use crate::draw::{Addressing, Change, Scenario, Step};
use crate::faults::draw::Kind;
use crate::faults::{Effects, Injector};
use crate::focus::Focus;
use crate::interruptions::Interruptions;
use crate::layout::{Layout, SLOTS, Shard, list_hosts};
use crate::losses::{ANOMALIES_FILE, Losses};
use crate::memory::{Shortage, count_large_values};
use crate::messages::Messages;
use crate::network::Host;
use crate::operator::{Operator, Submission};
use crate::process::{log, measure_cpu_seconds};
use crate::queues::Queues;
use crate::records::{self, LARGE_VALUE_BYTES, list_records};
use crate::replica_reader::ReplicaReader;
use crate::request::{Goal, Request};
use crate::scope::Moves;
use crate::{data, judge, scope};

/// Holds the line that the runner prints for the seed.
pub const SUMMARY_FILE: &str = "summary.txt";

/// Runs a seed until its first failure.
pub fn run(scenario: &Scenario, binary: &Path, tools: &Path) -> Result<()> {
    let started = Instant::now();
    log(scenario);
    let mut field = Field::set_up(scenario, binary, tools).context("the setup failed")?;
    let mut result = scenario.steps.iter().zip(1..).try_for_each(|(step, number)| {
        log(format_args!("== Request {number}: {step}"));
        let result = field.take_step(step);
        field.applications.log_errors();
        result.with_context(|| format!("request {number} failed: {step}"))
    });
    if let Some(interruptions) = scenario.interruptions {
        result = field.interrupt_scale_out(interruptions).context("the interrupted scale-out failed");
        field.applications.log_errors();
    }
    if result.is_err() {
        field.deployment.save_views();
    }
    let seconds = started.elapsed().as_secs();
    let cpu_seconds = measure_cpu_seconds()?;
    let cost = format!("{seconds} s, {cpu_seconds} s of CPU");
    let redirects = format!("{} ASK redirects", field.ask_redirects.values().sum::<usize>());
    let mut summary = vec![cost, field.applications.summarize(), redirects, field.losses.summarize()];
    summary.extend(field.fault_outcomes);
    fs::write(SUMMARY_FILE, summary.join("; "))?;
    result
}

struct Field {
    deployment: Deployment,
    operator: Operator,
    applications: Applications,
    replica_reader: ReplicaReader,
    queues: Queues,
    focus: Arc<Focus>,
    /// The count of each server process, by its `run_id`.
    ask_redirects: BTreeMap<String, usize>,
    layout: Layout,
    losses: Losses,
    /// The slots whose lost keys are reported to stay on replicas.
    leftovers: Vec<u16>,
    fault_outcomes: Vec<String>,
}

impl Field {
    fn set_up(scenario: &Scenario, binary: &Path, tools: &Path) -> Result<Self> {
        let mut deployment = Deployment::new(&scenario.site, tools)?;
        let shards = deployment.form_cluster()?;
        let layout = judge::wait_for_shape(&deployment, &Goal::keep(shards), 2 * TIMEOUT)?;
        let records = list_records(count_large_values(&scenario.steps));
        data::load(&deployment, &layout, &records)?;
        let client = Client::start("replica-reader", Library::IoredisOnReplicas, &deployment, tools)?;
        let mut replica_reader = ReplicaReader::new(client, &records, scenario.data_random.clone());
        let client = Client::start("job-queue", Library::RedisPy, &deployment, tools)?;
        let queues = Queues::new(client, &records, scenario.data_random.clone());
        let focus = Arc::default();
        let applications = Applications::start(&deployment, tools, records, &focus, &mut scenario.data_random.clone())?;
        let operator = Operator::start(binary, &deployment, scenario.has_group)?;
        replica_reader.probe()?;
        Ok(Self {
            deployment,
            operator,
            applications,
            replica_reader,
            queues,
            focus,
            ask_redirects: BTreeMap::new(),
            layout,
            losses: Losses::default(),
            leftovers: Vec::new(),
            fault_outcomes: Vec::new(),
        })
    }

    fn take_step(&mut self, step: &Step) -> Result<()> {
        let mut request = Request::new(step.change, &self.layout, || self.deployment.allocate_host());
        if self.deployment.site.addressing == Addressing::LoopbackPorts {
            // The operator names all new servers by one host.
            request.acks.push("host-single");
        }
        let new_hosts: Vec<_> = request.additions.iter().map(|addition| addition.host).collect();
        self.deployment.start_servers(&new_hosts)?;

        let mut staying = list_hosts(&self.layout.shards);
        staying.retain(|host| !request.goal.is_restarted && !request.removals.contains(host));
        let ids: Vec<String> = staying.iter().map(|&host| self.deployment.read_node_id(host)).collect::<Result<_>>()?;
        let mut messages = Messages::subscribe(&self.deployment, &staying)?;
        let mut effects = messages.publish_during(|| self.submit(step, &request))?;
        let mut disturbed = effects.disturbed.clone();
        if request.goal.may_regroup {
            // A server that is reset in order to join another shard has left the bus for a while.
            let was_reset = |host, id| self.deployment.read_node_id(host).is_ok_and(|current| current != id);
            disturbed.extend(staying.into_iter().zip(ids).filter_map(|(host, id)| was_reset(host, id).then_some(host)));
        }
        let delivery = messages.judge(&disturbed).inspect_err(|error| log(format_args!("{error:#}")));
        let layout = self.judge(&request, &effects)?;
        effects.failure.take().map_or(Ok(()), Err)?;
        delivery?;
        self.judge_scope(step, &request.goal, &layout, &effects)?;
        self.layout = layout;
        if step.is_repeated {
            log("== The same request again");
            self.operator.repeat(&self.deployment, &request, step).context("the repetition failed")?;
            ensure!(self.judge(&request, &Effects::default())? == self.layout, "the repetition changed the cluster");
        }
        Deployment::stop_servers(&request.removals)
    }

    fn interrupt_scale_out(&mut self, interruptions: Interruptions) -> Result<()> {
        let change = Change::AddShard { replicas: 1 };
        let mut request = Request::new(change, &self.layout, || self.deployment.allocate_host());
        if self.deployment.site.addressing == Addressing::LoopbackPorts {
            request.acks.push("host-single");
        }
        let spare = self.deployment.allocate_host();
        let new_hosts: Vec<_> = request.additions.iter().map(|addition| addition.host).chain([spare]).collect();
        self.deployment.start_servers(&new_hosts)?;

        let group = self.operator.group().context("interruptions need a group")?;
        let primaries: Vec<_> = request.goal.shards.iter().map(Shard::primary).collect();
        let run = || interruptions.run(&self.deployment, group, &request, spare);
        let (goal, delay) = self.focus.follow(&self.deployment, &primaries, run)?;
        self.fault_outcomes.push(format!("urgent plans started within {:.1} s", delay.as_secs_f64()));

        self.operator.check()?;
        let layout = judge::wait_for_shape(&self.deployment, &goal, judge::SETTLE_TIMEOUT)?;
        let new_slots = layout.shards.last().map_or(0, |shard| shard.slots.len());
        ensure!(new_slots == SLOTS / layout.shards.len(), "the new shard has {new_slots} slots");
        self.applications.probe()?;
        self.judge_histories(&layout, &Effects::default())?;
        self.deployment.check_settings(&list_hosts(&layout.shards))
    }

    /// Makes a request under its faults. Notes their outcomes and the data loss reports even if it fails.
    fn submit(&mut self, step: &Step, request: &Request) -> Result<Effects> {
        let mut injector = Injector::new(&self.deployment, &self.operator, request, &self.layout);
        let submission = Submission::new(injector.choose_rate(&step.faults), self.limit_memory(step, &request.goal)?);
        let mut primaries = Vec::new();
        if request.goal.estimate_moves(&self.layout) > 0 {
            let shards = if request.goal.may_regroup { &self.layout.shards } else { &request.goal.shards };
            primaries.extend(shards.iter().map(Shard::primary));
        }
        let run = || self.focus.follow(&self.deployment, &primaries, || injector.run(step, &submission));
        let result = self.queues.use_during(&self.focus, || self.replica_reader.read_during(&self.focus, run));
        // The judge's own reads need memory too.
        let result = result.and_then(|()| submission.shortage.end(&self.deployment));
        let mut effects = injector.effects;
        effects.has_discarded_values = submission.has_discarded_values();
        effects.has_replica_warning = submission.has_replica_warning();
        self.fault_outcomes.append(&mut effects.outcomes);
        for report in submission.into_reports() {
            self.leftovers.extend(report.slots.iter().filter(|_| report.text.contains("replicas keep")));
            self.losses.add_report(report);
        }
        if let Some(failed_over) = &mut effects.failed_over {
            // Moved keys read as missing until slotkeeper reopens their slot.
            failed_over.period.end = Instant::now();
        }
        result.map(|()| effects)
    }

    fn limit_memory(&self, step: &Step, goal: &Goal) -> Result<Shortage> {
        let Some(room) = step.room else { return Ok(Shortage::default()) };
        let is_drained = |slot| goal.shards.iter().all(|shard| !shard.slots.contains(&slot));
        let large_values = self.applications.with_records(|records| {
            records.iter().filter(|record| record.kind == records::Kind::Large && is_drained(record.slot)).count()
        });
        let shortage = Shortage::new(goal.shards.clone(), large_values * LARGE_VALUE_BYTES * room.percent / 100);
        if !room.is_late {
            shortage.begin(&self.deployment)?;
        }
        Ok(shortage)
    }

    fn judge_scope(&self, step: &Step, goal: &Goal, after: &Layout, effects: &Effects) -> Result<()> {
        let before = &self.layout.shards;
        let mut reweighted = Vec::from_iter(effects.has_rival_run.then_some(Host::ENTRY));
        if step.faults.iter().any(|fault| fault.kind == Kind::Kill) {
            // The weights are lost with the state directory, so the next attempt changes them again.
            reweighted.extend(after.shards.iter().filter(|shard| shard.weight != 1).map(Shard::primary));
        }
        if effects.has_rival_run && goal.may_regroup {
            // Neither the hosts nor the slots identify the shards.
            return Ok(());
        }
        let moves = Moves::find(before, &after.shards, goal, step.surface)?;
        moves.check_scope(&reweighted)?;
        // Only a rebalance undoes the moves of a rival.
        if !effects.has_rival_run || goal.is_rebalanced {
            moves.check_balance()?;
        }
        if reweighted.is_empty() && !goal.is_rebalanced {
            moves.check_minimality()?;
        }
        if goal.may_regroup {
            return Ok(());
        }
        scope::check_primaries(before, &after.shards, effects.failed_over.as_ref().map(|exposure| &exposure.slots))
    }

    fn judge(&mut self, request: &Request, effects: &Effects) -> Result<Layout> {
        if effects.failed_over.is_some() {
            judge::wait_for_shape(&self.deployment, &request.goal, judge::FAILOVER_SETTLE_TIMEOUT)?;
        }
        self.operator.check()?;
        let layout = judge::wait_for_shape(&self.deployment, &request.goal, judge::SETTLE_TIMEOUT)?;
        let reported = self.layout.shards.iter().filter(|shard| self.losses.names_any(&shard.slots));
        let reported: Vec<_> = reported.flat_map(|shard| shard.hosts.clone()).collect();
        judge::check_removals(&self.deployment, &request.removals, &reported)?;
        judge::check_restarts(&self.layout, &layout, request.goal.is_restarted, effects.crashed)?;
        self.applications.probe()?;
        for (&host, run_id) in &self.layout.run_ids {
            let run_id = layout.run_ids.get(&host).unwrap_or(run_id);
            self.ask_redirects.insert(run_id.clone(), judge::count_ask_redirects(&self.deployment, host)?);
        }
        let hosts = [list_hosts(&layout.shards), request.removals.clone()].concat();
        let is_explained = |slot| self.losses.explains(slot, effects);
        let results = [
            self.replica_reader.judge(|slot| effects.has_replica_warning || is_explained(slot)),
            self.queues.judge(is_explained).map(|slots| self.losses.harmed_queues = slots),
            judge::check_evictions(&self.deployment, &hosts),
            self.judge_histories(&layout, effects),
            self.deployment.check_settings(&hosts),
        ];
        let failures: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(layout)
    }

    fn judge_histories(&mut self, layout: &Layout, effects: &Effects) -> Result<()> {
        let evidence = File::options().create(true).append(true).open(ANOMALIES_FILE)?;
        self.applications.with_records(|records| {
            data::read_all(&self.deployment, layout, records, &self.leftovers)?;
            self.losses.judge(records, effects, evidence)?;
            records.iter_mut().try_for_each(|record| record.restart_history())
        })
    }
}
