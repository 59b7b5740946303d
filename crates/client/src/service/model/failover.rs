//! Replicates one shard by the rules of `replication`, while its nodes are promoted, lost and joined.

use stateright::{Checker as _, Model, Property};

const NODES: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Correct,
    /// A primary answers without the confirmation of its replicas.
    Unconfirmed,
    /// A primary does not wait for a node that has a complete copy, but is not in its topology yet.
    ForgetsJoiner,
}

struct Failover {
    variant: Variant,
    nodes: usize,
    tables_max: usize,
}

/// Sets of nodes and of entries are bit masks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Table {
    primary: usize,
    members: u8,
    joining: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    table: usize,
    entries: u8,
    confirmed: u8,
    term: Option<usize>,
    /// The topology of the last claim whose copy the node has completed.
    copied: Option<usize>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    tables: Vec<Table>,
    nodes: [Node; NODES],
    writes: u8,
    acknowledged: u8,
}

#[derive(Clone, Debug, PartialEq)]
enum Event {
    Publish(Table),
    Learn(usize, usize),
    Append(usize),
    Replicate(usize, usize),
    Acknowledge(usize),
    Copy(usize, usize),
}

/// Returns whether `longer` is `shorter` with one later entry.
fn extends(longer: u8, shorter: u8) -> bool {
    longer > 0 && longer ^ (1 << longer.ilog2()) == shorter
}

impl World {
    fn accepts(&self, replica: usize, primary: usize) -> bool {
        let Node { term, table, .. } = self.nodes[primary];
        self.table_of(replica).primary == primary && self.nodes[replica].table >= term.unwrap_or(table)
    }

    fn table_of(&self, node: usize) -> Table {
        self.tables[self.nodes[node].table]
    }
}

impl Failover {
    fn list_followers(&self, world: &World, primary: usize) -> Vec<usize> {
        let (node, table) = (world.nodes[primary], world.table_of(primary));
        let joiner =
            table.joining.filter(|_| node.copied == Some(node.table) && self.variant != Variant::ForgetsJoiner);
        let members = (0..self.nodes).filter(|other| *other != primary && table.members & (1 << other) != 0);
        members.chain(joiner).filter(|_| self.variant != Variant::Unconfirmed).collect()
    }

    fn list_next_tables(&self, world: &World) -> Vec<Table> {
        let newest = world.tables.len() - 1;
        let Table { primary, members, joining } = world.tables[newest];
        let idle = Table { primary, members, joining: None };
        let mut tables = Vec::from_iter(joining.map(|_| idle));
        for node in (0..self.nodes).filter(|node| *node != primary) {
            if members & (1 << node) != 0 {
                tables.push(Table { primary: node, ..idle });
                tables.push(Table { primary: node, members: members ^ (1 << primary), ..idle });
                tables.push(Table { members: members ^ (1 << node), ..idle });
            } else if joining.is_none() {
                tables.push(Table { joining: Some(node), ..idle });
            } else if joining == Some(node) && world.nodes[primary].copied == Some(newest) {
                tables.push(Table { members: members | (1 << node), ..idle });
            }
        }
        tables
    }
}

impl Model for Failover {
    type State = World;
    type Action = Event;

    fn init_states(&self) -> Vec<World> {
        let tables = vec![Table { primary: 0, members: (1 << self.nodes) - 1, joining: None }];
        vec![World { tables, nodes: [Node::default(); NODES], writes: 0, acknowledged: 0 }]
    }

