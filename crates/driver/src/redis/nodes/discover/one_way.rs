//! Finds the half-moved slots of a discovered cluster whose keys cannot return to their source.
//!
//! A repair normally returns those keys. That is impossible if the target has a newer data format, for example because
//! a move from an older to a newer Redis was interrupted. Discovery then records the target as the owner, so that the
//! repair finishes the move instead.

use slotkeeper_cluster_nodes::{Flag, ImportedCluster};
use slotkeeper_core::domain::{Slot, SlotSet, plural};

use super::NodeStatus;
use crate::redis::method;
use crate::redis::nodes::Servers;

/// Returns each target with the slots whose keys cannot return from it.
pub(super) async fn find_one_way_moves<'a>(
    servers: &Servers,
    primaries: &'a [NodeStatus],
) -> Vec<(&'a NodeStatus, SlotSet)> {
    let has_open_slots = |node: &&NodeStatus| node.reading.has_open_slots();
    let involved: Vec<&NodeStatus> = primaries.iter().filter(has_open_slots).collect();
    let mut moves = Vec::new();
    for source in &involved {
        let open = source.reading.open_slots();
        // Ignore the node that the source's `MIGRATING` flag names. After a `MIGRATE` times out, the target may have
        // stale copies of keys. The driver then points that flag at a third node, so that `ASK` sends no client to
        // those copies. Only the target's `IMPORTING` flag still shows the route.
        let migrating: Vec<Slot> =
            open.filter(|open| matches!(open.flag, Flag::Migrating(_))).map(|open| open.slot).collect();
        for target in &involved {
            let is_imported = |slot: &Slot| match target.reading.flag(*slot) {
                Some(Flag::Importing(from)) => source.id() == Some(from),
                _ => false,
            };
            let slots: SlotSet = migrating.iter().copied().filter(is_imported).collect();
            if !slots.is_empty() && method::is_one_way(&servers.links, &source.at, &target.at).await {
                moves.push((*target, slots));
            }
        }
    }
    moves
}

/// Records `target` as the owner of `slots`, so that a repair finishes their move.
pub(super) fn record_move(imported: &mut ImportedCluster, target: &NodeStatus, slots: &SlotSet) {
    let Some(shard) = imported.shards.iter().find(|shard| target.id() == Some(&shard.primary)) else { return };
    for range in slots.ranges() {
        imported.table.assign(range, Some(&shard.id)).expect("the table lists every imported shard");
    }
    imported.notes.push(format!(
        "a repair finishes the move of {} to {}, because keys cannot return from its newer data format",
        plural(slots.len() as u64, "slot"),
        target.at
    ));
}
