//! Weekly time windows, in UTC, during which a rollout may start actions.
//!
//! An operator can restrict a rollout to quiet hours with windows such as `mon-fri 22:00-06:00`. This module parses and
//! prints them, and tells from a given time whether one is open. It calculates in minutes since Monday 00:00.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::{Instant, Invalid};

/// Maximum number of windows in a policy.
pub const WINDOWS_MAX: usize = 32;

const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const END_OF_DAY_MINUTES: u16 = 24 * 60;
const DAY_MINUTES: u32 = END_OF_DAY_MINUTES as u32;
const WEEK_MINUTES: u32 = 7 * DAY_MINUTES;
const MINUTE_MS: u64 = 60_000;
/// The minute of the week, counted from Monday, at which Unix time starts. 1970-01-01 was a Thursday.
const EPOCH_MINUTE: u64 = 3 * DAY_MINUTES as u64;

/// A weekly window such as `mon-fri 22:00-06:00` or `sun 00:00-24:00`. The end time is exclusive and falls on the next
/// day if it is earlier than the start time. An end time of `00:00` means `24:00`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Window {
    /// Inclusive day range with Monday as 0. Wraps past Sunday if `last_day < first_day`.
    first_day: u8,
    last_day: u8,
    /// Start time in minutes since midnight, `0..1440`.
    from: u16,
    /// End time in minutes since midnight, `1..=1440`.
    to: u16,
}

/// One day's opening of a window, in minutes. `tue 22:00-06:00` has the start 2,760 and the length 480.
#[derive(Clone, Copy)]
struct Span {
    start: u32,
    length: u32,
}

impl Window {
    fn spans(self) -> impl Iterator<Item = Span> {
        let first_day = u32::from(self.first_day);
        let day_count = (u32::from(self.last_day) + 7 - first_day) % 7 + 1;
        let from = u32::from(self.from);
        let to = u32::from(self.to);
        let length = if to > from { to - from } else { to + DAY_MINUTES - from };
        (first_day..first_day + day_count).map(move |day| Span { start: day % 7 * DAY_MINUTES + from, length })
    }

    /// Whether the window is open at `minute`, counted from Monday 00:00 UTC.
    fn contains(self, minute: u32) -> bool {
        self.spans().any(|span| minutes_between(span.start, minute) < span.length)
    }
}

/// Returns the minutes from one minute of the week to the next occurrence of another, which can be in the next week.
const fn minutes_between(earlier: u32, later: u32) -> u32 {
    (later + WEEK_MINUTES - earlier) % WEEK_MINUTES
}

/// Whether `now` is inside one of the windows. Always true if the list is empty.
#[must_use]
pub fn is_open(windows: &[Window], now: Instant) -> bool {
    is_open_in_minute(windows, minute_of_week(now))
}

fn is_open_in_minute(windows: &[Window], minute: u32) -> bool {
    windows.is_empty() || windows.iter().any(|window| window.contains(minute))
}

/// Returns the start of the next window, or `None` if one is open at `now`.
#[must_use]
pub fn opens_at(windows: &[Window], now: Instant) -> Option<Instant> {
    if is_open(windows, now) {
        return None;
    }
    let minute = minute_of_week(now);
    let spans = windows.iter().flat_map(|window| window.spans());
    let minutes = spans.map(|span| minutes_between(minute, span.start)).min()?;
    Some(Instant((now.0 / MINUTE_MS + u64::from(minutes)) * MINUTE_MS))
}

