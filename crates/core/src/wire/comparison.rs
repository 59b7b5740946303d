//! Requests and results for comparing hash families: methods of mapping keys to nodes, such as rings or jump hashing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::schema;
use crate::domain::{
    Comparison, Family, FamilyMetrics, HotKeys, Millionths, MissCurve, NodeId, PlacedNode, ReplicaMetrics, Takeover,
    Weight, Zone,
};

/// A node that keys are placed on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ComparedNode {
    /// Node name.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Name))]
    pub name: NodeId,
    /// Relative share of the keys. Defaults to 1.
    #[serde(default = "default_weight")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::WeightNumber, required = false))]
    pub weight: Weight,
    /// Failure domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::Name>))]
    pub zone: Option<Zone>,
}

const fn default_weight() -> Weight {
    Weight::ONE
}

/// A change to a set of nodes (the scale event), and the keys with which to simulate it. Give the initial nodes with
/// either `nodes` or `count`. Give the change either with `to`, or with any of `add`, `drain` and `weights`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(example = json!({"count": 10, "to": 11, "sample": 2000})))]
pub struct ComparisonRequest {
    /// The nodes before the event.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 256))]
    pub nodes: Vec<ComparedNode>,
    /// Number of equally weighted nodes before the event. They are named `node-1`, `node-2` and so on, zero-padded
    /// (`node-01`) if there are more than nine before or after the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 256))]
    pub count: Option<u32>,
    /// Number of nodes after the event. Nodes are added or removed at the end of the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 256))]
    pub to: Option<u32>,
    /// Nodes to add.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 256))]
    pub add: Vec<ComparedNode>,
    /// Nodes to remove.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::Name>, max_items = 256))]
    pub drain: Vec<NodeId>,
    /// New weights by node.
    #[serde(
        default,
        deserialize_with = "super::distinct_keys::deserialize",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, schema::WeightNumber>))]
    pub weights: BTreeMap<NodeId, Weight>,
    /// Hash families to compare. Defaults to all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 11))]
    pub families: Vec<FamilyName>,
    /// The keys to simulate, with one entry per request, so a key may repeat. Cannot be combined with `sample`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 200_000))]
    pub keys: Vec<String>,
    /// Number of keys to generate. Defaults to 10000. The product of nodes and keys is limited to 5 million.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 200_000))]
    pub sample: Option<u32>,
    /// Seed for key generation. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
    /// Whether requests follow a Zipf distribution, in which the k-th generated key has a frequency proportional to
    /// 1/k. By default, each key is requested once.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub zipf: bool,
    /// Replication factor. Defaults to 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 16))]
    pub copies: Option<u32>,
    /// Number of simulated clients that have an outdated, incomplete list of the nodes. Defaults to 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 16))]
    pub views: Option<u32>,
    /// Each simulated client with an outdated node list (see `views`) knows at least `1 / view_part` of the nodes.
    /// Defaults to 2, which means half.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 100))]
    pub view_part: Option<u32>,
    /// Total request rate. Defaults to 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1_000_000_000))]
    pub requests_per_second: Option<u64>,
    /// Slot migration rate. Defaults to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 16384))]
    pub slots_per_second: Option<u64>,
    /// Branching factor of a read tree, which is a tree of caches that share the reads of one hot key. Defaults to 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 2, maximum = 64))]
    pub arity: Option<u32>,
    /// Number of points that a node gets on the hash ring per unit of its weight, in the `vnodes` and `bounded-load`
    /// families. Defaults to 160. A ring is limited to 100000 points.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 10_000))]
    pub points: Option<u32>,
    /// Number of times that the `multi-probe` family hashes each key. Defaults to 21.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 64))]
    pub probes: Option<u32>,
    /// How far the `bounded-load` family lets a node's load exceed its fair share, in parts per million. Defaults to
    /// 250000, which is 25%.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1000, maximum = 1_000_000))]
    pub epsilon_ppm: Option<u32>,
}

/// A hash family: a method of mapping keys to nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum FamilyName {
    /// Hash modulo the number of nodes.
    Modulo,
    /// A hash ring with one point per node.
    Ring,
    /// A hash ring with virtual nodes.
    Vnodes,
    /// A hash ring compatible with libketama.
    Ketama,
    /// Rendezvous (highest random weight) hashing.
    Rendezvous,
    /// Jump consistent hash.
    Jump,
    /// Maglev hashing.
    Maglev,
    /// Consistent hashing with bounded loads.
    BoundedLoad,
    /// The `AnchorHash` consistent hashing algorithm.
    Anchor,
    /// Multi-probe consistent hashing.
    MultiProbe,
    /// slotkeeper's own method: keys hash to 16384 slots, which the planner assigns to nodes.
    Slots,
}

