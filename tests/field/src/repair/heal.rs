//! An operator who runs only the commands that slotkeeper prints.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use rustix::process::Pid;

use super::judge::Consent;
use super::servers::Servers;
use crate::operator::advice::{Sequence, Words, find_next, has, list_acks, list_advice, list_values};
use crate::operator::rest::{ADMIN, APPROVER, OPERATOR, list_cli_options};
use crate::operator::{EXIT_UNCONFIRMED, Run};
use crate::process::log;

const MAX_ROUNDS: usize = 8;
/// How many commands may each follow from the output of the one before.
const MAX_DEPTH: usize = 12;
const MAX_REPEATS: usize = 3;
const PAUSE: Duration = Duration::from_secs(4);
const MAX_ROLLOUT_WAIT: Duration = Duration::from_secs(900);
const MAX_WAIT: Duration = Duration::from_secs(90);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// `apply --seed` can wait for a server that never returns. The operator presses Ctrl-C after this time.
const PATIENCE: Duration = Duration::from_secs(120);
const PLACEHOLDER: &str = "HOST:PORT";
/// The acknowledgements that allow deleted keys to come back.
const REVIVING_ACKS: [&str; 3] = ["stray-keys", "stale-replica", "new-identity"];

/// Runs slotkeeper with the credentials that a command needs.
#[derive(Clone)]
pub struct Shell {
    pub has_group: bool,
    /// The options that log in to the servers, each with its value if it has one.
    pub credentials: Vec<Words>,
    pub process_group: Arc<Mutex<Option<Pid>>>,
}

impl Shell {
    pub fn run(&self, words: &[String], timeout: Duration) -> Result<Run> {
        let roles = [("approve", APPROVER), ("adopt", ADMIN)];
        let user = roles.into_iter().find(|(verb, _)| has(words, verb)).map_or(OPERATOR, |(_, user)| user);
        let run = self.run_as(user, words, timeout)?;
        if run.text.contains("ask an admin") { self.run_as(ADMIN, words, timeout) } else { Ok(run) }
    }

    fn run_as(&self, user: &str, words: &[String], timeout: Duration) -> Result<Run> {
        let token = vec!["--token-file".to_owned(), format!("{user}.token")];
        let mut options = if self.has_group { vec![token] } else { self.credentials.clone() };
        options.push(vec!["--yes".to_owned()]);
        options.retain(|option| !has(words, &option[0]));
        let arguments: Vec<_> = words.iter().map(String::as_str).collect();
        let run = Run::execute_within(timeout, user, &arguments, &options.concat(), &self.process_group, |_| Ok(()))?;
        ensure!(!run.has_ignored_interrupt(), "`slotkeeper {}` did not stop after SIGINT", words.join(" "));
        Ok(run)
    }

    /// Returns a command that the operator types unprompted.
    pub fn compose(&self, servers: &Servers, command: &str) -> Result<Words> {
        let mut words: Words = command.split(' ').map(str::to_owned).collect();
        if self.has_group {
            words.extend(list_cli_options(OPERATOR));
        } else {
            words.extend(["--seed".to_owned(), servers.deployment.address(servers.read_membership()?.entry)]);
        }
        Ok(words)
    }
}

/// Returns `words` with the acknowledgements that their `run` has asked for, unless they have them all.
pub fn add_acks(words: &[String], run: &Run) -> Option<Words> {
    let missing = list_acks(&run.text).into_iter().filter(|ack| !has(words, ack));
    let flags: Words = missing.flat_map(|ack| ["--ack".to_owned(), ack]).collect();
    (!flags.is_empty()).then(|| [words, &flags].concat())
}

enum Choice {
    Run(Sequence),
    Wait,
    /// All advice would give up a running server.
    Refuse,
}

pub struct Healer<'a> {
    servers: &'a Servers,
    shell: &'a Shell,
    /// How often each command has had each result.
    results: HashMap<(Words, String), usize>,
    /// The commands whose last run has failed.
    failed: BTreeSet<Words>,
    acks: BTreeSet<String>,
    /// The number of commands, without those that only read.
    pub commands: usize,
}

impl<'a> Healer<'a> {
    pub fn new(servers: &'a Servers, shell: &'a Shell) -> Self {
        Self { servers, shell, results: HashMap::new(), failed: BTreeSet::new(), acks: BTreeSet::new(), commands: 0 }
    }

    pub fn consent(&self) -> Consent {
        Consent {
            may_revive_keys: self.acks.iter().any(|ack| REVIVING_ACKS.iter().any(|name| ack.starts_with(name))),
            may_lose_cut_off_keys: self.acks.contains("replica-ahead"),
            may_lose_stranded_keys: self.acks.contains("discard-keys"),
        }
    }

