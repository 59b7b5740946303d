//! Changing what is desired and proposing the plan for it, in one commit; replans when the state moved meanwhile.

use std::sync::Arc;

use super::draft::{self, Draft};
use super::seen::Seen;
use super::{Caller, Change, Changed, Cluster, ControlError, Controller, Op, PlanRecord, Propose, Receipt};
use crate::domain::{Action, ActionKind, CheckLevel, ClusterName, Digest, Instant, Plan, PlanState, Rejection};
use crate::plan;
use crate::state::StagedChanges;

/// Times a plan is computed anew because the state moved between computing and committing it.
const REPLANS_MAX: u32 = 3;

/// What is to be committed: the changes, the cluster with them, and the plan.
struct Drafted {
    changes: Vec<Change>,
    after: Cluster,
    draft: Draft,
}

impl Drafted {
    /// Whether there is nothing to commit.
    const fn is_idle(&self) -> bool {
        self.changes.is_empty() && self.draft.plan.is_none()
    }

    /// The open plan of the same drain, or of the same end of one, where that was asked for before: a second one would do the
    /// same. One that cannot start does not keep back a new one that can.
    fn open_already(&self, before: &Cluster, now: Instant, seen: Option<&Seen>) -> Option<Arc<PlanRecord>> {
        let new = self.draft.plan.as_ref()?;
        let states = |cluster: &Cluster| cluster.nodes.values().map(|node| node.value.state).collect::<Vec<_>>();
        if !draft::only_drains(&self.changes) || states(before) != states(&self.after) {
            return None;
        }
        let shards: Vec<_> = before.shards.values().map(|shard| shard.value.clone()).collect();
        let can_start = |plan: &Plan| {
            plan.checks.iter().all(|check| check.level != CheckLevel::Fail)
                && seen.is_none_or(|seen| plan::obstacles(&plan.body, &shards, &seen.facts).is_empty())
        };
        let stands = |record: &&Arc<PlanRecord>| {
            let old = &record.plan;
            !record.state.is_final()
                && now < old.expires_at
                && does_the_same(old, new)
                && (record.state == PlanState::Approved || !asks_for_more(old, new))
                && (can_start(old) || !can_start(new))
                && before.stale_reasons(old).is_empty()
        };
        before.plans.values().filter(stands).max_by_key(|record| record.sequence).cloned()
    }
}

/// Whether a plan is refused for what came between: the state moved, or the same drain was proposed.
fn was_overtaken(error: &ControlError) -> bool {
    match error {
        ControlError::Rejected(Rejection::PlanStale { .. }) => true,
        ControlError::Rejected(Rejection::Exists { what, .. }) => what == "plan",
        _ => false,
    }
}

/// Whether a plan needs more to be approved than one that is made by the policy of now.
fn asks_for_more(old: &Plan, new: &Plan) -> bool {
    old.approvals_required > new.approvals_required || new.author_may_approve && !old.author_may_approve
}

/// Whether two plans for one state of a cluster are as good as one.
fn does_the_same(one: &Plan, other: &Plan) -> bool {
    let (asked, again) = (&one.intent, &other.intent);
    let alike = |(one, other): (&Action, &Action)| match (&one.kind, &other.kind) {
        // Which of several replicas in step is ahead differs from one look to the next.
        (ActionKind::Promote { shard, .. }, ActionKind::Promote { shard: same, .. }) => shard == same,
        (one, other) => one == other,
    };
    let (actions, others) = (&one.body.actions, &other.body.actions);
    (asked.goal, asked.placement) == (again.goal, again.placement)
        && (&one.reverts, &one.limits) == (&other.reverts, &other.limits)
        && actions.len() == others.len()
        && actions.iter().zip(others).all(alike)
}

