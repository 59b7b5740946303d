//! Keeps a rollout from erasing a source, and from ending, until its targets have the moved keys on disk.
//!
//! The wait comes after the last move, so each target saves once per plan. Nothing of it is replicated: the arrivals
//! name the targets, and a new leader lets them save again.
//!
//! Erasing a node of a shard that stays is no different: it may be a former primary, and have the only file with the
//! shard's keys. That shard saves first.
//!
//! An abort is the operator's way out. It lets the targets save too, but waits only briefly, and warns of the rest. A
//! later plan that only removes the emptied shard cannot know where its keys have gone. It lets every shard save, and
//! passes over one that cannot, or the operator could never remove that shard.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Ack, ActionId, ActionKind, Cause, CauseCode, NodeId, NodeRepair, PlanBody, Remedy, Rollout, ShardId, plural,
};
use slotkeeper_driver::Driver;
use slotkeeper_driver::saves::{SaveState, UnsavedTarget};

use super::state::{RolloutRunner, is_aborting, is_ending};
use crate::controller::{Cluster, PlanRecord};
use crate::executor::scheduler::{LocalProgress, OutageWait, RunnerStep};

/// The time between two looks at the targets is an eighth of the time waited so far, within these limits. The upper one
/// is out of step with a server that syncs once per second.
const CHECK_MS_MIN: u64 = 25;
const CHECK_MS_MAX: u64 = 700;

/// A shorter wait, such as that for `appendfsync everysec`, is not reported.
const REPORT_AFTER_MS: u64 = 2_000;

/// How long an abort waits for saves. An urgent repair may be waiting for the abort.
const ABORT_WAIT_MS: u64 = 5_000;

/// The result of a look at the targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Saves {
    /// Nothing is left to wait for.
    Settled,
    /// `LocalProgress` says when to look again, and what to report.
    Pending,
    /// Only targets that are down are left.
    Outage,
}

/// What a step waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitPolicy {
    /// Every target.
    All,
    /// The targets that are up.
    Reachable,
    /// The targets that are able to save.
    Unobstructed,
    /// The same, for at most `ABORT_WAIT_MS`.
    Brief,
}

impl WaitPolicy {
    const fn waits_for(self, state: SaveState, waited_ms: u64) -> bool {
        match state {
            SaveState::Writing | SaveState::Queued => !matches!(self, Self::Brief) || waited_ms < ABORT_WAIT_MS,
            SaveState::Obstructed => matches!(self, Self::All | Self::Reachable),
            SaveState::Unreachable => matches!(self, Self::All),
            SaveState::Unknown => false,
        }
    }
}

