//! Formats and parses the connection names by which two slotkeepers find each other on a Redis server.
//!
//! Only one slotkeeper may change a cluster at a time. A slotkeeper is either a Raft group of controllers or a CLI
//! process such as `slotkeeper apply --seed`. It asks for that right (it *bids*) by naming one connection to each
//! server. If `CLIENT LIST` shows no other slotkeeper (no *rival*), it renames the connections and now *holds* the
//! cluster.
//!
//! A name is `slotkeeper-bid:CLUSTER:PLAN:PROCESS` or `slotkeeper-hold:CLUSTER:PLAN:PROCESS`:
//!
//! - `CLUSTER` is the cluster ID in the slotkeeper's own state. Redis has no such ID, so two slotkeepers usually have
//!   different IDs for the same servers.
//! - `PLAN` is the ID of the running plan. It is empty if the cluster is held for the maintenance of a node.
//! - `PROCESS` identifies a CLI process and ends with a random part, as in `ann@ci/7#1f3a9c07`. It is empty for a
//!   group.
//!
//! Different releases must recognize each other, so the format may only gain fields at its end.

use slotkeeper_core::domain::{ClusterId, PlanId};

use crate::hold::{HoldRequest, Holder, SILENCE_MAX_S};
use crate::redis::conn::fence::parse_cluster_id;
use crate::redis::conn::reply::client_field;

/// Precedes the random part of `PROCESS`, which tells apart containers with the same host name and process ID.
const NONCE_SEPARATOR: char = '#';

/// How far a slotkeeper has come. The order matters: a hold outranks a bid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// It asks for the hold, and withdraws if it sees a rival.
    Bid,
    /// It saw no rival during its bid.
    Hold,
}

impl Stage {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Bid => "slotkeeper-bid",
            Self::Hold => "slotkeeper-hold",
        }
    }
}

/// Returns the `PROCESS` field for a CLI process. `CLIENT SETNAME` rejects spaces and special characters, so these
/// become `_`, as do the two separators.
pub(super) fn name_process(description: &str) -> String {
    let valid = description.replace(|c: char| !c.is_ascii_graphic() || [':', NONCE_SEPARATOR].contains(&c), "_");
    format!("{valid}{NONCE_SEPARATOR}{:08x}", rand::random::<u32>())
}

pub(super) fn format_name(stage: Stage, request: &HoldRequest, process: Option<&str>) -> String {
    let plan = request.plan.as_ref().map_or("", PlanId::as_str);
    format!("{}:{}:{plan}:{}", stage.prefix(), request.cluster, process.unwrap_or_default())
}

/// A connection that bids or holds.
pub(crate) struct Entry<'a> {
    stage: Stage,
    cluster: &'a str,
    plan: &'a str,
    /// The `PROCESS` field, or `None` for a group.
    process: Option<&'a str>,
    address: &'a str,
    /// The seconds since the connection's last Redis command, which is normally a heartbeat.
    idle_s: u64,
}

impl<'a> Entry<'a> {
    /// Parses a line of `CLIENT LIST`. Returns `None` for any client that neither bids nor holds.
    pub(crate) fn parse(line: &'a str) -> Option<Self> {
        let mut fields = client_field(line, "name")?.split(':');
        let prefix = fields.next()?;
        Some(Self {
            stage: [Stage::Bid, Stage::Hold].into_iter().find(|stage| stage.prefix() == prefix)?,
            cluster: fields.next()?,
            plan: fields.next()?,
            process: fields.next().filter(|process| !process.is_empty()),
            address: client_field(line, "addr")?,
            idle_s: client_field(line, "idle")?.parse().ok()?,
        })
    }

    /// Describes the entry for messages. The text comes from a server, so control characters are escaped.
    fn to_holder(&self) -> Holder {
        let description = self.process.and_then(|process| process.split(NONCE_SEPARATOR).next());
        Holder {
            command: description.map(|text| text.escape_debug().to_string()),
            plan: PlanId::new(self.plan).ok(),
            ip: self.address.rsplit_once(':').map_or(self.address, |(ip, _)| ip).escape_debug().to_string(),
            silent_s: self.idle_s,
        }
    }
}

/// Tells own connections from those of rivals.
///
/// The members of a group share their hold, and recognize each other by the cluster ID. A CLI process shares it with
/// no other process. Its state directory, and thus its cluster ID, can have been copied, so only its `PROCESS` field
/// counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HolderIdentity<'a> {
    /// Our cluster ID, or `None` if we only inspect servers that belong to none of our clusters. No cluster ID then
    /// counts as ours.
    pub(super) cluster: Option<&'a ClusterId>,
    /// Our `PROCESS` field, or `None` if this process is a member of a group.
    pub(super) process: Option<&'a str>,
}

