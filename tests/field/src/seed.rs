//! The life of one seed. Its standard output is the transcript, and its files are in the current directory.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use slotkeeper_test_support::TIMEOUT;

use crate::applications::Applications;
use crate::deployment::Deployment;
use crate::draw::{Scenario, Step};
use crate::layout::Layout;
use crate::operator::Operator;
use crate::process::{log, measure_cpu_seconds};
use crate::request::{Goal, Request};
use crate::{data, judge};

/// Holds the line that the runner prints for the seed.
pub const SUMMARY_FILE: &str = "summary.txt";

/// Runs a seed until its first failure.
pub fn run(seed: u64, binary: &Path, tools: &Path) -> Result<()> {
    ensure!(std::process::id() == 1, "a seed changes the network and the mounts, so it needs its own namespaces");
    let started = Instant::now();
    let scenario = Scenario::draw(seed);
    log(&scenario);
    let mut field = Field::set_up(&scenario, binary, tools).context("the setup failed")?;
    let result = scenario.steps.iter().zip(1..).try_for_each(|(step, number)| {
        log(format_args!("== Request {number}: {step}"));
        let result = field.take_step(step);
        field.applications.log_errors();
        result.with_context(|| format!("request {number} failed: {step}"))
    });
    if result.is_err() {
        field.deployment.save_views();
    }
    let seconds = started.elapsed().as_secs();
    let cpu_seconds = measure_cpu_seconds()?;
    fs::write(SUMMARY_FILE, format!("{seconds} s, {cpu_seconds} s of CPU; {}", field.applications.summarize()))?;
    result
}

struct Field {
    deployment: Deployment,
    operator: Operator,
    applications: Applications,
    layout: Layout,
}

impl Field {
    fn set_up(scenario: &Scenario, binary: &Path, tools: &Path) -> Result<Self> {
        let mut deployment = Deployment::new(&scenario.site, tools)?;
        let shards = deployment.form_cluster()?;
        let layout = judge::wait_for_shape(&deployment, &Goal::keep(shards), 2 * TIMEOUT)?;
        data::load(&deployment, &layout)?;
        let applications = Applications::start(&deployment, tools)?;
        let operator = Operator::start(binary, &deployment, scenario.has_group)?;
        Ok(Self { deployment, operator, applications, layout })
    }

    fn take_step(&mut self, step: &Step) -> Result<()> {
        let request = Request::new(step.change, &self.layout, || self.deployment.allocate_host());
        let new_hosts: Vec<_> = request.additions.iter().map(|addition| addition.host).collect();
        self.deployment.start_servers(&new_hosts)?;

        self.operator.submit(&self.deployment, &request, step.surface)?;
        self.layout = self.judge(&request)?;
        if step.is_repeated {
            log("== The same request again");
            self.operator.submit(&self.deployment, &request, step.surface).context("the repetition failed")?;
            ensure!(self.judge(&request)? == self.layout, "the repetition changed the cluster");
        }
        Deployment::stop_servers(&request.removals)
    }

    fn judge(&self, request: &Request) -> Result<Layout> {
        self.operator.check()?;
        let layout = judge::wait_for_shape(&self.deployment, &request.goal, judge::SETTLE_TIMEOUT)?;
        judge::check_removals(&self.deployment, &request.removals)?;
        judge::check_restarts(&self.layout, &layout, request.goal.is_restarted)?;
        self.applications.probe()?;
        data::verify(&self.deployment, &layout, &self.applications.writes())?;
        Ok(layout)
    }
}