/// Returns the milliseconds that pass from `now` until the windows have been open for `work_ms`.
///
/// With `mon-fri 22:00-24:00`, 3 h of work that begin on Monday at 22:00 end on Tuesday at 23:00, after 25 h.
#[must_use]
pub fn stretch_over_windows(windows: &[Window], now: Instant, work_ms: u64) -> u64 {
    if windows.is_empty() || work_ms == 0 {
        return work_ms;
    }
    let mut is_open_at = vec![false; WEEK_MINUTES as usize];
    for Span { start, length } in windows.iter().flat_map(|window| window.spans()) {
        for minute in start..start + length {
            is_open_at[(minute % WEEK_MINUTES) as usize] = true;
        }
    }
    let weekly_open_ms = is_open_at.iter().filter(|is_open| **is_open).count() as u64 * MINUTE_MS;
    // Skip whole weeks, and walk through the rest minute by minute. The `- 1` leaves at least some work for that walk,
    // so that the result ends with an open minute and not with the closed time after it.
    let whole_weeks = (work_ms - 1) / weekly_open_ms;
    let mut left_ms = work_ms - whole_weeks * weekly_open_ms;

    let mut end = now;
    while left_ms > 0 {
        let mut step_ms = MINUTE_MS - end.0 % MINUTE_MS;
        if is_open_at[minute_of_week(end) as usize] {
            step_ms = step_ms.min(left_ms);
            left_ms -= step_ms;
        }
        end = end.plus_ms(step_ms);
    }
    whole_weeks.saturating_mul(u64::from(WEEK_MINUTES) * MINUTE_MS).saturating_add(end.since_ms(now))
}

/// Whether `outer` is open whenever `inner` is.
#[must_use]
pub fn are_within(inner: &[Window], outer: &[Window]) -> bool {
    // Most plans have the windows of their policy.
    inner == outer
        || (0..WEEK_MINUTES).all(|minute| !is_open_in_minute(inner, minute) || is_open_in_minute(outer, minute))
}

/// Minutes since Monday 00:00 UTC.
fn minute_of_week(now: Instant) -> u32 {
    let minute = (now.0 / MINUTE_MS % u64::from(WEEK_MINUTES) + EPOCH_MINUTE) % u64::from(WEEK_MINUTES);
    u32::try_from(minute).expect("a minute of the week fits in u32")
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |minutes: u16| format!("{:02}:{:02}", minutes / 60, minutes % 60);
        f.write_str(DAYS[usize::from(self.first_day)])?;
        if self.last_day != self.first_day {
            write!(f, "-{}", DAYS[usize::from(self.last_day)])?;
        }
        write!(f, " {}-{}", time(self.from), time(self.to))
    }
}

impl FromStr for Window {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let parse = || {
            let (days, times) = text.split_once(' ')?;
            let (first, last) = days.split_once('-').unwrap_or((days, days));
            let (from, to) = times.split_once('-')?;
            let (from, to) = (parse_time(from)?, parse_time(to)?);
            if u32::from(from) >= DAY_MINUTES || from == to {
                return None;
            }
            let to = if to == 0 { END_OF_DAY_MINUTES } else { to };
            Some(Self { first_day: parse_day(first)?, last_day: parse_day(last)?, from, to })
        };
        parse().ok_or_else(|| {
            let shown: String = text.chars().take(40).collect();
            Invalid::new("windows", format!("{shown:?} is not DAY[-DAY] HH:MM-HH:MM, such as \"mon-fri 22:00-06:00\""))
        })
    }
}

fn parse_day(name: &str) -> Option<u8> {
    u8::try_from(DAYS.iter().position(|day| *day == name)?).ok()
}

/// Parses `00:00` to `24:00` as minutes since midnight.
fn parse_time(text: &str) -> Option<u16> {
    let (hour, minute) = text.split_once(':')?;
    let two_digits = |digits: &str| {
        let plain = digits.len() == 2 && digits.bytes().all(|b| b.is_ascii_digit());
        plain.then(|| digits.parse::<u16>().ok()).flatten()
    };
    let hour = two_digits(hour)?;
    let minute = two_digits(minute)?;
    (minute < 60 && hour * 60 + minute <= 24 * 60).then_some(hour * 60 + minute)
}

