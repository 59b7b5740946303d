//! The step of a slot repair that moves keys from one primary to another.
//!
//! The flags that `MIGRATE` needs depend on who owns the slot:
//!
//! | Owner | Flag of the sender `from` | Flag of the receiver `to` |
//! |---|---|---|
//! | `from`, as in an ordinary move | `MIGRATING` | `IMPORTING` |
//! | `to` | `IMPORTING` | None |
//! | A third node | `IMPORTING` | `IMPORTING` |
//!
//! The two nodes can disagree about the owner, so each gets the flag that fits its own view.

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::Slot;

use super::SlotAssignment;
use crate::redis::actions::redirects;
use crate::redis::confirm::Replicas;
use crate::redis::keys::in_doubt::resolve_in_doubt;
use crate::redis::keys::listing::{Listings, key_size_limit};
use crate::redis::keys::migrate::KeyMigrator;
use crate::redis::keys::newer_copies::NewerCopies;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::setslot::{SetSlot, set_slot};
use crate::redis::throttle::{BatchLimits, BatchSizer};

impl SlotAssignment<'_> {
    /// Moves the slot's keys from the primary `from` to the target `to`. If `from` does not own the slot, even keys
    /// above the key size limit are moved, because clients may be unable to reach them where they are.
    pub(super) async fn fetch(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        let window = self.migrations.window(&to.id);
        // No key moves until the replicas of `to` confirm, and an open slot would fail multi-key commands meanwhile. A
        // half-moved slot must not wait, because clients cannot reach its moved keys until it is open.
        if from.slot_state(slot).is_stable_owner() && to.slot_state(slot).is_untouched() {
            window.confirm(&Replicas::of(self.pool, self.job, to)).await?;
        }
        self.open(slot, from, to).await?;
        let returns_keys = !from.slot_state(slot).is_owner();
        let migrator = KeyMigrator {
            pool: self.pool,
            migrations: self.migrations,
            window: &window,
            transit: &self.loss_check.transit,
            job: self.job,
            source: from,
            target: to,
            limiter: &self.limiter,
            // If both nodes have a key, a repair has no history from which to tell that the source's copy is newer.
            newer_copies: &NewerCopies::default(),
            returns_keys,
            // The last argument lifts the limit. It is also lifted during an abort or a rollback (`ending`).
            max_key_bytes: key_size_limit(self.pool, self.job, self.job.ending || returns_keys),
            sent: &self.sent,
        };
        let mut sizer = BatchSizer::new(BatchLimits::of(self.pool, self.job).block_time);
        let outcome = Box::pin(migrator.run(&[slot], &mut Listings::new(), &mut sizer)).await?.remove(&slot);
        outcome.map_or(Ok(()), |outcome| outcome.into_result(slot))
    }

    /// Sets the flags that let keys move from `from` to `to`.
    pub(super) async fn open(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        // `to` comes first, so that it accepts keys and clients before `from` sends any.
        let on_receiver = to.slot_state(slot);
        if !on_receiver.is_owner() {
            self.import_on_receiver(slot, from, to).await?;
        } else if on_receiver.flag.is_some() {
            self.close_on_owner(slot, from, to).await?;
        }
        // A timed-out `MIGRATE` may have left stale copies on `to`. Delete them before clients are sent there.
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, from, to, &[slot]).await?;
        self.open_on_sender(slot, from, to).await
    }

    /// Sets the slot to `IMPORTING` on `to`. A node accepts migrated keys only for a slot that it owns or imports.
    async fn import_on_receiver(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        let known_owner = to.slot_state(slot).owner;
        let sender_owns = from.slot_state(slot).is_owner();
        // Name the slot's actual owner. If the named node does not own the slot, Valkey takes ownership automatically.
        let owner = if sender_owns { &from.id } else { known_owner.as_ref().unwrap_or(&from.id) };
        let mut commands = Vec::new();
        if sender_owns && known_owner.as_ref() != Some(owner) {
            // Set the owner first, because a node ignores gossip about a slot while it imports that slot.
            commands.push(set_slot(slot, SetSlot::Node(owner)));
        }
        commands.push(set_slot(slot, SetSlot::Importing(owner)));
        self.execute(to, commands).await
    }

    /// Clears the flag of the slot's owner `to`, because it would reject the keys while the slot is `MIGRATING`.
    async fn close_on_owner(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        // An interrupted move in the other direction may have left copies of keys that clients have deleted since.
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, to, from, &[slot]).await?;
        if to.flag(slot) == Some(&Flag::Migrating(from.id.clone())) {
            // Closing the slot on `to` hides the keys on `from` until they are back, so warn the operator.
            redirects::warn_of_return(self.job, &from.node, &[slot].into_iter().collect());
        }
        // A replica that is promoted must not get the flag back either.
        self.loss_check.redirects.clear();
        self.execute(to, vec![set_slot(slot, SetSlot::Stable)]).await
    }

    /// Sets the flag with which `from` can run `MIGRATE`. In a slot that it does not own, that is `IMPORTING`.
    async fn open_on_sender(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        let on_sender = from.slot_state(slot);
        let known_owner = on_sender.owner.as_ref();
        let commands = if on_sender.is_owner() {
            // Redis does not replicate `MIGRATING`, so a watcher sets it again on a replica that is promoted.
            self.loss_check.redirects.add(from, &from.id, &to.node, &[slot]);
            vec![set_slot(slot, SetSlot::Migrating(&to.id))]
        } else if to.owns(slot) && known_owner != Some(&to.id) {
            // `from` has an outdated owner. A node that is importing a slot misses a failover of its owner, and rejects
            // `MIGRATE` while it believes that a failed node owns the slot.
            vec![set_slot(slot, SetSlot::Node(&to.id)), set_slot(slot, SetSlot::Importing(&to.id))]
        } else {
            vec![set_slot(slot, SetSlot::Importing(known_owner.unwrap_or(&to.id)))]
        };
        self.execute(from, commands).await
    }
}
