//! Parses `--window` as people write it, such as `Sat, Sun 2:00-5:00 UTC`.
//!
//! The API and the replicated state have one spelling and no lists of days, so one value can become several windows.

use slotkeeper_core::domain::Window;

const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const EXPECTED: &str = "expected [DAYS] HH:MM-HH:MM in UTC, such as \"mon-fri 22:00-06:00\" or \"sat,sun 2:00-5:00\"";

/// The windows of one flag. `--window none` has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WindowArg(pub Vec<Window>);

/// Parses a value that [`crate::spelling`] has tidied.
pub fn windows_or_none(text: &str) -> Result<WindowArg, &'static str> {
    if text == "none" { Ok(WindowArg(Vec::new())) } else { parse_windows(text).map(WindowArg).ok_or(EXPECTED) }
}

fn parse_windows(text: &str) -> Option<Vec<Window>> {
    let text = text.strip_suffix("utc").unwrap_or(text);
    let (days, times) = text.split_at(text.find(|c: char| c.is_ascii_digit())?);
    let (from, to) = times.trim_end().split_once('-')?;
    let days = if days.is_empty() { "mon-sun" } else { days };
    let mut windows = Vec::new();
    for range in days.split([',', ' ']).filter(|range| !range.is_empty()) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let window = format!("{}-{} {}-{}", abbreviate(first)?, abbreviate(last)?, pad_hour(from), pad_hour(to));
        windows.push(window.parse().ok()?);
    }
    // An empty list would allow any time.
    (!windows.is_empty()).then_some(windows)
}

/// Returns `tue` for `tue`, `tues` or `tuesday`.
fn abbreviate(day: &str) -> Option<&str> {
    if DAYS.iter().any(|name| name.starts_with(day)) { day.get(..3) } else { None }
}

fn pad_hour(time: &str) -> String {
    if time.find(':') == Some(1) { format!("0{time}") } else { time.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_windows_get_the_stored_spelling() {
        for (typed, stored) in [
            ("mon-fri 22:00-06:00", "mon-fri 22:00-06:00"),
            ("sat,sun 01:00-05:00", "sat 01:00-05:00; sun 01:00-05:00"),
            ("monday-tues,fri 2:00-4:30 utc", "mon-tue 02:00-04:30; fri 02:00-04:30"),
            ("22:00-0:00utc", "mon-sun 22:00-24:00"),
            ("none", ""),
        ] {
            let windows: Vec<String> = windows_or_none(typed).unwrap().0.iter().map(ToString::to_string).collect();
            assert_eq!(windows.join("; "), stored);
        }
        for bad in [
            "",
            "mon",
            ",1:00-2:00",
            "s 1:00-2:00",
            "month 1:00-2:00",
            "mon- 1:00-2:00",
            "mon :00-2:00",
            "mon 1:0-2:00",
            "mon 1:00-2:00 cet",
            "mon 1:00-2:00 utc+1",
            "mon 1:00-2:00pm",
            "mon 2:00-02:00",
        ] {
            assert!(windows_or_none(bad).is_err(), "{bad}");
        }
    }
}
