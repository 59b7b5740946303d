//! Moves the values of a cache from the previous owner of some slots to their new owners.
//!
//! A cache consists of independent memcached or Redis servers. The slot table has already changed, and clients move a
//! value themselves when they use its key. The leader runs [`move_values`] for the rest. It scans the previous owner
//! (the *source*), and moves each batch in the same way as the clients ("Move a value" in
//! `docs/reference/cache-protocol.md`):
//!
//! 1. Take the *move lock* of each key, which is a key with a TTL of 10 s on the new owner. It keeps a client from
//!    moving the same value at the same time.
//! 2. Read the values from the source.
//! 3. Store them on the new owner and its replicas, unless a newer value is there.
//! 4. Delete them on the source. If a value has been deleted or changed there since step 2, the copies from step 3 are
//!    outdated, so delete those.
//! 5. Release the locks.
//!
//! Clients store the application's key `user` under the *stored key* `7:user`. The 7 is the slot's *ownership number*,
//! which rises with each new owner, so a move can turn `7:user` on the source into `8:user` on the target. If the
//! result would exceed memcached's 250 bytes, they store a *hashed* key, `7#<SHA-256>`. Its slot is unknown, so the job
//! cannot move it.
//!
//! `Routes` is the clients' view of the slot table. It gives each key a [`Placement`], which lists servers and stored
//! keys: `sources[0]` is the old place, and `copies[0]` is the new owner. Further `copies` are memcached replicas, to
//! which the job must write itself. On memcached, a [`Version`] identifies one write of a key, so that a delete spares
//! a value that a client has written since. Redis ignores it.
//!
//! A scan can miss a key, and a client can hold a key's lock. The job therefore scans until it finds nothing to move.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slotkeeper_client::{Placement, Routes, ServerKind};
use slotkeeper_core::domain::{Address, ShardId, SlotSet};
use tokio::time::{Instant, timeout};

use super::job::{CacheAccess, Protocol, Selection, StoredKey, ValueJob, describe_skipped, parse_stored_key};
use super::memcached::Memcached;
use super::redis::Redis;
use super::server::{CacheServer, Item, LOCK_TTL, LOCK_USABLE, Storage, ValueError, Version};

/// Two or three scans are usual. More find keys only if a client still writes to the previous owner.
const SCANS_MAX: usize = 6;
/// Servers report their uptime in whole seconds.
const UPTIME_RESOLUTION: Duration = Duration::from_secs(1);

/// Slots whose previous owner may still have values.
#[derive(Debug)]
pub struct Remainder {
    /// The slots.
    pub slots: SlotSet,
    /// Why their values were not all moved.
    pub error: ValueError,
}

/// Moves the values of `slots` from `source`, their previous owner. Returns the slots that it could not complete.
pub async fn move_values(job: &ValueJob, access: &CacheAccess, source: &Address, slots: &SlotSet) -> Vec<Remainder> {
    let mut mover = Mover { job, access, source, slots, failed_targets: BTreeMap::new() };
    let result = match access.protocol {
        Protocol::Memcached => mover.move_all::<Memcached>().await,
        Protocol::Redis => mover.move_all::<Redis>().await,
    };
    let routes = job.latest_routes();
    let mut remainders = Vec::new();
    // The slots of a failed target get that target's error. Any other error applies to all remaining slots.
    let mut others = slots.clone();
    for (shard, error) in mover.failed_targets {
        let owned: SlotSet = slots.iter().filter(|slot| routes.topology().table.owner(*slot) == Some(&shard)).collect();
        others = others.iter().filter(|slot| !owned.contains(*slot)).collect();
        remainders.push(Remainder { slots: owned, error });
    }
    if let Err(error) = result {
        remainders.push(Remainder { slots: others, error });
    }
    remainders.retain(|remainder| !remainder.slots.is_empty());
    remainders
}

