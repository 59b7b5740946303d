//! Rule 6: no slot has two workers. Rule 7: a release ends, and a stopping worker loses its slots
//! (`worker-protocol.md`).

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::SLOT_COUNT;

use super::announcements::ANNOUNCEMENT_MAX_S;
use super::{Breach, Deadlines, Exemption};
use crate::api::Node;
use crate::model::{ServerNumber, find_number};
use crate::timeline::DriverName;
use crate::world::World;

const RELEASE_TIMEOUT_S: u64 = 30;
/// The slack for the rounds of the leader and of this run.
const SLACK_S: u64 = 5;

/// `late_workers` has those whose timeout has yet to be announced.
pub fn judge(world: &World, deadlines: &mut Deadlines, late_workers: &mut BTreeSet<ServerNumber>) {
    if world.setup.driver != DriverName::None {
        return;
    }
    let records = world.records();
    let collisions = {
        let workers = &mut world.servers.read().workers;
        workers.publish(&records.topology);
        std::mem::take(&mut workers.collisions)
    };
    for collision in collisions {
        let has_timed_out = collision.waited >= Some(Duration::from_secs(RELEASE_TIMEOUT_S - SLACK_S));
        if world.exempts(Exemption::ReleaseTimesOut, has_timed_out) {
            late_workers.insert(collision.old);
        } else {
            let detail = format!("{} and {} have {}", collision.old, collision.new, collision.slots);
            world.report(Breach::SlotHasTwoWorkers, "", &detail);
        }
    }
    let is_announced = |worker: &ServerNumber| {
        let journal = world.journal.borrow();
        let mut timeouts = journal.notifications.iter().filter(|message| message.kind == "release.timed_out");
        timeouts.any(|message| find_number(message.field("worker")) == Some(*worker))
    };
    late_workers.retain(|worker| !is_announced(worker));
    for worker in &*late_workers {
        if deadlines.is_overdue(format!("timeout of {worker}"), ANNOUNCEMENT_MAX_S) {
            world.report(Breach::Unannounced, "release-timeout", &format!("worker {worker}"));
        }
    }

    // A new leader starts its own clock.
    let term = *world.member.controller.leading().borrow();
    for entry in &records.topology.releasing {
        if deadlines.is_overdue(format!("{entry:?} {term:?}"), RELEASE_TIMEOUT_S + SLACK_S) {
            world.report(Breach::ReleaseNeverEnds, "", &format!("{entry:?}"));
        }
    }
    let is_stopping =
        |node: &Node| node.server().is_some_and(|server| world.servers.read().workers.is_stopping(server));
    let owners = records.shards.iter().filter(|shard| !shard.ranges.is_empty());
    let heirs = owners.clone().filter(|shard| {
        let node = records.find_node(&shard.primary);
        shard.weight > 0 && node.state == "active" && !world.has_failed_lately(node)
    });
    // An operator's `max_slots` also holds when a worker stops (`workers.md`).
    let has_heir = heirs.map(|shard| shard.max_slots.unwrap_or(SLOT_COUNT)).sum::<usize>() >= SLOT_COUNT;
    for node in owners.map(|shard| records.find_node(&shard.primary)).filter(|node| has_heir && is_stopping(node)) {
        if deadlines.is_overdue(format!("{} stops {term:?}", node.id), SLACK_S) {
            world.report(Breach::StoppingWorkerKeepsSlots, "", &node.address);
        }
    }
}
