//! The applications' records, the commands on them, and what their replies mean. This module is pure.

use std::fmt;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail};
use rand::RngExt as _;
use serde_json::Value as Json;
use slotkeeper_test_support::redis::client::slot_of;

use crate::draw::{Random, pick};
use crate::history::{Allowance, Effect, Observation, Operation, Period, Value, find_anomaly, overlap};
use crate::layout::SLOTS;

/// Each application has a record in every 32 slots, so it has some in each move.
const SPREAD_RECORDS: usize = 2048;
const CROWDED_SLOTS: usize = 16;
/// This is coprime with [`CROWDED_SLOTS`], so that successive large values jump between the shards.
const CROWDED_SLOT_STRIDE: usize = 5;
/// These need more than one batch, so the slot stays half-moved for several round trips.
pub const RECORDS_PER_CROWDED_SLOT: usize = 200;
const SMALL_KINDS: [Kind; 5] = [Kind::Counter, Kind::Hash, Kind::Document, Kind::Counter, Kind::Pair];
/// About how many keys the cluster has. A pair has two.
pub const KEYS: usize =
    (SPREAD_RECORDS + CROWDED_SLOTS * RECORDS_PER_CROWDED_SLOT) * (SMALL_KINDS.len() + 1) / SMALL_KINDS.len();
/// This exceeds the 1 MiB of a batch, and nearly fills a size class of the servers' allocator.
pub const LARGE_VALUE_BYTES: usize = 1_300_000;

const INITIAL_VALUE: i64 = 1000;
const FIELDS: [&str; 2] = ["a", "b"];
/// This is long enough that a slow snapshot keeps filling its buffer. Otherwise, the replica would hear nothing until
/// `repl-timeout`.
const DOCUMENT: &str = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ\
    ZYXWVUTSRQPONMLKJIHGFEDCBAzyxwvutsrqponmlkjihgfedcba9876543210";
/// No document expires during a seed, but the `volatile-` policies can evict it.
const DOCUMENT_TTL_SECONDS: u32 = 86_400;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    /// A hash of two counters.
    Hash,
    /// Two keys that multi-key commands read and write together.
    Pair,
    /// A string with a TTL that is only read.
    Document,
    /// A large bitmap that ends with a counter. A write does not change its size.
    Large,
}

/// A command on a record. A `field` is the index of one of its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Read,
    Increment { field: usize },
    Replace(i64),
    DeleteField { field: usize },
    Delete,
}

/// A command with its result.
pub struct Call {
    pub action: Action,
    /// The reply, or the error that the library raised.
    pub result: Result<Json, String>,
    /// How often the library sent the command without getting an answer.
    pub unanswered_attempts: usize,
    pub period: Period,
}

/// One or two values in one slot, with the commands on them since they were last judged.
pub struct Record {
    pub kind: Kind,
    pub slot: u16,
    pub key: String,
    initial: Vec<Value>,
    pub calls: Vec<Call>,
}

/// Returns the records of a seed.
pub fn list_records(large_values: usize) -> Vec<Record> {
    let mut tags = vec![None; SLOTS];
    let mut candidates = 0_u32..;
    let spread = |count: usize| (0..count).map(move |index| (2 * index + 1) * SLOTS / (2 * count));
    let crowded = spread(CROWDED_SLOTS).flat_map(|slot| [slot; RECORDS_PER_CROWDED_SLOT]);
    let small = spread(SPREAD_RECORDS).chain(crowded).zip(SMALL_KINDS.into_iter().cycle());
    // A sample easily misses a large value in a crowded slot.
    let buried = spread(CROWDED_SLOTS).cycle().step_by(CROWDED_SLOT_STRIDE).take(large_values / 2);
    let large = spread(large_values / 2).chain(buried).map(|slot| (slot, Kind::Large));
    let mut records = Vec::new();
    for (slot, kind) in small.chain(large) {
        let tag = loop {
            if let Some(tag) = tags[slot] {
                break tag;
            }
            let tag = candidates.next().expect("every slot has a tag");
            tags[usize::from(slot_of(tag.to_string().as_bytes()))].get_or_insert(tag);
        };
        records.push(Record::new(kind, format!("{{{tag}}}:{kind:?}:{}", records.len()).to_lowercase()));
    }
    records
}

impl Record {
    pub fn new(kind: Kind, key: String) -> Self {
        let count = if matches!(kind, Kind::Hash | Kind::Pair) { FIELDS.len() } else { 1 };
        Self { kind, slot: slot_of(key.as_bytes()), key, initial: vec![Some(INITIAL_VALUE); count], calls: Vec::new() }
    }

    /// Returns the commands of one use. A read precedes each write that could otherwise cover up a wrong value.
    pub fn draw_actions(&self, random: &mut Random) -> Vec<Action> {
        use Action::{Delete, DeleteField, Read};

        let field = random.random_range(0..self.initial.len());
        let increment = Action::Increment { field };
        let replace = Action::Replace(INITIAL_VALUE * random.random_range(2..1_000_000));
        let uses: &[&[Action]] = match self.kind {
            Kind::Counter => &[&[Read], &[increment], &[increment], &[replace], &[Delete]],
            Kind::Hash => &[&[Read], &[increment], &[increment], &[Read, DeleteField { field }], &[Read, Delete]],
            Kind::Pair => &[&[Read], &[Read, replace]],
            Kind::Document => &[&[Read]],
            Kind::Large => &[&[Read], &[increment]],
        };
        pick(random, uses).to_vec()
    }

