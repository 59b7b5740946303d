//! A queue of the recent transitions in all clusters: a plan was approved, its rollout is blocked, a primary has failed
//! over, and so on. The `notifications` module logs them and sends them to the webhook.
//!
//! After each Raft command, `Transitions::record` compares the cluster before and after it, so no command's handler can
//! forget a transition. The queue and the webhook's position in it are replicated, so a new leader continues where the
//! old one stopped.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    Activity, Address, Cause, CauseCode, Closure, ClusterName, Instant, MemberId, PlanId, PlanState, Principal,
    Rollout, ShardId, SharedMap, Shortfall,
};

use super::{Cluster, Divergence, LastingProblem, NO_COMMON_WINDOW, PAST_DEADLINE, PlanRecord};

/// Number of recent transitions to keep. A typical plan produces five between its proposal and its end.
const RETAINED: u64 = 1024;

/// A state change in a cluster or in the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transition {
    /// Consecutive sequence number, starting at 1.
    pub seq: u64,
    /// Time of the command.
    pub at: Instant,
    /// The principal that submitted the command.
    pub by: Principal,
    /// The cluster name, or `None` for a change of the group.
    pub cluster: Option<ClusterName>,
    /// What has changed.
    pub change: StateChange,
}

/// The content of a [`Transition`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateChange {
    /// A plan changed its state.
    Plan {
        /// The plan.
        plan: PlanId,
        /// The old state, or `None` for a new plan.
        from: Option<PlanState>,
        /// The new state.
        to: PlanState,
        /// Why the rollout is blocked, or the latest evidence of data loss.
        cause: Option<Cause>,
        /// Why the plan has failed.
        shortfalls: Vec<Shortfall>,
        /// Whether the request has ended, because no refresh or follow-up carries it on.
        ends_request: bool,
    },
    /// The leader has given up on starting a plan, or the plan is past its deadline.
    StartRefused {
        /// The plan.
        plan: PlanId,
        /// What has prevented the start.
        reason: String,
    },
    /// A plan cannot go on, but keeps its state: an abort, a rollback, or a plan whose windows never open.
    EndBlocked {
        /// The plan.
        plan: PlanId,
        /// The obstacle.
        cause: Cause,
    },
    /// A finding has outlasted the grace period, and so counts as a problem.
    ProblemBegan(LastingProblem),
    /// Such a problem is gone.
    ProblemEnded(LastingProblem),
    /// The leader cannot plan the remedy of a problem.
    ProblemStuck(LastingProblem),
    /// A primary that already had a problem has gone down.
    ProblemWorsened(LastingProblem),
    /// The primary of a shard runs without the keys that the shard had.
    KeysLost {
        /// The shard.
        shard: ShardId,
        /// The address of its primary.
        primary: Address,
    },
    /// A worker has not released slots in time, so their new owners have started without that.
    ReleaseTimedOut {
        /// The worker.
        worker: Address,
        /// The number of slots.
        slots: usize,
    },
    /// A member of the group has fallen silent, or has ceased to be.
    Member {
        /// The member.
        id: MemberId,
        /// Its peer address.
        address: String,
        /// Whether it is silent now.
        is_silent: bool,
    },
    /// The state of a member differs from that of others.
    MemberDiverged {
        /// The member.
        id: MemberId,
        /// The evidence.
        divergence: Divergence,
    },
    /// The servers have replaced a primary without a plan.
    Failover {
        /// The shard.
        shard: ShardId,
        /// The former primary.
        from: Address,
        /// The new primary.
        to: Address,
    },
}

/// A bounded queue of recent transitions, with a cursor that tracks which ones the webhook sender has processed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transitions {
    entries: SharedMap<u64, Arc<Transition>>,
    last_seq: u64,
    /// The sequence number of the last transition that the webhook sender has processed. `None` until a member with a
    /// configured webhook becomes leader.
    pub webhook_cursor: Option<u64>,
}

impl Transitions {
    /// Returns the oldest retained transition with a sequence number above `seq`.
    #[must_use]
    pub fn next_after(&self, seq: u64) -> Option<Arc<Transition>> {
        let last_dropped = self.last_seq.saturating_sub(RETAINED);
        let next = seq.max(last_dropped).checked_add(1)?;
        self.entries.get(&next).cloned()
    }

    /// Returns the sequence number to pass to `next_after` to read the retained transitions from `time` onward.
    ///
    /// This is the last entry with an earlier time, because a corrected clock can go back. If the entries have the
    /// times 10, 99, 12 and 20, reading from 15 returns only the last one.
    #[must_use]
    pub fn seq_before(&self, time: Instant) -> u64 {
        let mut seq = self.entries.values().next().map_or(self.last_seq, |first| first.seq - 1);
        for entry in self.entries.values() {
            if entry.at < time {
                seq = entry.seq;
            }
        }
        seq
    }

