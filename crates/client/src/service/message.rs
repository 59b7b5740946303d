//! The requests to a node, and its replies.

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Address, ShardId, SlotRange};
use slotkeeper_core::wire::Fence;

use super::log::{Entry, Position};
use super::store::Record;

/// The limit on the size of a key and its value.
pub const RECORD_BYTES_MAX: usize = 4 << 20;
/// The size of the request bodies that a server must accept at [`super::PATH`].
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// A page or an entry ends with the record that reaches one of these limits.
pub const PAGE_RECORDS_MAX: u16 = 256;
pub const PAGE_BYTES_MAX: usize = 1 << 20;

/// Why a node has not served a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Another node serves the key. The request had no effect.
    #[error("the key is served by {0}")]
    Redirect(Address),
    /// The slot is changing its owner, or the shard lacks a node. The request had no effect.
    #[error("the key is not served at the moment")]
    Retry,
    /// The write was not confirmed. It may or may not take effect.
    #[error("the write was not confirmed, and may still take effect")]
    InDoubt,
    /// The record exceeds [`RECORD_BYTES_MAX`]. The request had no effect.
    #[error("the key and its value exceed {RECORD_BYTES_MAX} bytes")]
    TooLarge,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Message {
    /// The address to which the step was sent.
    pub node: Address,
    /// The fencing number of the claim, or the term of the primary that sends `replicate`.
    pub fence: Fence,
    #[serde(flatten)]
    pub step: Step,
}

/// A mover sends all steps but the last two, which a primary sends.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    Assign { ranges: Vec<SlotRange> },
    Inspect { ranges: Vec<SlotRange> },
    Export { ranges: Vec<SlotRange>, to: ShardId, held: Vec<SlotRange> },
    Read,
    Write { page: Page },
    Reset,
    Copy { to: Address },
    Ready,
    Fill { position: Position, entry: Option<Box<Entry>>, records: Vec<Record>, last: bool },
    Replicate { shard: ShardId, primary: Address, position: Position, entry: Option<Box<Entry>> },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Page {
    pub number: u64,
    pub ranges: Vec<SlotRange>,
    pub records: Vec<Record>,
    pub last: bool,
}

/// The reply to any step. The fields of other steps have their defaults.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    pub held: Vec<SlotRange>,
    pub page: Option<Page>,
    pub keys: u32,
    pub bytes: u64,
    pub last: bool,
    /// The last entry of a replica that is ahead of its primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ahead: Option<Box<Entry>>,
}

impl Reply {
    pub fn count(records: &[Record], last: bool) -> Self {
        let bytes = records.iter().map(|record| record.count_bytes() as u64).sum();
        Self { keys: u32::try_from(records.len()).unwrap_or(u32::MAX), bytes, last, ..Self::default() }
    }
}
