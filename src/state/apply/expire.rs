//! Handles the passing of time, and bounds the number of finished plans that a cluster keeps. The state machine has no
//! clock, so the leader submits `Op::Expire` when something is due:
//!
//! - An idempotency key, with its receipt.
//! - A plan that has not started in time.
//! - An overlap.
//! - A lease, so that another mover can take over from one that has died.
//!
//! `Op::Expire` does not remove expired tokens. They remain listed until the leader revokes them.

use slotkeeper_core::domain::{Closure, ClusterName, Instant, PlanId, PlanState, PlanVerb, Rejection};

use super::review::plan_outcome;
use super::{Context, Outcome, leases};
use crate::state::cluster::{FINISHED_PLAN_SHARDS_MAX, FINISHED_PLANS_MAX, IDEMPOTENCY_TTL_MS};
use crate::state::{AuditEvent, Cluster, Overlap, State};

impl Cluster {
    /// Whether `Op::Expire` would end an overlap or release a lease.
    #[must_use]
    pub fn has_expired_moves(&self, now: Instant) -> bool {
        self.ownership.overlaps.iter().any(|overlap| self.has_expired(overlap, now))
            || !self.find_expired_leases(now).is_empty()
    }

    /// Whether the overlap has ended. The leader copies cached values to the new owner in the background. Until it has
    /// done so, some exist only on the previous owner, so the overlap outlasts `until`.
    fn has_expired(&self, overlap: &Overlap, now: Instant) -> bool {
        overlap.until <= now && !self.awaits_values(overlap.moving.range)
    }
}

impl State {
    /// Expires what is due at the state's time. The leader submits the command again for whatever this one leaves.
    pub(super) fn expire(&mut self, context: &Context<'_>) -> Outcome {
        let now = self.now;
        while let Some((at, key)) = self.idempotency.oldest()
            && at.plus_ms(IDEMPOTENCY_TTL_MS) <= now
        {
            let key = key.clone();
            self.idempotency.remove(&key);
        }
        // An `Outcome` can name only one cluster for the audit log. Each `PlanExpired` event also names its own, so the
        // plans of all clusters can expire together. Overlaps and leases expire only if no plan has, and only in one
        // cluster. The others wait for the next `Op::Expire`.
        let outcome = self.expire_plans(context);
        if !outcome.audit.is_empty() {
            return outcome;
        }
        let Some(due) = self.clusters.values().find(|cluster| cluster.has_expired_moves(now)) else { return outcome };
        let name = due.name.clone();
        let expired = self.update_cluster(context, &name, |cluster| {
            let mut outcome = leases::expire_leases(cluster, context)?;
            outcome.audit.extend(expire_overlaps(cluster, now));
            Ok(outcome)
        });
        expired.expect("the cluster and its rollout exist")
    }

    /// Tells people of a plan that a jump of the clocks has taken past its deadline, while they can still save it.
    pub(super) fn report_overdue(
        &mut self,
        context: &Context<'_>,
        name: &ClusterName,
        plan: &PlanId,
    ) -> Result<Outcome, Rejection> {
        let cluster = self.clusters.get(name).ok_or_else(|| Rejection::not_found("cluster", name))?;
        // The plan can have been closed or refreshed since the leader looked.
        if cluster.list_expired_plans(context.now).any(|record| record.plan.id == *plan) {
            self.transitions.record_overdue(name, plan, context.now, &context.by.principal);
        }
        Ok(Outcome::default())
    }

    /// Ends the plans of all clusters that have not started before their expiry time.
    fn expire_plans(&mut self, context: &Context<'_>) -> Outcome {
        let now = self.now;
        let mut outcome = Outcome::default();
        let mut expired = Vec::new();
        for (name, cluster) in &self.clusters {
            for record in cluster.list_expired_plans(now) {
                expired.push((name.clone(), record.plan.id.clone()));
            }
        }
        for (name, id) in &expired {
            let ended = self.update_cluster(context, name, |cluster| {
                cluster.record_mut(id)?.change_state(PlanVerb::Expire, "expire")?;
                let audit = vec![AuditEvent::PlanExpired { cluster: name.clone(), plan: id.clone() }];
                Ok(plan_outcome(cluster, id, audit))
            });
            let ended = ended.expect("the cluster and the plan exist");
            outcome.events.extend(ended.events);
            outcome.audit.extend(ended.audit);
        }
        // The outcome has room for one cluster and one plan, so it names none if several have expired.
        if let [(cluster, plan)] = expired.as_slice() {
            outcome.cluster = Some(cluster.clone());
            outcome.subject = Some(plan.to_string());
        }
        outcome
    }
}

/// Removes the overlaps that have expired, and returns an event if there were any.
fn expire_overlaps(cluster: &mut Cluster, now: Instant) -> Option<AuditEvent> {
    let mut overlaps = std::mem::take(&mut cluster.ownership.overlaps);
    let ended = overlaps.extract_if(.., |overlap| cluster.has_expired(overlap, now));
    let slots = ended.map(|overlap| overlap.moving.range.count()).sum();
    cluster.ownership.overlaps = overlaps;
    (slots > 0).then_some(AuditEvent::OverlapEnded { slots })
}

impl Cluster {
    /// Deletes the oldest finished plans when there are more than the retention limit. Keeps any plan that the current
    /// command finished. Superseded plans are deleted first, so that repeated proposals do not evict the plans that
    /// actually ran.
    pub(super) fn evict_finished_plans(&mut self, before: &Self) {
        if self.plans.is_same(&before.plans) {
            return;
        }
        let finished = self.plans.values().filter(|record| record.state().is_final()).count();
        // Every plan lists all shards, so a large cluster keeps fewer plans to bound the size of the state.
        let limit = FINISHED_PLANS_MAX.min(FINISHED_PLAN_SHARDS_MAX / self.shards.len().max(1));
        let surplus = finished.saturating_sub(limit);
        if surplus == 0 {
            return;
        }
        let mut old: Vec<_> = before.plans.values().filter(|record| record.state().is_final()).collect();
        old.sort_by_key(|record| {
            let is_kept_longer = record.state() != PlanState::Closed(Closure::Superseded);
            // A plan that has run ages from its end. Otherwise a long rollout would be the oldest plan when it ends,
            // and could be deleted before its author has read the outcome.
            let ended_at = record.rollout.as_ref().and_then(|rollout| rollout.ended_at);
            (is_kept_longer, ended_at.unwrap_or(record.plan.created_at), record.sequence)
        });
        for id in old.iter().take(surplus).map(|record| &record.plan.id) {
            self.plans.remove(id);
        }
    }
}
