//! Tells whether a classic (key-by-key) migration makes progress or goes round in a cycle.
//!
//! Each iteration of the migration loop derives its next steps from the nodes. Different steps than last time usually
//! mean progress, and restart the timeout after which the action counts as stalled. If the same steps keep returning
//! while no key moves, the timeout must run out.

/// How often the same steps count as progress. A restart or a failover repeats earlier steps once, but a key that fails
/// alternately in two ways would repeat them without end.
const VISITS_MAX: usize = 3;

/// The steps that a migration has taken since keys last moved.
#[derive(Default)]
pub(super) struct StepHistory<T> {
    batches_sent: u64,
    visited: Vec<T>,
}

impl<T: Clone + PartialEq> StepHistory<T> {
    /// Returns whether keys have moved since the last call, or `steps` have changed and are not part of a cycle.
    pub fn record(&mut self, steps: &T, batches_sent: u64) -> bool {
        if batches_sent != self.batches_sent {
            self.batches_sent = batches_sent;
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
