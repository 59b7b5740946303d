//! The table of clusters that `slotkeeper cluster list` and `slotkeeper status` print, with their problems.
//!
//! The *epoch* is the version of a cluster's topology. A *rollout* is the execution of a plan.

use slotkeeper_core::domain::Remedy;
use slotkeeper_core::wire::{CauseView, ClusterView, StatusView};
use slotkeeper_render::short_ids::has_redis_id;

use crate::api::Api;
use crate::settings::Settings;
use crate::shared::hints;
use crate::term::output::escape;
use crate::term::table::{left, render, right};

/// Formats the cluster table, followed by node problems and stalled rollouts.
#[must_use]
pub fn list(clusters: &[ClusterView], status: &StatusView, settings: &Settings) -> String {
    let columns = [
        left("CLUSTER"),
        left("DRIVER"),
        right("EPOCH"),
        right("NODES"),
        right("SHARDS"),
        right("UNASSIGNED"),
        left("ROLLOUT"),
    ];
    let row = |cluster: &ClusterView| {
        vec![
            cluster.name.to_string(),
            cluster.driver.as_str().to_owned(),
            cluster.epoch.to_string(),
            cluster.nodes.to_string(),
            cluster.shards.to_string(),
            cluster.unassigned.to_string(),
            format_rollout(cluster).unwrap_or_else(|| "-".to_owned()),
        ]
    };
    let causes: String =
        clusters.iter().map(|cluster| format_problems(cluster) + &format_stall(cluster, settings)).collect();
    let text = format_node_problems(status, settings) + &causes;
    render(&columns, &clusters.iter().map(row).collect::<Vec<_>>()) + &text
}

/// Formats node problems with their hints.
fn format_node_problems(status: &StatusView, settings: &Settings) -> String {
    let mut text = String::new();
    for brief in &status.nodes {
        text.extend([brief.cluster.as_str(), ": ", &escape(&brief.message), "\n"]);

        text += &hints::line(Some(Remedy::CheckForDetails), &settings.for_cluster(&brief.cluster));
    }
    text
}

/// Formats the active plan and its rollout state: `p-7q2m4xkz stopped (blocked)`.
pub(super) fn format_rollout(cluster: &ClusterView) -> Option<String> {
    let plan = cluster.active_plan.as_ref()?;
    let state = cluster.rollout.as_ref().map(|rollout| rollout.state);
    Some(state.map_or_else(|| plan.to_string(), |state| format!("{plan} {state}")))
}

/// Formats one line per problem of the cluster.
pub(super) fn format_problems(cluster: &ClusterView) -> String {
    let messages: Vec<&String> = match &cluster.health {
        // With health checks, the controller's list of lasting problems would only repeat their results.
        Some(health) => health.problems.iter().collect(),
        None => cluster.problems.iter().map(|problem| &problem.message).collect(),
    };
    let lines: Vec<String> =
        messages.iter().map(|message| format!("{}: {}\n", cluster.name, escape(message))).collect();
    lines.concat()
}

/// Explains why the cluster's rollout is stalled. Returns an empty string if it is not.
pub(super) fn format_stall(cluster: &ClusterView, settings: &Settings) -> String {
    let Some(rollout) = &cluster.rollout else { return String::new() };
    let Some(detail) = hints::reason_and_cause(rollout.reason.as_deref(), rollout.cause.as_ref()) else {
        return String::new();
    };
    let settings = settings.for_cluster(&cluster.name);
    let state = rollout.state;
    let mut text = format!("{}: {state}: {}\n", cluster.name, settings.describe(&detail));
    text += &hints::line(rollout.cause.as_ref().and_then(CauseView::remedy), &settings);
    text.extend(["      slotkeeper", &settings.global_flags(), " rollout show\n"]);
    text
}

/// Returns `settings` with the node addresses of `clusters`, so that the output shows `10.0.0.1:6379` in place of a
/// 40-digit node ID. Such IDs occur in a stalled rollout's *cause*, the message that says what it waits for. The
/// addresses take one request per cluster, so clusters whose cause has no ID are skipped.
pub fn add_node_addresses(api: &Api, clusters: &[ClusterView], settings: &Settings) -> Settings {
    let mut settings = settings.clone();
    for cluster in clusters {
        let cause = cluster.rollout.as_ref().and_then(|rollout| rollout.cause.as_ref());
        if cause.is_some_and(|cause| has_redis_id(&cause.message)) {
            settings = settings.with_addresses(api.addresses(&api.client.cluster(&cluster.name)));
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slotkeeper_core::domain::{DriverKind, Policy};
    use slotkeeper_core::wire::Revision;

    use super::*;
    use crate::settings::GlobalArgs;

    fn cluster(name: &str, driver: DriverKind) -> ClusterView {
        ClusterView {
            problems: Vec::new(),
            maintenance: Vec::new(),
            health: None,
            name: name.parse().unwrap(),
            id: "c-1".parse().unwrap(),
            generation: 1,
            epoch: 7,
            revision: Revision(1),
            created_at: "2026-01-01T00:00:00Z".parse().unwrap(),
            driver,
            policy: (&Policy::default_for(driver)).into(),
            nodes: 4,
            shards: 4,
            unassigned: 0,
            active_plan: None,
            queue: Vec::new(),
            rollout: None,
        }
    }

    fn status(role: &str, unreachable: &[&str]) -> StatusView {
        let message = "2 of 4 nodes are unreachable";
        let brief = |name: &&str| json!({"cluster": name, "message": message, "hint": "`slotkeeper check`"});
        let status = json!({
            "version": "1", "member_id": 3, "group_id": "g", "leader": 2, "role": role, "term": 1, "committed": 1, "applied": 1,
            "state_hash": "", "state_hash_index": 1, "stale_ms": null, "ready": true, "waiting": 0, "clusters": 2, "members": [],
            "nodes": unreachable.iter().map(brief).collect::<Vec<_>>(),
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn list_reports_node_problems_on_any_member() {
        let mut settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        settings.cluster = "east".to_owned();
        let clusters = [cluster("east", DriverKind::Redis), cluster("west", DriverKind::Cache)];
        let below = |clusters: &[ClusterView], status: &StatusView| {
            let text = list(clusters, status, &settings);
            text.split_inclusive('\n').skip(1 + clusters.len()).collect::<String>()
        };
        assert_eq!(below(&clusters, &status("leader", &[])), "");
        let expected =
            "east: 2 of 4 nodes are unreachable\n      hint: run `slotkeeper --cluster east check` for details\n";
        assert_eq!(below(&clusters, &status("leader", &["east"])), expected);
        assert_eq!(below(&clusters, &status("follower", &["east"])), expected);
    }
}
