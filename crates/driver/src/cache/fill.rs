//! Fills a memcached replica from its primary, while clients write to both.
//!
//! memcached has no replication, so slotkeeper's cache clients write each value to every node of its shard. A new
//! replica lacks the older values, and the leader runs [`fill_replica`] for it. Each node has its own ownership number,
//! and so its own stored key for a value.
//!
//! A client changes the primary first, and then the replica. A copy that arrives after both could bring back a deleted
//! value. The job therefore stores each value provisionally, with a short TTL, and then reads the primary again. Only a
//! value that is unchanged gets its real TTL. If the job ends in between, the provisional values expire.

use std::time::Duration;

use slotkeeper_client::{Routes, ServerKind};
use slotkeeper_core::domain::Address;

use super::job::{CacheAccess, Listing, Protocol, Selection, StoredKey, ValueJob, describe_skipped, parse_stored_key};
use super::marker::Marker;
use super::memcached::Memcached;
use super::server::{CacheServer as _, Item, Storage, ValueError, Version};

/// The TTL of a value that is not confirmed yet. It must stay below the executor's `LEARNING_TIME`, the 12 s that it
/// waits before each attempt. A retry would otherwise skip the provisional values of the failed attempt as already
/// copied, and they would then expire.
const PROVISIONAL_TTL: Duration = Duration::from_secs(10);
/// A further scan finds the keys that an earlier one has missed. Under constant writes, each scan finds a few.
const SCANS_MAX: usize = 3;
/// A replica that evicts is filled if it keeps this share of the values. A replica of the same size as a full primary
/// has room for nearly all of them.
const KEPT_PERCENT_MIN: usize = 90;

/// See [`super::ValueMover::fill_replica`].
pub(super) async fn fill_replica(
    job: &ValueJob,
    access: &CacheAccess,
    primary: &Address,
    replica: &Address,
) -> Result<Option<String>, ValueError> {
    if access.protocol != Protocol::Memcached {
        return Err(ValueError::Refused(format!("{primary} is {}, which must replicate by itself", access.protocol)));
    }
    // The 0 is a Redis database number, which memcached ignores.
    let source = Memcached::connect(&access.settings, primary, 0).await?;
    let target = Memcached::connect(&access.settings, replica, 0).await?;
    let mut filler = Filler { job, primary, replica, source, target, rejection: None };
    let evictions = filler.target.count_evictions().await?;
    let mut skipped = 0;
    for _ in 0..SCANS_MAX {
        let mut marker = Marker::new(job, primary);
        marker.raise(&mut filler.source).await?;
        let mut listing = filler.scan().await?;
        skipped = listing.skipped;
        let mut copied = 0;
        while let Some(batch) = job.next_batch(&mut listing.keys).await? {
            let routes = marker.raise(&mut filler.source).await?;
            copied += filler.copy_batch(&routes, &batch.keys).await?;
        }
        // The replica may have evicted only values with an old number. If it has evicted copies, to repeat them would
        // just displace others.
        if filler.target.count_evictions().await? > evictions {
            filler.check_room().await?;
            break;
        }
        if copied == 0 {
            break;
        }
    }
    if let Some(reason) = filler.rejection {
        return Err(ValueError::Refused(format!("{replica} rejected a value: {reason}")));
    }
    Ok((skipped > 0).then(|| describe_skipped(skipped)))
}

/// Translates a stored key of the primary into that of the replica, such as `7:user:1` into `9:user:1`. Returns `None`
/// if the key has an outdated number, or if the topology no longer has these two nodes in its shard.
fn locate(routes: &Routes, stored: &[u8], primary: &Address, replica: &Address) -> Option<Vec<u8>> {
    let StoredKey::Readable(key) = parse_stored_key(stored)? else { return None };
    // `copies` has the address and the stored key for each node of the key's shard, the primary first.
    let mut copies = routes.locate(key, ServerKind::Memcached, None)?.copies.into_iter();
    let first = copies.next()?;
    if first.address != *primary || first.key != stored {
        return None;
    }
    copies.find(|copy| copy.address == *replica).map(|copy| copy.key)
}

/// One fill, with its connections to the primary (`source`) and to the replica (`target`).
struct Filler<'a> {
    job: &'a ValueJob,
    primary: &'a Address,
    replica: &'a Address,
    source: Memcached,
    target: Memcached,
    /// Why the replica did not accept a value.
    rejection: Option<&'static str>,
}

/// A value that the replica lacks.
struct MissingValue<'a> {
    source_key: &'a [u8],
    target_key: &'a [u8],
    item: Item,
}

