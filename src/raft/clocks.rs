//! Reads the wall clocks of the voting members.
//!
//! Commands carry a time, by which plans and tokens expire. So that one wrong clock has no effect, `controller::clock`
//! derives a common time from the clocks of all voters. This file collects the readings for it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::Instant;
use tokio::time;

use super::Raft;
use super::status::{MemberStatus, list, millis};

/// Time limit for reading a peer's clock. It also bounds the error of a reading.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Reads a member's wall clock.
pub type ClockFn = Arc<dyn Fn() -> Instant + Send + Sync>;

/// Holds this member's wall clock, once the controller has registered it.
pub(crate) type OwnClock = Arc<OnceLock<ClockFn>>;

/// The wall clocks of the voters at one moment.
#[derive(Clone, Debug)]
pub struct VoterClocks {
    /// The number of voters, including those that did not reply.
    pub voters: usize,
    /// The time of each voter that replied, in no particular order.
    pub readings: Vec<Instant>,
}

impl Raft {
    /// Registers the wall clock that this member reports. Only the first registration takes effect.
    pub fn set_clock(&self, clock: ClockFn) {
        drop(self.inner.clock.set(clock));
    }

    /// Reads the wall clock of every voter. Takes at most 500 ms.
    pub async fn voter_clocks(&self) -> VoterClocks {
        let mut voters = list(&self.metrics());
        voters.retain(|member| member.voter);
        let replies = join_all(voters.iter().map(|voter| self.read_clock(voter))).await;
        let mut readings = Vec::new();
        for (reading, received) in replies.into_iter().flatten() {
            // The replies arrived at different times. Add the age of each, so that all describe the same moment.
            readings.push(reading.plus_ms(millis(received.elapsed())));
        }
        VoterClocks { voters: voters.len(), readings }
    }

    /// Returns the wall clock of `voter` and the time at which its reply arrived, if it replies in time.
    async fn read_clock(&self, voter: &MemberStatus) -> Option<(Instant, time::Instant)> {
        let sent = time::Instant::now();
        let reading: Option<Instant> = if voter.id == self.id() {
            self.inner.clock.get().map(|clock| clock())
        } else {
            self.inner.peers.forward((voter.id, &voter.address), "clock", &(), READ_TIMEOUT).await.ok()?
        };
        // The timeout does not fire if this process was paused while the reply arrived.
        if sent.elapsed() > READ_TIMEOUT {
            return None;
        }
        Some((reading?, time::Instant::now()))
    }
}
