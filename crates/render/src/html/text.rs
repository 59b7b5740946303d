//! Formatting for the templates of the web console.
//!
//! The helpers are extension traits, so that a template can write `slots.counted("slot")` or `state.badge()`. Templates
//! escape every value, except for a [`Markup`].

use std::fmt;

use askama::filters::{Html, HtmlSafe};
use slotkeeper_core::domain::{Activity, Closure, Condition, PlanState, SlotRange, StopReason};
use slotkeeper_core::wire::{MemberView, Timestamp};

use crate::format::{duration, iec};

/// HTML that a template inserts without escaping. Text in it must have passed through [`escape`].
pub struct Markup(pub String);

impl HtmlSafe for Markup {}

impl fmt::Display for Markup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub fn escape(text: impl fmt::Display) -> impl fmt::Display {
    let Ok(escaped) = askama::filters::escape(text, Html);
    escaped
}

/// Escapes `text`, and marks what is between backticks as code.
pub fn code_spans(text: &str) -> Markup {
    let parts = text.split('`').map(escape).enumerate();
    Markup(
        parts
            .map(|(index, part)| if index % 2 == 0 { part.to_string() } else { format!("<code>{part}</code>") })
            .collect(),
    )
}

pub trait Number: Copy + fmt::Display + TryInto<u64> {
    /// Formats the number with thousands separators: `16,384`.
    fn grouped(self) -> String {
        let mut digits = self.to_string();
        // Insert from right to left, so that a comma does not shift the remaining positions.
        for position in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
            digits.insert(position, ',');
        }
        digits
    }

    /// Formats the number with a singular or plural noun: `1 slot`, `4,096 slots`.
    fn counted(self, noun: &str) -> String {
        let number = self.grouped();
        format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
    }

    /// Formats a byte count in binary units: `9.7 GiB`.
    fn iec(self) -> String {
        iec(self.try_into().unwrap_or(u64::MAX))
    }
}

impl Number for u32 {}
impl Number for u64 {}
impl Number for usize {}

pub trait Words {
    /// Capitalizes the first word, unless it looks like an identifier or an address.
    fn sentence(&self) -> String;
    /// Returns the CSS class for the name of a state.
    fn tone(&self) -> &'static str;
    /// Renders the name of a state as a coloured label.
    fn badge(&self) -> Markup;
}

impl Words for str {
    fn sentence(&self) -> String {
        let mut text = self.to_owned();
        let is_word = self.bytes().take_while(|byte| *byte != b' ').all(|byte| byte.is_ascii_lowercase());
        if is_word && let Some(first) = text.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        text
    }

    fn tone(&self) -> &'static str {
        match self {
            "healthy" | "passed" | "new" | "granted" => "good",
            "leader" | "moving" | "synchronizing" | "maintenance" | "restoring" => "info",
            "warning" | "draining" | "recovering" | "unknown" | "no-replica" | "one-zone" | "requested" | "overdue"
            | "at risk" | "nearly-full" => "warn",
            "failed" | "drift" | "unhealthy" | "lost" => "bad",
            // The remaining conditions of a node, such as `unreachable`, are all faults.
            _ if Condition::ALL.iter().any(|condition| condition.as_str() == self) => "bad",
            _ => "",
        }
    }

    fn badge(&self) -> Markup {
        format_badge(self, self.tone())
    }
}

fn format_badge(label: &str, tone: &str) -> Markup {
    Markup(format!(r#"<span class="badge {tone}">{}</span>"#, escape(label.replace(['_', '-'], " ").sentence())))
}

pub trait ToHtml {
    fn html(&self) -> Markup;
}

/// Renders the state as a badge.
impl ToHtml for PlanState {
    fn html(&self) -> Markup {
        let tone = match self {
            Self::Approved | Self::Done => "good",
            Self::Proposed | Self::Running(Activity::Moving | Activity::Verifying) | Self::Continued => "info",
            Self::Stopped(StopReason::Blocked) | Self::Failed(_) | Self::Closed(Closure::Rejected) => "bad",
            Self::Running(_) | Self::Stopped(_) => "warn",
            Self::Aborted | Self::RolledBack | Self::Closed(_) => "",
        };
        format_badge(&self.to_string(), tone)
    }
}

/// Renders the state of a plan. One that is done without a start has changed nothing itself.
pub fn plan_badge(state: PlanState, started_at: Option<Timestamp>) -> Markup {
    if state == PlanState::Done && started_at.is_none() { "no longer needed".badge() } else { state.html() }
}

impl ToHtml for Timestamp {
    fn html(&self) -> Markup {
        // The text is in RFC 3339 format, so the date and the minute have fixed positions.
        let time = self.to_string();
        Markup(format!(r#"<time datetime="{time}" title="{time}">{} {} UTC</time>"#, &time[..10], &time[11..16]))
    }
}

/// Renders slot ranges as a comma-separated list. More than three ranges go in a collapsed `<details>` element.
impl ToHtml for [SlotRange] {
    fn html(&self) -> Markup {
        let list = self.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        Markup(match self.len() {
            0 => "None".to_owned(),
            1..=3 => list,
            count => format!("<details><summary>{}</summary>{list}</details>", count.counted("range")),
        })
    }
}

/// Describes the member's last contact with the leader.
impl ToHtml for MemberView {
    fn html(&self) -> Markup {
        // The leader has no contact with itself, and counts as just seen.
        match self.last_contact_ms.or(self.leader.then_some(0)) {
            // `slotkeeper status` also warns of a member after three seconds of silence.
            Some(0..3000) => Markup("Just now".to_owned()),
            Some(ms) => Markup(format!("{} ago {}", duration(ms / 1000), "unreachable".badge())),
            None => "unknown".badge(),
        }
    }
}