    /// Moves the cursor forward to `seq`, but never back or past the last transition.
    pub(super) fn advance_webhook(&mut self, seq: u64) {
        self.webhook_cursor = self.webhook_cursor.max(Some(seq.min(self.last_seq)));
    }

    /// Compares a cluster before and after a command, and appends a transition for each state change.
    pub(super) fn record(&mut self, before: &Cluster, after: &Cluster, at: Instant, by: &Principal) {
        let mut changes = list_failovers(before, after);
        changes.extend(list_problem_changes(before, after));
        if after.key_losses > before.key_losses {
            for (shard, count) in &after.key_counts {
                if let Some(primary) = before.find_key_loss(shard, count) {
                    changes.push(StateChange::KeysLost { shard: shard.clone(), primary });
                }
            }
        }
        for (_, old, new) in before.plans.differences(&after.plans, Arc::ptr_eq) {
            if let Some(new) = new {
                changes.extend(list_plan_changes(after, old.map(Arc::as_ref), new));
            }
        }
        changes.extend(list_window_conflicts(before, after, at));
        for change in changes {
            self.push(Transition {
                seq: self.last_seq + 1,
                at,
                by: by.clone(),
                cluster: Some(after.name.clone()),
                change,
            });
        }
    }

    /// Compares the silent members before and after a command, and appends a transition for each change.
    pub(super) fn record_members(
        &mut self,
        before: &BTreeMap<MemberId, String>,
        after: &BTreeMap<MemberId, String>,
        at: Instant,
        by: &Principal,
    ) {
        for (id, address) in before.iter().chain(after) {
            let is_silent = after.contains_key(id);
            if is_silent != before.contains_key(id) {
                let change = StateChange::Member { id: *id, address: address.clone(), is_silent };
                self.push(Transition { seq: self.last_seq + 1, at, by: by.clone(), cluster: None, change });
            }
        }
    }

    /// Queues a transition for each member whose record in `after` is new or has changed.
    pub(super) fn record_divergence(
        &mut self,
        before: &BTreeMap<MemberId, Divergence>,
        after: &BTreeMap<MemberId, Divergence>,
        at: Instant,
        by: &Principal,
    ) {
        for (id, divergence) in after {
            if before.get(id) != Some(divergence) {
                let change = StateChange::MemberDiverged { id: *id, divergence: divergence.clone() };
                self.push(Transition { seq: self.last_seq + 1, at, by: by.clone(), cluster: None, change });
            }
        }
    }

    /// Queues the transition for a plan whose expiry the leader withholds.
    pub(super) fn record_overdue(&mut self, cluster: &ClusterName, plan: &PlanId, at: Instant, by: &Principal) {
        let change = StateChange::StartRefused { plan: plan.clone(), reason: PAST_DEADLINE.to_owned() };
        self.push(Transition { seq: self.last_seq + 1, at, by: by.clone(), cluster: Some(cluster.clone()), change });
    }

    pub(super) fn record_release_timeout(
        &mut self,
        cluster: &ClusterName,
        worker: &Address,
        slots: usize,
        at: Instant,
        by: &Principal,
    ) {
        let change = StateChange::ReleaseTimedOut { worker: worker.clone(), slots };
        self.push(Transition { seq: self.last_seq + 1, at, by: by.clone(), cluster: Some(cluster.clone()), change });
    }

    fn push(&mut self, transition: Transition) {
        self.last_seq = transition.seq;
        self.entries.insert(transition.seq, Arc::new(transition));
        self.entries.remove(&self.last_seq.saturating_sub(RETAINED));
    }
}

/// Returns a transition for each shard whose primary the servers have replaced without a plan.
fn list_failovers(before: &Cluster, after: &Cluster) -> Vec<StateChange> {
    let mut failovers = Vec::new();
    for (shard, old, new) in before.shards.differences(&after.shards, Arc::ptr_eq) {
        let (Some(old), Some(new)) = (old, new) else { continue };
        let (old, new) = (&old.value, &new.value);
        // A promotion by a plan also changes the primary, but only a failover sets `failed_over_at`.
        if new.primary != old.primary && new.failed_over_at.is_some() && new.failed_over_at != old.failed_over_at {
            let from = Address::from(&before.nodes[&old.primary].value);
            let to = Address::from(&after.nodes[&new.primary].value);
            failovers.push(StateChange::Failover { shard: shard.clone(), from, to });
        }
    }
    failovers
}

/// Returns the problems that have ended or begun. A problem is identified by its `subject`, such as a node, so most
/// changes of its details are no transition.
fn list_problem_changes(before: &Cluster, after: &Cluster) -> Vec<StateChange> {
    let mut changes = Vec::new();
    for old in &before.problems {
        if after.problems.iter().all(|new| new.subject != old.subject) {
            changes.push(StateChange::ProblemEnded(old.clone()));
        }
    }
    for new in &after.problems {
        match before.problems.iter().find(|old| old.subject == new.subject) {
            None => changes.push(StateChange::ProblemBegan(new.clone())),
            Some(old) if !old.is_absence() && after.is_outage(new) => {
                changes.push(StateChange::ProblemWorsened(new.clone()));
            }
            Some(old) if old.obstacle.is_none() && new.obstacle.is_some() => {
                changes.push(StateChange::ProblemStuck(new.clone()));
            }
            Some(_) => {}
        }
    }
    changes
}

