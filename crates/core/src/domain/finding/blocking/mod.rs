//! Decides which *drift*, a difference between the Redis nodes and the recorded topology, prevents which operation.
//!
//! Each operation has a file with its rules. [`FindingCode`](super::FindingCode) explains the kinds of drift.

mod completion;
mod maintenance;
mod start;

pub use self::start::PlanEffects;
use crate::domain::{Drift, NodeId, Topology};

/// Something that drift can prevent.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    /// The start of a plan.
    Start(&'a PlanEffects<'a>),
    /// The maintenance of a node.
    Maintenance(&'a Topology),
    /// The final check of a plan whose actions have produced this topology.
    Completion(&'a Topology),
}

impl Drift {
    /// Returns whether `operation` must wait until this finding is resolved. Drift blocks every operation for which it
    /// is not known to be harmless.
    #[must_use]
    pub fn blocks(&self, operation: Operation<'_>) -> bool {
        match operation {
            Operation::Start(effects) => self.blocks_start(effects),
            Operation::Maintenance(topology) => self.blocks_maintenance(topology),
            Operation::Completion(topology) => self.blocks_completion(topology),
        }
    }

    fn is_about(&self, node: &NodeId) -> bool {
        self.node.as_ref() == Some(node)
    }
}
