//! Counts the stray keys of each node. Changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_cluster_nodes::Role;
use slotkeeper_core::domain::{Address, NodeFacts, NodeId, ServerVersion, Slot, SlotSet, Topology, ranges_of};

use super::slot_stats::slot_stats;
use super::{CONCURRENCY, QUERY_TIMEOUT, Servers};
use crate::drift::list_foreign_slots;
use crate::nodes::{Depth, NodeReport, Survey};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::{command, field, list, number, text};
use crate::redis::tasks::list_running_tasks;
use crate::redis::wait::delay;

/// Counts the keys outside the inclusive slot ranges in `ARGV`. Redis 8.4 and later report no keys for a slot that they
/// do not own, and only a script makes the difference exact while clients write.
const SCRIPT: &str = "\
local keys = tonumber(string.match(redis.call('INFO', 'keyspace'), 'db0:keys=(%d+)') or 0)
for at = 1, #ARGV, 2 do
  for slot = tonumber(ARGV[at]), tonumber(ARGV[at + 1]) do keys = keys - redis.call('CLUSTER', 'COUNTKEYSINSLOT', slot) end
end
return keys";
/// The time between two counts. Keys in a slot that another tool is migrating appear in at most one of them.
const RECOUNT_DELAY: Duration = Duration::from_millis(300);

/// Returns the slots whose keys a promotion would delete, for each replica whose primary is unreachable or has stray
/// keys. These slots have another owner and are not being imported. See `verifyClusterConfigWithData` in Valkey.
fn list_slots_lost_on_promotion(survey: &Survey) -> BTreeMap<NodeId, SlotSet> {
    let list = |report: &NodeReport| {
        let Role::ReplicaOf(primary) = &report.view.myself()?.role else { return None };
        let has_clean_primary = survey.report(primary).is_some_and(|primary| primary.facts.stray_keys == 0);
        let version = ServerVersion::parse(&report.facts.server, &report.facts.version)?;
        if !version.deletes_stray_keys_on_promotion() || report.facts.keys == 0 || has_clean_primary {
            return None;
        }
        let others = report.view.nodes.iter().filter(|node| node.id != *primary);
        let foreign = others.flat_map(|node| &node.ranges).flat_map(|range| range.slots());
        Some(foreign.filter(|slot| report.view.flag(*slot).is_none()).collect())
    };
    survey.reports().filter_map(|(node, report)| Some((node.clone(), list(report)?))).collect()
}

/// Does what [`SCRIPT`] does, for a user that may not run scripts.
async fn count_in_transaction(conn: &Connection, foreign: &SlotSet) -> Option<u64> {
    let own = Slot::all().filter(|slot| !foreign.contains(*slot));
    let mut commands = vec![command(&["MULTI"]), command(&["DBSIZE"])];
    commands.extend(own.map(|slot| command(&["CLUSTER", "COUNTKEYSINSLOT", &slot.to_string()])));
    commands.push(command(&["EXEC"]));
    let reply = conn.pipeline(commands, QUERY_TIMEOUT).await.ok()?.pop()?.ok()?;
    let (total, counts) = list(&reply)?.split_first()?;
    counts.iter().try_fold(number(total)?, |rest, count| rest.checked_sub(number(count)?))
}

impl Servers {
    /// Returns a full survey with the stray keys of each node.
    pub(super) async fn survey_keys(&self, topology: &Topology) -> Survey {
        let mut survey = self.survey_cluster(topology, Depth::Full).await;
        let mut slots = list_foreign_slots(topology, &survey);
        let mut counts = self.count_all(&survey, &slots).await;
        if counts.values().flatten().any(|keys| *keys > 0) {
            delay(RECOUNT_DELAY).await;
            let latest = self.survey_cluster(topology, Depth::Views).await;
            let later = list_foreign_slots(topology, &latest);
            // A replica has the stray keys of its primary, and those whose deletion it has yet to receive.
            for shard in &topology.shards {
                let offset = survey.report(&shard.primary.id).map_or(u64::MAX, |report| report.facts.offset);
                for node in &shard.replicas {
                    let Some((report, foreign)) = latest.report(&node.id).zip(slots.get(&node.id)) else { continue };
                    if report.facts.link_up.is_none() {
                        continue;
                    }
                    let on_primary = match slots.get(&shard.primary.id) {
                        None => Some(0),
                        Some(same) if same == foreign => counts[&shard.primary.id],
                        Some(_) => self.count_keys(&survey.nodes[&shard.primary.id].address, foreign).await,
                    };
                    if on_primary != Some(0) || report.facts.offset < offset {
                        slots.remove(&node.id);
                    }
                }
            }
            slots.retain(|node, foreign| later.get(node) == Some(foreign));
            counts = self.count_all(&survey, &slots).await;
        }
        for (node, foreign_slots) in slots {
            let Some(Ok(report)) = survey.nodes.get_mut(&node).map(|node| &mut node.report) else { continue };
            report.facts.foreign_slots = foreign_slots;
            match counts[&node] {
                Some(keys) => report.facts.stray_keys = keys,
                None => report.facts.unknown.push(NodeFacts::STRAY_KEYS),
            }
        }
        let endangered = list_slots_lost_on_promotion(&survey);
        for (node, keys) in self.count_all(&survey, &endangered).await {
            let Some(Ok(report)) = survey.nodes.get_mut(&node).map(|node| &mut node.report) else { continue };
            match keys {
                Some(keys) => report.facts.keys_lost_on_promotion = keys,
                None => report.facts.unknown.push(NodeFacts::STRAY_KEYS),
            }
        }
        survey
    }

    async fn count_all(&self, survey: &Survey, slots: &BTreeMap<NodeId, SlotSet>) -> BTreeMap<NodeId, Option<u64>> {
        let mut queries = Vec::new();
        for (node, foreign) in slots {
            queries.push(async move { (node.clone(), self.count_keys(&survey.nodes[node].address, foreign).await) });
        }
        stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await
    }

    /// Returns the number of keys in the `foreign` slots, or `None` if the server does not tell.
    async fn count_keys(&self, address: &Address, foreign: &SlotSet) -> Option<u64> {
        let server = self.client(address);
        let mut script = command(&["EVAL", SCRIPT, "0"]);
        for range in ranges_of(Slot::all().filter(|slot| !foreign.contains(*slot))) {
            script.arg(range.first().get()).arg(range.last().get());
        }
        // A server that has paused writes holds a script back, which must not stall the shared connection.
        let link = self.links.dial_unfenced(&address.host, address.port).await.ok()?;
        let replies = server.pipeline_on(&link, vec![command(&["CLUSTER", "INFO"]), script]).await.ok()?;
        let info = replies[0].as_ref().ok().and_then(text).unwrap_or_default();
        // Only the servers that hide foreign keys have this field.
        let running_trims = field(info, "cluster_slot_migration_active_trim_running");
        let keys = if let Ok(keys) = &replies[1] {
            number(keys)?
        } else if running_trims.is_some() {
            count_in_transaction(&link, foreign).await?
        } else {
            let stats = slot_stats(&server, &foreign.iter().collect::<Vec<_>>()).await.ok()?;
            (stats.len() == foreign.len()).then(|| stats.values().map(|slot| slot.keys).sum())?
        };
        // An atomic migration keeps keys in foreign slots: on its target before the hand-over, and on its source after.
        let is_trimming = running_trims.is_some_and(|count| count != "0");
        let is_migrating =
            keys > 0 && (is_trimming || !list_running_tasks(&link, QUERY_TIMEOUT).await.ok()?.is_empty());
        Some(if is_migrating { 0 } else { keys })
    }
}
