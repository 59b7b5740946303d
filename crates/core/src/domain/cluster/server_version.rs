//! Redis and Valkey versions, their data formats and their known incompatibilities.
//!
//! Keys move between servers in the RDB format, which an older release may be unable to read, and some releases have
//! bugs that affect migrations. The checks of a plan ask this module about such cases before any key moves.

use std::fmt;

/// The product and version of a data node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerVersion {
    /// True for Valkey, false for Redis.
    pub is_valkey: bool,
    /// Major, minor and patch number.
    pub number: (u32, u32, u32),
}

impl ServerVersion {
    /// Describes the bug that [`Self::has_slot_loss_bug`] detects, and its remedy.
    pub const SLOT_LOSS_WARNING: &'static str = "Redis 7.0.13 to 7.0.15 and 7.2.0 to 7.2.3 can delete the keys of a \
        slot that returns to a previous owner (redis#12564); upgrade to 7.2.4 or later, or restart the servers after \
        an aborted rollout or a redis-cli reshard";

    /// Parses a product name (`redis` or `valkey`) and a version such as `7.0.15`.
    #[must_use]
    pub fn parse(product: &str, version: &str) -> Option<Self> {
        let mut parts = version.split(['.', '-']).map(|part| part.parse().ok());
        let number = (parts.next()??, parts.next()??, parts.next()??);
        matches!(product, "redis" | "valkey").then_some(Self { is_valkey: product == "valkey", number })
    }

    /// Returns the data format that this release writes, if the release is known.
    #[must_use]
    pub const fn rdb_version(self) -> Option<RdbVersion> {
        if self.is_valkey {
            return match self.number {
                (7 | 8, ..) => Some(RdbVersion(11)),
                (9, ..) => Some(RdbVersion(RdbVersion::FIRST_VALKEY)),
                _ => None,
            };
        }
        match self.number {
            (6, ..) => Some(RdbVersion(9)),
            (7, 0 | 1, _) => Some(RdbVersion(10)),
            (7, 2 | 3, _) => Some(RdbVersion(11)),
            (7, 4, _) => Some(RdbVersion(12)),
            (8, 6, _) => Some(RdbVersion(13)),
            (8, 8, _) => Some(RdbVersion(14)),
            _ => None,
        }
    }

    const fn major(self) -> u32 {
        self.number.0
    }

    /// Returns whether this release is known to load the data that `source` writes. If either format is unknown, this
    /// release must be the same product as `source`, with the same or a higher major and minor version.
    #[must_use]
    pub fn can_load(self, source: Self) -> bool {
        let series = |version: Self| (version.number.0, version.number.1);
        match self.rdb_version().zip(source.rdb_version()) {
            Some((own, written)) => own.can_read(written),
            None => self.is_valkey == source.is_valkey && series(self) >= series(source),
        }
    }

    /// Returns whether a replica can delete its stray keys when it is promoted. Valkey 9.1 does and 8.0 does not, so
    /// all releases from 9 on are assumed to.
    #[must_use]
    pub const fn deletes_stray_keys_on_promotion(self) -> bool {
        self.is_valkey && self.major() >= 9
    }

    /// Returns whether this release is too old to have `ACL DRYRUN`.
    #[must_use]
    pub const fn lacks_acl_dry_run(self) -> bool {
        self.major() < 7
    }

    /// Returns whether a delayed cluster message can make this release drop a slot and its keys.
    #[must_use]
    pub const fn has_slot_loss_bug(self) -> bool {
        !self.is_valkey && matches!(self.number, (7, 0, 13..=15) | (7, 2, 0..=3))
    }

    /// Returns whether both servers can be members of one cluster. From version 8 on, Redis and Valkey extend the
    /// cluster bus in conflicting ways, and Valkey records an invalid address for the Redis node.
    #[must_use]
    pub const fn shares_bus_protocol(self, other: Self) -> bool {
        self.is_valkey == other.is_valkey || self.major() < 8 || other.major() < 8
    }
}

impl fmt::Display for ServerVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor, patch) = self.number;
        write!(f, "{} {major}.{minor}.{patch}", if self.is_valkey { "Valkey" } else { "Redis" })
    }
}

/// The version of the data format used by `DUMP`, `MIGRATE` and replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdbVersion(pub u16);

impl RdbVersion {
    /// The last format that both products can read, that of Redis 7.2. They have diverged since.
    const LAST_SHARED: u16 = 11;
    /// Valkey numbers its own formats from here, far above those of Redis.
    const FIRST_VALKEY: u16 = 80;

    /// Returns whether a server that writes this format accepts data in the format `source`.
    #[must_use]
    pub const fn can_read(self, source: Self) -> bool {
        let same_product = (self.0 >= Self::FIRST_VALKEY) == (source.0 >= Self::FIRST_VALKEY);
        source.0 <= self.0 && (same_product || source.0 <= Self::LAST_SHARED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> ServerVersion {
        let (product, number) = text.split_once(' ').unwrap();
        ServerVersion::parse(product, number).unwrap()
    }

    #[test]
    fn format_compatibility_matches_recorded_migrate_results() {
        let servers = ["redis 7.0.15", "redis 7.2.11", "redis 7.4.7", "redis 8.6.0", "redis 8.8.0", "valkey 9.1.0"];
        let accepted = ["++++++", ".+++++", "..+++.", "...++.", "....+.", ".....+"];
        let rdb = |server| version(server).rdb_version().unwrap();
        for (source, row) in servers.into_iter().zip(accepted) {
            for (target, result) in servers.into_iter().zip(row.chars()) {
                assert_eq!(rdb(target).can_read(rdb(source)), result == '+', "{source} to {target}");
            }
        }
        assert_eq!(version("redis 9.0.0").rdb_version(), None);
    }

    #[test]
    fn slot_loss_bug_depends_on_the_patch_version() {
        for affected in ["redis 7.0.13", "redis 7.0.15", "redis 7.2.0", "redis 7.2.3"] {
            assert!(version(affected).has_slot_loss_bug(), "{affected}");
        }
        for unaffected in ["redis 7.0.12", "redis 7.2.4", "redis 8.0.0", "valkey 7.2.5"] {
            assert!(!version(unaffected).has_slot_loss_bug(), "{unaffected}");
        }
    }
}
