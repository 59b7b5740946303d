//! Handles the passing of time. The state machine has no clock, so the leader submits `Op::Expire` when something is
//! due:
//!
//! - An idempotency key, under which the result of a request is kept for its retries.
//! - A plan that has not started in time.
//! - An *overlap*. When the slots of a cache get a new owner, clients that miss there also ask the previous owner for a
//!   while. The overlap is that time.
//! - A *claim*. With the `manual` driver, external programs execute a plan's actions. A program claims an action for a
//!   limited time, so that another can take over if it dies.
//!
//! `Op::Expire` does not remove expired tokens. They remain listed until the leader revokes them.

use slotkeeper_core::domain::{Instant, PlanVerb};

use super::review::plan_outcome;
use super::{Context, Outcome, claims};
use crate::state::cluster::IDEMPOTENCY_TTL_MS;
use crate::state::{AuditEvent, Cluster, Overlap, State};

impl Cluster {
    /// Whether `Op::Expire` would end an overlap or release a claim.
    #[must_use]
    pub fn has_expired_moves(&self, now: Instant) -> bool {
        self.ownership.overlaps.iter().any(|overlap| self.has_expired(overlap, now))
            || !self.find_expired_claims(now).is_empty()
    }

    /// Whether the overlap has ended. The leader copies cached values to the new owner in the background. Until it has
    /// done so, some exist only on the previous owner, so the overlap outlasts `until`.
    fn has_expired(&self, overlap: &Overlap, now: Instant) -> bool {
        overlap.until <= now && !self.awaits_values(overlap.moving.range)
    }
}

impl State {
    /// Moves the state's time back to `to`.
    ///
    /// All other commands can only advance that time, so one command from a member whose clock is far ahead would leave
    /// it in the future. The leader submits this command when the time is far ahead of most voters' clocks.
    pub(super) fn set_time_back(&mut self, to: Instant) -> Outcome {
        let by_ms = self.now.since_ms(to);
        if by_ms == 0 {
            return Outcome::default();
        }
        self.now = to;
        Outcome { audit: vec![AuditEvent::TimeSetBack { by_ms }], ..Outcome::default() }
    }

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
        // plans of all clusters can expire together. Overlaps and claims expire only if no plan has, and only in one
        // cluster. The others wait for the next `Op::Expire`.
        let outcome = self.expire_plans(context);
        if !outcome.audit.is_empty() {
            return outcome;
        }
        let Some(due) = self.clusters.values().find(|cluster| cluster.has_expired_moves(now)) else { return outcome };
        let name = due.name.clone();
        let expired = self.update_cluster(context, &name, |cluster| {
            let mut outcome = claims::expire_claims(cluster, context)?;
            outcome.audit.extend(expire_overlaps(cluster, now));
            Ok(outcome)
        });
        expired.expect("the cluster and its rollout exist")
    }

    /// Ends the plans of all clusters that have not started before their expiry time.
    fn expire_plans(&mut self, context: &Context<'_>) -> Outcome {
        let now = self.now;
        let mut outcome = Outcome::default();
        let mut expired = Vec::new();
        for (name, cluster) in &self.clusters {
            for record in cluster.open_plans().filter(|record| record.has_expired(now)) {
                expired.push((name.clone(), record.plan.id.clone()));
            }
        }
        for (name, id) in &expired {
            let ended = self.update_cluster(context, name, |cluster| {
                let record = cluster.record_mut(id)?;
                record.state = record.state.after(PlanVerb::Expire).expect("open plans can expire");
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
