//! Assigns zones to nodes when a cluster is imported.
//!
//! A *zone* is a group of hosts that can fail together, such as an availability zone. Redis does not know the zones, so
//! the operator supplies them: by node, by address or by host, or as a pattern for host names.

use std::collections::{BTreeMap, BTreeSet};

use crate::domain::{Address, Host, Node, NodeId, Zone, ZonePattern, normalize_address};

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
