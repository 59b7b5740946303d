//! Hands over the slots whose keys a classic migration has moved: the target claims them, and the source releases them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use slotkeeper_cluster_nodes::Open;
use slotkeeper_core::domain::{NodeId, Slot, TopologyShard};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::veto::{Unready, Veto};
use super::{epoch, former_primary};
use crate::redis::conn::error::{ConnectionError, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::migration_state::{ClaimLock, EpochWait, MigrationState};
use crate::redis::ownership::authorize_claim;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::setslot::{self, SETSLOT_COST, SetSlot, set_slot};
use crate::redis::throttle::{BatchLimits, pipeline_size};
use crate::{Job, Reason};

/// The timeout for notifying other primaries of a new owner. Those that miss the notification learn the owner through
/// gossip.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// A node may take ownership of slots only if its last probe is at most this old. A failover takes far longer than
/// this, so it cannot have invalidated such a recent probe.
const MAX_PROBE_AGE: Duration = Duration::from_secs(1);
/// The estimated time for which a server blocks to write `nodes.conf` after a `SETSLOT` pipeline.
const CONFIG_SAVE_COST: Duration = Duration::from_micros(80);

/// One hand-over. The caller has confirmed the keys and committed the claim.
pub(super) struct HandOver<'a> {
    pub(super) pool: &'a ConnectionPool,
    pub(super) migrations: &'a MigrationState,
    pub(super) job: &'a Job,
    pub(super) from: &'a TopologyShard,
    pub(super) source: &'a NodeProbe,
    pub(super) target: &'a NodeProbe,
    /// The target's claim lock, if the probes were made under it.
    pub(super) early_guard: Option<OwnedMutexGuard<Option<EpochWait>>>,
    /// Set if the claim has waited for this lock until the probes were too old.
    pub(super) contended_lock: Option<Arc<ClaimLock>>,
    /// Why slots were not handed over.
    pub(super) rejections: BTreeMap<Slot, Reason>,
}

