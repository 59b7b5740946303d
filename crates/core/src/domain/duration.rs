//! The duration syntax of flags, configuration files, query parameters and JSON bodies.

use std::time::Duration;

use super::{Invalid, is_plain_number};

/// The longest accepted duration, about 100 years. Adding it to the current time cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(36_500 * 86_400);
const TEXT_MAX_BYTES: usize = 24;

/// Parses a duration such as `500ms`, `5s`, `1h30m` or `30d`. A number without a unit means seconds. Letter
/// case and spaces around a unit are ignored.
///
/// # Errors
/// Returns [`Invalid`] for any other syntax and for durations above 100 years.
pub fn parse_duration(text: &str) -> Result<Duration, Invalid> {
    let invalid = |expected: &str| {
        let excerpt: String = text.chars().take(40).collect();
        Invalid::new("duration", format!("expected a duration {expected}, got {excerpt:?}"))
    };
    if text.split(|c: char| !c.is_ascii_alphabetic()).any(|unit| unit == "M") {
        return Err(invalid("with m for minutes or d for days, because M can also mean months"));
    }
    let duration = parse_unbounded(&text.trim().to_ascii_lowercase())
        .ok_or_else(|| invalid("such as 500ms, 5s, 2m, 12h or 30d"))?;
    if duration > DURATION_MAX {
        return Err(invalid("of at most 36500d"));
    }
    Ok(duration)
}

/// Parses with `humantime`, after rejecting what that accepts beyond our syntax.
fn parse_unbounded(text: &str) -> Option<Duration> {
    let first_number = text.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
    if text.len() > TEXT_MAX_BYTES || !is_plain_number(first_number) {
        return None;
    }
    // humantime would read `1 5s` as 15 s.
    let has_split_number = text.split(char::is_alphabetic).any(|number| number.trim().contains(' '));
    if has_split_number || !text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'z' | b'.' | b' ')) {
        return None;
    }
    let has_unit = text.bytes().any(|byte| byte.is_ascii_lowercase());
    let default_unit = if has_unit { "" } else { "s" };
    humantime::parse_duration(&format!("{text}{default_unit}")).ok()
}

/// Formats milliseconds in the largest unit that divides them exactly, such as `90s` or `30d`.
#[must_use]
pub fn format_millis(ms: u64) -> String {
    if ms == 0 {
        return "0s".to_owned();
    }
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let (size, unit) = units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / size)
}
