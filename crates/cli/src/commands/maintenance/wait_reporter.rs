//! Decides when a command that waits for a maintenance tells the user why: not at all for a short wait, and then only
//! if the reason has changed or the wait makes no progress.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A wait is first reported after this time, and again at most once per `REPORT_INTERVAL` if its reason changes.
const SILENT_PERIOD: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A wait is reported as stalled, at this interval, while it has only reasons that it has had before.
const STALL_INTERVAL: Duration = Duration::from_secs(30);

/// Limits how often the reason for a wait is printed.
pub(super) struct WaitReporter {
    /// Nothing is printed before this time.
    due_at: Instant,
    /// The reason that was printed last.
    last: String,
    /// All reasons so far. The controller puts its measure of progress into the text of a reason, so a new text means
    /// progress. If a replica's synchronization fails and starts over, the same texts recur, and the wait is stalled.
    seen: BTreeSet<String>,
    /// When a new reason last appeared.
    progressed_at: Instant,
}

impl WaitReporter {
    pub(super) fn start(now: Instant) -> Self {
        Self { due_at: now + SILENT_PERIOD, last: String::new(), seen: BTreeSet::new(), progressed_at: now }
    }

    /// Returns the heading with which to print `reason`, if that is due.
    pub(super) fn update(&mut self, reason: &str, now: Instant) -> Option<String> {
        if self.seen.insert(reason.to_owned()) {
            self.progressed_at = now;
        }
        let idle = now - self.progressed_at;
        let is_stalled = idle >= STALL_INTERVAL;
        let has_news = self.last != reason || is_stalled;
        if now < self.due_at || !has_news {
            return None;
        }
        reason.clone_into(&mut self.last);
        self.due_at = now + if is_stalled { STALL_INTERVAL } else { REPORT_INTERVAL };
        Some(if is_stalled { format!("no visible progress for {} s", idle.as_secs()) } else { "waiting".to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_stalls_when_its_reasons_recur() {
        for (period_s, expected_stalls) in [(1, 2), (7, 2), (100, 0)] {
            let start = Instant::now();
            let mut report = WaitReporter::start(start);
            let update = |s: u64| report.update(&(s % period_s).to_string(), start + Duration::from_secs(s));
            assert_eq!((0..80).filter_map(update).filter(|heading| heading != "waiting").count(), expected_stalls);
        }
    }
}
