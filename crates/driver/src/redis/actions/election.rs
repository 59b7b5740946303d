//! Computes how long a planned switchover must wait after an earlier election. `promotion` asks this before it sends
//! `CLUSTER FAILOVER` to the *candidate*, the replica that is to be promoted.
//!
//! Redis lets a replica start a new election only four node timeouts after its last one (`clusterHandleSlaveFailover`
//! in Redis 7.0). If `CLUSTER FAILOVER` arrives before that time is up, one of two things goes wrong. Either the
//! replica reuses its old votes and takes the slots with an outdated epoch, which loses the writes that it accepts, or
//! no election starts and the primary pauses its clients in vain.
//!
//! A primary also votes to replace a given node only once in two node timeouts (`clusterSendFailoverAuthIfNeeded`).
//! Valkey 9 has neither limit for a manual failover.

use std::time::Duration;

use slotkeeper_core::domain::{ASSUMED_NODE_TIMEOUT_MS, Node, ServerVersion};

use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::{command, field, list, text};
use crate::redis::probe::NodeError;

/// The server uses at least this node timeout to schedule its elections.
const NODE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// `CLIENT LIST` reports ages as differences of whole seconds, which can be too large by this much.
const AGE_ERROR: Duration = Duration::from_secs(1);
/// The first major version of Valkey in which a manual failover has neither limit.
const UNLIMITED_SINCE_VALKEY: u32 = 9;

/// What a replica reports about its elections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    /// Whether the two limits apply to this server's version.
    has_limits: bool,
    node_timeout: Duration,
    /// Whether the server has asked for votes since it started.
    has_stood: bool,
    /// The age of its replication link, if known. An election that it has won is at least as old.
    link_age: Option<Duration>,
}

/// What the controller knows about recent elections.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct History {
    /// How long the controller has watched the node being a replica.
    pub waited: Duration,
    /// The time since the controller last sent `CLUSTER FAILOVER` to the node, without success.
    pub requested_ago: Option<Duration>,
    /// The time since a plan last replaced the node that is now the primary again. If plans switch from A to B and back
    /// to A, and A is now to be replaced once more, this is the time since the switch from A to B.
    pub primary_replaced_ago: Option<Duration>,
}

/// A limit that applies now, with its full length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cooldown {
    /// The candidate's last election is too recent.
    Candidate(Duration),
    /// The primaries have too recently voted to replace the same node.
    Voters(Duration),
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
    let reply = |index: usize| replies.get(index)?.as_ref().ok();
    let valkey = reply(0).and_then(|info| ServerVersion::parse("valkey", field(text(info)?, "valkey_version")?));
    // `auth-req` is the message with which a replica asks for votes.
    let requests = reply(1).and_then(text).map(|info| field(info, "cluster_stats_messages_auth-req_sent"));
    let age = reply(2).and_then(|link| text(link)?.split(' ').find_map(|word| word.strip_prefix("age="))?.parse().ok());
    let timeout_ms = reply(3).and_then(|setting| text(list(setting)?.get(1)?)?.parse().ok());
    Ok(Candidate {
        has_limits: valkey.is_none_or(|version| version.number.0 < UNLIMITED_SINCE_VALKEY),
        node_timeout: Duration::from_millis(timeout_ms.unwrap_or(ASSUMED_NODE_TIMEOUT_MS)),
        // The server omits a counter that is zero, which gives `Some(None)`. If the query has failed, assume that the
        // server has stood for election.
        has_stood: requests != Some(None),
        link_age: age.map(|seconds| Duration::from_secs(seconds).saturating_sub(AGE_ERROR)),
    })
}

impl Candidate {
    /// Returns the limit that would make an election fail now.
    pub fn find_cooldown(&self, history: &History) -> Option<Cooldown> {
        if !self.has_limits {
            return None;
        }
        let node_timeout = self.node_timeout.max(NODE_TIMEOUT_MIN);
        // The server does not tell when it last stood for election, so use a lower bound on the time since then.
        // A node that has won an election was a primary afterwards. That election is therefore older than its
        // replication link, and than the time for which it was seen as a replica, so the larger of the two is the
        // better bound. With a node timeout of 15 s, which makes the limit 60 s:
        //
        //    0 s  The node wins an election.
        //   20 s  It becomes a replica again, and connects to its primary.
        //   45 s  The controller starts to watch it.
        //   50 s  `link_age` is about 30 s and `waited` is 5 s, so `won_ago` is 30 s. The true value is 50 s.
        //   81 s  `won_ago` exceeds 60 s. The wait ends later than necessary, but not too early.
        //
        // A lost election leaves the link intact, so `won_ago` says nothing about it. `requested_ago` covers an
        // election that the controller has requested for this promotion. Other lost elections are not detected.
        let won_ago = self.link_age.unwrap_or_default().max(history.waited);
        let stood_ago = history.requested_ago.map_or(won_ago, |requested_ago| requested_ago.min(won_ago));
        if self.has_stood && stood_ago <= node_timeout.saturating_mul(4) {
            return Some(Cooldown::Candidate(node_timeout.saturating_mul(4)));
        }
        let period = node_timeout.saturating_mul(2);
        if history.primary_replaced_ago.is_some_and(|ago| ago <= period) {
            Some(Cooldown::Voters(period))
        } else {
            None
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_follows_the_limits_of_redis() {
        let seconds = Duration::from_secs;
        let elected = Candidate { has_limits: true, node_timeout: seconds(15), has_stood: true, link_age: None };
        let demoted = |ago| Candidate { link_age: Some(seconds(ago)), ..elected };
        let restarted = Candidate { has_stood: false, ..demoted(1) };
        let none = History::default();
        let replaced = |ago| History { primary_replaced_ago: Some(seconds(ago)), ..none };
        let (candidate, voters) = (Some(Cooldown::Candidate(seconds(60))), Some(Cooldown::Voters(seconds(30))));
        for (node, history, expected) in [
            (restarted, none, None),
            (demoted(59), none, candidate),
            (demoted(61), none, None),
            (demoted(900), History { requested_ago: Some(seconds(7)), ..none }, candidate),
            (elected, none, candidate),
            (elected, History { waited: seconds(61), ..none }, None),
            (restarted, replaced(29), voters),
            (restarted, replaced(31), None),
            (Candidate { has_limits: false, ..demoted(1) }, replaced(1), None),
        ] {
            assert_eq!(node.find_cooldown(&history), expected, "{node:?} {history:?}");
        }
    }
}