impl HandOver<'_> {
    /// Makes the target claim `own`, and the source release those slots and `release`. Returns how many were claimed.
    pub(super) async fn run(&mut self, own: &[Slot], release: Vec<Slot>) -> Result<usize, NodeError> {
        let Self { source, target, .. } = *self;
        authorize_claim(self.pool, self.job, target, &[source], &[own, &release].concat()).await?;
        let owned = self.claim(own).await?;
        let mut unannounced = Vec::new();
        if !release.is_empty() && target.config_epoch() <= source.config_epoch() {
            // The target has claimed the slots, but its config epoch is not higher than the source's. Raise the
            // epoch, or other nodes would still see the source as the owner.
            epoch::raise(self.pool, self.job, target).await?;
            unannounced.clone_from(&release);
        }
        let release = [&release[..], &owned].concat();
        if !target.broadcasts_claims {
            unannounced.clone_from(&release);
        }
        if !release.is_empty() {
            let announcements = self.announce(&unannounced, &target.id);
            let (released, ()) = futures::join!(
                send(self.pool, self.job, source, &release, SetSlot::Node(&target.id), "release"),
                announcements
            );
            record_rejections(&mut self.rejections, &release, released)?;
        }
        Ok(owned.len())
    }

    /// Makes the target the owner of `slots` under a veto, and returns those that it has taken.
    async fn claim(&mut self, slots: &[Slot]) -> Result<Vec<Slot>, NodeError> {
        let Self { source, target, .. } = *self;
        let Some(&last) = slots.last() else { return Ok(Vec::new()) };
        let failpoints = &self.pool.settings().failpoints;
        former_primary::forget_leaving_slots(self.pool, self.job, self.from, source, slots).await;
        let Some(mut epoch_wait) = self.lock_claims(target).await else {
            return Ok(self.postpone(slots, &"waiting for the hand-overs of other actions".into()));
        };
        let veto = match Veto::prepare(self.pool, self.job, (source, target), last).await {
            Ok(veto) => veto,
            Err(unready) => {
                if !matches!(unready, Unready::Node(_)) {
                    require_recent(target)?;
                    epoch::announce(self.pool, self.job, (source, target), &unready, &mut epoch_wait).await?;
                }
                return Ok(self.postpone(slots, unready.reason()));
            }
        };
        *epoch_wait = None;
        failpoints.reach("before-veto").await;
        let mut placed = veto.place_early().await;
        if placed.is_ok() {
            failpoints.reach("before-own").await;
            self.job.lease.held().await;
            placed = require_recent(target);
            self.contended_lock = placed.is_err().then(|| self.migrations.claim_lock(&target.id));
        }
        if let Err(error) = placed {
            veto.lift(&[]).await;
            return Ok(self.postpone(slots, error.reason()));
        }
        let claiming = send_setslot(self.pool, self.job, target, slots, SetSlot::Node(&target.id));
        let results = veto.accompany(slots, claiming).await;
        if !results.as_ref().is_ok_and(|rejections| rejections.iter().any(Option::is_none)) {
            veto.lift(slots).await;
        }
        drop(epoch_wait);
        let owned = record_rejections(&mut self.rejections, slots, results)?;
        failpoints.reach("after-own").await;
        Ok(owned)
    }

    /// Waits for the other claims of `target`. Returns `None` if its probe would then expire during the claim. Actions
    /// that tried anyway would keep each other waiting forever.
    async fn lock_claims(&mut self, target: &NodeProbe) -> Option<OwnedMutexGuard<Option<EpochWait>>> {
        let lock = self.migrations.claim_lock(&target.id);
        if let Some(guard) = self.early_guard.take().filter(|guard| Arc::ptr_eq(OwnedMutexGuard::mutex(guard), &lock)) {
            return Some(guard);
        }
        let guard = Arc::clone(&lock).lock_owned().await;
        if target.probed_at.elapsed() > MAX_PROBE_AGE / 2 {
            self.contended_lock = Some(lock);
            return None;
        }
        Some(guard)
    }

    /// Records why `slots` must wait, and returns no slots.
    fn postpone(&mut self, slots: &[Slot], reason: &Reason) -> Vec<Slot> {
        self.rejections.extend(slots.iter().map(|slot| (*slot, reason.clone())));
        Vec::new()
    }

    /// Notifies the other primaries of the new owner, which is faster than gossip.
    async fn announce(&self, slots: &[Slot], owner: &NodeId) {
        let failpoints = &self.pool.settings().failpoints;
        failpoints.reach("before-announce").await;
        let participants = [&self.source.id, &self.target.id];
        let others = self
            .job
            .topology
            .shards
            .iter()
            .map(|shard| &shard.primary)
            .filter(|node| !participants.contains(&&node.id));
        if slots.is_empty() || !self.job.lease.holds() {
            return;
        }
        let mut announcements: Vec<BoxFuture<'_, Result<Vec<Reply>, ConnectionError>>> = Vec::new();
        for node in others {
            let commands = slots.iter().map(|slot| set_slot(*slot, SetSlot::Node(owner))).collect();
            announcements.push(Box::pin(async move {
                let conn = self.pool.shared(&self.job.cluster, node).await?;
                conn.pipeline(commands, ANNOUNCE_TIMEOUT).await
            }));
        }
        drop(timeout(ANNOUNCE_TIMEOUT, join_all(announcements)).await);
        failpoints.reach("after-announce").await;
    }
}

pub(super) fn require_recent(probe: &NodeProbe) -> Result<(), NodeError> {
    if probe.probed_at.elapsed() > MAX_PROBE_AGE {
        return Err(NodeError::Transient("the node's state was read too long ago to assign slots safely".into()));
    }
    Ok(())
}

