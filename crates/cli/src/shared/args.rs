//! Groups of flags that several commands share, their conversion to API requests, and parsers for their values. The doc
//! comments of the fields are help text.

use std::time::Duration;

use clap::{Args, ValueEnum};
use slotkeeper_core::domain::{DriverKind, HealingMode, Limits, Pace, ProbeKind, SlotRange, Window, WorkerCount};
use slotkeeper_core::wire::{HealthPolicyPatch, LimitsPatch, PolicyPatch, ShardRef, SlotMoveRequest, Text};

use crate::error::CliError;
use crate::settings::duration;
use crate::shared::byte_size::{parse_byte_rate, parse_bytes};
use crate::shared::windows::{WindowArg, windows_or_none};

const SERVER_LOAD: &str = "Server load (redis driver)";

#[derive(Args, Clone, Debug, Default)]
pub struct MoveArgs {
    /// Move these slots and no others, such as 866,1000-1099
    #[arg(long, value_name = "RANGES", value_delimiter = ',', requires = "to")]
    #[arg(conflicts_with_all = ["drain", "drain_shard", "rebalance", "repair", "balance_primaries"])]
    move_slots: Vec<SlotRange>,
    /// The shard for --move-slots, by ID or HOST:PORT; it can be one that --add adds
    #[arg(long, value_name = "SHARD")]
    to: Option<String>,
}

impl MoveArgs {
    /// Returns the flags that ask for the same move, each after a space, or `None` if no move was requested.
    pub fn flags(&self) -> Option<String> {
        let ranges: Vec<String> = self.move_slots.iter().map(ToString::to_string).collect();
        Some(format!(" --move-slots {} --to {}", ranges.join(","), self.to.as_ref()?))
    }

    /// Returns the requested move, with sorted and merged ranges.
    pub fn request(&self) -> Result<Option<SlotMoveRequest>, CliError> {
        let Some(to) = self.to.clone() else { return Ok(None) };
        let to = ShardRef::try_from(to).map_err(|error| CliError::from(error).context("--to"))?;
        let named = SlotMoveRequest { ranges: self.move_slots.clone(), to };
        let slots = named.slots().map_err(|error| CliError::invalid(error.reason).context("--move-slots"))?;
        Ok(Some(SlotMoveRequest { ranges: slots.ranges(), ..named }))
    }
}

/// A value of `--driver`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DriverArg {
    /// Move slots and their values between memcached or standalone Redis cache servers
    Cache,
    /// An external mover executes actions through the REST API
    Manual,
    /// Migrate slots and their keys between the servers of a Redis or Valkey cluster
    Redis,
    /// Only change the slot table (for workers, and for clients that poll it)
    None,
}

impl DriverArg {
    /// Returns the driver that this value names.
    #[must_use]
    pub const fn kind(self) -> DriverKind {
        match self {
            Self::Cache => DriverKind::Cache,
            Self::Manual => DriverKind::Manual,
            Self::Redis => DriverKind::Redis,
            Self::None => DriverKind::None,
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
    #[arg(long, value_name = "DAYS TIMES|none", value_parser = windows_or_none)]
    pub window: Vec<WindowArg>,
}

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
        (!self.window.is_empty()).then(|| self.window.iter().flat_map(|flag| flag.0.iter().copied()).collect())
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

// The flags that change the policy of a cluster. They become a patch, in which `None` keeps a setting. The flag value
// `none` becomes `Some(None)`, which removes a limit.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Review policy")]
pub struct PolicyArgs {
    /// Number of approvals that a plan requires
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=2))]
    pub approvals: Option<u8>,
    /// Whether the author's own approval counts
    #[arg(long, value_name = "BOOL")]
    pub author_may_approve: Option<bool>,
    /// Whether the approval of a token counts; false requires people who have signed in
    #[arg(long, value_name = "BOOL")]
    pub tokens_may_approve: Option<bool>,
    /// Time until a proposed plan expires, such as 24h
    #[arg(long = "plan-ttl", value_name = "DURATION", value_parser = duration)]
    pub ttl: Option<Duration>,
    /// Automatically approve plans that move or repair at most this many slots (a join counts as the largest shard; a
    /// removed or reassigned node counts as its shard; a promotion counts as 0 with the redis driver, and needs a
    /// review with the others); none disables this
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub auto_approve_max_slots: Option<Bound>,
    /// Automatically approve a plain list of this many workers, such as 4-30 (driver none); none disables this
    #[arg(long, value_name = "MIN-MAX|none", value_parser = worker_count_or_none)]
    pub auto_approve_workers: Option<Bound<WorkerCount>>,
    /// What the leader does about a problem: report, propose (a plan for review) or automatic
    #[arg(long, value_name = "MODE", value_parser = variant::<HealingMode>)]
    pub healing: Option<HealingMode>,
    /// Whether clients hash only the part of a key between { and } (drivers cache and none); a change
    /// moves keys to other slots
    #[arg(long, value_name = "BOOL")]
    pub hash_tags: Option<bool>,
    /// Whether keys are stored without ownership numbers, for proxies and other clients (cache driver); flush the
    /// servers before you turn this on again
    #[arg(long, value_name = "BOOL")]
    pub plain_keys: Option<bool>,
    /// How long a mover's lease on an action lasts unless the mover renews it (manual driver)
    #[arg(long = "lease-timeout", value_name = "DURATION", value_parser = duration_ms)]
    pub lease_timeout_ms: Option<u64>,
    #[command(flatten)]
    pub limits: LimitArgs,
    /// Wait while a source or target replies more slowly than this, such as 20ms
    #[arg(long, value_name = "DURATION|none", value_parser = millis_or_none, help_heading = SERVER_LOAD)]
    pub max_node_latency: Option<Bound<u64>>,
    /// Wait while a target uses a larger share of its maxmemory, or of its host's memory if that is unset
    #[arg(long, value_name = "N|none", value_parser = number_or_none, help_heading = SERVER_LOAD)]
    pub max_target_memory_percent: Option<Bound>,
    /// Wait while a replica of a source or target is further behind than this, such as 10MB
    #[arg(long, value_name = "SIZE|none", value_parser = bytes_or_none, help_heading = SERVER_LOAD)]
    pub max_replica_lag_bytes: Option<Bound<u64>>,
    #[command(flatten)]
    pub health: HealthArgs,
}

