//! The executor's checks of a whole Redis cluster. None of them changes anything.
//!
//! - [`verify`] runs before a rollout succeeds. It compares a survey with the recorded topology.
//! - [`slots_closed`] runs before an abort or a rollback ends. It looks for open slots.
//! - [`find_outage`] looks for a dead primary, which can explain why actions on other shards fail.

use slotkeeper_core::domain::{Continuation, FindingCode, NodeState, Operation, Slot, SlotSet, Topology, ranges_of};

use super::conn::pool::ConnectionPool;
use super::hints;
use super::probe::{NodeError, probe_topology};
use crate::Reason;
use crate::drift::{ExpectedChanges, drift};
use crate::nodes::Survey;

/// Fails with the first finding that keeps a rollout from succeeding.
///
/// `drift` lists the differences between the servers and the topology. While a rollout runs, `ExpectedChanges` excuses
/// those that its actions cause. All actions have ended by now, so it is empty. The error is transient, because gossip
/// may still remove the difference.
pub(crate) fn verify(topology: &Topology, survey: &Survey) -> Result<(), NodeError> {
    let mut found = drift(topology, survey, &ExpectedChanges::default()).into_iter();
    let Some(finding) = found.find(|finding| finding.blocks(Operation::Completion(topology))) else { return Ok(()) };
    let remedy = (finding.code() == FindingCode::Unreachable).then(hints::unreachable_node);
    Err(NodeError::Transient(Reason::new(finding.to_string(), remedy)))
}

/// Finds a slot owner that is unreachable for both the controller and another primary, and is not marked as lost.
pub(crate) async fn find_outage(pool: &ConnectionPool, topology: &Topology) -> Option<Reason> {
    let results = probe_topology(pool, topology.into(), None, &[]).await;
    for (shard, result) in &results {
        let Err(error) = result else { continue };
        let mut peer_entries = results.iter().filter_map(|(_, peer)| peer.as_ref().ok()?.entry(&shard.primary.id));
        let is_failing_owner = peer_entries.any(|entry| !entry.is_healthy() && entry.has_slots());
        if is_failing_owner && shard.primary.state != NodeState::Lost {
            return Some(error.reason().clone().followed_by(Continuation::RolloutContinues));
        }
    }
    None
}

/// Checks that none of `slots` is open on a reachable primary. An unreachable primary is skipped. If it returns with an
/// open slot, the leader's regular comparison of the servers with the topology reports that.
pub(super) async fn slots_closed(pool: &ConnectionPool, topology: &Topology, slots: &SlotSet) -> Result<(), NodeError> {
    for (_, result) in probe_topology(pool, topology.into(), None, &[]).await {
        let Ok(probe) = result else { continue };
        let open: Vec<_> = probe.open_slots().filter(|open| slots.contains(open.slot)).collect();
        let Some(first) = open.first() else { continue };
        let numbers: Vec<Slot> = open.iter().map(|open| open.slot).collect();
        // The message names only the first few ranges.
        let ranges: Vec<String> = ranges_of(numbers).iter().take(4).map(ToString::to_string).collect();
        let reason = format!("{} has slots {} of the plan open ({})", probe.node, ranges.join(","), first.flag);
        // A `remedy` is the advice that the operator sees with the error. Open slots normally need a repair plan. But a
        // repair moves only the keys of database 0, so a Valkey server with several databases gets the advice to finish
        // the slots by hand.
        let conn = pool.shared_at(None, &probe.node.host, probe.node.port).await?;
        let remedy = probe.check_single_database(&conn).await.err().and_then(|error| error.reason().remedy.clone());
        return Err(NodeError::Transient(Reason::new(reason, remedy)));
    }
    Ok(())
}
