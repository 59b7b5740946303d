//! Moves one batch of cache values from their source to their new owner, in the same way as the clients do ("Move a
//! value" in `docs/reference/cache-protocol.md`):
//!
//! 1. Take the move lock of each key, with a TTL of 10 s.
//! 2. Read the values from the source.
//! 3. Store them on the new owner and its replicas, unless a newer value is there.
//! 4. Delete them on the source. If a value has been deleted or changed there since step 2, the copies from step 3 are
//!    outdated, so delete those.
//! 5. Release the locks.
//!
//! A [`Placement`] has the old place of a key, and its new `copies`: first the owner, and then any memcached replicas.
//! On memcached, a [`Version`] identifies one write of a key, so that a delete spares a value that a client has written
//! since. Redis ignores it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use slotkeeper_client::Placement;
use slotkeeper_core::domain::Address;
use tokio::time::Instant;

use super::job::{CacheAccess, ValueJob};
use super::server::{CacheServer, Item, LOCK_TTL, LOCK_USABLE, Storage, ValueError, Version};

/// The position of the new owner in the `copies` of a placement.
const OWNER: usize = 0;

/// The connections of a job to one database.
pub(super) struct Servers<'a, Server> {
    access: &'a CacheAccess,
    database: u32,
    pub(super) source: Server,
    targets: BTreeMap<Address, Server>,
}

/// The server that made a batch fail.
pub(super) enum Fault {
    /// The previous owner, which ends the whole job.
    Source(ValueError),
    /// A node of a new owner, which ends the job only for that shard.
    Target(ValueError),
}

/// What became of the keys of one scan.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The values that the source no longer has.
    pub(super) moved: u64,
    /// The keys whose lock another client had.
    pub(super) locked: u64,
    /// The values that stay on the source because they are too large, or have a hashed key.
    pub(super) skipped: u64,
    /// Why a target did not accept a value.
    pub(super) rejection: Option<String>,
}

/// A value whose lock the job holds.
struct LockedValue<'a> {
    placement: &'a Placement,
    item: Item,
    /// For each of the placement's `copies`, the version that the job has stored there, or `None` if it has stored
    /// nothing.
    stored: Vec<Option<Version>>,
    /// Whether the owner could not store the value, which must then stay on the source.
    is_rejected: bool,
}

impl<'a, Server: CacheServer> Servers<'a, Server> {
    pub(super) const fn new(access: &'a CacheAccess, database: u32, source: Server) -> Self {
        Self { access, database, source, targets: BTreeMap::new() }
    }

    /// Moves values that have the same owner. `placements` must not be empty.
    pub(super) async fn move_batch(
        &mut self,
        job: &ValueJob,
        placements: &[Placement],
        tally: &mut Tally,
    ) -> Result<(), Fault> {
        let owner = &placements[0].copies[OWNER].address;
        let locks: Vec<&[u8]> = placements.iter().filter_map(|placement| placement.lock.as_deref()).collect();
        let target = self.target(owner).await.map_err(Fault::Target)?;
        let locked_at = Instant::now();
        let versions = target.lock(&locks).await.map_err(Fault::Target)?;
        let mut held_locks = Vec::new();
        let mut held = Vec::new();
        for ((placement, lock), version) in placements.iter().zip(locks).zip(versions) {
            let Some(version) = version else {
                tally.locked += 1;
                continue;
            };
            held_locks.push((lock, version));
            held.push(placement);
        }

        let result = self.move_locked(job, &held, locked_at, tally).await;
        // Release the locks even after an error, except in two cases. An expired lock may belong to a client by now.
        // And if the connection has failed, the owner can still run the job's last commands, so the locks must stay
        // until they expire.
        if let Some(target) = self.targets.get_mut(owner)
            && locked_at.elapsed() < LOCK_TTL
        {
            target.delete(&held_locks).await.map_err(Fault::Target)?;
        }
        result
    }

