//! The input and the cost function for grouping a list of servers into shards.
//!
//! For example, six servers in three zones and a `shard_size` of 2 become three shards. The search in the other modules
//! compares such groupings by their [`Cost`]: each shard should survive the loss of any host or zone, and few of the
//! existing shards should change.
//!
//! A server is an index into `input.servers`, and an existing shard is an index into `input.shards`. A layout has a
//! `PlacedShard` for each shard. Its field `existing` says which existing shard it continues, and is `None` for a new
//! shard.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{Add, Sub};

use super::{PlacedShard, PlacementInput};
use crate::failure_domain::{Domain, count_tolerated_failures};

/// A division of the servers into hosts, or into zones.
#[derive(Clone)]
pub(super) struct Domains {
    /// The domain of each server.
    pub of: Vec<usize>,
    /// The number of servers in each domain.
    pub sizes: Vec<usize>,
}

impl Domains {
    fn new<'a>(domains: impl Iterator<Item = Domain<'a>>) -> Self {
        let mut indexes = BTreeMap::new();
        let mut of = Vec::new();
        let mut sizes = Vec::new();
        for domain in domains {
            let index = *indexes.entry(domain).or_insert(sizes.len());
            sizes.resize(indexes.len(), 0);
            sizes[index] += 1;
            of.push(index);
        }
        Self { of, sizes }
    }

    /// Returns whether one domain has all of `servers`.
    pub fn is_single(&self, servers: &[usize]) -> bool {
        servers.iter().all(|&server| self.of[server] == self.of[servers[0]])
    }

    /// Returns how many of `servers` each domain has.
    pub fn count(&self, servers: impl IntoIterator<Item = usize>) -> Vec<usize> {
        let mut counts = vec![0; self.sizes.len()];
        for server in servers {
            counts[self.of[server]] += 1;
        }
        counts
    }
}

/// What a placement minimizes, the most important first. The fields are signed, so that costs can be subtracted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    pub shards_on_one_host: isize,
    pub shards_in_one_zone: isize,
    /// The servers that are not yet members of the shard in which they are placed.
    pub arrivals: isize,
    /// The shards whose primary needs a change of role. See [`Model::needs_promotion`].
    pub promotions: isize,
}

impl Cost {
    fn combine(self, other: Self, operation: impl Fn(isize, isize) -> isize) -> Self {
        Self {
            shards_on_one_host: operation(self.shards_on_one_host, other.shards_on_one_host),
            shards_in_one_zone: operation(self.shards_in_one_zone, other.shards_in_one_zone),
            arrivals: operation(self.arrivals, other.arrivals),
            promotions: operation(self.promotions, other.promotions),
        }
    }
}

impl Add for Cost {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        self.combine(other, isize::add)
    }
}

impl Sub for Cost {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        self.combine(other, isize::sub)
    }
}

/// The input of a placement, with what is derived from it once.
pub(super) struct Model<'a> {
    pub input: PlacementInput<'a>,
    pub shard_count: usize,
    pub hosts: Domains,
    pub zones: Domains,
    /// The domains that may have at most `primaries_max` primaries each. Redis elects a replica only with the votes of
    /// a majority of the primaries, so no domain should take that majority down with it.
    ///
    /// These are the zones if the servers can be spread that way, and otherwise the hosts. `None` means no limit: it is
    /// impossible for both, or it does not matter.
    pub limited: Option<Domains>,
    /// The most primaries that can fail while the others remain a majority.
    pub primaries_max: usize,
    /// The members of each existing shard. A node that is missing from `input.servers` is to leave, and is not here.
    pub members: Vec<Vec<usize>>,
}

