//! Runs one timeline: starts the tasks that are due, judges each log entry, and skips the quiet hours.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use slotkeeper::state::Command;
use tokio::runtime::{Builder, RngSeed};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::clock::{DAY_S, HOUR_S};
use crate::forgery::Forgery;
use crate::generator::Generator;
use crate::people::Task;
use crate::rules::{Breach, Rules, Violation};
use crate::timeline::{DriverName, Step, Timeline};
use crate::world::World;

/// The clock skips after this long without a change. It covers the grace period of a problem and its plan.
const QUIET_S: u64 = 45;
/// After a skip, every loop of the controller has run within this time.
const WAKE_S: u64 = 4;
const SKIP_MAX_S: u64 = 6 * HOUR_S;
/// Some of what the API shows changes without a log entry, such as the wait for a window.
const READ_INTERVAL_S: u64 = 30;
/// The time from the last event to the end of the faults. It is longer than every deadline of the rules.
const LAST_EVENT_S: u64 = 240;
/// The operators first tidy up this long after the faults have ended, and then at intervals that double.
const TIDY_UP_S: u64 = 120;
/// How long the cluster has to become healthy. A rollout may need two weekly windows.
const RECOVERY_MAX_S: u64 = 16 * DAY_S;
/// A run in which the controller never comes to rest ends after this much of its time.
const AWAKE_MAX_S: u64 = 8 * HOUR_S;

/// When a planted fault takes effect.
const FORGERY_S: u64 = 30;

/// Where the events come from.
enum Script {
    Seed(Box<Generator>),
    Replay(Timeline),
}

pub struct Report {
    /// The events that have happened. Replaying them gives the same report.
    pub timeline: Timeline,
    pub violations: Vec<Violation>,
    pub coverage: BTreeSet<String>,
    pub log: Vec<String>,
    /// The hash of the replicated state at the end.
    pub state_hash: String,
    /// The Raft log.
    pub commands: Vec<Command>,
    pub simulated_s: u64,
}

impl Report {
    pub fn find(&self, name: &str) -> Option<&Violation> {
        self.violations.iter().find(|violation| violation.name == name)
    }
}

/// Runs the timeline that `seed` draws. Ends early at a violation that has the name `until`.
pub fn run_seed(seed: u64, until: Option<&str>) -> Report {
    run(Script::Seed(Box::new(Generator::new(seed))), until, &[])
}

/// Runs `timeline`. Ends early at a violation that has the name `until`.
pub fn replay(timeline: Timeline, until: Option<&str>) -> Report {
    run(Script::Replay(timeline), until, &[])
}

/// Like [`replay`], but `forgeries` take effect at `FORGERY_S`.
pub fn replay_forged(timeline: Timeline, until: &str, forgeries: &'static [Forgery]) -> Report {
    run(Script::Replay(timeline), Some(until), forgeries)
}

fn run(script: Script, until: Option<&str>, forgeries: &'static [Forgery]) -> Report {
    // The seed of the runtime decides among the ready branches of each `select!`. It is the same for all runs, so that
    // a timeline alone determines its run.
    let mut builder = Builder::new_current_thread();
    let runtime =
        builder.enable_time().start_paused(true).rng_seed(RngSeed::from_bytes(b"slotkeeper")).build().unwrap();
    let setup = match &script {
        Script::Seed(generator) => generator.setup.clone(),
        Script::Replay(timeline) => timeline.setup.clone(),
    };
    let world = runtime.block_on(World::new(setup));
    let mut steps = Vec::new();
    let result = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async {
            if !forgeries.is_empty() {
                world.schedule(FORGERY_S.saturating_sub(world.clock.now_s()), Task::Forge(forgeries));
            }
            Run::new(&world, script, &mut steps).run(until).await;
        });
    }));
    let _guard = runtime.enter();
    if let Err(panic) = result {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        world.report(Breach::Panic, "", text.unwrap_or_default());
    }
    let journal = world.journal.take();
    Report {
        timeline: Timeline { setup: world.setup.clone(), steps },
        violations: journal.violations,
        coverage: world.coverage.take(),
        log: journal.log,
        state_hash: world.member.hash_state(),
        commands: world.member.list_commands(),
        simulated_s: world.clock.now_s(),
    }
}