impl Controller {
    /// Changes what is desired and, when asked, proposes the plan for it in the same step. With `dry_run` everything is
    /// computed and nothing stored. Replans when the state moved under it.
    ///
    /// # Errors
    /// [`ControlError`].
    pub async fn change(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        changes: Vec<Change>,
        propose: Option<Propose>,
        dry_run: bool,
    ) -> Result<Changed, ControlError> {
        // What is committed is judged by the newest state, whatever this member has: no need to ask for it first. A plan,
        // and an answer without a commit, must not come from a state older than what the client has seen elsewhere.
        let (mut is_current, mut replans) = (propose.is_some(), 0);
        if is_current {
            self.linearize_for(&caller.principal).await?;
        }
        let propose = match (propose, self.remembered(caller)?) {
            (Some(propose), None) => Some(self.measured(&*self.cluster(cluster)?, propose).await),
            (propose, _) => propose,
        };
        let seen = match (&propose, self.remembered(caller)?) {
            (Some(propose), None) => self.seen(caller, &*self.cluster(cluster)?, &changes, propose).await,
            _ => None,
        };
        loop {
            if let Some(receipt) = self.remembered(caller)? {
                return self.changed(cluster, receipt, None, None);
            }
            let drafted = self.cluster(cluster).and_then(|before| {
                let drafted = self.drafted(caller, &before, &changes, propose.as_ref(), (dry_run, seen.as_ref()))?;
                Ok((before, drafted))
            });
            let is_committed = drafted.as_ref().is_ok_and(|(_, drafted)| !dry_run && !drafted.is_idle());
            if !is_committed && !is_current {
                self.linearize_for(&caller.principal).await?;
                is_current = true;
                continue;
            }
            let (before, drafted) = drafted?;
            let open = if dry_run { None } else { drafted.open_already(&before, self.now(), seen.as_ref()) };
            if open.is_some() {
                let version = before.version();
                return Ok(Changed { receipt: None, cluster: before, version, plan: open, empty_because: None });
            }
            let idle = drafted.is_idle();
            let Drafted { changes, after, draft } = drafted;
            let (plan, empty_because) = (draft.plan.map(Arc::new), draft.empty_because);
            let op = Op::Change { cluster: cluster.clone(), changes, plan: plan.clone() };
            // A dry run is refused exactly where the real request would be; and a plan is long, so that one which is refused is
            // kept out of the log.
            let tried =
                if !idle && (dry_run || plan.is_some()) { self.try_out(caller, op.clone()).map(drop) } else { Ok(()) };
            let proposed = plan.map(|plan| as_proposed(&after, plan));
            if dry_run || idle {
                tried?;
                let version = before.version();
                return Ok(Changed { receipt: None, cluster: Arc::new(after), version, plan: proposed, empty_because });
            }
            let answer = match tried {
                Ok(()) => self.submit(caller, op).await,
                Err(refusal) => Err(refusal.into()),
            };
            match answer {
                Err(error) if replans < REPLANS_MAX && was_overtaken(&error) => replans += 1,
                Err(error) => return Err(error),
                Ok(receipt) => return self.changed(cluster, receipt, proposed, empty_because),
            }
        }
    }

    /// The plan for a cluster as it will be. Undoing a plan brings back, in the same step, what that plan drained; where
    /// nothing is to move, nothing is brought back either.
    fn drafted(
        &self,
        caller: &Caller,
        before: &Cluster,
        changes: &[Change],
        propose: Option<&Propose>,
        (dry_run, seen): (bool, Option<&Seen>),
    ) -> Result<Drafted, ControlError> {
        let mut changes = changes.to_vec();
        let asked = changes.len();
        if let Some(reverts) = propose.and_then(|propose| propose.reverts.as_ref()) {
            changes.extend(draft::undrains(before, reverts)?);
        }
        let mut after = before.with_changes(&changes)?;
        if dry_run {
            // Nothing is committed: the plan stands on the epoch there is.
            after.epoch = before.epoch;
        }
        let draft = match propose {
            Some(propose) => draft::draft(&after, &changes, propose, caller, self.now(), &*self.inner.random, seen)?,
            None => Draft::default(),
        };
        if draft.plan.is_none() && changes.len() > asked {
            changes.truncate(asked);
            return Ok(Drafted { after: before.with_changes(&changes)?, changes, draft });
        }
        Ok(Drafted { changes, after, draft })
    }

    /// The receipt of an earlier request with the same idempotency key: asked before anything is validated, since what
    /// the first request did would make the second one look wrong.
    pub(super) fn remembered(&self, caller: &Caller) -> Result<Option<Receipt>, ControlError> {
        let Some(idempotency) = &caller.idempotency else { return Ok(None) };
        let key = format!("{}/{}", caller.principal.name, idempotency.key);
        match self.read(|state| state.idempotency.get(&key).cloned()) {
            None => Ok(None),
            Some(first) if first.request == idempotency.request => {
                Ok(Some(Receipt { repeated: true, ..first.receipt }))
            }
            Some(_) => Err(Rejection::IdempotencyMismatch { key: idempotency.key.clone() }.into()),
        }
    }

    /// The answer, from the state after the commit; `record` stands in where this member has not applied it yet.
    fn changed(
        &self,
        cluster: &ClusterName,
        receipt: Receipt,
        record: Option<Arc<PlanRecord>>,
        empty_because: Option<String>,
    ) -> Result<Changed, ControlError> {
        let cluster = self.cluster(cluster)?;
        let version = receipt.version.unwrap_or_else(|| cluster.version());
        let stored = receipt.plan.as_ref().and_then(|plan| cluster.plans.get(plan).cloned());
        let plan = if receipt.plan.is_some() { stored.or(record) } else { None };
        Ok(Changed { receipt: Some(receipt), cluster, version, plan, empty_because })
    }
}

/// The record a plan gets when it is proposed.
fn as_proposed(cluster: &Cluster, plan: Arc<Plan>) -> Arc<PlanRecord> {
    Arc::new(PlanRecord {
        digest: Digest::of_plan(&plan),
        plan,
        sequence: cluster.plans_proposed,
        revision: 1,
        staged: Arc::<StagedChanges>::default(),
        state: PlanState::Proposed,
        approvals: Vec::new(),
        acks: std::collections::BTreeSet::new(),
        ended: None,
        superseded_by: None,
        rollout: None,
    })
}
