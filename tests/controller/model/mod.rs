//! The model servers, and what Redis Cluster does by itself: it replicates, and it fails over.
//!
//! The model has no gossip. All members of the cluster share one view, the `entries`. A server whose ID has no entry
//! knows only itself. A cache server or a worker is a server that never gets an entry.
//!
//! | Module | Stands in for |
//! |---|---|
//! | `readings` | `CLUSTER NODES`, `INFO` and `CONFIG GET` |
//! | `admin` | The queries of the Redis driver |
//! | `driver` | The actions of the Redis driver |
//! | `probes` | The probes of caches and workers, and the moving of cached values |
//! | `workers` | The hand-over between workers |

mod admin;
mod driver;
mod probes;
mod readings;
mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Address, NodeId, SLOT_COUNT, Slot, SlotSet};
use slotkeeper_driver::reading::Reading;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The servers that are in no shard at the start run empty.
pub const SERVER_COUNT: usize = 24;
/// The default of Redis.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
const FAILOVER_DELAY: Duration = Duration::from_secs(16);
/// Includes the five seconds for which Redis waits for further replicas.
const QUICK_COPY_TIME: Duration = Duration::from_secs(6);
const SLOW_COPY_TIME: Duration = Duration::from_secs(3600);
/// One slot in this many has a key.
const SLOTS_PER_KEY: usize = 128;
const KEY_BYTES: u64 = 1 << 20;
const MEMORY_MAX_BYTES: u64 = 1 << 30;
const FULL_BYTES: u64 = MEMORY_MAX_BYTES / 100 * 96;

/// Counts from 1.
pub type ServerNumber = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Power {
    Running,
    /// The address refuses connections, as after a crash.
    Refusing,
    /// Connections time out, as after a deleted pod.
    Silent,
}

/// How a stopped server comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Return {
    WithFiles,
    /// With its files, at another address.
    Moved,
    /// With its ID and its role, but without keys.
    WithoutKeys,
    /// With a new ID.
    Empty,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopySpeed {
    Quick,
    /// A copy takes an hour.
    Slow,
    /// Each copy fails and begins again.
    Failing,
}

/// A replica's link to its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Down,
    Copying { since: Instant, speed: CopySpeed },
    Up,
}

pub struct Server {
    pub number: ServerNumber,
    pub address: Address,
    pub id: NodeId,
    pub power: Power,
    /// When the server last started or stopped.
    pub power_since: Instant,
    pub link: Link,
    /// When the link was last up in this process. A replica that never had a link does not take over.
    linked_until: Option<Instant>,
    /// The slots whose key the server has.
    keys: SlotSet,
    /// The keys that it has lost in its last restart.
    pub lost_keys: SlotSet,
    /// A replica needs a full copy unless it has the history of its primary.
    history: u64,
    has_application_user: bool,
}

/// What the members of the cluster know about a node.
#[derive(Clone)]
struct Entry {
    /// `None` once a server with another ID has replied there.
    address: Option<Address>,
    primary: Option<NodeId>,
    slots: SlotSet,
    /// Since when the node has not replied.
    down_since: Option<Instant>,
    /// Redis 7 stops pinging a node that has lost its address. If that is before the node timeout, it never fails.
    is_ignored: bool,
    /// Whether the node has been replaced as a primary since it last replied.
    was_primary: bool,
    /// A slot that the node is migrating, and its target.
    open: Option<(Slot, NodeId)>,
}

impl Entry {
    fn has_failed_for(&self, duration: Duration) -> bool {
        !self.is_ignored && self.down_since.is_some_and(|since| since.elapsed() >= duration)
    }
}

