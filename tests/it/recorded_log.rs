//! Records logs of commands with their results, and replays them, so that a changed rule or encoding cannot go
//! unnoticed. See `docs/decisions/0004-versions.md`. The simulation of the controller shares this file.
//!
//! `tests/fixtures/format/` has one file for each source of logs and each command version. `make bless` adds the files
//! of a new version, and never replaces one.
//!
//! A natural log has few rejected commands, and so leaves much of the rules untested. The recorder therefore adds
//! *trials*: commands that are applied to a copy of the state, which is then dropped.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use slotkeeper::state::{COMMAND_VERSION, Command, Op, State, SteerVerb};
use slotkeeper_core::domain::Actor;

/// The characters of a hash that are recorded.
const HASH_LENGTH: usize = 8;
/// Larger commands, such as most proposals, are not repeated as trials, to keep the files small.
const TRIAL_MAX_BYTES: usize = 1500;
/// A trial repeats the commands at these distances from the present one, as if they had come too late or too early.
const TRIAL_OFFSETS: [isize; 4] = [-7, -1, 0, 2];
const ADVICE: &str = "a released rule or encoding must not change: see docs/decisions/0004-versions.md";

/// The name of a log, and its commands.
pub type Log = (String, Vec<Command>);

#[derive(Serialize, Deserialize)]
struct RecordedLog {
    name: String,
    entries: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    command: Box<RawValue>,
    is_trial: bool,
    /// `rejected`, `accepted`, or the hash of the audit record of an accepted command.
    result: String,
    /// The hash of the state after the command. Only some entries have it, because hashing a large state is slow.
    state_hash: Option<String>,
}

/// Replays the files of `source`. With `SLOTKEEPER_BLESS`, first records the logs of `create_logs` if the present
/// version has no file. Every `hash_interval`-th command, and the last one, then gets a hash of the state.
pub fn check_logs(source: &str, hash_interval: usize, create_logs: impl FnOnce() -> Vec<Log>) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/format");
    let newest = dir.join(format!("{source}-{COMMAND_VERSION}.jsonl.gz"));
    if !newest.exists() && std::env::var_os("SLOTKEEPER_BLESS").is_some() {
        write_file(&newest, create_logs(), hash_interval);
    }
    assert!(newest.exists(), "{} is missing; run `make bless`", newest.display());
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name().to_string_lossy().starts_with(source) {
            replay_file(&entry.path());
        }
    }
}

fn write_file(path: &Path, logs: Vec<Log>, hash_interval: usize) {
    let mut file = GzEncoder::new(File::create(path).unwrap(), Compression::best());
    for (name, commands) in logs {
        let log = RecordedLog { name, entries: record(&commands, hash_interval) };
        writeln!(file, "{}", serde_json::to_string(&log).unwrap()).unwrap();
    }
    file.finish().unwrap();
}

fn record(commands: &[Command], hash_interval: usize) -> Vec<Entry> {
    let mut state = State::default();
    let mut entries = Vec::new();
    for (index, command) in commands.iter().enumerate() {
        let transitions_before = state.transitions.clone();
        let result = apply(&mut state, command);
        let is_hashed = (commands.len() - 1 - index).is_multiple_of(hash_interval);
        let state_hash = is_hashed.then(|| hash_state(&state));
        entries.push(Entry { command: to_raw_value(command).unwrap(), is_trial: false, result, state_hash });
        // Most other commands only record progress, after which the trials would have the same results again.
        if state.transitions == transitions_before {
            continue;
        }
        for trial in list_trials(&state, commands, index) {
            let result = apply(&mut state.clone(), &trial);
            entries.push(Entry { command: to_raw_value(&trial).unwrap(), is_trial: true, result, state_hash: None });
        }
    }
    entries
}

/// Returns some neighbours of the command at `index`, and each way to steer each unfinished rollout.
fn list_trials(state: &State, commands: &[Command], index: usize) -> Vec<Command> {
    let mut trials = Vec::new();
    for offset in TRIAL_OFFSETS {
        let Some(command) = index.checked_add_signed(offset).and_then(|other| commands.get(other)) else { continue };
        if serde_json::to_string(command).unwrap().len() <= TRIAL_MAX_BYTES {
            trials.push(Command { at: state.now, idempotency: None, ..command.clone() });
        }
    }
    for (name, cluster) in &state.clusters {
        for (id, record) in &cluster.plans {
            if record.rollout.is_none() || record.state().is_final() {
                continue;
            }
            let mut ops = vec![Op::Retry { cluster: name.clone(), plan: id.clone() }];
            for verb in [SteerVerb::Pause, SteerVerb::Resume, SteerVerb::Abort, SteerVerb::RollBack] {
                ops.push(Op::Steer { cluster: name.clone(), plan: id.clone(), verb, acks: [].into() });
            }
            for op in ops {
                trials.push(Command {
                    version: op.version_in(COMMAND_VERSION),
                    at: state.now,
                    by: Actor::system("trial"),
                    reason: None,
                    idempotency: None,
                    precondition: None,
                    op,
                });
            }
        }
    }
    trials
}

fn replay_file(path: &Path) {
    let mut rejected_count = 0;
    for line in BufReader::new(GzDecoder::new(File::open(path).unwrap())).lines() {
        let log: RecordedLog = serde_json::from_str(&line.unwrap()).unwrap();
        let mut state = State::default();
        for entry in &log.entries {
            let stored = entry.command.get();
            let name = &log.name;
            let command: Command = match serde_json::from_str(stored) {
                Ok(command) => command,
                Err(error) => panic!("cannot read a command of {name}: {error}; {ADVICE}\n{stored}"),
            };
            assert_eq!(serde_json::to_string(&command).unwrap(), stored, "the encoding differs in {name}; {ADVICE}");
            let result = if entry.is_trial { apply(&mut state.clone(), &command) } else { apply(&mut state, &command) };
            assert_eq!(result, entry.result, "the result differs in {name}; {ADVICE}\n{stored}");
            if let Some(recorded) = &entry.state_hash {
                assert_eq!(&hash_state(&state), recorded, "the state differs in {name}; {ADVICE}\n{stored}");
            }
            rejected_count += usize::from(result == "rejected");
        }
    }
    assert!(rejected_count > 0, "{} has no rejected command", path.display());
}

/// The message of a rejection is left out, because it is not part of the state and may change.
fn apply(state: &mut State, command: &Command) -> String {
    let applied = state.apply(command);
    match (applied.outcome, applied.audit) {
        (Err(_), _) => "rejected".to_owned(),
        (Ok(_), None) => "accepted".to_owned(),
        (Ok(_), Some(record)) => record.hash[..HASH_LENGTH].to_owned(),
    }
}

fn hash_state(state: &State) -> String {
    state.hash()[..HASH_LENGTH].to_owned()
}
