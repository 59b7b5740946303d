//! The checks of a plan, and acknowledgements.
//!
//! Each check is one line of the plan's review. Some warnings must be acknowledged by name. For example, if the check
//! `big-key` needs an acknowledgement, the approver must pass `--ack big-key`. A rollout can also stop and ask for an
//! acknowledgement before it gives up data. An [`Ack`] is the parsed form of what the operator passes to `--ack`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::text::quote;
use crate::domain::{FindingCode, Invalid, NodeId, Remedy, Risk};

/// The severity of a check result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckLevel {
    /// The check passed.
    Ok,
    /// The plan can start but needs the reviewer's attention.
    Warn,
    /// The plan cannot start.
    Fail,
}

/// One line of a review. It sums up one or more [findings](crate::domain::Finding) with the same code.
///
/// A plan stores this and not the findings, so that every release shows the text that was approved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The code of the findings.
    pub name: FindingCode,
    /// The severity.
    pub level: CheckLevel,
    /// What was found.
    pub text: String,
    /// Whether a reviewer must explicitly acknowledge this result to approve the plan.
    pub needs_ack: bool,
    /// The conditions on the servers that the acknowledgement accepts, such as `Risk::NoReplica` for one target shard.
    /// It does not accept the same condition on another shard. Empty if the result follows from the plan alone, and not
    /// from the state of the servers.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub risks: BTreeSet<Risk>,
    /// The affected nodes, as [`Finding::nodes`](crate::domain::Finding::nodes) names them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// What the operator can do about the findings, which the CLI and the API show as a hint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
}

impl Check {
    /// Creates a passed check.
    #[must_use]
    pub fn ok(name: FindingCode, text: impl Into<String>) -> Self {
        Self {
            name,
            level: CheckLevel::Ok,
            text: text.into(),
            needs_ack: false,
            risks: BTreeSet::new(),
            nodes: Vec::new(),
            remedy: None,
        }
    }

    /// Creates a warning.
    #[must_use]
    pub fn warn(name: FindingCode, text: impl Into<String>) -> Self {
        Self { level: CheckLevel::Warn, ..Self::ok(name, text) }
    }

    /// Creates a warning that a reviewer must acknowledge.
    #[must_use]
    pub fn ack(name: FindingCode, text: impl Into<String>) -> Self {
        Self { needs_ack: true, ..Self::warn(name, text) }
    }

    /// Limits the acknowledgement to `risks`.
    #[must_use]
    pub fn with_risks(self, risks: impl IntoIterator<Item = Risk>) -> Self {
        Self { risks: risks.into_iter().collect(), ..self }
    }

    /// Creates a failed check.
    #[must_use]
    pub fn fail(name: FindingCode, text: impl Into<String>) -> Self {
        Self { level: CheckLevel::Fail, ..Self::ok(name, text) }
    }
}

/// An operator's acceptance of a risk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Ack {
    /// Accepts the result of a check. Written as the name of the check.
    Check(FindingCode),
    /// `keys-lost-N` lets a rollout go on after it has reported that keys may be lost. N is the number of such reports,
    /// not of keys, and must be exact. If the operator reads two reports and a third one arrives, `keys-lost-2` does
    /// not accept them.
    KeysLost(usize),
    /// `lost-node:ID` lets a rollout take slots from that node while it is unreachable, which loses the node's keys in
    /// those slots. In a request, the id may be an unambiguous prefix.
    LostNode(NodeId),
    /// `discard-values:ID` decides a conflict: where a key exists on two nodes with different values, the rollout may
    /// delete the value on that node. In a request, the id may be an unambiguous prefix.
    DiscardValues(NodeId),
    /// `hidden-keys` lets a rollout undo the move of a slot that has some keys on the target already and cannot be
    /// finished. The source then stops sending clients to the target with `ASK`, so those keys read as missing until
    /// they have been moved back.
    HiddenKeys,
}

impl Ack {
    /// Returns the node whose data the acknowledgement gives up.
    #[must_use]
    pub const fn node(&self) -> Option<&NodeId> {
        match self {
            Self::LostNode(node) | Self::DiscardValues(node) => Some(node),
            Self::Check(_) | Self::KeysLost(_) | Self::HiddenKeys => None,
        }
    }

