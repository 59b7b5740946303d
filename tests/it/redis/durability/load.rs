//! Background writers and readers, and a journal of their writes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use super::keys::{Args, Key, Kind, Lookup};
use crate::redis::client::{Client, Outcome, slot_of};
use crate::redis::cluster::Cluster;
use crate::redis::resp::{Access, Reply};

/// The removal of a node waits for its clients, so the workers close a connection that they no longer use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The write history of one key.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// Versions that must be present.
    pub acked: Vec<u32>,
    /// Versions that may or may not be present.
    pub unknown: Vec<u32>,
    next: u32,
    /// Incremented before and after each removal, so it is odd while one is in flight.
    removals: u32,
}

impl Entry {
    /// Records a removal. Unless it was acknowledged and `is_final`, the affected versions become unknown.
    fn record_removal(&mut self, key: Key, outcome: Outcome, is_final: bool) {
        match outcome {
            Outcome::Done(Reply::Error(reason)) => panic!("{key:?}: {reason}"),
            Outcome::Done(reply) if key.kind() == Kind::List => {
                let version: Option<u32> = (reply != Reply::Nil).then(|| reply.text().parse().unwrap());
                let oldest = self.acked.first().copied();
                // Unacknowledged versions may be interleaved with acknowledged ones.
                if let Some(at) = self.acked.iter().position(|acked| Some(*acked) == version) {
                    assert_eq!(at, 0, "{key:?}: {version:?} before {oldest:?}");
                    self.acked.remove(at);
                } else if let Some(at) = self.unknown.iter().position(|unknown| Some(*unknown) == version) {
                    self.unknown.remove(at);
                } else {
                    assert_eq!((version, oldest), (None, None), "{key:?}: popped twice or lost");
                }
                self.unknown.extend(version.filter(|_| !is_final));
            }
            Outcome::Done(_) if is_final => self.acked.clear(),
            Outcome::Done(_) | Outcome::Unknown => {
                let acked = std::mem::take(&mut self.acked);
                self.unknown.extend(acked);
            }
        }
        self.removals += 1;
    }
}

/// The expected contents of the cluster.
pub struct Journal {
    entries: Vec<Mutex<Entry>>,
    /// Expiry time of the keys that have a TTL.
    pub expiry: SystemTime,
    /// Names of the keys that expire during the test.
    pub short_lived: Vec<Vec<u8>>,
    pub large_hash: Option<LargeHash>,
    /// Whether writers delete keys. Disabled in failover tests, where a deletion may not reach the replica.
    pub allow_deletes: AtomicBool,
    /// Slots whose source was killed during migration. After its restart, a key can be on both source and target, and
    /// can reappear if it is deleted before the migration resumes (`docs/internals/redis-protocol.md`).
    in_doubt: Mutex<BTreeSet<u16>>,
    /// Partially migrated slots that are being rolled back. Reads can miss keys there, and a write could create a
    /// second copy (`docs/guarantees.md`).
    rolling_back: RwLock<BTreeSet<u16>>,
    /// Whether a write counts as acknowledged only once it is replicated. Enabled in failover tests.
    pub require_replication: AtomicBool,
}

/// A hash that is slow to migrate, with `fields` values of `bytes` bytes each.
#[derive(Clone, Debug)]
pub struct LargeHash {
    pub name: Vec<u8>,
    pub fields: u32,
    pub bytes: usize,
}

impl LargeHash {
    pub fn value(&self, field: u32) -> Vec<u8> {
        (0..self.bytes).map(|at| u8::try_from((at * 13 + field as usize) % 251).unwrap()).collect()
    }
}

impl Journal {
    pub fn keys(&self) -> impl Iterator<Item = Key> + use<> {
        (0..u32::try_from(self.entries.len()).unwrap()).map(Key)
    }

