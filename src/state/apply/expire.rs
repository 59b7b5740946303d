//! Handles the passing of time. The state machine has no clock, so the leader submits `Op::Expire` when something is
//! due:
//!
//! - an idempotency key;
//! - a plan that has not started in time;
//! - an *overlap*, the time after a cache move in which clients also read from the previous owner;
//! - a *claim*, the lease that an external program holds on an action of the `manual` driver.
//!
//! Expired tokens remain listed until the leader revokes them.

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

    /// Whether the overlap's time is up. It lasts longer while the leader is still moving the values of its slots.
    fn has_expired(&self, overlap: &Overlap, now: Instant) -> bool {
        overlap.until <= now && !self.awaits_values(overlap.moving.range)
    }
}

impl State {
    /// Moves the state's time back. Other commands only advance it, so one from a member whose clock is far ahead would
    /// otherwise leave it in the future.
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
        // An audit record names one cluster. Moves therefore expire only if no plan has, and only in one cluster. The
        // others wait for the next command.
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
            for record in cluster.open_plans().filter(|record| record.plan.expires_at <= now) {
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