/// Returns whether the server at `address` has certainly started within the last `period`.
///
/// # Errors
/// Fails if the server does not report its uptime.
pub async fn has_restarted(access: &CacheAccess, address: &Address, period: Duration) -> Result<bool, ValueError> {
    let uptime = match access.protocol {
        Protocol::Memcached => Memcached::connect(&access.settings, address, 0).await?.read_uptime().await?,
        Protocol::Redis => Redis::connect(&access.settings, address, 0).await?.read_uptime().await?,
    };
    Ok(uptime + UPTIME_RESOLUTION < period)
}

/// One move from the previous owner `source`.
struct Mover<'a> {
    job: &'a ValueJob,
    access: &'a CacheAccess,
    source: &'a Address,
    slots: &'a SlotSet,
    /// The shards that get no further values. The other targets continue.
    failed_targets: BTreeMap<ShardId, ValueError>,
}

/// What became of the keys of one scan.
#[derive(Debug, Default)]
struct Tally {
    /// The values that the source no longer has.
    moved: u64,
    /// The keys whose lock another client had.
    locked: u64,
    /// The values that stay on the source because they are too large, or have a hashed key.
    skipped: u64,
    /// Why a target did not accept a value.
    rejection: Option<String>,
}

/// The server that made a batch fail.
enum Fault {
    /// The previous owner, which ends the whole job.
    Source(ValueError),
    /// A node of a new owner, which ends the job only for that shard.
    Target(ValueError),
}

/// The connections of a job to one database.
struct Servers<'a, Server> {
    access: &'a CacheAccess,
    database: u32,
    source: Server,
    targets: BTreeMap<Address, Target<Server>>,
}

struct Target<Server> {
    server: Server,
    /// What the server had evicted before it got the first value.
    evictions: u64,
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

impl Mover<'_> {
    /// Moves the values of every database. A skipped or rejected value fails the job only after all others have moved.
    async fn move_all<Server: CacheServer>(&mut self) -> Result<(), ValueError> {
        let settings = &self.access.settings;
        let databases = Server::connect(settings, self.source, 0).await?.list_databases().await?;
        let mut failure_reason = None;
        for database in databases {
            let source = Server::connect(settings, self.source, database).await?;
            let mut servers = Servers { access: self.access, database, source, targets: BTreeMap::new() };
            let tally = self.move_database(&mut servers).await?;
            if tally.skipped > 0 {
                failure_reason = Some(describe_skipped(tally.skipped));
            }
            failure_reason = tally.rejection.or(failure_reason);
        }
        failure_reason.map_or(Ok(()), |message| Err(ValueError::Refused(message)))
    }

    /// Returns the tally of the last scan, which has found nothing that the job can move.
    async fn move_database(&mut self, servers: &mut Servers<'_, impl CacheServer>) -> Result<Tally, ValueError> {
        for _ in 0..SCANS_MAX {
            let tally = self.scan_and_move(servers).await?;
            if tally.moved == 0 && tally.locked == 0 {
                return Ok(tally);
            }
            if tally.moved == 0 {
                // The holders may have died, in which case their locks must expire.
                _ = timeout(LOCK_TTL / 2, self.job.stop.wait()).await;
            }
        }
        Err(ValueError::Refused(format!("a client with an outdated topology still writes to {}", self.source)))
    }

    /// Scans the source once, and moves the values that it finds.
    async fn scan_and_move(&mut self, servers: &mut Servers<'_, impl CacheServer>) -> Result<Tally, ValueError> {
        let routes = self.job.latest_routes();
        let numbers = self.list_numbers(&routes);
        let select = |stored: &[u8]| match parse_stored_key(stored) {
            Some(StoredKey::Hashed(number)) if numbers.contains(&number) => Selection::Hashed,
            Some(StoredKey::Readable(_)) if self.locate(&routes, stored).is_some() => Selection::Take,
            _ => Selection::Ignore,
        };
        let mut listing = self.job.scan(&mut servers.source, select).await?;

        let mut tally = Tally { skipped: listing.skipped, ..Tally::default() };
        while self.has_target(&routes) {
            let Some(batch) = self.job.next_batch(&mut listing.keys).await? else { break };
            for (shard, placements) in self.group_by_target(&batch.keys) {
                match servers.move_batch(self.job, &placements, &mut tally).await {
                    Ok(()) => {}
                    Err(Fault::Source(error)) => return Err(error),
                    Err(Fault::Target(error)) => _ = self.failed_targets.insert(shard, error),
                }
            }
        }
        // All targets have failed, and `move_values` reports their errors. An empty tally prevents another scan.
        if !self.has_target(&routes) {
            return Ok(Tally::default());
        }
        Ok(tally)
    }

