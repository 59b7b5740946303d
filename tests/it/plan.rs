//! Plans from real `CLUSTER NODES` output through the public API.

use std::collections::BTreeSet;

use slotkeeper_cluster_nodes::{ImportedCluster, adopt};
use slotkeeper_core::domain::{DriverKind, Goal, NodeId, Shard, ShardId, ShardState, Tolerance, Weight};
use slotkeeper_planner::{Input, check, check_revert, plan, revert};

const HEALTHY: &[u8] = include_bytes!("../fixtures/redis/01-3m3r.nodes.txt");
const BALANCE: Goal = Goal::Balance { tolerance: Tolerance(0) };

fn three_primaries() -> ImportedCluster {
    adopt(HEALTHY, None).expect("the fixture is valid")
}

/// Adds an empty shard whose id sorts after all node ids.
fn add(cluster: &mut ImportedCluster, name: &str) {
    let id = ShardId::new(name).expect("valid");
    assert!(cluster.table.insert_shard(id.clone()));
    cluster.shards.push(Shard::new(id, NodeId::new(name).expect("valid"), Weight::ONE));
}

#[test]
fn adding_fourth_primary_moves_a_quarter_of_the_slots() {
    let mut cluster = three_primaries();
    add(&mut cluster, "new-1");
    let (lost, limits) = (BTreeSet::new(), DriverKind::Redis.default_limits());
    let input =
        Input { table: &cluster.table, shards: &cluster.shards, lost: &lost, statistics: None, assigns_at_once: false };
    let body = plan(&input, BALANCE, &limits).expect("feasible");
    check(&input, BALANCE, &limits, &body).expect("the plan is valid");
    // One receiver with three donors adds ⌈3/2⌉ ranges.
    assert_eq!((body.summary.slots, body.summary.lower_bound), (4096, 4096));
    assert_eq!((body.summary.ranges_before, body.summary.ranges_after), (3, 5));
}

#[test]
fn combined_add_and_drain_can_be_reverted() {
    let mut cluster = three_primaries();
    add(&mut cluster, "new-1");
    add(&mut cluster, "new-2");
    cluster.shards[1].state = ShardState::Draining;
    let (lost, limits) = (BTreeSet::new(), DriverKind::Cache.default_limits());
    let input =
        Input { table: &cluster.table, shards: &cluster.shards, lost: &lost, statistics: None, assigns_at_once: false };
    let body = plan(&input, BALANCE, &limits).expect("feasible");
    check(&input, BALANCE, &limits, &body).expect("the plan is valid");
    // The drained slots and the other shards' surplus fill two new shards of 4096 slots each.
    assert_eq!(body.summary.slots, 8192);
    let mut after = cluster.table.clone();
    for action in &body.actions {
        for range in action.kind.ranges() {
            after.assign(*range, action.kind.target()).expect("listed");
        }
    }
    assert_eq!(after.counts(), [4096, 0, 4096, 4096, 4096]);
    let input = Input { table: &after, ..input };
    let back = revert(&input, &body, &limits).expect("every source exists");
    check_revert(&input, &body, &limits, &back).expect("the plan is valid");
    assert_eq!(back.summary.slots, 8192);
}

#[test]
fn unknown_acknowledgement_in_a_request_is_refused() {
    let error = serde_json::from_str::<slotkeeper_core::wire::SteerRequest>(r#"{"acks": ["bigkey"]}"#).unwrap_err();
    assert!(error.to_string().contains("\"bigkey\" is unknown"), "{error}");
}
