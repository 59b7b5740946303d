//! The shards that a request without a goal may move slots for.

use super::*;

const UNEVEN: [(&str, &str); 3] = [("a", "0-11999"), ("b", "12000-15383"), ("c", "15384-16383")];

fn counts_after(record: &PlanRecord) -> Vec<u32> {
    record.plan.body.shards.iter().map(|shard| shard.after).collect()
}

#[tokio::test]
async fn refresh_of_an_aborted_add_reaches_the_same_counts() {
    abort_and_refresh(vec![add("d", 7100)], [7904, 3384, 1000, 4096]).await;
}

#[tokio::test]
async fn refresh_of_an_aborted_replacement_reaches_the_same_counts() {
    abort_and_refresh(vec![add("d", 7100), Change::DrainShard { shard: id("b") }], [12000, 0, 1000, 3384]).await;
}

async fn abort_and_refresh(changes: Vec<Change>, expected: [u32; 4]) {
    let fixture = Fixture::of(DriverKind::Cache, &UNEVEN).await;
    let first = fixture.change(changes, balance()).await.unwrap().plan.unwrap();
    assert_eq!(counts_after(&first), expected);
    fixture.begin(&first, 3).await;
    let plan = first.plan.id.clone();
    fixture
        .submit(Op::Steer { cluster: main(), plan: plan.clone(), verb: SteerVerb::Abort, acks: [].into() })
        .await
        .unwrap();
    let second = fixture.refresh(&plan).await;
    assert!(second.plan.body.summary.slots < first.plan.body.summary.slots);
    assert_eq!(counts_after(&second), counts_after(&first));
}

#[tokio::test]
async fn replacing_the_only_node_of_a_shard_moves_no_slot() {
    let fixture = Fixture::of(DriverKind::Cache, &UNEVEN).await;
    let old = fixture.cluster().shards.values().next().unwrap().value.primary.clone();
    let join = Change::AddNode { node: node("new", 7100), place: Place::ReplicaOf { shard: id("a") } };
    let changes = vec![join, Change::DrainNode { node: old, lost: false }];
    let record = fixture.change(changes, balance()).await.unwrap().plan.unwrap();
    assert_eq!(record.plan.body.summary.slots, 0);
    assert_eq!(record.plan.requested_goal(), None);
}

#[tokio::test]
async fn draining_a_node_of_a_shard_that_a_revert_has_emptied_moves_no_slot() {
    for drained in ["node-d", "replica"] {
        let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
        let changes = vec![
            add("d", 7100),
            Change::AddNode { node: node("replica", 7101), place: Place::ReplicaOf { shard: id("d") } },
        ];
        let addition = fixture.change(changes, balance()).await.unwrap().plan.unwrap();
        fixture.execute(&addition).await;
        let revert = submit(RequestKind::Revert(addition.plan.id.clone()));
        let revert = fixture.change(Vec::new(), revert).await.unwrap().plan.unwrap();
        fixture.execute(&revert).await;
        assert_eq!(fixture.cluster().table.count_of(&id("d")), 0);

        let drain = vec![Change::DrainNode { node: id(drained), lost: false }];
        let plan = fixture.change(drain, balance()).await.unwrap().plan;
        let moved_slots = plan.map_or(0, |record| record.plan.body.summary.slots);
        assert_eq!(moved_slots, 0, "drain of {drained}");
    }
}