    /// Returns whether a shard still accepts values.
    fn has_target(&self, routes: &Routes) -> bool {
        if self.failed_targets.is_empty() {
            return true;
        }
        let mut owners = self.slots.iter().filter_map(|slot| routes.shard(slot));
        owners.any(|shard| !self.failed_targets.contains_key(&shard.id))
    }

    /// Returns the ownership numbers under which the source stores the values of the job's slots.
    ///
    /// A hashed key does not show its slot, so only its number tells whether it may belong to the job and must be
    /// reported as skipped. Only memcached has hashed keys. There, a node has an ownership number too, and a key gets
    /// the greater of the slot's and the node's.
    fn list_numbers(&self, routes: &Routes) -> BTreeSet<u64> {
        let keys = &routes.topology().keys;
        let mut numbers = BTreeSet::new();
        if self.access.protocol.server_kind() == ServerKind::Memcached {
            for slot in self.slots.iter() {
                let node_number = routes.previous_node(slot).and_then(|node| keys.nodes.get(&node.id));
                numbers.insert(keys.previous.get(slot).max(node_number.copied().unwrap_or(0)));
            }
        }
        numbers
    }

    /// Returns the owner and the placement of a stored key that the job must move.
    fn locate<'r>(&self, routes: &'r Routes, stored: &[u8]) -> Option<(&'r ShardId, Placement)> {
        let StoredKey::Readable(key) = parse_stored_key(stored)? else { return None };
        let slot = routes.slot_of(key);
        let owner = &routes.shard(slot)?.id;
        if !self.slots.contains(slot) || self.failed_targets.contains_key(owner) {
            return None;
        }
        let placement = routes.locate(key, self.access.protocol.server_kind(), None)?;
        // A key with another number is from an earlier ownership, and its value may be outdated.
        let is_current = placement.sources.first().is_some_and(|at| at.address == *self.source && at.key == stored);
        is_current.then_some((owner, placement))
    }

    /// Groups stored keys by their new owner in the latest topology. Drops those that no longer need to move.
    fn group_by_target(&self, keys: &[Vec<u8>]) -> BTreeMap<ShardId, Vec<Placement>> {
        let routes = self.job.latest_routes();
        let mut groups: BTreeMap<ShardId, Vec<Placement>> = BTreeMap::new();
        for stored in keys {
            if let Some((owner, placement)) = self.locate(&routes, stored) {
                groups.entry(owner.clone()).or_default().push(placement);
            }
        }
        groups
    }
}

