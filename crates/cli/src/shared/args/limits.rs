//! The flags that limit how fast and when a rollout runs.

use clap::Args;
use slotkeeper_core::domain::{Invalid, Limits, Pace, Window};
use slotkeeper_core::wire::LimitsPatch;

use super::values::{Bound, duration_ms, number_or_none};
use crate::shared::byte_size::parse_byte_rate;

/// Overrides for the driver's default rollout limits.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Rollout limits")]
pub struct LimitArgs {
    /// Trade speed against client latency and keys at risk: gentle, normal or fast
    #[arg(long, value_parser = parse_pace)]
    pub pace: Option<Pace>,
    /// Maximum concurrent actions per target shard
    #[arg(long, value_name = "N")]
    pub moves_per_target: Option<u32>,
    /// Maximum slots per action
    #[arg(long, value_name = "N")]
    pub slots_per_move: Option<u32>,
    /// Rate limit for the rollout, in slots
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub slots_per_second: Option<Bound>,
    /// Rate limit for the rollout, such as 50MB
    #[arg(long, value_name = "SIZE|none", value_parser = byte_rate_or_none)]
    pub bytes_per_second: Option<Bound<u64>>,
    /// How long cache clients can fetch a moved value from its previous owner, such as 30s or 5m
    #[arg(long = "overlap", value_name = "DURATION", value_parser = duration_ms)]
    pub overlap_ms: Option<u64>,
    /// Start actions only in this UTC window, such as "mon-fri 22:00-06:00" (repeatable); none allows any time
    #[arg(long, value_name = "DAYS TIMES|none", value_parser = window_or_none)]
    pub window: Vec<WindowArg>,
}

/// A maintenance window, or `None` for `--window none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowArg(pub Option<Window>);

impl LimitArgs {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.moves_per_target.is_none()
            && self.slots_per_move.is_none()
            && self.slots_per_second.is_none()
            && self.bytes_per_second.is_none()
            && self.overlap_ms.is_none()
            && self.pace.is_none()
            && self.window.is_empty()
    }

    /// Overwrites the limits for which a flag was passed.
    pub fn apply(&self, limits: &mut Limits) {
        limits.pace = self.pace.unwrap_or(limits.pace);
        if let Some(value) = self.moves_per_target {
            limits.moves_per_target = value;
        }
        if let Some(value) = self.slots_per_move {
            limits.slots_per_move = value;
        }
        if let Some(Bound(rate)) = self.slots_per_second {
            limits.slots_per_second = rate;
        }
        if let Some(Bound(rate)) = self.bytes_per_second {
            limits.bytes_per_second = rate;
        }
        if let Some(value) = self.overlap_ms {
            limits.overlap_ms = value;
        }
        if let Some(windows) = self.windows() {
            limits.windows = windows;
        }
    }

    /// Returns `None` if `--window` is absent, and an empty list for `--window none`.
    #[must_use]
    pub fn windows(&self) -> Option<Vec<Window>> {
        (!self.window.is_empty()).then(|| self.window.iter().filter_map(|window| window.0).collect())
    }
}

/// Converts the rollout limit flags that the user passed to a partial update of the limits. Returns `None` if no flag
/// was passed.
#[must_use]
pub fn limits_patch(args: &LimitArgs) -> Option<LimitsPatch> {
    if args.is_empty() {
        return None;
    }
    Some(LimitsPatch {
        // This setting has no flag.
        moves_per_source: None,
        moves_per_target: args.moves_per_target,
        slots_per_move: args.slots_per_move,
        slots_per_second: args.slots_per_second.map(|bound| bound.0),
        bytes_per_second: args.bytes_per_second.map(|bound| bound.0),
        overlap_ms: args.overlap_ms,
        pace: args.pace,
        windows: args.windows(),
    })
}

fn parse_pace(text: &str) -> Result<Pace, &'static str> {
    Pace::ALL.into_iter().find(|pace| pace.as_str() == text).ok_or("expected gentle, normal or fast")
}

fn byte_rate_or_none(text: &str) -> Result<Bound<u64>, &'static str> {
    if text == "none" { Ok(Bound(None)) } else { Ok(Bound(Some(parse_byte_rate(text)?))) }
}

fn window_or_none(text: &str) -> Result<WindowArg, String> {
    if text == "none" {
        return Ok(WindowArg(None));
    }
    text.parse().map(|window| WindowArg(Some(window))).map_err(|error: Invalid| error.reason)
}
