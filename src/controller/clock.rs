//! Keeps the group time on this member.
//!
//! Every command carries a time, and the state machine keeps the latest one as its own time. Plans and tokens expire by
//! it, so a single member with a clock far ahead could end them all. Commands therefore carry the group time.
//!
//! Each member counts that time on its monotonic clock, and [`sync_loop`] compares it with the voters' wall clocks
//! every second. A wrong clock on a minority has no effect. If a majority was ahead and has been corrected, the leader
//! sets the state machine's time back. See `docs/decisions/0001-replicated-state.md`.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use humantime::format_duration;
use slotkeeper_core::domain::Instant;
use tokio::sync::watch;
use tokio::time::{self, sleep, timeout};
use tracing::{info, warn};

use super::{Caller, ControlError, Controller, Op};
use crate::raft::{ClockFn, VoterClocks};

/// How often a member reads the voters' clocks.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How often a starting member tries to read them for the first time.
const FIRST_SYNC_INTERVAL: Duration = Duration::from_millis(20);
/// How long a request waits for a starting member to learn the group time.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Two times that differ by more than this are a jump or a wrong clock. A smaller difference is ordinary skew.
const SKEW_MAX_MS: u64 = 30_000;

/// Keeps this member's estimate of the group time current, and logs when its own clock is wrong. On the leader, also
/// sets the state machine's time back after the voters' clocks were corrected.
pub(super) async fn sync_loop(controller: &Controller) {
    let clock = &controller.inner.clock;
    controller.group().set_clock(Arc::clone(&clock.wall));
    while controller.standing().leader.is_none() {
        sleep(FIRST_SYNC_INTERVAL).await;
    }
    let mut was_wrong = false;
    loop {
        // Read the state first. If this process is paused in between, the readings then cannot appear to be behind it.
        let state_time = controller.read(|state| state.now);
        let clocks = controller.group().voter_clocks().await;
        clock.adjust(&clocks, state_time);
        was_wrong = report_wall_clock(clock, was_wrong);
        if is_ahead_of_majority(state_time, &clocks) {
            set_time_back(controller).await;
        }
        sleep(if clock.is_unconfirmed() { FIRST_SYNC_INTERVAL } else { SYNC_INTERVAL }).await;
    }
}

/// Returns whether this member's wall clock is wrong, and logs it if that has changed.
fn report_wall_clock(clock: &Clock, was_wrong: bool) -> bool {
    let offset = describe_offset((clock.wall)(), clock.now());
    match &offset {
        Some(offset) if !was_wrong => {
            warn!("this member's clock is {offset} the group time; ignoring it unless most voters confirm it");
        }
        None if was_wrong => info!("this member's clock agrees with the group time again"),
        _ => {}
    }
    offset.is_some()
}

/// Sets the state machine's time to the group time, if this member is the leader.
async fn set_time_back(controller: &Controller) {
    let Some(term) = *controller.leading().borrow() else { return };
    let op = Op::SetTimeBack { to: controller.inner.clock.now() };
    match controller.submit_in(term, &Caller::system("clock"), op).await {
        Ok(_) => warn!("set the group time back, because earlier writes are ahead of the clocks of most voters"),
        Err(error) => warn!(%error, "could not set the group time back; retrying"),
    }
}

/// This member's estimate of the group time.
pub(super) struct Clock {
    wall: ClockFn,
    source: watch::Sender<Source>,
}

/// Where this member takes the time from.
#[derive(Clone, Copy)]
enum Source {
    /// The background tasks do not run, so the wall clock is the only source.
    Wall,
    /// This member has not read the clocks of the other voters yet. It must not write.
    Unconfirmed,
    Group(Estimate),
}

#[derive(Clone, Copy)]
struct Estimate {
    /// The group time at the monotonic time `at`.
    time: Instant,
    at: time::Instant,
    /// When the group time last jumped ahead, or else when this member first learned it.
    steady_since: time::Instant,
    has_jumped: bool,
}

/// How long the group time has advanced without a jump ahead.
#[derive(Clone, Copy)]
pub(super) struct Steady {
    pub(super) duration: Duration,
    /// Whether the period began with a jump. Otherwise, it began when this member started.
    pub(super) after_jump: bool,
}

impl Clock {
    pub(super) fn new(wall: ClockFn) -> Self {
        Self { wall, source: watch::Sender::new(Source::Wall) }
    }

