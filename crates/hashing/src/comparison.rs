//! Results of comparing hash families on one scaling event.
//!
//! `slotkeeper compare` prints these.
//!
//! Ratios are integer millionths, so the output is identical on every platform.

use std::fmt;
use std::str::FromStr;

use slotkeeper_core::domain::{Invalid, Zone};
use strum::{IntoStaticStr, VariantArray};

use crate::NodeName;

/// A ratio in millionths: 1 is 1 000 000.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millionths(pub u64);

impl Millionths {
    /// The ratio 1.0.
    pub const ONE: Self = Self(1_000_000);

    /// Returns `part / total` rounded to the nearest millionth, or 0 if `total` is 0.
    #[must_use]
    pub fn ratio(part: u64, total: u64) -> Self {
        let scaled = u128::from(part) * 1_000_000 + u128::from(total) / 2;
        Self(scaled.checked_div(total.into()).map_or(0, |ratio| u64::try_from(ratio).unwrap_or(u64::MAX)))
    }
}

/// Prints two decimals by default and at most six.
impl fmt::Display for Millionths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = f.precision().unwrap_or(2).min(6);
        let unit = 10_u64.pow(6 - u32::try_from(decimals).expect("`decimals` is at most 6"));
        let rounded = self.0.saturating_add(unit / 2) / unit;
        let scale = 1_000_000 / unit;
        let text = if decimals == 0 {
            rounded.to_string()
        } else {
            format!("{}.{:0decimals$}", rounded / scale, rounded % scale)
        };
        f.pad_integral(true, "", &text)
    }
}

/// An algorithm that maps keys to nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Family {
    /// Hash modulo the number of nodes.
    Modulo,
    /// Consistent hashing with one point per node on the hash ring.
    Ring,
    /// Consistent hashing with many points (virtual nodes) per node on the hash ring.
    #[strum(serialize = "vnodes")]
    VirtualNodes,
    /// Virtual nodes, compatible with libketama.
    Ketama,
    /// Highest random weight hashing.
    Rendezvous,
    /// Jump consistent hash.
    Jump,
    /// Maglev lookup table.
    Maglev,
    /// Consistent hashing with bounded loads.
    BoundedLoad,
    /// The `AnchorHash` consistent hashing algorithm.
    Anchor,
    /// Consistent hashing with one ring point per node. A key is hashed several times, and the closest node wins.
    MultiProbe,
    /// slotkeeper's method: keys hash to 16384 fixed slots, and the planner assigns the slots to nodes.
    Slots,
}

impl Family {
    /// All families in display order.
    pub const ALL: &[Self] = Self::VARIANTS;

    /// Returns the name used in options and output.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether nodes can have different weights.
    #[must_use]
    pub const fn has_weights(self) -> bool {
        !matches!(self, Self::Modulo | Self::Ring | Self::Jump | Self::Anchor | Self::MultiProbe)
    }

    /// Whether an arbitrary node can be removed, as opposed to only the last one.
    #[must_use]
    pub const fn any_may_leave(self) -> bool {
        !matches!(self, Self::Jump)
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Family {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        Self::ALL.iter().copied().find(|family| family.as_str() == text).ok_or_else(|| {
            let known = Self::ALL.iter().map(|family| family.as_str()).collect::<Vec<_>>().join(", ");
            let shown: String = text.chars().take(32).collect();
            Invalid::new("family", format!("{shown:?} is unknown; expected one of {known}"))
        })
    }
}

/// A node in a comparison scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedNode {
    /// The name.
    pub name: NodeName,
    /// Relative weight, `0..=10000`.
    pub weight: u32,
    /// The failure domain.
    pub zone: Option<Zone>,
}

/// How one hashing algorithm performs when the set of nodes changes (the scale event).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilyMetrics {
    /// Number of keys whose owner changed.
    pub keys_moved: u64,
    /// `keys_moved` divided by the theoretical minimum. `None` if the minimum is 0.
    pub moved_to_least: Option<Millionths>,
    /// Number of keys that moved needlessly, between two nodes that were not added, removed or reweighted.
    pub stray_moves: u64,
    /// Key distribution after the event.
    pub balance: Balance,
    /// Request load of the busiest node, relative to its fair share.
    pub heaviest_requests: Millionths,
    /// Effect of clients that have inconsistent node lists.
    pub views: ViewMetrics,
    /// How the other nodes absorb the keys of a removed node. `None` if no node can be removed or the computation is
    /// too expensive.
    pub takeover: Option<Takeover>,
    /// How well each key's replicas are spread over nodes and zones.
    pub copies: ReplicaMetrics,
    /// Lookup time in picoseconds.
    pub lookup_ps: u64,
    /// Size of a client's lookup structure.
    pub memory_bytes: u64,
    /// Size of the metadata that must be distributed to clients.
    pub metadata_bytes: u64,
    /// Cache misses caused by the event.
    pub misses: MissCurve,
}

