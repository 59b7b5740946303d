//! Applications that use the cluster throughout a seed, each through one long-lived client of a real library.
//!
//! The programs in `applications/` only hold the client. They take its options as a JSON argument, read one command per
//! line as a JSON array, and answer with a line that is an integer reply or the error as a JSON string.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use crate::data::{FIRST_JOB, KEYS, Queue, Write};
use crate::deployment::Deployment;
use crate::losses::Exposure;
use crate::network::Host;
use crate::process::log;
use crate::security::{APPLICATION_USER, CA_FILE, CERT_FILE, KEY_FILE};

/// A client that does not answer for this long hangs. The first command includes the start of its program.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// About one read per 64 slots, the size of a move, so that a probe notices a client that has missed only the last one.
const PROBE_READS: usize = 250;
/// A library may learn of a change through an error, so a client has several attempts at the same keys.
const PROBE_ATTEMPTS: usize = 3;
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// This is coprime with [`KEYS`], so that successive requests jump between the shards and reach every queue.
const QUEUE_STRIDE: usize = 773;

static QUEUES_BY_SLOT: LazyLock<Vec<Queue>> = LazyLock::new(|| {
    let mut queues: Vec<_> = Queue::all().collect();
    queues.sort_by_cached_key(|queue| queue.slot());
    queues
});

#[derive(Clone, Copy)]
enum Library {
    RedisPy,
    Ioredis,
    NodeRedis,
}

#[derive(Clone, Copy)]
struct Profile {
    name: &'static str,
    library: Library,
    /// The time between two requests.
    pause: Duration,
    /// How many keys a request reads, evenly spread over the slots. It also completes one job.
    reads: usize,
}

const BUSY_PAUSE: Duration = Duration::from_millis(500);
const PROFILES: [Profile; 4] = [
    Profile { name: "redis-py", library: Library::RedisPy, pause: BUSY_PAUSE, reads: 1 },
    Profile { name: "ioredis", library: Library::Ioredis, pause: BUSY_PAUSE, reads: 1 },
    Profile { name: "node-redis", library: Library::NodeRedis, pause: BUSY_PAUSE, reads: 1 },
    Profile { name: "quiet-node-redis", library: Library::NodeRedis, pause: Duration::from_secs(5), reads: 12 },
];

pub struct Applications(Vec<Arc<Mutex<Application>>>);

