//! Parses the reply to the Redis command `INFO`, which has one `name:value` line per field.
//!
//! [`Info`] indexes a reply for callers that look up many fields. The free functions read single facts from the text.

use std::collections::{BTreeMap, HashMap};

use slotkeeper_core::domain::{Address, Durability, Host, ServerVersion};

use super::conn::reply::field;

/// About the number of fields in the `INFO` of a current server.
const INFO_FIELDS: usize = 256;

/// The fields of an `INFO` reply, indexed for many lookups.
pub(super) struct Info<'a> {
    pub text: &'a str,
    fields: HashMap<&'a str, &'a str>,
}

impl<'a> Info<'a> {
    pub fn parse(text: &'a str) -> Self {
        let mut fields = HashMap::with_capacity(INFO_FIELDS);
        fields.extend(text.lines().filter_map(|line| line.split_once(':')));
        Self { text, fields }
    }

    pub fn get(&self, name: &str) -> Option<&'a str> {
        self.fields.get(name).copied()
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }

    /// Returns `redis` or `valkey`, and the version of that product. Valkey also reports a constant `redis_version`.
    pub fn product(&self) -> (&'static str, Option<&'a str>) {
        match self.get("valkey_version") {
            Some(version) => ("valkey", Some(version)),
            None => ("redis", self.get("redis_version")),
        }
    }

    pub fn release(&self) -> Option<ServerVersion> {
        let (product, version) = self.product();
        ServerVersion::parse(product, version?)
    }

    /// Returns the address from which a replica replicates, or tries to.
    pub fn upstream(&self) -> Option<Address> {
        Some(Address { host: Host::new(self.get("master_host")?).ok()?, port: self.get("master_port")?.parse().ok()? })
    }

    /// Returns the sorted addresses of the connected replicas. A backup tool reports port 0, and is left out.
    pub fn downstream(&self) -> Vec<Address> {
        let parse = |replica: &str| {
            let find = |prefix: &str| replica.split(',').find_map(|part| part.strip_prefix(prefix));
            Some(Address { host: Host::new(find("ip=")?).ok()?, port: find("port=")?.parse().ok()? })
        };
        let mut addresses: Vec<_> = self.numbered("slave").filter_map(parse).filter(|at| at.port > 0).collect();
        addresses.sort();
        addresses
    }

    /// Returns the values of the fields whose name is `prefix` and a number, such as `db0`, in any order.
    pub fn numbered(&self, prefix: &str) -> impl Iterator<Item = &'a str> {
        let is_numbered = move |name: &str| name.strip_prefix(prefix).is_some_and(|rest| rest.parse::<u32>().is_ok());
        self.fields.iter().filter(move |(name, _)| is_numbered(name)).map(|(_, value)| *value)
    }
}

/// Returns when a replica lost the link to its primary, in Unix milliseconds on its own clock, or 0 if the link was
/// never up or the server does not report its time. Returns `None` if `INFO` reports no such outage.
pub(super) fn link_lost_ms(info: &str) -> Option<u64> {
    let since: i64 = field(info, "master_link_down_since_seconds")?.parse().ok()?;
    let now_us: u64 = field(info, "server_time_usec").and_then(|time| time.parse().ok()).unwrap_or(0);
    Some(u64::try_from(since).map_or(0, |seconds| (now_us / 1000).saturating_sub(seconds * 1000)))
}

/// Returns the version of each module, from lines such as `module:name=json,ver=2,api=1`.
pub(super) fn modules(info: &str) -> BTreeMap<String, u64> {
    let modules = info.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("module:name=")?.split_once(",ver=")?;
        Some((name.to_owned(), rest.split(',').next()?.parse().ok()?))
    });
    // Valkey lists its script engine as a module, but that module stores no keys.
    modules.filter(|(name, _)| name != "lua").collect()
}

/// Returns the key count of each database that is not empty, from lines such as `db0:keys=5,expires=0,avg_ttl=0`.
pub(super) fn databases(info: &str) -> BTreeMap<u32, u64> {
    let databases = info.lines().filter_map(|line| {
        let (name, counters) = line.split_once(':')?;
        Some((name.strip_prefix("db")?.parse().ok()?, count_keys(counters)?))
    });
    databases.collect()
}

/// Returns the key count in the value of a database field, such as `keys=5,expires=0,avg_ttl=0`.
pub(super) fn count_keys(counters: &str) -> Option<u64> {
    counters.split(',').find_map(|counter| counter.strip_prefix("keys="))?.parse().ok()
}

/// Derives the persistence level from the settings `appendfsync` and `save`, which are `None` if they are unknown.
pub(super) fn durability(aof_enabled: bool, appendfsync: Option<&str>, save: Option<&str>) -> Durability {
    match (aof_enabled, appendfsync, save) {
        (true, None, _) | (false, _, None) => Durability::Unknown,
        (true, Some("always"), _) => Durability::Always,
        (true, Some("no"), _) => Durability::System,
        (true, ..) => Durability::EverySecond,
        (false, _, Some("")) => Durability::None,
        (false, ..) => Durability::Snapshots,
    }
}
