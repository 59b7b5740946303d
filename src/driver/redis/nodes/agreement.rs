//! Checks that the primaries agree on the topology before an import.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster_nodes::{Flag, Health, Role, View};
use crate::domain::{NodeId, SLOT_COUNT, Slot, SlotSet};

/// The maximum number of conflicts to report.
const MESSAGES_MAX: usize = 8;

/// Returns the conflicts that prevent an import. Each view is paired with its node's address; the first is the seed's.
pub(super) fn conflicts(views: &[(String, View)]) -> Vec<String> {
    let Some(((seed, first), others)) = views.split_first() else { return Vec::new() };
    let mut conflicts = Vec::new();
    // A seed that is a primary appears twice.
    let mut visited = BTreeSet::new();
    for (address, view) in views.iter().filter(|(address, _)| visited.insert(address)) {
        // Replicas can keep stale flags for slots that their primary has closed.
        let primary = view.myself().filter(|me| me.role == Role::Master);
        for open in primary.into_iter().flat_map(|me| &me.open).take(MESSAGES_MAX) {
            let (direction, other) = match &open.flag {
                Flag::Migrating(to) => ("migrating to", to),
                Flag::Importing(from) => ("importing from", from),
            };
            let other = node_name(view, other);
            conflicts.push(format!("slot {} is open at {address}: {direction} {other}", open.slot));
        }
        for node in view.nodes.iter().filter(|node| node.role == Role::Handshake) {
            conflicts.push(format!("{address} has node {} in handshake", node.id));
        }
    }
    let (members, owners) = (members(first), owners(first));
    for (address, view) in others {
        let theirs = self::members(view);
        let (mine, other): (BTreeSet<&NodeId>, BTreeSet<&NodeId>) =
            (members.keys().copied().collect(), theirs.keys().copied().collect());
        // A node that joined after a replica failed knows the replica but not its primary.
        let is_failed_orphan = |view: &View, node: &NodeId| {
            view.node(node).is_some_and(|node| node.role == Role::Unknown && node.health != Health::Good)
        };
        for node in mine.difference(&other).filter(|node| !is_failed_orphan(view, node)) {
            conflicts.push(format!("{seed} knows node {node}, and {address} does not"));
        }
        for node in other.difference(&mine).filter(|node| !is_failed_orphan(first, node)) {
            conflicts.push(format!("{address} knows node {node}, and {seed} does not"));
        }
        for (node, role) in members.iter().filter(|(node, role)| theirs.get(*node).is_some_and(|their| their != *role))
        {
            let describe =
                |primary: Option<&NodeId>| primary.map_or("a primary".to_owned(), |id| format!("a replica of {id}"));
            let (mine, their) = (describe(*role), describe(theirs[node]));
            conflicts.push(format!("node {node} is {mine} according to {seed}, but {their} according to {address}"));
        }
        let their_owners = self::owners(view);
        let differing: SlotSet =
            Slot::all().filter(|slot| owners[slot.index()] != their_owners[slot.index()]).collect();
        if !differing.is_empty() {
            conflicts.push(format!("{seed} and {address} disagree on the owners of slots {differing}"));
        }
    }
    let uncovered: SlotSet = Slot::all().filter(|slot| owners[slot.index()].is_none()).collect();
    if !uncovered.is_empty() {
        conflicts.push(format!("slots {uncovered} are unassigned"));
    }
    let more = conflicts.len().saturating_sub(MESSAGES_MAX);
    conflicts.truncate(MESSAGES_MAX);
    if more > 0 {
        conflicts.push(format!("and {more} more"));
    }
    conflicts
}

/// Returns a node's address in `view`, or its ID if it has none.
fn node_name(view: &View, id: &NodeId) -> String {
    let host = view.node(id).and_then(|node| Some((node.host.as_ref()?, node.port)));
    host.map_or_else(
        || id.to_string(),
        |(host, port)| crate::driver::redis::conn::connection::format_address(host, port),
    )
}

/// Maps each member to its primary, if any. Skips `noaddr` nodes without slots, which are not gossiped.
fn members(view: &View) -> BTreeMap<&NodeId, Option<&NodeId>> {
    let present = view.nodes.iter().filter(|node| node.health != Health::Addressless || !node.ranges.is_empty());
    let members = present.filter_map(|node| match &node.role {
        Role::Master => Some((&node.id, None)),
        Role::ReplicaOf(primary) => Some((&node.id, Some(primary))),
        Role::Handshake | Role::Unknown => None,
    });
    members.collect()
}

