//! A slow rollout for the faults to hit.
//!
//! slotkeeper is suspended during the break. The faults then hit the same move however long they take, and no key moves
//! while the test records the survivors.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::heal::{Shell, add_acks};
use super::servers::{History, Servers};
use crate::draw::Change;
use crate::faults::watch::{Route, Watch};
use crate::layout::Layout;
use crate::operator::advice::{Words, find_next};
use crate::operator::apply::list_flags;
use crate::operator::{EXIT_UNCONFIRMED, REQUEST_TIMEOUT};
use crate::process::{log, retry};
use crate::request::Request;

const SLOTS_PER_SECOND: usize = 200;
/// Beyond this, the rollout could end before the test has caught a transfer.
const MAX_MOVED_SLOTS: usize = 1200;
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the operator watches the rollout after the break, before pressing Ctrl-C.
const PATIENCE: Duration = Duration::from_secs(60);

pub struct Rollout {
    pub route: Route,
    /// The process group of `apply`, or of the controller.
    executor: Pid,
    commands: JoinHandle<Result<()>>,
}

impl Rollout {
    /// Starts a change, and suspends it in a move after `moved_slots`.
    pub fn start(
        servers: &mut Servers,
        layout: &Layout,
        shell: &Shell,
        controller: Option<Pid>,
        change: Change,
        moved_slots: usize,
    ) -> Result<Self> {
        let request = Request::new(change, layout, || servers.deployment.allocate_host());
        for addition in &request.additions {
            servers.deployment.start_servers(&[addition.host])?;
            servers
                .running
                .insert(addition.host, History { was_replica: addition.replica_of.is_some(), ..History::default() });
        }
        for (host, history) in &mut servers.running {
            history.is_drained = request.removals.contains(host);
        }
        let verb = if shell.has_group { "plan create" } else { "apply" };
        let mut words = shell.compose(servers, &format!("{verb} --slots-per-second {SLOTS_PER_SECOND}"))?;
        words.extend(list_flags(&servers.deployment, &request));
        let mut watch = Watch::start(&servers.deployment, layout, &request);
        let background = shell.clone();
        let commands = thread::spawn(move || submit(&background, words));
        let started = Instant::now();
        let (route, moment) = loop {
            ensure!(!commands.is_finished() && started.elapsed() < START_TIMEOUT, "the rollout has no running move");
            thread::sleep(POLL_INTERVAL);
            watch.refresh();
            let moved = watch.count_moved_slots();
            let Some(route) = watch.list_routes().next().filter(|_| moved >= moved_slots) else { continue };
            if watch.wait_for_transfer(route.source) {
                break (route, "in");
            }
            if moved >= MAX_MOVED_SLOTS {
                break (route, "after");
            }
        };
        let executor = controller.or(*shell.process_group.lock().unwrap()).context("`apply` has ended")?;
        kill_process_group(executor, Signal::STOP)?;
        log(format_args!("slotkeeper is suspended {moment} a move from {} to {}", route.source, route.target));
        Ok(Self { route, executor, commands })
    }

    /// Lets slotkeeper continue, and waits until the operator's command has ended.
    pub fn resume(self, shell: &Shell) -> Result<()> {
        kill_process_group(self.executor, Signal::CONT)?;
        if retry(PATIENCE, || self.commands.is_finished().then_some(()).context("the command runs")).is_err()
            && let Some(leader) = *shell.process_group.lock().unwrap()
        {
            log("The operator sends SIGINT");
            // The leader is timeout(1), which passes the signal on. It may have just ended.
            let _ = kill_process(leader, Signal::INT);
        }
        self.commands.join().unwrap()
    }
}

/// Sends a signal to the running command, if there is one.
pub fn signal_command(shell: &Shell, signal: Signal) {
    if let Some(group) = *shell.process_group.lock().unwrap() {
        // The command may have just ended.
        let _ = kill_process_group(group, signal);
    }
}

/// Runs a request through its review and its rollout, until a command fails.
fn submit(shell: &Shell, words: Words) -> Result<()> {
    let mut next = Some(words);
    while let Some(words) = next {
        let run = shell.run(&words, REQUEST_TIMEOUT)?;
        next = match run.status.code() {
            Some(0) => find_next(&run.text),
            Some(EXIT_UNCONFIRMED) => add_acks(&words, &run),
            _ => None,
        };
    }
    Ok(())
}
