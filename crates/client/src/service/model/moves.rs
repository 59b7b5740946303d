//! Moves one slot between two shards with the rules of `slots`. Each shard is one node, which `failover` justifies.

use slotkeeper_core::domain::{Epoch, Generation, ShardId, Version};
use stateright::{Checker as _, Model, Property};

use crate::service::slots::{Status, View};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Correct,
    /// The controller is restored once to its first topology.
    Restored,
    /// The controller accepts `done` from any mover.
    UnfencedCommit,
    /// The target takes each page for one of the newest claim that it knows.
    UnfencedWrite,
}

struct Moves {
    variant: Variant,
    claims_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Table {
    version: Version,
    owner: usize,
    is_moving: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Shard {
    table: usize,
    status: Status,
    /// Whether its records include every acknowledged write.
    is_current: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Next {
    Inspect,
    Export { target_holds: bool },
    WriteFirst,
    Freeze,
    WriteLast { is_current: bool },
    Commit,
    Nothing,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    tables: Vec<Table>,
    shards: [Shard; 2],
    /// The topology that each claim has created, and its mover's next step.
    movers: Vec<(Table, Next)>,
}

#[derive(Clone, Debug, PartialEq)]
enum Event {
    Claim,
    Expire,
    Restore,
    Learn(usize, usize),
    Write(usize),
    Step(usize),
}

impl World {
    fn newest(&self) -> Table {
        self.tables[self.tables.len() - 1]
    }

    fn publish(&mut self, owner: usize, is_moving: bool) {
        let mut version = self.newest().version;
        version.epoch.0 += 1;
        self.tables.push(Table { version, owner, is_moving });
    }

    fn view(&self, shard: usize) -> View {
        let Table { version, owner, is_moving } = self.tables[self.shards[shard].table];
        View { version, is_owner: owner == shard, is_moving }
    }

    fn serves(&self, shard: usize) -> bool {
        self.shards[shard].status == Status::Held && self.view(shard).is_owner
    }

    fn set(&mut self, shard: usize, status: Status) {
        let shard = &mut self.shards[shard];
        shard.is_current &= shard.status == status || shard.status.keeps_records(&status);
        shard.status = status;
    }

    fn step(&mut self, variant: Variant, claim: Table, next: Next) -> Option<Next> {
        let (source, target) = (claim.owner, 1 - claim.owner);
        let to = ShardId::new(["a", "b"][target]).unwrap();
        let shard = if matches!(next, Next::Export { .. } | Next::Freeze) { source } else { target };
        let (view, status, fence) = (self.view(shard), self.shards[shard].status.clone(), claim.version);
        let page_fence = if variant == Variant::UnfencedWrite { view.version } else { fence };
        Some(match next {
            Next::Inspect if view.version >= fence => Next::Export { target_holds: status == Status::Held },
            Next::Export { target_holds } => {
                self.set(source, status.export(view, fence, &to, target_holds).ok()?);
                if self.shards[source].status == Status::Held { Next::WriteFirst } else { Next::Commit }
            }
            Next::WriteFirst => {
                let status = if variant == Variant::UnfencedWrite { Status::Absent } else { status };
                self.set(target, status.receive(view, page_fence, 0, false).ok()?);
                Next::Freeze
            }
            Next::Freeze => {
                self.set(source, status.freeze(view, fence, &to).ok()?);
                Next::WriteLast { is_current: self.shards[source].is_current }
            }
            Next::WriteLast { is_current } => {
                self.set(target, status.receive(view, page_fence, 1, true).ok()?);
                self.shards[target].is_current = is_current;
                Next::Commit
            }
            Next::Commit if self.newest() == claim || variant == Variant::UnfencedCommit && self.newest().is_moving => {
                self.publish(target, false);
                Next::Nothing
            }
            _ => return None,
        })
    }
}

impl Model for Moves {
    type State = World;
    type Action = Event;

    fn init_states(&self) -> Vec<World> {
        let shards =
            [Status::Held, Status::Absent].map(|status| Shard { table: 0, is_current: status == Status::Held, status });
        vec![World {
            tables: vec![Table { version: Version::default(), owner: 0, is_moving: false }],
            shards,
            movers: vec![],
        }]
    }

    fn actions(&self, world: &World, events: &mut Vec<Event>) {
        if world.newest().is_moving {
            events.push(Event::Expire);
        } else if world.movers.len() < self.claims_max {
            events.push(Event::Claim);
        }
        if self.variant == Variant::Restored && world.newest().version.generation.0 == 0 {
            events.push(Event::Restore);
        }
        for shard in 0..2 {
            events.extend((world.shards[shard].table + 1..world.tables.len()).map(|table| Event::Learn(shard, table)));
            events.extend(world.serves(shard).then_some(Event::Write(shard)));
        }
        events.extend((0..world.movers.len()).map(Event::Step));
    }

    fn next_state(&self, world: &World, event: Event) -> Option<World> {
        let mut world = world.clone();
        match event {
            Event::Claim => {
                world.publish(world.newest().owner, true);
                world.movers.push((world.newest(), Next::Inspect));
            }
            Event::Expire => world.publish(world.newest().owner, false),
            Event::Restore => {
                let version = Version { generation: Generation(1), epoch: Epoch(0) };
                world.tables.push(Table { version, ..world.tables[0] });
            }
            Event::Learn(shard, table) => {
                world.shards[shard].table = table;
                world.set(shard, world.shards[shard].status.settle(world.view(shard)));
            }
            Event::Write(shard) => {
                world.shards[1 - shard].is_current = false;
                for (_, next) in &mut world.movers {
                    if let Next::WriteLast { is_current } = next {
                        *is_current = false;
                    }
                }
            }
            Event::Step(mover) => {
                let (claim, next) = world.movers[mover];
                world.movers[mover].1 = world.step(self.variant, claim, next)?;
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("safe", |_, world: &World| {
                let is_stale = |shard| world.serves(shard) && !world.shards[shard].is_current;
                let has_two_servers = world.serves(0) && world.serves(1);
                !has_two_servers && !(0..2).any(is_stale) && world.shards.iter().any(|shard| shard.is_current)
            }),
            Property::always("thaws and cleans up without a mover", |_, world: &World| {
                let Table { version, owner, is_moving } = world.newest();
                let is_known = world.shards.iter().all(|shard| shard.table + 1 == world.tables.len());
                let is_clean = world.serves(owner) && world.shards[1 - owner].status == Status::Absent;
                is_clean || is_moving || !is_known || version.generation.0 > 0
            }),
            Property::sometimes("commits twice", |_, world: &World| {
                world.movers.iter().filter(|(_, next)| *next == Next::Nothing).count() == 2
            }),
        ]
    }
}

#[test]
fn one_shard_serves_a_slot_and_has_every_write() {
    for variant in [Variant::Correct, Variant::Restored] {
        Moves { variant, claims_max: 3 }.checker().spawn_bfs().join().assert_properties();
    }
}

#[test]
fn moves_are_unsafe_without_fencing_numbers() {
    for variant in [Variant::UnfencedCommit, Variant::UnfencedWrite] {
        Moves { variant, claims_max: 2 }.checker().spawn_bfs().join().assert_any_discovery("safe");
    }
}