/// The result of comparing hash families. Load and movement ratios divide the measured value by the ideal one, so 1 is
/// ideal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ComparisonView {
    /// Description of the scale event.
    #[cfg_attr(feature = "openapi", schema(example = "10 -> 11 nodes; add node-11"))]
    pub event: String,
    /// Nodes before the event.
    pub before: Vec<ComparedNode>,
    /// Nodes after the event.
    pub after: Vec<ComparedNode>,
    /// Number of distinct keys.
    pub keys: u64,
    /// Number of requests, including repeated keys.
    pub requests: u64,
    /// Requests per second that were assumed when estimating cache misses.
    pub requests_per_second: u64,
    /// Slots migrated per second, as assumed when estimating cache misses.
    pub slots_per_second: u64,
    /// Minimum number of keys that must change nodes to keep the load balanced after the scale event.
    pub least_keys: u64,
    /// Results by hash family.
    pub families: Vec<FamilyView>,
    /// How evenly the keys spread over the slots, as χ² divided by the degrees of freedom. Uniformly random hashing
    /// scores about 1, and higher values are less even.
    pub chi_per_slot: f64,
    /// Like `chi_per_slot`, but for the key counts of the shards. `null` if there is only one shard.
    pub chi_per_shard: Option<f64>,
    /// Effect of spreading the reads of each hot key over a tree of caches.
    pub hot: HotKeysView,
    /// Conclusions from the comparison, as sentences. The last one recommends a hash family.
    pub hints: Vec<String>,
}

/// The result for one hash family.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FamilyView {
    /// Hash family.
    pub family: FamilyName,
    /// Explains why this hash family cannot handle the requested node change. Present only if `metrics` is omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// Measured results.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<FamilyMetricsView>,
}

/// The metrics of one hash family.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FamilyMetricsView {
    /// Number of keys that change owner.
    pub keys_moved: u64,
    /// `keys_moved` divided by `least_keys`, the minimum number that must move. `null` if that minimum is 0.
    pub moved_to_least: Option<f64>,
    /// Number of keys that move needlessly, between two nodes that were not added, removed or reweighted.
    pub stray_moves: u64,
    /// Key count of the most loaded node, divided by its fair share according to its weight.
    pub heaviest: f64,
    /// Key count of the least loaded node, divided by its fair share according to its weight.
    pub lightest: f64,
    /// Coefficient of variation of the key counts per node.
    pub variation: f64,
    /// Request count of the busiest node, divided by its fair share according to its weight.
    pub heaviest_requests: f64,
    /// Maximum number of different nodes that clients with stale node lists choose for the same key.
    pub spread_max: u32,
    /// Mean number of different nodes that clients with stale node lists choose for the same key.
    pub spread_mean: f64,
    /// Worst load on a node when clients have outdated node lists: the number of keys that at least one client maps to
    /// the node, divided by the node's fair share.
    pub view_load_max: f64,
    /// Number of nodes that receive keys when one node leaves, in the worst case tested. `null` if no node can leave or
    /// the computation would take too long.
    pub receivers: Option<u32>,
    /// Largest factor by which a node's key count grows when another node leaves, or `null` if the receiving nodes had
    /// no keys.
    pub receiver_growth: Option<f64>,
    /// Replication metrics.
    pub copies: CopiesView,
    /// Lookup time in nanoseconds.
    pub lookup_ns: f64,
    /// Bytes of memory that a client needs to look up keys.
    pub memory_bytes: u64,
    /// Size of the metadata sent to clients.
    pub metadata_bytes: u64,
    /// Cache misses caused by the node change, assuming that all keys were cached before it.
    pub misses: MissesView,
}

/// Replication metrics of a hash family.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CopiesView {
    /// Replication factor.
    pub copies: u32,
    /// Fraction of keys whose replicas are all on distinct nodes.
    pub on_distinct_nodes: f64,
    /// Fraction of keys whose replicas span as many zones as possible, or `null` without zones.
    pub in_distinct_zones: Option<f64>,
    /// Fraction of all key copies that move to another node in the scale event.
    pub moved: f64,
}

/// Cache misses over time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MissesView {
    /// Length of each interval in `per_step`, in milliseconds.
    pub step_ms: u64,
    /// Expected number of cache misses in each consecutive interval. The first interval starts when the nodes change.
    pub per_step: Vec<u64>,
    /// Peak miss rate.
    pub peak_per_second: u64,
    /// Total expected cache misses. It can exceed the sum of `per_step`, which stops a fixed time after the scale
    /// event. This total follows each key for that same length of time after the key moves, which may be later.
    pub total: u64,
}

/// Results of spreading the reads of each hot key over a random tree of caches (a read tree). Each load is that of the
/// busiest node, relative to an even share of the requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HotKeysView {
    /// Fraction of all requests that go to the hottest key.
    pub hottest: f64,
    /// Number of hot keys whose reads are spread over a tree of caches.
    pub keys: u32,
    /// Branching factor of the trees.
    pub arity: u32,
    /// Number of simulated requests.
    pub requests: u64,
    /// Relative load of the busiest node without read trees, when each key is served only by its owner.
    pub owner_alone: f64,
    /// Relative load of the busiest node when a cache that misses fetches the key once from its parent in the tree.
    pub nodes_climb: f64,
    /// Relative load of the busiest node when a client retries each miss at the parent cache, and the caches start
    /// warm.
    pub clients_climb_warm: f64,
    /// Relative load of the busiest node when a client retries each miss at the parent cache, and the caches start
    /// empty.
    pub clients_climb_cold: f64,
    /// Theoretical bound on `nodes_climb`, logarithmic in the number of nodes.
    pub bound: f64,
}

