//! Tells whether a planned switchover must wait, because an earlier election is too recent.
//!
//! Redis has two such limits, or *cooldowns*:
//!
//! - A replica starts a new election only four node timeouts after its last (`clusterHandleSlaveFailover` in 7.0). If
//!   `CLUSTER FAILOVER` arrives sooner, no election starts and the primary pauses its clients in vain. Or the replica
//!   reuses its old votes and takes the slots with an outdated epoch, which loses the writes that it accepts.
//! - A primary votes to replace a given node only once in two node timeouts (`clusterSendFailoverAuthIfNeeded`).
//!
//! `promotion` calls [`read_candidate`] for the replica that is to be promoted, and then [`Candidate::find_cooldown`].

use std::time::Duration;

use redis::Value;
use slotkeeper_core::domain::{ASSUMED_NODE_TIMEOUT_MS, Node, ServerVersion};

use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::{command, field, list, text};
use crate::redis::probe::NodeError;

/// The server uses at least this node timeout to schedule its elections.
const NODE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// `CLIENT LIST` reports ages as differences of whole seconds, which can be too large by this much.
const AGE_ERROR: Duration = Duration::from_secs(1);
/// The first major version of Valkey in which a manual failover has neither cooldown.
const NO_COOLDOWNS_SINCE_VALKEY: u32 = 9;

/// What a replica reports about its elections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    /// Whether the two cooldowns apply to this server's version.
    has_cooldowns: bool,
    node_timeout: Duration,
    /// Whether the server has asked for votes since it started.
    has_asked_for_votes: bool,
    /// The age of its replication link, if known. An election that it has won is at least as old.
    link_age: Option<Duration>,
}

/// What the controller knows about recent elections.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct History {
    /// How long the controller has watched the node being a replica.
    pub seen_as_replica_for: Duration,
    /// The time since the controller last sent `CLUSTER FAILOVER` to the node, without success.
    pub requested_ago: Option<Duration>,
    /// The time since a plan last replaced the node that is now the primary again. If plans switch from A to B and back
    /// to A, and A is now to be replaced once more, this is the time since the switch from A to B.
    pub primary_replaced_ago: Option<Duration>,
}

/// A cooldown that applies now, with its full length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cooldown {
    /// The candidate's last election is too recent.
    Candidate(Duration),
    /// The primaries have too recently voted to replace the same node.
    Voters(Duration),
}

impl Candidate {
    /// Returns the cooldown that would make an election fail now.
    pub fn find_cooldown(&self, history: &History) -> Option<Cooldown> {
        if !self.has_cooldowns {
            return None;
        }
        let node_timeout = self.node_timeout.max(NODE_TIMEOUT_MIN);
        let candidate_period = node_timeout.saturating_mul(4);
        if self.has_asked_for_votes && self.min_time_since_election(history) <= candidate_period {
            return Some(Cooldown::Candidate(candidate_period));
        }
        let voter_period = node_timeout.saturating_mul(2);
        if history.primary_replaced_ago.is_some_and(|ago| ago <= voter_period) {
            return Some(Cooldown::Voters(voter_period));
        }
        None
    }

    /// Returns a lower bound on the time since the candidate last asked for votes. The server does not report that
    /// time.
    ///
    /// A lost election is noticed only if the controller has requested it for this promotion.
    fn min_time_since_election(&self, history: &History) -> Duration {
        // The winner of an election is a primary afterwards, so the election is older than its time as a replica. If a
        // node wins at 0 s and becomes a replica again at 20 s, the result at 50 s is 30 s.
        let time_as_replica = self.link_age.unwrap_or_default().max(history.seen_as_replica_for);
        match history.requested_ago {
            Some(requested_ago) => requested_ago.min(time_as_replica),
            None => time_as_replica,
        }
    }
}

impl Cooldown {
    pub fn describe(self, replica: &Node, primary: &Node) -> String {
        match self {
            Self::Candidate(period) => {
                format!("{replica} must wait up to {} s after its last election", period.as_secs())
            }
            Self::Voters(period) => {
                format!("the primaries vote to replace {primary} only once in {} s", period.as_secs())
            }
        }
    }
}

/// Queries a replica. Takes the servers' default for a node timeout that cannot be read.
pub(super) async fn read_candidate(conn: &Connection) -> Result<Candidate, NodeError> {
    let queries: [&[&str]; 4] = [
        &["INFO", "server"],
        &["CLUSTER", "INFO"],
        &["CLIENT", "LIST", "TYPE", "master"],
        &["CONFIG", "GET", "cluster-node-timeout"],
    ];
    let replies = conn.pipeline(queries.into_iter().map(command).collect(), conn.timeout()).await?;
    let mut values = replies.iter().map(|reply| reply.as_ref().ok());
    let server_info = values.next().flatten();
    let cluster_info = values.next().flatten();
    let link = values.next().flatten();
    let node_timeout = values.next().flatten();
    let valkey_version = server_info.and_then(parse_valkey_version);
    let node_timeout_ms = node_timeout.and_then(parse_node_timeout_ms).unwrap_or(ASSUMED_NODE_TIMEOUT_MS);
    Ok(Candidate {
        has_cooldowns: valkey_version.is_none_or(|version| version.number.0 < NO_COOLDOWNS_SINCE_VALKEY),
        node_timeout: Duration::from_millis(node_timeout_ms),
        // If the query has failed, assume that the server has asked for votes.
        has_asked_for_votes: cluster_info.and_then(text).is_none_or(has_sent_vote_request),
        link_age: link.and_then(parse_link_age),
    })
}

fn parse_valkey_version(server_info: &Value) -> Option<ServerVersion> {
    ServerVersion::parse("valkey", field(text(server_info)?, "valkey_version")?)
}

fn parse_node_timeout_ms(setting: &Value) -> Option<u64> {
    // `CONFIG GET` returns the name and then the value.
    text(list(setting)?.get(1)?)?.parse().ok()
}

/// `auth-req` is the message with which a replica asks for votes. The server omits a counter that is zero.
fn has_sent_vote_request(cluster_info: &str) -> bool {
    field(cluster_info, "cluster_stats_messages_auth-req_sent").is_some()
}

fn parse_link_age(client_list: &Value) -> Option<Duration> {
    let age = text(client_list)?.split(' ').find_map(|word| word.strip_prefix("age="))?;
    Some(Duration::from_secs(age.parse().ok()?).saturating_sub(AGE_ERROR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_follows_the_limits_of_redis() {
        let seconds = Duration::from_secs;
        let elected =
            Candidate { has_cooldowns: true, node_timeout: seconds(15), has_asked_for_votes: true, link_age: None };
        let demoted = |ago| Candidate { link_age: Some(seconds(ago)), ..elected };
        let restarted = Candidate { has_asked_for_votes: false, ..demoted(1) };
        let none = History::default();
        let replaced = |ago| History { primary_replaced_ago: Some(seconds(ago)), ..none };
        let (candidate, voters) = (Some(Cooldown::Candidate(seconds(60))), Some(Cooldown::Voters(seconds(30))));
        for (node, history, expected) in [
            (restarted, none, None),
            (demoted(59), none, candidate),
            (demoted(61), none, None),
            (demoted(900), History { requested_ago: Some(seconds(7)), ..none }, candidate),
            (elected, none, candidate),
            (elected, History { seen_as_replica_for: seconds(61), ..none }, None),
            (restarted, replaced(29), voters),
            (restarted, replaced(31), None),
            (Candidate { has_cooldowns: false, ..demoted(1) }, replaced(1), None),
        ] {
            assert_eq!(node.find_cooldown(&history), expected, "{node:?} {history:?}");
        }
    }
}
