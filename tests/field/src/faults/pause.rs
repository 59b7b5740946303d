//! Pauses a rollout during a transfer, and checks on the servers that the keys stop.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Injector;
use crate::network::Host;
use crate::operator::Submission;

pub const MOVING_SLOTS_MIN: usize = 512;
const ACTION_TIMEOUT: Duration = Duration::from_secs(3);
const OBSERVATION_TIME: Duration = Duration::from_secs(3);

impl Injector<'_> {
    /// Returns the outcome once the rollout may continue.
    pub(super) fn pause(&mut self, submission: &Submission) -> Result<String> {
        let imports = self.wait_for_new_action();
        self.operator.pause(submission)?;
        let verdict = self.check_standstill();
        let unmoved = imports.iter().filter(|(target, slot)| !self.watch.list_slots(*target).contains(slot)).count();
        self.operator.resume()?;
        verdict?;
        Ok(format!("landed, {unmoved} of {} importing slots stayed on their source", imports.len()))
    }

    /// Returns the importing slots as soon as a classic migration begins an action, whose later turns the pause must
    /// prevent. The target imports all slots of an action from its start. An atomic migration imports none.
    fn wait_for_new_action(&mut self) -> Vec<(Host, u16)> {
        self.watch.refresh();
        let earlier = self.watch.list_imports();
        let started = Instant::now();
        while !earlier.is_empty() && started.elapsed() < ACTION_TIMEOUT {
            self.watch.refresh();
            if self.watch.list_imports().iter().any(|import| !earlier.contains(import)) {
                break;
            }
        }
        self.watch.list_imports()
    }

    fn check_standstill(&mut self) -> Result<()> {
        let before = self.watch.read_idle_primaries()?;
        thread::sleep(OBSERVATION_TIME);
        let after = self.watch.read_idle_primaries()?;
        ensure!(after == before, "data moved during the pause: the primaries went from {before:?} to {after:?}");
        Ok(())
    }
}
