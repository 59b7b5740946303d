//! Hash modulo the node count. Adding one node moves nearly every key.

use crate::Family;
use crate::error::HashingError;
use crate::key::Key;
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, bytes_of, require_equal_weights};

#[derive(Clone, Debug)]
pub struct Modulo {
    nodes: Vec<u16>,
}

impl Modulo {
    pub fn new(members: &[ComparedNode]) -> Result<Self, HashingError> {
        require_equal_weights(Family::Modulo, members)?;
        Ok(Self { nodes: members.iter().map(|member| member.id).collect() })
    }
}

impl KeyMapping for Modulo {
    fn owner(&self, key: &Key) -> u16 {
        let count = u64::try_from(self.nodes.len()).expect("the node count fits in u64");
        self.nodes[usize::try_from(key.hash % count).expect("a node index fits in usize")]
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(Self::new(members)?))
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        Some(KeySpaceOwners::Table(self.nodes.clone()))
    }

    fn memory_bytes(&self) -> u64 {
        bytes_of(&self.nodes)
    }
}
