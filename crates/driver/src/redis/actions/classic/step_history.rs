//! Tells whether a classic (key-by-key) migration makes progress or goes round in a cycle.
//!
//! Each iteration of the migration loop reads the source and the target, and chooses the next *steps*: the commands
//! that the slots need, such as `CLUSTER SETSLOT IMPORTING` or `MIGRATE`. The loop gives up after a timeout, which it
//! restarts on progress. Other steps than last time usually mean progress.
//!
//! But if the loop chooses A, B, A, B and so on while no key moves, the timeout must run out. A and B therefore each
//! count as progress only three times.

/// How often the same steps count as progress. A restart or a failover repeats earlier steps once, but a key that fails
/// alternately in two ways would repeat them without end.
const VISITS_MAX: usize = 3;

/// The steps that a migration has taken since keys last moved. A `T` holds all steps of one iteration.
#[derive(Default)]
pub(super) struct StepHistory<T> {
    /// The number of key batches that had been migrated at the last call of `record`.
    batches_sent: u64,
    /// The steps of each iteration that counted as progress, oldest first.
    visited: Vec<T>,
}

impl<T: Clone + PartialEq> StepHistory<T> {
    /// Records one iteration and returns whether it is progress: keys have moved since the last call, or `steps` have
    /// changed and are not part of a cycle. `batches_sent` is the total number of key batches migrated so far.
    pub fn record(&mut self, steps: &T, batches_sent: u64) -> bool {
        if batches_sent != self.batches_sent {
            self.batches_sent = batches_sent;
            // Keys have moved. With an empty history, any steps count as progress below.
            self.visited.clear();
        }
        let visits = self.visited.iter().filter(|earlier| *earlier == steps).count();
        let is_progress = self.visited.last() != Some(steps) && visits < VISITS_MAX;
        if is_progress {
            self.visited.push(steps.clone());
        }
        is_progress
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternating_steps_stop_counting_until_keys_move() {
        let mut history = StepHistory::default();
        let progress = ['a', 'a', 'b', 'a', 'b', 'a', 'b', 'a', 'b', 'c'].map(|step| history.record(&step, 0));
        assert_eq!(progress, [true, false, true, true, true, true, true, false, false, true]);
        assert!(history.record(&'a', 1));
    }
}
