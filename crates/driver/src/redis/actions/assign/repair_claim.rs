//! The steps of a slot repair that change who *claims* the slot, that is, lists itself as its owner.
//!
//! Of two claims, the one with the higher config epoch wins through gossip, and the loser deletes its keys in the slot.
//! Both steps return a transient error even if they succeed, which makes the repair read the primaries again.

use std::sync::atomic::Ordering;

use slotkeeper_core::domain::Slot;
use tokio::time::Instant;

use super::slot_survey::{RepairStep, SlotSurvey};
use super::{SlotAssignment, bulk_commands, claim_commands};
use crate::redis::keys::in_doubt::resolve_in_doubt;
use crate::redis::ownership::{authorize_claim, withdraw_claim};
use crate::redis::probe::{NodeError, NodeProbe, member_ids};
use crate::redis::setslot::{SetSlot, set_slot, wait_for_gossip};

impl SlotAssignment<'_> {
    /// Executes [`RepairStep::Claim`] while holding a lock that lets only one repair per cluster claim a slot at a
    /// time.
    ///
    /// Claiming a slot raises the node's config epoch. If a concurrent repair had just taken another slot from that
    /// node without it knowing, the node would win that slot back, and the rightful owner would delete its keys. The
    /// lock is therefore held from probing the nodes until the previous owner has been notified.
    pub(super) async fn claim_exclusively(&self, slot: Slot) -> Result<(), NodeError> {
        let lock = self.migrations.repair_locks.get(&self.job.cluster);
        let since = Instant::now();
        // The guard must live until this function returns. It holds the time of the cluster's last claim by a repair.
        let mut claimed_at = lock.lock().await;
        if *claimed_at > since {
            // Another repair claimed a slot while this one waited for the lock. Count that as progress, so that the
            // wait does not cause a timeout.
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
        let survey = self.survey_slot(slot).await?;
        let RepairStep::Claim { claimant, owner } = survey.next_step() else {
            return Err(NodeError::Transient(format!("slot {slot} has changed since the last probe").into()));
        };
        // First resolve any slot that one of the two nodes lists as its own although a newer claim has taken it.
        for server in owner.into_iter().chain([claimant]) {
            if let Some((lost, newer)) = survey.find_superseded_claim(server) {
                return self.withdraw(lost, server, newer).await;
            }
        }
        self.claim(&survey, claimant, owner).await?;
        // The former owner no longer redirects clients, so its replica need not do so after a failover.
        self.loss_check.redirects.clear();
        *claimed_at = Instant::now();
        self.sent.fetch_add(1, Ordering::Relaxed);
        Err(NodeError::Transient(format!("waiting to confirm that {} has claimed slot {slot}", claimant.node).into()))
    }

    /// Makes `claimant` take the slot from `owner`, if that is safe.
    async fn claim(
        &self,
        survey: &SlotSurvey,
        claimant: &NodeProbe,
        owner: Option<&NodeProbe>,
    ) -> Result<(), NodeError> {
        let slot = survey.slot;
        // The claim is safe only if the claimant has not been replaced unknowingly, and no node would delete keys.
        self.check_not_partitioned(claimant)?;
        let probes: Vec<&NodeProbe> = survey.all().collect();
        authorize_claim(self.pool, self.job, claimant, &probes, &[slot]).await?;
        // A claim raises the config epoch only if the slot is `IMPORTING`. Any other node can be named as the source of
        // that import.
        let from = owner.or_else(|| survey.all().find(|other| other.id != claimant.id));
        let from = from.ok_or_else(|| NodeError::Permanent("cannot claim a slot in a single-node cluster".into()))?;
        if let Some(other) = owner.filter(|other| !claimant.would_win_against(other)) {
            // The claimant's new config epoch would not exceed the current owner's. A delayed gossip message from the
            // owner could then take the slot back, and the claimant would delete the slot's keys.
            let reason = format!("{} has not learned the config epoch of {} yet", claimant.node, other.node);
            return Err(NodeError::Transient(reason.into()));
        }

        let claim = claim_commands(slot, &from.id, &claimant.id);
        match owner {
            None => self.execute(claimant, claim).await,
            Some(owner) if owner.owned().count() == 1 => {
                self.remove_last_slot(slot, owner).await?;
                self.execute(claimant, claim).await
            }
            Some(owner) => {
                self.execute(claimant, claim).await?;
                let conn = self.pool.shared(&self.job.cluster, &owner.node).await?;
                wait_for_gossip(&conn, &self.job.lease, slot, &claimant.id).await?;
                // The next probe shows whether the former owner still claims the slot.
                drop(self.notify_owner(owner, &claimant.id, &[slot]).await);
                Ok(())
            }
        }
    }

    /// Takes its last slot from `owner` with `DELSLOTS`. If it lost that slot through gossip, it would become a replica
    /// and discard its keys, which repairs of other slots may still need.
    async fn remove_last_slot(&self, slot: Slot, owner: &NodeProbe) -> Result<(), NodeError> {
        if let Some(shard) = self.shards().find(|shard| member_ids(shard).contains(&owner.id)) {
            // Also keep the shard's nodes from becoming replicas of the claimant (`cluster-allow-replica-migration`).
            self.suspensions.suspend_shard(self.pool, self.job, shard).await;
        }
        let mut commands = bulk_commands("DELSLOTS", &[slot]);
        commands.push(set_slot(slot, SetSlot::Stable));
        self.execute(owner, commands).await
    }

    /// Resolves two claims to one slot: `older` drops its claim and marks the slot as `IMPORTING`, which preserves its
    /// keys. `newer` remains the owner and redirects clients to `older` for keys that it lacks.
    pub(super) async fn withdraw(&self, slot: Slot, older: &NodeProbe, newer: &NodeProbe) -> Result<(), NodeError> {
        withdraw_claim(self.pool, self.job, older, newer, &[slot]).await?;
        // A timed-out `MIGRATE` may have left stale copies on `older`. Delete them before clients are sent there.
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, newer, older, &[slot]).await?;
        if !self.discards(older, slot) {
            self.execute(newer, vec![set_slot(slot, SetSlot::Migrating(&older.id))]).await?;
        }
        Err(NodeError::Transient(
            format!("waiting to confirm that {} has released slot {slot} to {}", older.node, newer.node).into(),
        ))
    }
}
