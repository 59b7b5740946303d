//! Checks the design of `docs/reference/worker-protocol.md` on every interleaving of one slot and three workers.
//!
//! Two plans move the slot at any time. Workers skip versions, lag and restart, and their reports arrive late or
//! never. Timeouts and ejections are left out, because only fencing protects the data after them.

use std::collections::{HashMap, VecDeque};

const WORKERS: usize = 3;
const MOVES: u8 = 2;

/// A simplification of the protocol that the model must reject.
#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    AsksOnlyLastOwner,
    TrustsOldReport,
    StartsFromOldTopology,
    WaitsWhileWorking,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Topology {
    owner: usize,
    number: u8,
    /// For each worker that must release the slot, the version in which it has lost it.
    releasing: [Option<usize>; WORKERS],
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Worker {
    version: usize,
    /// The ownership number, from the start of the acquisition to the end of the release.
    works_as: Option<u8>,
    /// The version in a report on its way to the leader that does not list the slot.
    report: Option<usize>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    versions: Vec<Topology>,
    workers: [Worker; WORKERS],
}

impl World {
    fn latest(&self) -> Topology {
        *self.versions.last().unwrap()
    }

    fn list_moves(&self, flaw: Option<Flaw>) -> Vec<Self> {
        let old = self.latest();
        let mut worlds = Vec::new();
        // The same owner gets a new number too, as when its weight has been 0 in between.
        for owner in (0..WORKERS).filter(|_| old.number < MOVES) {
            let mut releasing = if flaw == Some(Flaw::AsksOnlyLastOwner) { [None; WORKERS] } else { old.releasing };
            releasing[old.owner] = Some(self.versions.len());
            let mut world = self.clone();
            world.versions.push(Topology { owner, number: old.number + 1, releasing });
            worlds.push(world);
        }
        worlds
    }

    fn list_restarts(&self, flaw: Option<Flaw>) -> Vec<Self> {
        let version = if flaw == Some(Flaw::StartsFromOldTopology) { 0 } else { self.versions.len() - 1 };
        let restart = |index: usize| self.with(index, Worker { version, works_as: None, ..self.workers[index] });
        (0..WORKERS).map(restart).collect()
    }

    /// Returns the steps of the workers and the leader, which must be enough to get the slot served.
    fn list_steps(&self, flaw: Option<Flaw>) -> Vec<Self> {
        let mut worlds = Vec::new();
        for (index, worker) in self.workers.into_iter().enumerate() {
            for version in worker.version + 1..self.versions.len() {
                worlds.push(self.with(index, Worker { version, ..worker }));
            }
            let seen = self.versions[worker.version];
            let is_held = seen.releasing.iter().any(Option::is_some);
            let wanted = (seen.owner == index && !is_held).then_some(seen.number);
            let keeps_working = flaw == Some(Flaw::WaitsWhileWorking) && seen.owner == index;
            match worker.works_as {
                None => {
                    worlds.push(self.with(index, Worker { works_as: wanted, ..worker }));
                    if self.latest().releasing[index].is_some() {
                        worlds.push(self.with(index, Worker { report: Some(worker.version), ..worker }));
                    }
                }
                number if number != wanted && !keeps_working => {
                    worlds.push(self.with(index, Worker { works_as: None, ..worker }));
                }
                Some(_) => {}
            }
            if let Some(reported) = worker.report {
                let mut world = self.with(index, Worker { report: None, ..worker });
                let mut topology = self.latest();
                let is_recent = |lost_in: &mut usize| reported >= *lost_in || flaw == Some(Flaw::TrustsOldReport);
                if topology.releasing[index].take_if(is_recent).is_some() {
                    world.versions.push(topology);
                }
                worlds.push(world);
            }
        }
        worlds
    }

    fn with(&self, index: usize, worker: Worker) -> Self {
        let mut world = self.clone();
        world.workers[index] = worker;
        world
    }

    fn is_served(&self) -> bool {
        self.workers[self.latest().owner].works_as == Some(self.latest().number)
    }
}

/// Returns the property that fails, if any.
fn check(flaw: Option<Flaw>) -> Result<(), &'static str> {
    let first = Topology { owner: 0, number: 0, releasing: [None; WORKERS] };
    let start = World { versions: vec![first], workers: [Worker::default(); WORKERS] };
    let mut ids = HashMap::from([(start.clone(), 0)]);
    let mut queue = VecDeque::from([start]);
    let mut predecessors = vec![Vec::new()];
    let mut served = Vec::new();
    while let Some(world) = queue.pop_front() {
        if world.workers.iter().filter(|worker| worker.works_as.is_some()).count() > 1 {
            return Err("two workers");
        }
        let id = ids[&world];
        if world.is_served() {
            served.push(id);
        }
        let steps = world.list_steps(flaw).into_iter().map(|next| (next, true));
        let events = world.list_moves(flaw).into_iter().chain(world.list_restarts(flaw)).map(|next| (next, false));
        for (next, is_step) in steps.chain(events) {
            let next_id = *ids.entry(next).or_insert_with_key(|next| {
                queue.push_back(next.clone());
                predecessors.push(Vec::new());
                predecessors.len() - 1
            });
            if is_step {
                predecessors[next_id].push(id);
            }
        }
    }
    let mut can_be_served = vec![false; ids.len()];
    while let Some(id) = served.pop() {
        if !std::mem::replace(&mut can_be_served[id], true) {
            served.extend(&predecessors[id]);
        }
    }
    if can_be_served.contains(&false) { Err("deadlock") } else { Ok(()) }
}

#[test]
fn slot_has_one_worker_at_most_and_can_always_get_one() {
    assert_eq!(check(None), Ok(()));
}

#[test]
fn model_finds_each_flaw() {
    assert_eq!(check(Some(Flaw::AsksOnlyLastOwner)), Err("two workers"));
    assert_eq!(check(Some(Flaw::TrustsOldReport)), Err("two workers"));
    assert_eq!(check(Some(Flaw::StartsFromOldTopology)), Err("two workers"));
    assert_eq!(check(Some(Flaw::WaitsWhileWorking)), Err("deadlock"));
}
