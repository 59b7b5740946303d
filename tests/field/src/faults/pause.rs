//! Pauses a rollout during a transfer, and checks on the servers that the keys stop.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::Injector;
use crate::operator::Submission;

pub const MOVING_SLOTS_MIN: usize = 512;
const OBSERVATION_TIME: Duration = Duration::from_secs(3);

impl Injector<'_> {
    /// Returns the outcome once the rollout may continue.
    pub(super) fn pause(&mut self, submission: &Submission) -> Result<String> {
        // The target of a classic migration imports all slots of an action from its start.
        self.watch.refresh();
        let imports = self.watch.list_imports();
        self.operator.pause(submission)?;
        let verdict = self.check_standstill();
        let unmoved = imports.iter().filter(|(target, slot)| !self.watch.list_slots(*target).contains(slot)).count();
        self.operator.resume()?;
        verdict?;
        Ok(format!("landed, {unmoved} of {} importing slots stayed on their source", imports.len()))
    }

    fn check_standstill(&mut self) -> Result<()> {
        let before = self.watch.read_idle_primaries()?;
        thread::sleep(OBSERVATION_TIME);
        let after = self.watch.read_idle_primaries()?;
        ensure!(after == before, "data moved during the pause: the primaries went from {before:?} to {after:?}");
        Ok(())
    }
}
