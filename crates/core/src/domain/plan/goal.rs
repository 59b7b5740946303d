//! What a plan is meant to achieve.
//!
//! A [`Goal`] tells the planner how to distribute the slots, for example evenly by count or by memory. An [`Intent`] is
//! the goal together with the changes that the user has asked for, such as the shards to add or to drain. The plan
//! stores it for its reviewers.
//!
//! A user's request need not have a goal. "Rebalance" has one, and may move slots between any shards. "Add this server"
//! has none, so its plan moves only the slots that the new shard needs. [`Resize`] describes such requests.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::domain::{Invalid, NodeId, ShardId, SlotRange, Weight};

/// An allowed deviation from a shard's exact share, in parts per million of that share: 1 % is 10 000.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tolerance(pub u32);

impl Tolerance {
    /// The default for a rebalance by load. An exact balance is rarely possible, because a slot cannot be split.
    pub const LOAD_DEFAULT: Self = Self(50_000);

    /// Formats the tolerance as a percentage without trailing zeros, such as `2` or `0.5`.
    #[must_use]
    pub fn percent(self) -> String {
        let text = format!("{}.{:04}", self.0 / 10_000, self.0 % 10_000);
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    }

    /// Parses a percentage with at most four decimals, `0..=100`, such as `2` or `0.5`.
    ///
    /// # Errors
    /// Returns [`Invalid`] if the text is malformed or out of range.
    pub fn from_percent(text: &str) -> Result<Self, Invalid> {
        let invalid =
            || Invalid::new("tolerance", format!("{text:?} is not a percentage in 0..=100 with at most 4 decimals"));
        let (integer, decimals) = text.split_once('.').unwrap_or((text, "0"));
        let digits = |s: &str, max_len| !s.is_empty() && s.len() <= max_len && s.bytes().all(|b| b.is_ascii_digit());
        if !digits(integer, 3) || !digits(decimals, 4) {
            return Err(invalid());
        }
        // With four decimals, the digits are the parts per million: `2.5` becomes `2` and `5000`.
        let ppm = format!("{integer}{decimals:0<4}").parse::<u32>().map_err(|_| invalid())?;
        if ppm > 1_000_000 { Err(invalid()) } else { Ok(Self(ppm)) }
    }
}

/// A per-slot measure of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum LoadMetric {
    /// Number of keys.
    Keys,
    /// Bytes of memory.
    #[serde(rename = "memory")]
    #[strum(serialize = "memory")]
    Bytes,
    /// Load, such as operations per second or CPU time.
    Ops,
}

impl LoadMetric {
    /// Every metric.
    pub const ALL: [Self; 3] = [Self::Keys, Self::Bytes, Self::Ops];

    /// Returns the unit of an amount, which is also the name of the column in statistics.
    #[must_use]
    pub const fn unit(self) -> &'static str {
        match self {
            Self::Keys => "keys",
            Self::Bytes => "bytes",
            Self::Ops => "ops",
        }
    }

    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The goal of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum Goal {
    /// Bring every shard within `tolerance` of its weighted share of the slots, with the fewest moves.
    Balance {
        /// Allowed deviation from a shard's share.
        tolerance: Tolerance,
    },
    /// Empty the draining shards and change nothing else. A user cannot request this. The controller uses it to move
    /// the slots of a failed cache server to the others.
    DrainOnly,
    /// Reach the best balance possible within a move budget.
    Budget {
        /// Maximum number of slots to move.
        max_moves: u32,
    },
    /// Balance keys, bytes or operations instead of slot counts.
    BalanceLoad {
        /// What to balance.
        metric: LoadMetric,
        /// Allowed deviation from a shard's share.
        tolerance: Tolerance,
    },
}

impl Goal {
    /// Balance the slot counts with zero tolerance.
    pub const EXACT_BALANCE: Self = Self::Balance { tolerance: Tolerance(0) };
}

/// How a request without a goal, such as adding a server or changing a weight, changes one shard's number of slots.
///
/// *Released* slots are those that need a new owner anyway: the slots of draining shards, the surplus of shrinking
/// shards, and unassigned slots. The examples assume that all shards have the same weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Resize {
    /// The shard reaches its share. Other shards give up slots if too few are released. Example: a shard is added.
    Growing,
    /// The shard releases the slots above its share. Example: its weight is lowered.
    Shrinking,
    /// The shard is the first to receive released slots, up to its share, and takes no others. Example: one shard is
    /// added while two are drained.
    Inheriting,
    /// The shard receives the released slots, whatever its share is. Example: one shard is added while one is drained,
    /// so the new shard gets exactly the slots of the old one.
    Replacing,
}

impl Resize {
    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns whether the shard receives only released slots, so that it stays as it is unless some are released.
    #[must_use]
    pub const fn needs_release(self) -> bool {
        matches!(self, Self::Inheriting | Self::Replacing)
    }
}

/// The shards that a request without a goal resizes, apart from the draining ones.
pub type Resizes = BTreeMap<ShardId, Resize>;

/// A request to move specific slots, such as 0-99, to one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMove {
    /// The slots, including those that the shard already owns.
    pub ranges: Vec<SlotRange>,
    /// The shard.
    pub to: ShardId,
}

/// A plan's goal and the difference between the desired and the current cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The goal.
    pub goal: Goal,
    /// Limits the plan to resizing these shards. It then makes only the moves that they need, that empty the draining
    /// shards, and that bring each shard within its minimum and maximum number of slots.
    ///
    /// `None` means that the request had a goal, so the plan may change any shard to reach `goal`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Resizes>,
    /// The slots that the request has named, if any. The plan then ignores `goal`, and moves no other slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_slots: Option<SlotMove>,
    /// Empty shards that will receive slots, with their weights, sorted by id.
    pub add: Vec<(ShardId, Weight)>,
    /// Draining shards, sorted by id.
    pub drain: Vec<ShardId>,
    /// The drained nodes that the controller deletes from its records when the plan succeeds, replicas first. Empty for
    /// Redis Cluster, where the plan has actions that reset and remove each node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<NodeId>,
    /// Whether each removal ends with a shutdown of the server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shutdown: bool,
    /// Shards whose weight changed, sorted by id.
    pub reweight: Vec<(ShardId, Weight)>,
    /// The reason given by the operator. May be empty.
    pub reason: String,
    /// Whether the plan only promotes replicas in place of their primaries. It then ignores `goal`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub switchover: bool,
    /// The roll that this switchover belongs to. A roll switches each primary over before its restart. An approval of
    /// this plan also covers the roll's later switchovers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roll: Option<String>,
}
