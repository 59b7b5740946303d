//! Chooses the *voters* of a veto: the primaries that are told of a slot's next owner in advance, so that they refuse
//! to elect a replica of the source that has missed the hand-over.
//!
//! A primary refuses only if it knows that the target's config epoch exceeds the source's, and only if it has not voted
//! yet.

use rand::seq::SliceRandom as _;
use redis::Value;
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Node, Remedy};

use super::query::send;
use super::{Unready, Veto, count_needed};
use crate::Reason;
use crate::reading::Reading;
use crate::redis::confirm::gather_quorum;
use crate::redis::conn::reply::{bytes, command, field, text};
use crate::redis::info::Info;
use crate::redis::ownership::{find_node, is_loss_acknowledged};
use crate::redis::probe::NodeError;

/// From this version on, a primary drops a veto when the target's next message does not claim the slot. See
/// `owner_not_claiming_slot` in redis/redis#12344.
const VETO_EXPIRES_SINCE: (u32, u32, u32) = (7, 0, 13);

/// A primary as it was read before the veto.
pub(super) struct Voter<'a> {
    pub(super) node: &'a Node,
    /// Its parsed `CLUSTER NODES` reply.
    pub(super) reading: Reading,
    /// The highest epoch that it has seen, including those of elections.
    current_epoch: u64,
    /// How many votes it has granted since it started.
    pub(super) votes_cast: u64,
    pub(super) expiry: Expiry,
}

/// Whether a veto ends on a voter if the target does not take the slot after all.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    ByItself,
    Never,
}

impl<'a> Veto<'a> {
    /// Reads other primaries until enough of them are ready for the veto.
    pub(super) async fn choose_voters(&self) -> Result<Vec<Voter<'a>>, Unready> {
        let all: Vec<&NodeEntry> = self.source.slot_owners().collect();
        let (harmless, mut others): (Vec<&NodeEntry>, Vec<&NodeEntry>) =
            all.iter().filter(|entry| !entry.myself).partition(|entry| {
                entry.id == self.target.id || entry.has_failed() || is_loss_acknowledged(self.job, &entry.id)
            });
        // If the source is the only primary with slots, no primary is left to take a veto, so `min` asks for none.
        let needed = count_needed(all.len(), harmless.len()).min(others.len());
        // Vary the choice, so that one primary which refuses the veto does not stop every attempt.
        others.shuffle(&mut rand::rng());
        others.sort_by_key(|entry| !entry.is_healthy());
        let mut queries = Vec::new();
        for node in others.into_iter().filter_map(|entry| find_node(self.job, &entry.id)) {
            queries.push(self.read_voter(node));
        }
        gather_quorum(queries, needed).await.map_err(|refusals| {
            // Prefer a refusal that a new epoch can resolve to the error of a node.
            let cause = refusals.into_iter().min_by_key(|refusal| matches!(refusal, Unready::Node(_)));
            cause
                .unwrap_or_else(|| Unready::Node(NodeError::Transient("most primaries are not in the topology".into())))
        })
    }

    /// Reads a primary, and checks that it would honor a veto and has not already helped a replica of the source.
    pub(super) async fn read_voter(&self, node: &'a Node) -> Result<Voter<'a>, Unready> {
        let queries = [["CLUSTER", "INFO"], ["CLUSTER", "NODES"], ["INFO", "server"]].map(|words| command(&words));
        let replies = send(self.pool, self.job, node, queries.into()).await.map_err(Unready::Node)?;
        let wait = |reason: String| Unready::Node(NodeError::Transient(reason.into()));
        let voter =
            parse_voter(node, &replies).ok_or_else(|| wait(format!("{node} sent a malformed cluster state")))?;
        let primaries = || voter.reading.entries().filter(|entry| entry.is_primary());
        let source_epoch = self.source.config_epoch().max(voter.reading.epoch_of(&self.source.id));
        let is_elected = |entry: &NodeEntry| {
            entry.config_epoch > self.source.config_epoch()
                && self.source.sees_as_replica_of(&entry.id, &self.source.id)
        };
        if primaries().any(|entry| entry.has_slots() && is_elected(entry)) {
            return Err(wait(format!("{node} reports that {} has failed over", self.source.node)));
        }
        if voter.reading.epoch_of(&self.target.id) <= source_epoch {
            return Err(self.describe_old_epoch(node));
        }
        // A replica raises the current epoch when it asks for votes, and gets that as its config epoch if it wins. A
        // current epoch above that of every primary thus means an open election, for which a veto may come too late.
        if primaries().chain(self.target.own_entry()).all(|entry| entry.config_epoch < voter.current_epoch) {
            return Err(Unready::Election(format!("{node} has seen an election that has no winner yet").into()));
        }
        Ok(voter)
    }

    pub(super) fn describe_old_epoch(&self, node: &Node) -> Unready {
        let target = &self.target.node;
        let remedy = Remedy::CheckClusterBus { from: target.into(), to: node.to_string() };
        Unready::Epoch(Reason::new(format!("{node} has not learned the config epoch of {target}"), remedy))
    }
}

fn parse_voter<'a>(node: &'a Node, replies: &[Value]) -> Option<Voter<'a>> {
    let [state, nodes, server] = replies else { return None };
    let state = text(state)?;
    let lets_veto_expire =
        Info::parse(text(server)?).release().is_some_and(|release| release.number >= VETO_EXPIRES_SINCE);
    Some(Voter {
        node,
        reading: Reading::parse(bytes(nodes)?, &node.host).ok()?,
        current_epoch: field(state, "cluster_current_epoch")?.parse().ok()?,
        votes_cast: parse_votes_cast(state),
        expiry: if lets_veto_expire { Expiry::ByItself } else { Expiry::Never },
    })
}

/// `CLUSTER INFO` omits a counter that is zero.
pub(super) fn parse_votes_cast(state: &str) -> u64 {
    field(state, "cluster_stats_messages_auth-ack_sent").and_then(|count| count.parse().ok()).unwrap_or(0)
}
