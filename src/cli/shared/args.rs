//! Arguments and value parsers shared by several commands.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::cli::error::CliError;
use crate::cli::settings::duration;
use crate::domain::{DriverKind, Invalid, Limits, Window};
use crate::wire::{LimitsPatch, PolicyPatch, Text};

const SERVER_LOAD: &str = "Server load (redis driver)";

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Review policy")]
pub struct PolicyArgs {
    /// Number of approvals that a plan requires
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=2))]
    pub approvals: Option<u8>,
    /// Whether the author's own approval counts
    #[arg(long, value_name = "BOOL")]
    pub author_may_approve: Option<bool>,
    /// Time until a proposed plan expires, such as 24h
    #[arg(long = "plan-ttl", value_name = "DURATION", value_parser = duration)]
    pub ttl: Option<Duration>,
    /// Automatically approve plans that move or repair at most this many slots (a promotion counts as 0 with the redis
    /// driver, and needs a review with the others); none disables this
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub auto_approve_max_slots: Option<Bound>,
    #[command(flatten)]
    pub limits: LimitArgs,
    /// Merge moves into atomic transfers of up to this size; 0 disables merging
    #[arg(long, value_name = "N", help_heading = SERVER_LOAD)]
    pub max_transfer_bytes: Option<u64>,
    /// Wait while a source or target replies more slowly than this, such as 20ms
    #[arg(long, value_name = "DURATION|none", value_parser = millis_or_none, help_heading = SERVER_LOAD)]
    pub max_node_latency: Option<Bound<u64>>,
    /// Wait while a target uses a larger share of its maxmemory, or of its host's memory if that is unset
    #[arg(long, value_name = "N|none", value_parser = number_or_none, help_heading = SERVER_LOAD)]
    pub max_target_memory_percent: Option<Bound>,
    /// Wait while a replica of a source or target is further behind than this
    #[arg(long, value_name = "N|none", value_parser = parse_bound::<u64>, help_heading = SERVER_LOAD)]
    pub max_replica_lag_bytes: Option<Bound<u64>>,
}

/// A limit, or `None` to remove the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bound<T = u32>(pub Option<T>);

pub fn number_or_none(text: &str) -> Result<Bound, String> {
    parse_bound(text)
}

fn millis_or_none(text: &str) -> Result<Bound<u64>, String> {
    (text != "none").then(|| duration_ms(text)).transpose().map(Bound)
}

fn parse_bound<T: std::str::FromStr>(text: &str) -> Result<Bound<T>, String> {
    if text == "none" {
        return Ok(Bound(None));
    }
    text.parse()
        .map(|number| Bound(Some(number)))
        .map_err(|_| format!("expected a non-negative integer or none, got {text:?}"))
}

impl PolicyArgs {
    /// Returns the given flags as a patch, or `None` if there are none.
    #[must_use]
    pub fn patch(&self) -> Option<PolicyPatch> {
        let patch = PolicyPatch {
            approvals: self.approvals,
            author_may_approve: self.author_may_approve,
            ttl_ms: self.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            auto_approve_max_slots: self.auto_approve_max_slots.map(|bound| bound.0),
            limits: limits_patch(&self.limits),
            max_transfer_bytes: self.max_transfer_bytes,
            max_node_latency_ms: self.max_node_latency.map(|bound| bound.0),
            max_target_memory_percent: self.max_target_memory_percent.map(|bound| bound.0),
            max_replica_lag_bytes: self.max_replica_lag_bytes.map(|bound| bound.0),
        };
        if patch == PolicyPatch::default() { None } else { Some(patch) }
    }
}

/// Returns the given flags as a patch, or `None` if there are none.
#[must_use]
pub fn limits_patch(args: &LimitArgs) -> Option<LimitsPatch> {
    if args.is_empty() {
        return None;
    }
    Some(LimitsPatch {
        moves_per_source: args.moves_per_source,
        moves_per_target: args.moves_per_target,
        slots_per_move: args.slots_per_move,
        slots_per_second: args.slots_per_second.map(Some),
        bytes_per_second: args.bytes_per_second.map(Some),
        overlap_ms: args.overlap_ms,
        windows: args.windows(),
    })
}

/// Overrides for the driver's default rollout limits.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Rollout limits")]
pub struct LimitArgs {
    /// Maximum concurrent actions per source shard
    #[arg(long, value_name = "N")]
    pub moves_per_source: Option<u32>,
    /// Maximum concurrent actions per target shard
    #[arg(long, value_name = "N")]
    pub moves_per_target: Option<u32>,
    /// Maximum slots per action
    #[arg(long, value_name = "N")]
    pub slots_per_move: Option<u32>,
    /// Rate limit for the rollout, in slots
    #[arg(long, value_name = "N")]
    pub slots_per_second: Option<u32>,
    /// Rate limit for the rollout, in bytes
    #[arg(long, value_name = "N")]
    pub bytes_per_second: Option<u64>,
    /// How long the flip driver keeps a range listed as moving, such as 500ms or 30s
    #[arg(long = "overlap", value_name = "DURATION", value_parser = duration_ms)]
    pub overlap_ms: Option<u64>,
    /// Start actions only in this UTC window, such as "mon-fri 22:00-06:00" (repeatable); none allows any time
    #[arg(long, value_name = "DAYS TIMES|none", value_parser = window_or_none)]
    pub window: Vec<WindowArg>,
}

/// A maintenance window, or `None` for `--window none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowArg(pub Option<Window>);

fn duration_ms(text: &str) -> Result<u64, String> {
    duration(text).map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

fn window_or_none(text: &str) -> Result<WindowArg, String> {
    if text == "none" {
        return Ok(WindowArg(None));
    }
    text.parse().map(|window| WindowArg(Some(window))).map_err(|error: Invalid| error.reason)
}

impl LimitArgs {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.moves_per_source.is_none()
            && self.moves_per_target.is_none()
            && self.slots_per_move.is_none()
            && self.slots_per_second.is_none()
            && self.bytes_per_second.is_none()
            && self.overlap_ms.is_none()
            && self.window.is_empty()
    }

    pub fn apply(&self, limits: &mut Limits) {
        if let Some(value) = self.moves_per_source {
            limits.moves_per_source = value;
        }
        if let Some(value) = self.moves_per_target {
            limits.moves_per_target = value;
        }
        if let Some(value) = self.slots_per_move {
            limits.slots_per_move = value;
        }
        if self.slots_per_second.is_some() {
            limits.slots_per_second = self.slots_per_second;
        }
        if self.bytes_per_second.is_some() {
            limits.bytes_per_second = self.bytes_per_second;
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Driver {
    /// Change ownership without moving data (for caches)
    Flip,
    /// An external mover executes actions through the REST API
    #[default]
    Manual,
    /// Migrate slots between Redis or Valkey servers
    Redis,
}

impl Driver {
    #[must_use]
    pub const fn kind(self) -> DriverKind {
        match self {
            Self::Flip => DriverKind::Flip,
            Self::Manual => DriverKind::Manual,
            Self::Redis => DriverKind::Redis,
        }
    }
}

#[derive(Args, Clone, Debug, Default)]
pub struct ReasonArgs {
    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

impl ReasonArgs {
    pub fn text(&self) -> Result<Option<Text>, CliError> {
        parse_reason(self.reason.as_deref())
    }
}

/// Validates `--reason`: rejects control characters and excessive length.
pub fn parse_reason(reason: Option<&str>) -> Result<Option<Text>, CliError> {
    reason.map(Text::new).transpose().map_err(|error| CliError::from(error).context("--reason"))
}
