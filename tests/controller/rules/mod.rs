//! The ten rules that judge a run. They come from the docs, and read only the API, the notifications and the model.
//!
//! | Rule | What must hold | Module |
//! |---|---|---|
//! | 1 | Nothing happens that an approval or a documented policy did not cover | `approvals`, `copies` |
//! | 2 | Windows and rates are obeyed, and a rollout counts only what it has done | `limits`, `results` |
//! | 3 | After `done`, the request holds. A failure has a cause, and a rollback leaves nothing | `results` |
//! | 4 | No key disappears without a report that names its shard or its slots | `announcements` |
//! | 5 | A request in another order is the same request, and a retry is applied once | `World::repeat`, `retries` |
//! | 6 | Topologies are valid and rare, numbers only rise, a slot has one worker and a true history, and nothing panics | `topology`, `history`, `leases`, `movers`, `hand_overs` |
//! | 7 | What a request waits for exists and can move. A needed person is told | `waits`, `leases`, `hand_overs` |
//! | 8 | An outage and the loss of a last replica are announced in 90 s, and nothing twice | `announcements` |
//! | 9 | A problem gets its plan in two minutes, and a plan that ends an outage starts in 30 s | `healing` |
//! | 10 | Once the faults stop, every request ends, the newest list holds, and the cluster is healthy | `healing` |
//!
//! The name of a violation says what was seen and in which situation, but has no IDs or numbers. Runs that fail for
//! the same reason thus have the same name. `breaches` lists what the rules report, and `exemptions` what they let
//! pass.

mod announcements;
mod approvals;
mod breaches;
mod copies;
mod exemptions;
mod hand_overs;
mod healing;
mod history;
mod leases;
mod limits;
mod results;
mod topology;
mod waits;

use std::collections::{BTreeMap, BTreeSet};

use self::announcements::Announcements;
use self::approvals::Approvals;
pub use self::breaches::Breach;
use self::copies::Copies;
pub use self::exemptions::Exemption;
use self::healing::Healing;
use self::leases::Leases;
use self::limits::Limits;
use self::results::Results;
use self::topology::Topologies;
use self::waits::Waits;
use crate::api::Node;
use crate::member::Notification;
use crate::model::{Link, ServerNumber};
use crate::records::Records;
use crate::timeline::DriverName;
use crate::world::World;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: u8,
    pub name: String,
    pub detail: String,
    pub at_s: u64,
}

pub struct Rules {
    approvals: Approvals,
    copies: Copies,
    limits: Limits,
    leases: Leases,
    results: Results,
    topologies: Topologies,
    waits: Waits,
    announcements: Announcements,
    healing: Healing,
    late_workers: BTreeSet<ServerNumber>,
    deadlines: Deadlines,
    /// What the log last said about each plan.
    descriptions: BTreeMap<String, String>,
}

impl Rules {
    pub fn new(world: &World) -> Self {
        Self {
            approvals: Approvals::new(world),
            copies: Copies::default(),
            limits: Limits::default(),
            leases: Leases::default(),
            results: Results::default(),
            topologies: Topologies::new(world),
            waits: Waits::default(),
            announcements: Announcements::default(),
            healing: Healing::default(),
            late_workers: BTreeSet::new(),
            deadlines: Deadlines::default(),
            descriptions: BTreeMap::new(),
        }
    }

    /// Judges what the API shows after a log entry. `updated` has the plans that can have changed.
    pub fn judge_records(&mut self, world: &World, updated: &[String]) {
        let records = world.records();
        self.limits.note_time(world);
        for record in updated.iter().map(|id| &records.plans[id]) {
            world.cover("plan", &record.plan.state.name);
            if let Some(reason) = &record.plan.state.reason {
                world.cover("reason", reason);
            }
            world.cover("wait", record.outcome.wait_code());
            let description = record.describe();
            if self.descriptions.get(&record.plan.id) != Some(&description) {
                world.log(&format!("  {description}"));
                self.descriptions.insert(record.plan.id.clone(), description);
            }
            self.approvals.judge_plan(world, record);
            self.copies.note_plan(record, self.approvals.is_approved(&record.plan));
            self.limits.judge_plan(world, record);
            self.results.judge_plan(world, record);
            self.waits.judge_plan(world, record);
            self.announcements.note_plan(world, record);
            self.healing.judge_plan(world, record);
        }
        self.approvals.judge_servers(world);
        self.copies.judge(world);
        self.results.judge_answers(world);
        self.topologies.judge(world);
    }

