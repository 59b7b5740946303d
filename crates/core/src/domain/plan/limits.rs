//! How fast a plan may run: its limits on concurrency and rates, its pace, and its time windows. The limits are part of
//! the plan, so its reviewer approves them too.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::domain::{DriverKind, Invalid, PlanBody, WINDOWS_MAX, Window, double_option};

/// Concurrency and rate limits of a rollout. A plan's approval covers these limits, so an operator can later slow
/// the rollout down, but cannot speed it up beyond them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Limits {
    /// Maximum concurrent actions per source shard, at least 1.
    pub moves_per_source: u32,
    /// Maximum concurrent actions per target shard, at least 1.
    pub moves_per_target: u32,
    /// Maximum slots per move, `1..=1024`. It also limits the assignments that external movers execute.
    pub slots_per_move: u32,
    /// Slot rate limit across the rollout, at least 1. `None` means unlimited.
    pub slots_per_second: Option<u32>,
    /// Byte rate limit across the rollout. `None` means unlimited. The plan warns if the driver cannot enforce it.
    pub bytes_per_second: Option<u64>,
    /// With the `cache` driver, how long a slot range stays listed as moving after its owner has changed. During this
    /// overlap, clients can fetch missing values from the previous owner.
    pub overlap_ms: u64,
    /// The size of the batches of a classic migration, and whether moved keys are copied.
    pub pace: Pace,
    /// Weekly UTC windows in which actions may start. Empty means any time. Rollbacks ignore the windows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<Window>,
}

/// The limits that a request sets itself. Each field replaces the one of [`Limits`] with the same name. A field that is
/// `None` has the value of the cluster's policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "`Limits` describes the fields")]
pub struct RequestedLimits {
    pub moves_per_source: Option<u32>,
    pub moves_per_target: Option<u32>,
    pub slots_per_move: Option<u32>,
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    pub slots_per_second: Option<Option<u32>>,
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<Option<u64>>,
    pub overlap_ms: Option<u64>,
    pub pace: Option<Pace>,
    pub windows: Option<Vec<Window>>,
}

impl RequestedLimits {
    /// Returns `base` with the requested values in place of its own.
    #[must_use]
    pub fn apply(&self, base: &Limits) -> Limits {
        Limits {
            moves_per_source: self.moves_per_source.unwrap_or(base.moves_per_source),
            moves_per_target: self.moves_per_target.unwrap_or(base.moves_per_target),
            slots_per_move: self.slots_per_move.unwrap_or(base.slots_per_move),
            slots_per_second: self.slots_per_second.unwrap_or(base.slots_per_second),
            bytes_per_second: self.bytes_per_second.unwrap_or(base.bytes_per_second),
            overlap_ms: self.overlap_ms.unwrap_or(base.overlap_ms),
            pace: self.pace.unwrap_or(base.pace),
            windows: self.windows.clone().unwrap_or_else(|| base.windows.clone()),
        }
    }
}

impl From<Limits> for RequestedLimits {
    fn from(limits: Limits) -> Self {
        Self {
            moves_per_source: Some(limits.moves_per_source),
            moves_per_target: Some(limits.moves_per_target),
            slots_per_move: Some(limits.slots_per_move),
            slots_per_second: Some(limits.slots_per_second),
            bytes_per_second: Some(limits.bytes_per_second),
            overlap_ms: Some(limits.overlap_ms),
            pace: Some(limits.pace),
            windows: Some(limits.windows),
        }
    }
}

impl Limits {
    /// The largest value of [`Self::slots_per_move`].
    pub const SLOTS_PER_MOVE_MAX: u32 = 1024;

