//! Enforces a plan's limits on the number of concurrent actions per source and per target shard.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Action, PlanId, Rejection, ShardId, plural};

use super::reject;
use crate::state::Cluster;
use crate::state::apply::effect::Direction;

/// Number of in-flight actions per source and target shard.
pub(super) struct InFlightCounts {
    leaving: BTreeMap<ShardId, u32>,
    entering: BTreeMap<ShardId, u32>,
    per_source: u32,
    per_target: u32,
}

impl InFlightCounts {
    pub fn of(cluster: &Cluster, id: &PlanId) -> Self {
        let record = &cluster.plans[id];
        let limits = &record.plan.limits;
        let mut in_flight = Self {
            leaving: BTreeMap::new(),
            entering: BTreeMap::new(),
            per_source: limits.moves_per_source,
            per_target: limits.moves_per_target,
        };
        let rollout = record.rollout.as_ref().expect("`resolve` checked that the plan has a rollout");
        for direction in [Direction::Forward, Direction::Reverse] {
            let states = [direction.in_flight_state()];
            // Merged actions count once, under the ID of their job.
            let jobs = rollout.in_state(&states).filter(|id| rollout.job_of(*id) == *id);
            for action in jobs.filter_map(|id| record.plan.body.action(id)) {
                in_flight.count(action, direction, 1);
            }
        }
        in_flight
    }

    /// Counts an action as in flight. Fails if that exceeds the plan's concurrency limits.
    pub fn admit(&mut self, action: &Action, direction: Direction) -> Result<(), Rejection> {
        self.count(action, direction, 1);
        let (source, target) = direction.endpoints(&action.kind);
        if let Some(shard) = source
            && self.leaving[shard] > self.per_source
        {
            return Err(reject(
                action.id,
                format!("source shard {shard} already has {} in flight", plural(self.per_source as usize, "action")),
            ));
        }
        if let Some(shard) = target
            && self.entering[shard] > self.per_target
        {
            return Err(reject(
                action.id,
                format!("target shard {shard} already has {} in flight", plural(self.per_target as usize, "action")),
            ));
        }
        Ok(())
    }

    /// Takes back `admit` for an action that has finished at once.
    pub fn release(&mut self, action: &Action, direction: Direction) {
        self.count(action, direction, -1);
    }

    fn count(&mut self, action: &Action, direction: Direction, by: i32) {
        let (source, target) = direction.endpoints(&action.kind);
        for (counts, shard) in [(&mut self.leaving, source), (&mut self.entering, target)] {
            if let Some(shard) = shard {
                let count = counts.entry(shard.clone()).or_default();
                *count = count.saturating_add_signed(by);
            }
        }
    }
}
