//! An application that adds and takes jobs during each request. Each crowded slot has a queue, whose scripts use two
//! keys under one hash tag.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rand::RngExt as _;

use crate::client::Client;
use crate::draw::Random;
use crate::focus::Focus;
use crate::judge::SETTLE_TIMEOUT;
use crate::process::{log, repeat_during, retry};
use crate::records::{RECORDS_PER_CROWDED_SLOT, Record};

/// The scripts have no spaces, because those separate the words of a command.
const ADD: &str = "redis.call('HINCRBY',KEYS[2],'adds',1);return(redis.call('RPUSH',KEYS[1],ARGV[1]))";
const TAKE: &str = "redis.call('HINCRBY',KEYS[2],'takes',1);return(redis.call('LPOP',KEYS[1]))";
const INITIAL_JOBS: usize = 3;
const PAUSE: Duration = Duration::from_millis(60);

pub struct Queues {
    client: Client,
    random: Random,
    by_slot: Vec<(u16, Queue)>,
}

impl Queues {
    pub fn new(client: Client, records: &[Record], random: Random) -> Self {
        let crowded = records.chunk_by(|a, b| a.slot == b.slot).filter(|run| run.len() >= RECORDS_PER_CROWDED_SLOT);
        let create = |Record { slot, key, .. }: &Record| {
            (*slot, Queue { keys: format!("{key}:jobs {key}:counts"), next_id: 0, ledger: Ledger::default() })
        };
        Self { client, random, by_slot: crowded.map(|run| create(&run[0])).collect() }
    }

    pub fn use_during<T>(&mut self, focus: &Focus, work: impl FnOnce() -> Result<T>) -> Result<T> {
        for (_, queue) in &mut self.by_slot {
            (0..INITIAL_JOBS).try_for_each(|_| queue.add(&mut self.client))?;
        }
        let use_queue = || {
            let (_, queue) = focus.choose(&mut self.by_slot, &mut self.random);
            if self.random.random_bool(0.5) {
                queue.add(&mut self.client)
            } else {
                queue.take(&mut self.client).map(drop)
            }
        };
        repeat_during(PAUSE, use_queue, work)
    }

    /// Takes the remaining jobs, and returns the slots in which one was lost or doubled. Fails unless each of these
    /// slots `is_excused`.
    pub fn judge(&mut self, is_excused: impl Fn(u16) -> bool) -> Result<BTreeSet<u16>> {
        let mut harmed = BTreeSet::new();
        let mut taken = 0;
        for (slot, queue) in &mut self.by_slot {
            let mut take = || queue.take(&mut self.client)?.map_err(|error| anyhow!(error));
            while retry(SETTLE_TIMEOUT, &mut take).context("the job queue does not work")? {}
            let ledger = mem::take(&mut queue.ledger);
            taken += ledger.jobs.values().map(|job| job.deliveries).sum::<usize>();
            if let Err(error) = ledger.check() {
                ensure!(is_excused(*slot), "the queue in slot {slot} {error}");
                harmed.insert(*slot);
            }
        }
        log(format_args!("{taken} jobs were taken, and {} queues have allowed anomalies", harmed.len()));
        Ok(harmed)
    }
}

struct Queue {
    keys: String,
    next_id: u64,
    ledger: Ledger,
}

impl Queue {
    fn add(&mut self, client: &mut Client) -> Result<()> {
        let answer = client.send(&format!("EVAL {ADD} 2 {} {}", self.keys, self.next_id))?;
        let job =
            Job { is_confirmed: answer.result.is_ok(), unanswered_adds: answer.unanswered_attempts, deliveries: 0 };
        self.ledger.jobs.insert(self.next_id, job);
        self.next_id += 1;
        Ok(())
    }

    /// Returns whether the queue had a job, or the error of the library.
    fn take(&mut self, client: &mut Client) -> Result<Result<bool, String>> {
        let answer = client.send(&format!("EVAL {TAKE} 2 {}", self.keys))?;
        self.ledger.unanswered_takes += answer.unanswered_attempts;
        if let Some(id) = answer.result.as_ref().ok().and_then(|reply| reply.as_str()) {
            self.ledger.jobs.entry(id.parse()?).or_default().deliveries += 1;
        }
        Ok(answer.result.map(|reply| !reply.is_null()))
    }
}

/// What has happened to a queue since it was last emptied. An attempt without an answer may have taken effect.
#[derive(Default)]
struct Ledger {
    jobs: BTreeMap<u64, Job>,
    unanswered_takes: usize,
}

#[derive(Default)]
struct Job {
    is_confirmed: bool,
    unanswered_adds: usize,
    deliveries: usize,
}

impl Ledger {
    fn check(&self) -> Result<()> {
        let select = |test: fn(&Job) -> bool| -> Vec<_> {
            self.jobs.iter().filter(|(_, job)| test(job)).map(|(id, _)| id).collect()
        };
        let lost = select(|job| job.is_confirmed && job.deliveries == 0);
        ensure!(lost.len() <= self.unanswered_takes, "has lost the jobs {lost:?}");
        let doubled = select(|job| job.deliveries > usize::from(job.is_confirmed) + job.unanswered_adds);
        ensure!(doubled.is_empty(), "has delivered the jobs {doubled:?} too often");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unanswered_attempt_explains_a_lost_or_doubled_job() {
        for (is_confirmed, unanswered_adds, unanswered_takes, expected) in
            [(true, 0, 0, 1..=1), (true, 1, 0, 1..=2), (true, 0, 1, 0..=1), (false, 0, 0, 0..=0), (false, 1, 0, 0..=1)]
        {
            for deliveries in 0..=3 {
                let jobs = [(7, Job { is_confirmed, unanswered_adds, deliveries })].into();
                assert_eq!(Ledger { jobs, unanswered_takes }.check().is_ok(), expected.contains(&deliveries));
            }
        }
    }
}