    /// Returns the command that creates the record, with spaces between its words.
    pub fn format_creation(&self) -> String {
        self.format_command(Action::Replace(INITIAL_VALUE))
    }

    /// Returns the command of an action, with spaces between its words.
    pub fn format_command(&self, action: Action) -> String {
        let key = &self.key;
        let [a, b] = FIELDS;
        let offset_bits = 8 * (LARGE_VALUE_BYTES - size_of::<i64>());
        match (self.kind, action) {
            (Kind::Counter | Kind::Document, Action::Read) => format!("GET {key}"),
            (Kind::Counter, Action::Increment { .. }) => format!("INCR {key}"),
            (Kind::Counter, Action::Replace(value)) => format!("GETSET {key} {value}"),
            (Kind::Counter, Action::Delete) => format!("GETDEL {key}"),
            (Kind::Hash, Action::Read) => format!("HMGET {key} {a} {b}"),
            (Kind::Hash, Action::Increment { field }) => format!("HINCRBY {key} {} 1", FIELDS[field]),
            (Kind::Hash, Action::Replace(value)) => format!("HSET {key} {a} {value} {b} {value}"),
            (Kind::Hash, Action::DeleteField { field }) => format!("HDEL {key} {}", FIELDS[field]),
            (Kind::Hash, Action::Delete) => format!("DEL {key}"),
            (Kind::Pair, Action::Read) => format!("MGET {key}:{a} {key}:{b}"),
            (Kind::Pair, Action::Replace(value)) => format!("MSET {key}:{a} {value} {key}:{b} {value}"),
            (Kind::Document, Action::Replace(value)) => format!("SETEX {key} {DOCUMENT_TTL_SECONDS} {DOCUMENT}{value}"),
            (Kind::Large, Action::Read) => format!("BITFIELD_RO {key} GET i64 {offset_bits}"),
            (Kind::Large, Action::Increment { .. }) => format!("BITFIELD {key} INCRBY i64 {offset_bits} 1"),
            (Kind::Large, Action::Replace(value)) => format!("BITFIELD {key} SET i64 {offset_bits} {value}"),
            (kind, _) => unreachable!("no application draws {action:?} for a {kind:?}"),
        }
    }

    /// Returns the index of the first call that `allowance` does not explain. Fails if a reply is malformed.
    pub fn find_anomaly(&self, allowance: &Allowance) -> Result<Option<usize>> {
        let mut anomalies = Vec::new();
        for (field, &initial) in self.initial.iter().enumerate() {
            let operations: Vec<_> =
                self.calls.iter().map(|call| self.interpret(call, field)).collect::<Result<_>>()?;
            anomalies.extend(find_anomaly(initial, &operations, allowance));
        }
        Ok(anomalies.into_iter().min())
    }

    /// Returns what a call has done to one of the values.
    fn interpret(&self, call: &Call, own_field: usize) -> Result<Operation> {
        let (effect, is_affected) = match call.action {
            Action::Increment { field } | Action::DeleteField { field } if field != own_field => (Effect::Read, false),
            Action::Read => (Effect::Read, true),
            Action::Increment { .. } => (Effect::Increment, true),
            Action::Replace(value) => (Effect::Store(Some(value)), true),
            Action::DeleteField { .. } | Action::Delete => (Effect::Store(None), true),
        };
        let observe = |reply: &Json| {
            anyhow::Ok(match (self.kind, call.action) {
                (_, Action::Increment { .. }) => Observation::After(self.decode(reply, own_field)?),
                (_, Action::Read) | (Kind::Counter, _) => Observation::Before(self.decode(reply, own_field)?),
                (_, Action::DeleteField { .. }) => Observation::Existed(*reply != 0),
                (_, Action::Delete) if *reply == 0 => Observation::Existed(false),
                // A `DEL` that finds a hash does not say which of its fields existed.
                (_, Action::Delete | Action::Replace(_)) => Observation::Nothing,
            })
        };
        let observation = call.result.as_ref().ok().filter(|_| is_affected).map(observe).transpose()?;
        let unanswered_attempts = call.unanswered_attempts;
        Ok(Operation { effect, observation, unanswered_attempts, period: call.period.clone() })
    }

    fn decode(&self, reply: &Json, field: usize) -> Result<Value> {
        let malformed = || format!("{self} has the malformed value {reply}");
        let prefix = if self.kind == Kind::Document { DOCUMENT } else { "" };
        let number = match reply {
            Json::Array(items) => return self.decode(items.get(field).with_context(malformed)?, field),
            Json::Null => return Ok(None),
            // A missing bitmap reads as zeros.
            _ if self.kind == Kind::Large && *reply == 0 => return Ok(None),
            Json::String(text) => text.strip_prefix(prefix).and_then(|digits| digits.parse().ok()),
            _ => reply.as_i64(),
        };
        number.map(Some).with_context(malformed)
    }

