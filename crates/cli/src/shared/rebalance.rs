//! The values of `--rebalance`, and their translation to the planner's goal and its tolerance.

use clap::ValueEnum;
use slotkeeper_core::domain::{Goal, LoadMetric, Tolerance};

/// What a rebalance evens out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Measure {
    Slots,
    Keys,
    Memory,
    Ops,
}

impl Measure {
    /// Returns the goal that balances this measure within `tolerance`, or within its default tolerance.
    #[must_use]
    pub fn goal(self, tolerance: Option<Tolerance>) -> Goal {
        let metric = match self {
            // By default, slots are balanced exactly. A load cannot be, because a slot is never split.
            Self::Slots => return Goal::Balance { tolerance: tolerance.unwrap_or_default() },
            Self::Keys => LoadMetric::Keys,
            Self::Memory => LoadMetric::Bytes,
            Self::Ops => LoadMetric::Ops,
        };
        Goal::BalanceLoad { metric, tolerance: tolerance.unwrap_or(Tolerance::LOAD_DEFAULT) }
    }
}
