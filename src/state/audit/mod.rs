//! The audit log. Each record includes the hash of its predecessor, so modified, missing and inserted records are
//! detectable.
//!
//! Records contain typed events. Text is rendered when they are read, so rewording a message does not change any hash.

mod event;
mod moves;
mod names;
mod render;

pub use event::{ActionBatch, AuditEvent, ProposedPlan, RestoreSource, SettingChange};
pub use moves::{MoveCause, MovedSlots, Moves, MovingPlan};
pub use names::Names;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{Actor, ClusterName, Instant, TokenId, Version, hex};

/// Maximum number of events that a record keeps, which bounds its size. If a command has more, one further event,
/// `AuditEvent::Omitted`, counts the rest. The value follows from no other limit, but changing it changes the hashes
/// that a replay of the Raft log computes for such records.
const EVENTS_MAX: usize = 160;

/// An entry of the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// Consecutive sequence number, starting at 1.
    pub seq: u64,
    /// Time of the command.
    pub at: Instant,
    /// The principal that submitted the command.
    pub by: Actor,
    /// The operation name, such as `plan.approve`.
    pub action: String,
    /// The affected cluster.
    pub cluster: Option<ClusterName>,
    /// The id of the affected plan, node, shard, token or member.
    pub subject: Option<String>,
    /// The effects of the command, in order.
    pub events: Vec<AuditEvent>,
    /// The reason given by the operator.
    pub reason: Option<String>,
    /// The topology version after the command.
    pub version: Option<Version>,
    /// Hash of the previous record. Empty for the first record.
    pub previous: String,
    /// The hex SHA-256 of this record's other fields. See [`Self::compute_hash`].
    pub hash: String,
}

/// Identifies the last record of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditHead {
    /// The record's sequence number, or 0 if the log is empty.
    pub seq: u64,
    /// The record's hash, or an empty string if the log is empty.
    pub hash: String,
}

/// An audit record that failed verification.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("audit record {seq}: {reason}")]
pub struct BrokenChain {
    /// The sequence number stored in the record.
    pub seq: u64,
    /// Describes the mismatch.
    pub reason: String,
}

impl AuditHead {
    /// Verifies that `records` continue the hash chain from this head, and returns the new head. To verify the entire
    /// log, call this on `AuditHead::default()`.
    ///
    /// # Errors
    /// Returns [`BrokenChain`] for the first invalid record.
    pub fn verify<'a>(&self, records: impl IntoIterator<Item = &'a AuditRecord>) -> Result<Self, BrokenChain> {
        let mut head = self.clone();
        for record in records {
            let broken = |reason: String| Err(BrokenChain { seq: record.seq, reason });
            if record.seq != head.seq + 1 {
                return broken(format!("expected sequence number {}", head.seq + 1));
            }
            if record.previous != head.hash {
                return broken(format!("previous hash is {:?}, expected {:?}", record.previous, head.hash));
            }
            let hash = record.compute_hash();
            if record.hash != hash {
                return broken(format!("stored hash is {}, computed {hash}", record.hash));
            }
            head = Self { seq: record.seq, hash };
        }
        Ok(head)
    }

    /// Fills in the record's sequence number and hashes, and advances the head.
    pub(super) fn append(&mut self, mut record: AuditRecord) -> AuditRecord {
        record.events = AuditEvent::limit(record.events, EVENTS_MAX);
        record.seq = self.seq + 1;
        record.previous = std::mem::take(&mut self.hash);
        record.hash = record.compute_hash();
        *self = Self { seq: record.seq, hash: record.hash.clone() };
        record
    }
}

impl AuditRecord {
    /// Renders the events as one line of text. The wording may change between versions.
    #[must_use]
    pub fn summary(&self) -> String {
        let names = self.names();
        let effects = self.events.iter().filter(|event| !matches!(event, AuditEvent::Names(_)));
        effects.map(|event| event.describe(&names)).collect::<Vec<_>>().join("; ")
    }

    /// Returns the addresses that the record has for its IDs. One from before command version 18 has none.
    #[must_use]
    pub fn names(&self) -> Names {
        let names = self.events.iter().find_map(|event| match event {
            AuditEvent::Names(names) => Some(names.clone()),
            _ => None,
        });
        names.unwrap_or_default()
    }

