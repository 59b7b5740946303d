//! Counts the *stray keys* of each node: keys in *foreign* slots, for which no client is sent to that node. Changes
//! nothing.
//!
//! This extends a *survey*, the poll of all nodes, for the checks that need the counts:
//!
//! 1. Derive each node's foreign slots, and count its keys in them.
//! 2. If there are any, wait and count again. Skip the nodes whose foreign slots have changed, and the replicas that
//!    only mirror their primary.
//! 3. Count the keys that a replica would delete if it were promoted.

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

/// Returns the slots whose keys a promotion would delete, for each replica whose primary is unreachable or has stray
/// keys. These slots have another owner and are not being imported. See `verifyClusterConfigWithData` in Valkey.
fn list_slots_lost_on_promotion(survey: &Survey) -> BTreeMap<NodeId, SlotSet> {
    let list = |report: &Reading| {
        let primary = report.followed_primary()?;
        let on_primary = survey.report(primary).map(|primary| primary.facts.stray_keys);
        // A linked replica mirrors its primary, so it needs no count of its own if that has no stray keys. `Skipped`
        // means that the primary cannot have any, or that its slots changed during the count.
        let has_clean_primary = matches!(on_primary, Some(StrayCount::Skipped | StrayCount::Counted(0)));
        if !report.facts.release()?.deletes_stray_keys_on_promotion()
            || !report.facts.may_hold_keys()
            || has_clean_primary
        {
            return None;
        }
        let others = report.entries().filter(|node| node.id != *primary);
        let foreign = others.flat_map(NodeEntry::slots);
        Some(foreign.filter(|slot| report.flag(*slot).is_none()).collect())
    };
    survey.reports().filter_map(|(node, report)| Some((node.clone(), list(report)?))).collect()
}

impl Servers {
    /// Returns a full survey with the stray keys of each node. `depth` says whether a recent count may be reused.
    pub(super) async fn survey_keys(&self, topology: &Topology, depth: Depth) -> Survey {
        let mut survey = self.survey_cluster(topology, Depth::Full).await;
        let mut slots = list_foreign_slots(topology, &survey);
        let mut counts = self.count_all(&survey, &slots, depth).await;
        if counts.values().flatten().any(|keys| *keys > 0) {
            delay(RECOUNT_DELAY).await;
            let latest = self.survey_cluster(topology, Depth::Views).await;
            let later = list_foreign_slots(topology, &latest);
            self.skip_mirroring_replicas(topology, (&survey, &latest), &mut slots, &counts, depth).await;
            // If a node's foreign slots have changed, slots are moving, and its count would prove nothing.
            slots.retain(|node, foreign| later.get(node) == Some(foreign));
            counts = self.count_all(&latest, &slots, depth).await;
        }
        for (node, foreign_slots) in slots {
            let Some(Ok(report)) = survey.nodes.get_mut(&node).map(|node| &mut node.report) else { continue };
            report.facts.foreign_slots = foreign_slots;
            report.facts.stray_keys = counts[&node].into();
        }
        let endangered = list_slots_lost_on_promotion(&survey);
        for (node, keys) in self.count_all(&survey, &endangered, depth).await {
            let Some(Ok(report)) = survey.nodes.get_mut(&node).map(|node| &mut node.report) else { continue };
            report.facts.keys_lost_on_promotion = keys.into();
        }
        survey
    }

    /// Removes from `slots` the replicas whose count would prove nothing. `counts` are those of the `first` survey.
    ///
    /// A replica has copies of its primary's stray keys, which are reported for the primary. It also has keys that the
    /// primary has deleted, until that deletion arrives. A replica therefore stays only if its primary has no keys in
    /// those slots, and if it has reached in the `latest` survey the offset that the primary had in the `first`.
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
