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

/// Returns whether actions may begin at `at_s`. A window is whole hours on some days, such as `mon-fri 02:00-04:00`.
pub fn is_window_open(windows: &[String], at_s: u64) -> bool {
    windows.is_empty() || windows.iter().any(|window| contains(window, at_s).expect("the window has that form"))
}

fn contains(window: &str, at_s: u64) -> Option<bool> {
    let (days, hours) = window.split_once(' ')?;
    let (first_day, last_day) = days.split_once('-').unwrap_or((days, days));
    let find_day = |name: &str| DAYS.iter().position(|day| *day == name);
    let (opens, closes) = hours.split_once('-')?;
    let parse_hour = |time: &str| time.strip_suffix(":00")?.parse::<u64>().ok();
    let day = usize::try_from(at_s / DAY_S % 7).ok()?;
    let hour = at_s % DAY_S / HOUR_S;
    Some(
        (find_day(first_day)?..=find_day(last_day)?).contains(&day)
            && (parse_hour(opens)?..parse_hour(closes)?).contains(&hour),
    )
}