    pub fn judge_notification(&mut self, world: &World, notification: &Notification) {
        approvals::judge_notification(world, notification);
        self.announcements.judge_notification(world, notification);
    }

    /// Judges the states that may last only for some time.
    pub fn judge_deadlines(&mut self, world: &World) {
        self.deadlines.begin_round(world.clock.awake_s());
        self.limits.note_time(world);
        self.limits.judge_requests(world);
        self.leases.judge(world, &mut self.deadlines);
        hand_overs::judge(world, &mut self.deadlines, &mut self.late_workers);
        self.waits.judge(world, &mut self.deadlines);
        self.announcements.judge(world, &mut self.deadlines);
        self.healing.judge(world, &mut self.deadlines);
    }

    /// Returns whether a state lasts that will become a violation. The clock must not skip then.
    pub const fn has_open_deadline(&self) -> bool {
        self.deadlines.is_any_open
    }

    pub fn is_at_rest(world: &World) -> bool {
        healing::is_at_rest(world)
    }

    pub fn judge_end(world: &World) {
        healing::judge_end(world);
    }

    pub async fn judge_history(world: &World) {
        history::judge(world).await;
    }
}

/// Measures for how long states have lasted without a break.
#[derive(Default)]
struct Deadlines {
    now_s: u64,
    /// Since when each state of this round has lasted.
    current: BTreeMap<String, u64>,
    previous: BTreeMap<String, u64>,
    is_any_open: bool,
}

impl Deadlines {
    fn begin_round(&mut self, now_s: u64) {
        self.now_s = now_s;
        self.previous = std::mem::take(&mut self.current);
        self.is_any_open = false;
    }

    /// Notes that `state` holds in this round, and returns whether it has for more than `limit_s`.
    fn is_overdue(&mut self, state: String, limit_s: u64) -> bool {
        let since_s = self.previous.get(&state).copied().unwrap_or(self.now_s);
        self.current.insert(state, since_s);
        let is_overdue = self.now_s > since_s + limit_s;
        self.is_any_open |= !is_overdue;
        is_overdue
    }
}

/// Returns the addresses of the primaries that have slots and do not serve them.
fn list_outages(world: &World) -> Vec<String> {
    let records = world.records();
    let model = world.servers.read();
    if model.serves_all_slots() {
        return Vec::new();
    }
    let owners = records.shards.iter().filter(|shard| !shard.ranges.is_empty());
    let primaries = owners.map(|shard| records.find_node(&shard.primary));
    primaries.filter(|node| !model.runs_node(&node.id, &node.address)).map(|node| node.address.clone()).collect()
}

/// Returns whether a server replies for at most half of the primaries with slots.
fn is_view_partial(world: &World) -> bool {
    let records = world.records();
    let model = world.servers.read();
    let owners = records.shards.iter().filter(|shard| !shard.ranges.is_empty());
    let reached = owners.clone().filter(|shard| model.answers(&records.find_node(&shard.primary).address));
    2 * reached.count() <= owners.count()
}

/// Returns whether the server of `node` is down, has another ID or address, has left the cluster or receives a copy.
fn is_in_trouble(world: &World, node: &Node) -> bool {
    let model = world.servers.read();
    let Some(server) = node.server() else { return true };
    let has_left = world.setup.driver == DriverName::Redis && !node.unjoined && model.is_unused(server);
    let is_copying = matches!(model.server(server).link, Link::Copying { .. });
    has_left || is_copying || !model.answers(&node.address) || !model.runs_node(&node.id, &node.address)
}

/// Returns whether `text` has `name` as a whole word, so that `shard-10` does not count as `shard-1`.
fn has_word(text: &str, name: &str) -> bool {
    text.match_indices(name).any(|(at, _)| !text[at + name.len()..].starts_with(char::is_alphanumeric))
}

/// Returns whether `text` names the shard or one of its nodes.
fn names_shard(records: &Records, shard: &str, text: &str) -> bool {
    let mut nodes = records.nodes.iter().filter(|node| node.shard == shard);
    has_word(text, shard) || nodes.any(|node| has_word(text, &node.address) || has_word(text, &node.id))
}
