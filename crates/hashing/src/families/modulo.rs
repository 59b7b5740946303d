//! Hash modulo the node count. Adding one node moves nearly every key.
//!
//! This is one of the key placement algorithms that `slotkeeper compare` measures.

use crate::Family;
use crate::error::HashingError;
use crate::key::Key;
use crate::ownership::Ownership;
use crate::placement::{Member, Placement, bytes_of, require_equal_weights};

#[derive(Clone, Debug)]
pub struct Modulo {
    nodes: Vec<u16>,
}

impl Modulo {
    pub fn new(members: &[Member]) -> Result<Self, HashingError> {
        require_equal_weights(Family::Modulo, members)?;
        Ok(Self { nodes: members.iter().map(|member| member.id).collect() })
    }
}

impl Placement for Modulo {
    fn owner(&self, key: &Key) -> u16 {
        let count = u64::try_from(self.nodes.len()).expect("the node count fits in u64");
        self.nodes[usize::try_from(key.hash % count).expect("a node index fits in usize")]
    }

    fn with_members(&self, members: &[Member]) -> Result<Box<dyn Placement>, HashingError> {
        Ok(Box::new(Self::new(members)?))
    }

    fn ownership(&self) -> Option<Ownership> {
        Some(Ownership::Table(self.nodes.clone()))
    }

    fn memory_bytes(&self) -> u64 {
        bytes_of(&self.nodes)
    }
}