    /// Returns these limits, lowered where they exceed `policy`, the limits that are configured for the cluster.
    ///
    /// The overlap and the time windows are no limits on speed, and stay as they are.
    #[must_use]
    pub fn within(&self, policy: &Self) -> Self {
        // `None` means that there is no limit, so any number is lower.
        fn lower<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
            one.into_iter().chain(other).min()
        }
        Self {
            moves_per_source: self.moves_per_source.min(policy.moves_per_source),
            moves_per_target: self.moves_per_target.min(policy.moves_per_target),
            slots_per_move: self.slots_per_move.min(policy.slots_per_move),
            slots_per_second: lower(self.slots_per_second, policy.slots_per_second),
            bytes_per_second: lower(self.bytes_per_second, policy.bytes_per_second),
            overlap_ms: self.overlap_ms,
            pace: self.pace.min(policy.pace),
            windows: self.windows.clone(),
        }
    }

    /// Checks that each count and rate is at least 1, so that a rollout can progress, and that no field is too large.
    ///
    /// # Errors
    /// Returns [`Invalid`] for the first field that is out of range.
    pub fn validate(&self) -> Result<(), Invalid> {
        let bounded = |what, value: u64, low: u64, high: u64| {
            if (low..=high).contains(&value) {
                Ok(())
            } else {
                Err(Invalid::new(what, format!("{value} is not in {low}..={high}")))
            }
        };
        bounded("moves_per_source", self.moves_per_source.into(), 1, 1024)?;
        bounded("moves_per_target", self.moves_per_target.into(), 1, 1024)?;
        bounded("slots_per_move", self.slots_per_move.into(), 1, Self::SLOTS_PER_MOVE_MAX.into())?;
        bounded("slots_per_second", self.slots_per_second.unwrap_or(1).into(), 1, 1_000_000)?;
        bounded("bytes_per_second", self.bytes_per_second.unwrap_or(1), 1, 1 << 50)?;
        if self.overlap_ms > 86_400_000 {
            return Err(Invalid::new(
                "overlap",
                format!("{} is longer than 1d", crate::domain::format_millis(self.overlap_ms)),
            ));
        }
        match self.windows.len() {
            0..=WINDOWS_MAX => Ok(()),
            count => Err(Invalid::new("windows", format!("{count} windows given; at most {WINDOWS_MAX} are allowed"))),
        }
    }

    /// Checks that `driver` has a use for these limits. If its plans run at once, only the time windows can be set.
    ///
    /// # Errors
    /// Returns [`Invalid`] for the first other field that differs from the driver's default.
    pub fn check_support(&self, driver: DriverKind) -> Result<(), Invalid> {
        if !driver.capabilities().runs_at_once {
            return Ok(());
        }
        let default = driver.default_limits();
        for (field, is_set) in [
            ("slots_per_second", self.slots_per_second != default.slots_per_second),
            ("bytes_per_second", self.bytes_per_second != default.bytes_per_second),
            ("moves_per_source", self.moves_per_source != default.moves_per_source),
            ("moves_per_target", self.moves_per_target != default.moves_per_target),
            ("slots_per_move", self.slots_per_move != default.slots_per_move),
            ("overlap", self.overlap_ms != default.overlap_ms),
            ("pace", self.pace != default.pace),
        ] {
            if is_set {
                let driver = driver.as_str();
                let reason = format!("cannot be set with the driver {driver}, which changes all slots in one step");
                return Err(Invalid::new(field, reason));
            }
        }
        Ok(())
    }
}

/// The trade-off between the speed of a classic migration and its effect on clients, from the slowest to the fastest.
///
/// A classic migration moves the keys of each turn with `MIGRATE`. The keys of one command are a *batch*, which blocks
/// the servers while it runs. A failover of the target can lose the moved keys that its replicas have not confirmed, so
/// their number is limited to a window, as in TCP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Pace {
    /// Batches block a server for a quarter of the normal time.
    Gentle,
    /// The default.
    #[default]
    Normal,
    /// Batches may block a server five times as long, and a failover of a target can lose keys, because no copy is
    /// kept.
    Fast,
}

impl Pace {
    /// Every pace.
    pub const ALL: [Self; 3] = [Self::Gentle, Self::Normal, Self::Fast];

    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns how long a batch may block a server, in percent of the driver's `max_block_time` (2 ms by default).
    #[must_use]
    pub const fn block_percent(self) -> u32 {
        match self {
            Self::Gentle => 25,
            Self::Normal => 100,
            Self::Fast => 500,
        }
    }

    /// Returns the most keys in one batch. Several sources share a target, so larger batches make their clients wait
    /// longer and move the keys no faster.
    #[must_use]
    pub const fn batch_keys(self) -> u64 {
        100 * self.width()
    }

    /// Returns the factor for the number of keys in a batch and a turn, relative to the normal pace.
    #[must_use]
    pub const fn width(self) -> u64 {
        match self {
            Self::Gentle | Self::Normal => 1,
            Self::Fast => 10,
        }
    }

    /// Returns the factor for the size of a turn in a cluster of this many nodes.
    ///
    /// Every node must learn of the new owner at the end of each turn, so a turn costs more in a larger cluster. To
    /// keep the cost per key the same, the factor is at least a tenth of the node count: 5 for 50 nodes.
    #[must_use]
    pub fn turn_width(self, nodes: usize) -> u64 {
        self.width().max(nodes as u64 / 10)
    }

    /// Returns whether the driver keeps a copy of each moved key until the target's replicas have it.
    #[must_use]
    pub const fn keeps_copies(self) -> bool {
        !matches!(self, Self::Fast)
    }
}

/// The size of the window: the most keys of a classic migration that the target's replicas may lack. The documentation
/// promises this number to users.
pub const WINDOW_KEYS: u64 = 2_000;

/// Like [`WINDOW_KEYS`], in bytes. A single key may be larger.
pub const WINDOW_BYTES: u64 = 10 << 20;

impl PlanBody {
    /// Whether the plan is exempt from rollout limits: its driver runs it at once, or it only assigns cache slots that
    /// no node serves. Such slots have no cached values, so assigning them slowly would prevent no misses.
    #[must_use]
    pub fn is_unpaced(&self, driver: DriverKind) -> bool {
        let capabilities = driver.capabilities();
        capabilities.runs_at_once || (!capabilities.moves_data && self.has_assignments() && !self.has_moves())
    }
}
