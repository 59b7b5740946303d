//! The history of the Raft group's members, which Raft itself does not keep: allocated IDs, pending invitations and
//! removed members.
//!
//! An admin adds a member by *inviting* it, which allocates its ID and a token with which it joins. `apply::members`
//! has the handlers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{MemberId, TokenId};

/// The allocation state of member ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The highest id allocated so far.
    pub highest: MemberId,
    /// Members that were added but are not yet voters.
    pub invited: BTreeMap<MemberId, Invited>,
    /// Members that were removed or are being removed. Their ids are never reused.
    pub removed: BTreeSet<MemberId>,
    /// The members whose silence the leader has announced, each with its peer address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub silent: BTreeMap<MemberId, String>,
    /// The members whose state the leader has found to differ from that of other members.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub diverged: BTreeMap<MemberId, Divergence>,
}

/// The evidence that a member's state differs from that of other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The member's peer address.
    pub address: String,
    /// The log index at which the states were compared.
    pub index: u64,
    /// Whether a majority of the voters agreed on another state. Such a member stops for good. Otherwise it is unknown
    /// which member is wrong.
    pub is_minority: bool,
}

impl Divergence {
    /// Returns the sentence for the status, the log and the webhook. `id` is the member that this is about.
    #[must_use]
    pub fn describe(&self, id: MemberId) -> String {
        let Self { address, index, is_minority } = self;
        let others = if *is_minority {
            "the majority, so it has stopped"
        } else {
            "another member, and no majority shows which one is right"
        };
        format!("the state of member {id} at {address} differs at log index {index} from that of {others}")
    }
}

/// An invitation to join the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invited {
    /// The member's peer address.
    pub address: String,
    /// The join token.
    pub token: TokenId,
}

impl Members {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
