//! Failure domains, and how many primaries one of them may have. A *domain* is a host or a zone.
//!
//! Redis Cluster can elect a replica only while a majority of the primaries is up. A domain with too many primaries,
//! called a *concentration*, therefore takes its shards down when it fails, even if they have replicas elsewhere. The
//! placement of servers avoids concentrations, and the checks of plans and clusters report them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use slotkeeper_core::domain::{Finding, Host, Node, Zone};

/// A set of nodes that can fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Domain<'a> {
    Zone(&'a Zone),
    Host(&'a Host),
}

impl<'a> Domain<'a> {
    /// A host without a zone counts as a zone of its own.
    pub fn zone_of(node: &'a Node) -> Self {
        node.zone.as_ref().map_or(Self::Host(&node.host), Self::Zone)
    }

    pub const fn host_of(node: &'a Node) -> Self {
        Self::Host(&node.host)
    }
}

impl fmt::Display for Domain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zone(zone) => write!(f, "zone {zone}"),
            Self::Host(host) => write!(f, "host {host}"),
        }
    }
}

/// Returns how many of `primaries` can fail while the others are a majority, which an election of Redis Cluster needs.
pub(super) const fn count_tolerated_failures(primaries: usize) -> usize {
    primaries.saturating_sub(1) / 2
}

/// A domain whose loss leaves no majority of the primaries.
pub(super) struct Concentration<'a> {
    domain: Domain<'a>,
    primaries: usize,
    all_primaries: usize,
    /// Whether an even spread over the same domains would leave a majority.
    pub is_avoidable: bool,
}

impl Concentration<'_> {
    pub fn contains(&self, node: &Node) -> bool {
        self.domain == Domain::zone_of(node) || self.domain == Domain::host_of(node)
    }

    /// Returns the warning for the user. With `can_spread`, it recommends promoting replicas in other domains.
    ///
    /// `is_avoidable` is not enough for that, because the shards may have no replica outside this domain.
    pub fn describe(&self, can_spread: bool) -> Finding {
        let Self { domain, primaries, all_primaries, .. } = *self;
        Finding::PrimariesConcentrated { domain: domain.to_string(), primaries, all_primaries, can_spread }
    }
}

/// Returns the concentration of `primaries` in a zone, and that on a host. `nodes` has all nodes of their shards.
///
/// An entry is `None` if even the domain with the most primaries leaves a majority when it fails.
pub(super) fn find_concentrations<'a>(primaries: &[&'a Node], nodes: &[&'a Node]) -> [Option<Concentration<'a>>; 2] {
    let limit = count_tolerated_failures(primaries.len());
    [Domain::zone_of, Domain::host_of].map(|domain_of| {
        let mut counts = BTreeMap::new();
        for node in primaries {
            *counts.entry(domain_of(node)).or_default() += 1;
        }
        let (domain, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        let domains: BTreeSet<Domain<'_>> = nodes.iter().map(|node| domain_of(node)).collect();
        // The primaries could be spread well enough if the domains have room for all, with at most `limit` in each.
        let is_avoidable = domains.len() * limit >= primaries.len();
        (count > limit).then_some(Concentration {
            domain,
            primaries: count,
            all_primaries: primaries.len(),
            is_avoidable,
        })
    })
}
