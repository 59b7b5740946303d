//! Plans that leave a shard with fewer replicas than `min-replicas-to-write`. By `redis.conf`, a primary accepts writes
//! only while at least that many replicas are online.

use super::*;
use crate::with_leading_waves;

fn replica(shard: usize, number: usize) -> NodeId {
    NodeId::new(&format!("r-{shard}-{number}")).unwrap()
}

fn primary(shard: usize) -> NodeId {
    NodeId::new(id(shard).as_str()).unwrap()
}

fn remove(shard: usize, number: usize) -> ActionKind {
    ActionKind::Remove { node: replica(shard, number) }
}

fn reassign(from: usize, to: usize) -> ActionKind {
    ActionKind::SetReplicaOf { node: replica(from, 0), shard: id(to) }
}

fn promote(shard: usize) -> ActionKind {
    ActionKind::Promote { shard: id(shard), from: primary(shard), to: replica(shard, 0) }
}

/// A cluster of three shards with slots, whose servers all require the same number of replicas.
struct Case {
    cluster: Cluster,
    facts: Facts,
}

impl Case {
    /// A fourth entry in `replicas` adds a shard without slots, to which the plan moves some.
    fn new(required: u64, replicas: &[usize]) -> Self {
        let mut facts = healthy_cluster().1;
        let template = NodeFacts { min_replicas: required, ..facts.nodes[&primary(0)].clone() };
        facts.nodes.clear();
        let mut cluster = Cluster::equal(3);
        if replicas.len() > 3 {
            cluster.add(1);
        }
        for (index, count) in replicas.iter().enumerate() {
            cluster.shards[index].replicas = (0..*count).map(|number| replica(index, number)).collect();
            for node in cluster.shards[index].nodes() {
                let role = if *node == primary(index) { ReplicationRole::Primary } else { replica_role(true) };
                facts.nodes.insert(node.clone(), NodeFacts { address: node.to_string(), role, ..template.clone() });
            }
        }
        Self { cluster, facts }
    }

    fn with(mut self, node: &NodeId, change: impl FnOnce(&mut NodeFacts)) -> Self {
        change(self.facts.nodes.get_mut(node).unwrap());
        self
    }

    /// Returns the level and the text of the check, for a plan with one wave per action.
    fn check(&self, actions: &[ActionKind]) -> Option<(CheckLevel, String)> {
        let waves = actions.iter().map(|action| vec![action.clone()]).collect();
        let body = with_leading_waves(self.cluster.plan(BALANCE), waves);
        let found = found(&self.cluster, &body, &self.facts).into_iter().find(|(_, name, ..)| name == "writable");
        let refuses_start =
            obstacles(&body, &self.cluster.shards, &self.facts).iter().any(|text| text.starts_with("writable"));
        assert_eq!(refuses_start, found.as_ref().is_some_and(|(level, ..)| *level == CheckLevel::Fail));
        found.map(|(level, _, text, _)| (level, text))
    }

    fn level(&self, actions: &[ActionKind]) -> Option<CheckLevel> {
        self.check(actions).map(|(level, _)| level)
    }
}

fn kill(node: &mut NodeFacts) {
    let diagnosis = Some(Condition::Unreachable.because("connection refused"));
    *node = NodeFacts { address: node.address.clone(), diagnosis, lost: true, ..NodeFacts::default() };
}

#[test]
fn replica_may_leave_only_if_enough_synchronized_ones_stay() {
    assert_eq!(Case::new(1, &[2, 2, 2]).level(&[remove(0, 0)]), None);
    let (level, text) = Case::new(2, &[2, 2, 2]).check(&[remove(0, 0)]).unwrap();
    assert_eq!(level, CheckLevel::Fail);
    assert!(text.starts_with("the shard of s-0000 would reject writes: min-replicas-to-write is 2, and 1 "), "{text}");

    let unlinked = Case::new(1, &[2, 2, 2]).with(&replica(0, 1), |node| node.role = replica_role(false));
    assert_eq!(unlinked.level(&[remove(0, 0)]), Some(CheckLevel::Fail));
    assert_eq!(unlinked.level(&[remove(0, 1)]), None);
}

#[test]
fn strictest_setting_of_the_remaining_nodes_counts() {
    let case = Case::new(0, &[2, 2, 2]).with(&replica(0, 1), |node| node.min_replicas = 2);
    assert_eq!(case.level(&[remove(0, 0)]), Some(CheckLevel::Fail));
    assert_eq!(case.level(&[remove(0, 1)]), None);
}

#[test]
fn replacement_must_arrive_before_a_needed_replica_leaves() {
    let join = ActionKind::Join { node: replica(0, 1), replica_of: Some(id(0)) };
    let case = Case::new(1, &[2, 1, 1]).with(&replica(0, 1), |node| node.role = ReplicationRole::Primary);
    assert_eq!(case.level(&[join, remove(0, 0)]), None);

    let case = Case::new(1, &[2, 1, 1]);
    assert_eq!(case.level(&[reassign(0, 1), reassign(1, 2)]), None);
    let (level, text) = case.check(&[reassign(1, 2), reassign(0, 1)]).unwrap();
    assert_eq!(level, CheckLevel::Fail);
    assert!(text.starts_with("the shard of s-0001 would reject writes during the rollout"), "{text}");
}

#[test]
fn drained_shard_needs_its_replicas_until_its_slots_have_left() {
    let mut case = Case::new(1, &[1, 1, 1]);
    case.cluster.drain(0);
    assert_eq!(case.level(&[reassign(0, 1)]), Some(CheckLevel::Fail));
    let body = crate::with_removals(case.cluster.plan(BALANCE), vec![replica(0, 0), primary(0)]);
    assert_eq!(obstacles(&body, &case.cluster.shards, &case.facts), [""; 0]);
}

#[test]
fn slots_move_only_to_a_shard_that_accepts_writes() {
    assert_eq!(Case::new(1, &[1, 1, 1, 1]).level(&[]), None);
    assert_eq!(Case::new(1, &[1, 1, 1, 0]).level(&[]), Some(CheckLevel::Fail));

    // An earlier rollout has yet to join the replica, so it was not queried.
    let mut case = Case::new(1, &[1, 1, 1, 1]);
    case.facts.nodes.remove(&replica(3, 0));
    assert_eq!(case.level(&[]), Some(CheckLevel::Fail));
    case.facts.awaited.insert(replica(3, 0));
    assert_eq!(case.level(&[]), None);
}

#[test]
fn switchover_to_a_stricter_replica_fails() {
    assert_eq!(Case::new(1, &[1, 1, 1]).level(&[promote(0)]), None);
    let case = Case::new(1, &[1, 1, 1]).with(&replica(0, 0), |node| node.min_replicas = 2);
    assert_eq!(case.level(&[promote(0)]), Some(CheckLevel::Fail));
}

#[test]
fn shard_whose_writes_have_stopped_can_still_be_repaired() {
    let dead_replica = Case::new(1, &[1, 1, 1]).with(&replica(0, 0), kill);
    assert_eq!(dead_replica.level(&[remove(0, 0)]), Some(CheckLevel::Warn));
    // The plan does not touch the shard that is short.
    assert_eq!(dead_replica.level(&[promote(1)]), None);

    let actions = [promote(0), ActionKind::Remove { node: primary(0) }];
    assert_eq!(Case::new(1, &[1, 1, 1]).with(&primary(0), kill).level(&actions), Some(CheckLevel::Warn));
    let unlinked = Case::new(1, &[2, 1, 1]).with(&replica(0, 1), |node| node.role = replica_role(false));
    assert_eq!(unlinked.with(&primary(0), kill).level(&actions), None);
}