    /// Returns the events as a JSON array with sorted object keys.
    #[must_use]
    pub fn events_json(&self) -> serde_json::Value {
        to_sorted_json(&self.events)
    }

    /// Computes the hex SHA-256 of all fields except `hash`.
    ///
    /// Each field is encoded as a presence byte, a 64-bit big-endian length and its text. The text of the principal and
    /// of the events is JSON with sorted keys and without whitespace. The constant `slotkeeper.audit.1` comes first,
    /// encoded like a field. It names version 1 of this encoding, and is not stored in the record.
    #[must_use]
    pub fn compute_hash(&self) -> String {
        let mut hash = Sha256::new();
        let mut field = |text: Option<&str>| {
            hash.update([u8::from(text.is_some())]);
            let text = text.unwrap_or_default();
            hash.update((text.len() as u64).to_be_bytes());
            hash.update(text);
        };
        field(Some("slotkeeper.audit.1"));
        field(Some(&self.previous));
        field(Some(&self.seq.to_string()));
        field(Some(&self.at.0.to_string()));
        field(Some(&to_sorted_json(&self.by.principal).to_string()));
        field(Some(self.by.role.as_str()));
        field(self.by.token.as_ref().map(TokenId::as_str));
        field(Some(&self.action));
        field(self.cluster.as_ref().map(ClusterName::as_str));
        field(self.subject.as_deref());
        field(Some(&self.events_json().to_string()));
        field(self.reason.as_deref());
        field(self.version.map(|version| version.to_string()).as_deref());
        hex(&hash.finalize())
    }
}

fn to_sorted_json(value: &impl Serialize) -> serde_json::Value {
    let mut json = serde_json::json!(value);
    json.sort_all_objects();
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(length: u64) -> Vec<AuditRecord> {
        let mut head = AuditHead::default();
        (0..length)
            .map(|n| {
                head.append(AuditRecord {
                    seq: 0,
                    at: Instant(1000 + n),
                    by: Actor::system("test"),
                    action: "plan.approve".to_owned(),
                    cluster: None,
                    subject: Some(format!("p-{n}")),
                    events: vec![AuditEvent::RolloutStarted { actions: 2, slots: 20 }],
                    reason: None,
                    version: None,
                    previous: String::new(),
                    hash: String::new(),
                })
            })
            .collect()
    }

    #[test]
    fn intact_chain_verifies_in_segments() {
        let records = chain(5);
        let middle = AuditHead::default().verify(&records[..2]).unwrap();
        let end = middle.verify(&records[2..]).unwrap();
        assert_eq!(end, AuditHead { seq: 5, hash: records[4].hash.clone() });
    }

    #[test]
    fn tampering_is_detected() {
        let tamper: [fn(&mut Vec<AuditRecord>); 6] = [
            |records| records[2].events[0] = AuditEvent::RolloutStarted { actions: 2, slots: 21 },
            |records| records[2].reason = Some(String::new()),
            |records| records[2].by.principal = Actor::system("mallory").principal,
            |records| records.swap(1, 2),
            |records| drop(records.remove(2)),
            |records| {
                records[2].at.0 += 1;
                records[2].hash = records[2].compute_hash();
            },
        ];
        for tamper in tamper {
            let mut records = chain(5);
            tamper(&mut records);
            AuditHead::default().verify(&records).expect_err("tampered");
        }
    }

    #[test]
    fn excess_events_are_replaced_by_a_count() {
        let events = vec![AuditEvent::PlanRejected; EVENTS_MAX + 3];
        let record = AuditHead::default().append(AuditRecord { events, ..chain(1).remove(0) });
        assert_eq!(record.events[EVENTS_MAX..], [AuditEvent::Omitted { count: 3 }]);
        AuditHead::default().verify([&record]).unwrap();
    }

    /// The expected value was computed independently with Python's `hashlib`, using the encoding documented on
    /// [`AuditRecord::compute_hash`].
    #[test]
    fn hash_matches_golden_value() {
        assert_eq!(chain(1)[0].hash, "e7c1e3bc1fcd81febb9303431a8fc5ceb181d80123364135b00e81a6aa2cb94c");
    }
}