impl PolicyArgs {
    /// Converts the policy flags that the user passed to a partial policy update. Returns `None` if no flag was passed.
    #[must_use]
    pub fn patch(&self) -> Option<PolicyPatch> {
        let patch = PolicyPatch {
            approvals: self.approvals,
            author_may_approve: self.author_may_approve,
            tokens_may_approve: self.tokens_may_approve,
            ttl_ms: self.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            auto_approve_max_slots: self.auto_approve_max_slots.map(|bound| bound.0),
            auto_approve_workers: self.auto_approve_workers.map(|bound| bound.0),
            limits: limits_patch(&self.limits),
            // This setting has no flag.
            max_transfer_bytes: None,
            max_node_latency_ms: self.max_node_latency.map(|bound| bound.0),
            max_target_memory_percent: self.max_target_memory_percent.map(|bound| bound.0),
            max_replica_lag_bytes: self.max_replica_lag_bytes.map(|bound| bound.0),
            healing: self.healing,
            health: self.health.patch(),
            hash_tags: self.hash_tags,
            plain_keys: self.plain_keys,
            lease_timeout_ms: self.lease_timeout_ms,
        };
        if patch == PolicyPatch::default() { None } else { Some(patch) }
    }
}

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Health checks (all drivers except redis)")]
pub struct HealthArgs {
    /// Kind of probe: auto, redis, memcached, http, https, tcp or off
    #[arg(long, value_name = "KIND", value_parser = variant::<ProbeKind>)]
    pub probe: Option<ProbeKind>,
    /// Path of the http or https probe
    #[arg(long = "probe-path", value_name = "PATH")]
    pub http_path: Option<String>,
    /// Time between two probes of a node
    #[arg(long = "probe-interval", value_name = "DURATION", value_parser = duration_ms)]
    pub interval_ms: Option<u64>,
    /// Time after which a probe fails
    #[arg(long = "probe-timeout", value_name = "DURATION", value_parser = duration_ms)]
    pub timeout_ms: Option<u64>,
    /// How long an unhealthy node must pass every probe; doubles with each repeated outage
    #[arg(long = "probe-recovery", value_name = "DURATION", value_parser = duration_ms)]
    pub recovery_ms: Option<u64>,
    /// Suspend failover while more than this share of the nodes fail at once
    #[arg(long, value_name = "N")]
    pub max_ejected_percent: Option<u8>,
    /// Delete all values on an ejected node when it recovers
    #[arg(long, value_name = "BOOL")]
    pub flush_on_return: Option<bool>,
    /// How long the new owner of a slot waits for a worker that does not release it (driver none)
    #[arg(long = "release-timeout", value_name = "DURATION", value_parser = duration_ms)]
    pub release_timeout_ms: Option<u64>,
}

impl HealthArgs {
    fn patch(&self) -> Option<HealthPolicyPatch> {
        let patch = HealthPolicyPatch {
            probe: self.probe,
            http_path: self.http_path.clone(),
            interval_ms: self.interval_ms,
            timeout_ms: self.timeout_ms,
            // This setting has no flag.
            failures: None,
            recovery_ms: self.recovery_ms,
            max_ejected_percent: self.max_ejected_percent,
            flush_on_return: self.flush_on_return,
            release_timeout_ms: self.release_timeout_ms,
        };
        (patch != HealthPolicyPatch::default()).then_some(patch)
    }
}

/// Parses a flag value as an enum variant, spelled as in the JSON API.
pub fn variant<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, serde_json::Error> {
    serde_json::from_value(text.into())
}

/// A limit, or `None` to remove the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bound<T = u32>(pub Option<T>);

pub fn bytes_or_none(text: &str) -> Result<Bound<u64>, &'static str> {
    if text == "none" { Ok(Bound(None)) } else { Ok(Bound(Some(parse_bytes(text)?))) }
}

pub fn millis_or_none(text: &str) -> Result<Bound<u64>, String> {
    if text.eq_ignore_ascii_case("none") { Ok(Bound(None)) } else { Ok(Bound(Some(duration_ms(text)?))) }
}

pub fn number_or_none(text: &str) -> Result<Bound, String> {
    if text == "none" {
        return Ok(Bound(None));
    }
    text.parse()
        .map(|number| Bound(Some(number)))
        .map_err(|_| format!("expected a non-negative integer or none, got {text:?}"))
}

fn worker_count_or_none(text: &str) -> Result<Bound<WorkerCount>, String> {
    if text == "none" {
        return Ok(Bound(None));
    }
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    match (min.parse(), max.parse()) {
        (Ok(min), Ok(max)) => Ok(Bound(Some(WorkerCount { min, max }))),
        _ => Err(format!("expected a range within 1-65535, such as 4-30, or none, got {text:?}")),
    }
}

pub fn duration_ms(text: &str) -> Result<u64, String> {
    duration(text).map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