/// Something that a plan has done to a server, for the rules to judge.
#[derive(Debug)]
pub struct Deed {
    pub plan: String,
    pub server: ServerNumber,
    pub kind: DeedKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeedKind {
    Joined,
    /// A running server was erased, and it was the only replica of a primary with slots.
    ErasedLastReplica,
}

pub struct Model {
    servers: Vec<Server>,
    entries: BTreeMap<NodeId, Entry>,
    key_bytes: BTreeMap<Slot, u64>,
    /// The slots whose key came along when they last got a new owner.
    moved_keys: SlotSet,
    /// Those of them whose owner has restarted since.
    unproven_keys: SlotSet,
    /// The slots that another tool has moved last.
    pub foreign_slots: SlotSet,
    copy_speed: CopySpeed,
    started: Instant,
    /// The source of node IDs and histories.
    serial: u64,
    /// When the servers next change by themselves.
    next_change: Option<Instant>,
    /// The replies since the last change. The leader polls far more often than the servers change.
    replies: BTreeMap<ServerNumber, Reading>,
    /// Counts the changes.
    pub version: u64,
    pub deeds: Vec<Deed>,
    pub workers: workers::Workers,
    /// Counts the pauses of the controller.
    pub pauses: u64,
    query_begins: Arc<Notify>,
}

/// The handle through which the controller, the people and the rules reach the model.
#[derive(Clone)]
pub struct Servers(Arc<Mutex<Model>>);

impl Servers {
    pub fn new() -> Self {
        let started = Instant::now();
        let mut model = Model {
            servers: Vec::new(),
            entries: BTreeMap::new(),
            key_bytes: BTreeMap::new(),
            moved_keys: SlotSet::new(),
            unproven_keys: SlotSet::new(),
            foreign_slots: SlotSet::new(),
            copy_speed: CopySpeed::Quick,
            started,
            serial: 0,
            next_change: None,
            replies: BTreeMap::new(),
            version: 0,
            deeds: Vec::new(),
            workers: workers::Workers::default(),
            pauses: 0,
            query_begins: Arc::default(),
        };
        for number in 1..=SERVER_COUNT {
            let server = Server {
                number,
                address: make_address(0, number),
                id: model.draw_id(number),
                power: Power::Running,
                power_since: started,
                link: Link::Down,
                linked_until: None,
                keys: SlotSet::new(),
                lost_keys: SlotSet::new(),
                history: model.serial,
                has_application_user: true,
            };
            model.servers.push(server);
        }
        Self(Arc::new(Mutex::new(model)))
    }

    /// Returns the model as it is now.
    pub fn read(&self) -> MutexGuard<'_, Model> {
        let mut model = self.0.lock();
        if model.next_change.is_some_and(|at| at <= Instant::now()) {
            model.settle();
        }
        model
    }

    pub async fn wait_for_query(&self) {
        let query_begins = Arc::clone(&self.read().query_begins);
        query_begins.notified().await;
    }

    /// Waits for the reply to a query. Returns false if the controller has been paused meanwhile: its timeout then
    /// fires before it reads the reply.
    async fn await_reply(&self, duration: Duration) -> bool {
        let pauses = self.read().pauses;
        self.read().query_begins.notify_waiters();
        sleep(duration).await;
        self.read().pauses == pauses
    }

    /// Changes the model, and lets the servers react.
    pub fn change<T>(&self, change: impl FnOnce(&mut Model) -> T) -> T {
        let mut model = self.read();
        let result = change(&mut model);
        model.settle();
        result
    }
}

pub fn make_address(moves: u64, number: ServerNumber) -> Address {
    format!("10.0.{moves}.{number}:6379").parse().expect("the address is valid")
}

/// Returns the server that has or had `address`, which is `HOST:PORT` or a host.
pub fn find_number(address: &str) -> Option<ServerNumber> {
    let host = address.split(':').next()?;
    host.rsplit('.').next()?.parse().ok()
}

/// What the rules and the people can see.
impl Model {
    pub fn server(&self, number: ServerNumber) -> &Server {
        &self.servers[number - 1]
    }

    pub fn is_running(&self, number: ServerNumber) -> bool {
        self.server(number).power == Power::Running
    }