impl Applications {
    pub fn start(deployment: &Deployment, tools: &Path) -> Result<Self> {
        let mut applications = Vec::new();
        for profile in PROFILES {
            let mut application = Application::start(profile, deployment, tools)?;
            application.probe(profile.reads).with_context(|| format!("{} did not start", profile.name))?;
            let application = Arc::new(Mutex::new(application));
            applications.push(Arc::clone(&application));
            thread::spawn(move || {
                let mut first = 0;
                while application.lock().unwrap().serve(first, profile.reads).is_ok() {
                    first = (first + QUEUE_STRIDE) % KEYS;
                    thread::sleep(profile.pause);
                }
            });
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

    /// Checks that no read since the last call has missed the initial data, except where that is `allowed`.
    pub fn check_reads(&self, allowed: Option<&Exposure>) -> Result<()> {
        for application in &self.0 {
            let mut application = application.lock().unwrap();
            for (queue, period) in mem::take(&mut application.missed_reads) {
                let (name, slot, age) = (application.name, queue.slot(), period.end.elapsed());
                let miss = format!("{name} missed the initial data of {queue:?} in slot {slot}, {age:.1?} ago");
                ensure!(allowed.is_some_and(|reads| reads.covers(slot, &period)), miss);
                log(format_args!("Allowed after the failover: {miss}"));
            }
        }
        Ok(())
    }

    /// Returns the acknowledged writes so far.
    pub fn writes(&self) -> Vec<Write> {
        self.0.iter().flat_map(|application| application.lock().unwrap().writes.clone()).collect()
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

struct Application {
    name: &'static str,
    program: BufReader<UnixStream>,
    writes: Vec<Write>,
    missed_reads: Vec<(Queue, Range<Instant>)>,
    request_count: usize,
    command_count: usize,
    error_count: usize,
    max_latency: Duration,
    /// Error messages, grouped by their text without digits.
    recent_errors: BTreeMap<String, Vec<String>>,
    /// Why the application has stopped for good.
    failure: Option<anyhow::Error>,
}

impl Application {
    fn start(profile: Profile, deployment: &Deployment, tools: &Path) -> Result<Self> {
        let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("applications");
        let mut command = Host::APPLICATIONS.enter();
        match profile.library {
            Library::RedisPy => command.arg(tools.join("field/bin/python")).arg(programs.join("client.py")),
            Library::Ioredis => command.arg("node").arg(programs.join("client.js")).arg("ioredis"),
            Library::NodeRedis => command.arg("node").arg(programs.join("client.js")).arg("node-redis"),
        };
        let (host, port) = deployment.public_endpoint(Host::ENTRY);
        let access = deployment.site.protection.access(APPLICATION_USER);
        let tls = access.tls.then(|| json!({"ca": CA_FILE, "cert": CERT_FILE, "key": KEY_FILE}));
        let options =
            json!({"host": host, "port": port, "username": access.user, "password": access.password, "tls": tls});
        command.arg(options.to_string()).env("NODE_PATH", tools.join("field/node_modules"));

        // Unlike a pipe, a socket has a read timeout.
        let (socket, program_end) = UnixStream::pair()?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let program_end = OwnedFd::from(program_end);
        command.stdin(program_end.try_clone()?).stdout(program_end);
        command.stderr(File::create(format!("{}.log", profile.name))?).spawn()?;
        Ok(Self {
            name: profile.name,
            program: BufReader::new(socket),
            writes: Vec::new(),
            missed_reads: Vec::new(),
            request_count: 0,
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

    /// Serves one request, starting at the queue with the index `first` in slot order.
    ///
    /// Errors of the library are counted; any other failure is final.
    fn serve(&mut self, first: usize, reads: usize) -> Result<()> {
        if self.failure.is_none() {
            self.failure = self.send_commands(first, reads).err();
        }
        self.failure.as_ref().map_or(Ok(()), |failure| bail!("{failure:#}"))
    }

    fn send_commands(&mut self, first: usize, reads: usize) -> Result<()> {
        self.request_count += 1;
        for index in 0..reads {
            let queue = QUEUES_BY_SLOT[(first + index * KEYS / reads) % KEYS];
            let started = Instant::now();
            if self.call(&["SISMEMBER", &queue.done_key(), FIRST_JOB])? == Some(0) {
                self.missed_reads.push((queue, started..Instant::now()));
            }
        }
        let queue = QUEUES_BY_SLOT[first];
        let job = format!("{}:{}", self.name, self.request_count);
        let started = Instant::now();
        if self.call(&["SADD", &queue.open_key(), &job])?.is_some() {
            let is_done = self.call(&["SMOVE", &queue.open_key(), &queue.done_key(), &job])?.is_some();
            self.writes.push(Write { queue, job, is_done, period: Some(started..Instant::now()) });
        }
        Ok(())
    }

    /// Returns a command's reply, or `None` if the library has raised an error.
    fn call(&mut self, command: &[&str]) -> Result<Option<i64>> {
        let started = Instant::now();
        let request = format!("{}\n", json!(command));
        self.program.get_mut().write_all(request.as_bytes()).context("the program has exited")?;
        let mut line = String::new();
        let result = self.program.read_line(&mut line);
        result.with_context(|| format!("{:?} had no reply after {:.0?}", &command[..2], started.elapsed()))?;
        ensure!(!line.is_empty(), "the program has exited");
        if self.command_count > 0 {
            self.max_latency = self.max_latency.max(started.elapsed());
        }
        self.command_count += 1;
        match serde_json::from_str(&line)? {
            Value::String(error) => {
                self.error_count += 1;
                self.recent_errors.entry(error.replace(char::is_numeric, "")).or_default().push(error);
                Ok(None)
            }
            reply => reply.as_i64().map(Some).with_context(|| format!("{command:?} returned {reply}")),
        }
    }
}
