//! The simulated clock, and the time windows as the docs define them.
//!
//! The controller's timers have their production values, and some fire twenty times per second. The clock therefore
//! skips the hours in which nothing happens, as if the process had been suspended. The rules count their deadlines only
//! in the time that was not skipped, so a skip can hide a delay, but cannot cause one.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

pub const HOUR_S: u64 = 3600;
pub const DAY_S: u64 = 24 * HOUR_S;
pub const HOURS_PER_WEEK: u64 = 7 * 24;
const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

pub struct Clock {
    started: Instant,
    skipped: Cell<Duration>,
}

impl Clock {
    pub fn start() -> Self {
        Self { started: Instant::now(), skipped: Cell::default() }
    }

    pub fn now_s(&self) -> u64 {
        self.started.elapsed().as_secs()
    }

    /// Returns the seconds in which the controller has run.
    pub fn awake_s(&self) -> u64 {
        self.started.elapsed().saturating_sub(self.skipped.get()).as_secs()
    }

    pub fn to_instant(&self, at_s: u64) -> Instant {
        self.started + Duration::from_secs(at_s)
    }

    pub async fn skip_to(&self, at: Instant) {
        let length = at.saturating_duration_since(Instant::now());
        self.skipped.set(self.skipped.get() + length);
        tokio::time::advance(length).await;
    }
}

/// Returns whether actions may begin at `at_s`.
pub fn is_window_open(windows: &[String], at_s: u64) -> bool {
    let hour = at_s / HOUR_S % HOURS_PER_WEEK;
    let contains = |window: &String| list_open_hours(window).expect("the timeline is valid").contains(&hour);
    windows.is_empty() || windows.iter().any(contains)
}

/// Returns the hours of the week in a window such as `mon-fri 22:00-06:00`, which opens on each of its days. Returns
/// `None` unless the window consists of whole hours.
pub fn list_open_hours(window: &str) -> Option<Vec<u64>> {
    let (days, times) = window.split_once(' ')?;
    let (first_day, last_day) = days.split_once('-').unwrap_or((days, days));
    let (opens, closes) = times.split_once('-')?;
    let find_day = |name: &str| (0..).zip(DAYS).find(|(_, day)| *day == name).map(|(number, _)| number);
    let parse_hour = |time: &str| time.strip_suffix(":00")?.parse::<u64>().ok().filter(|hour| *hour <= 24);
    let first_day: u64 = find_day(first_day)?;
    let further_days = (find_day(last_day)? + 7 - first_day) % 7;
    let opens = parse_hour(opens)?;
    let mut closes = parse_hour(closes)?;
    if closes <= opens {
        closes += 24;
    }
    let mut hours = Vec::new();
    for day in first_day..=first_day + further_days {
        hours.extend((opens..closes).map(|hour| (24 * day + hour) % HOURS_PER_WEEK));
    }
    Some(hours)
}
