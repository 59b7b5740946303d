//! Assigns zones to nodes when a cluster is imported.
//!
//! A *zone* is a group of hosts that can fail together, such as an availability zone. Redis does not know the zones, so
//! the operator supplies them: by node, by address or by host, or as a pattern for host names.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::{Address, Host, Invalid, Node, NodeId, Zone, normalize_address};

/// The placeholder that captures the zone.
const CAPTURE: &str = "{zone}";

/// Rules that assign zones to imported nodes, since `CLUSTER NODES` does not report zones.
#[derive(Clone, Debug, Default)]
pub struct Zones {
    /// Zones keyed by node id, `host:port` or host, in order of precedence. Announced host names also match.
    pub named: BTreeMap<String, Zone>,
    /// Fallback for nodes that have no entry in `named`.
    pub pattern: Option<ZonePattern>,
}

impl Zones {
    /// Sets the zone of each matching node. `announced` contains the host names that the nodes announce.
    ///
    /// Returns warnings about nodes without a zone and entries that match no node.
    pub fn assign(&self, nodes: &mut [Node], announced: &BTreeMap<NodeId, Host>) -> Vec<String> {
        if self.named.is_empty() && self.pattern.is_none() {
            return Vec::new();
        }
        // An operator may spell an address differently, for example in upper case.
        let spellings: BTreeMap<String, &String> =
            self.named.keys().map(|name| (normalize_address(name), name)).collect();
        let mut used = BTreeSet::new();
        let mut unzoned = Vec::new();
        for node in nodes {
            let announced_host = announced.get(&node.id);
            let keys = list_lookup_keys(node, announced_host);
            if let Some((name, zone)) = keys.iter().find_map(|key| self.find_entry(key, &spellings)) {
                used.insert(name.as_str());
                node.zone = Some(zone.clone());
            } else if let Some(zone) = self.match_pattern(node, announced_host) {
                node.zone = Some(zone);
            } else if node.zone.is_none() {
                unzoned.push(node.to_string());
            }
        }
        let mut warnings = Vec::new();
        if !unzoned.is_empty() {
            warnings.push(format!("no zone specified for {}", unzoned.join(", ")));
        }
        let unused: Vec<&str> = self.named.keys().map(String::as_str).filter(|name| !used.contains(name)).collect();
        if !unused.is_empty() {
            warnings.push(format!("zones specified for unknown nodes: {}", unused.join(", ")));
        }
        warnings
    }

    /// Returns the entry of `named` for `key`. `spellings` maps the standard spelling of each name to the written one.
    fn find_entry(&self, key: &str, spellings: &BTreeMap<String, &String>) -> Option<(&String, &Zone)> {
        self.named.get_key_value(key).or_else(|| self.named.get_key_value(spellings.get(key)?.as_str()))
    }

    fn match_pattern(&self, node: &Node, announced: Option<&Host>) -> Option<Zone> {
        let pattern = self.pattern.as_ref()?;
        announced.and_then(|host| pattern.zone_of(host)).or_else(|| pattern.zone_of(&node.host))
    }
}

/// Returns the keys under which [`Zones::named`] can list `node`, in order of precedence.
fn list_lookup_keys(node: &Node, announced: Option<&Host>) -> Vec<String> {
    let hosts: Vec<&Host> = std::iter::once(&node.host).chain(announced).collect();
    let mut keys = vec![node.id.to_string()];
    for &host in &hosts {
        keys.push(Address { host: host.clone(), port: node.port }.to_string());
    }
    keys.extend(hosts.iter().map(ToString::to_string));
    keys
}

/// A host name pattern with one `{zone}` placeholder and optional `*` wildcards, such as `*.{zone}.example.com`.
///
/// Host names often contain the zone, so an operator can give one pattern instead of listing every node's zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ZonePattern {
    /// The part of the pattern before `{zone}`, in lowercase.
    before: String,
    /// The part after it.
    after: String,
}