    fn actions(&self, world: &World, events: &mut Vec<Event>) {
        if world.tables.len() < self.tables_max {
            events.extend(self.list_next_tables(world).into_iter().map(Event::Publish));
        }
        for (id, node) in world.nodes.iter().enumerate().take(self.nodes) {
            events.extend((node.table + 1..world.tables.len()).map(|table| Event::Learn(id, table)));
            if world.table_of(id).primary != id {
                continue;
            }
            let followers = self.list_followers(world, id);
            let accepting = followers.iter().filter(|to| world.accepts(**to, id));
            events.extend(accepting.map(|to| Event::Replicate(id, *to)));
            if followers.iter().all(|follower| node.confirmed & (1 << follower) != 0) {
                events.push(Event::Acknowledge(id));
                events.extend((world.writes < 2).then_some(Event::Append(id)));
                let joiner = world.table_of(id).joining.filter(|to| world.nodes[*to].table == node.table);
                events.extend(joiner.filter(|_| node.copied != Some(node.table)).map(|to| Event::Copy(id, to)));
            }
        }
    }

    fn next_state(&self, world: &World, event: Event) -> Option<World> {
        let mut world = world.clone();
        let nodes = &mut world.nodes;
        match event {
            Event::Publish(table) => world.tables.push(table),
            Event::Learn(node, table) => {
                let followers = self.list_followers(&world, node);
                world.nodes[node].table = table;
                if self.list_followers(&world, node) != followers {
                    world.nodes[node] = Node { term: None, confirmed: 0, ..world.nodes[node] };
                }
            }
            Event::Append(node) => {
                nodes[node].entries |= 1 << world.writes;
                nodes[node].confirmed = 0;
                world.writes += 1;
            }
            Event::Replicate(from, to) => {
                nodes[from].term = nodes[from].term.or(Some(nodes[from].table));
                nodes[to] = Node { confirmed: 0, term: None, ..nodes[to] };
                if extends(nodes[to].entries, nodes[from].entries) {
                    nodes[from] = Node { entries: nodes[to].entries, confirmed: 0, ..nodes[from] };
                } else if nodes[from].entries == nodes[to].entries || extends(nodes[from].entries, nodes[to].entries) {
                    nodes[to].entries = nodes[from].entries;
                    nodes[from].confirmed |= 1 << to;
                }
            }
            Event::Acknowledge(node) => world.acknowledged |= nodes[node].entries,
            Event::Copy(from, to) => {
                nodes[to] = Node { entries: nodes[from].entries, confirmed: 0, term: None, ..nodes[to] };
                nodes[from] = Node { copied: Some(nodes[from].table), confirmed: 0, ..nodes[from] };
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("safe", |model: &Self, world: &World| {
                let can_answer = |id: usize| {
                    let confirms =
                        |to: usize| world.accepts(to, id) && world.nodes[to].entries == world.nodes[id].entries;
                    world.table_of(id).primary == id && model.list_followers(world, id).into_iter().all(confirms)
                };
                let members = world.tables[world.tables.len() - 1].members;
                let mut trusted = (0..model.nodes).filter(|id| can_answer(*id) || members & (1 << id) != 0);
                (0..model.nodes).filter(|id| can_answer(*id)).count() <= 1
                    && trusted.all(|id| world.nodes[id].entries & world.acknowledged == world.acknowledged)
            }),
            Property::always("members can catch up", |model: &Self, world: &World| {
                let Table { primary, members, .. } = world.tables[world.tables.len() - 1];
                let own = world.nodes[primary].entries;
                let mut others =
                    (0..model.nodes).filter(|id| members & (1 << id) != 0).map(|id| world.nodes[id].entries);
                others.all(|other| other == own || extends(other, own) || extends(own, other))
            }),
            Property::sometimes("a promoted replica acknowledges", |_, world: &World| {
                world.acknowledged & !world.nodes[0].entries != 0
            }),
        ]
    }
}

#[test]
fn one_node_answers_and_every_member_has_each_write() {
    for (nodes, tables_max) in [(2, 6), (3, 4)] {
        Failover { variant: Variant::Correct, nodes, tables_max }.checker().spawn_bfs().join().assert_properties();
    }
}

#[test]
fn failover_is_unsafe_without_each_confirmation() {
    for variant in [Variant::Unconfirmed, Variant::ForgetsJoiner] {
        Failover { variant, nodes: 2, tables_max: 4 }.checker().spawn_bfs().join().assert_any_discovery("safe");
    }
}