impl Filler<'_> {
    /// Lists the primary's current values.
    async fn scan(&mut self) -> Result<Listing, ValueError> {
        let routes = self.job.latest_routes();
        let (primary, replica) = (self.primary, self.replica);
        // A key that is too long for memcached is stored as a hash. Its slot is unknown, so it is only counted.
        let select = |stored: &[u8]| match parse_stored_key(stored) {
            Some(StoredKey::Hashed(_)) => Selection::Hashed,
            Some(StoredKey::Readable(_)) if locate(&routes, stored, primary, replica).is_some() => Selection::Take,
            _ => Selection::Ignore,
        };
        self.job.scan(&mut self.source, select).await
    }

    /// Fails unless the replica has kept most of the primary's values.
    async fn check_room(&mut self) -> Result<(), ValueError> {
        let mut listing = self.scan().await?;
        let mut total = 0;
        let mut kept = 0;
        while let Some(batch) = self.job.next_batch(&mut listing.keys).await? {
            let pairs = self.pair_keys(&self.job.latest_routes(), &batch.keys);
            let keys: Vec<&[u8]> = pairs.iter().map(|(_, key)| key.as_slice()).collect();
            total += keys.len();
            kept += self.target.read_versions(&keys).await?.iter().flatten().count();
        }
        if kept * 100 < total * KEPT_PERCENT_MIN {
            return Err(ValueError::Refused(format!("{} has room for only {kept} of {total} values", self.replica)));
        }
        Ok(())
    }

    /// Returns each of the primary's stored `keys` that is still current, with its stored key on the replica.
    fn pair_keys<'k>(&self, routes: &Routes, keys: &'k [Vec<u8>]) -> Vec<(&'k [u8], Vec<u8>)> {
        let mut pairs = Vec::new();
        for stored in keys {
            pairs.extend(locate(routes, stored, self.primary, self.replica).map(|key| (stored.as_slice(), key)));
        }
        pairs
    }

    /// Copies those of the primary's stored `keys` that the replica lacks. Returns how many it has confirmed.
    async fn copy_batch(&mut self, routes: &Routes, keys: &[Vec<u8>]) -> Result<usize, ValueError> {
        let pairs = self.pair_keys(routes, keys);
        let values = self.read_missing(&pairs).await?;

        // The order matters: store provisionally first, and only then read the primary again. A version is memcached's
        // CAS number, which changes with each write.
        let items: Vec<(&[u8], &Item)> = values.iter().map(|value| (value.target_key, &value.item)).collect();
        let results = self.target.add_briefly(&items, PROVISIONAL_TTL).await?;
        let source_keys: Vec<&[u8]> = values.iter().map(|value| value.source_key).collect();
        let current = self.source.read_versions(&source_keys).await?;

        let mut confirmed: Vec<(&[u8], &Item, Version)> = Vec::new();
        let mut outdated = Vec::new();
        for ((value, storage), current) in values.iter().zip(results).zip(current) {
            match storage {
                Storage::Stored(version) if current == Some(value.item.version) => {
                    confirmed.push((value.target_key, &value.item, version));
                }
                Storage::Stored(version) => outdated.push((value.target_key, version)),
                Storage::Rejected(reason) => self.rejection = Some(reason),
                // A client has written the key to the replica meanwhile, and its value is newer.
                Storage::Superseded => {}
            }
        }
        self.target.delete(&outdated).await?;
        // The versions keep this from overwriting what a client has written meanwhile.
        let results = self.target.replace(&confirmed).await?;
        for ((key, item, _), storage) in confirmed.iter().zip(results) {
            if matches!(storage, Storage::Stored(_)) {
                self.job.count_value(key.len() + item.data.len());
            }
        }
        Ok(confirmed.len())
    }

    /// Reads the values that the replica lacks. Each pair has the stored keys on the primary and on the replica.
    async fn read_missing<'k>(&mut self, pairs: &'k [(&[u8], Vec<u8>)]) -> Result<Vec<MissingValue<'k>>, ValueError> {
        let target_keys: Vec<&[u8]> = pairs.iter().map(|(_, key)| key.as_slice()).collect();
        let versions = self.target.read_versions(&target_keys).await?;
        let mut missing = Vec::new();
        for (pair, version) in pairs.iter().zip(versions) {
            if version.is_none() {
                missing.push(pair);
            }
        }
        let source_keys: Vec<&[u8]> = missing.iter().map(|(key, _)| *key).collect();
        let items = self.source.read(&source_keys).await?;
        let mut values = Vec::new();
        for ((source_key, target_key), item) in missing.into_iter().zip(items) {
            values.extend(item.map(|item| MissingValue { source_key, target_key, item }));
        }
        Ok(values)
    }
}