    /// Follows the advice of `check` until that exits with 0, and no rollout runs.
    pub fn heal(&mut self) -> Result<()> {
        let mut rounds = 0;
        let mut waited = Duration::ZERO;
        let began = Instant::now();
        loop {
            let started = Instant::now();
            let check = self.shell.run(&self.shell.compose(self.servers, "check")?, COMMAND_TIMEOUT)?;
            if check.status.success() {
                if !self.has_work_under_way()? {
                    return Ok(());
                }
                ensure!(began.elapsed() < MAX_ROLLOUT_WAIT, "a rollout still runs after {MAX_ROLLOUT_WAIT:?}");
                thread::sleep(PAUSE);
                continue;
            }
            match self.choose(&check)? {
                Choice::Run(sequence) => {
                    rounds += 1;
                    ensure!(rounds <= MAX_ROUNDS, "`check` still fails after {MAX_ROUNDS} rounds");
                    log(format_args!("== Round {rounds}"));
                    if !self.run_sequence(&sequence, 0)? {
                        thread::sleep(PAUSE);
                    }
                }
                Choice::Wait => {
                    ensure!(waited < MAX_WAIT, "`check` has printed no applicable command for {MAX_WAIT:?}");
                    thread::sleep(PAUSE);
                    waited += started.elapsed();
                }
                Choice::Refuse => bail!("the only advice of `check` gives up a running server"),
            }
        }
    }

    /// Returns whether a group still changes the servers. A rollout continues after a repair, and its keys in transit
    /// would look like stray ones.
    fn has_work_under_way(&self) -> Result<bool> {
        if !self.shell.has_group {
            return Ok(false);
        }
        let plans = self.shell.run(&self.shell.compose(self.servers, "plan list")?, COMMAND_TIMEOUT)?;
        let rollout = self.shell.run(&self.shell.compose(self.servers, "rollout show")?, COMMAND_TIMEOUT)?;
        Ok(plans.text.contains("waits for the urgent plan") || rollout.text.contains(": running"))
    }