fn owners(view: &View) -> Vec<Option<&NodeId>> {
    let mut owners = vec![None; SLOT_COUNT];
    for node in &view.nodes {
        for slot in node.ranges.iter().flat_map(|range| range.slots()) {
            owners[slot.index()] = Some(&node.id);
        }
    }
    owners
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_nodes::view;

    const HEALTHY: &str = include_str!("../../../../tests/fixtures/redis/01-3m3r.nodes.txt");

    fn views(texts: &[&str]) -> Vec<(String, View)> {
        (1..).zip(texts).map(|(n, text)| (format!("node-{n}"), view(text.as_bytes(), None).unwrap())).collect()
    }

    #[test]
    fn matching_views_have_no_conflicts() {
        assert_eq!(conflicts(&views(&[HEALTHY, HEALTHY, HEALTHY])), Vec::<String>::new());
        // A server was recreated with a new ID, and a primary that joined later never saw the old ID.
        let gone = format!("{HEALTHY}{} :0@0 master,noaddr - 0 0 0 disconnected\n", "a".repeat(40));
        assert_eq!(conflicts(&views(&[&gone, HEALTHY])), Vec::<String>::new());
    }

    #[test]
    fn conflicts_name_the_nodes_and_the_difference() {
        let without = HEALTHY.lines().filter(|line| !line.starts_with("58f6a")).collect::<Vec<_>>().join("\n");
        let handshake = format!("{HEALTHY}{} 127.0.0.1:1@2 handshake - 0 0 0 connected\n", "a".repeat(40));
        let replica = HEALTHY.replace("slave 256f8fad71da49fc9bd8d75955ece32c6c0cd817", "master -");
        for (second, expected) in [
            (without.clone(), "node-1 knows node 58f6a492148a6f0d4cd4f1d33908e7e44750ffd6, and node-2 does not"),
            (handshake, "node-2 has node aaaa"),
            (
                replica,
                "node 58f6a492148a6f0d4cd4f1d33908e7e44750ffd6 is a replica of \
                 256f8fad71da49fc9bd8d75955ece32c6c0cd817 according to node-1, but a primary according to node-2",
            ),
            (HEALTHY.replace("0-5460", "1-5460"), "node-1 and node-2 disagree on the owners of slots 0"),
            (
                include_str!("../../../../tests/fixtures/redis/02-midmigration-source.nodes.txt").to_owned(),
                "slot 5 is open at node-2: migrating to 127.0.0.1:21001",
            ),
        ] {
            let conflicts = conflicts(&views(&[HEALTHY, &second]));
            assert_eq!(conflicts.len(), 1, "{conflicts:?}");
            assert!(conflicts[0].starts_with(expected), "{conflicts:?}");
        }
        let swapped = conflicts(&views(&[&without, HEALTHY]));
        assert_eq!(swapped, ["node-2 knows node 58f6a492148a6f0d4cd4f1d33908e7e44750ffd6, and node-1 does not"]);
        let holes = HEALTHY.replace("10923-16383", "10923-16000");
        assert_eq!(conflicts(&views(&[&holes, &holes])), ["slots 16001-16383 are unassigned"]);
    }

    #[test]
    fn open_slot_on_the_seed_is_reported_once() {
        let open = include_str!("../../../../tests/fixtures/redis/02-midmigration-source.nodes.txt");
        let twice = view(open.as_bytes(), None).unwrap();
        let conflicts = conflicts(&[("seed".to_owned(), twice.clone()), ("seed".to_owned(), twice)]);
        assert_eq!(conflicts, ["slot 5 is open at seed: migrating to 127.0.0.1:21001"]);
    }

    #[test]
    fn failed_replica_with_unknown_primary_is_no_conflict() {
        let old = HEALTHY.replace("slave 256f8fad", "slave,fail 256f8fad");
        let new = old.replace("slave,fail 256f8fad71da49fc9bd8d75955ece32c6c0cd817", "slave,fail -");
        assert!(old != new && old != HEALTHY);
        assert_eq!(conflicts(&views(&[&old, &new, &old])), Vec::<String>::new());
        assert_eq!(conflicts(&views(&[&new, &old])), Vec::<String>::new());
    }

    #[test]
    fn conflict_list_is_truncated() {
        let text = HEALTHY.lines().filter(|line| line.contains("myself")).collect::<Vec<_>>().join("\n");
        let all = conflicts(&views(&[HEALTHY, &text, &text]));
        assert_eq!((all.len(), all[8].as_str()), (9, "and 4 more"), "{all:#?}");
    }
}
