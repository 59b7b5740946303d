//! Compares hash families by the cost of a scaling event, for `slotkeeper compare`. The crate is deterministic and does
//! no I/O. Only rendezvous hashing and jump hashing use floating point, as their definitions require.
//!
//! Build a [`Scenario`] and a [`KeySample`], call [`evaluate()`] for each family, and pass the outcomes to
//! [`summarize`]. [`chart()`] renders the result as SVG.
//!
//! A node's *fair share* is the part of all keys or requests that corresponds to its weight. A *hot key* alone gets
//! more than one node's share of the requests.

mod comparison;
mod error;
mod key;
mod name;
mod fixed;
mod circle;
mod ownership;
mod placement;
mod families;
mod event;
mod sample;
mod scenario;
mod metrics;
mod recommendation;
mod evaluate;
mod chart;

pub use chart::chart;
pub use comparison::{
    Balance, Comparison, Evenness, Family, FamilyMetrics, FamilyOutcome, HotKeys, Millionths, MissCurve, PlacedNode,
    ReplicaMetrics, Takeover, ViewMetrics,
};
pub use error::HashingError;
pub use evaluate::{evaluate, summarize};
pub use event::{ScaleEvent, numbered, resized};
pub use key::Key;
pub use name::NodeName;
pub use placement::{ComparedNode, KeyMapping, preference};
pub use sample::{KEYS_MAX, KeySample, generate};
pub use scenario::{NODES_MAX, Options, Scenario};
use slotkeeper_core::domain::SlotTable;

use self::families::{anchor, bounded_load, jump, ketama, maglev, modulo, multi_probe, rendezvous, ring, slots};

/// Default limit on the number of points in a ring.
pub const POINTS_MAX: u64 = 1_000_000;

/// Parameters that apply only to some hash families.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FamilyTuning {
    /// Ring points per unit of node weight, for the `vnodes` and `bounded-load` families.
    pub points: u32,
    /// Maximum number of points in a ring.
    pub points_max: u64,
    /// How many ring positions the `multi-probe` family hashes each key to.
    pub probes: u32,
    /// The fraction by which the `bounded-load` family lets a node exceed its fair share of keys.
    pub epsilon: Millionths,
}

impl Default for FamilyTuning {
    /// Uses 160 ring points per unit of weight as nginx does, 21 probes as the multi-probe paper does, and an `epsilon`
    /// of 0.25.
    fn default() -> Self {
        Self { points: 160, points_max: POINTS_MAX, probes: 21, epsilon: Millionths(250_000) }
    }
}

/// Builds a family's placement over `members`. Only [`Family::Slots`] uses `table`, as its initial slot table.
///
/// # Errors
/// [`HashingError`] if the family does not support the members' weights or number.
pub fn build(
    family: Family,
    members: &[ComparedNode],
    tuning: FamilyTuning,
    table: Option<&SlotTable>,
) -> Result<Box<dyn KeyMapping>, HashingError> {
    Ok(match family {
        Family::Modulo => Box::new(modulo::Modulo::new(members)?),
        Family::Ring => Box::new(ring::Ring::plain(members)?),
        Family::VirtualNodes => Box::new(ring::Ring::weighted(members, tuning)?),
        Family::Ketama => Box::new(ketama::Ketama::new(members)?),
        Family::Rendezvous => Box::new(rendezvous::Rendezvous::new(members)),
        Family::Jump => Box::new(jump::Jump::new(members)?),
        Family::Maglev => Box::new(maglev::Maglev::new(members)?),
        Family::BoundedLoad => Box::new(bounded_load::BoundedLoad::new(members, tuning)?),
        Family::Anchor => Box::new(anchor::Anchor::new(members)?),
        Family::MultiProbe => Box::new(multi_probe::MultiProbe::new(members, tuning.probes)?),
        Family::Slots => Box::new(slots::Slots::new(members, table)?),
    })
}

#[cfg(test)]
mod tests;