/// Key counts of the nodes, relative to their fair shares.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Balance {
    /// The highest ratio of a node's key count to its fair share.
    pub heaviest: Millionths,
    /// The lowest ratio of a node's key count to its fair share.
    pub lightest: Millionths,
    /// The coefficient of variation (standard deviation divided by mean) of the nodes' ratios of keys to fair share.
    pub variation: Millionths,
}

/// The effect of clients that have different, outdated node lists (views): "spread" and "load" as defined by Karger et
/// al., 1997.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ViewMetrics {
    /// The largest number of different nodes to which clients with different node lists send the same key.
    pub spread_max: u32,
    /// The mean number of different nodes to which those clients send the same key.
    pub spread_mean: Millionths,
    /// For each node, counts the keys that at least one client maps to it, divided by its fair share. This is the
    /// largest such ratio.
    pub load_max: Millionths,
}

/// How a removed node's keys are spread over the remaining nodes. Several removals are tried and the worst is reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Takeover {
    /// Number of nodes that receive keys.
    pub receivers: u32,
    /// The largest factor by which a receiving node's share of the keys grows. `None` if all receivers were empty.
    pub receiver_growth: Option<Millionths>,
}

/// Quality of replica placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaMetrics {
    /// The requested replication factor.
    pub copies: u32,
    /// Fraction of keys whose replicas are all on distinct nodes.
    pub distinct_nodes: Millionths,
    /// Fraction of keys whose replicas span as many zones as possible. `None` if nodes have no zones.
    pub distinct_zones: Option<Millionths>,
    /// Fraction of replicas moved by the event.
    pub moved: Millionths,
}

/// Misses that the event causes in a warm cache, over time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissCurve {
    /// The length of time that each entry of `misses` covers, in milliseconds.
    pub step_ms: u64,
    /// Expected misses in each step.
    pub misses: Vec<u64>,
    /// Peak miss rate, which the backing store must absorb.
    pub peak_per_second: u64,
    /// Total expected misses. This can exceed the sum of `misses`, because it includes misses after the last step: each
    /// key is followed for `misses.len()` steps from the time that it moves.
    pub total: u64,
}

/// The result for one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilyOutcome {
    /// The family.
    pub family: Family,
    /// The metrics, or the reason why the family does not support the event.
    pub figures: Result<FamilyMetrics, String>,
}

/// Uniformity of the key distribution: χ² per degree of freedom, about 1 for a random function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evenness {
    /// Uniformity across the 16384 slots.
    pub per_slot: Millionths,
    /// Uniformity across the shards before the event. `None` if there is only one shard.
    pub per_shard: Option<Millionths>,
}

/// The simulated effect of serving each hot key from a tree of cache nodes instead of only its owner.
///
/// The root of a hot key's tree is its owner. A request starts at a random leaf and climbs to the parent after each
/// miss. Each load figure is the busiest node's request count divided by the average per node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HotKeys {
    /// Fraction of all requests that go to the hottest key.
    pub hottest: Millionths,
    /// Number of hot keys that are served from a tree of cache nodes.
    pub keys: u32,
    /// Number of children per tree position.
    pub arity: u32,
    /// Number of simulated requests.
    pub requests: u64,
    /// Load of the busiest node when no trees are used and each key is served only by its owner.
    pub owner_alone: Millionths,
    /// Load of the busiest node when nodes forward misses to their parents in the tree, at most once per key.
    pub nodes_climb: Millionths,
    /// Load of the busiest node when clients retry a miss at the parent node themselves, and no cache is filled yet.
    pub clients_climb_cold: Millionths,
    /// The theoretical upper bound on the load in `nodes_climb`.
    pub bound: Millionths,
}

/// The complete result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// Description of the scale event.
    pub event: String,
    /// The nodes before the scale event.
    pub before: Vec<PlacedNode>,
    /// The nodes after the scale event.
    pub after: Vec<PlacedNode>,
    /// Number of distinct keys in the workload.
    pub keys: u64,
    /// Total requests, including repeated keys.
    pub requests: u64,
    /// The request rate assumed when estimating cache misses over time.
    pub requests_per_second: u64,
    /// The speed at which the `Slots` family is assumed to migrate slots after the event.
    pub slots_per_second: u64,
    /// Theoretical minimum number of keys that must move.
    pub least_keys: u64,
    /// One result per hashing algorithm, in the order of [`Family::ALL`].
    pub outcomes: Vec<FamilyOutcome>,
    /// Uniformity of the slot hash on these keys.
    pub evenness: Evenness,
    /// The load that the most requested keys cause, with and without cache trees.
    pub hot: HotKeys,
    /// Recommendations, one sentence each.
    pub advice: Vec<String>,
}

impl Comparison {
    /// Whether requests are skewed, so that request load differs from key load.
    #[must_use]
    pub fn requests_are_uneven(&self) -> bool {
        let differ = |figures: &FamilyMetrics| figures.heaviest_requests != figures.balance.heaviest;
        self.outcomes.iter().any(|outcome| outcome.figures.as_ref().is_ok_and(differ))
    }
}
