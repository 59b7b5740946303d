//! Injects faults while the operator makes a request.

pub mod draw;
mod outage;
mod pause;
pub mod watch;

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use self::draw::{Fault, Kind, Moment, Rival};
use self::watch::{Route, Watch};
use crate::deployment::Deployment;
use crate::draw::Step;
use crate::layout::Layout;
use crate::losses::Exposure;
use crate::network::Host;
use crate::operator::{EXIT_REFUSED, EXIT_UNREACHABLE, Operator, Run, Submission};
use crate::process::{log, retry};
use crate::request::Request;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A busy machine can miss every short transfer. A fault that is this late comes between two of them.
const OVERDUE_PERCENT: usize = 10;
/// A rate limit makes the moves last this long. Otherwise, these few keys can move before a fault takes effect.
const MOVE_SECONDS: usize = 15;
/// How long a rival tries again while a roll restarts a server that it needs.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// What the faults of a request have done.
#[derive(Default)]
pub struct Effects {
    /// Whether each fault has landed.
    pub outcomes: Vec<String>,
    /// The first fault that went wrong. It fails the request only after the data has been judged.
    pub failure: Option<anyhow::Error>,
    /// Whether a rival has changed the weight of the shard of [`Host::ENTRY`].
    pub has_rival_run: bool,
    /// Whether the operator had to choose between two values of a key.
    pub has_discarded_values: bool,
    /// Whether a plan has warned that replicas can reply nil.
    pub has_replica_warning: bool,
    /// The servers that were cut off the bus or killed.
    pub disturbed: Vec<Host>,
    pub crashed: Option<Host>,
    /// The slots of a source that was replaced.
    pub failed_over: Option<Exposure>,
    /// The writes that this source may have acknowledged without replicating them.
    pub unreplicated: Option<Exposure>,
}

/// Makes one request under its faults.
pub struct Injector<'a> {
    deployment: &'a Deployment,
    operator: &'a Operator,
    request: &'a Request,
    watch: Watch<'a>,
    moving_slots: usize,
    /// A rival that has changed the cluster.
    rival: Option<Run>,
    pub effects: Effects,
}

impl<'a> Injector<'a> {
    pub fn new(deployment: &'a Deployment, operator: &'a Operator, request: &'a Request, before: &'a Layout) -> Self {
        let watch = Watch::start(deployment, before, request);
        let moving_slots = request.goal.estimate_moves(before);
        Self { deployment, operator, request, watch, moving_slots, rival: None, effects: Effects::default() }
    }

    /// Returns the rate limit that leaves time for the faults, in slots per second.
    pub fn choose_rate(&self, faults: &[Fault]) -> Option<usize> {
        let needs_time = faults.iter().any(|fault| matches!(fault.moment, Moment::Move { .. }));
        Some(self.moving_slots / MOVE_SECONDS).filter(|&rate| needs_time && rate > 0)
    }

    /// Returns when both the request and its faults are over.
    pub fn run(&mut self, step: &Step, submission: &Submission) -> Result<()> {
        let Self { deployment, operator, request, .. } = *self;
        let submit = || operator.submit(deployment, request, step, submission);
        thread::scope(|scope| {
            let thread = scope.spawn(submit);
            for &fault in &step.faults {
                let result = self.inject(fault, submission, &|| thread.is_finished());
                let outcome = match &result {
                    Ok(Some(outcome)) => format!("{fault}: {outcome}"),
                    Ok(None) => format!("{fault}: MISSED, the request ended first"),
                    Err(error) => format!("{fault}: FAILED, {error:#}"),
                };
                log(format_args!("Fault {outcome}"));
                self.effects.outcomes.push(outcome);
                if let Err(error) = result {
                    self.effects.failure.get_or_insert(error);
                }
            }
            thread.join().unwrap()
        })?;
        if let Some(rival) = &self.rival {
            submission.read_warnings(&rival.text);
            ensure!(!submission.overlaps(rival), "the rival's rollout ran at the same time as the request's");
            log("== The same request again, because the rival may have come last");
            submit()?;
        }
        Ok(())
    }

    /// Waits for the fault's moment and injects it. Returns its outcome, or `None` if the request has ended first.
    fn inject(
        &mut self,
        fault: Fault,
        submission: &Submission,
        has_ended: &dyn Fn() -> bool,
    ) -> Result<Option<String>> {
        let needs_replica = matches!(fault.kind, Kind::Outage { failover: Some(_), .. });
        let watch = &mut self.watch;
        let mut route = None;
        if fault.moment != Moment::Start {
            // A hand-over during the previous fault does not show that slots move now.
            watch.refresh();
        }
        loop {
            let is_due = match fault.moment {
                Moment::Start => true,
                Moment::NodeChange => watch.has_node_changed(),
                Moment::Move { percent } => {
                    let has_moved = |percent| 100 * watch.count_moved_slots() >= percent * self.moving_slots;
                    let is_overdue = has_moved(percent + OVERDUE_PERCENT);
                    has_moved(percent)
                        && route.is_some_and(|route: Route| is_overdue || watch.wait_for_transfer(route.source))
                }
            };
            if is_due {
                break;
            }
            if has_ended() {
                return Ok(None);
            }
            thread::sleep(POLL_INTERVAL);
            watch.refresh();
            route = watch.list_routes().find(|route| !needs_replica || !watch.list_replicas(route.source).is_empty());
        }
        log(format_args!("== Fault: {fault}"));
        match fault.kind {
            Kind::Kill => Ok(submission.disturb(|| submission.kill()).then(|| "landed".to_owned())),
            // So few moves can end before the pause arrives.
            Kind::Pause if self.moving_slots < pause::MOVING_SLOTS_MIN => Ok(None),
            Kind::Pause => submission.disturb(|| self.pause(submission)).map(Some),
            Kind::Rival(rival) if fault.moment == Moment::Start => submission.disturb(|| self.race(rival)).map(Some),
            // No rate limit makes so few moves last until the rival arrives, and the hold ends with them.
            Kind::Rival(_) if fault.moment != Moment::NodeChange && self.moving_slots < MOVE_SECONDS => Ok(None),
            Kind::Rival(rival) => self.intrude(rival).map(Some),
            Kind::Outage { cut, failover } => {
                let route = route.context("an outage needs a move")?;
                submission.disturb(|| self.cause_outage(route, cut, failover)).map(Some)
            }
        }
    }

    /// Starts a rival together with the request. Either may win.
    fn race(&mut self, rival: Rival) -> Result<String> {
        let run = self.operator.run_rival(self.deployment, rival)?;
        if run.status.success() {
            self.rival = Some(run);
            self.effects.has_rival_run = true;
            return Ok("landed, the rival ran".to_owned());
        }
        ensure!(run.status.code() == Some(EXIT_REFUSED), "the rival ended with {}", run.status);
        Ok(format!("landed, refused by {}", if run.names_holder() { "the hold" } else { "a check" }))
    }

    /// Starts a rival while the request holds the cluster.
    fn intrude(&self, rival: Rival) -> Result<String> {
        let run = retry(RIVAL_TIMEOUT, || {
            let run = self.operator.run_rival(self.deployment, rival)?;
            ensure!(run.status.code() != Some(EXIT_UNREACHABLE), "the rival cannot reach a server");
            Ok(run)
        })?;
        let is_refused = run.status.code() == Some(EXIT_REFUSED) && run.names_holder();
        ensure!(is_refused, "the hold did not refuse the rival, which ended with {}", run.status);
        Ok("landed, refused by the hold".to_owned())
    }
}
