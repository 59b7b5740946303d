//! Planning, executing and reverting replica placement.

use slotkeeper_core::domain::{ActionKind, Address, SlotTable};

use super::*;

/// Plans for the list of all nodes, with one replica per shard.
async fn list_all(fixture: &Fixture) -> Option<Arc<PlanRecord>> {
    let nodes = fixture.cluster().nodes.values().map(|node| Address::from(&node.value)).collect();
    let layout = Some(Layout { members: DesiredNodes::Pool { nodes, replicas: 1 }, zones: [].into(), prune: false });
    let request = submit(RequestKind::Change(Patch { layout, ..Patch::default() }));
    fixture.controller.requests().plan(&admin(), &main(), &request, false).await.unwrap().plan
}

/// Three shards, each with its primary and its replica in one zone.
async fn single_zone_shards() -> Fixture {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let mut changes = Vec::new();
    for (number, name) in (1..).zip(["a", "b", "c"]) {
        let zone: slotkeeper_core::domain::Zone = id(&format!("zone-{name}"));
        let relocation = Change::SetNode {
            node: id(&format!("node-{name}")),
            if_match: None,
            host: Some(Host::new(&format!("10.0.0.{number}")).unwrap()),
            port: None,
            zone: Some(Some(zone.clone())),
            verified: false,
        };
        fixture.submit(Op::Change { cluster: main(), changes: vec![relocation] }).await.unwrap();
        let host = Host::new(&format!("10.0.1.{number}")).unwrap();
        let node = Node { host, zone: Some(zone), ..node(&format!("replica-{name}"), 7100) };
        changes.push(Change::AddNode { node, place: Place::ReplicaOf { shard: id(name) } });
    }
    fixture.join(changes).await;
    fixture
}

fn zones_of(cluster: &Cluster, shard: &str) -> Vec<String> {
    let shard = &cluster.shards[&id::<ShardId>(shard)].value;
    shard.nodes().map(|node| cluster.nodes[node].value.zone.clone().unwrap().to_string()).collect()
}

#[tokio::test]
async fn placement_spreads_replicas_minimally_and_reverts() {
    let fixture = single_zone_shards().await;
    let before = fixture.cluster();
    let record = list_all(&fixture).await.unwrap();
    assert_eq!(3, record.plan.body.actions.len());
    assert!(record.plan.body.actions.iter().all(|action| matches!(action.kind, ActionKind::SetReplicaOf { .. })));
    fixture.execute(&record).await;
    let after = fixture.cluster();
    for shard in ["a", "b", "c"] {
        let zones = zones_of(&after, shard);
        assert!(zones.len() == 2 && zones[0] != zones[1], "{shard}: {zones:?}");
        assert_ne!(after.shards[&id(shard)].value.replicas, before.shards[&id(shard)].value.replicas);
    }
    assert!(list_all(&fixture).await.is_none());
    let revert = submit(RequestKind::Revert(record.plan.id.clone()));
    let undo = fixture.change(Vec::new(), revert).await.unwrap().plan.unwrap();
    fixture.execute(&undo).await;
    for shard in ["a", "b", "c"] {
        let replicas = |cluster: &Cluster| cluster.shards[&id(shard)].value.replicas.clone();
        assert_eq!(replicas(&before), replicas(&fixture.cluster()), "{shard}");
    }
}

#[tokio::test]
async fn placement_reverts_while_a_primary_is_draining() {
    for drained in ["a", "b", "c"] {
        let fixture = single_zone_shards().await;
        let before = fixture.cluster();
        let record = list_all(&fixture).await.unwrap();
        fixture.execute(&record).await;
        let drain = Change::DrainNode { node: id(&format!("node-{drained}")), lost: false };
        fixture.controller.requests().change(&admin(), &main(), vec![drain], false).await.unwrap();
        let revert = submit(RequestKind::Revert(record.plan.id.clone()));
        let undo = fixture.change(Vec::new(), revert).await.unwrap().plan.unwrap();
        fixture.execute(&undo).await;
        for shard in ["a", "b", "c"] {
            let replicas = |cluster: &Cluster| cluster.shards[&id(shard)].value.replicas.clone();
            assert_eq!(replicas(&before), replicas(&fixture.cluster()), "{shard} with {drained} draining");
        }
    }
}

#[tokio::test]
async fn revert_does_not_move_the_last_active_node_of_a_shard() {
    let fixture = Fixture::of(DriverKind::Cache, &[("a", "0-8191"), ("b", "8192-16383")]).await;
    let replica = |number: u16| {
        let host = Host::new(&format!("10.0.1.{number}")).unwrap();
        let node = Node { host, ..node(&format!("replica-{number}"), 7100) };
        Change::AddNode { node, place: Place::ReplicaOf { shard: id("b") } }
    };
    fixture.join(vec![replica(1), replica(2)]).await;
    let record = list_all(&fixture).await.unwrap();
    fixture.execute(&record).await;
    let moved = fixture.cluster().shards[&id::<ShardId>("a")].value.replicas[0].clone();
    let drain = Change::DrainNode { node: id("node-a"), lost: false };
    fixture.controller.requests().change(&admin(), &main(), vec![drain], false).await.unwrap();
    let revert = submit(RequestKind::Revert(record.plan.id.clone()));
    let error = fixture.change(Vec::new(), revert.clone()).await.unwrap_err().to_string();
    assert!(error.contains(&format!("cannot be reverted: node {moved} is the last active node of shard a")), "{error}");
    let undrain = Change::UndrainNode { node: id("node-a") };
    fixture.controller.requests().change(&admin(), &main(), vec![undrain], false).await.unwrap();
    assert!(fixture.change(Vec::new(), revert).await.unwrap().plan.is_some(), "the hint works");
}

#[tokio::test]
async fn undrained_shard_regains_its_previous_slots() {
    let quarters = [("a", "0-4095"), ("b", "4096-8191"), ("c", "8192-12287"), ("d", "12288-16383")];
    let fixture = Fixture::of(DriverKind::Cache, &quarters).await;
    let before = fixture.cluster().table.clone();
    let pairs = [("b", "d"), ("d", "a")];
    for (first, second) in pairs {
        for drained in [first, second] {
            let drain = Change::DrainShard { shard: id(drained) };
            let record = fixture.change(vec![drain], balance()).await.unwrap().plan.unwrap();
            fixture.execute(&record).await;
            assert_eq!(0, fixture.cluster().table.count_of(&id(drained)));
            let back = Change::UndrainShard { shard: id(drained) };
            let record = fixture.change(vec![back], balance()).await.unwrap().plan.unwrap();
            assert_eq!(4096, record.plan.body.summary.slots);
            fixture.execute(&record).await;
            let owners = |table: &SlotTable| Slot::all().map(|slot| table.owner(slot).cloned()).collect::<Vec<_>>();
            assert!(owners(&before) == owners(&fixture.cluster().table), "{drained} does not own what it owned");
        }
    }
}
