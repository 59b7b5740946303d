//! The names and identifiers of clusters, shards, nodes, plans and other objects.
//!
//! Each kind has its own type, so that one cannot be passed for another. The constructors check the syntax, so code
//! that holds such a value need not check it again.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Invalid;

/// Maximum length of a cluster, shard, node or zone name.
pub const NAME_MAX_BYTES: usize = 64;

/// Accepts `[A-Za-z0-9][A-Za-z0-9._-]*` up to [`NAME_MAX_BYTES`]. This excludes control characters, spaces, slashes and
/// bidirectional overrides.
fn check_name(what: &'static str, text: &str) -> Result<(), Invalid> {
    let Some(reason) = find_name_fault(text) else { return Ok(()) };
    let shown: String = text.chars().take(NAME_MAX_BYTES).collect();
    Err(Invalid::new(what, format!("{shown:?} {reason}")))
}

fn find_name_fault(text: &str) -> Option<String> {
    if text.is_empty() {
        return Some("is empty".to_owned());
    }
    if text.len() > NAME_MAX_BYTES {
        return Some(format!("is longer than {NAME_MAX_BYTES} bytes"));
    }
    if !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Some("does not start with a letter or digit".to_owned());
    }
    let bad = text.chars().find(|&c| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')))?;
    Some(format!("has the character {bad:?}; only letters, digits, '.', '_' and '-' are allowed"))
}

/// Returns whether `id` has the form of a Redis node ID: 40 hex digits. People know such a node by its address.
#[must_use]
pub fn is_redis_id(id: &str) -> bool {
    id.len() == 40 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns whether `id` is a Redis node ID, or has the form `node-N` or `shard-N` of an ID that the controller gives
/// out. No person has chosen such an ID, so an address is shown in its place.
#[must_use]
pub fn is_generated_id(id: &str) -> bool {
    is_redis_id(id) || id.strip_prefix("node-").or_else(|| id.strip_prefix("shard-")).is_some_and(is_plain_number)
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates a name.
            ///
            /// # Errors
            /// Returns [`Invalid`] if the name is empty, too long or contains a disallowed character.
            pub fn new(text: &str) -> Result<Self, Invalid> {
                check_name($what, text)?;
                Ok(Self(text.into()))
            }

            /// The name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = Invalid;
            fn from_str(text: &str) -> Result<Self, Invalid> {
                Self::new(text)
            }
        }

        impl TryFrom<String> for $name {
            type Error = Invalid;
            fn try_from(text: String) -> Result<Self, Invalid> {
                Self::new(&text)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0.as_ref().to_owned()
            }
        }
    };
}

name_type!(
    /// The name of a cluster within one controller.
    ClusterName, "cluster name");
name_type!(
    /// The unique id by which clients identify a cluster. A cluster that is deleted and recreated gets a new id.
    ClusterId, "cluster id");
name_type!(
    /// The id of a shard.
    ShardId, "shard id");
name_type!(
    /// A node id. Redis nodes use their 40-digit hex id.
    NodeId, "node id");
name_type!(
    /// A failure domain of nodes.
    Zone, "zone");
name_type!(
    /// The id of a plan: `p-` followed by 8 characters.
    PlanId, "plan id");
name_type!(
    /// The id of an API token. It does not include the token's secret.
    TokenId, "token id");
name_type!(
    /// The name of a token, or of a task of the controller, such as `executor`.
    PrincipalName, "principal name");

/// Whether `text` is a decimal number in canonical form, without a sign or leading zeros.
#[must_use]
pub fn is_plain_number(text: &str) -> bool {
    let plain = text == "0" || !text.starts_with('0');
    plain && !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit())
}

/// The 1-based index of an action in its plan. Displayed as `a-1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ActionId(pub u32);

impl fmt::Display for ActionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a-{}", self.0)
    }
}

impl FromStr for ActionId {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        text.strip_prefix("a-")
            .filter(|digits| super::is_plain_number(digits))
            .and_then(|digits| digits.parse().ok())
            .map(Self)
            .ok_or_else(|| Invalid::new("action id", format!("{text:?} is not of the form a-N, such as a-1")))
    }
}

/// Maximum length of a Raft peer address: a host of 255 bytes, a colon and five digits.
const PEER_ADDRESS_MAX_BYTES: usize = 261;

/// Whether `text` is a valid `HOST:PORT` address for a Raft peer.
#[must_use]
pub fn is_peer_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_port = is_plain_number(port) && port.parse::<u16>().is_ok_and(|port| port > 0);
    text.len() <= PEER_ADDRESS_MAX_BYTES && !host.is_empty() && is_port
}

/// A member of the Raft group.
pub type MemberId = u64;