impl HolderIdentity<'_> {
    /// Returns a living rival in a reply to `CLIENT LIST`: one that has not been silent for more than `SILENCE_MAX_S`.
    /// Prefers a holder to a bidder, and then the one that was active last.
    pub(super) fn find_rival(self, clients: &str) -> Option<(Stage, Holder)> {
        let rivals = clients.lines().filter_map(|line| self.parse_rival(line));
        let living = rivals.filter(|entry| entry.idle_s <= SILENCE_MAX_S);
        let first = living.max_by_key(|entry| (entry.stage, std::cmp::Reverse(entry.idle_s)))?;
        Some((first.stage, first.to_holder()))
    }

    /// Returns a living rival that holds the cluster.
    pub(crate) fn find_holder(self, clients: &str) -> Option<Holder> {
        self.find_rival(clients).filter(|(stage, _)| *stage == Stage::Hold).map(|(_, holder)| holder)
    }

    /// Returns the client IDs that a new holder closes with `CLIENT KILL` (it *fences* them), so that a stalled former
    /// holder can neither go on nor believe that it still holds the cluster.
    pub(super) fn list_fenced(self, clients: &str) -> Vec<&str> {
        let parse_hold = |line| self.parse_rival(line).filter(|entry| entry.stage == Stage::Hold);
        // Besides its hold, a slotkeeper has working connections for `MIGRATE` and the like, named
        // `slotkeeper:CLUSTER:TERM`. Normally we close those whose cluster ID is not ours. But a rival that runs on a
        // copy of our state directory (a *twin*) has our cluster ID. Its working connections look like ours, so we then
        // close all of them, including our own. The pool drops broken connections and opens new ones. Our hold is on
        // other connections, which stay open.
        let has_twin = clients.lines().filter_map(parse_hold).any(|entry| self.has_cluster(entry.cluster));
        let may_be_rival_work = |line: &str| {
            let cluster = client_field(line, "name").and_then(parse_cluster_id);
            cluster.is_some_and(|cluster| has_twin || !self.has_cluster(cluster))
        };
        let fenced = clients.lines().filter(|line| parse_hold(line).is_some() || may_be_rival_work(line));
        fenced.filter_map(|line| client_field(line, "id")).collect()
    }

    /// Parses a line of `CLIENT LIST`, if it is the bid or the hold of another slotkeeper, living or not.
    fn parse_rival(self, line: &str) -> Option<Entry<'_>> {
        let entry = Entry::parse(line)?;
        let is_own = match self.process {
            Some(process) => entry.process == Some(process),
            None => entry.process.is_none() && self.has_cluster(entry.cluster),
        };
        (!is_own).then_some(entry)
    }

    fn has_cluster(self, cluster: &str) -> bool {
        self.cluster.is_some_and(|own| own.as_str() == cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(clients: &[(&str, u64)]) -> String {
        let lines = clients.iter().enumerate();
        let lines = lines.map(|(id, (name, idle_s))| format!("id={id} addr=10.0.0.9:5041 name={name} idle={idle_s}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn only_a_living_hold_of_somebody_else_counts() {
        let cluster = ClusterId::new("c-own").unwrap();
        let find = |process, name, idle_s| {
            let identity = HolderIdentity { cluster: Some(&cluster), process };
            identity.find_holder(&list(&[(name, idle_s)])).map(|holder| holder.to_string())
        };
        let group = "another slotkeeper (a controller group, from 10.0.0.9) holds the cluster for maintenance";
        assert_eq!(find(None, "slotkeeper-hold:c-other::", 1).unwrap(), group);
        let twin = "another slotkeeper (ann@ci/7, from 10.0.0.9) holds the cluster for plan p-1";
        assert_eq!(find(Some("ann@ci/7#01"), "slotkeeper-hold:c-own:p-1:ann@ci/7#02:newer", 0).unwrap(), twin);
        assert!(find(None, "slotkeeper-hold:c-other::", 10).unwrap().contains("fallen silent"));
        assert_eq!(find(None, "slotkeeper-hold:c-other::", 11), None);
        assert_eq!(find(None, "slotkeeper-bid:c-other::", 0), None);
        assert_eq!(find(None, "slotkeeper-hold:c-own:p-1:", 0), None);
        assert_eq!(find(Some("ann@ci/7#01"), "slotkeeper-hold:c-old::ann@ci/7#01", 0), None);
    }

    #[test]
    fn takeover_spares_applications_and_the_own_group() {
        let cluster = ClusterId::new("c-own").unwrap();
        let identity = HolderIdentity { cluster: Some(&cluster), process: None };
        let mut clients = vec![("app", 99), ("slotkeeper:c-own:3", 0), ("slotkeeper-hold:c-own:p-1:", 0)];
        clients.extend([("slotkeeper-hold:c-other:p-2:", 30), ("slotkeeper:c-other:9", 30)]);
        assert_eq!(identity.list_fenced(&list(&clients)), ["3", "4"]);
        clients.push(("slotkeeper-hold:c-own:p-1:ann@ci/7#01", 30));
        assert_eq!(identity.list_fenced(&list(&clients)), ["1", "3", "4", "5"]);
    }
}
