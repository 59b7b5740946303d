//! Network addresses of data nodes.
//!
//! An address is a host and a port, written `HOST:PORT`, with an IPv6 host in brackets. Users name servers this way in
//! requests, so different spellings of one address compare equal.
//!
//! Two nodes of a cluster cannot share an address. A node that has no address of its own therefore gets a
//! *placeholder*, whose host never resolves:
//!
//! - `former.HOST.invalid` if a new server has taken over its address. People see `HOST:PORT (replaced)`.
//! - `ID.invalid` if its address is unknown. People see the node ID.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::{Host, Invalid, Node, is_redis_id};

/// The top-level domain of a placeholder. A name under it never resolves (RFC 6761).
const PLACEHOLDER_SUFFIX: &str = ".invalid";
const FORMER_PREFIX: &str = "former.";
/// A host name cannot contain colons, so the placeholder for an IPv6 address has an `x` for each.
const FORMER_IPV6_PREFIX: &str = "former-ipv6.";
/// Follows the former address of a replaced node, in texts and in JSON.
const REPLACED_SUFFIX: &str = " (replaced)";

/// A `host:port` pair. IPv6 hosts are displayed in brackets. The address that a node has lost to another one is written
/// as `host:port (replaced)`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    /// The host.
    pub host: Host,
    /// The port, 1..=65535.
    pub port: u16,
}

impl Address {
    /// Returns whether this is either kind of placeholder, and thus no address that can be connected to.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        self.host.as_str().ends_with(PLACEHOLDER_SUFFIX)
    }

    /// Returns whether this is a placeholder from [`Self::to_former`].
    #[must_use]
    pub fn is_former(&self) -> bool {
        find_former_host(&self.host).is_some()
    }

    /// Returns the placeholder for a node that has lost this address to another, unless the name would be too long.
    #[must_use]
    pub fn to_former(&self) -> Option<Self> {
        Some(Self { host: to_former_host(self.host.as_str())?, port: self.port })
    }
}

/// Returns the placeholder for `host`. Users can give a node any name of that form, so `host` itself need not be valid.
fn to_former_host(host: &str) -> Option<Host> {
    let host = Host::new(host).map_or_else(|_| host.to_owned(), String::from);
    let prefix = if host.contains(':') { FORMER_IPV6_PREFIX } else { FORMER_PREFIX };
    let label = host.replace(':', "x");
    Host::new(&format!("{prefix}{label}{PLACEHOLDER_SUFFIX}")).ok()
}

/// Returns the host that a node had before it got the placeholder `host`.
fn find_former_host(host: &Host) -> Option<String> {
    let name = host.as_str().strip_suffix(PLACEHOLDER_SUFFIX)?;
    let former = match name.strip_prefix(FORMER_IPV6_PREFIX) {
        Some(ipv6) => ipv6.replace('x', ":"),
        None => name.strip_prefix(FORMER_PREFIX)?.to_owned(),
    };
    // A placeholder is stored as its former host, so a name that this would not lead back to is an ordinary one.
    (to_former_host(&former)? == *host).then_some(former)
}

fn join_host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Formats an address for people. A placeholder becomes what is known of its node: the former address, or else the ID.
pub(super) fn display(host: &Host, port: u16, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if let Some(former) = find_former_host(host) {
        return write!(f, "{}{REPLACED_SUFFIX}", join_host_and_port(&former, port));
    }
    match host.as_str().strip_suffix(PLACEHOLDER_SUFFIX) {
        Some(id) if is_redis_id(id) => f.write_str(id),
        _ => f.write_str(&join_host_and_port(host.as_str(), port)),
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        display(&self.host, self.port, f)
    }
}

