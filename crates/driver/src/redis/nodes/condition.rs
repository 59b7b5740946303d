//! Derives the health of a server that replies. [`NodesError::condition`] covers those that do not.
//!
//! A [`Condition`] is a state that needs attention, such as loading or being out of memory, and a [`Diagnosis`] adds
//! the evidence as a sentence. A node keeps only its most urgent one, which is the one that sorts first. [`diagnose`]
//! judges one server by its `INFO`. When all nodes have replied to a survey, [`complete`] adds what only a comparison
//! of the nodes shows.
//!
//! [`NodesError::condition`]: crate::nodes::NodesError::condition

use slotkeeper_core::domain::{Condition, Diagnosis, NodeFacts, NodeId, ReplicationRole, Topology, TopologyShard};

use crate::nodes::Survey;
use crate::redis::info::Info;
use crate::redis::replication::describe_received;

/// A server within this distance of `maxmemory` counts as full. Its `used_memory` dips below the limit whenever it
/// frees a client's buffer, but the next write fills it again.
const FULL_MARGIN_BYTES: u64 = 64 << 10;

/// Returns the most urgent condition that a server's `INFO` shows.
pub(super) fn diagnose(info: &Info<'_>) -> Option<Diagnosis> {
    diagnose_loading(info)
        .or_else(|| diagnose_client_limit(info))
        .or_else(|| diagnose_replication(info))
        .or_else(|| out_of_memory(info))
}

/// Returns the evidence if the reply to `INFO` shows that the server is out of memory.
pub(in crate::redis) fn diagnose_memory(info: &str) -> Option<Diagnosis> {
    out_of_memory(&Info::parse(info))
}

/// Stores `diagnosis` in `facts`, unless they already have a more urgent one.
pub(super) fn add_diagnosis(facts: &mut NodeFacts, diagnosis: Diagnosis) {
    if facts.diagnosis.as_ref().is_none_or(|known| diagnosis.condition <= known.condition) {
        facts.diagnosis = Some(diagnosis);
    }
}

fn diagnose_loading(info: &Info<'_>) -> Option<Diagnosis> {
    let progress = info.get("loading_loaded_perc").and_then(|percent| percent.split('.').next()?.parse::<u8>().ok());
    let progress = progress.map(|percent| format!(" ({percent}%)")).unwrap_or_default();
    (info.get("loading")? == "1").then(|| Condition::Loading.because(format!("it is still loading its data{progress}")))
}

/// See `acceptCommonHandler` in Redis 7.0.
fn diagnose_client_limit(info: &Info<'_>) -> Option<Diagnosis> {
    let limit = info.number("maxclients")?;
    let counts = ["connected_clients", "connected_slaves", "cluster_connections"].map(|name| info.number(name));
    let open = counts.into_iter().flatten().fold(0, u64::saturating_add);
    let detail = || format!("it has {open} connections, and maxclients is {limit}");
    (open >= limit).then(|| Condition::RefusingConnections.because(detail()))
}

/// Diagnoses a replica whose link is not up. A primary has no `master_link_status`.
fn diagnose_replication(info: &Info<'_>) -> Option<Diagnosis> {
    if info.get("master_link_status")? == "up" {
        return None;
    }
    if info.get("master_sync_in_progress") == Some("1") {
        return Some(synchronizing(&describe_received(info)));
    }
    Some(Condition::ReplicationDown.because(match info.number("master_link_down_since_seconds") {
        Some(seconds) => format!("it lost the link to its primary {seconds} s ago"),
        None => "it has not yet connected to its primary".to_owned(),
    }))
}

fn synchronizing(progress: &str) -> Diagnosis {
    Condition::Synchronizing.because(format!("it is copying its primary's data{progress}"))
}

/// See `getMaxmemoryState` in Redis 7.0. A replica ignores its limit.
fn out_of_memory(info: &Info<'_>) -> Option<Diagnosis> {
    let limit = info.number("maxmemory").filter(|limit| *limit > 0 && info.get("role") == Some("master"))?;
    let used = info.number("used_memory")?.saturating_sub(info.number("mem_not_counted_for_evict").unwrap_or(0));
    let policy = info.get("maxmemory_policy")?;
    // A server that can evict keys still accepts writes at its limit. A `volatile` policy evicts only keys with a TTL.
    let has_expiring_keys = || info.numbered("db").any(|database| !database.contains(",expires=0"));
    let can_evict = policy.starts_with("allkeys") || policy.starts_with("volatile") && has_expiring_keys();
    let detail = || {
        format!("it has reached its maxmemory of {} MiB, and {policy} lets it evict no key", limit.div_ceil(1 << 20))
    };
    (used.saturating_add(FULL_MARGIN_BYTES) > limit && !can_evict).then(|| Condition::OutOfMemory.because(detail()))
}

