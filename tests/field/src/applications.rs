//! Applications that use the cluster throughout a seed, each through one long-lived client of a real library.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::{Context as _, Result, bail};
use rand::{RngExt as _, SeedableRng as _};

use crate::client::{Answer, Client, Library};
use crate::deployment::Deployment;
use crate::draw::{Random, pick};
use crate::focus::Focus;
use crate::layout::SLOTS;
use crate::process::log;
use crate::records::{Action, Call, Kind, Record};

/// About one read per 64 slots, the size of a move, so that a probe notices a client that has missed only the last one.
const PROBE_READS: usize = 250;
/// A library may learn of a change through an error, so a client has several attempts at the same keys.
const PROBE_ATTEMPTS: usize = 3;
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// The time between two uses of moving slots.
const FOCUSED_PAUSE: Duration = Duration::from_millis(75);

#[derive(Clone, Copy)]
struct Profile {
    name: &'static str,
    library: Library,
    /// The time between two requests.
    pause: Duration,
    /// How many keys a request reads, evenly spread over the slots. It also increments a counter and uses a record.
    reads: usize,
    /// Whether the application turns to the slots that are moving.
    follows_moves: bool,
}

impl Profile {
    const fn busy(name: &'static str, library: Library) -> Self {
        Self { name, library, pause: Duration::from_millis(500), reads: 1, follows_moves: true }
    }
}

const PROFILES: [Profile; 4] = [
    Profile::busy("redis-py", Library::RedisPy),
    Profile::busy("ioredis", Library::Ioredis),
    Profile::busy("node-redis", Library::NodeRedis),
    Profile {
        name: "quiet-node-redis",
        library: Library::NodeRedis,
        pause: Duration::from_secs(5),
        reads: 12,
        follows_moves: false,
    },
];

pub struct Applications(Vec<Arc<Mutex<Application>>>);

impl Applications {
    /// Starts the applications, and deals the records out to them.
    pub fn start(
        deployment: &Deployment,
        tools: &Path,
        records: Vec<Record>,
        focus: &Arc<Focus>,
        random: &mut Random,
    ) -> Result<Self> {
        let mut shares = PROFILES.map(|_| Vec::new());
        for (index, record) in records.into_iter().enumerate() {
            shares[index % PROFILES.len()].push(record);
        }
        let mut applications = Vec::new();
        for (profile, mut records) in PROFILES.into_iter().zip(shares) {
            records.sort_by_key(|record| record.slot);
            let mut application = Application::start(profile, deployment, tools, records, Random::from_rng(random))?;
            application.probe(profile.reads).with_context(|| format!("{} did not start", profile.name))?;
            let application = Arc::new(Mutex::new(application));
            applications.push(Arc::clone(&application));
            let focus = Arc::clone(focus);
            thread::spawn(move || generate_traffic(&application, profile, &focus));
        }
        Ok(Self(applications))
    }

    /// Checks that every client works now, and that none has ever hung or exited.
    pub fn probe(&self) -> Result<()> {
        let probe = |application: &Mutex<Application>| {
            let mut application = application.lock().unwrap();
            application.probe(PROBE_READS).with_context(|| format!("{} does not work", application.name))
        };
        thread::scope(|scope| {
            let threads: Vec<_> = self.0.iter().map(|application| scope.spawn(move || probe(application))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().unwrap())
        })
    }

    /// Calls `inspect` with all records. The applications wait meanwhile.
    pub fn with_records<T>(&self, inspect: impl FnOnce(&mut [&mut Record]) -> T) -> T {
        let mut applications: Vec<_> = self.0.iter().map(|application| application.lock().unwrap()).collect();
        let mut records: Vec<_> = applications.iter_mut().flat_map(|application| &mut application.records).collect();
        inspect(&mut records)
    }

    /// Logs the errors that the libraries have passed to the applications since the last call.
    pub fn log_errors(&self) {
        for application in &self.0 {
            let mut application = application.lock().unwrap();
            for errors in mem::take(&mut application.recent_errors).values() {
                log(format_args!("{} got {} errors like: {}", application.name, errors.len(), errors[0]));
            }
        }
    }

    /// Describes what the applications have suffered during the seed.
    pub fn summarize(&self) -> String {
        let applications: Vec<_> = self.0.iter().map(|application| application.lock().unwrap()).collect();
        let commands: usize = applications.iter().map(|application| application.command_count).sum();
        let errors: usize = applications.iter().map(|application| application.error_count).sum();
        let slowest = applications.iter().map(|application| application.max_latency).max().unwrap_or_default();
        format!("{errors} of {commands} client commands failed, and the slowest took {slowest:.1?}")
    }
}

