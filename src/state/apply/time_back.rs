//! Corrects the state after the clocks of most voters have been set back.
//!
//! One rule covers all stored times: no event lies in the future. An event that does is taken to have just happened,
//! and a deadline that counts from it moves with it. A wait therefore starts again in the worst case, and is never cut
//! short. Earlier times stay, because they may have been read before the clocks went wrong.
//!
//! Three kinds of time are exempt: a token's expiry date, which its creator has named; the times that are only shown,
//! as in the audit log; and the start of a problem, by which the webhook's receivers identify it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{ActionProgress, Instant, Plan, Rollout, Shard, SharedMap};

use super::{Context, Outcome};
use crate::state::{AuditEvent, Cluster, State, VERSION_18};

/// Returns the corrected time of an event.
type Correction<'a> = &'a mut dyn FnMut(Instant) -> Instant;

impl State {
    /// Moves the state's time back to `to`.
    ///
    /// All other commands can only advance that time, so one command from a member whose clock is far ahead would leave
    /// it in the future. The leader submits this command when the time is far ahead of most voters' clocks.
    pub(super) fn set_time_back(&mut self, context: &Context<'_>, to: Instant) -> Outcome {
        let by_ms = self.now.since_ms(to);
        if by_ms == 0 {
            return Outcome::default();
        }
        self.now = to;
        if context.version >= VERSION_18 {
            let mut times = BTreeSet::new();
            self.clone().correct_times(&mut |time| {
                times.insert(time);
                time
            });
            // Rules depend on the order of events, such as that of a move and a checkpoint, so they stay 1 ms apart.
            let mut corrected = BTreeMap::new();
            let mut latest = to;
            for time in times.into_iter().rev() {
                latest = latest.min(time);
                corrected.insert(time, latest);
                latest.0 = latest.0.saturating_sub(1);
            }
            self.correct_times(&mut |time| corrected[&time]);
        }
        Outcome { audit: vec![AuditEvent::TimeSetBack { by_ms }], ..Outcome::default() }
    }

    fn correct_times(&mut self, correct: Correction<'_>) {
        for cluster in self.clusters.values_mut() {
            let before = Arc::clone(cluster);
            let cluster = Arc::make_mut(cluster);
            correct_cluster(cluster, self.now, correct);
            cluster.bump_plan_revisions(&before);
        }
        for (key, record) in &SharedMap::from(self.idempotency.clone()) {
            let mut record = record.clone();
            record.at = correct(record.at);
            self.idempotency.insert(key.clone(), record);
        }
        update_all(&mut self.tokens, |token| {
            let is_invitation = self.members.invited.values().any(|invited| invited.token == token.id);
            if let Some(end) = &mut token.expires_at
                && (is_invitation || token.session_of.is_some())
            {
                correct_period(&mut token.created_at, end, correct);
            }
        });
    }
}

fn correct_cluster(cluster: &mut Cluster, now: Instant, correct: Correction<'_>) {
    // Only the end of an overlap is stored, and not its start or its plan.
    let mut latest_overlap_end = now;
    update_all(&mut cluster.plans, |record| {
        let record = Arc::make_mut(record);
        correct_plan(&mut record.plan, correct);
        if let Some(rollout) = &mut record.rollout {
            correct_rollout(rollout, correct);
            let overlap_end = now.plus_ms(record.plan.limits.overlap_ms);
            rollout.overlap_ends_at = rollout.overlap_ends_at.min(Some(overlap_end));
            latest_overlap_end = latest_overlap_end.max(overlap_end);
        }
    });
    for overlap in &mut cluster.ownership.overlaps {
        overlap.until = overlap.until.min(latest_overlap_end);
    }
    update_all(&mut cluster.rolls, |roll| correct_plan(&mut roll.reviewed, correct));
    update_all(&mut cluster.health, |health| health.since = correct(health.since));
    for maintenance in &mut cluster.maintenance {
        correct_period(&mut maintenance.began_at, &mut maintenance.due_at, correct);
    }
    for shard in cluster.shards.clone().values() {
        let failed_over_at = shard.value.failed_over_at.map(&mut *correct);
        cluster.shards.set(Shard { failed_over_at, ..shard.value.clone() });
    }
}

/// The digest of a plan does not cover its times, so its approvals stay valid.
fn correct_plan(plan: &mut Arc<Plan>, correct: Correction<'_>) {
    if correct(plan.created_at) != plan.created_at {
        let plan = Arc::make_mut(plan);
        correct_period(&mut plan.created_at, &mut plan.expires_at, correct);
    }
}

fn correct_rollout(rollout: &mut Rollout, correct: Correction<'_>) {
    rollout.started_at = correct(rollout.started_at);
    rollout.ended_at = rollout.ended_at.map(&mut *correct);
    for (id, progress) in rollout.actions.clone().iter() {
        rollout.actions.insert(*id, ActionProgress { since: correct(progress.since), ..progress.clone() });
    }
    for delay in &mut rollout.lease_delays {
        delay.since = correct(delay.since);
    }
    rollout.evidence.correct_times(correct);
}

fn correct_period(start: &mut Instant, end: &mut Instant, correct: Correction<'_>) {
    let length_ms = end.since_ms(*start);
    *start = correct(*start);
    *end = start.plus_ms(length_ms).min(*end);
}

/// Replaces only the values that `update` changes, so that the other plans keep their revisions.
fn update_all<K: Ord + Clone, V: Clone + PartialEq>(map: &mut SharedMap<K, V>, mut update: impl FnMut(&mut V)) {
    for (key, old) in &map.clone() {
        let mut new = old.clone();
        update(&mut new);
        if new != *old {
            map.insert(key.clone(), new);
        }
    }
}
