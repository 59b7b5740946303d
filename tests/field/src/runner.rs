//! Runs seeds side by side and reports their results.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context as _, Result, ensure};

use crate::Args;
use crate::draw::Scenario;
use crate::seed::SUMMARY_FILE;

/// The start of a seed takes a few seconds of CPU time.
const START_INTERVAL: Duration = Duration::from_secs(3);

/// Runs all seeds, and fails if one of them does.
pub fn run(args: &Args) -> Result<()> {
    let queue = Mutex::new(args.seeds.iter().copied());
    let take_seed = || queue.lock().unwrap().next();
    let failures = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..args.jobs.get().min(args.seeds.len()) {
            scope.spawn(|| {
                while let Some(seed) = take_seed() {
                    if let Err(error) = run_seed(args, seed) {
                        println!("FAILED seed {seed}: {error:#}\n");
                        failures.lock().unwrap().push(seed);
                    }
                }
            });
            thread::sleep(START_INTERVAL);
        }
    });
    let mut failures = failures.into_inner()?;
    failures.sort_unstable();
    println!("{} of {} seeds passed", args.seeds.len() - failures.len(), args.seeds.len());
    ensure!(failures.is_empty(), "these seeds failed: {failures:?}");
    Ok(())
}

fn run_seed(args: &Args, seed: u64) -> Result<()> {
    println!("started {}", Scenario::draw(seed));
    let dir = args.logs.join(format!("seed-{seed}"));
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir_all(&dir)?;
    let transcript_path = dir.join("transcript.log");
    let transcript = File::create(&transcript_path)?;
    let mut command = isolate(args, seed)?;
    command.current_dir(&dir).stdin(Stdio::null()).stdout(transcript.try_clone()?).stderr(transcript);
    let status = command.status().context("cannot run setpriv")?;
    let summary = fs::read_to_string(dir.join(SUMMARY_FILE)).unwrap_or_else(|_| status.to_string());
    ensure!(
        status.success(),
        "{summary}\n{}\nLogs: {}\nRepeat: make test-field ONLY={seed} BINARY={}",
        String::from_utf8_lossy(&fs::read(transcript_path)?),
        dir.display(),
        args.binary.display(),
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
    // The user's endpoint, credentials and proxies must not reach the seed.
    command.env_clear().env("PATH", format!("{}:/usr/sbin:/sbin", env::var("PATH")?));
    command.envs(env::var_os("SLOTKEEPER_LOG").map(|filter| ("SLOTKEEPER_LOG", filter)));
    Ok(command)
}