    /// Returns whether the server runs outside the Redis cluster.
    pub fn is_unused(&self, number: ServerNumber) -> bool {
        self.is_running(number) && !self.entries.contains_key(&self.server(number).id)
    }

    /// Returns whether the server runs at `address` now.
    pub fn answers(&self, address: &str) -> bool {
        let server = find_number(address).map(|number| self.server(number));
        server.is_some_and(|server| server.power == Power::Running && server.address.to_string() == address)
    }

    /// Returns whether a node of the API runs. A Redis node has the ID of its server, and any other only an address.
    pub fn runs_node(&self, id: &str, address: &str) -> bool {
        if self.entries.is_empty() {
            return self.answers(address);
        }
        self.servers.iter().any(|server| server.id.as_str() == id && server.power == Power::Running)
    }

    /// Returns whether the node `id` runs and accepts the application's user, or `None` if it does not run.
    pub fn accepts_application(&self, id: &str) -> Option<bool> {
        let server = self.servers.iter().find(|server| server.id.as_str() == id && server.power == Power::Running)?;
        Some(server.has_application_user)
    }

    pub fn has_moved_server(&self) -> bool {
        self.servers.iter().any(|server| server.address != make_address(0, server.number))
    }

    pub const fn next_change(&self) -> Option<Instant> {
        self.next_change
    }

    /// Returns whether a running node serves each slot of the Redis cluster.
    pub fn serves_all_slots(&self) -> bool {
        let served: usize = self.list_running_owners().map(|(_, entry)| entry.slots.len()).sum();
        served == SLOT_COUNT
    }

    /// Returns whether another tool has left a slot open or moved one, or clients have filled a primary.
    pub fn has_drifted(&self) -> bool {
        let is_full = self.key_bytes.values().any(|bytes| *bytes > KEY_BYTES);
        is_full || !self.foreign_slots.is_empty() || self.entries.values().any(|entry| entry.open.is_some())
    }

    /// Returns whether the servers give slots to the node `id`, although its server runs under another ID.
    pub fn is_emptied_owner(&self, id: &str, address: &str) -> bool {
        let mut entries = self.entries.iter();
        self.answers(address)
            && !self.runs_node(id, address)
            && entries.any(|(known, entry)| known.as_str() == id && !entry.slots.is_empty())
    }

    /// Returns the slots whose running owner lacks their key.
    pub fn list_missing_keys(&self) -> SlotSet {
        let mut missing = SlotSet::new();
        for (server, entry) in self.list_running_owners() {
            for slot in self.key_bytes.keys() {
                if entry.slots.contains(*slot) && !server.keys.contains(*slot) {
                    missing.insert(*slot);
                }
            }
        }
        missing
    }

    fn list_running_owners(&self) -> impl Iterator<Item = (&Server, &Entry)> {
        let owners = self.entries.iter().filter(|(_, entry)| !entry.slots.is_empty());
        owners.filter_map(|(id, entry)| Some((self.find_running(id)?, entry)))
    }

    fn find_running(&self, id: &NodeId) -> Option<&Server> {
        self.servers.iter().find(|server| server.id == *id && server.power == Power::Running)
    }

    fn find_at(&self, address: &Address) -> Option<&Server> {
        self.servers.iter().find(|server| server.address == *address)
    }

    fn find_owner(&self, slot: Slot) -> Option<&NodeId> {
        self.entries.iter().find(|(_, entry)| entry.slots.contains(slot)).map(|(id, _)| id)
    }

    fn find_primary(&self, id: &NodeId) -> Option<&NodeId> {
        self.entries.get(id)?.primary.as_ref()
    }

    fn has_majority(&self) -> bool {
        let owners = self.entries.values().filter(|entry| !entry.slots.is_empty());
        2 * self.list_running_owners().count() > owners.count()
    }

    fn is_suspected(&self, id: &NodeId) -> bool {
        self.entries.get(id).is_some_and(|entry| entry.has_failed_for(NODE_TIMEOUT))
    }

