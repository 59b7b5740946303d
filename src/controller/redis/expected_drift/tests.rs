//! Role changes made by a rollout are not drift.

use std::sync::Arc;

use slotkeeper_core::domain::{ActionId, ClusterName, DriverKind, Host, Node, NodeState};

use super::*;
use crate::state::fixture::{command, create, id, import, plan};
use crate::state::{Change, Op, Place, State};

fn apply(state: &mut State, op: Op) -> Arc<Cluster> {
    state.apply(&command(0, op)).outcome.unwrap();
    Arc::clone(&state.clusters[&id::<ClusterName>("main")])
}

#[test]
fn replica_move_is_not_drift_in_any_overlapping_survey() {
    let mut state = State::default();
    apply(&mut state, create("main", DriverKind::Manual));
    apply(&mut state, import("main", &[("a", "0-8191"), ("b", "8192-16383")]));
    let host = Host::new("127.0.0.1").unwrap();
    let node = Node { id: id("r"), host, port: 7100, zone: None, state: NodeState::Active, announced: None };
    let changes = vec![Change::AddNode { node, place: Place::ReplicaOf { shard: id("a") } }];
    let cluster = apply(&mut state, Op::Change { cluster: id("main"), changes });
    let mut moves = plan(&cluster, "p-1", &[]);
    let kind = ActionKind::SetReplicaOf { node: id("r"), shard: id("b") };
    moves.body.actions = vec![Action { id: ActionId(1), kind }];
    moves.body.waves = vec![vec![ActionId(1)]];
    apply(&mut state, Op::propose(id("main"), Vec::new(), Arc::new(moves)));
    let pending = apply(&mut state, Op::Start { cluster: id("main"), plan: id("p-1") });
    let actions = vec![ActionId(1)];
    let begun = apply(&mut state, Op::Begin { cluster: id("main"), plan: id("p-1"), actions: actions.clone() });
    let done = apply(
        &mut state,
        Op::Finish { cluster: id("main"), plan: id("p-1"), actions, undone: None, arrivals: Vec::new() },
    );

    let changing = BTreeSet::from([id::<NodeId>("r")]);
    assert_eq!(expected_changes(&begun).roles, changing);
    for (before, after) in [(&pending, &begun), (&begun, &begun), (&begun, &done), (&pending, &done)] {
        assert_eq!(expected_changes_between(before, after).roles, changing);
    }
    for quiet in [&pending, &done] {
        assert_eq!(expected_changes_between(quiet, quiet).roles, BTreeSet::new());
    }
}
