//! Makes requests as the guides describe them. The operator retries only after a fault or for lack of memory. Its only
//! change to a server is to raise a low `maxmemory` when slotkeeper asks for that.

pub mod advice;
pub mod apply;
pub mod rest;
mod run;
mod submission;

use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal};

use self::rest::Group;
use self::run::{EXIT_INTERRUPTED, EXIT_STOPPED};
pub use self::run::{EXIT_REFUSED, EXIT_UNCONFIRMED, EXIT_UNREACHABLE, Run};
pub use self::submission::Submission;
use crate::deployment::{Deployment, RESTART_COMMAND};
use crate::draw::{Step, Surface};
use crate::faults::draw::Rival;
use crate::network::Host;
use crate::request::Request;
use crate::security::{CA_FILE, CERT_FILE, KEY_FILE, SLOTKEEPER_USER};

/// A command or a rollout that takes longer than this hangs.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
pub const BINARY_LINK: &str = "./slotkeeper";
const ROLL: [&str; 5] = ["maintenance", "roll", "--yes", "--exec", RESTART_COMMAND];

pub struct Operator {
    group: Option<Group>,
    /// The options that lead a command to the cluster.
    connection: Vec<String>,
    /// The options that lead a command to the servers, past any group.
    direct_connection: Vec<String>,
    /// Each kill moves the operator to a new account, with an empty state directory.
    kill_count: AtomicUsize,
    rival_count: AtomicUsize,
}

impl Operator {
    /// Prepares the commands. With `has_group`, also starts a controller and adopts the cluster.
    pub fn start(binary: &Path, deployment: &Deployment, has_group: bool) -> Result<Self> {
        symlink(binary, BINARY_LINK)?;
        let mut direct_connection = vec!["--seed".to_owned(), deployment.address(Host::ENTRY)];
        direct_connection.extend(list_credentials(deployment, SLOTKEEPER_USER).concat());
        Ok(Self {
            group: has_group.then(|| Group::start(deployment)).transpose()?,
            connection: if has_group { rest::list_cli_options(rest::ADMIN) } else { direct_connection.clone() },
            direct_connection,
            kill_count: AtomicUsize::new(0),
            rival_count: AtomicUsize::new(0),
        })
    }

    pub const fn group(&self) -> Option<&Group> {
        self.group.as_ref()
    }

    /// Returns the process group of the controller.
    pub fn controller(&self) -> Option<Pid> {
        self.group.as_ref().map(|group| group.controller)
    }

    /// Makes a request and waits until slotkeeper reports its success.
    pub fn submit(
        &self,
        deployment: &Deployment,
        request: &Request,
        step: &Step,
        submission: &Submission,
    ) -> Result<()> {
        let mut goal = match (&self.group, step.surface) {
            (Some(group), _) if request.goal.is_restarted => return group.roll(),
            (Some(group), _) => return group.submit(deployment, request, step.style, submission),
            (None, _) if request.goal.is_restarted => return run_once(&self.user(), &ROLL, &self.connection),
            (None, Surface::Flags) => apply::list_flags(deployment, request),
            (None, Surface::File) => apply::write_file(deployment, &request.goal)?,
            (None, Surface::Rest) => bail!("REST needs a group"),
        };
        goal.extend(request.goal.is_rebalanced.then(|| "--rebalance".to_owned()));
        self.apply(deployment, request, goal, submission)
    }

    /// Makes a request again after it has succeeded.
    pub fn repeat(&self, deployment: &Deployment, request: &Request, step: &Step) -> Result<()> {
        match &self.group {
            Some(group) => group.repeat(deployment, request, step.style),
            None => self.submit(deployment, request, step, &Submission::default()),
        }
    }