    fn count_bytes(&self, keys: &SlotSet) -> u64 {
        self.key_bytes.iter().filter(|(slot, _)| keys.contains(**slot)).map(|(_, bytes)| bytes).sum()
    }
}

/// What happens to the servers.
impl Model {
    /// Makes a Redis cluster of the first servers.
    pub fn form_cluster(&mut self, shards: usize, replicas: usize) {
        self.reset_key_sizes();
        for index in 0..shards * (1 + replicas) {
            self.meet(index + 1);
            let primary = index % shards;
            let first = primary * SLOT_COUNT / shards;
            let end = (primary + 1) * SLOT_COUNT / shards;
            let slots: SlotSet = (first..end).map(Slot::at).collect();
            self.servers[index].keys = self.key_bytes.keys().copied().filter(|slot| slots.contains(*slot)).collect();
            self.servers[index].history = self.servers[primary].history;
            let primary_id = self.servers[primary].id.clone();
            let entry = self.entries.get_mut(&self.servers[index].id).expect("the server has met the cluster");
            if index == primary {
                entry.slots = slots;
            } else {
                entry.primary = Some(primary_id);
            }
        }
    }

    pub fn has_any_server_stopped(&self) -> bool {
        self.servers.iter().any(|server| server.power_since != self.started)
    }

    pub fn stop(&mut self, number: ServerNumber, power: Power) {
        self.workers.exit(number);
        let server = &mut self.servers[number - 1];
        server.power = power;
        server.power_since = Instant::now();
        server.link = Link::Down;
        server.linked_until = None;
    }

    pub fn start(&mut self, number: ServerNumber, how: Return) {
        // Whoever has given up a server does not start it again with its old files.
        let is_forgotten = !self.entries.contains_key(&self.server(number).id);
        let has_keys = !self.server(number).keys.is_empty();
        let keys = self.server(number).keys.clone();
        if how == Return::Empty || (is_forgotten && has_keys) {
            self.servers[number - 1].id = self.draw_id(number);
            self.flush(number);
        } else if how == Return::WithoutKeys {
            self.flush(number);
        }
        let server = &mut self.servers[number - 1];
        if has_keys && server.keys.is_empty() {
            server.lost_keys = keys;
        }
        if self.entries.get(&server.id).is_some_and(|entry| entry.primary.is_none()) {
            // A primary may have lost the writes since its last snapshot.
            self.unproven_keys.insert_all(&self.moved_keys.intersection(&server.keys));
        }
        // Nobody could find a server that has both a new ID and a new address.
        if how == Return::Moved && !is_forgotten {
            let has_moved = server.address != make_address(0, number);
            server.address = make_address(u64::from(!has_moved), number);
        }
        server.power = Power::Running;
        server.power_since = Instant::now();
        if let Some(entry) = self.entries.get_mut(&server.id) {
            entry.address = Some(server.address.clone());
        }
    }

    pub fn set_copy_speed(&mut self, speed: CopySpeed) {
        self.copy_speed = speed;
        for server in &mut self.servers {
            if matches!(server.link, Link::Copying { speed: CopySpeed::Failing, .. }) {
                server.link = Link::Down;
            }
        }
    }

    pub fn fill(&mut self, number: ServerNumber) {
        let keys = &self.servers[number - 1].keys;
        for slot in keys.iter() {
            self.key_bytes.insert(slot, FULL_BYTES / keys.len() as u64);
        }
    }

    pub fn reset_key_sizes(&mut self) {
        self.key_bytes = Slot::all().step_by(SLOTS_PER_KEY).map(|slot| (slot, KEY_BYTES)).collect();
    }

    pub fn set_application_user(&mut self, number: ServerNumber, has_user: bool) {
        self.servers[number - 1].has_application_user = has_user;
    }

