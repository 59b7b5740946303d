//! An application that reads documents from replicas during each request. No client changes or deletes a document.

use std::mem;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};

use crate::client::Client;
use crate::draw::Random;
use crate::focus::Focus;
use crate::judge::SETTLE_TIMEOUT;
use crate::process::{log, repeat_during, retry};
use crate::records::{Action, Kind, Record};

/// The check with which a plan announces nil replies.
pub const WARNING: &str = "replica-reads";
const PAUSE: Duration = Duration::from_millis(40);
/// A probe reads one in this many documents, which reaches every replica.
const PROBE_STRIDE: usize = 5;

pub struct ReplicaReader {
    client: Client,
    random: Random,
    /// The read of each document, with its slot.
    commands: Vec<(u16, String)>,
    misses: Vec<(u16, Instant)>,
}

impl ReplicaReader {
    pub fn new(client: Client, records: &[Record], random: Random) -> Self {
        let documents = records.iter().filter(|record| record.kind == Kind::Document);
        let commands = documents.map(|record| (record.slot, record.format_command(Action::Read))).collect();
        Self { client, random, commands, misses: Vec::new() }
    }

    /// Checks that the client works, which also shows it to the next plan.
    pub fn probe(&mut self) -> Result<()> {
        let read_all = || {
            for (_, command) in self.commands.iter().step_by(PROBE_STRIDE) {
                let result = self.client.send(command)?.result;
                ensure!(result.as_ref().is_ok_and(|reply| !reply.is_null()), "{command} returned {result:?}");
            }
            Ok(())
        };
        retry(SETTLE_TIMEOUT, read_all).context("the replica reader does not work")
    }

    pub fn read_during<T>(&mut self, focus: &Focus, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let read = || {
            let (slot, command) = focus.choose(&mut self.commands, &mut self.random);
            if self.client.send(command)?.result.is_ok_and(|reply| reply.is_null()) {
                self.misses.push((*slot, Instant::now()));
            }
            Ok(())
        };
        repeat_during(PAUSE, read, work)
    }

    /// Fails if a document has read as missing since the last call, unless its slot `is_excused`.
    pub fn judge(&mut self, is_excused: impl Fn(u16) -> bool) -> Result<()> {
        let mut misses = mem::take(&mut self.misses);
        log(format_args!("The replica reader got {} nil replies", misses.len()));
        misses.retain(|(slot, _)| !is_excused(*slot));
        let Some(&(slot, time)) = misses.first() else { return self.probe() };
        let time = humantime::format_rfc3339_millis(SystemTime::now() - time.elapsed());
        bail!("{} reads from replicas returned nil without a warning, the first at {time} in slot {slot}", misses.len())
    }
}