impl<'a> Model<'a> {
    pub fn new(input: &PlacementInput<'a>) -> Self {
        let servers = input.servers;
        let mut members = vec![Vec::new(); input.shards.len()];
        let mut host_zones = BTreeMap::new();
        for (index, server) in servers.iter().enumerate() {
            if let Some(shard) = server.shard {
                members[shard].push(index);
            }
            if let Some(zone) = server.zone {
                host_zones.insert(server.host, zone);
            }
        }
        let hosts = Domains::new(servers.iter().map(|server| Domain::Host(server.host)));
        // A server without a zone takes that of another server on its host. Otherwise its host counts as a zone.
        let zones = Domains::new(servers.iter().map(|server| {
            let zone = server.zone.or_else(|| host_zones.get(server.host).copied());
            zone.map_or(Domain::Host(server.host), Domain::Zone)
        }));
        let shard_count = servers.len() / input.shard_size;
        let primaries_max = count_tolerated_failures(shard_count);
        let mut limited = None;
        // The limit matters only if a failover needs the votes of the primaries, and there are replicas to elect. It
        // can take switchovers that the request does not otherwise need, which `may_rearrange` permits.
        if input.has_elections && input.may_rearrange && input.shard_size > 1 {
            // Enough primaries fit if the domains have room for one per shard, with at most `primaries_max` in each.
            let count_room =
                |domains: &Domains| domains.sizes.iter().map(|&size| size.min(primaries_max)).sum::<usize>();
            limited = [&zones, &hosts].into_iter().find(|domains| count_room(domains) >= shard_count).cloned();
        }
        Self { input: *input, shard_count, hosts, zones, limited, primaries_max, members }
    }

    /// Returns the existing shards, with the one that is most worth keeping first. If there are more than
    /// `shard_count`, the caller drains the last ones.
    ///
    /// The order is by the shard's `ShardRank` (it has pinned slots, it has more slots, it is not draining yet), then
    /// by the number of members that could stay in it, and then by whether its primary stays.
    pub fn rank_shards(&self) -> Vec<usize> {
        let mut shards: Vec<usize> = (0..self.members.len()).collect();
        shards.sort_by_cached_key(|&shard| {
            let members = &self.members[shard];
            // A shard within one zone must make room for a server from another zone, so it can keep one member less.
            let needs_other_zone = self.zones.is_single(members) && self.zones.sizes.len() > 1;
            let room = self.input.shard_size - usize::from(needs_other_zone);
            let staying_members = members.len().min(room.max(1));
            let keeps_primary = self.find_primary(shard).is_some();
            Reverse((self.input.shards[shard], staying_members, keeps_primary))
        });
        shards
    }

    /// Returns shards without servers: the `kept` ones, and as many new ones as the list needs.
    pub fn start_layout(&self, kept: &[usize]) -> Vec<PlacedShard> {
        let mut kept = kept.to_vec();
        kept.sort_unstable();
        let start = |index| PlacedShard { existing: kept.get(index).copied(), servers: Vec::new() };
        (0..self.shard_count).map(start).collect()
    }

    /// Returns the primary of an existing shard, or `None` if it is not among `input.servers`.
    pub fn find_primary(&self, shard: usize) -> Option<usize> {
        self.members[shard].iter().copied().find(|&server| self.input.servers[server].is_primary)
    }

    pub fn is_new(&self, server: usize) -> bool {
        self.input.servers[server].shard.is_none()
    }

    /// Returns whether `server` is in `shard` before the placement.
    pub fn is_member(&self, shard: &PlacedShard, server: usize) -> bool {
        shard.existing.is_some() && self.input.servers[server].shard == shard.existing
    }

    pub fn count_members(&self, shard: &PlacedShard) -> usize {
        shard.servers.iter().filter(|&&server| self.is_member(shard, server)).count()
    }

    /// Returns whether `server` would have to change its role to be the primary of `shard`.
    ///
    /// In an existing shard, only its present primary needs none. In a new shard, only a new server needs none, because
    /// a server that is in no cluster starts as a primary.
    pub fn needs_promotion(&self, shard: &PlacedShard, server: usize) -> bool {
        match shard.existing {
            Some(_) => !self.is_member(shard, server) || !self.input.servers[server].is_primary,
            None => !self.is_new(server),
        }
    }

    /// Returns the cost of a complete shard whose first server is its primary.
    pub fn rate(&self, shard: &PlacedShard) -> Cost {
        self.rate_with_primary_among(shard, &shard.servers[..1])
    }

    /// Returns the cost of a complete shard in which any server can still become the primary.
    pub fn rate_with_best_primary(&self, shard: &PlacedShard) -> Cost {
        self.rate_with_primary_among(shard, &shard.servers[..self.input.shard_size])
    }

    fn rate_with_primary_among(&self, shard: &PlacedShard, candidates: &[usize]) -> Cost {
        Cost {
            shards_on_one_host: self.hosts.is_single(&shard.servers).into(),
            shards_in_one_zone: self.zones.is_single(&shard.servers).into(),
            arrivals: (shard.servers.len() - self.count_members(shard)).cast_signed(),
            promotions: candidates.iter().all(|&server| self.needs_promotion(shard, server)).into(),
        }
    }
}
