//! Expiry of open plans and idempotency keys. Expired tokens remain listed until the leader revokes them.

use std::sync::Arc;

use super::Outcome;
use crate::domain::{PlanVerb, Principal};
use crate::state::cluster::IDEMPOTENCY_TTL_MS;
use crate::state::{AuditEvent, Cluster, State, invariants};

impl State {
    pub(super) fn expire(&mut self, by: &Principal) -> Outcome {
        let now = self.now;
        while let Some((at, key)) = self.idempotency.oldest()
            && at.plus_ms(IDEMPOTENCY_TTL_MS) <= now
        {
            let key = key.clone();
            self.idempotency.remove(&key);
        }
        let mut outcome = Outcome::default();
        let mut expired = Vec::new();
        for (name, before) in &mut self.clusters {
            let is_expired = |record: &&Arc<super::PlanRecord>| {
                record.plan.expires_at <= now && record.state.after(PlanVerb::Expire).is_some()
            };
            let ids: Vec<_> = before.plans.values().filter(is_expired).map(|record| record.plan.id.clone()).collect();
            if ids.is_empty() {
                continue;
            }
            let mut after = Cluster::clone(before);
            for id in ids {
                let record = after.record_mut(&id).expect("listed above");
                record.state = record.state.after(PlanVerb::Expire).expect("filtered above");
                outcome.events.push(after.plan_changed(&id));
                expired.push((name.clone(), id));
            }
            after.bump_plan_revisions(before);
            after.evict_finished_plans(before);
            invariants::assert_cluster_after(before, &after);
            self.transitions.record(before, &after, now, &by.name);
            *before = Arc::new(after);
        }
        if let [(cluster, plan)] = expired.as_slice() {
            (outcome.cluster, outcome.subject) = (Some(cluster.clone()), Some(plan.to_string()));
        }
        outcome.audit = expired.into_iter().map(|(cluster, plan)| AuditEvent::PlanExpired { cluster, plan }).collect();
        outcome
    }
}