enum Phase {
    Events,
    /// The faults have ended at `since_s`.
    Recovery {
        since_s: u64,
        tidy_up_s: u64,
        has_repeated_list: bool,
    },
}

struct Run<'a> {
    world: &'a World,
    script: Script,
    steps: &'a mut Vec<Step>,
    phase: Phase,
    rules: Rules,
    /// What the people are doing now.
    tasks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    applied: watch::Receiver<u64>,
    read_at_s: u64,
    /// Changes with anything that a user could notice.
    fingerprint: u64,
    /// The clock does not skip before the controller has been awake for this many seconds.
    quiet_at_s: u64,
}

impl<'a> Run<'a> {
    fn new(world: &'a World, script: Script, steps: &'a mut Vec<Step>) -> Self {
        Self {
            world,
            script,
            steps,
            phase: Phase::Events,
            rules: Rules::new(world),
            tasks: FuturesUnordered::new(),
            applied: world.member.controller.applied(),
            read_at_s: 0,
            fingerprint: 0,
            quiet_at_s: QUIET_S,
        }
    }

    async fn run(mut self, until: Option<&str>) {
        let world = self.world;
        loop {
            assert!(!world.member.has_crashed(), "a task of the controller has ended");
            self.observe().await;
            let has_found = world.journal.borrow().violations.iter().any(|violation| Some(&*violation.name) == until);
            if has_found {
                return;
            }
            if !self.advance_phase() {
                return Rules::judge_history(world).await;
            }
            world.wake_movers();
            while let Some(task) = world.take_due_task() {
                self.tasks.push(Box::pin(world.perform(task)));
            }
            if self.tasks.is_empty() && world.clock.awake_s() >= self.quiet_at_s && !self.rules.has_open_deadline() {
                self.skip().await;
            }
            tokio::select! {
                biased;
                Some(()) = self.tasks.next() => self.applied.mark_changed(),
                _ = self.applied.changed() => self.applied.mark_changed(),
                () = sleep_until(world.clock.to_instant(world.clock.now_s() + 1)) => {}
            }
        }
    }

    /// Reads the API if it can have changed, and applies the rules.
    #[expect(clippy::await_holding_refcell_ref, reason = "the tasks of the people do not run meanwhile")]
    async fn observe(&mut self) {
        let world = self.world;
        let is_thorough = world.clock.now_s() >= self.read_at_s + READ_INTERVAL_S;
        if is_thorough {
            self.read_at_s = world.clock.now_s();
            self.applied.mark_changed();
        }
        let mut updated = Vec::new();
        let mut has_read = false;
        // A reading counts only if no entry was applied while it was taken.
        while self.applied.has_changed().expect("the group runs") {
            self.applied.mark_unchanged();
            has_read = true;
            while world.records.borrow_mut().update(&world.member.api, is_thorough, &mut updated).await.is_none() {
                world.member.wait_for_leader().await;
            }
        }
        world.note_stopped_servers();
        let mut notifications = std::mem::take(&mut *world.member.inbox.lock());
        world.member.api.forgeries.borrow().iter().for_each(|forgery| forgery.change_inbox(&mut notifications));
        for notification in notifications {
            self.rules.judge_notification(world, &notification);
            world.receive(notification);
        }
        if has_read {
            self.rules.judge_records(world, &updated);
        }
        self.rules.judge_deadlines(world);
        let fingerprint = take_fingerprint(world);
        if fingerprint != self.fingerprint {
            self.fingerprint = fingerprint;
            self.quiet_at_s = world.clock.awake_s() + QUIET_S;
        }
    }

    fn find_next_event_s(&self) -> Option<u64> {
        match &self.script {
            Script::Seed(generator) => generator.next_at_s,
            Script::Replay(timeline) => timeline.steps.get(self.steps.len()).map(|step| step.at_s),
        }
    }

