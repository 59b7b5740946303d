//! Reads the wall clocks of the voters. The controller derives the group time from them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::Instant;
use tokio::time;

use super::Raft;
use super::status::{list, millis};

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
        let replies = voters.iter().map(|voter| async move {
            let sent = time::Instant::now();
            let reading: Option<Instant> = if voter.id == self.id() {
                self.inner.clock.get().map(|clock| clock())
            } else {
                self.inner.peers.forward((voter.id, &voter.address), "clock", &(), READ_TIMEOUT).await.ok()?
            };
            // The timeout does not fire if this process was paused while the reply arrived.
            reading.filter(|_| sent.elapsed() <= READ_TIMEOUT).map(|reading| (reading, time::Instant::now()))
        });
        let replies = join_all(replies).await.into_iter().flatten();
        let readings = replies.map(|(reading, received)| reading.plus_ms(millis(received.elapsed()))).collect();
        VoterClocks { voters: voters.len(), readings }
    }
}