/// Adds what follows from the topology and from other nodes: identity, replication lag and waiting replicas.
pub(super) fn complete(topology: &Topology, survey: &mut Survey) {
    for (id, node) in &mut survey.nodes {
        if let Ok(report) = &mut node.report
            && let Some(diagnosis) = diagnose_identity(id, &report.facts)
        {
            add_diagnosis(&mut report.facts, diagnosis);
        }
    }
    for shard in &topology.shards {
        compare_replicas(shard, survey);
    }
}

/// Adds the lag or the problem of each replica of `shard`, if its primary is healthy enough to compare them with.
fn compare_replicas(shard: &TopologyShard, survey: &mut Survey) {
    let Some(primary) = survey.report(&shard.primary.id).map(|report| &report.facts) else { return };
    // An outage means that the server does not run commands, for example because it is loading. Its offset is then no
    // reference, and neither is that of a primary that has been demoted.
    if primary.is_replica() || primary.outage().is_some() {
        return;
    }
    let primary_offset = primary.offset;
    let primary_replication_id = primary.replication_id.clone();
    let is_unlinked = |id: &NodeId| survey.report(id).is_some_and(|report| report.facts.is_unlinked_replica());
    let unlinked = shard.replicas.iter().filter(|replica| is_unlinked(&replica.id)).count();
    // Until the primary has begun its snapshot, a replica that waits for one only reports its link as down. The primary
    // counts such replicas. If it counts as many as are unlinked, all of them are taken to be waiting.
    let all_await_snapshot = primary.syncing_replicas >= unlinked;
    for replica in &shard.replicas {
        let Some(Ok(report)) = survey.nodes.get_mut(&replica.id).map(|node| &mut node.report) else { continue };
        let facts = &mut report.facts;
        let is_down = facts.diagnosis.as_ref().is_some_and(|known| known.condition == Condition::ReplicationDown);
        let is_available = facts.outage().is_none();
        match &mut facts.role {
            // Offsets are comparable only under the same replication ID.
            ReplicationRole::Replica(link) if link.is_linked && facts.replication_id == primary_replication_id => {
                link.lag_bytes =
                    primary_offset.zip(facts.offset).map(|(written, applied)| written.saturating_sub(applied));
            }
            ReplicationRole::Replica(link) if link.is_linked => {
                add_diagnosis(facts, Condition::ReplicationDown.because("it replicates another primary"));
            }
            // This bypasses `add_diagnosis`, because it must replace the diagnosis with a less urgent one.
            ReplicationRole::Replica(_) if is_down && all_await_snapshot => facts.diagnosis = Some(synchronizing("")),
            ReplicationRole::Primary | ReplicationRole::Unknown if is_available => {
                add_diagnosis(facts, Condition::ReplicationDown.because("it runs as a primary"));
            }
            _ => {}
        }
    }
}

/// Diagnoses a server that does not report the recorded `id`, or that shares it with a second server.
fn diagnose_identity(id: &NodeId, facts: &NodeFacts) -> Option<Diagnosis> {
    let detail = match (&facts.id, &facts.duplicate) {
        (Some(found), _) if found != id => format!("it reports node ID `{found}`, expected `{id}`"),
        (_, Some(duplicate)) => format!("a second server, {duplicate}, has its node ID"),
        _ => return None,
    };
    Some(Condition::WrongIdentity.because(detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_server_is_out_of_memory_only_if_it_rejects_writes() {
        for (fields, is_out_of_memory) in [
            ("maxmemory_policy:noeviction", true),
            ("maxmemory_policy:noeviction used_memory:9990000", true),
            ("maxmemory_policy:noeviction used_memory:9000000", false),
            ("maxmemory_policy:noeviction mem_not_counted_for_evict:2000000", false),
            ("maxmemory_policy:noeviction maxmemory:0", false),
            ("maxmemory_policy:noeviction role:slave", false),
            ("maxmemory_policy:allkeys-lru", false),
            ("maxmemory_policy:volatile-lru db0:keys=9,expires=0,avg_ttl=0", true),
            ("maxmemory_policy:volatile-lru db0:keys=9,expires=0 db1:keys=9,expires=10", false),
        ] {
            // A later field replaces an earlier one.
            let text = format!("role:master maxmemory:10000000 used_memory:10100000 {fields}").replace(' ', "\r\n");
            let condition = diagnose(&Info::parse(&text)).map(|diagnosis| diagnosis.condition);
            assert_eq!(condition, is_out_of_memory.then_some(Condition::OutOfMemory), "{fields}");
        }
    }
}