    /// Returns whether the reply to a read has none of the record's values. Fails if the reply is malformed.
    pub fn is_missing(&self, reply: &Json) -> Result<bool> {
        for field in 0..self.initial.len() {
            if self.decode(reply, field)?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub fn is_written_during(&self, period: &Period) -> bool {
        self.calls.iter().any(|call| call.action != Action::Read && overlap(&call.period, period))
    }

    pub fn has_unanswered_write(&self) -> bool {
        self.calls.iter().any(|call| call.action != Action::Read && call.unanswered_attempts > 0)
    }

    /// Starts a new history from the last call, which must be a successful read.
    pub fn restart_history(&mut self) -> Result<()> {
        let Some(Call { action: Action::Read, result: Ok(reply), .. }) = self.calls.pop() else {
            bail!("the history of {self} does not end with a read");
        };
        self.initial = (0..self.initial.len()).map(|field| self.decode(&reply, field)).collect::<Result<_>>()?;
        self.calls.clear();
        Ok(())
    }

    /// Returns the history with one call per line, and marks the call with the index `anomaly`.
    pub fn format_history(&self, anomaly: usize) -> String {
        let mut lines = vec![format!("{self}, from {}:", Json::from(self.initial.clone()))];
        for (index, Call { action, result, unanswered_attempts, period }) in self.calls.iter().enumerate() {
            let mark = if index == anomaly { "=>" } else { "  " };
            let time = humantime::format_rfc3339_millis(SystemTime::now() - period.start.elapsed());
            let command = self.format_command(*action);
            let result = result.as_ref().map_or_else(String::clone, Json::to_string).replace(DOCUMENT, "...");
            let duration = period.end - period.start;
            let details = format!("{duration:.0?}, {unanswered_attempts} unanswered");
            lines.push(format!("{mark} [{time}] {command} -> {result} ({details})"));
        }
        lines.join("\n")
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in slot {}", self.key, self.slot)
    }
}

#[cfg(test)]
pub mod tests {
    use serde_json::json;

    use super::*;
    use crate::history::tests::span;

    /// Returns a record in slot 12182. A reply that starts with `Error` is an error, and a timeout has no answer.
    pub fn replay(kind: Kind, calls: &[(Action, Json)]) -> Record {
        let mut record = Record::new(kind, "foo".to_owned());
        for ((action, reply), index) in calls.iter().zip(0..) {
            let error = reply.as_str().filter(|text| text.starts_with("Error"));
            let result = error.map_or_else(|| Ok(reply.clone()), |error| Err(error.to_owned()));
            let unanswered_attempts = usize::from(error == Some("Error: timeout"));
            record.calls.push(Call { action: *action, result, unanswered_attempts, period: span(index, index) });
        }
        record
    }

    #[test]
    fn each_kind_shows_a_wrong_value() {
        use Action::{Delete, DeleteField, Increment, Read, Replace};

        let histories = [
            (Kind::Counter, [(Replace(5), json!("1000")), (Delete, json!("1000"))]),
            (Kind::Counter, [(Delete, json!("Error: CLUSTERDOWN The cluster is down")), (Read, json!(null))]),
            (Kind::Hash, [(Increment { field: 0 }, json!(1001)), (Read, json!(["1001", null]))]),
            (Kind::Hash, [(DeleteField { field: 1 }, json!(1)), (Delete, json!(0))]),
            (Kind::Hash, [(Delete, json!(1)), (DeleteField { field: 1 }, json!(1))]),
            (Kind::Pair, [(Replace(5), json!("OK")), (Read, json!(["5", "1000"]))]),
            (Kind::Document, [(Read, json!(format!("{DOCUMENT}1000"))), (Read, json!(null))]),
            (Kind::Large, [(Increment { field: 0 }, json!([1001])), (Read, json!([0]))]),
        ];
        for (kind, calls) in histories {
            assert_eq!(replay(kind, &calls).find_anomaly(&Allowance::default()).unwrap(), Some(1), "{calls:?}");
        }
    }

    #[test]
    fn each_kind_shows_that_it_is_missing() {
        let replies = [
            (Kind::Counter, json!(null), json!("0")),
            (Kind::Hash, json!([null, null]), json!([null, "1000"])),
            (Kind::Pair, json!([null, null]), json!(["1000", null])),
            (Kind::Document, json!(null), json!(format!("{DOCUMENT}1000"))),
            (Kind::Large, json!([0]), json!([1000])),
        ];
        for (kind, missing, present) in replies {
            let record = Record::new(kind, "foo".to_owned());
            assert!(record.is_missing(&missing).unwrap(), "{kind:?}");
            assert!(!record.is_missing(&present).unwrap(), "{kind:?}");
        }
    }

    #[test]
    fn a_write_that_timed_out_may_have_run() {
        let record = replay(Kind::Counter, &[(Action::Delete, json!("Error: timeout")), (Action::Read, json!(null))]);
        assert_eq!(record.find_anomaly(&Allowance::default()).unwrap(), None);
    }
}