    /// Returns a slot of `from` that another tool can migrate to `to`, if both are running primaries.
    fn choose_foreign_move(&self, from: ServerNumber, to: ServerNumber) -> Option<(Slot, NodeId, NodeId)> {
        let source = self.server(from).id.clone();
        let target = self.server(to).id.clone();
        let is_possible = from != to && self.is_running(from) && self.is_running(to);
        let slot = self.entries.get(&source)?.slots.iter().next()?;
        let is_target_primary = self.entries.get(&target)?.primary.is_none();
        (is_possible && is_target_primary).then_some((slot, source, target))
    }

    pub fn open_slot(&mut self, from: ServerNumber, to: ServerNumber) {
        if let Some((slot, source, target)) = self.choose_foreign_move(from, to) {
            self.entries.get_mut(&source).expect("the source is a member").open = Some((slot, target));
        }
    }

    pub fn move_slot(&mut self, from: ServerNumber, to: ServerNumber) {
        if let Some((slot, _, target)) = self.choose_foreign_move(from, to) {
            self.transfer(&SlotSet::from_iter([slot]), &target);
            self.foreign_slots.insert(slot);
        }
    }

    /// Makes all nodes forget a running replica, which loses its keys and keeps its ID. Returns whether it was one.
    pub fn remove_replica(&mut self, number: ServerNumber) -> bool {
        let id = self.server(number).id.clone();
        let is_replica = self.is_running(number) && self.find_primary(&id).is_some();
        if is_replica {
            self.entries.remove(&id);
            self.flush(number);
        }
        is_replica
    }

    fn draw_id(&mut self, number: ServerNumber) -> NodeId {
        self.serial += 1;
        // The ID begins with the server's number, so that a log is easy to read.
        NodeId::new(&format!("{number:02}a{:03}{}", self.serial, "f".repeat(34))).expect("the ID is valid")
    }

    fn flush(&mut self, number: ServerNumber) {
        self.serial += 1;
        let server = &mut self.servers[number - 1];
        server.keys = SlotSet::new();
        server.history = self.serial;
        server.link = Link::Down;
        server.linked_until = None;
    }

    /// Introduces a server to the cluster as a primary without slots, unless it is a member.
    fn meet(&mut self, number: ServerNumber) {
        let server = &self.servers[number - 1];
        let address = Some(server.address.clone());
        let entry = Entry {
            address,
            primary: None,
            slots: SlotSet::new(),
            down_since: None,
            is_ignored: false,
            was_primary: false,
            open: None,
        };
        self.entries.entry(server.id.clone()).or_insert(entry);
    }

    /// Makes the running primary `target` the owner of `slots`. The keys come along if their owner runs.
    fn transfer(&mut self, slots: &SlotSet, target: &NodeId) {
        let mut keys = SlotSet::new();
        for (id, entry) in &mut self.entries {
            if let Some(server) = self.servers.iter_mut().find(|server| server.id == *id)
                && entry.primary.is_none()
            {
                if server.power == Power::Running {
                    keys.insert_all(&server.keys.intersection(slots));
                }
                server.keys.remove_all(slots);
            }
            entry.slots.remove_all(slots);
            entry.open.take_if(|(slot, _)| slots.contains(*slot));
        }
        self.entries.get_mut(target).expect("the target is a member").slots.insert_all(slots);
        let server = self.servers.iter_mut().find(|server| server.id == *target).expect("the target runs");
        server.keys.insert_all(&keys);
        self.foreign_slots.remove_all(slots);
        self.unproven_keys.remove_all(slots);
        self.moved_keys.remove_all(slots);
        self.moved_keys.insert_all(&keys);
    }

    /// Gives the slots and the replicas of `former` to `successor`.
    fn promote(&mut self, former: &NodeId, successor: &NodeId) {
        let entry = self.entries.get_mut(former).expect("the former primary is a member");
        let slots = std::mem::take(&mut entry.slots);
        entry.open = None;
        entry.was_primary = true;
        for (id, entry) in &mut self.entries {
            if id == successor {
                entry.primary = None;
                entry.slots = slots.clone();
            } else if id == former || entry.primary.as_ref() == Some(former) {
                entry.primary = Some(successor.clone());
            }
        }
    }
}