/// Returns the slots whose `SETSLOT` has succeeded, and records why the others have failed.
pub(super) fn record_rejections(
    rejections: &mut BTreeMap<Slot, Reason>,
    slots: &[Slot],
    results: Result<Vec<Option<String>>, NodeError>,
) -> Result<Vec<Slot>, NodeError> {
    let mut accepted = Vec::with_capacity(slots.len());
    for (slot, rejection) in slots.iter().zip(results?) {
        match rejection {
            None => accepted.push(*slot),
            // A rejected `SETSLOT` is not fatal. Keep the reason for reporting; the next probe selects the slot's
            // next step.
            Some(reason) => drop(rejections.insert(*slot, reason.into())),
        }
    }
    Ok(accepted)
}

/// Sends `SETSLOT` for `slots` and returns the error message, if any, for each. `step` selects the failpoints.
pub(super) async fn send(
    pool: &ConnectionPool,
    job: &Job,
    server: &NodeProbe,
    slots: &[Slot],
    state: SetSlot<'_>,
    step: &'static str,
) -> Result<Vec<Option<String>>, NodeError> {
    let failpoints = &pool.settings().failpoints;
    failpoints.reach(failpoint_before(step)).await;
    let rejections = send_setslot(pool, job, server, slots, state).await?;
    failpoints.reach(failpoint_after(step)).await;
    Ok(rejections)
}

async fn send_setslot(
    pool: &ConnectionPool,
    job: &Job,
    server: &NodeProbe,
    slots: &[Slot],
    state: SetSlot<'_>,
) -> Result<Vec<Option<String>>, NodeError> {
    let conn = pool.shared(&job.cluster, &server.node).await?;
    job.lease.held().await;
    let mut replies = Vec::with_capacity(slots.len());
    let max_block_time = BatchLimits::of(pool, job).block_time.saturating_sub(CONFIG_SAVE_COST);
    if let SetSlot::Node(owner) = state
        && *owner == server.id
    {
        require_recent(server)?;
        replies = setslot::claim_slots(&conn, server, slots, max_block_time).await?;
    } else {
        // Normally, wait for the node to learn the new owner through gossip. Skip the wait if it is importing for
        // another action, because its next config epoch bump could reclaim these slots.
        let is_in_action = |open: &Open| job.action.kind.affects_slot(open.slot);
        let is_importing = server.imports() && !server.view.myself().is_some_and(|me| me.open.iter().all(is_in_action));
        if server.broadcasts_claims
            && !is_importing
            && let (SetSlot::Node(owner), Some(last)) = (state, slots.last())
        {
            setslot::wait_for_gossip(&conn, &job.lease, *last, owner).await?;
        }
        // These `SETSLOT` commands do not assign a slot to the server itself, so they trigger no cluster bus
        // broadcast. They are cheap enough to send in ordinary pipelines.
        for chunk in slots.chunks(pipeline_size(max_block_time, SETSLOT_COST)) {
            let commands = chunk.iter().map(|slot| set_slot(*slot, state)).collect();
            replies.extend(conn.pipeline(commands, conn.timeout()).await?);
        }
    }
    let mut rejections = Vec::with_capacity(slots.len());
    for reply in replies {
        match reply {
            Ok(_) => rejections.push(None),
            Err(error_reply) if error_reply.is_denied() => return Err(conn.reply_error(error_reply).into()),
            Err(error_reply) => rejections.push(Some(format!("SETSLOT failed on {}: {error_reply}", server.node))),
        }
    }
    Ok(rejections)
}

fn failpoint_before(step: &str) -> &'static str {
    match step {
        "import" => "before-import",
        "migrate" => "before-migrate",
        "release" => "before-release",
        "close-source" => "before-close-source",
        _ => "before-close-target",
    }
}

fn failpoint_after(step: &str) -> &'static str {
    match step {
        "import" => "after-import",
        "migrate" => "after-migrate",
        "release" => "after-release",
        "close-source" => "after-close-source",
        _ => "after-close-target",
    }
}
