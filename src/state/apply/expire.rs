//! Expiry of open plans, overlaps, claims and idempotency keys, and corrections of the time. Expired tokens remain
//! listed until the leader revokes them.

use slotkeeper_core::domain::{Instant, PlanVerb};

use super::review::plan_outcome;
use super::{Context, Outcome, actions};
use crate::state::cluster::IDEMPOTENCY_TTL_MS;
use crate::state::{AuditEvent, Cluster, Overlap, State};

impl Cluster {
    /// Whether `Op::Expire` would end an overlap or release a claim.
    #[must_use]
    pub fn has_expired_moves(&self, now: Instant) -> bool {
        self.ownership.overlaps.iter().any(|overlap| self.has_expired(overlap, now))
            || !self.find_expired_claims(now).is_empty()
    }

    fn has_expired(&self, overlap: &Overlap, now: Instant) -> bool {
        overlap.until <= now && !self.awaits_values(overlap.moving.range)
    }
}

impl State {
    pub(super) fn set_time_back(&mut self, to: Instant) -> Outcome {
        let by_ms = self.now.since_ms(to);
        if by_ms == 0 {
            return Outcome::default();
        }
        self.now = to;
        Outcome { audit: vec![AuditEvent::TimeSetBack { by_ms }], ..Outcome::default() }
    }

    pub(super) fn expire(&mut self, context: &Context<'_>) -> Outcome {
        let now = self.now;
        while let Some((at, key)) = self.idempotency.oldest()
            && at.plus_ms(IDEMPOTENCY_TTL_MS) <= now
        {
            let key = key.clone();
            self.idempotency.remove(&key);
        }
        let mut outcome = self.expire_plans(context);
        // An audit record has one cluster, so the other clusters wait for the next command.
        let due = self.clusters.values().find(|cluster| cluster.has_expired_moves(now));
        if let Some(name) = due.map(|cluster| cluster.name.clone()).filter(|_| outcome.audit.is_empty()) {
            let expired = self.update_cluster(context, &name, |cluster| {
                let mut outcome = actions::expire_claims(cluster, context)?;
                let mut overlaps = std::mem::take(&mut cluster.ownership.overlaps);
                let ended = overlaps.extract_if(.., |overlap| cluster.has_expired(overlap, now));
                let slots = ended.map(|overlap| overlap.moving.range.count()).sum();
                cluster.ownership.overlaps = overlaps;
                outcome.audit.extend((slots > 0).then_some(AuditEvent::OverlapEnded { slots }));
                Ok(outcome)
            });
            outcome = expired.expect("the cluster and its rollout exist");
        }
        outcome
    }

    fn expire_plans(&mut self, context: &Context<'_>) -> Outcome {
        let now = self.now;
        let mut outcome = Outcome::default();
        let open =
            self.clusters.iter().flat_map(|(name, cluster)| cluster.open_plans().map(move |open| (name, &open.plan)));
        let expired: Vec<_> = open
            .filter(|(_, plan)| plan.expires_at <= now)
            .map(|(name, plan)| (name.clone(), plan.id.clone()))
            .collect();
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
