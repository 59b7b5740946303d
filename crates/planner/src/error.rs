//! Planner errors and the setting changes that resolve them.

use std::fmt;

use slotkeeper_core::domain::{Invalid, LoadMetric, ShardId, Slot};

/// The reason that a plan could not be created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The goal requires slot statistics, but none were provided.
    #[error(
        "a rebalance by {} requires a value for each slot; provide statistics with the columns slot and {}",
        .metric.as_str(), .metric.unit()
    )]
    StatisticsMissing {
        /// The required metric.
        metric: LoadMetric,
    },
    /// The statistics lack the required metric.
    #[error(
        "a rebalance by {} requires a value for each slot, but the statistics have no column {}",
        .metric.as_str(), .metric.unit()
    )]
    ColumnMissing {
        /// The required metric.
        metric: LoadMetric,
    },
    /// The per-slot statistics have no entry for some slots that have an owner.
    #[error(
        "the statistics list {listed} slots but omit {missing} assigned slots, starting at slot {first}; list every \
         assigned slot, using 0 for empty ones"
    )]
    SlotsMissing {
        /// The number of omitted slots.
        missing: usize,
        /// The number of slots in the statistics.
        listed: usize,
        /// The first omitted slot.
        first: Slot,
    },
    /// A rebalance by load gives no slots to a shard of weight 0, but the shard's `min_slots` requires some.
    #[error(
        "cannot balance load: {shard} has weight 0 but min_slots {min}; lower min_slots to {pins}, or raise its weight"
    )]
    NoShareOfLoad {
        /// The shard.
        shard: ShardId,
        /// Its `min_slots`.
        min: u32,
        /// The number of pinned slots that it owns.
        pins: u32,
    },
    /// A rollout limit is out of range.
    #[error("limits: {0}")]
    Limits(#[source] Invalid),
    /// The shard list does not match the slot table.
    #[error("the shards and the slot table differ: {shard} {reason}; list every shard of the table once, sorted by id")]
    ShardListMismatch {
        /// The first shard that differs.
        shard: ShardId,
        /// A description of the mismatch.
        reason: &'static str,
    },
    /// A shard listed as lost is unknown or is not draining.
    #[error("{shard} is listed as lost but {reason}; only a draining shard of the cluster can be lost")]
    LostMismatch {
        /// The shard.
        shard: ShardId,
        /// A description of the mismatch.
        reason: &'static str,
    },
    /// No shard can receive slots.
    #[error(
        "none of the {shards} shards is active with a weight above 0, so {unplaced} slots cannot be placed; add a \
         shard or cancel a drain{}",
        alternative_suffix(.adjustment)
    )]
    NoActiveShard {
        /// Number of shards.
        shards: usize,
        /// The number of slots that need an owner.
        unplaced: u32,
        /// The changes that make the goal feasible.
        adjustment: Adjustment,
    },
    /// A shard's `min_slots` exceeds its `max_slots`.
    #[error("{shard} has min_slots {min} above max_slots {max}; {}", format_adjustments(.adjustments))]
    MinAboveMax {
        /// The shard.
        shard: ShardId,
        /// Its `min_slots`.
        min: u32,
        /// Its `max_slots`.
        max: u32,
        /// Alternative adjustments, each sufficient on its own.
        adjustments: Vec<Adjustment>,
    },
    /// A shard has more pinned slots than its `max_slots`.
    #[error("{shard} owns {pinned} pinned slots above its max_slots {max}; {}", format_adjustments(.adjustments))]
    PinsAboveMax {
        /// The shard.
        shard: ShardId,
        /// The number of pinned slots that it owns.
        pinned: u32,
        /// Its `max_slots`.
        max: u32,
        /// Alternative adjustments, each sufficient on its own.
        adjustments: Vec<Adjustment>,
    },
    /// The shards' minimum slot counts add up to more slots than exist.
    #[error(
        "min_slots and pins require {required} slots, but only {total} exist ({}); lower them by {} in total{}",
        format_bounds(.bounds), .required - .total, example_suffix(.adjustment)
    )]
    TooManyRequired {
        /// The sum of the shards' minimum slot counts, which result from `min_slots` and pinned slots.
        required: u32,
        /// The total number of slots.
        total: u32,
        /// Each shard's minimum slot count, largest first. Omits shards whose minimum is 0.
        bounds: Vec<(ShardId, u32)>,
        /// The changes that make the goal feasible.
        adjustment: Adjustment,
    },
    /// The shards' maximum slot counts do not cover all slots.
    #[error(
        "the shards can hold only {capacity} of {total} slots ({2}); raise max_slots by {0} in total, or add capacity \
         for {0} slots{1}",
        .total - .capacity, example_suffix(.adjustment), format_bounds(.bounds)
    )]
    InsufficientCapacity {
        /// The sum of the shards' maximum slot counts.
        capacity: u32,
        /// The total number of slots.
        total: u32,
        /// Each active shard's maximum slot count, smallest first.
        bounds: Vec<(ShardId, u32)>,
        /// The changes that make the goal feasible.
        adjustment: Adjustment,
    },
    /// The remaining shards cannot hold the drained slots.
    #[error(
        "cannot drain {slots} slots: the remaining shards have capacity for only {capacity} ({2}); raise max_slots by \
         {0} in total, or add capacity for {0} slots{1}",
        .slots - .capacity, example_suffix(.adjustment), format_bounds(.bounds)
    )]
    InsufficientDrainCapacity {
        /// The number of slots to drain.
        slots: u32,
        /// The total free capacity, in slots.
        capacity: u32,
        /// How many more slots each remaining shard can take, smallest first.
        bounds: Vec<(ShardId, u32)>,
        /// The changes that make the goal feasible.
        adjustment: Adjustment,
    },
    /// The named slots cannot move to the named shard.
    #[error("cannot move the slots to {shard}: {reason}")]
    CannotMove {
        /// The target shard.
        shard: ShardId,
        /// A description of the obstacle.
        reason: String,
    },
    /// A plan cannot be reverted, because a shard that it took slots from has been removed or is lost.
    #[error("slots cannot be returned to {shard}, which {reason}")]
    CannotRevert {
        /// The source shard.
        shard: ShardId,
        /// The reason that the shard cannot receive them.
        reason: &'static str,
    },
}