    /// Schedules what the script or the recovery has for now. Returns false if the run is over.
    fn advance_phase(&mut self) -> bool {
        let world = self.world;
        let now_s = world.clock.now_s();
        while let Some(at_s) = self.find_next_event_s().filter(|at_s| *at_s <= now_s) {
            let event = match &mut self.script {
                Script::Seed(generator) => generator.draw_event(world),
                Script::Replay(timeline) => timeline.steps[self.steps.len()].event.clone(),
            };
            self.steps.push(Step { at_s, event: event.clone() });
            world.schedule(0, Task::Event(event));
        }
        if world.clock.awake_s() > AWAKE_MAX_S {
            world.report(Breach::NeverAtRest, "", "the controller keeps changing something");
            return false;
        }
        if now_s < self.find_next_phase_s() {
            return true;
        }
        let Phase::Recovery { since_s, tidy_up_s, has_repeated_list } = &mut self.phase else {
            world.schedule(0, Task::EndFaults);
            self.phase = Phase::Recovery { since_s: now_s, tidy_up_s: now_s + TIDY_UP_S, has_repeated_list: false };
            return true;
        };
        let is_at_rest = self.tasks.is_empty() && Rules::is_at_rest(world);
        let needs_list = !*has_repeated_list && world.journal.borrow().find_newest_list().is_some();
        if is_at_rest && needs_list {
            world.schedule(0, Task::RepeatList);
            (*since_s, *tidy_up_s, *has_repeated_list) = (now_s, now_s + TIDY_UP_S, true);
        } else if is_at_rest || now_s > *since_s + RECOVERY_MAX_S {
            Rules::judge_end(world);
            return false;
        } else {
            world.schedule(0, Task::TidyUp);
            *tidy_up_s = now_s + (now_s - *since_s).clamp(HOUR_S, 2 * DAY_S);
        }
        true
    }

    /// Returns when the next event is due, or else the next step of the recovery.
    fn find_next_phase_s(&self) -> u64 {
        match self.phase {
            Phase::Events => {
                let last_s = self.steps.last().map_or(0, |step| step.at_s);
                self.find_next_event_s().unwrap_or(last_s + LAST_EVENT_S)
            }
            Phase::Recovery { tidy_up_s, .. } => tidy_up_s,
        }
    }

    /// Skips to the next time at which a person, a server or a window does something.
    async fn skip(&mut self) {
        let world = self.world;
        let now_s = world.clock.now_s();
        let mut until_s = self.find_next_phase_s().min(now_s + SKIP_MAX_S);
        until_s = until_s.min(world.find_next_task_s().unwrap_or(until_s));
        if let Some(opens_s) = world.find_next_window_s() {
            until_s = until_s.min(opens_s);
        }
        let mut until: Instant = world.clock.to_instant(until_s);
        until = until.min(world.servers.read().next_change().unwrap_or(until));
        // The controller wakes up shortly before, so that its view of the servers is current.
        until -= Duration::from_secs(2);
        if until > Instant::now() + Duration::from_secs(WAKE_S) {
            world.clock.skip_to(until).await;
            self.quiet_at_s = world.clock.awake_s() + WAKE_S;
        }
    }
}

fn take_fingerprint(world: &World) -> u64 {
    let mut hasher = DefaultHasher::new();
    let journal = world.journal.borrow();
    let records = world.records();
    (journal.events, journal.notifications.len(), world.servers.read().version).hash(&mut hasher);
    (records.plans.len(), records.cluster.maintenance.len()).hash(&mut hasher);
    // The attempts of a mover change the epoch and the wait, for as long as a server is down.
    let has_movers = world.setup.driver == DriverName::Manual;
    if !has_movers {
        records.topology.epoch.hash(&mut hasher);
    }
    for record in records.list_unfinished() {
        let wait = if has_movers && record.rollout.is_some() { "" } else { record.outcome.wait_code() };
        (&record.plan.state, record.outcome.needs_person, wait).hash(&mut hasher);
        if let Some(rollout) = &record.rollout {
            (&rollout.state, rollout.count_actions_in_effect()).hash(&mut hasher);
        }
    }
    hasher.finish()
}
