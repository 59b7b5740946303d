//! A cluster of the maximum size on three members. `benches/large_cluster.py` measures latency and elections.

use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{CLUSTER, slot_counts_in, wait_for_state};
use crate::support::harness::{Group, Member, eventually};
use crate::support::nodes_text::{generate, node_id};

/// Retries on 503, because a debug build can take longer to apply an entry than a read waits.
async fn read(member: &Member, path: &str) -> Value {
    eventually(path, || async { Some(member.get(path).await).filter(|response| response.status != 503) })
        .await
        .expect(200)
}

/// Proposes a plan as `operator`, approves it as `approver`, rolls it out and returns the new topology.
async fn execute(operator: &Member, approver: &Member, request: Value) -> Value {
    let proposed = operator.post(&format!("{CLUSTER}/plans"), request).await.expect(201);
    let plan = read(approver, &format!("{CLUSTER}/plans/{}", proposed["plan"]["id"].as_str().unwrap())).await;
    super::approve_and_start(approver, operator, &plan).await;
    wait_for_state(operator, &plan, "done").await;
    read(operator, &format!("{CLUSTER}/topology?consistency=linearizable")).await
}

#[tokio::test]
async fn import_add_drain_reweight_and_restart_at_4096_shards() {
    let dir = TempDir::new().unwrap();
    let mut group = Group::start(dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    // Requests go to a follower, which must forward them.
    let (follower, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
    let token = group.members[leader].post("/v1/tokens", json!({"name": "bob", "role": "admin"})).await.expect(201);
    token["secret"].as_str().unwrap().clone_into(&mut group.members[leader].token);

    let (operator, approver) = (&group.members[follower], &group.members[leader]);
    super::configure(
        approver,
        json!({"driver": "cache", "policy": {"health": {"probe": "off"}, "limits": {"overlap": "0s"}}}),
    )
    .await;
    operator.post(&format!("{CLUSTER}/adopt"), generate(4095).into()).await.expect(200);
    let (primary, replica) = (node_id(8190), node_id(8191));
    let add = json!({"add": [
        {"name": primary, "host": "10.2.0.1", "port": 6379},
        {"name": replica, "host": "10.2.0.2", "port": 6379, "replica_of": primary},
    ]});
    let counts = slot_counts_in(&execute(operator, approver, add).await);
    assert_eq!(counts.into_values().collect::<Vec<_>>(), vec![4; 4096]);
    assert_eq!(read(operator, CLUSTER).await["nodes"], 8192);
    let extra = operator.post(&format!("{CLUSTER}/nodes"), json!({"host": "10.2.0.3", "port": 6379})).await;
    assert_eq!(extra.expect(409)["code"], "limit-exceeded");

    // This member restarts from its snapshot and then receives the remaining plans from the leader's log.
    read(&group.members[lagging], CLUSTER).await;
    assert!(group.members[lagging].request(Method::POST, "/v1/snapshots", None).await.unwrap().status.is_success());
    group.members[lagging].kill_9();
    let (operator, approver) = (&group.members[follower], &group.members[leader]);
    let drained = execute(operator, approver, json!({"drain_shards": [node_id(0)], "keep": true})).await;
    assert_eq!(slot_counts_in(&drained)[&node_id(0)], 0);
    // The weights add up to 4096 again, so each unit of weight is 4 slots.
    let topology = execute(operator, approver, json!({"reweight": {node_id(2): 2}})).await;
    let counts: Vec<_> = slot_counts_in(&topology).into_values().collect();
    assert_eq!((&counts[..2], &counts[2..]), (&[0, 8][..], &vec![4; 4094][..]));

    group.members[lagging].start();
    group.members[lagging].ready().await;
    let recovered = read(&group.members[lagging], &format!("{CLUSTER}/topology?consistency=linearizable")).await;
    assert!(recovered == topology, "the restarted member has a different topology");
}
