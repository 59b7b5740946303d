//! Decides whether two addresses are *spellings* of one server, such as `cache-1:11211` and `10.0.0.5:11211`.
//!
//! They are if they have the same port, and resolve to the same IP addresses or differ only in a final dot. DNS can
//! mislead in two cases, and a probe then decides:
//!
//! - With HTTP or TLS, a proxy can route two names at one IP address to two servers.
//! - The name of a dead node can still resolve to an IP address that a new server has got since.
//!
//! `request::respell` rewrites a request with this rule, and `duplicates` refuses what remains.

mod dns;
mod recent;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use slotkeeper_core::domain::{Address, Host, Node, NodeId, NodeState, ProbeKind};
use slotkeeper_driver::health::ProbeError;

use self::dns::{Answers, trim_final_dot};
pub(super) use self::recent::RecentMatches;
use super::credentials::Login;
use crate::controller::{Caller, Cluster, ControlError, NodeQueries};

/// The addresses to compare.
#[derive(PartialEq, Eq)]
pub(in crate::controller) struct Question {
    /// Distinct addresses that are not in `known`. Of two spellings, the first stands for the server.
    pub new: Vec<Address>,
    /// The addresses on record, which are not compared with each other.
    pub known: BTreeMap<Address, Standing>,
}

/// What a request does with a node on record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::controller) enum Standing {
    Stays,
    /// The node leaves, unless the request lists it under another spelling.
    Omitted,
    /// Like `Omitted`, and the node is dead.
    GivenUp,
}

/// How two addresses are related.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::controller) enum Relation {
    /// They are one server.
    Same,
    /// They share only some IP addresses, as the name of a service and that of one of its servers do.
    Overlapping,
}

/// A new address that leads to the server at another address.
#[derive(Clone)]
pub(in crate::controller) struct Match {
    pub address: Address,
    pub other: Address,
    pub relation: Relation,
}

impl fmt::Display for Match {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, other, relation } = self;
        match relation {
            Relation::Same => write!(f, "{address} is the same server as {other}"),
            Relation::Overlapping => write!(f, "{address} can lead to the same server as {other}"),
        }
    }
}

/// The result of the probe of each address.
type Replies = BTreeMap<Address, Result<(), ProbeError>>;

impl NodeQueries<'_> {
    /// Returns the node that has `address`, or else the one that DNS shows to be the same server. Connects to nothing.
    pub async fn find_by_any_spelling(self, cluster: &Cluster, address: &Address) -> Option<NodeId> {
        if let Some(id) = cluster.find_at(address) {
            return Some(id.clone());
        }
        // The IP address of a node that has left may be that of another node by now.
        if cluster.list_departed().any(|(_, node)| node.address == *address) {
            return None;
        }
        let known = cluster.nodes.values().map(|node| (Address::from(&node.value), Standing::Stays)).collect();
        let question = Question { new: vec![address.clone()], known };
        let found = self.match_spellings(None, cluster, question).await.ok()?.pop()?;
        cluster.find_at(&found.other).filter(|_| found.relation == Relation::Same).cloned()
    }

    /// Returns the new addresses of `question` that lead to the server at another of its addresses. Without a `caller`,
    /// nothing is probed, and two names that a proxy could tell apart count as two servers.
    ///
    /// # Errors
    /// Fails if a probe would send credentials that the caller may not use.
    pub(in crate::controller) async fn match_spellings(
        self,
        caller: Option<&Caller>,
        cluster: &Cluster,
        question: Question,
    ) -> Result<Vec<Match>, ControlError> {
        // A controller without a prober uses no network.
        if question.new.is_empty() || self.access.prober.get().is_none() {
            return Ok(Vec::new());
        }
        let recent = &self.access.recent_matches;
        if let Some(matches) = recent.find(&cluster.id, &question) {
            return Ok(matches);
        }
        let known: Vec<&Address> = question.known.keys().collect();
        let answers = Answers::look_up(&cluster.policy.health, &question.new, &known).await;
        let mut related = answers.list_related(&question.new, &known);
        let mut evidence =
            Evidence { nodes: self, cluster, question: &question, answers: &answers, replies: Replies::new() };
        if let Some(caller) = caller {
            evidence.replies =
                Box::pin(self.probe_addresses(caller, cluster, evidence.list_doubtful(&related))).await?;
        }
        // A worker passes its probe only under its own address, so that one must stand for it.
        related.sort_by_key(|(address, _)| evidence.find_error(address).is_some());

        let mut matches = Vec::new();
        let mut servers = BTreeSet::new();
        for (address, mut others) in related {
            others.retain(|(other, _)| question.known.contains_key(other) || servers.contains(other));
            match evidence.choose(address, others) {
                Some(found) => matches.push(found),
                None => _ = servers.insert(address),
            }
        }
        // A failure of DNS must not drain a node that a list has named by another spelling until now.
        for address in question.new.iter().filter(|address| !answers.resolves(address)) {
            if let Some(other) = recent.find_server(&cluster.id, address)
                && evidence.find_standing(&other) != Standing::Stays
                && matches.iter().all(|found| found.address != *address)
            {
                matches.push(Match { address: address.clone(), other, relation: Relation::Same });
            }
        }
        if caller.is_some() {
            recent.insert(&cluster.id, question, matches.clone());
        }
        Ok(matches)
    }

    async fn probe_addresses(
        self,
        caller: &Caller,
        cluster: &Cluster,
        addresses: BTreeSet<Address>,
    ) -> Result<Replies, ControlError> {
        if addresses.is_empty() || !cluster.policy.health.is_enabled() {
            return Ok(Replies::new());
        }
        let mut servers = Vec::new();
        for (index, Address { host, port }) in addresses.into_iter().enumerate() {
            let id = NodeId::new(&format!("unidentified.{index}")).expect("letters, digits and dots make a valid ID");
            servers.push(Node { id, host, port, zone: None, state: NodeState::Active, announced: None });
        }
        let mut errors = self.probe_workers(caller, cluster, &servers).await?;
        Ok(servers.iter().map(|server| (server.into(), errors.remove(&server.id).map_or(Ok(()), Err))).collect())
    }
}

