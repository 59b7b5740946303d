//! The reasons why a hash family cannot handle a list of nodes, or why a comparison fails.
//!
//! An error of one family does not end the comparison. It is reported as the outcome of that family.

use slotkeeper_core::domain::Invalid;
use slotkeeper_planner::PlanError;

use crate::{Family, NodeName};

/// Why a comparison failed: the scenario is invalid, or a hash family does not support it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HashingError {
    /// The family requires equal weights.
    #[error(
        "{family} does not support weights, but {heavier} has {heaviest} and {lighter} has {lightest}; use \
         equal weights, or vnodes, rendezvous, maglev or slots"
    )]
    WeightsUnsupported {
        /// The family.
        family: Family,
        /// A node with the higher weight.
        heavier: NodeName,
        /// The weight of `heavier`.
        heaviest: u32,
        /// A node with the lower weight.
        lighter: NodeName,
        /// The weight of `lighter`.
        lightest: u32,
    },
    /// Jump consistent hashing can remove only the last node in the list.
    #[error("jump can only remove the last node ({last}), not {leaving}")]
    NotLastNode {
        /// The node to remove.
        leaving: NodeName,
        /// The last node.
        last: NodeName,
    },
    /// The hash ring would have more points (virtual nodes) than allowed.
    #[error("{family} would need {points} points, more than {max}: lower the weights or the points per unit of weight")]
    TooManyPoints {
        /// The family.
        family: Family,
        /// The required number of points.
        points: u64,
        /// The limit.
        max: u64,
    },
    /// The hash family's lookup table is too small for this many nodes.
    #[error("{family} supports at most {capacity} nodes, got {nodes}")]
    CapacityExceeded {
        /// The family.
        family: Family,
        /// The maximum node count.
        capacity: usize,
        /// The requested node count.
        nodes: usize,
    },
    /// An input value is invalid.
    #[error("{0}")]
    Invalid(#[from] Invalid),
    /// The slot planner could not plan the requested node changes.
    #[error("slots: {0}")]
    Plan(#[from] PlanError),
}
