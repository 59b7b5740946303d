//! The interface to a service's data.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Slot, SlotRange};

/// An error of a [`Store`], or of a request to another process.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The data of one server: records that are ordered by slot and key, and one opaque state.
pub trait Store: Send + Sync + 'static {
    /// Returns the value of a key.
    fn get(&self, slot: Slot, key: &[u8]) -> impl Future<Output = Result<Option<Vec<u8>>, Error>> + Send;

    /// Returns the first `limit` records of `range` in the order of their slots and the bytes of their keys. In the
    /// first slot of `range`, skips the keys that are less than `from`.
    fn scan(
        &self,
        range: SlotRange,
        from: &[u8],
        limit: u16,
    ) -> impl Future<Output = Result<Vec<Record>, Error>> + Send;

    /// Applies all of `batch` or none of it. Returns once the result would survive a power failure.
    fn commit(&self, batch: Batch<'_>) -> impl Future<Output = Result<(), Error>> + Send;

    /// Returns the [`Batch::state`] of the last commit, or `None` if the store is new.
    fn load_state(&self) -> impl Future<Output = Result<Option<Vec<u8>>, Error>> + Send;
}

/// One transaction of a [`Store`]. Its fields apply in this order.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// The slots whose records to delete.
    pub cleared: &'a [SlotRange],
    /// The records to replace or delete.
    pub records: &'a [Record],
    /// The new state.
    pub state: &'a [u8],
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "EncodedRecord", into = "EncodedRecord")]
pub struct Record {
    /// The key.
    pub key: Vec<u8>,
    /// The value, or `None` if the key is deleted.
    pub value: Option<Vec<u8>>,
}

impl Record {
    /// Returns the slot of the key.
    #[must_use]
    pub fn slot(&self) -> Slot {
        crate::slot_of_key(&self.key)
    }

    pub(super) fn count_bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Vec::len)
    }
}

/// A key and a value in Base64.
#[derive(Serialize, Deserialize)]
struct EncodedRecord(String, Option<String>);

impl From<Record> for EncodedRecord {
    fn from(record: Record) -> Self {
        Self(BASE64_STANDARD.encode(record.key), record.value.map(|value| BASE64_STANDARD.encode(value)))
    }
}

impl TryFrom<EncodedRecord> for Record {
    type Error = base64::DecodeError;
    fn try_from(EncodedRecord(key, value): EncodedRecord) -> Result<Self, Self::Error> {
        Ok(Self {
            key: BASE64_STANDARD.decode(key)?,
            value: value.map(|text| BASE64_STANDARD.decode(text)).transpose()?,
        })
    }
}
