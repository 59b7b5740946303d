//! Finds the pairs of addresses that DNS leads to the same IP address and port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, HealthPolicy};
use slotkeeper_driver::health::lookup_ips;

use super::Relation;
use crate::controller::probes_and_failover::probe::CONCURRENT_PROBES_MAX;

/// Keeps the comparison linear if thousands of names lead to one proxy.
const NAMES_PER_IP_MAX: usize = 16;

/// The IP addresses of hosts. A name that does not resolve has none.
#[derive(Default)]
pub(super) struct Answers(BTreeMap<String, BTreeSet<IpAddr>>);

impl Answers {
    /// Looks up what is needed to compare each of `new` with the others and with `known`.
    pub(super) async fn look_up(policy: &HealthPolicy, new: &[Address], known: &[&Address]) -> Self {
        let mut counts: BTreeMap<u16, usize> = BTreeMap::new();
        for address in new.iter().chain(known.iter().copied()) {
            *counts.entry(address.port).or_default() += 1;
        }
        let mut answers = Self::default();
        answers.add(policy, new.iter().filter(|address| counts[&address.port] > 1).collect()).await;
        let ports: BTreeSet<u16> = new.iter().filter(|at| answers.resolves(at)).map(|at| at.port).collect();
        answers.add(policy, known.iter().copied().filter(|address| ports.contains(&address.port)).collect()).await;
        answers
    }

    async fn add(&mut self, policy: &HealthPolicy, addresses: Vec<&Address>) {
        let mut lookups = Vec::new();
        for address in addresses.into_iter().filter(|address| !address.is_placeholder()) {
            let host = address.host.as_str();
            if let Ok(ip) = host.parse::<IpAddr>() {
                self.0.insert(host.to_owned(), [ip.to_canonical()].into());
            } else if !self.0.contains_key(host) {
                self.0.insert(host.to_owned(), BTreeSet::new());
                // The name of a dead node may no longer resolve, and that must not prevent its replacement.
                lookups.push(async move {
                    (host.to_owned(), lookup_ips(policy, host).await.into_iter().flatten().collect())
                });
            }
        }
        let found: Vec<_> = stream::iter(lookups).buffer_unordered(CONCURRENT_PROBES_MAX).collect().await;
        self.0.extend(found);
    }

    pub(super) fn list_ips(&self, address: &Address) -> impl Iterator<Item = IpAddr> {
        self.0.get(address.host.as_str()).into_iter().flatten().copied()
    }

    pub(super) fn resolves(&self, address: &Address) -> bool {
        self.list_ips(address).next().is_some()
    }

    /// Returns each of `new` that is related to another of them or to one of `known`, with those addresses.
    pub(super) fn list_related<'a>(
        &self,
        new: &'a [Address],
        known: &[&'a Address],
    ) -> Vec<(&'a Address, Vec<(&'a Address, Relation)>)> {
        let mut index: BTreeMap<Key<'a>, Vec<&'a Address>> = BTreeMap::new();
        for address in known.iter().copied().chain(new) {
            for key in self.list_keys(address) {
                index.entry(key).or_default().push(address);
            }
        }
        let mut related = Vec::new();
        for address in new {
            let keys = self.list_keys(address);
            let others: BTreeSet<&Address> =
                keys.iter().flat_map(|key| index[key].iter().copied().take(NAMES_PER_IP_MAX)).collect();
            let others = others.into_iter().filter(|other| *other != address);
            let others: Vec<_> = others.filter_map(|other| Some((other, self.relate(address, other)?))).collect();
            if !others.is_empty() {
                related.push((address, others));
            }
        }
        related
    }

    fn list_keys<'a>(&self, address: &'a Address) -> Vec<Key<'a>> {
        let ips = self.list_ips(address).map(|ip| Key::Ip(ip, address.port));
        ips.chain([Key::Name(trim_final_dot(address), address.port)]).collect()
    }

    /// Compares two addresses that have a key in common.
    fn relate(&self, left: &Address, right: &Address) -> Option<Relation> {
        // They can then differ only in a final dot. If both resolve, a search domain can make them two hosts.
        if !self.resolves(left) || !self.resolves(right) {
            return Some(Relation::Same);
        }
        let mut shares_ip = false;
        let mut differs = false;
        // A server with IPv4 and IPv6 may have a name for only one of them.
        for is_ipv4 in [true, false] {
            let [left, right]: [BTreeSet<IpAddr>; 2] =
                [left, right].map(|address| self.list_ips(address).filter(|ip| ip.is_ipv4() == is_ipv4).collect());
            shares_ip |= !left.is_disjoint(&right);
            differs |= !left.is_empty() && !right.is_empty() && left != right;
        }
        shares_ip.then_some(if differs { Relation::Overlapping } else { Relation::Same })
    }
}

/// What two addresses of one server can have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Key<'a> {
    Ip(IpAddr, u16),
    Name(&'a str, u16),
}

pub(super) fn trim_final_dot(address: &Address) -> &str {
    address.host.as_str().trim_end_matches('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_the_same_only_if_they_agree_in_each_shared_family() {
        let (same, overlapping) = (Some(Relation::Same), Some(Relation::Overlapping));
        for (left, left_ips, right, right_ips, expected) in [
            ("a:1", "10.0.0.1", "b:1", "10.0.0.1", same),
            ("a:1", "10.0.0.1", "b:2", "10.0.0.1", None),
            ("a:1", "10.0.0.1", "b:1", "10.0.0.2", None),
            ("a:1", "10.0.0.1 fd00::1", "b:1", "fd00::1", same),
            ("a:1", "10.0.0.1 10.0.1.1", "b:1", "10.0.1.1 10.0.0.1", same),
            ("a:1", "10.0.0.1 10.0.0.2", "b:1", "10.0.0.1", overlapping),
            ("a:1", "10.0.0.1 fd00::1", "b:1", "10.0.0.1 fd00::2", overlapping),
            ("a:1", "", "b:1", "", None),
            ("a:1", "", "a.:1", "", same),
            ("a:1", "10.0.0.1", "a.:1", "", same),
            ("a:1", "10.0.0.1", "a.:1", "10.0.0.2", None),
        ] {
            let [left, right]: [Address; 2] = [left, right].map(|text| text.parse().unwrap());
            let answers = [(&left, left_ips), (&right, right_ips)].map(|(address, ips)| {
                (address.host.to_string(), ips.split_whitespace().map(|ip| ip.parse().unwrap()).collect())
            });
            let related = Answers(answers.into()).list_related(std::slice::from_ref(&left), &[&right]);
            let relation = related.first().map(|(_, others)| others[0].1);
            assert_eq!(relation, expected, "{left} at {left_ips:?} and {right} at {right_ips:?}");
        }
    }
}
