//! Runs seeds side by side and reports their results.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;

use crate::Args;
use crate::repair::draw::join_names;
use crate::seed::SUMMARY_FILE;

pub const TRANSCRIPT_FILE: &str = "transcript.log";
/// The start of a seed takes a few seconds of CPU time.
const START_INTERVAL: Duration = Duration::from_secs(3);

/// Runs all seeds, and fails if one of them does.
pub fn run(args: &Args) -> Result<()> {
    let failures = Mutex::new(Vec::new());
    for_each_seed(args, |seed| {
        if let Err(error) = run_seed(args, seed) {
            println!("FAILED seed {seed}: {error:#}\n");
            failures.lock().unwrap().push(seed);
        }
    });
    let mut failures = failures.into_inner()?;
    failures.sort_unstable();
    println!("{} of {} seeds passed", args.seeds.len() - failures.len(), args.seeds.len());
    ensure!(failures.is_empty(), "these seeds failed: {failures:?}");
    Ok(())
}

/// Calls `work` for each seed, on as many threads as there are jobs.
pub fn for_each_seed(args: &Args, work: impl Fn(u64) + Sync) {
    let queue = Mutex::new(args.seeds.iter().copied());
    let take_seed = || queue.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..args.jobs.get().min(args.seeds.len()) {
            scope.spawn(|| {
                while let Some(seed) = take_seed() {
                    work(seed);
                }
            });
            thread::sleep(START_INTERVAL);
        }
    });
}

/// Runs the process of a seed, and returns its directory and its status.
pub fn run_isolated(args: &Args, seed: u64) -> Result<(PathBuf, ExitStatus)> {
    let dir = args.logs.join(format!("seed-{seed}"));
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir_all(&dir)?;
    let transcript = File::create(dir.join(TRANSCRIPT_FILE))?;
    let mut command = isolate(args, seed)?;
    command.current_dir(&dir).stdin(Stdio::null()).stdout(transcript.try_clone()?).stderr(transcript);
    let status = command.status().context("cannot run setpriv")?;
    Ok((dir, status))
}

fn run_seed(args: &Args, seed: u64) -> Result<()> {
    println!("started {}", args.draw(seed));
    let (dir, status) = run_isolated(args, seed)?;
    let summary = fs::read_to_string(dir.join(SUMMARY_FILE)).unwrap_or_else(|_| status.to_string());
    ensure!(
        status.success(),
        "{summary}\n{}\nLogs: {}\nRepeat: make test-field ONLY={seed} BINARY={}{}",
        String::from_utf8_lossy(&fs::read(dir.join(TRANSCRIPT_FILE))?),
        dir.display(),
        args.binary.display(),
        if args.interrupt { " INTERRUPT=1" } else { "" },
    );
    println!("passed seed {seed}: {summary}");
    Ok(())
}

/// Returns the command that runs a seed as the first process of new namespaces. When that process or this one ends,
/// the kernel removes all processes, devices and mounts of the seed.
fn isolate(args: &Args, seed: u64) -> Result<Command> {
    let find = |path: &Path| path.canonicalize().with_context(|| format!("cannot find {}", path.display()));
    let mut command = Command::new("setpriv");
    // Linux can share the CPU by session. A burst of work in one seed, or a compiler, then does not starve the others.
    command.args(["--pdeathsig=KILL", "setsid", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]);
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.arg(env::current_exe()?).arg("--isolated").arg(seed.to_string());
    command.arg("--binary").arg(find(&args.binary)?);
    command.arg("--tools").arg(find(&args.tools)?);
    if let Some(tool) = args.repair.and_then(|tool| tool.to_possible_value()) {
        command.args(["--repair", tool.get_name()]);
    }
    command.args(args.interrupt.then_some("--interrupt"));
    if args.unattended {
        command.args(["--unattended", "--minutes", &args.minutes.to_string()]);
    }
    if !args.faults.is_empty() {
        command.args(["--faults", &join_names(&args.faults)]);
    }
    // The user's endpoint, credentials and proxies must not reach the seed.
    command.env_clear().env("PATH", format!("{}:/usr/sbin:/sbin", env::var("PATH")?));
    command.envs(env::var_os("SLOTKEEPER_LOG").map(|filter| ("SLOTKEEPER_LOG", filter)));
    Ok(command)
}