/// What is known about the addresses of a question.
struct Evidence<'a> {
    nodes: NodeQueries<'a>,
    cluster: &'a Cluster,
    question: &'a Question,
    answers: &'a Answers,
    replies: Replies,
}

impl Evidence<'_> {
    /// Returns the addresses whose probes [`Self::is_same_server`] needs.
    fn list_doubtful(&self, related: &[(&Address, Vec<(&Address, Relation)>)]) -> BTreeSet<Address> {
        let mut doubtful = BTreeSet::new();
        for (address, others) in related {
            if self.probes_with_http() || others.iter().any(|(at, _)| self.find_standing(at) == Standing::GivenUp) {
                doubtful.insert((*address).clone());
            }
            if self.probes_with_http() && others.iter().any(|(other, _)| are_two_names(address, other)) {
                doubtful.extend(self.find_ip_address(address));
            }
        }
        doubtful
    }

    /// Returns what `address` is to the servers that DNS relates it to.
    fn choose(&self, address: &Address, mut others: Vec<(&Address, Relation)>) -> Option<Match> {
        // These probes do not show whether clients send a name. Several names on record show that a proxy routes by it.
        let names = others.iter().filter(|(other, is)| *is == Relation::Same && are_two_names(address, other));
        if matches!(self.cluster.policy.health.probe, ProbeKind::Off | ProbeKind::Tcp) && names.count() > 1 {
            others.retain(|(other, _)| !are_two_names(address, other));
        }
        others.retain(|(other, _)| self.is_same_server(address, other));
        let mut same = others.iter().filter(|(_, relation)| *relation == Relation::Same);
        let (other, relation) = match (same.next(), same.next()) {
            (Some(only), None) => *only,
            _ => (others.first()?.0, Relation::Overlapping),
        };
        Some(Match { address: address.clone(), other: other.clone(), relation })
    }

    /// Returns whether DNS is right that `address` leads to the server at `other`.
    fn is_same_server(&self, address: &Address, other: &Address) -> bool {
        let error = self.find_error(address);
        match self.find_standing(other) {
            // Whatever the address is, it could not take the place of the node.
            Standing::Omitted | Standing::GivenUp if error.is_some() => true,
            Standing::GivenUp => false,
            _ if !are_two_names(address, other) => true,
            _ if self.probes_with_http() => {
                // A worker refuses a probe for another address, and names its own. Another service is not routed by
                // name if it also passes without one.
                let own = other.to_string();
                error.is_some_and(|error| error.to_string().split_whitespace().any(|word| word == own))
                    || self.find_ip_address(address).is_some_and(|ip| self.replies.get(&ip) == Some(&Ok(())))
            }
            _ => !self.sends_name_with_tls(address),
        }
    }

    fn find_standing(&self, address: &Address) -> Standing {
        self.question.known.get(address).copied().unwrap_or(Standing::Stays)
    }

    fn find_error(&self, address: &Address) -> Option<&ProbeError> {
        self.replies.get(address)?.as_ref().err()
    }

    fn find_ip_address(&self, address: &Address) -> Option<Address> {
        let ip = self.answers.list_ips(address).next()?;
        Some(Address { host: Host::new(&ip.to_string()).ok()?, port: address.port })
    }

    fn probes_with_http(&self) -> bool {
        matches!(self.cluster.policy.health.probe, ProbeKind::Http | ProbeKind::Https)
    }

    fn sends_name_with_tls(&self, address: &Address) -> bool {
        let Some(pool) = self.nodes.access.pool.get().filter(|_| Login::of(self.cluster) == Login::Redis) else {
            return false;
        };
        let settings = pool.settings().for_cluster(&self.cluster.name);
        settings.access(&address.host, address.port).1.is_some_and(|tls| tls.server_name.is_none())
    }
}

fn are_two_names(left: &Address, right: &Address) -> bool {
    let [left, right] = [left, right].map(trim_final_dot);
    left != right && left.parse::<IpAddr>().is_err() && right.parse::<IpAddr>().is_err()
}
