//! Runs slotkeeper and reads its output as a person would.

use std::io::{self, BufRead as _, BufReader};
use std::ops::Range;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitStatus};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::Pid;

use super::{BINARY_LINK, REQUEST_TIMEOUT};
use crate::losses::{Claim, Report, parse_slots};
use crate::process::{log, quote};

pub const EXIT_REFUSED: i32 = 3;
pub const EXIT_UNREACHABLE: i32 = 6;
pub const EXIT_STOPPED: i32 = 7;
pub const EXIT_UNCONFIRMED: i32 = 8;
pub const EXIT_INTERRUPTED: i32 = 130;
/// The exit code of timeout(1).
const EXIT_TIMED_OUT: i32 = 124;
/// An interrupted command has about 30 s to undo its temporary changes. After this time, it gets SIGKILL.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(45);

/// A command that has ended.
pub struct Run {
    pub status: ExitStatus,
    /// When each of its successful rollouts ran.
    pub rollouts: Vec<Range<Instant>>,
    /// Both output streams, as printed.
    pub text: String,
    /// Both output streams, with wrapped lines joined.
    output: String,
}

impl Run {
    /// Runs slotkeeper in the account `user`, which has its own state directory and marks its lines in the transcript.
    /// `group` holds the process group meanwhile.
    pub fn execute(user: &str, arguments: &[&str], connection: &[String], group: &Mutex<Option<Pid>>) -> Result<Self> {
        Self::execute_within(REQUEST_TIMEOUT, user, arguments, connection, group, |_| Ok(()))
    }

    /// Like [`Self::execute`], but interrupts the command after `timeout`, and calls `react` with each line.
    pub fn execute_within(
        timeout: Duration,
        user: &str,
        arguments: &[&str],
        connection: &[String],
        group: &Mutex<Option<Pid>>,
        mut react: impl FnMut(&str) -> Result<()>,
    ) -> Result<Self> {
        let home = std::env::current_dir()?.join(user);
        std::fs::create_dir_all(&home)?;
        let (reader, writer) = io::pipe()?;
        let mut command = Command::new("timeout");
        // Without `--foreground`, timeout(1) sends each signal twice.
        command.args(["--foreground", "-vsINT", &format!("-k{}", INTERRUPT_TIMEOUT.as_secs())]);
        command.args([&timeout.as_secs().to_string(), BINARY_LINK]).args(arguments).args(connection);
        command.env("HOME", home).stdout(writer.try_clone()?).stderr(writer).process_group(0);
        log(format_args!("{user}$ {}", quote(&command)));
        let mut child = command.spawn()?;
        // The command would keep the pipe open.
        drop(command);
        *group.lock().unwrap() = Some(Pid::from_child(&child));
        let mut text = String::new();
        let mut output = String::new();
        let mut rollouts = Vec::new();
        let mut running_since = None;
        for line in BufReader::new(reader).lines() {
            let line = line?;
            log(format_args!("{user}| {line}"));
            react(&line)?;
            if line.starts_with("running, ") {
                running_since.get_or_insert_with(Instant::now);
            } else if line.starts_with("done, ") || line.starts_with("continued, ") {
                rollouts.extend(running_since.take().map(|since| since..Instant::now()));
            }
            text.extend([&line, "\n"]);
            output.extend([if line.starts_with(' ') { " " } else { "\n" }, line.trim()]);
        }
        *group.lock().unwrap() = None;
        let status = child.wait()?;
        log(format_args!("{user}| {status}"));
        Ok(Self { status, rollouts, text, output })
    }

    pub fn has_timed_out(&self) -> bool {
        self.status.code() == Some(EXIT_TIMED_OUT) || self.text.contains("timeout: sending signal")
    }

    pub fn has_ignored_interrupt(&self) -> bool {
        self.text.contains("timeout: sending signal KILL")
    }

    /// Returns whether the command blames a lack of memory for its end.
    pub fn lacks_memory(&self) -> bool {
        let has_stopped = matches!(self.status.code(), Some(EXIT_REFUSED | EXIT_STOPPED | EXIT_UNCONFIRMED));
        let ending = self.output.rsplit("\nrunning, ").next().unwrap_or_default();
        has_stopped && ending.contains("memory")
    }

    pub fn names_holder(&self) -> bool {
        self.output.contains("another slotkeeper")
    }

    pub fn list_reports(&self) -> Result<Vec<Report>> {
        let mut reports = Vec::new();
        for line in self.output.lines() {
            if line.starts_with("warning") {
                reports.extend(Report::from_warning(line));
            } else if let Some((before, rest)) = line.split_once("data loss in slots ") {
                let slots = parse_slots(rest).with_context(|| format!("cannot read the slots in: {line}"))?;
                let claim = if before.ends_with("possible ") { Claim::PossibleLoss } else { Claim::Loss };
                reports.push(Report { claim, slots, text: line.to_owned() });
            }
        }
        Ok(reports)
    }

    /// Returns the last acknowledgement of data loss that the command has asked for.
    pub fn find_loss_ack(&self) -> Option<String> {
        let mut words = self.output.rsplit(|c: char| !c.is_alphanumeric() && c != '-');
        words.find(|word| word.starts_with("keys-lost-")).map(str::to_owned)
    }

    /// Returns the first flags that a refusal offers to finish a drain.
    pub fn find_finishing_flags(&self) -> Option<Vec<String>> {
        let (_, refusal) = self.output.rsplit_once("\nerror").filter(|_| self.status.code() == Some(EXIT_REFUSED))?;
        let mut code_spans = refusal.split('`').skip(1).step_by(2);
        shlex::split(code_spans.find(|span| span.starts_with("--drain"))?)
    }

    /// Returns whether the finishing flags leave it to the operator to name the rest of the drained shard.
    pub fn asks_for_former_replicas(&self) -> bool {
        self.output.contains("former replicas")
    }
}