impl<Server: CacheServer> Servers<'_, Server> {
    /// Returns the connection to a target, and opens it on first use. A connection that has failed is removed from
    /// `targets`.
    async fn target(&mut self, address: &Address) -> Result<&mut Target<Server>, ValueError> {
        match self.targets.entry(address.clone()) {
            Entry::Occupied(known) => Ok(known.into_mut()),
            Entry::Vacant(entry) => {
                let mut server = Server::connect(&self.access.settings, address, self.database).await?;
                let evictions = server.count_evictions().await?;
                Ok(entry.insert(Target { server, evictions }))
            }
        }
    }

    /// Moves values that have the same owner.
    async fn move_batch(&mut self, job: &ValueJob, placements: &[Placement], tally: &mut Tally) -> Result<(), Fault> {
        let owner = &placements[0].copies[0].address;
        let locks: Vec<&[u8]> = placements.iter().filter_map(|placement| placement.lock.as_deref()).collect();
        let target = self.target(owner).await.map_err(Fault::Target)?;
        let locked_at = Instant::now();
        let versions = target.server.lock(&locks).await.map_err(Fault::Target)?;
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
            target.server.delete(&held_locks).await.map_err(Fault::Target)?;
        }
        result?;

        let target = self.target(owner).await.map_err(Fault::Target)?;
        // Stop once the owner evicts, because each further value would only displace another.
        if target.server.count_evictions().await.map_err(Fault::Target)? > target.evictions {
            return Err(Fault::Target(ValueError::Evicting(owner.clone())));
        }
        Ok(())
    }

    /// Reads, stores and deletes the values whose locks the job holds.
    async fn move_locked(
        &mut self,
        job: &ValueJob,
        placements: &[&Placement],
        locked_at: Instant,
        tally: &mut Tally,
    ) -> Result<(), Fault> {
        let keys: Vec<&[u8]> = placements.iter().map(|placement| placement.sources[0].key.as_slice()).collect();
        let items = self.source.read(&keys).await.map_err(Fault::Source)?;
        let mut values = Vec::new();
        for (placement, item) in placements.iter().zip(items) {
            if let Some(item) = item {
                let stored = vec![None; placement.copies.len()];
                values.push(LockedValue { placement, item, stored, is_rejected: false });
            }
        }
        let Some(copies) = values.first().map(|value| value.placement.copies.len()) else { return Ok(()) };

        self.store(&mut values, 0, locked_at, tally).await.map_err(Fault::Target)?;
        // The owner has the values now, so the source must lose them even if a replica fails.
        let mut replica_error = None;
        for copy in 1..copies {
            replica_error = self.store(&mut values, copy, locked_at, tally).await.err().or(replica_error);
        }

        values.retain(|value| !value.is_rejected);
        let originals: Vec<(&[u8], Version)> =
            values.iter().map(|value| (value.placement.sources[0].key.as_slice(), value.item.version)).collect();
        let deleted = self.source.delete(&originals).await.map_err(Fault::Source)?;
        let mut invalidated = Vec::new();
        for (value, is_deleted) in values.into_iter().zip(deleted) {
            tally.moved += 1;
            if !is_deleted {
                invalidated.push(value);
            } else if value.stored[0].is_some() {
                // Progress counts only the values that the job has stored, and not those that a newer one has
                // superseded.
                job.count_value(value.placement.copies[0].key.len() + value.item.data.len());
            }
        }
        // A client has changed or deleted these values on the source since they were read, without taking the lock. The
        // copies are therefore outdated.
        for copy in 0..copies {
            self.delete_copies(&invalidated, copy).await.map_err(Fault::Target)?;
        }
        replica_error.map_or(Ok(()), |error| Err(Fault::Target(error)))
    }

    /// Stores `values` on the server `copies[copy]`, where 0 is the owner. A replica gets only those that the owner has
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
            values.iter_mut().filter(|value| copy == 0 || value.stored[0].is_some()).collect();
        let items: Vec<(&[u8], &Item)> =
            due.iter().map(|value| (value.placement.copies[copy].key.as_slice(), &value.item)).collect();
        let target = self.target(&address).await?;
        // The write must arrive before the locks expire. A client could otherwise delete the key first, and the write
        // would bring the old value back.
        if locked_at.elapsed() >= LOCK_USABLE {
            return Err(ValueError::Unavailable(format!("the move to {address} took too long for its locks")));
        }
        let result = target.server.add(&items).await;
        let results = result.inspect_err(|_| _ = self.targets.remove(&address))?;
        for (value, storage) in due.iter_mut().zip(results) {
            match storage {
                Storage::Stored(version) => value.stored[copy] = Some(version),
                Storage::Rejected(reason) if copy == 0 => {
                    value.is_rejected = true;
                    tally.rejection = Some(format!("{address} rejected a value: {reason}"));
                }
                Storage::Rejected(_) | Storage::Superseded => {}
            }
        }
        Ok(())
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
        let result = self.target(address).await?.server.delete(&keys).await;
        result.map(drop).inspect_err(|_| _ = self.targets.remove(address))
    }
}
