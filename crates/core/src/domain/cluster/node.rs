//! A data node as the topology records it: its ID, address, zone and desired state.
//!
//! What a node reports about itself is in `facts`.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::domain::{Address, Invalid, NodeId, Zone};

/// The limits of DNS for a whole name, and for each label between its dots.
const NAME_MAX_BYTES: usize = 253;
const LABEL_MAX_BYTES: usize = 63;

/// A host name or IP address without port or brackets, at most 253 bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Host(Arc<str>);

impl Host {
    /// Validates a host name, IPv4 address or IPv6 address. Converts a name to lowercase and an IPv6 address to the
    /// form of RFC 5952, so that different spellings compare equal.
    ///
    /// # Errors
    /// Returns [`Invalid`] if `text` is none of these.
    pub fn new(text: &str) -> Result<Self, Invalid> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            // The parser accepts only one spelling of an IPv4 address.
            Ok(Self(if ip.is_ipv4() { text.into() } else { ip.to_string().into() }))
        } else if is_host_name(text) {
            Ok(Self(text.to_ascii_lowercase().into()))
        } else {
            let shown: String = text.chars().take(64).collect();
            Err(Invalid::new("host", format!("{shown:?} is neither a host name nor an IP address")))
        }
    }

    /// Returns the host as text. IPv6 addresses have no brackets.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn is_host_name(text: &str) -> bool {
    // Digits and dots are a mistyped IPv4 address, such as `10.0.0.256`, and never a name (RFC 1123, section 2.1).
    let is_dotted_number = text.contains('.') && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if text.len() > NAME_MAX_BYTES || is_dotted_number {
        return false;
    }
    // A fully qualified name may end with a dot.
    let labels = text.strip_suffix('.').unwrap_or(text);
    labels.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    if label.is_empty() || label.len() > LABEL_MAX_BYTES {
        return false;
    }
    if label.starts_with('-') || label.ends_with('-') {
        return false;
    }
    label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl TryFrom<String> for Host {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        Self::new(&text)
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.0.as_ref().to_owned()
    }
}

/// The desired state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// In service.
    Active,
    /// Being emptied in preparation for removal.
    Draining,
    /// Declared dead. Plans replace the node without reading from it.
    Lost,
}

/// A node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Node {
    /// The id, unique in the cluster.
    pub id: NodeId,
    /// The host that the controller connects to. So do clients, unless [`Self::announced`] is set.
    pub host: Host,
    /// Port for clients, 1..=65535.
    pub port: u16,
    /// Failure domain.
    pub zone: Option<Zone>,
    /// Desired state.
    pub state: NodeState,
    /// The address that the server gives to clients, if it differs from `host` and `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced: Option<Address>,
}

impl Node {
    /// Returns the address that clients connect to.
    #[must_use]
    pub fn client_address(&self) -> Address {
        self.announced.clone().unwrap_or_else(|| self.into())
    }
}

/// Formats the node as `host:port`, with IPv6 hosts in brackets.
impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        super::address::display(&self.host, self.port, f)
    }
}