    /// Returns the group time, or the wall clock until the group time is known.
    pub(super) fn now(&self) -> Instant {
        self.group_time().unwrap_or_else(|| (self.wall)())
    }

    fn group_time(&self) -> Option<Instant> {
        let Source::Group(Estimate { time, at, .. }) = *self.source.borrow() else { return None };
        Some(time.plus_ms(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)))
    }

    /// Stops trusting the wall clock. [`sync_loop`] must run from now on.
    pub(super) fn require_confirmation(&self) {
        self.source.send_replace(Source::Unconfirmed);
    }

    pub(super) fn is_unconfirmed(&self) -> bool {
        matches!(*self.source.borrow(), Source::Unconfirmed)
    }

    /// Waits until a starting member has learned the group time.
    pub(super) async fn wait_until_confirmed(&self) -> Result<(), ControlError> {
        if !self.is_unconfirmed() {
            return Ok(());
        }
        let mut source = self.source.subscribe();
        let confirmed = source.wait_for(|source| !matches!(source, Source::Unconfirmed));
        let reason = "this member has not reached a Raft leader and compared its clock since it started";
        timeout(FIRST_SYNC_TIMEOUT, confirmed).await.map(drop).map_err(|_| ControlError::Unavailable(reason.to_owned()))
    }

    /// Returns for how long the group time has been steady. Returns `None` if it is unknown, or if `state_time`, the
    /// state machine's time, is far ahead of it.
    pub(super) fn steady(&self, state_time: Instant) -> Option<Steady> {
        let Source::Group(Estimate { steady_since, has_jumped, .. }) = *self.source.borrow() else { return None };
        let steady = Steady { duration: steady_since.elapsed(), after_jump: has_jumped };
        (state_time.since_ms(self.now()) <= SKEW_MAX_MS).then_some(steady)
    }

    /// Corrects the estimate with a new reading of the voters' clocks.
    fn adjust(&self, clocks: &VoterClocks, state_time: Instant) {
        let expected = self.group_time();
        let Some(time) = agreed_time(clocks, expected, state_time) else { return };
        let jump = expected.and_then(|expected| describe_offset(time, expected));
        if let Some(jump) = &jump {
            warn!("the group time jumped with the clocks of most voters: it is now {jump} the expected time");
        }
        let at = time::Instant::now();
        let estimate = match *self.source.borrow() {
            // Nothing expires early after a jump back, so it starts no new period.
            Source::Group(previous) if jump.is_none() || Some(time) < expected => Estimate { time, at, ..previous },
            _ => Estimate { time, at, steady_since: at, has_jumped: jump.is_some() },
        };
        self.source.send_replace(Source::Group(estimate));
    }
}

/// Returns the group time. It differs from `expected` only as far as a majority of the voters agree. A member that has
/// just started expects no time.
fn agreed_time(clocks: &VoterClocks, expected: Option<Instant>, state_time: Instant) -> Option<Instant> {
    let expected = expected.or_else(|| choose_first_time(clocks, state_time))?;
    match majority_bounds(clocks) {
        Some(bounds) => Some(expected.clamp(*bounds.start(), *bounds.end())),
        None => Some(expected),
    }
}

/// Returns the reading that is closest to `state_time`, the time of the last command. A single reading is not enough,
/// unless the group has one voter.
fn choose_first_time(clocks: &VoterClocks, state_time: Instant) -> Option<Instant> {
    let readings_needed = clocks.voters.min(2);
    if clocks.readings.len() < readings_needed {
        return None;
    }
    clocks.readings.iter().copied().min_by_key(|reading| reading.0.abs_diff(state_time.0))
}

/// Returns the times that no majority of the voters contradicts, or `None` if no majority replied.
///
/// With three voters, the readings 10, 12 and 90 give `12..=12`: two clocks are ahead of any earlier time, and two are
/// behind any later one. If only 10 and 90 arrive, either may be the wrong one, and the result is `10..=90`.
fn majority_bounds(clocks: &VoterClocks) -> Option<RangeInclusive<Instant>> {
    let majority = clocks.voters / 2 + 1;
    let mut readings = clocks.readings.clone();
    readings.sort_unstable();
    let earliest = *readings.iter().nth_back(majority - 1)?;
    let latest = readings[majority - 1];
    Some(earliest..=latest)
}