    fn apply(
        &self,
        deployment: &Deployment,
        request: &Request,
        mut goal: Vec<String>,
        submission: &Submission,
    ) -> Result<()> {
        let rate = submission.slots_per_second.map(|rate| rate.to_string());
        let mut loss_acks: Vec<String> = Vec::new();
        let mut retries = 0;
        loop {
            let mut arguments = vec!["apply", "--yes"];
            arguments.extend(goal.iter().map(String::as_str));
            let acks = request.acks.iter().copied().chain(loss_acks.iter().map(String::as_str));
            arguments.extend(acks.flat_map(|ack| ["--ack", ack]));
            arguments.extend(rate.iter().flat_map(|rate| ["--slots-per-second", rate]));
            let mut was_short = submission.shortage.is_active();
            let mut is_running = false;
            // A rollout may wait for memory without exiting.
            let react = |line: &str| {
                if line.starts_with("running, ") {
                    is_running = true;
                    submission.shortage.begin(deployment)?;
                    was_short |= submission.shortage.is_active();
                }
                if is_running && line.contains("maxmemory") { submission.shortage.end(deployment) } else { Ok(()) }
            };
            let group = &submission.process_group;
            let run = Run::execute_within(REQUEST_TIMEOUT, &self.user(), &arguments, &self.connection, group, react)?;
            submission.read_warnings(&run.text);
            submission.reports.lock().unwrap().extend(run.list_reports()?);
            submission.rollouts.lock().unwrap().extend_from_slice(&run.rollouts);
            loss_acks = run.find_loss_ack().into_iter().chain(submission.choose_values(&run.text)).collect();
            if was_short && run.lacks_memory() {
                submission.shortage.end(deployment)?;
                continue;
            }
            let failure = format!("`slotkeeper apply` ended with {}", run.status);
            match run.status.code() {
                Some(0) => return Ok(()),
                Some(EXIT_REFUSED) => apply::follow_refusal(deployment, request, &run, &mut goal),
                Some(EXIT_STOPPED | EXIT_INTERRUPTED) => {}
                Some(EXIT_UNCONFIRMED) if !loss_acks.is_empty() => {}
                None if run.status.signal() == Some(Signal::KILL.as_raw()) => {
                    self.kill_count.fetch_add(1, Ordering::Relaxed);
                }
                _ => bail!(failure),
            }
            submission.wait_to_retry(&mut retries).context(failure)?;
        }
    }

    /// Pauses the running request, and returns when slotkeeper says that it has paused.
    pub fn pause(&self, submission: &Submission) -> Result<()> {
        match &self.group {
            Some(group) => group.pause(),
            None => submission.interrupt(),
        }
    }

    /// Ends a pause. An interrupted `apply` needs nothing, because the operator repeats it after the fault.
    pub fn resume(&self) -> Result<()> {
        match &self.group {
            Some(_) => run_once(&self.user(), &["rollout", "resume"], &self.connection),
            None => Ok(()),
        }
    }

    /// Runs a command that conflicts with every request, from an empty state directory.
    pub fn run_rival(&self, deployment: &Deployment, rival: Rival) -> Result<Run> {
        let user = format!("rival-{}", self.rival_count.fetch_add(1, Ordering::Relaxed));
        let weight = format!("{},weight=2", deployment.address(Host::ENTRY));
        let arguments: &[&str] = match rival {
            Rival::Reweight => &["apply", "--yes", "--add", &weight, "--ack", "less-durable"],
            Rival::Roll => &ROLL,
        };
        Run::execute(&user, arguments, &self.direct_connection, &Mutex::default())
    }

    /// Fails unless `slotkeeper check` exits with 0.
    pub fn check(&self) -> Result<()> {
        run_once(&self.user(), &["check"], &self.connection)
    }

    fn user(&self) -> String {
        format!("operator-{}", self.kill_count.load(Ordering::Relaxed))
    }
}

/// Returns the options with which slotkeeper or redis-cli logs in as `user`, each with its value if it has one.
pub fn list_credentials(deployment: &Deployment, user: &str) -> Vec<Vec<String>> {
    let access = deployment.site.protection.access(user);
    let mut options = Vec::new();
    options.extend(access.user.iter().map(|user| vec!["--user", user]));
    options.extend(access.password.iter().map(|password| vec!["-a", password]));
    if access.tls {
        options.extend([vec!["--tls"], vec!["--cacert", CA_FILE], vec!["--cert", CERT_FILE], vec!["--key", KEY_FILE]]);
    }
    options.into_iter().map(|option| option.into_iter().map(str::to_owned).collect()).collect()
}

/// Runs slotkeeper. Fails unless it exits with 0.
pub fn run_once(user: &str, arguments: &[&str], connection: &[String]) -> Result<()> {
    let status = Run::execute(user, arguments, connection, &Mutex::default())?.status;
    ensure!(status.success(), "`slotkeeper {}` ended with {status}", arguments[0]);
    Ok(())
}