/// Returns a change for each plan that the policy's time windows have just left no time to run.
fn list_window_conflicts(before: &Cluster, after: &Cluster, at: Instant) -> Vec<StateChange> {
    let mut changes = Vec::new();
    if before.policy.limits.windows == after.policy.limits.windows && before.plans_proposed == after.plans_proposed {
        return changes;
    }
    let has_no_time = |cluster: &Cluster, id: &PlanId| {
        let record = cluster.plans.get(id).filter(|record| record.state().can_act());
        record.is_some_and(|record| cluster.find_windows(record).never_open(at))
    };
    for id in after.plans.keys().filter(|id| has_no_time(after, id) && !has_no_time(before, id)) {
        let cause = Cause::new(CauseCode::ActionRejected, NO_COMMON_WINDOW);
        changes.push(StateChange::EndBlocked { plan: id.clone(), cause });
    }
    changes
}

/// Returns the changes of one plan. `cluster` has the `new` record.
fn list_plan_changes(cluster: &Cluster, old: Option<&PlanRecord>, new: &PlanRecord) -> Vec<StateChange> {
    let plan = &new.plan.id;
    let mut changes = Vec::new();
    let old_state = old.map(PlanRecord::state);
    if old_state != Some(new.state()) {
        changes.push(StateChange::Plan {
            plan: plan.clone(),
            from: old_state,
            to: new.state(),
            cause: new.rollout.as_ref().and_then(stored_cause),
            shortfalls: new.shortfalls.clone(),
            ends_request: ends_request(cluster, new),
        });
    }
    let was_start_refused = old.is_some_and(|old| old.refusal().is_some());
    if let Some(reason) = new.refusal()
        && new.is_open()
        && !was_start_refused
    {
        changes.push(StateChange::StartRefused { plan: plan.clone(), reason: reason.to_owned() });
    }
    if let Some(cause) = find_end_obstacle(new)
        && old.and_then(find_end_obstacle).is_none()
    {
        changes.push(StateChange::EndBlocked { plan: plan.clone(), cause: cause.clone() });
    }
    changes
}

/// Returns the cause of an abort or a rollback that would block any other rollout.
fn find_end_obstacle(record: &PlanRecord) -> Option<&Cause> {
    if !matches!(record.state_without_interruption(), PlanState::Running(Activity::Aborting | Activity::RollingBack)) {
        return None;
    }
    let cause = record.rollout.as_ref()?.cause.as_ref()?;
    let is_wait = matches!(cause.code, CauseCode::ActionWaiting | CauseCode::ActionStalled | CauseCode::BackingOff);
    (!is_wait).then_some(cause)
}

/// Returns whether the plan has ended, and no refresh or follow-up carries its request on.
fn ends_request(cluster: &Cluster, record: &PlanRecord) -> bool {
    match record.state() {
        PlanState::Continued => false,
        // A refresh lists this plan among its earlier ones. A plan for another request does not.
        PlanState::Closed(Closure::Superseded) => {
            let next = record.next.as_ref().and_then(|id| cluster.plans.get(id));
            !next.is_some_and(|next| next.earlier.contains(&record.plan.id))
        }
        state => state.is_final(),
    }
}

/// Returns the cause to store in a transition: the latest evidence of data loss, or else the rollout's own `cause`. Do
/// not use [`Rollout::effective_cause`] here. It composes messages, so members running different versions could store
/// different text.
fn stored_cause(rollout: &Rollout) -> Option<Cause> {
    let loss = &rollout.data_loss;
    let report = if rollout.has_ended() { loss.reports.last() } else { loss.unacknowledged().last() };
    report.map(|report| &report.evidence).or(rollout.cause.as_ref()).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixture::id;

    #[test]
    fn queue_is_bounded_and_the_cursor_only_advances() {
        let mut queue = Transitions::default();
        for seq in 1..=1030 {
            let at = Instant(seq);
            let change = StateChange::StartRefused { plan: id("p-1"), reason: String::new() };
            queue.push(Transition { seq, at, by: Principal::program(id("ops")), cluster: None, change });
        }
        assert_eq!(queue.entries.len(), 1024);
        let next = [0, 6, 1029, 1030].map(|seq| queue.next_after(seq).map(|next| next.seq));
        assert_eq!(next, [Some(7), Some(7), Some(1030), None]);
        assert_eq!([0, 500, 2000].map(|time| queue.seq_before(Instant(time))), [6, 499, 1030]);
        for (seq, cursor) in [(9, 9), (8, 9), (5000, 1030)] {
            queue.advance_webhook(seq);
            assert_eq!(queue.webhook_cursor, Some(cursor));
        }
    }
}