impl TryFrom<String> for Window {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<Window> for String {
    fn from(window: Window) -> Self {
        window.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn windows(texts: &[&str]) -> Vec<Window> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    /// Unix time of Monday, 2026-03-02 00:00 UTC, checked with `date -u`.
    const MONDAY: u64 = 1_772_409_600;

    fn at(day: u64, hour: u64, minute: u64) -> Instant {
        Instant((MONDAY + day * 86_400 + hour * 3600 + minute * 60) * 1000)
    }

    #[test]
    fn work_takes_longer_by_the_time_that_the_windows_are_closed() {
        let windows = windows(&["tue 02:00-04:00"]);
        // The start, the minutes of work, and the end.
        for (now, minutes, end) in [
            (at(1, 2, 30), 60, at(1, 3, 30)),
            (at(1, 2, 30), 90, at(1, 4, 0)),
            (at(1, 2, 30), 91, at(8, 2, 1)),
            (at(5, 12, 0), 1, at(8, 2, 1)),
            (at(0, 0, 0), 240, at(8, 4, 0)),
            (at(0, 0, 0), 250, at(15, 2, 10)),
        ] {
            assert_eq!(now.plus_ms(stretch_over_windows(&windows, now, minutes * 60_000)), end, "{minutes}");
        }
        assert_eq!(stretch_over_windows(&[], at(0, 0, 0), 1234), 1234);
    }

    #[test]
    fn window_round_trips_and_rejects_bad_input() {
        for text in ["mon-fri 22:00-06:00", "sun 00:00-24:00", "sat-mon 09:30-09:31", "wed 23:59-00:01"] {
            assert_eq!(text.parse::<Window>().unwrap().to_string(), text);
        }
        for bad in [
            "",
            "mon",
            "mon 22:00",
            "Mon 22:00-23:00",
            "mon 22-23",
            "mon 24:00-01:00",
            "mon 01:00-24:01",
            "mon 01:60-02:00",
            "mon 1:00-02:00",
            "mon 02:00-02:00",
            "mon 02:00-00:00 ",
            "mon  02:00-03:00",
            "mon,tue 01:00-02:00",
            "day 01:00-02:00",
            "mon 10:00-00:00-",
            "mon +1:00-02:00",
            "mon 00:00-00:00",
        ] {
            assert!(bad.parse::<Window>().is_err(), "{bad:?}");
        }
        assert_eq!("mon 21:00-00:00".parse::<Window>().unwrap().to_string(), "mon 21:00-24:00");
    }

    #[test]
    fn start_is_inclusive_and_end_is_exclusive() {
        let nights = windows(&["mon-fri 22:00-06:00"]);
        for (day, hour, minute, open) in [
            (0, 21, 59, false),
            (0, 22, 0, true),
            (1, 5, 59, true),
            (1, 6, 0, false),
            (4, 23, 0, true),
            (5, 5, 59, true),
            (5, 6, 0, false),
            (5, 22, 0, false),
            (6, 23, 0, false),
            (0, 5, 0, false),
            (7, 22, 0, true),
        ] {
            assert_eq!(is_open(&nights, at(day, hour, minute)), open, "{day} {hour}:{minute}");
        }
        let over_sunday = windows(&["sun 23:00-01:00", "sat-sun 10:00-11:00"]);
        assert!(is_open(&over_sunday, at(7, 0, 59)) && !is_open(&over_sunday, at(7, 1, 0)));
        assert!(is_open(&over_sunday, at(5, 10, 0)) && is_open(&over_sunday, at(6, 10, 59)));
        assert!(is_open(&[], at(3, 3, 3)));
    }

    #[test]
    fn opens_at_returns_next_window_start() {
        let nights = windows(&["fri 22:00-24:00", "mon 01:00-02:00"]);
        assert_eq!(opens_at(&nights, at(0, 1, 30)), None);
        assert_eq!(opens_at(&nights, at(0, 2, 0)), Some(at(4, 22, 0)));
        assert_eq!(opens_at(&nights, Instant(at(4, 21, 59).0 + 59_999)), Some(at(4, 22, 0)));
        assert_eq!(opens_at(&nights, at(5, 0, 0)), Some(at(7, 1, 0)));
        assert_eq!(opens_at(&[], at(0, 0, 0)), None);
    }

    #[test]
    fn are_within_checks_containment() {
        let (nights, late) = (windows(&["mon-fri 22:00-06:00"]), windows(&["tue 23:00-02:00"]));
        assert!(are_within(&late, &nights) && !are_within(&nights, &late));
        assert!(are_within(&nights, &[]) && !are_within(&[], &nights) && are_within(&[], &[]));
        assert!(are_within(&[], &windows(&["mon-sun 00:00-24:00"])));
        assert!(!are_within(&windows(&["sat 05:00-06:01"]), &nights));
    }
}
