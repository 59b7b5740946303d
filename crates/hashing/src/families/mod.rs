//! One [`KeyMapping`](super::KeyMapping) implementation per hash family.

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