/// Runs until the application fails for good.
fn generate_traffic(application: &Mutex<Application>, profile: Profile, focus: &Focus) -> Result<()> {
    let mut served_at = Instant::now();
    loop {
        thread::sleep(if profile.follows_moves { FOCUSED_PAUSE } else { profile.pause });
        let mut application = application.lock().unwrap();
        if served_at.elapsed() >= profile.pause {
            let first_slot = application.random.random_range(0..SLOTS);
            application.serve(first_slot, profile.reads)?;
            served_at = Instant::now();
        } else {
            application.use_slots(&focus.list_ranges())?;
        }
    }
}

struct Application {
    name: &'static str,
    client: Client,
    /// The records that only this application uses, in slot order.
    records: Vec<Record>,
    random: Random,
    command_count: usize,
    error_count: usize,
    max_latency: Duration,
    /// Error messages, grouped by their text without digits.
    recent_errors: BTreeMap<String, Vec<String>>,
    /// Why the application has stopped for good.
    failure: Option<String>,
}

impl Application {
    fn start(
        profile: Profile,
        deployment: &Deployment,
        tools: &Path,
        records: Vec<Record>,
        random: Random,
    ) -> Result<Self> {
        Ok(Self {
            name: profile.name,
            client: Client::start(profile.name, profile.library, deployment, tools)?,
            records,
            random,
            command_count: 0,
            error_count: 0,
            max_latency: Duration::ZERO,
            recent_errors: BTreeMap::new(),
            failure: None,
        })
    }

    fn probe(&mut self, reads: usize) -> Result<()> {
        for _ in 0..PROBE_ATTEMPTS {
            let errors_before = self.error_count;
            self.serve(0, reads)?;
            if self.error_count == errors_before {
                return Ok(());
            }
            thread::sleep(PROBE_PAUSE);
        }
        let errors = self.recent_errors.values().max_by_key(|errors| errors.len()).expect("an attempt has failed");
        bail!("{PROBE_ATTEMPTS} requests in a row had errors, such as: {}", errors[0])
    }

    /// Serves one request, whose reads start at `first_slot`.
    fn serve(&mut self, first_slot: usize, reads: usize) -> Result<()> {
        let count = self.records.len();
        for index in 0..reads {
            let slot = (first_slot + index * SLOTS / reads) % SLOTS;
            self.call(self.count_records_before(slot) % count, Action::Read)?;
        }
        let first = self.count_records_before(first_slot);
        let counter = (first..count).chain(0..first).find(|&index| self.records[index].kind == Kind::Counter);
        self.call(counter.context("the application has no counter")?, Action::Increment { field: 0 })?;
        let index = self.random.random_range(0..count);
        self.use_record(index)
    }

    /// Uses one of the records in `ranges`, if there is one.
    fn use_slots(&mut self, ranges: &[RangeInclusive<u16>]) -> Result<()> {
        let list_indexes = |range: &RangeInclusive<u16>| {
            let first = self.count_records_before(usize::from(*range.start()));
            first..self.count_records_before(usize::from(*range.end()) + 1)
        };
        let indexes: Vec<_> = ranges.iter().flat_map(list_indexes).collect();
        if indexes.is_empty() {
            return Ok(());
        }
        let index = pick(&mut self.random, &indexes);
        self.use_record(index)
    }

    fn count_records_before(&self, slot: usize) -> usize {
        self.records.partition_point(|record| usize::from(record.slot) < slot)
    }

    fn use_record(&mut self, index: usize) -> Result<()> {
        let actions = self.records[index].draw_actions(&mut self.random);
        actions.into_iter().try_for_each(|action| self.call(index, action))
    }

    /// Runs a command and adds it to the history. Errors of the library are counted; any other failure is final.
    fn call(&mut self, index: usize, action: Action) -> Result<()> {
        if let Some(failure) = &self.failure {
            bail!("{failure}");
        }
        let command = self.records[index].format_command(action);
        let started = Instant::now();
        let Answer { result, unanswered_attempts } =
            self.client.send(&command).inspect_err(|error| self.failure = Some(format!("{error:#}")))?;
        let call = Call { action, result, unanswered_attempts, period: started..Instant::now() };
        if self.command_count > 0 {
            self.max_latency = self.max_latency.max(call.period.end - call.period.start);
        }
        self.command_count += 1;
        if let Err(error) = &call.result {
            self.error_count += 1;
            self.recent_errors.entry(error.replace(char::is_numeric, "")).or_default().push(error.clone());
        }
        self.records[index].calls.push(call);
        Ok(())
    }
}
