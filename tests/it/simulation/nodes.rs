//! A model of the data nodes of cluster `default`, and a driver that migrates slots on them in durable steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use slotkeeper::controller::Controller;
use slotkeeper_core::domain::{ActionState, DriverKind, PlanId, ShardId, Slot, SlotTable};
use slotkeeper_driver::{Direction, DriverError, Job, Scripted};
use tokio::time::sleep;

use super::member::Machine;

/// Only every 96th slot is modelled, which is enough for each move to include some.
const SLOT_STRIDE: u16 = 96;

/// The data nodes, one per shard.
#[derive(Default)]
pub struct Nodes {
    /// Owner of each slot.
    serving: BTreeMap<u16, ShardId>,
    open: BTreeMap<u16, OpenSlot>,
    stored: BTreeMap<(u16, ShardId), BTreeSet<u64>>,
    /// Every key that was acknowledged, and its slot.
    keys: BTreeMap<u64, u16>,
    /// Commands from terms below this one are rejected.
    fence: u64,
    /// Term of the last accepted command.
    last_term: u64,
}

/// A slot that is MIGRATING at one node and IMPORTING at another.
#[derive(Clone, PartialEq, Eq)]
struct OpenSlot {
    plan: PlanId,
    from: ShardId,
    to: ShardId,
}

/// An action, reduced to the modelled slots.
#[derive(Clone)]
struct Move {
    term: u64,
    open: OpenSlot,
    slots: Vec<u16>,
}

enum NodeError {
    /// The command's term has been fenced.
    Fenced,
    /// An invariant was violated.
    Violation(String),
}

impl Nodes {
    /// Takes the initial slot owners from `table`. Does nothing once owners are set.
    pub fn initialize(&mut self, table: &SlotTable) {
        if self.serving.is_empty() {
            let slots = (0..=Slot::LAST.get()).step_by(usize::from(SLOT_STRIDE));
            let owned = |number| Some((number, table.owner(Slot::new(number).ok()?)?.clone()));
            self.serving = slots.filter_map(owned).collect();
        }
    }

    /// Writes a new key. In an open slot, the key goes to the importing node.
    pub fn write(&mut self, key: u64) {
        if let Some(slot) =
            self.serving.keys().nth(usize::try_from(key).expect("value fits") * 7 % self.serving.len().max(1)).copied()
        {
            let shard = self.open.get(&slot).map_or_else(|| &self.serving[&slot], |open| &open.to).clone();
            self.stored.entry((slot, shard)).or_default().insert(key);
            self.keys.insert(key, slot);
        }
    }

    /// Checks that each acknowledged key exists exactly once, on a node that serves its slot.
    pub fn check(&self) -> Result<(), String> {
        let mut found: BTreeMap<u64, u32> = BTreeMap::new();
        for ((slot, shard), keys) in &self.stored {
            let open = self.open.get(slot);
            let served = self.serving.get(slot) == Some(shard) || open.is_some_and(|open| open.to == *shard);
            if !served && !keys.is_empty() {
                return Err(format!("{} keys of slot {slot} are at {shard}, which does not serve it", keys.len()));
            }
            for key in keys {
                *found.entry(*key).or_default() += 1;
            }
        }
        match self.keys.keys().find(|key| found.get(key) != Some(&1)) {
            Some(key) => Err(format!("key {key} has {} copies", found.get(key).copied().unwrap_or_default())),
            None => Ok(()),
        }
    }

    /// Checks that a finished plan left no slot open.
    pub fn check_closed(&self, plan: &PlanId) -> Result<(), String> {
        match self.open.iter().find(|(_, open)| open.plan == *plan) {
            Some((slot, open)) => {
                Err(format!("{plan} has ended and slot {slot} is open from {} to {}", open.from, open.to))
            }
            None => Ok(()),
        }
    }

    /// Checks that no slot is open and that slot owners match `table`.
    pub fn check_matches_table(&self, table: &SlotTable) -> Result<(), String> {
        if let Some((slot, open)) = self.open.iter().next() {
            return Err(format!("slot {slot} is open for {} although no rollout is in progress", open.plan));
        }
        let differs =
            |(slot, shard): &(&u16, &ShardId)| table.owner(Slot::new(**slot).expect("a slot")) != Some(*shard);
        match self.serving.iter().find(differs) {
            Some((slot, shard)) => Err(format!("{shard} serves slot {slot} but does not own it in the table")),
            None => Ok(()),
        }
    }

    /// Number of acknowledged keys.
    pub fn keys(&self) -> u64 {
        self.keys.len() as u64
    }

    /// Accepts a command unless its term is fenced.
    fn admit(&mut self, term: u64) -> Result<(), NodeError> {
        if term < self.fence {
            return Err(NodeError::Fenced);
        }
        if term < self.last_term {
            let last_term = self.last_term;
            return Err(NodeError::Violation(format!("command from term {term} executed after term {last_term}")));
        }
        self.last_term = term;
        Ok(())
    }

    /// Fences earlier terms. Returns whether the move has not started yet.
    fn begin(&mut self, job: &Move) -> Result<bool, NodeError> {
        self.fence = self.fence.max(job.term);
        self.admit(job.term)?;
        let OpenSlot { from, .. } = &job.open;
        Ok(job.slots.iter().all(|slot| !self.open.contains_key(slot) && self.serving.get(slot) == Some(from)))
    }

