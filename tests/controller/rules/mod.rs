//! The ten rules that judge a run. They come from the docs, and read only the API, the notifications and the model.
//!
//! | Rule | What must hold | Module |
//! |---|---|---|
//! | 1 | Nothing happens that an approval or a documented policy did not cover | `approvals`, `copies` |
//! | 2 | What a plan shows is what happens: its limits, its window and its counts | `results` |
//! | 3 | After `done`, the request holds. After a rollback, nothing that it added is in service | `results` |
//! | 4 | No key disappears without a report that names its shard or its slots | `announcements` |
//! | 5 | A request with its lists in another order is the same request | `World::repeat` |
//! | 6 | Every topology is valid, ownership numbers only rise, and nothing panics | `topology` |
//! | 7 | What a request waits for exists and can move. A wait for a person has been announced | `waits` |
//! | 8 | An outage and the loss of a last replica are announced in 90 s, and nothing twice | `announcements` |
//! | 9 | A problem gets its plan in two minutes, and a plan that ends an outage starts in 30 s | `healing` |
//! | 10 | Once the faults stop, every request ends, the newest list holds, and the cluster is healthy | `healing` |
//!
//! The name of a violation says what was seen and in which situation, but has no IDs or numbers. Runs that fail for
//! the same reason thus have the same name.

mod announcements;
mod approvals;
mod copies;
mod healing;
mod results;
mod topology;
mod waits;

use std::collections::BTreeMap;

use self::announcements::Announcements;
use self::approvals::Approvals;
use self::copies::Copies;
use self::healing::Healing;
use self::results::Results;
use self::topology::Topologies;
use self::waits::Waits;
use crate::member::Notification;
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
    results: Results,
    topologies: Topologies,
    waits: Waits,
    announcements: Announcements,
    healing: Healing,
    deadlines: Deadlines,
    /// What the log last said about each plan.
    descriptions: BTreeMap<String, String>,
}

impl Rules {
    pub fn new(world: &World) -> Self {
        Self {
            approvals: Approvals::new(world),
            copies: Copies::default(),
            results: Results::default(),
            topologies: Topologies::new(world),
            waits: Waits::default(),
            announcements: Announcements::default(),
            healing: Healing::default(),
            deadlines: Deadlines::default(),
            descriptions: BTreeMap::new(),
        }
    }

    /// Judges what the API shows after a log entry. `updated` has the plans that can have changed.
    pub fn judge_records(&mut self, world: &World, updated: &[String]) {
        let records = world.records();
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
