//! Runs programs, waits for conditions and writes the transcript.

use std::fmt::Display;
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, iter, thread};

use anyhow::{Context as _, Result, ensure};

/// Many seeds share a machine, so they poll less often than the other tests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Adds a line to the transcript, with the time in UTC for comparison with the servers' logs.
pub fn log(message: impl Display) {
    println!("[{}] {message}", humantime::format_rfc3339_millis(SystemTime::now()));
}

/// Returns a command as a person would type it.
pub fn quote(command: &Command) -> String {
    let words = iter::once(command.get_program()).chain(command.get_args());
    shlex::try_join(words.filter_map(|word| word.to_str())).expect("arguments contain no NUL")
}

/// Runs a command and returns its standard output. Fails unless it exits with 0.
pub fn capture(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run `{}`", quote(command)))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{}` ended with {}: {stderr}{stdout}", quote(command), output.status);
    Ok(stdout.into_owned())
}

/// Runs a shell script until its first failure.
pub fn run_script(script: &str) -> Result<()> {
    capture(Command::new("sh").args(["-ec", script])).map(drop)
}

/// Polls until `poll` succeeds, or returns its last error after `timeout`.
pub fn retry<T>(timeout: Duration, poll: impl FnMut() -> Result<T>) -> Result<T> {
    retry_every(POLL_INTERVAL, timeout, poll)
}

/// Like [`retry`], with a pause of `interval` between the polls.
pub fn retry_every<T>(interval: Duration, timeout: Duration, mut poll: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        let result = poll();
        if result.is_ok() || started.elapsed() > timeout {
            return result.with_context(|| format!("gave up after {timeout:?}"));
        }
        thread::sleep(interval);
    }
}

/// Repeats `step` in another thread while `work` runs. Fails if either does.
pub fn repeat_during<T>(
    pause: Duration,
    mut step: impl FnMut() -> Result<()> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    thread::scope(|scope| {
        let (running, end) = mpsc::channel::<()>();
        let thread = scope.spawn(move || {
            while end.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                step()?;
            }
            Ok(())
        });
        let value = work()?;
        drop(running);
        thread.join().unwrap().map(|()| value)
    })
}

/// Returns the CPU time of all past and present processes in this PID namespace.
pub fn measure_cpu_seconds() -> Result<u64> {
    let mut ticks = 0;
    let entries = fs::read_dir("/proc")?.flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let Some((_, fields)) = stat.rsplit_once(") ") else { continue };
        // These are utime, stime, cutime and cstime; see proc_pid_stat(5).
        ticks += fields.split(' ').skip(11).take(4).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    }
    Ok(ticks / rustix::param::clock_ticks_per_second())
}