fn format_adjustments(adjustments: &[Adjustment]) -> String {
    if adjustments.is_empty() {
        return "add a shard or cancel a drain".to_owned();
    }
    adjustments.iter().map(ToString::to_string).collect::<Vec<_>>().join(", or ")
}

fn alternative_suffix(adjustment: &Adjustment) -> String {
    if adjustment.0.is_empty() { String::new() } else { format!(", or {adjustment}") }
}

fn example_suffix(adjustment: &Adjustment) -> String {
    if adjustment.0.is_empty() { String::new() } else { format!(": {adjustment}") }
}

impl PlanError {
    /// Returns a minimal change to shard settings that makes the goal feasible, if one exists.
    #[must_use]
    pub fn adjustment(&self) -> Option<Adjustment> {
        match self {
            Self::NoActiveShard { adjustment, .. }
            | Self::TooManyRequired { adjustment, .. }
            | Self::InsufficientCapacity { adjustment, .. }
            | Self::InsufficientDrainCapacity { adjustment, .. } => {
                Some(adjustment.clone()).filter(|adjustment| !adjustment.0.is_empty())
            }
            Self::MinAboveMax { adjustments, .. } | Self::PinsAboveMax { adjustments, .. } => {
                adjustments.first().cloned()
            }
            Self::NoShareOfLoad { shard, pins, .. } => Some(Adjustment::one(shard, Setting::MinSlots, *pins)),
            _ => None,
        }
    }

    /// Returns the name of the field in the plan request that caused the error.
    #[must_use]
    pub const fn field(&self) -> &'static str {
        match self {
            Self::CannotMove { .. } => "move_slots",
            _ => "rebalance",
        }
    }

    /// Returns whether another weight, slot limit or pin of a shard would make a plan possible.
    #[must_use]
    pub const fn is_about_shard_settings(&self) -> bool {
        matches!(
            self,
            Self::NoShareOfLoad { .. }
                | Self::MinAboveMax { .. }
                | Self::PinsAboveMax { .. }
                | Self::TooManyRequired { .. }
                | Self::InsufficientCapacity { .. }
                | Self::InsufficientDrainCapacity { .. }
        )
    }
}

/// Formats `(shard, slot count)` pairs for an error message. Lists at most five, to keep the message short.
fn format_bounds(bounds: &[(ShardId, u32)]) -> String {
    let shown: Vec<String> = bounds.iter().take(5).map(|(shard, slots)| format!("{shard} {slots}")).collect();
    let rest = bounds.len().saturating_sub(5);
    if rest == 0 { shown.join(", ") } else { format!("{} and {rest} more", shown.join(", ")) }
}

/// A shard setting that an adjustment can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The shard's `min_slots`.
    MinSlots,
    /// The shard's `max_slots`.
    MaxSlots,
    /// The shard's weight.
    Weight,
    /// The number of slots that are pinned to the shard.
    Pins,
}

/// A suggested value for one shard setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuggestedValue {
    /// The shard.
    pub shard: ShardId,
    /// The setting to change.
    pub setting: Setting,
    /// The new value.
    pub to: u32,
}

/// Suggested changes to shard settings that together make the goal feasible. Each changes its setting no further than
/// necessary. The list is empty if the only fix is to add a shard or cancel a drain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Adjustment(pub Vec<SuggestedValue>);

impl Adjustment {
    /// Creates an adjustment that changes a single setting.
    pub(super) fn one(shard: &ShardId, setting: Setting, to: u32) -> Self {
        Self(vec![SuggestedValue { shard: shard.clone(), setting, to }])
    }
}

impl fmt::Display for Adjustment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, SuggestedValue { shard, setting, to }) in self.0.iter().enumerate() {
            f.write_str(if i > 0 { " and " } else { "" })?;
            match setting {
                Setting::MinSlots => write!(f, "lower min_slots of {shard} to {to}")?,
                Setting::MaxSlots => write!(f, "raise max_slots of {shard} to {to}")?,
                Setting::Weight => write!(f, "raise the weight of {shard} to {to}")?,
                Setting::Pins => write!(f, "leave only {to} slots of {shard} pinned")?,
            }
        }
        Ok(())
    }
}
