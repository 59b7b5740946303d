//! Counts the stray keys of each node. Changes nothing on the servers.
//!
//! Suppose that a migration of slot 5 from A to B was abandoned with `CLUSTER SETSLOT 5 STABLE`. Clients are sent to A,
//! so the keys that had reached B are stray keys.
//!
//! `survey_keys` takes a survey, and adds the counts:
//!
//! 1. Derive each node's foreign slots, and count its keys in them.
//! 2. If there are any, wait and count again, because a migration by another tool can make keys look stray for a
//!    moment. A node whose count would prove nothing keeps the default, `StrayCount::Skipped`.
//! 3. Count the keys that a replica would delete if it were promoted, so that a plan can warn of that.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{NodeId, SlotSet, StrayCount, Topology};

use super::{CONCURRENCY, Servers};
use crate::drift::list_foreign_slots;
use crate::nodes::{Depth, Survey};
use crate::reading::Reading;
use crate::redis::wait::delay;

/// The time between two counts. Keys in a slot that another tool is migrating appear in at most one of them.
const RECOUNT_DELAY: Duration = Duration::from_millis(300);

impl Servers {
    /// Returns a full survey with the stray keys of each node. With `Depth::Keys`, every node is counted again. With
    /// `Depth::ChangedKeys`, a node that shows no change since its last count keeps that count.
    pub(super) async fn survey_keys(&self, topology: &Topology, depth: Depth) -> Survey {
        let mut survey = self.survey_cluster(topology, Depth::Full).await;
        let mut slots = list_foreign_slots(topology, &survey);
        let mut counts = self.count_all(&survey, &slots, depth).await;
        if counts.values().flatten().any(|keys| *keys > 0) {
            delay(RECOUNT_DELAY).await;
            // `Depth::Views` is a cheaper survey, which still has each node's `CLUSTER NODES`.
            let latest = self.survey_cluster(topology, Depth::Views).await;
            let latest_slots = list_foreign_slots(topology, &latest);
            self.skip_mirroring_replicas(topology, (&survey, &latest), &mut slots, &counts, depth).await;
            // If a node's foreign slots have changed, slots are moving, and its count would prove nothing.
            slots.retain(|node, foreign| latest_slots.get(node) == Some(foreign));
            counts = self.count_all(&latest, &slots, depth).await;
        }
        for (node, foreign_slots) in slots {
            let Some(Ok(report)) = survey.nodes.get_mut(&node).map(|node| &mut node.report) else { continue };
            report.facts.foreign_slots = foreign_slots;
            report.facts.stray_keys = counts[&node].into();
        }
        let mut endangered = BTreeMap::new();
        for (node, report) in survey.reports() {
            if let Some(at_risk) = list_slots_lost_on_promotion(&survey, report) {
                endangered.insert(node.clone(), at_risk);
            }
        }
        for (node, keys) in self.count_all(&survey, &endangered, depth).await {
            let Some(Ok(report)) = survey.nodes.get_mut(&node).map(|node| &mut node.report) else { continue };
            report.facts.keys_lost_on_promotion = keys.into();
        }
        survey
    }

    /// Removes from `slots` the replicas whose count would prove nothing. `counts` are those of the `first` survey.
    ///
    /// A replica keeps its entry in `slots` only if its keys there cannot be copies of its primary's:
    ///
    /// - The primary must have no keys in those slots. Otherwise, the same keys would be reported twice.
    /// - In the `latest` survey, the replica must have reached the replication offset that the primary had in the
    ///   `first`. Otherwise, it may only be waiting for a `DEL` that the primary has already run.
    async fn skip_mirroring_replicas(
        &self,
        topology: &Topology,
        (first, latest): (&Survey, &Survey),
        slots: &mut BTreeMap<NodeId, SlotSet>,
        counts: &BTreeMap<NodeId, Option<u64>>,
        depth: Depth,
    ) {
        for shard in &topology.shards {
            let primary = &shard.primary.id;
            let offset = first.report(primary).and_then(|report| report.facts.offset);
            for node in &shard.replicas {
                let Some((report, foreign)) = latest.report(&node.id).zip(slots.get(&node.id)) else { continue };
                if !report.facts.is_replica() {
                    continue;
                }
                let on_primary = match slots.get(primary) {
                    // `slots` omits a primary that holds no keys.
                    None => Some(0),
                    Some(same) if same == foreign => counts[primary],
                    // The primary was counted in other slots than the replica, so ask it about the replica's.
                    Some(_) => self.count_keys(&first.nodes[primary], foreign, depth).await,
                };
                let has_caught_up = offset.is_some() && report.facts.offset >= offset;
                if on_primary != Some(0) || !has_caught_up {
                    slots.remove(&node.id);
                }
            }
        }
    }

    /// Counts the keys that each node has in its `slots`. A count is `None` if the server does not tell.
    async fn count_all(
        &self,
        survey: &Survey,
        slots: &BTreeMap<NodeId, SlotSet>,
        depth: Depth,
    ) -> BTreeMap<NodeId, Option<u64>> {
        let mut queries = Vec::new();
        for (node, foreign) in slots {
            queries.push(async move { (node.clone(), self.count_keys(&survey.nodes[node], foreign, depth).await) });
        }
        stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await
    }
}

/// Returns the slots whose keys `replica` would delete if it were promoted, or `None` if it is no replica at risk.
///
/// A promoted Valkey 9 replica deletes its keys in all slots that another shard owns and that it is not importing (see
/// `verifyClusterConfigWithData`). It can have such keys if its primary has stray keys or could not be counted.
fn list_slots_lost_on_promotion(survey: &Survey, replica: &Reading) -> Option<SlotSet> {
    let primary = replica.followed_primary()?;
    if !replica.facts.release()?.deletes_stray_keys_on_promotion() || !replica.facts.may_hold_keys() {
        return None;
    }
    // A linked replica mirrors its primary, so it needs no count of its own if that has no stray keys. `Skipped` means
    // that the primary cannot have any, or that its slots changed during the count.
    let on_primary = survey.report(primary).map(|primary| primary.facts.stray_keys);
    if matches!(on_primary, Some(StrayCount::Skipped | StrayCount::Counted(0))) {
        return None;
    }
    let foreign = replica.entries().filter(|node| node.id != *primary).flat_map(NodeEntry::slots);
    Some(foreign.filter(|slot| replica.flag(*slot).is_none()).collect())
}
