//! Moves the values of a cache from the previous owner of some slots to their new owners.
//!
//! The slot table has already changed, and clients move a value themselves when they use its key. The leader runs
//! [`move_values`] for the rest. It scans the source, and passes the keys to `move_batch`.
//!
//! A move changes the ownership number, so it can turn `7:user` on the source into `8:user` on the target. The slot of
//! a hashed key is unknown, so the job cannot move it.
//!
//! A scan can miss a key, and a client can hold a key's lock. The job therefore scans until it finds nothing to move.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_client::{Placement, Routes, ServerKind};
use slotkeeper_core::domain::{Address, CacheProcess, ShardId, SlotSet};
use tokio::time::timeout;

use super::job::{CacheAccess, Protocol, Selection, StoredKey, ValueJob, describe_skipped, parse_stored_key};
use super::marker::Marker;
use super::memcached::Memcached;
use super::move_batch::{Fault, Servers, Tally};
use super::redis::Redis;
use super::server::{CacheServer, LOCK_TTL, ValueError};

/// Two or three scans are usual. More find keys only if a client still writes to the previous owner.
const SCANS_MAX: usize = 6;

/// Slots whose previous owner may still have values.
#[derive(Debug)]
pub struct Remainder {
    /// The slots.
    pub slots: SlotSet,
    /// Why their values were not all moved.
    pub error: ValueError,
}

/// See [`super::ValueMover::move_values`].
pub(super) async fn move_values(
    job: &ValueJob,
    access: &CacheAccess,
    source: &Address,
    slots: &SlotSet,
) -> Vec<Remainder> {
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

/// One move from the previous owner `source`.
struct Mover<'a> {
    job: &'a ValueJob,
    access: &'a CacheAccess,
    source: &'a Address,
    slots: &'a SlotSet,
    /// The shards that get no further values. The other targets continue.
    failed_targets: BTreeMap<ShardId, ValueError>,
}

impl Mover<'_> {
    /// Moves the values of every database. A skipped or rejected value fails the job only after all others have moved.
    async fn move_all<Server: CacheServer>(&mut self) -> Result<(), ValueError> {
        let settings = &self.access.settings;
        // An empty server needs the marker too, because a client that lags could store its first value there.
        let mut databases = BTreeSet::from([0]);
        databases.extend(Server::connect(settings, self.source, 0).await?.list_databases().await?);
        let mut failure_reason = None;
        for database in databases {
            let source = Server::connect(settings, self.source, database).await?;
            let mut servers = Servers::new(self.access, database, source);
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
        let mut marker = Marker::new(self.job, self.source);
        let routes = marker.raise(&mut servers.source).await?;
        let process = servers.source.read_process().await?;
        self.check_process(&routes, &process)?;
        let numbers = self.list_ownership_numbers(&routes);
        let select = |stored: &[u8]| match parse_stored_key(stored) {
            Some(StoredKey::Hashed(number)) if numbers.contains(&number) => Selection::Hashed,
            Some(StoredKey::Readable(_)) if self.locate(&routes, stored).is_some() => Selection::Take,
            _ => Selection::Ignore,
        };
        let mut listing = self.job.scan(&mut servers.source, select).await?;

        let mut tally = Tally { skipped: listing.skipped, ..Tally::default() };
        while self.has_working_target(&routes) {
            let Some(batch) = self.job.next_batch(&mut listing.keys).await? else { break };
            let latest = marker.raise(&mut servers.source).await?;
            self.check_process(&latest, &process)?;
            for (shard, placements) in self.group_by_target(&latest, &batch.keys) {
                match servers.move_batch(self.job, &placements, &mut tally).await {
                    Ok(()) => {}
                    Err(Fault::Source(error)) => return Err(error),
                    Err(Fault::Target(error)) => _ = self.failed_targets.insert(shard, error),
                }
            }
        }
        // All targets have failed, and `move_values` reports their errors. An empty tally prevents another scan.
        if !self.has_working_target(&routes) {
            return Ok(Tally::default());
        }
        Ok(tally)
    }

    /// Fails if the source is a Redis server that has restarted since `routes`. It may have loaded a snapshot with
    /// values that clients have deleted.
    fn check_process(&self, routes: &Routes, process: &CacheProcess) -> Result<(), ValueError> {
        let source = self.slots.iter().find_map(|slot| routes.previous_node(slot));
        let recorded = source.and_then(|node| routes.topology().keys.run_ids.get(&node.id));
        if process.replaces(recorded.map(String::as_str)) {
            return Err(ValueError::Unavailable(format!("{} has restarted", self.source)));
        }
        Ok(())
    }

    /// Returns whether a shard still accepts values.
    fn has_working_target(&self, routes: &Routes) -> bool {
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
    fn list_ownership_numbers(&self, routes: &Routes) -> BTreeSet<u64> {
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

    /// Groups stored keys by their new owner. Drops those that no longer need to move.
    fn group_by_target(&self, routes: &Routes, keys: &[Vec<u8>]) -> BTreeMap<ShardId, Vec<Placement>> {
        let mut groups: BTreeMap<ShardId, Vec<Placement>> = BTreeMap::new();
        for stored in keys {
            if let Some((owner, placement)) = self.locate(routes, stored) {
                groups.entry(owner.clone()).or_default().push(placement);
            }
        }
        groups
    }
}
