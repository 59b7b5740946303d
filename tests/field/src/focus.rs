//! Finds the slots that are moving, so that the applications can use them. Evenly spread traffic would rarely hit one.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use slotkeeper_test_support::redis::resp::{Connection, Reply};

use crate::deployment::Deployment;
use crate::draw::{Random, pick};
use crate::network::Host;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An atomic migration opens no slot, but its next transfer is usually this close to the last hand-over.
const NEARBY_SLOTS: u16 = 128;
/// How long the slots near a hand-over stay in focus.
const NEARBY_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct Focus(Mutex<Vec<RangeInclusive<u16>>>);

impl Focus {
    /// Returns the open slots, or else those near the last hand-over. Returns none while no slots move.
    pub fn list_ranges(&self) -> Vec<RangeInclusive<u16>> {
        self.0.lock().unwrap().clone()
    }

    /// Returns one of `items`, and if possible one whose slot is in focus.
    pub fn choose<'a, T>(&self, items: &'a mut [(u16, T)], random: &mut Random) -> &'a mut (u16, T) {
        let ranges = self.list_ranges();
        let is_focused = |index: &usize| ranges.iter().any(|range| range.contains(&items[*index].0));
        let focused: Vec<_> = (0..items.len()).filter(is_focused).collect();
        let index = if focused.is_empty() { random.random_range(0..items.len()) } else { pick(random, &focused) };
        &mut items[index]
    }

    /// Follows the moves to and from `primaries` while `work` runs.
    pub fn follow<T>(&self, deployment: &Deployment, primaries: &[Host], work: impl FnOnce() -> T) -> T {
        thread::scope(|scope| {
            let (_running, end) = mpsc::channel();
            scope.spawn(move || self.poll(deployment, primaries, &end));
            work()
        })
    }

    fn poll(&self, deployment: &Deployment, primaries: &[Host], end: &mpsc::Receiver<()>) {
        // No fault stops a target, and the targets show every move, so a lost connection is not replaced.
        let mut connections: Vec<_> = primaries.iter().filter_map(|&host| deployment.connect(host).ok()).collect();
        let mut known_ends: Option<BTreeSet<u16>> = None;
        let mut nearby = Vec::new();
        let mut handed_over_at = Instant::now();
        while end.recv_timeout(POLL_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
            let lines: Vec<_> = connections.iter_mut().filter_map(read_own_slots).collect();
            let mut open = Vec::new();
            let mut ends = BTreeSet::new();
            for word in lines.iter().flat_map(|line| line.split(' ')) {
                let mut slots = word.split(['[', '-']).filter_map(|number| number.parse::<u16>().ok());
                if word.starts_with('[') {
                    open.extend(slots.next().map(|slot| slot..=slot));
                } else {
                    ends.extend(slots);
                }
            }
            let new_ends = &ends - known_ends.as_ref().unwrap_or(&ends);
            known_ends = Some(ends);
            if !new_ends.is_empty() {
                nearby = new_ends.iter().map(|end| end.saturating_sub(NEARBY_SLOTS)..=end + NEARBY_SLOTS).collect();
                handed_over_at = Instant::now();
            } else if handed_over_at.elapsed() > NEARBY_TIME {
                nearby.clear();
            }
            *self.0.lock().unwrap() = if open.is_empty() { nearby.clone() } else { open };
        }
        self.0.lock().unwrap().clear();
    }
}

/// Returns the slot ranges and the open slots in a server's own line of `CLUSTER NODES`.
fn read_own_slots(connection: &mut Connection) -> Option<String> {
    let Reply::Bulk(bytes) = connection.call(&["CLUSTER", "NODES"]).ok()? else { return None };
    let line = str::from_utf8(&bytes).ok()?.lines().find(|line| line.contains("myself"))?;
    Some(line.split_once("connected ")?.1.to_owned())
}