/// Returns whether `state_time` is far ahead of the clocks of a majority of the voters.
fn is_ahead_of_majority(state_time: Instant, clocks: &VoterClocks) -> bool {
    majority_bounds(clocks).is_some_and(|bounds| state_time.since_ms(*bounds.end()) > SKEW_MAX_MS)
}

/// Returns a text such as `2h 5m ahead of`, or `None` if the difference is ordinary skew.
fn describe_offset(time: Instant, reference: Instant) -> Option<String> {
    let offset_ms = time.0.abs_diff(reference.0);
    let direction = if time > reference { "ahead of" } else { "behind" };
    let rounded = Duration::from_secs(offset_ms.saturating_add(500) / 1000);
    (offset_ms > SKEW_MAX_MS).then(|| format!("{} {direction}", format_duration(rounded)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;
    const AHEAD: u64 = 9_000_000;
    const BEHIND: u64 = 1_000;

    fn clocks(voters: usize, readings: &[u64]) -> VoterClocks {
        VoterClocks { voters, readings: readings.iter().copied().map(Instant).collect() }
    }

    #[test]
    fn time_moves_only_as_far_as_a_majority_agrees() {
        let cases: &[(usize, &[u64], u64)] = &[
            (3, &[NOW + 9, NOW + 2, NOW + 5], NOW + 5),
            (3, &[AHEAD, NOW, NOW], NOW),
            (3, &[BEHIND, NOW, NOW], NOW),
            (3, &[AHEAD, BEHIND, NOW + 1], NOW + 1),
            (3, &[AHEAD, NOW], NOW),
            (3, &[BEHIND, NOW], NOW),
            (3, &[AHEAD], NOW),
            (3, &[], NOW),
            (2, &[AHEAD, NOW], NOW),
            (4, &[AHEAD, AHEAD, NOW, NOW], NOW),
            (4, &[BEHIND, BEHIND, NOW, NOW], NOW),
            (5, &[AHEAD, AHEAD, NOW], NOW),
            (0, &[], NOW),
            // A correction on a majority, or this member was suspended.
            (3, &[AHEAD, AHEAD + 1, NOW], AHEAD),
            (3, &[BEHIND, BEHIND + 1], BEHIND + 1),
            (1, &[AHEAD], AHEAD),
            (1, &[BEHIND], BEHIND),
        ];
        for &(voters, readings, wanted) in cases {
            let time = agreed_time(&clocks(voters, readings), Some(Instant(NOW)), Instant(0));
            assert_eq!(time, Some(Instant(wanted)), "{readings:?} of {voters}");
        }
    }

    #[test]
    fn starting_member_needs_a_second_opinion() {
        let cases: &[(usize, &[u64], Option<u64>)] = &[
            (0, &[], None),
            (3, &[AHEAD], None),
            (3, &[AHEAD, NOW], Some(NOW)),
            (3, &[BEHIND, NOW], Some(NOW)),
            (5, &[AHEAD, NOW], Some(NOW)),
            (3, &[AHEAD, AHEAD, NOW], Some(AHEAD)),
            (1, &[AHEAD], Some(AHEAD)),
        ];
        for &(voters, readings, wanted) in cases {
            let time = agreed_time(&clocks(voters, readings), None, Instant(NOW - 60_000));
            assert_eq!(time, wanted.map(Instant), "{readings:?} of {voters}");
        }
    }

    #[test]
    fn only_a_majority_sets_the_state_back() {
        let is_ahead = |voters, readings| is_ahead_of_majority(Instant(NOW), &clocks(voters, readings));
        assert!(is_ahead(3, &[BEHIND, BEHIND, NOW]) && is_ahead(3, &[BEHIND, BEHIND]));
        assert!(!is_ahead(3, &[BEHIND, NOW]) && !is_ahead(3, &[BEHIND]));
        assert!(is_ahead(1, &[NOW - 30_001]) && !is_ahead(1, &[NOW - 30_000]));
    }

    #[test]
    fn offset_is_described_unless_it_is_skew() {
        let describe = |time| describe_offset(Instant(time), Instant(NOW));
        assert_eq!(describe(NOW + 7_499_990).as_deref(), Some("2h 5m ahead of"));
        assert_eq!(describe(NOW - 31_000).as_deref(), Some("31s behind"));
        assert_eq!(describe(NOW + 30_000), None);
    }
}