    pub fn entry(&self, key: Key) -> std::sync::MutexGuard<'_, Entry> {
        self.entries[key.0 as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the slots in which deleted keys may reappear.
    pub fn set_in_doubt(&self, slots: BTreeSet<u16>) {
        *self.in_doubt.lock().unwrap_or_else(PoisonError::into_inner) = slots;
    }

    fn is_in_doubt(&self, key: Key) -> bool {
        self.in_doubt.lock().unwrap_or_else(PoisonError::into_inner).contains(&slot_of(&key.name()))
    }

    /// Sets the slots that writers avoid and in which reads may miss keys. Waits for commands in flight.
    pub fn set_rolling_back(&self, slots: BTreeSet<u16>) {
        *self.rolling_back.write().unwrap_or_else(PoisonError::into_inner) = slots;
    }

    /// Callers hold the guard until the server has replied.
    fn rolling_back(&self) -> RwLockReadGuard<'_, BTreeSet<u16>> {
        self.rolling_back.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The size of the initial data set.
#[derive(Clone, Copy, Debug)]
pub struct DataSize {
    pub keys: u32,
    pub big_mb: u32,
}

/// Writes version 1 of every key. The cluster must be stable.
pub fn fill(cluster: &Cluster, size: DataSize) -> Arc<Journal> {
    let expiry = SystemTime::now() + Duration::from_secs(7200);
    let short_lived = (0..size.keys / 100).map(|n| format!("brief {{{n}}}").into_bytes()).collect();
    // This key is in slot 5461, the first server's last. Every plan that takes slots from that server moves it.
    let name = b"the big one {cosm}".to_vec();
    let large_hash = (size.big_mb > 0).then(|| LargeHash { name, fields: size.big_mb * 10, bytes: 100_000 });
    let entries = (0..size.keys).map(|_| Mutex::new(Entry { acked: vec![1], next: 2, ..Entry::default() }));
    let (allow_deletes, require_replication) = (AtomicBool::new(true), AtomicBool::new(false));
    let (in_doubt, rolling_back) = (Mutex::default(), RwLock::default());
    let journal = Journal {
        entries: entries.collect(),
        expiry,
        short_lived,
        large_hash,
        allow_deletes,
        in_doubt,
        rolling_back,
        require_replication,
    };
    let mut commands: Vec<(Vec<u8>, Args)> = Vec::new();
    for key in journal.keys() {
        commands.push((key.name(), key.write(1)));
        if key.has_ttl() {
            commands.push((key.name(), key.expire_at(expiry)));
        }
    }
    for (index, name) in journal.short_lived.iter().enumerate() {
        let ttl = (500 + index * 97 % 2500).to_string().into_bytes();
        commands.push((name.clone(), vec![b"SET".to_vec(), name.clone(), b"soon gone".to_vec(), b"PX".to_vec(), ttl]));
    }
    for (name, reply) in pipeline(cluster, commands) {
        assert!(!matches!(reply, Reply::Error(_)), "{}: {reply:?}", name.escape_ascii());
    }
    if let Some(large_hash) = &journal.large_hash {
        let mut client = Client::new(cluster.addresses(), &cluster.options.access);
        for field in 0..large_hash.fields {
            let command =
                [b"HSET".to_vec(), large_hash.name.clone(), field.to_string().into_bytes(), large_hash.value(field)];
            let Outcome::Done(Reply::Number(1)) = client.call(&large_hash.name, &command) else {
                panic!("HSET of the large hash failed")
            };
        }
    }
    Arc::new(journal)
}

/// Pipelines `(key, command)` pairs to the slot owners and returns `(key, reply)` pairs. Does not follow redirects.
pub fn pipeline(cluster: &Cluster, commands: Vec<(Vec<u8>, Args)>) -> Vec<(Vec<u8>, Reply)> {
    let primaries = cluster.primaries();
    let mut owner_of = vec![usize::MAX; 16384];
    for (index, (_, line)) in primaries.iter().enumerate() {
        line.slots.iter().for_each(|slot| owner_of[usize::from(*slot)] = index);
    }
    let mut per_owner: Vec<Vec<(Vec<u8>, Args)>> = primaries.iter().map(|_| Vec::new()).collect();
    for (name, command) in commands {
        per_owner[owner_of[usize::from(slot_of(&name))]].push((name, command));
    }
    let mut replies = Vec::new();
    for ((index, _), commands) in primaries.iter().zip(per_owner) {
        let mut connection = cluster.servers[*index].connect().unwrap();
        for batch in commands.chunks(1000) {
            let sent: Vec<&[Vec<u8>]> = batch.iter().map(|(_, command)| &command[..]).collect();
            connection.send(&sent).unwrap();
            for (name, _) in batch {
                replies.push((name.clone(), connection.receive().unwrap()));
            }
        }
    }
    replies
}

/// Operation counts of the workers.
#[derive(Debug, Default)]
pub struct Counts {
    pub acked: AtomicU64,
    pub unknown: AtomicU64,
    pub removed: AtomicU64,
    pub reads: AtomicU64,
    pub max_latency_ms: AtomicU64,
}

/// The running worker threads.
pub struct Load {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    pub counts: Arc<Counts>,
}

impl Load {
    /// Starts two writers and two readers. A reader panics if a reply contradicts the journal.
    pub fn start(seeds: &[SocketAddr], access: &Access, journal: &Arc<Journal>) -> Self {
        const WRITERS: u32 = 2;
        let (stop, counts) = (Arc::new(AtomicBool::new(false)), Arc::new(Counts::default()));
        let threads = (0..2 * WRITERS)
            .map(|n| {
                let worker = Worker {
                    client: Client::new(seeds.to_vec(), access),
                    journal: journal.clone(),
                    counts: counts.clone(),
                    stop: stop.clone(),
                    random: Random(u64::from(n) + 1),
                };
                std::thread::spawn(move || if n < WRITERS { worker.write(n, WRITERS) } else { worker.read() })
            })
            .collect();
        Self { stop, threads, counts }
    }

    /// Stops the workers and propagates their panics.
    pub fn stop(self) -> Arc<Counts> {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
        self.counts
    }

    /// Returns the number of writes acknowledged so far.
    pub fn acked(&self) -> u64 {
        self.counts.acked.load(Ordering::Relaxed)
    }
}

struct Worker {
    client: Client,
    journal: Arc<Journal>,
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
    random: Random,
}

impl Worker {
    /// Writes the keys whose number is `n` modulo `writers`, so that each key has a single writer.
    fn write(mut self, n: u32, writers: u32) {
        let count = u32::try_from(self.journal.entries.len()).unwrap();
        while !self.stop.load(Ordering::Relaxed) {
            let key =
                Key((self.random.below(count) / writers * writers + n).min(count - count % writers - writers + n));
            let rolling_back = self.journal.rolling_back();
            if rolling_back.contains(&slot_of(&key.name())) {
                continue;
            }
            if key.is_deletable() && self.random.below(3) == 0 && self.journal.allow_deletes.load(Ordering::Relaxed) {
                self.journal.entry(key).removals += 1;
                let outcome = self.client.call(&key.name(), &key.remove());
                let is_final = !self.journal.is_in_doubt(key);
                self.journal.entry(key).record_removal(key, outcome, is_final);
                self.counts.removed.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            let version = {
                let mut entry = self.journal.entry(key);
                entry.next += 1;
                // Record the version before sending it: a reader may see it before the writer gets the reply.
                let version = entry.next - 1;
                entry.unknown.push(version);
                version
            };
            match self.client.call(&key.name(), &key.write(version)) {
                Outcome::Done(Reply::Error(reason)) => panic!("{key:?} version {version}: {reason}"),
                Outcome::Done(_)
                    if !self.journal.require_replication.load(Ordering::Relaxed) || self.client.is_replicated() =>
                {
                    let mut entry = self.journal.entry(key);
                    entry.unknown.retain(|other| *other != version);
                    entry.acked.push(version);
                    self.counts.acked.fetch_add(1, Ordering::Relaxed);
                }
                Outcome::Done(_) | Outcome::Unknown => drop(self.counts.unknown.fetch_add(1, Ordering::Relaxed)),
            }
            self.record_latency();
            self.client.close_idle_connections(IDLE_TIMEOUT);
        }
    }

    /// Reads random keys. Versions acknowledged before the read must be present, and deleted ones must not.
    fn read(mut self) {
        let count = u32::try_from(self.journal.entries.len()).unwrap();
        while !self.stop.load(Ordering::Relaxed) {
            let key = Key(self.random.below(count));
            let rolling_back = self.journal.rolling_back();
            let (last, removals) = {
                let entry = self.journal.entry(key);
                (entry.acked.last().copied(), entry.removals)
            };
            let Some(last) = last else {
                let present = key.versions(self.client.read(&key.name(), &key.read())).unwrap();
                let entry = self.journal.entry(key);
                let written = |version| entry.acked.contains(version) || entry.unknown.contains(version);
                let is_valid = entry.removals != removals || removals % 2 == 1 || present.iter().all(written);
                assert!(is_valid, "{key:?}: deleted versions reappeared: {present:?}");
                continue;
            };
            let reply = self.client.read(&key.name(), &key.lookup(last));
            let is_valid = match key.parse_lookup(&reply) {
                Lookup::Yes => true,
                Lookup::No => rolling_back.contains(&slot_of(&key.name())),
                // An unacknowledged write can arrive late and overwrite a newer one.
                Lookup::Latest(version) => version >= last || self.journal.entry(key).unknown.contains(&version),
            };
            let removed = removals % 2 == 1 || self.journal.entry(key).removals != removals;
            let name = key.name();
            assert!(
                is_valid || removed,
                "{key:?} \"{}\": version {last} was acknowledged, but a later read returned {reply:?}",
                name.escape_ascii()
            );
            self.counts.reads.fetch_add(1, Ordering::Relaxed);
            self.record_latency();
            self.client.close_idle_connections(IDLE_TIMEOUT);
        }
    }

    fn record_latency(&self) {
        let max_latency = u64::try_from(self.client.max_latency.as_millis()).unwrap();
        self.counts.max_latency_ms.fetch_max(max_latency, Ordering::Relaxed);
    }
}

/// A linear congruential generator. Fixed seeds suffice because timing varies between runs.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: u32) -> u32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u32::try_from((self.0 >> 33) % u64::from(bound)).unwrap()
    }
}