/// What the servers do by themselves.
impl Model {
    fn settle(&mut self) {
        self.notice_outages();
        self.fail_over();
        for index in 0..self.servers.len() {
            self.replicate(index);
        }
        self.next_change = self.list_timers().into_iter().filter(|at| *at > Instant::now()).min();
        self.replies.clear();
        self.version += 1;
    }

    fn notice_outages(&mut self) {
        for (id, entry) in &mut self.entries {
            let mut running = self.servers.iter().filter(|server| server.power == Power::Running);
            if running.clone().any(|server| server.id == *id) {
                entry.down_since = None;
                entry.was_primary = false;
                continue;
            }
            entry.down_since.get_or_insert_with(Instant::now);
            if running.any(|server| Some(&server.address) == entry.address.as_ref()) {
                entry.address = None;
                entry.is_ignored = !entry.has_failed_for(NODE_TIMEOUT);
            }
        }
    }

    fn fail_over(&mut self) {
        if !self.has_majority() {
            return;
        }
        for (id, entry) in self.entries.clone() {
            let is_due = entry.has_failed_for(FAILOVER_DELAY);
            let mut replicas = self.servers.iter().filter(|server| self.find_primary(&server.id) == Some(&id));
            if is_due
                && !entry.slots.is_empty()
                && let Some(successor) = replicas.find(|server| server.linked_until.is_some())
            {
                self.promote(&id, &successor.id.clone());
            }
        }
    }

    /// Lets a replica copy the server at its primary's address, whichever ID and keys that server has.
    fn replicate(&mut self, index: usize) {
        let now = Instant::now();
        let primary = self.find_primary(&self.servers[index].id);
        let source = primary.and_then(|id| self.find_source(id)).map(|source| (source.history, source.keys.clone()));
        let is_replica = primary.is_some();
        let speed = self.copy_speed;
        let server = &mut self.servers[index];
        if server.link == Link::Up {
            server.linked_until = Some(now);
        }
        if !is_replica {
            server.linked_until = None;
        }
        let Some((history, keys)) = source.filter(|_| server.power == Power::Running) else {
            server.link = Link::Down;
            return;
        };
        if server.history == history || find_end_of_copy(server.link).is_some_and(|end| end <= now) {
            server.link = Link::Up;
            server.linked_until = Some(now);
            server.history = history;
            server.keys = keys;
        } else if !matches!(server.link, Link::Copying { .. }) {
            server.link = Link::Copying { since: now, speed };
        }
    }

    fn find_source(&self, primary: &NodeId) -> Option<&Server> {
        let server = self.server(number_of(primary));
        (server.power == Power::Running).then_some(server)
    }

    fn list_timers(&self) -> Vec<Instant> {
        let mut timers: Vec<Instant> = self.servers.iter().filter_map(|server| find_end_of_copy(server.link)).collect();
        for since in self.entries.values().filter_map(|entry| entry.down_since) {
            timers.extend([since + NODE_TIMEOUT, since + FAILOVER_DELAY]);
        }
        timers
    }
}

fn find_end_of_copy(link: Link) -> Option<Instant> {
    match link {
        Link::Copying { since, speed: CopySpeed::Quick } => Some(since + QUICK_COPY_TIME),
        Link::Copying { since, speed: CopySpeed::Slow } => Some(since + SLOW_COPY_TIME),
        Link::Copying { speed: CopySpeed::Failing, .. } | Link::Down | Link::Up => None,
    }
}

/// Returns the server that has or had the node ID `id`.
fn number_of(id: &NodeId) -> ServerNumber {
    id.as_str()[..2].parse().expect("an ID begins with the number of its server")
}