    /// Opens the slots that have not moved yet. Slots opened by an earlier leader stay open.
    fn open(&mut self, job: &Move) -> Result<(), NodeError> {
        self.admit(job.term)?;
        for slot in &job.slots {
            let serving = &self.serving[slot];
            match self.open.get(slot) {
                Some(open) if *open != job.open => {
                    return Err(NodeError::Violation(format!("slot {slot} was left open by {}", open.plan)));
                }
                Some(_) => {}
                None if *serving == job.open.to => {}
                None if *serving == job.open.from => _ = self.open.insert(*slot, job.open.clone()),
                None => {
                    return Err(NodeError::Violation(format!(
                        "slot {slot} is being moved from {} but is owned by {serving}",
                        job.open.from
                    )));
                }
            }
        }
        Ok(())
    }

    /// Moves the keys of every second slot, or of all.
    fn migrate(&mut self, job: &Move, all: bool) -> Result<(), NodeError> {
        self.admit(job.term)?;
        for (number, slot) in job.slots.iter().enumerate() {
            if self.open.contains_key(slot) && (all || number % 2 == 0) {
                let keys = self.stored.remove(&(*slot, job.open.from.clone())).unwrap_or_default();
                self.stored.entry((*slot, job.open.to.clone())).or_default().extend(keys);
            }
        }
        Ok(())
    }

    /// Assigns the slots to the target and closes them.
    fn close(&mut self, job: &Move) -> Result<(), NodeError> {
        self.admit(job.term)?;
        for slot in &job.slots {
            if self.open.remove(slot).is_some() {
                self.serving.insert(*slot, job.open.to.clone());
            }
        }
        Ok(())
    }
}

/// Creates a member's driver. It checks that each action is committed, pauses between steps, and randomly fails
/// actions that have not started.
pub fn driver(machine: &Arc<Machine>, controller: Controller, seed: u64) -> Scripted {
    let (machine, rng) = (Arc::downgrade(machine), Mutex::new(SmallRng::seed_from_u64(seed ^ 0xd817_e500)));
    Scripted::new(DriverKind::Manual, move |job: &Job, _| {
        let (pause_ms, fails) = {
            let mut rng = rng.lock().unwrap();
            (rng.random_range(0..30), rng.random_bool(0.1))
        };
        let machine = machine.upgrade().expect("the member runs");
        let term = *controller.leading().borrow();
        expect_intent(&machine, &controller, job);
        let (job, controller) = (job.clone(), controller.clone());
        Box::pin(async move {
            let Some(term) = term else { return Err(DriverError::Retry("not the leader".into())) };
            let pause = Duration::from_millis(pause_ms);
            let migration = Move::from_job(&job, term);
            // Faults can occur at each pause between steps.
            let step = |step: fn(&mut Nodes, &Move) -> Result<(), NodeError>| {
                let mut oracle = machine.oracle.lock().unwrap();
                oracle.check_acting_term(machine.number, term, *controller.leading().borrow());
                step(&mut oracle.nodes, &migration)
                    .map_err(|error| to_driver_error(error, |message| oracle.violation(message)))
            };
            sleep(pause).await;
            let untouched = {
                let mut oracle = machine.oracle.lock().unwrap();
                oracle.nodes.initialize(&job.topology.table);
                oracle
                    .nodes
                    .begin(&migration)
                    .map_err(|error| to_driver_error(error, |message| oracle.violation(message)))?
            };
            if fails && untouched {
                return Err(DriverError::Retry("injected failure".into()));
            }
            step(Nodes::open)?;
            sleep(pause).await;
            step(|nodes, migration| nodes.migrate(migration, false))?;
            sleep(pause).await;
            step(|nodes, migration| nodes.migrate(migration, true))?;
            step(Nodes::close)?;
            machine.oracle.lock().unwrap().record_execution(&job.plan, job.action.id, job.direction);
            Ok(())
        })
    })
}

impl Move {
    fn from_job(job: &Job, term: u64) -> Self {
        let kind = &job.action.kind;
        let end = |end: Option<&ShardId>| end.expect("the plans of these tests only move slots").clone();
        let (source, target) = (end(kind.source()), end(kind.target()));
        let (from, to) = match job.direction {
            Direction::Forward => (source, target),
            Direction::Back => (target, source),
        };
        let numbers = kind.ranges().iter().flat_map(|range| range.slots()).map(Slot::get);
        let slots = numbers.filter(|number| number.is_multiple_of(SLOT_STRIDE)).collect();
        Self { term, open: OpenSlot { plan: job.plan.clone(), from, to }, slots }
    }
}

fn to_driver_error(error: NodeError, violation: impl FnOnce(String)) -> DriverError {
    match error {
        NodeError::Fenced => DriverError::Retry("fenced by a later term".into()),
        NodeError::Violation(message) => {
            violation(message.clone());
            DriverError::Pause(message.into())
        }
    }
}

/// Checks that the intent was committed before the driver was called. A deposed leader may call late, but never early.
fn expect_intent(machine: &Machine, controller: &Controller, job: &Job) {
    let found = controller
        .cluster(&job.cluster)
        .ok()
        .and_then(|cluster| cluster.plans.get(&job.plan)?.rollout.as_ref()?.state_of(job.action.id));
    let committed = match job.direction {
        Direction::Forward => found.is_some(),
        Direction::Back => matches!(found, Some(ActionState::Reverting | ActionState::Reverted)),
    };
    if !committed {
        let message = format!("driver called for {} {:?} in state {found:?}", job.action.id, job.direction);
        machine.oracle.lock().unwrap().violation(message);
    }
}