    /// Returns whether every command, or the advice that followed from it, has succeeded.
    fn run_sequence(&mut self, sequence: &[Words], depth: usize) -> Result<bool> {
        ensure!(depth < MAX_DEPTH, "the advice does not end after {MAX_DEPTH} commands");
        for words in sequence {
            let run = self.run(words)?;
            let is_done = match self.find_sequel(words, &run)? {
                Some(sequel) => self.run_sequence(&sequel, depth + 1)?,
                // A rollout that was aborted as requested also ends with a failure.
                None => run.status.success() || has(words, "--abort") || has(words, "watch"),
            };
            if !is_done {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn find_sequel(&self, words: &[String], run: &Run) -> Result<Option<Sequence>> {
        let compose = |command| self.shell.compose(self.servers, command);
        let is_rollout = |verbs: &[&str]| has(words, "rollout") && verbs.iter().any(|verb| has(words, verb));
        if run.status.success() && is_rollout(&["abort", "resume", "rollback"]) {
            return Ok(Some(vec![compose("rollout watch")?]));
        }
        if run.status.success() && !is_rollout(&["show"]) {
            return Ok(find_next(&run.text).map(|next| vec![next]));
        }
        if is_rollout(&["watch"]) {
            let shown = self.shell.run(&compose("rollout show")?, COMMAND_TIMEOUT)?;
            if let Choice::Run(sequence) = self.choose(&shown)? {
                return Ok(Some(sequence));
            }
        }
        let acknowledged = match add_acks(words, run) {
            Some(words) if !is_rollout(&["watch", "show"]) && !self.gives_up_running(&words)? => Some(vec![words]),
            _ => None,
        };
        let lacks_only_acks = run.status.code() == Some(EXIT_UNCONFIRMED) || run.text.contains("--yes does not cover");
        Ok(match self.choose(run)? {
            Choice::Run(sequence) if !(lacks_only_acks && acknowledged.is_some()) => Some(sequence),
            _ => acknowledged,
        })
    }

    fn run(&mut self, words: &[String]) -> Result<Run> {
        let may_wait = self.servers.has_dead_nodes && !self.shell.has_group;
        let timeout = if may_wait { PATIENCE } else { COMMAND_TIMEOUT };
        let run = self.shell.run(words, timeout)?;
        let command = words.join(" ");
        let is_reading = has(words, "watch") || has(words, "show");
        self.commands += usize::from(!is_reading);
        if run.status.success() || run.status.code() == Some(EXIT_UNCONFIRMED) {
            self.failed.remove(words);
        } else {
            self.failed.insert(words.to_vec());
        }
        self.acks.extend(list_values(words, "--ack").into_iter().map(str::to_owned));
        let explains_wait = may_wait && run.text.contains("hint:");
        ensure!(!run.has_timed_out() || explains_wait, "`slotkeeper {command}` did not end within {timeout:?}");
        let error = run.text.lines().find(|line| line.starts_with("error")).unwrap_or_default();
        // Plan IDs and counts differ between attempts that are otherwise the same.
        let gist = error.split(' ').filter(|word| !word.contains(char::is_numeric)).collect();
        let count = self.results.entry((words.to_vec(), gist)).or_default();
        *count += usize::from(!is_reading);
        // A success may be progress, so it counts only once it turns out not to have been the last.
        let is_stuck = *count >= MAX_REPEATS + usize::from(run.status.success());
        ensure!(!is_stuck, "`slotkeeper {command}` ended {count} times with {} {error}", run.status);
        Ok(run)
    }

    /// Chooses the first applicable advice. Within a hint, bringing servers back comes first, unless it has failed.
    fn choose(&self, run: &Run) -> Result<Choice> {
        let dropped = self.servers.read_membership()?.dropped;
        let addresses: Vec<_> = dropped.into_iter().map(|host| self.servers.deployment.address(host)).collect();
        let mut has_refused = false;
        for mut alternatives in list_advice(&run.text) {
            alternatives.sort_by_key(|sequence| !sequence.concat().iter().any(|word| word.starts_with(PLACEHOLDER)));
            let fill_all = |sequence: &Sequence| sequence.iter().map(|words| fill(words, &addresses)).collect();
            let mut filled: Vec<Sequence> = alternatives.iter().filter_map(fill_all).collect();
            filled.sort_by_key(|sequence| {
                sequence.iter().any(|words| has(words, "--add") && self.failed.contains(words))
            });
            for sequence in filled {
                if !self.gives_up_running(&sequence.join(&"--".to_owned()))? {
                    return Ok(Choice::Run(sequence));
                }
                has_refused = true;
            }
        }
        let may_wait = run.text.lines().any(|line| line.contains("hint:") && !line.contains("`slotkeeper "));
        Ok(if has_refused && !may_wait { Choice::Refuse } else { Choice::Wait })
    }

    /// Returns whether `words` declare a running server lost, by its address or its present ID, and do not add it back.
    fn gives_up_running(&self, words: &[String]) -> Result<bool> {
        let mut names: Vec<_> = words.iter().filter_map(|word| word.strip_prefix("lost-node:")).collect();
        if has(words, "--lost") {
            names.extend(["--drain", "--drain-shard", "drain", "--lost"].iter().flat_map(|f| list_values(words, f)));
        }
        let find = |spec: &str| self.servers.find_by_address(spec.split(',').next()?);
        let added: Vec<_> = list_values(words, "--add").into_iter().filter_map(find).collect();
        for host in self.servers.hosts().into_iter().filter(|host| !names.is_empty() && !added.contains(host)) {
            let view = self.servers.read_view(host)?;
            let is_its_address = |name: &str| find(name) == Some(host) && !self.servers.is_former_id(host, &view, name);
            if names.iter().any(|name| view.own.id.starts_with(name) || is_its_address(name)) {
                log(format_args!("{host} is running, so the operator refuses `slotkeeper {}`", words.join(" ")));
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Repeats `--add HOST:PORT` for each of `addresses`. Returns `None` if a placeholder remains.
fn fill(words: &[String], addresses: &[String]) -> Option<Words> {
    let mut filled = words.to_vec();
    let mut unused = addresses;
    let is_open = |pair: &[String]| !addresses.is_empty() && pair[0] == "--add" && pair[1].starts_with(PLACEHOLDER);
    while let Some(at) = filled.windows(2).position(is_open) {
        let spec = filled[at + 1].clone();
        let new = unused.iter().filter(|address| !list_values(words, "--add").contains(&address.as_str()));
        filled.splice(at..at + 2, new.flat_map(|address| ["--add".to_owned(), spec.replacen(PLACEHOLDER, address, 1)]));
        unused = &[];
    }
    let is_placeholder = |word: &String| word.contains(PLACEHOLDER) || word.starts_with(char::is_uppercase);
    (!filled.iter().any(is_placeholder)).then_some(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_placeholder_of_add_is_filled() {
        let split = |text| shlex::split(text).unwrap();
        let words = split("apply --add HOST:PORT --repair");
        assert_eq!(fill(&words, &split("a:1 b:2")), Some(split("apply --add a:1 --add b:2 --repair")));
        assert_eq!(fill(&words, &[]), None);
        assert_eq!(fill(&split("cluster adopt --seed HOST:PORT"), &split("a:1")), None);
    }
}
