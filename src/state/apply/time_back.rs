//! Corrects the state after the clocks of most voters have been set back.

use slotkeeper_core::domain::Instant;

use super::Outcome;
use crate::state::{AuditEvent, State};

impl State {
    /// Moves the state's time back to `to`.
    ///
    /// All other commands can only advance that time, so one command from a member whose clock is far ahead would leave
    /// it in the future. The leader submits this command when the time is far ahead of most voters' clocks.
    pub(super) fn set_time_back(&mut self, to: Instant) -> Outcome {
        let by_ms = self.now.since_ms(to);
        if by_ms == 0 {
            return Outcome::default();
        }
        self.now = to;
        Outcome { audit: vec![AuditEvent::TimeSetBack { by_ms }], ..Outcome::default() }
    }
}
