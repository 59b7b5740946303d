//! The applications' data, and the proof that none of it is lost.
//!
//! Each queue is a pair of sets in one slot. An application adds a unique job to the `open` set, and moves it to the
//! `done` set with a multi-key command. Keys are thus created, changed and deleted, no write hides an earlier one, a
//! library may retry any command, and the number of keys stays about the same.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use slotkeeper_test_support::redis::client::slot_of;
use slotkeeper_test_support::redis::resp::Reply;

use crate::deployment::Deployment;
use crate::judge::SETTLE_TIMEOUT;
use crate::layout::{Layout, Shard};
use crate::network::Host;
use crate::process::{log, retry};

/// The number of queues, and so of `done` sets.
pub const KEYS: usize = 2000;

/// Every `done` set has this member from the start. It is long enough that a slow snapshot keeps filling its buffer;
/// otherwise the replica would hear nothing until `repl-timeout`.
pub const FIRST_JOB: &str = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ\
    ZYXWVUTSRQPONMLKJIHGFEDCBAzyxwvutsrqponmlkjihgfedcba9876543210";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Queue(usize);

impl Queue {
    pub fn all() -> impl Iterator<Item = Self> {
        (0..KEYS).map(Self)
    }

    pub fn open_key(self) -> String {
        format!("{{{}}}:open", self.0)
    }

    pub fn done_key(self) -> String {
        format!("{{{}}}:done", self.0)
    }

    pub fn slot(self) -> u16 {
        slot_of(self.done_key().as_bytes())
    }
}

/// A job whose `SADD` a server has acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub queue: Queue,
    pub job: String,
    /// Whether its `SMOVE` was acknowledged too. If not, the job may be in either set.
    pub is_done: bool,
    /// From its first command to its last reply. The initial data has none.
    pub period: Option<Range<Instant>>,
}

/// Gives every queue its first job.
pub fn load(deployment: &Deployment, layout: &Layout) -> Result<()> {
    for shard in &layout.shards {
        let add = |queue: Queue| vec!["SADD".to_owned(), queue.done_key(), FIRST_JOB.to_owned()];
        let commands: Vec<_> = list_queues(shard).map(add).collect();
        // `min-replicas-to-write` counts a replica only after its first acknowledgement.
        retry(SETTLE_TIMEOUT, || pipeline(deployment, shard.primary(), &commands))?;
    }
    Ok(())
}

/// Returns the initial data and the acknowledged writes that the primaries lack. Fails if a replica lacks more.
pub fn find_missing(deployment: &Deployment, layout: &Layout, writes: &[Write]) -> Result<Vec<Write>> {
    let mut missing = Vec::new();
    for shard in &layout.shards {
        let first = |queue| Write { queue, job: FIRST_JOB.to_owned(), is_done: true, period: None };
        let mut expected: BTreeMap<_, _> = list_queues(shard).map(|queue| (queue, vec![first(queue)])).collect();
        for write in writes {
            expected.entry(write.queue).and_modify(|writes| writes.push(write.clone()));
        }
        missing.extend(find_missing_on(deployment, shard.primary(), &expected)?);
        for &replica in shard.replicas() {
            retry(SETTLE_TIMEOUT, || {
                let mut losses = find_missing_on(deployment, replica, &expected)?;
                losses.retain(|write| !missing.contains(write));
                ensure!(losses.is_empty(), "{replica} lacks {} writes, such as {:?}", losses.len(), losses[0]);
                Ok(())
            })?;
        }
    }
    log(format_args!("Of {KEYS} initial keys and {} acknowledged jobs, {} are missing", writes.len(), missing.len()));
    Ok(missing)
}

fn find_missing_on(deployment: &Deployment, host: Host, expected: &BTreeMap<Queue, Vec<Write>>) -> Result<Vec<Write>> {
    // Reading `open` first cannot miss a job that moves in between.
    let keys = expected.keys().flat_map(|queue| [queue.open_key(), queue.done_key()]);
    let commands: Vec<_> = keys.map(|key| vec!["SMEMBERS".to_owned(), key]).collect();
    let sets: Vec<_> = pipeline(deployment, host, &commands)?.into_iter().map(Reply::array).collect();
    let mut losses = Vec::new();
    for (writes, [open, done]) in expected.values().zip(sets.as_chunks().0) {
        for write in writes {
            let job = Reply::Bulk(write.job.clone().into_bytes());
            let is_intact = if open.contains(&job) { !write.is_done } else { done.contains(&job) };
            if !is_intact {
                losses.push(write.clone());
            }
        }
    }
    Ok(losses)
}

fn list_queues(shard: &Shard) -> impl Iterator<Item = Queue> {
    Queue::all().filter(|queue| shard.slots.contains(&queue.slot()))
}

fn pipeline(deployment: &Deployment, host: Host, commands: &[Vec<String>]) -> Result<Vec<Reply>> {
    let mut connection = deployment.connect(host)?;
    connection.call(&["READONLY"])?;
    connection.send(&commands.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
    let receive = |command| match connection.receive().with_context(|| format!("{host} did not answer"))? {
        Reply::Error(error) => bail!("{host} refused {command:?}: {error}"),
        reply => Ok(reply),
    };
    commands.iter().map(receive).collect()
}
