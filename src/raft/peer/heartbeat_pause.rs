//! Pauses the heartbeats of a leader that has lost its quorum, so that the followers it still reaches can vote.
//!
//! A follower refuses to vote during the leader lease after each heartbeat. In a partial network partition, a leader
//! without a quorum could thus keep the other members from electing a new one. `peer::sender` asks [`HeartbeatPause`]
//! before it sends a heartbeat.
//!
//! openraft's `quorum_loss_probe_interval` has the same purpose, but also pauses log entries. On slow disks, a new
//! leader's lease ends before its first entry is acknowledged, so that pause would end every term.

use crate::raft::config::Tuning;

const PERIOD_MIN_MS: u64 = 1_300;

/// After its lease has ended, a leader alternates between periods without and with heartbeats.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeartbeatPause {
    pub(crate) lease_ms: u64,
    period_ms: u64,
}

impl HeartbeatPause {
    pub(crate) fn new(tuning: &Tuning) -> Self {
        // The period must cover the leader lease plus one election. With a shorter period, a five-member group can
        // deadlock in a partial network partition.
        let period_ms = PERIOD_MIN_MS.max(2 * tuning.election_max_ms + tuning.heartbeat_ms);
        Self { lease_ms: tuning.election_max_ms, period_ms }
    }

    /// Whether a leader sends no heartbeats `unconfirmed_ms` after a quorum last acknowledged it.
    pub(crate) fn is_active(self, unconfirmed_ms: u64) -> bool {
        let Some(expired_ms) = unconfirmed_ms.checked_sub(self.lease_ms) else { return false };
        // Heartbeats resume in every other period, so that the leader can regain a quorum that has returned.
        let period = expired_ms / self.period_ms;
        period.is_multiple_of(2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_alternate_with_heartbeats_after_the_lease() {
        let pause = HeartbeatPause::new(&Tuning::default());
        let active = [0, 599, 600, 1_899, 1_900, 3_199, 3_200].map(|ms| pause.is_active(ms));
        assert_eq!(active, [false, false, true, true, false, false, true]);
    }
}