impl RolloutRunner {
    /// Returns whether the actions `ids` may begin as far as the targets' disks are concerned.
    pub(super) async fn may_erase(
        &self,
        ids: &[ActionId],
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> bool {
        let body = &record.plan.body;
        let kinds: Vec<&ActionKind> = ids.iter().filter_map(|id| Some(&body.action(*id)?.kind)).collect();
        let erased: Vec<&NodeId> =
            kinds.iter().filter_map(|kind| find_erased_source(kind, body, is_ending(record))).collect();
        let mut targets = if erased.is_empty() { BTreeSet::new() } else { list_targets(cluster, record) };
        if !is_ending(record) {
            targets.extend(kinds.iter().filter_map(|kind| find_shard_of_erased_copy(cluster, kind)).cloned());
        }
        if erased.is_empty() && targets.is_empty() {
            return true;
        }
        let is_left_over = !is_ending(record) && erased.iter().any(|node| was_emptied_earlier(cluster, body, node));
        let scope = if targets.is_empty() && is_left_over {
            (list_owners(cluster, record), WaitPolicy::Unobstructed)
        } else {
            (targets, WaitPolicy::All)
        };
        self.await_saves(scope, cluster, record, driver, local).await == Saves::Settled
    }

    /// Looks at the targets before the rollout ends. The final verification deals with those that are down.
    pub(super) async fn save_before_end(
        &self,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> Saves {
        let policy = if is_aborting(record) { WaitPolicy::Brief } else { WaitPolicy::Reachable };
        self.await_saves((list_targets(cluster, record), policy), cluster, record, driver, local).await
    }

    async fn await_saves(
        &self,
        (shards, policy): (BTreeSet<ShardId>, WaitPolicy),
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> Saves {
        let mut unsaved = Vec::new();
        if !shards.is_empty() {
            unsaved = driver.save_keys(&cluster.topology(), &shards, &mut local.saves).await;
        }
        unsaved.sort_by_key(|target| target.state);
        let now_ms = self.now_ms();
        let waited_ms = now_ms - local.saving_since_ms.unwrap_or(now_ms);
        let (awaited, rest): (Vec<_>, Vec<_>) =
            unsaved.into_iter().partition(|target| policy.waits_for(target.state, waited_ms));
        if let Some(first) = awaited.first() {
            let is_reported = first.state == SaveState::Obstructed || waited_ms >= REPORT_AFTER_MS;
            let cause = is_reported.then(|| explain_wait(first, awaited.len() - 1, record));
            let next_check_ms = now_ms + (waited_ms / 8).clamp(CHECK_MS_MIN, CHECK_MS_MAX);
            local.saving_since_ms.get_or_insert(now_ms);
            local.outage = Some(OutageWait { since_ms: now_ms, next_check_ms, cause });
            return Saves::Pending;
        }
        // An abort can come here several times, and must not begin its wait again.
        if policy != WaitPolicy::Brief {
            local.saving_since_ms = None;
        }
        local.outage = None;

        let (down, passed_over): (Vec<_>, Vec<_>) =
            rest.into_iter().partition(|target| target.state == SaveState::Unreachable);
        if let Some(first) = passed_over.first() {
            let message = format!("a restart may lose keys: {}", summarize(first, passed_over.len() - 1));
            self.try_report(record, RunnerStep::Warn(Cause::new(CauseCode::KeysUnsaved, message))).await;
        }
        if policy == WaitPolicy::Reachable && !down.is_empty() { Saves::Outage } else { Saves::Settled }
    }
}

/// Returns the cause of a wait for `first` and `others` more targets.
fn explain_wait(first: &UnsavedTarget, others: usize, record: &PlanRecord) -> Cause {
    let message = summarize(first, others);
    let remedy = first.reason.remedy.clone();
    match first.state {
        SaveState::Obstructed => {
            let give_up = if is_ending(record) { Remedy::AbortRollback } else { Remedy::AbortAndRepeat };
            let remedy = if let Some(fix) = remedy { fix.or(give_up) } else { give_up };
            let message = format!("{message}; the rollout then continues, whereas an abort gives up this save");
            Cause::new(CauseCode::KeysUnsaved, message).with_remedy(remedy)
        }
        SaveState::Unreachable => Cause { remedy, ..Cause::new(CauseCode::Outage, message) },
        _ => Cause { remedy, ..Cause::new(CauseCode::ActionWaiting, message) },
    }
}

fn summarize(first: &UnsavedTarget, others: usize) -> String {
    let message = &first.reason.message;
    if others == 0 { message.clone() } else { format!("{} to save; {message}", plural(others + 1, "server")) }
}

/// Returns the node whose files the action replaces, if keys may have moved away from that node.
fn find_erased_source<'a>(kind: &'a ActionKind, body: &PlanBody, is_reverting: bool) -> Option<&'a NodeId> {
    match kind {
        ActionKind::Join { node, .. } if is_reverting => Some(node),
        ActionKind::Remove { node } if !is_reverting => Some(node),
        // A full sync replaces the files too. Of the nodes that get one, only those with stray keys are sources.
        ActionKind::SetReplicaOf { node, .. } | ActionKind::RepairNode { node, repair: NodeRepair::Reattach } => {
            list_collections(body).any(|(_, source)| source == node).then_some(node)
        }
        _ => None,
    }
}

/// Returns the shard with slots of which the action erases a copy.
fn find_shard_of_erased_copy<'a>(cluster: &'a Cluster, kind: &ActionKind) -> Option<&'a ShardId> {
    let (ActionKind::Remove { node } | ActionKind::SetReplicaOf { node, .. }) = kind else { return None };
    let shard = &cluster.shard_of(node)?.value.id;
    (cluster.may_hold_data(node) && cluster.table.count_of(shard) > 0).then_some(shard)
}

/// Returns the actions that move stray keys to their owners, each with its source.
fn list_collections(body: &PlanBody) -> impl Iterator<Item = (ActionId, &NodeId)> {
    body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::RepairNode { node, repair } if repair.clears_keys() => Some((action.id, node)),
        _ => None,
    })
}

/// Returns whether the action can bring keys to a shard, so that earlier saves no longer count.
pub(super) const fn sends_keys(kind: &ActionKind) -> bool {
    match kind {
        ActionKind::MoveSlots { .. } | ActionKind::RepairSlot { .. } => true,
        ActionKind::RepairNode { repair, .. } => repair.clears_keys(),
        _ => false,
    }
}

/// Returns whether `node` is running in a shard that had lost its slots before this plan.
fn was_emptied_earlier(cluster: &Cluster, body: &PlanBody, node: &NodeId) -> bool {
    let Some(shard) = cluster.shard_of(node).map(|shard| &shard.value.id) else { return false };
    let is_source = body.actions.iter().any(|action| action.kind.source() == Some(shard));
    !cluster.is_lost(node) && cluster.table.count_of(shard) == 0 && !is_source
}

/// Returns the shards to which the rollout has brought keys.
fn list_targets(cluster: &Cluster, record: &PlanRecord) -> BTreeSet<ShardId> {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    let mut owners = list_owners(cluster, record);
    // Stray keys can belong to any shard, and leave no arrival.
    let has_collected = list_collections(&record.plan.body).any(|(id, _)| rollout.state_of(id).is_some());
    if !has_collected {
        owners.retain(|shard| has_received_keys(rollout, shard));
    }
    owners
}

fn has_received_keys(rollout: &Rollout, shard: &ShardId) -> bool {
    // A report of lost keys removes its slots from the arrivals, although some of their keys may be left.
    rollout.evidence.arrivals_at(shard).any(|(_, arrival)| !arrival.keys.is_empty() || !rollout.data_loss.is_empty())
}

/// Returns the shards that have slots, and a node that no operator has given up.
fn list_owners(cluster: &Cluster, record: &PlanRecord) -> BTreeSet<ShardId> {
    let is_given_up = |node: &NodeId| cluster.is_lost(node) || record.acks.contains(&Ack::LostNode(node.clone()));
    let mut owners = BTreeSet::new();
    for shard in cluster.shards.values().map(|shard| &shard.value) {
        if cluster.table.count_of(&shard.id) > 0 && !shard.nodes().all(is_given_up) {
            owners.insert(shard.id.clone());
        }
    }
    owners
}