impl ZonePattern {
    /// Extracts the zone, or returns `None` if `host` does not match. The capture is greedy but never includes a dot.
    #[must_use]
    pub fn zone_of(&self, host: &Host) -> Option<Zone> {
        let host = host.as_str();
        // Wildcards before `{zone}` are greedy too, so try the rightmost start of the zone first.
        for start in host.char_indices().map(|(at, _)| at).rev() {
            if !matches_glob(&self.before, &host[..start]) {
                continue;
            }
            let label_end = host[start..].find('.').map_or(host.len(), |dot| start + dot);
            // The zone may end inside a DNS label. Try the longest candidate first.
            for end in (start + 1..=label_end).rev() {
                if matches_glob(&self.after, &host[end..]) {
                    return Zone::new(&host[start..end]).ok();
                }
            }
        }
        None
    }
}

/// Matches `text` against a glob in which `*` matches zero or more characters.
fn matches_glob(pattern: &str, text: &str) -> bool {
    let Some((prefix, after_prefix)) = pattern.split_once('*') else { return text == pattern };
    let (middle, suffix) = after_prefix.rsplit_once('*').unwrap_or(("", after_prefix));
    let Some(mut rest) = text.strip_prefix(prefix) else { return false };
    // Each part in between matches at its earliest position, which leaves the most text for the others.
    for part in middle.split('*') {
        let Some((_, after_part)) = rest.split_once(part) else { return false };
        rest = after_part;
    }
    rest.ends_with(suffix)
}

impl FromStr for ZonePattern {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let shown: String = text.chars().take(80).collect();
        let invalid = |reason: &str| Err(Invalid::new("zone pattern", format!("{shown:?} {reason}")));
        if text.len() > 253 {
            return invalid("is longer than a host name");
        }
        let Some((before, after)) = text.split_once(CAPTURE) else { return invalid("has no {zone}") };
        if after.contains(CAPTURE) {
            return invalid("has more than one {zone}");
        }
        if before.ends_with('*') || after.starts_with('*') {
            return invalid("is ambiguous: * must not be adjacent to {zone}");
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.*:".contains(c);
        if let Some(bad) = before.chars().chain(after.chars()).find(|c| !is_allowed(*c)) {
            return invalid(&format!("contains {bad:?}, which is not allowed in a host name"));
        }
        Ok(Self { before: before.to_ascii_lowercase(), after: after.to_ascii_lowercase() })
    }
}

impl fmt::Display for ZonePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{CAPTURE}{}", self.before, self.after)
    }
}

impl TryFrom<String> for ZonePattern {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<ZonePattern> for String {
    fn from(value: ZonePattern) -> Self {
        value.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_is_extracted_from_matching_hosts() {
        for (pattern, host, zone) in [
            ("*.{zone}.example.com", "redis-1.eu-1.example.com", Some("eu-1")),
            ("*.{zone}.example.com", "a.b.eu-1.example.com", Some("eu-1")),
            ("*.{zone}.example.com", "eu-1.example.com", None),
            ("*.{zone}.example.com", "redis-1.eu-1.example.org", None),
            ("{zone}-*", "eu1-redis-7", Some("eu1-redis")),
            ("redis-{zone}.*", "redis-b.internal.test", Some("b")),
            ("{zone}", "eu", Some("eu")),
            ("{zone}", "eu.example", None),
            ("*-{zone}", "n-1-west", Some("west")),
            ("10.{zone}.*", "10.7.0.1", Some("7")),
        ] {
            let pattern: ZonePattern = pattern.parse().unwrap();
            let found = pattern.zone_of(&Host::new(host).unwrap());
            assert_eq!(found.as_ref().map(Zone::as_str), zone, "{pattern} on {host}");
            assert_eq!(pattern.to_string().parse::<ZonePattern>().unwrap(), pattern);
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for (bad, expected) in [
            ("*.example", "has no {zone}"),
            ("{zone}.{zone}", "more than one"),
            ("*{zone}.a", "adjacent"),
            ("{zone}*", "adjacent"),
            ("a b.{zone}", "' '"),
            (&"x".repeat(300), "longer"),
        ] {
            assert!(bad.parse::<ZonePattern>().unwrap_err().reason.contains(expected), "{bad}");
        }
    }
}