fn to_f64(ratio: Millionths) -> f64 {
    ratio.0 as f64 / 1e6
}

impl From<&PlacedNode> for ComparedNode {
    fn from(node: &PlacedNode) -> Self {
        let weight = Weight::new(node.weight).expect("the comparison validated the weight");
        Self { name: node.name.clone(), weight, zone: node.zone.clone() }
    }
}

impl From<&ComparedNode> for PlacedNode {
    fn from(node: &ComparedNode) -> Self {
        Self { name: node.name.clone(), weight: node.weight.get(), zone: node.zone.clone() }
    }
}

macro_rules! same_names {
    ($($wire:ident = $domain:ident),*) => {
        impl From<Family> for FamilyName {
            fn from(family: Family) -> Self {
                match family { $(Family::$domain => Self::$wire),* }
            }
        }
        impl From<FamilyName> for Family {
            fn from(family: FamilyName) -> Self {
                match family { $(FamilyName::$wire => Self::$domain),* }
            }
        }
    };
}

same_names!(
    Modulo = Modulo,
    Ring = Ring,
    Vnodes = VirtualNodes,
    Ketama = Ketama,
    Rendezvous = Rendezvous,
    Jump = Jump,
    Maglev = Maglev,
    BoundedLoad = BoundedLoad,
    Anchor = Anchor,
    MultiProbe = MultiProbe,
    Slots = Slots
);

impl From<&Comparison> for ComparisonView {
    fn from(comparison: &Comparison) -> Self {
        let family = |outcome: &crate::domain::Outcome| FamilyView {
            family: outcome.family.into(),
            refused: outcome.figures.as_ref().err().cloned(),
            metrics: outcome.figures.as_ref().ok().map(FamilyMetricsView::from),
        };
        Self {
            event: comparison.event.clone(),
            before: comparison.before.iter().map(ComparedNode::from).collect(),
            after: comparison.after.iter().map(ComparedNode::from).collect(),
            keys: comparison.keys,
            requests: comparison.requests,
            requests_per_second: comparison.requests_per_second,
            slots_per_second: comparison.slots_per_second,
            least_keys: comparison.least_keys,
            families: comparison.outcomes.iter().map(family).collect(),
            chi_per_slot: to_f64(comparison.evenness.per_slot),
            chi_per_shard: comparison.evenness.per_shard.map(to_f64),
            hot: (&comparison.hot).into(),
            hints: comparison.advice.clone(),
        }
    }
}

impl From<&FamilyMetrics> for FamilyMetricsView {
    fn from(metrics: &FamilyMetrics) -> Self {
        Self {
            keys_moved: metrics.keys_moved,
            moved_to_least: metrics.moved_to_least.map(to_f64),
            stray_moves: metrics.stray_moves,
            heaviest: to_f64(metrics.balance.heaviest),
            lightest: to_f64(metrics.balance.lightest),
            variation: to_f64(metrics.balance.variation),
            heaviest_requests: to_f64(metrics.heaviest_requests),
            spread_max: metrics.views.spread_max,
            spread_mean: to_f64(metrics.views.spread_mean),
            view_load_max: to_f64(metrics.views.load_max),
            receivers: metrics.takeover.map(|Takeover { receivers, .. }| receivers),
            receiver_growth: metrics.takeover.and_then(|Takeover { receiver_growth, .. }| receiver_growth).map(to_f64),
            copies: metrics.copies.into(),
            lookup_ns: metrics.lookup_ps as f64 / 1000.0,
            memory_bytes: metrics.memory_bytes,
            metadata_bytes: metrics.metadata_bytes,
            misses: (&metrics.misses).into(),
        }
    }
}

impl From<ReplicaMetrics> for CopiesView {
    fn from(copies: ReplicaMetrics) -> Self {
        Self {
            copies: copies.copies,
            on_distinct_nodes: to_f64(copies.distinct_nodes),
            in_distinct_zones: copies.distinct_zones.map(to_f64),
            moved: to_f64(copies.moved),
        }
    }
}

impl From<&MissCurve> for MissesView {
    fn from(curve: &MissCurve) -> Self {
        let MissCurve { step_ms, misses, peak_per_second, total } = curve;
        Self { step_ms: *step_ms, per_step: misses.clone(), peak_per_second: *peak_per_second, total: *total }
    }
}

impl From<&HotKeys> for HotKeysView {
    fn from(hot: &HotKeys) -> Self {
        Self {
            hottest: to_f64(hot.hottest),
            keys: hot.keys,
            arity: hot.arity,
            requests: hot.requests,
            owner_alone: to_f64(hot.owner_alone),
            nodes_climb: to_f64(hot.nodes_climb),
            clients_climb_warm: to_f64(hot.clients_climb_warm),
            clients_climb_cold: to_f64(hot.clients_climb_cold),
            bound: to_f64(hot.bound),
        }
    }
}