    /// Returns whether a running action can stop and wait for this acknowledgement, such as one that has met a big key.
    /// The others belong to an approval, or to the rollout as a whole.
    #[must_use]
    pub const fn answers_action(&self) -> bool {
        matches!(self, Self::LostNode(_) | Self::DiscardValues(_) | Self::HiddenKeys)
            || matches!(self, Self::Check(FindingCode::BigKey | FindingCode::Memory))
    }
}

const HIDDEN_KEYS: &str = "hidden-keys";
const KEYS_LOST_PREFIX: &str = "keys-lost-";
const DISCARD_VALUES_PREFIX: &str = "discard-values:";
const LOST_NODE_PREFIX: &str = "lost-node:";

impl fmt::Display for Ack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Check(name) => write!(f, "{name}"),
            Self::HiddenKeys => f.write_str(HIDDEN_KEYS),
            Self::KeysLost(reports) => write!(f, "{KEYS_LOST_PREFIX}{reports}"),
            Self::LostNode(node) => write!(f, "{LOST_NODE_PREFIX}{node}"),
            Self::DiscardValues(node) => write!(f, "{DISCARD_VALUES_PREFIX}{node}"),
        }
    }
}

impl FromStr for Ack {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        // Letter case matters only in the node ID after the colon.
        let (name, rest) = text.split_at(text.find(':').unwrap_or(text.len()));
        let text = &(name.to_ascii_lowercase() + rest);
        if let Some(node) = text.strip_prefix(LOST_NODE_PREFIX) {
            return node.parse().map(Self::LostNode);
        }
        if let Some(node) = text.strip_prefix(DISCARD_VALUES_PREFIX) {
            return node.parse().map(Self::DiscardValues);
        }
        let known = match text.strip_prefix(KEYS_LOST_PREFIX) {
            Some(reports) => reports.parse().ok().map(Self::KeysLost),
            None if text == HIDDEN_KEYS => Some(Self::HiddenKeys),
            None => text.parse().ok().map(Self::Check),
        };
        known.ok_or_else(|| {
            let expected = format!(
                "the name of a check, {HIDDEN_KEYS}, {KEYS_LOST_PREFIX}N, {DISCARD_VALUES_PREFIX}ID or \
                 {LOST_NODE_PREFIX}ID"
            );
            Invalid::new("acknowledgement", format!("{} is unknown; expected {expected}", quote(text)))
        })
    }
}

/// Unlike `from_str`, this also accepts the name of a check that only a newer release knows.
impl TryFrom<String> for Ack {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse().or_else(|unknown| FindingCode::try_from(text).map(Self::Check).map_err(|_| unknown))
    }
}

impl From<Ack> for String {
    fn from(ack: Ack) -> Self {
        ack.to_string()
    }
}

impl From<FindingCode> for Ack {
    fn from(name: FindingCode) -> Self {
        Self::Check(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_are_written_as_names() {
        for (text, ack) in [
            ("lost-node-running", Ack::Check(FindingCode::LostNodeRunning)),
            ("keys-lost-2", Ack::KeysLost(2)),
            ("lost-node:n1", Ack::LostNode(NodeId::new("n1").unwrap())),
        ] {
            assert_eq!(serde_json::to_value(&ack).unwrap(), text);
            assert_eq!(serde_json::from_value::<Ack>(text.into()).unwrap(), ack);
        }
    }

    #[test]
    fn unknown_names_are_refused() {
        let expected = "acknowledgement: \"bigkey\" is unknown; expected the name of a check, hidden-keys, keys-lost-N, discard-values:ID or lost-node:ID";
        assert_eq!("bigkey".parse::<Ack>().unwrap_err().to_string(), expected);
        for text in ["", "keys-lost-", "keys-lost-x", "lost-node:", "lost-node:a b"] {
            assert!(text.parse::<Ack>().is_err(), "{text}");
        }
        assert_eq!("x\r".parse::<FindingCode>().unwrap_err().to_string(), r#"check: "x\r" is unknown"#);
    }
}