    /// Reads, stores and deletes the values whose locks the job holds.
    async fn move_locked(
        &mut self,
        job: &ValueJob,
        placements: &[&Placement],
        locked_at: Instant,
        tally: &mut Tally,
    ) -> Result<(), Fault> {
        let keys: Vec<&[u8]> = placements.iter().map(|placement| source_key(placement)).collect();
        let items = self.source.read(&keys).await.map_err(Fault::Source)?;
        let mut values = Vec::new();
        for (placement, item) in placements.iter().zip(items) {
            if let Some(item) = item {
                let stored = vec![None; placement.copies.len()];
                values.push(LockedValue { placement, item, stored, is_rejected: false });
            }
        }
        let Some(copy_count) = values.first().map(|value| value.placement.copies.len()) else { return Ok(()) };

        self.store(&mut values, OWNER, locked_at, tally).await.map_err(Fault::Target)?;
        // The owner has the values now, so the source must lose them even if a replica fails.
        let mut replica_error = None;
        for copy in 1..copy_count {
            replica_error = self.store(&mut values, copy, locked_at, tally).await.err().or(replica_error);
        }

        values.retain(|value| !value.is_rejected);
        let outdated = self.delete_originals(job, values, tally).await.map_err(Fault::Source)?;
        for copy in 0..copy_count {
            self.delete_copies(&outdated, copy).await.map_err(Fault::Target)?;
        }
        replica_error.map_or(Ok(()), |error| Err(Fault::Target(error)))
    }

    /// Stores `values` on the server `copies[copy]`. A replica gets only those that the owner has
    /// stored. `values` must not be empty.
    async fn store(
        &mut self,
        values: &mut [LockedValue<'_>],
        copy: usize,
        locked_at: Instant,
        tally: &mut Tally,
    ) -> Result<(), ValueError> {
        let address = values[0].placement.copies[copy].address.clone();
        let mut due: Vec<&mut LockedValue<'_>> =
            values.iter_mut().filter(|value| copy == OWNER || value.stored[OWNER].is_some()).collect();
        let items: Vec<(&[u8], &Item)> =
            due.iter().map(|value| (value.placement.copies[copy].key.as_slice(), &value.item)).collect();
        let target = self.target(&address).await?;
        // The write must arrive before the locks expire. A client could otherwise delete the key first, and the write
        // would bring the old value back.
        if locked_at.elapsed() >= LOCK_USABLE {
            return Err(ValueError::Unavailable(format!("the move to {address} took too long for its locks")));
        }
        let result = target.add(&items).await;
        let results = result.inspect_err(|_| _ = self.targets.remove(&address))?;
        for (value, storage) in due.iter_mut().zip(results) {
            match storage {
                Storage::Stored(version) => value.stored[copy] = Some(version),
                Storage::Rejected(reason) if copy == OWNER => {
                    value.is_rejected = true;
                    tally.rejection = Some(format!("{address} rejected a value: {reason}"));
                }
                Storage::Rejected(_) | Storage::Superseded => {}
            }
        }
        Ok(())
    }

    /// Deletes `values` on the source. Returns those that a client has changed or deleted there since they were read,
    /// without taking the lock. Their copies are outdated.
    async fn delete_originals<'v>(
        &mut self,
        job: &ValueJob,
        values: Vec<LockedValue<'v>>,
        tally: &mut Tally,
    ) -> Result<Vec<LockedValue<'v>>, ValueError> {
        let originals: Vec<(&[u8], Version)> =
            values.iter().map(|value| (source_key(value.placement), value.item.version)).collect();
        let deleted = self.source.delete(&originals).await?;
        let mut outdated = Vec::new();
        for (value, is_deleted) in values.into_iter().zip(deleted) {
            tally.moved += 1;
            if !is_deleted {
                outdated.push(value);
            } else if value.stored[OWNER].is_some() {
                // Progress counts only the values that the job has stored, and not those that a newer one has
                // superseded.
                job.count_value(value.placement.copies[OWNER].key.len() + value.item.data.len());
            }
        }
        Ok(outdated)
    }

    /// Deletes what the job has stored of `values` on the server `copies[copy]`.
    async fn delete_copies(&mut self, values: &[LockedValue<'_>], copy: usize) -> Result<(), ValueError> {
        let mut keys = Vec::new();
        for value in values {
            keys.extend(value.stored[copy].map(|version| (value.placement.copies[copy].key.as_slice(), version)));
        }
        if keys.is_empty() {
            return Ok(());
        }
        let address = &values[0].placement.copies[copy].address;
        let result = self.target(address).await?.delete(&keys).await;
        result.map(drop).inspect_err(|_| _ = self.targets.remove(address))
    }

    /// Returns the connection to a target, and opens it on first use. A connection that has failed is removed from
    /// `targets`.
    async fn target(&mut self, address: &Address) -> Result<&mut Server, ValueError> {
        match self.targets.entry(address.clone()) {
            Entry::Occupied(known) => Ok(known.into_mut()),
            Entry::Vacant(entry) => {
                let server = Server::connect(&self.access.settings, address, self.database).await?;
                Ok(entry.insert(server))
            }
        }
    }
}

/// Returns the key under which the source stores the value.
fn source_key(placement: &Placement) -> &[u8] {
    placement.sources[0].key.as_slice()
}
