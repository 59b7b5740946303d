//! Rule 7: the lease of a dead mover ends in time. Rule 6: movers that fail do not keep waking every client.

use super::{Breach, Deadlines};
use crate::movers::LEASE_TIMEOUT_S;
use crate::timeline::DriverName;
use crate::world::World;

/// How long the leader may take to release a lease that has run out.
const RELEASE_MAX_S: u64 = 10;
/// After this time without progress, the attempts must have become rare.
const BACK_OFF_S: u64 = 30;
/// The topology may then get one version per second, measured over this time.
const MEASUREMENT_S: u64 = 20;

#[derive(Default)]
pub struct Leases {
    /// The rollout that waits for movers, its progress and the number of events, as a text.
    stall: String,
    /// The epoch at the end of the back-off.
    epoch: Option<u64>,
    is_measured: bool,
}

impl Leases {
    pub fn judge(&mut self, world: &World, deadlines: &mut Deadlines) {
        if world.setup.driver != DriverName::Manual {
            return;
        }
        let records = world.records();
        for lease in &world.movers.borrow().abandoned {
            let rollout = records.plans.get(&lease.plan).and_then(|record| record.rollout.as_ref());
            let mut actions = rollout.iter().flat_map(|rollout| &rollout.actions);
            // A new leader cannot know for how long the mover has been silent.
            let term = *world.member.controller.leading().borrow();
            if actions.any(|action| action.fence.as_ref() == Some(&lease.fence))
                && deadlines.is_overdue(format!("{} {term:?}", lease.fence), LEASE_TIMEOUT_S + RELEASE_MAX_S)
            {
                let has_stepped = world.journal.borrow().clock_stepped_s.is_some();
                let situation = if has_stepped { "after-clock-step" } else { "" };
                world.report(Breach::LeaseOutlastsMover, situation, &format!("{lease:?}"));
            }
        }
        self.judge_versions(world, deadlines);
    }

    fn judge_versions(&mut self, world: &World, deadlines: &mut Deadlines) {
        let records = world.records();
        let Some(record) = records.cluster.active_plan.as_ref().and_then(|id| records.plans.get(id)) else { return };
        let Some(rollout) = &record.rollout else { return };
        let events = world.journal.borrow().events;
        let stall = format!("{} {:?} {} {events}", record.plan.id, rollout.state, rollout.count_actions_in_effect());
        if stall != self.stall {
            *self = Self { stall, ..Self::default() };
        }
        if self.is_measured || !deadlines.is_overdue(format!("{} backs off", self.stall), BACK_OFF_S) {
            return;
        }
        let versions = records.topology.epoch - *self.epoch.get_or_insert(records.topology.epoch);
        self.is_measured = deadlines.is_overdue(format!("{} is measured", self.stall), MEASUREMENT_S);
        if versions > MEASUREMENT_S {
            let detail = format!("{versions} versions within {MEASUREMENT_S} s: {}", record.describe());
            world.report(Breach::TopologyFloods, "", &detail);
        }
    }
}
