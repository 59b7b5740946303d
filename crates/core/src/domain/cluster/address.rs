//! Network addresses of data nodes.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::{Host, Invalid, Node};

/// A `host:port` pair. IPv6 hosts are displayed in brackets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    /// The host.
    pub host: Host,
    /// The port, 1..=65535.
    pub port: u16,
}

impl Address {
    /// Returns whether this stands for the unknown address of a node. A name under `.invalid` never resolves (RFC 6761).
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        self.host.as_str().rsplit('.').next() == Some("invalid")
    }

    /// Returns the placeholder for a node that has lost this address to another, unless the name would be too long.
    #[must_use]
    pub fn to_former(&self) -> Option<Self> {
        let labels: Vec<&str> = self.host.as_str().split(':').filter(|label| !label.is_empty()).collect();
        let host = Host::new(&format!("former.{}.invalid", labels.join("."))).ok()?;
        Some(Self { host, port: self.port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = &self.host;
        let port = self.port;
        if host.as_str().contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// Splits at the last colon. Brackets around an IPv6 host are optional.
impl FromStr for Address {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text.contains(['@', '/']) {
            // The text may hold a password, so the error does not quote it.
            return Err(Invalid::new("address", "expected HOST:PORT, without `@` or `/`"));
        }
        let shown: String = text.chars().take(80).collect();
        let invalid = |reason: &str| Invalid::new("address", format!("{shown:?} {reason}"));
        let (host, port) = text.rsplit_once(':').ok_or_else(|| invalid("is not HOST:PORT"))?;
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let digits = !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
        let port = port.parse().ok().filter(|port| digits && *port > 0);
        let port = port.ok_or_else(|| invalid("has no port in 1..=65535"))?;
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

impl TryFrom<String> for Address {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(value: Address) -> Self {
        value.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
