//! Slots, sets of slots, the slot table and per-slot statistics.

mod checksum;
mod numbers;
mod owner_list;
mod range;
mod set;
mod slot;
mod statistics;
mod table;

pub use numbers::SlotNumbers;
pub use owner_list::{differing_owners, owner_runs};
pub use range::SlotRange;
pub use set::{SlotSet, ranges_of};
pub use slot::{SLOT_COUNT, Slot, hash_tag};
pub use statistics::Statistics;
pub use table::{SlotTable, UNASSIGNED};