/// Splits `HOST:PORT` at the last colon. Brackets around an IPv6 host are optional.
fn split_host_and_port(text: &str) -> Result<(&str, u16), Invalid> {
    if text.contains(['@', '/']) {
        // The text may hold a password, so the error does not quote it.
        return Err(Invalid::new("address", "expected HOST:PORT, without `@` or `/`"));
    }
    let invalid = |reason: &str| {
        let shown: String = text.chars().take(80).collect();
        Invalid::new("address", format!("{shown:?} {reason}"))
    };
    let (host, port) = text.rsplit_once(':').ok_or_else(|| invalid("is not HOST:PORT"))?;
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    // `parse` alone would accept a leading `+`.
    let has_only_digits = port.bytes().all(|byte| byte.is_ascii_digit());
    match port.parse::<u16>() {
        Ok(port @ 1..) if has_only_digits => Ok((host, port)),
        _ => Err(invalid("has no port in 1..=65535")),
    }
}

impl FromStr for Address {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let (host, port) = split_host_and_port(text)?;
        Ok(Self { host: Host::new(host)?, port })
    }
}

/// Returns the standard spelling of a host or `HOST:PORT`, for comparisons. Other text is returned unchanged.
#[must_use]
pub fn normalize_address(text: &str) -> String {
    let normalized = Host::new(text).map(String::from).or_else(|_| text.parse::<Address>().map(String::from));
    normalized.unwrap_or_else(|_| text.to_owned())
}

impl From<&Node> for Address {
    fn from(node: &Node) -> Self {
        Self { host: node.host.clone(), port: node.port }
    }
}

/// Reads the serialized form, which unlike the input of `from_str` can end in `(replaced)`.
impl TryFrom<String> for Address {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        let Some(former) = text.strip_suffix(REPLACED_SUFFIX) else { return text.parse() };
        let (host, port) = split_host_and_port(former)?;
        let host = to_former_host(host).ok_or_else(|| Invalid::new("address", "the host is invalid or too long"))?;
        Ok(Self { host, port })
    }
}

/// Unlike `Display`, this keeps the placeholder `ID.invalid` and its port, so that the text can be parsed again.
impl From<Address> for String {
    fn from(value: Address) -> Self {
        if value.is_former() { value.to_string() } else { join_host_and_port(value.host.as_str(), value.port) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_is_never_shown() {
        for text in ["10.0.4.11:6379", "[2001:db8::7]:7000", "[::1]:1", "redis-0.example.test:6379"] {
            let former = text.parse::<Address>().unwrap().to_former().unwrap();
            assert!(former.is_placeholder() && former.is_former());
            assert_eq!(former.to_string(), format!("{text} (replaced)"));
            let json = serde_json::to_value(&former).unwrap();
            assert_eq!(json, format!("{text} (replaced)"));
            assert_eq!(serde_json::from_value::<Address>(json).unwrap(), former);
        }
        let id = "a".repeat(40);
        let unknown: Address = format!("{id}.invalid:6379").parse().unwrap();
        assert_eq!((unknown.to_string(), unknown.is_former()), (id, false));
    }

    /// Release 0.3.0 has written such a text into its log, and could not start again.
    #[test]
    fn stored_placeholder_of_an_invalid_host_can_be_read() {
        let address = Address::try_from("10.0.0.256:9000 (replaced)".to_owned()).unwrap();
        assert_eq!(address, "former.10.0.0.256.invalid:9000".parse().unwrap());
    }

    #[test]
    fn address_round_trips_and_rejects_bad_input() {
        for (text, host, port, shown) in [
            ("10.0.0.1:6379", "10.0.0.1", 6379, "10.0.0.1:6379"),
            ("[::1]:1", "::1", 1, "[::1]:1"),
            ("2001:db8::7:65535", "2001:db8::7", 65535, "[2001:db8::7]:65535"),
            ("n-1.example.test:7", "n-1.example.test", 7, "n-1.example.test:7"),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!((address.host.as_str(), address.port), (host, port));
            assert_eq!(address.to_string(), shown);
            assert_eq!(shown.parse::<Address>().unwrap(), address);
        }
        for bad in ["", "host", "host:", "host:0", "host:65536", "host:+1", ":1", "a b:1", "http://h:1", "u@h:1"] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
    }
}
