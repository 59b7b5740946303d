//! One [`KeyMapping`](super::KeyMapping) implementation per hash family.
//!
//! A *hash family* is an algorithm that maps keys to nodes. `slotkeeper compare` measures how each handles a change of
//! the node list.

pub mod modulo;
pub mod ring;
pub mod ketama;
pub mod rendezvous;
pub mod jump;
pub mod maglev;
pub mod bounded_load;
pub mod anchor;
pub mod multi_probe;
pub mod slots;
