//! Draws a setup and its events from a seed.
//!
//! A seed chooses a few kinds of event, which then happen often. That finds more than a thin mix of all kinds: see
//! "Swarm Testing" by Groce and others (ISSTA 2012). Each event is drawn when it is due, from the cluster as it is
//! then. It tends to concern the shard of the event before it, because faults show where two changes meet.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use strum::VariantArray;

use crate::api::Node;
use crate::clock::{DAY_S, HOUR_S};
use crate::model::{CopySpeed, Power, Return, ServerNumber, find_number};
use crate::records::PlanRecord;
use crate::timeline::{Departure, DriverName, Event, Healing, MoverFault, Person, Query, Setup, Verb};
use crate::world::{Answer, World};

const EVENTS_MIN: usize = 30;
const DURATION_MIN_S: u64 = 3 * DAY_S;
const SPARES_FOR_ON_CALL: usize = 8;
const CLOCK_STEPS_S: [i64; 4] = [20, 45, 3600, 26 * 3600];
const WINDOWS: [&str; 3] = ["mon-sun 02:00-04:00", "mon-fri 20:00-23:00", "thu 02:00-04:00"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
enum Kind {
    // Requests.
    AddShard,
    AddReplica,
    Replace,
    Drain,
    GiveUp,
    Resize,
    Rebalance,
    Switchover,
    Repair,
    Undo,
    List,
    // Other things that people do.
    Steer,
    Maintenance,
    Policy,
    ReviewerLeaves,
    // Faults.
    Crash,
    Restart,
    Copies,
    Fill,
    DropUser,
    OtherTool,
    Election,
    LoseReply,
    StepClock,
    Suspend,
    Mover,
}

impl Kind {
    fn is_request(self) -> bool {
        self < Self::Steer
    }

    /// Returns how likely a seed with `driver` is to have this kind.
    const fn weigh(self, driver: DriverName) -> f64 {
        match (self, driver) {
            (Self::Steer | Self::Crash | Self::Restart, _) | (Self::List, DriverName::None) => 0.6,
            (Self::Mover, DriverName::Manual) => 0.9,
            (Self::GiveUp | Self::AddShard | Self::Resize, _) => 0.45,
            (
                Self::Repair | Self::Copies | Self::Fill | Self::DropUser | Self::OtherTool,
                DriverName::Cache | DriverName::Manual,
            )
            | (Self::Mover, _)
            | (Self::Suspend | Self::Maintenance, DriverName::Manual)
            | (
                Self::Repair
                | Self::Copies
                | Self::Fill
                | Self::DropUser
                | Self::OtherTool
                | Self::Maintenance
                | Self::Switchover
                | Self::AddReplica,
                DriverName::None,
            ) => 0.0,
            (Self::DropUser | Self::Undo | Self::Repair | Self::Election | Self::ReviewerLeaves, _) => 0.12,
            _ => 0.25,
        }
    }
}

pub struct Generator {
    pub setup: Setup,
    /// When the next event is due, or `None` after the last.
    pub next_at_s: Option<u64>,
    random: StdRng,
    kinds: Vec<Kind>,
    verbs: Vec<Verb>,
    events_left: usize,
    /// How likely a request is to start on approval.
    start_chance: f64,
    /// A server that the last event has concerned.
    focus: ServerNumber,
    /// The event that belongs right after the last one, such as the stop of a worker that a deploy has replaced.
    sequel: Option<Event>,
    requests: usize,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let setup = draw_setup(&mut random);
        let mut kinds: Vec<Kind> = Vec::new();
        while kinds.iter().filter(|kind| kind.is_request()).count() < 2 {
            kinds = Kind::VARIANTS.to_vec();
            kinds.retain(|kind| random.random_bool(kind.weigh(setup.driver)));
        }
        let mut verbs = vec![Verb::Start, Verb::Refresh, Verb::Repeat, Verb::Withdraw, Verb::Reject];
        verbs.extend([Verb::Pause, Verb::Resume, Verb::Throttle, Verb::Abort, Verb::Rollback]);
        verbs.shuffle(&mut random);
        verbs.truncate(5);
        Self {
            next_at_s: Some(random.random_range(60..DAY_S)),
            events_left: random.random_range(EVENTS_MIN..EVENTS_MIN + 10),
            start_chance: *[1.0, 1.0, 0.9, 0.6].choose(&mut random).unwrap(),
            setup,
            random,
            kinds,
            verbs,
            focus: 1,
            sequel: None,
            requests: 0,
        }
    }

    /// Draws the event that is due now, and the time of the next one.
    pub fn draw_event(&mut self, world: &World) -> Event {
        let at_s = self.next_at_s.expect("an event is due");
        if self.events_left == 0 {
            self.next_at_s = None;
            return Event::Wait;
        }
        self.events_left -= 1;
        let mut event = self.sequel.take();
        // Some kinds do not apply at the moment, such as the rollback of a request before there is one.
        for _ in 0..20 {
            if event.is_none() {
                let kind = self.pick(&self.kinds.clone());
                event = self.draw_kind(world, kind);
            }
        }
        let is_moving = world.records().list_unfinished().any(PlanRecord::is_progressing);
        let is_busy = is_moving || matches!(event, Some(Event::Request { .. }));
        let next_at_s = at_s + self.draw_gap_s(at_s, is_busy);
        self.next_at_s = Some(if self.events_left == 0 { next_at_s.max(DURATION_MIN_S) } else { next_at_s });
        event.unwrap_or(Event::Election)
    }

    /// Events come in bursts, with hours between them. Some bursts begin just before a window opens or closes.
    /// A burst goes on for longer while the controller `is_busy`.
    fn draw_gap_s(&mut self, now_s: u64, is_busy: bool) -> u64 {
        if self.sequel.is_some() || (is_busy && self.chance(0.7)) {
            return self.random.random_range(1..20);
        }
        match self.random.random_range(0..100) {
            0..40 => self.random.random_range(1..15),
            40..72 => self.random.random_range(15..90),
            72..82 => self.random.random_range(120..HOUR_S),
            82..94 => self.random.random_range(HOUR_S..30 * HOUR_S),
            _ => {
                let boundary_s = self.pick(&[2, 4, 20, 23]) * HOUR_S - 40;
                1 + (boundary_s + DAY_S - now_s % DAY_S) % DAY_S
            }
        }
    }

    fn pick<T: Clone>(&mut self, options: &[T]) -> T {
        options.choose(&mut self.random).expect("there are options").clone()
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability)
    }

    /// Picks a node that is `wanted`, and prefers the shard of the last event.
    fn pick_node(&mut self, world: &World, is_wanted: impl Fn(&Node) -> bool) -> Option<Node> {
        let records = world.records();
        let mut nodes: Vec<&Node> =
            records.nodes.iter().filter(|node| node.server().is_some() && is_wanted(node)).collect();
        let focus = records.nodes.iter().find(|node| node.server() == Some(self.focus));
        let is_near = |node: &&Node| focus.is_some_and(|focus| focus.shard == node.shard);
        if nodes.iter().any(is_near) && self.chance(0.5) {
            nodes.retain(is_near);
        }
        let node = *nodes.choose(&mut self.random)?;
        self.focus = node.server()?;
        Some(node.clone())
    }

    fn pick_primary(&mut self, world: &World) -> Option<Node> {
        self.pick_node(world, |node| node.role == "primary")
    }

    fn pick_server(&mut self, world: &World) -> Option<ServerNumber> {
        self.pick_node(world, |_| true)?.server()
    }

    /// Returns the addresses of `count` servers that nothing uses.
    fn pick_spares(&mut self, world: &World, count: usize) -> Option<Vec<String>> {
        let mut spares = world.list_spares();
        if spares.len() < count + SPARES_FOR_ON_CALL {
            return None;
        }
        spares.truncate(count);
        self.focus = find_number(&spares[0])?;
        Some(spares)
    }

    fn draw_kind(&mut self, world: &World, kind: Kind) -> Option<Event> {
        Some(match kind {
            Kind::List => self.draw_list(world)?,
            Kind::Steer => self.draw_steering(world)?,
            Kind::Maintenance => {
                let leaves = [Departure::Never, Departure::Never, Departure::AfterFirstCall, Departure::AfterRestart];
                Event::Maintenance { server: self.pick_server(world)?, leaves: self.pick(&leaves) }
            }
            Kind::Policy => {
                let patch = self.draw_policy();
                // Someone lifts the windows for a moment.
                let windows = &world.records().cluster.policy.limits.windows;
                if patch["limits"]["windows"] == json!([]) && self.chance(0.5) {
                    self.sequel = Some(Event::Policy { patch: json!({"limits": {"windows": windows}}) });
                }
                Event::Policy { patch }
            }
            Kind::ReviewerLeaves => Event::ReviewerLeaves { for_s: self.pick(&[600, 8 * HOUR_S, 2 * DAY_S]) },
            Kind::Crash | Kind::Restart => self.draw_stop(world, kind)?,
            Kind::Copies => {
                Event::Copies { speed: self.pick(&[CopySpeed::Quick, CopySpeed::Slow, CopySpeed::Failing]) }
            }
            Kind::Fill => Event::Fill { server: self.pick_primary(world)?.server()? },
            Kind::DropUser => Event::DropUser { server: self.pick_server(world)? },
            Kind::OtherTool => {
                let server = self.pick_primary(world)?.server()?;
                let to = self.pick_node(world, |node| node.server() != Some(server))?;
                match (to.role.as_str(), to.server()?) {
                    ("replica", server) => Event::RemoveReplica { server },
                    (_, to) if self.chance(0.5) => Event::OpenSlot { server, to },
                    (_, to) => Event::MoveSlot { server, to },
                }
            }
            Kind::Election => Event::Election,
            Kind::LoseReply => {
                self.sequel = self.draw_write(world);
                Event::LoseReply {
                    after_ms: self.pick(&[1, 3, 5, 7, 9, 9000, 9000, 9000]),
                    retry_s: self.pick(&[1, 20, 600]),
                }
            }
            Kind::StepClock => Event::StepClock { by_s: self.pick(&[-1, 1]) * self.pick(&CLOCK_STEPS_S) },
            Kind::Suspend => {
                let during = self.pick(&[Query::Any, Query::Verification]);
                if during == Query::Verification {
                    self.sequel = self.draw_write(world);
                }
                Event::Suspend { during, for_s: self.pick(&[5, 40, 600]) }
            }
            Kind::Mover => {
                let faults =
                    [MoverFault::Fails, MoverFault::GivesUp, MoverFault::Lingers, MoverFault::Dies, MoverFault::Dies];
                self.sequel = self.draw_write(world);
                Event::Mover { fault: self.pick(&faults), for_s: self.pick(&[10, 90, HOUR_S]) }
            }
            _ => self.draw_request(world, kind)?,
        })
    }

    /// Draws something that a person sends, for a fault that needs work to meet.
    fn draw_write(&mut self, world: &World) -> Option<Event> {
        let mut kinds = self.kinds.clone();
        kinds.retain(|kind| kind.is_request() || matches!(kind, Kind::Steer | Kind::Policy));
        let kind = self.pick(&kinds);
        self.draw_kind(world, kind)
    }

    fn draw_stop(&mut self, world: &World, kind: Kind) -> Option<Event> {
        let server = self.pick_node(world, |node| world.servers.read().answers(&node.address))?.server()?;
        let for_s = if kind == Kind::Crash { self.pick(&[300, HOUR_S, 2 * DAY_S]) } else { self.pick(&[2, 5, 25, 60]) };
        let returns = match self.setup.driver {
            DriverName::Redis => {
                self.pick(&[Return::WithFiles, Return::WithFiles, Return::Moved, Return::WithoutKeys, Return::Empty])
            }
            DriverName::Cache | DriverName::Manual | DriverName::None => Return::Empty,
        };
        if self.setup.driver == DriverName::None && self.chance(0.4) {
            return Some(Event::Terminate { server, for_s });
        }
        // Someone who gives up dead servers often does so at once.
        if kind == Kind::Crash && self.kinds.contains(&Kind::GiveUp) && self.chance(0.6) {
            let address = world.servers.read().server(server).address.to_string();
            let body = self.draw_give_up(world, &address);
            self.sequel = Some(self.name_request(Person::Bob, body));
        }
        Some(Event::Stop { server, power: self.pick(&[Power::Refusing, Power::Silent]), for_s, returns })
    }

    fn draw_steering(&mut self, world: &World) -> Option<Event> {
        let records = world.records();
        let is_unfinished = self.chance(0.95);
        let mut requests = list_requests(world, is_unfinished);
        if let Some(record) = records.list_unfinished().filter(|record| record.plan.is_by_leader()).last() {
            requests.push(("leader".to_owned(), Person::OnCall, record.plan.id.clone()));
        }
        let has_rollout = |(.., plan): &(String, Person, String)| records.plans[plan].rollout.is_some();
        if requests.iter().any(has_rollout) && self.chance(0.7) {
            requests.retain(has_rollout);
        }
        let (request, _, plan) = requests.choose(&mut self.random)?.clone();
        let record = &records.plans[&plan];
        let mut verbs = match &record.rollout {
            // Sometimes the verb does not fit the state.
            _ if self.chance(0.1) => self.verbs.clone(),
            Some(rollout) if rollout.is_paused() => vec![Verb::Resume, Verb::Abort, Verb::Rollback, Verb::Repeat],
            Some(_) => vec![Verb::Pause, Verb::Throttle, Verb::Abort, Verb::Rollback, Verb::Repeat],
            None => vec![Verb::Refresh, Verb::Withdraw, Verb::Reject, Verb::Repeat],
        };
        verbs.retain(|verb| self.verbs.contains(verb));
        if record.rollout.is_none() && !record.outcome.plan.starts_on_approval {
            verbs.push(Verb::Start);
        }
        Some(Event::Steer { verb: *verbs.choose(&mut self.random)?, request })
    }

    fn draw_policy(&mut self) -> Value {
        match self.random.random_range(0..5) {
            0 => json!({"healing": self.pick(&[Healing::Report, Healing::Propose, Healing::Automatic])}),
            1 => json!({"limits": {"windows": []}}),
            _ => json!({"limits": {"windows": [self.pick(&WINDOWS)]}}),
        }
    }

    /// The autoscaler's list grows, shrinks, returns to the present servers, or replaces a server as a deploy does.
    fn draw_list(&mut self, world: &World) -> Option<Event> {
        let group = 1 + self.setup.replicas;
        let records = world.records();
        let mut nodes: Vec<String> =
            records.nodes.iter().filter(|node| node.server().is_some()).map(|node| node.address.clone()).collect();
        match self.random.random_range(0..4) {
            0 => nodes.extend(self.pick_spares(world, group)?),
            1 if records.shards.len() > 2 => {
                let shard = self.pick_primary(world)?.shard;
                nodes.retain(|address| records.find_node_at(address).is_some_and(|node| node.shard != shard));
            }
            2 => {
                let old = self.pick_node(world, |_| true)?;
                nodes.retain(|address| *address != old.address);
                nodes.extend(self.pick_spares(world, 1)?);
                if self.setup.driver == DriverName::None {
                    let server = old.server()?;
                    self.sequel =
                        Some(Event::Stop { server, power: Power::Silent, for_s: HOUR_S, returns: Return::Empty });
                }
            }
            _ => {}
        }
        let mut desired = json!({"nodes": nodes, "prune": true});
        if self.setup.replicas > 0 {
            desired["replicas"] = json!(self.setup.replicas);
        }
        Some(self.name_request(Person::Autoscaler, json!({"desired": desired})))
    }

    fn draw_request(&mut self, world: &World, kind: Kind) -> Option<Event> {
        let mut body = self.draw_change(world, kind)?;
        // A request can make several changes at once.
        let combinable = [Kind::AddShard, Kind::AddReplica, Kind::Drain, Kind::Resize];
        let other = self.pick(&combinable);
        if combinable.contains(&kind) && self.kinds.contains(&other) && self.chance(0.6) {
            for (field, value) in self.draw_change(world, other)?.as_object()? {
                if body.get("move_slots").is_none() && field != "move_slots" && body.get(field).is_none() {
                    body[field] = value.clone();
                }
            }
        }
        // A rate is refused for movers and for the slots of a lost shard, so few such requests name one.
        let is_paced = self.setup.driver != DriverName::Manual && kind != Kind::GiveUp;
        if self.setup.driver != DriverName::None && self.chance(if is_paced { 0.6 } else { 0.1 }) {
            body["limits"] = json!({"slots_per_second": self.pick(&[30, 100])});
        }
        if self.kinds.contains(&Kind::Policy) && self.chance(0.15) {
            body["limits"]["windows"] = json!([self.pick(&WINDOWS)]);
        }
        let mut by = self.pick(&[Person::Ann, Person::Bob]);
        if self.kinds.contains(&Kind::Undo)
            && self.chance(0.3)
            && let Some((name, author, _)) = list_requests(world, true).choose(&mut self.random)
            && *author != Person::Autoscaler
        {
            body["replaces"] = json!(name);
            by = *author;
        }
        Some(self.name_request(by, body))
    }

    fn name_request(&mut self, by: Person, mut body: Value) -> Event {
        self.requests += 1;
        if by == Person::Autoscaler || self.chance(self.start_chance) {
            body["start"] = json!(true);
        }
        Event::Request { by, name: format!("r{}", self.requests), body }
    }

    fn draw_change(&mut self, world: &World, kind: Kind) -> Option<Value> {
        Some(match kind {
            Kind::AddShard => {
                let count = if self.chance(0.85) { 1 + self.setup.replicas } else { 1 };
                let spares = self.pick_spares(world, count)?;
                let mut add = vec![json!({"address": spares[0]})];
                add.extend(spares[1..].iter().map(|replica| json!({"address": replica, "replica_of": spares[0]})));
                if self.chance(0.2) {
                    add[0]["weight"] = json!(self.pick(&[0, 2]));
                }
                json!({"add": add})
            }
            Kind::AddReplica => {
                let spare = self.pick_spares(world, 1)?.remove(0);
                json!({"add": [{"address": spare, "replica_of": self.pick_primary(world)?.address}]})
            }
            Kind::Replace => {
                let spare = self.pick_spares(world, 1)?.remove(0);
                let old = self.pick_node(world, |_| true)?.address;
                let new = if self.setup.driver == DriverName::None {
                    json!(spare)
                } else {
                    json!({"address": spare, "replica_of": old})
                };
                json!({"add": [new], "drain": [old]})
            }
            Kind::Drain => self.draw_drain(world)?,
            Kind::GiveUp => {
                // An operator can be wrong about a server.
                let is_mistake = self.chance(0.1);
                let node = self.pick_node(world, |node| is_mistake || !world.servers.read().answers(&node.address))?;
                self.draw_give_up(world, &node.address)
            }
            Kind::Resize => self.draw_resize(world)?,
            Kind::Rebalance if self.setup.driver == DriverName::Redis => {
                json!({"rebalance": {"by": self.pick(&["slots", "keys", "memory"])}})
            }
            Kind::Rebalance => json!({"rebalance": {"by": "slots"}}),
            Kind::Switchover if self.chance(0.1) => json!({"balance_primaries": true}),
            Kind::Switchover => {
                let replica = self.pick_node(world, |node| node.role == "replica")?.address;
                json!({"switchover": {"shard": replica, "to": replica}})
            }
            Kind::Repair => json!({"repair": true, "discard_stray_keys": self.chance(0.2)}),
            Kind::Undo => match self.pick_node(world, |node| node.state != "active") {
                Some(node) => json!({"undrain": [node.address]}),
                None => json!({"revert": list_requests(world, false).choose(&mut self.random)?.0}),
            },
            _ => unreachable!("{kind:?} is not a change"),
        })
    }

    fn draw_drain(&mut self, world: &World) -> Option<Value> {
        let has_spare_shard = world.records().shards.len() > 2;
        let node = self.pick_node(world, |node| has_spare_shard || node.role == "replica")?;
        let field = if node.role == "primary" && self.chance(0.6) { "drain_shards" } else { "drain" };
        let mut body = json!({field: [node.address]});
        if self.chance(0.2) {
            body[self.pick(&["keep", "shutdown"])] = json!(true);
        }
        Some(body)
    }

    fn draw_give_up(&mut self, world: &World, address: &str) -> Value {
        let mut body = json!({"drain": [address], "lost": true});
        // A cluster that has shrunk to one or two nodes has few faults left to show.
        let is_small = world.records().nodes.len() < self.setup.shards + 2 * self.setup.replicas;
        if (is_small || self.chance(0.3))
            && let Some(spares) = self.pick_spares(world, 1)
        {
            let has_peers = world.records().find_shard_at(address).is_some_and(|shard| !shard.replicas.is_empty());
            body["add"] =
                if has_peers { json!([{"address": spares[0], "replica_of": address}]) } else { json!(spares) };
        }
        body
    }

    fn draw_resize(&mut self, world: &World) -> Option<Value> {
        let shard = self.pick_primary(world)?.address;
        Some(match self.random.random_range(0..5) {
            0 => {
                let first = self.random.random_range(0..14_000);
                json!({"move_slots": {"ranges": [[first, first + self.pick(&[0, 2000])]], "to": shard}})
            }
            1 => json!({"bounds": {shard: self.pick(&[json!({"min_slots": 4096}), json!({"max_slots": 6000})])}}),
            _ => json!({"reweight": {shard: self.pick(&[1, 2, 3])}}),
        })
    }
}

/// Returns the name, the author and the newest plan of each request of the timeline that has got a plan.
fn list_requests(world: &World, is_unfinished: bool) -> Vec<(String, Person, String)> {
    let records = world.records();
    let mut found = Vec::new();
    for request in world.journal.borrow().requests.iter().filter(|request| request.by != Person::OnCall) {
        if let Answer::Plan(plan) = &request.answer
            && let Some(record) = records.find_newest(plan).filter(|record| record.is_unfinished() == is_unfinished)
        {
            found.push((request.name.clone(), request.by, record.plan.id.clone()));
        }
    }
    found
}

fn draw_setup(random: &mut StdRng) -> Setup {
    let drivers = [
        DriverName::Redis,
        DriverName::Redis,
        DriverName::Redis,
        DriverName::Cache,
        DriverName::Manual,
        DriverName::None,
    ];
    let driver = *drivers.choose(random).unwrap();
    let replicas: &[usize] = match driver {
        DriverName::Redis => &[0, 1, 1, 2],
        DriverName::Cache | DriverName::Manual => &[0, 0, 1],
        DriverName::None => &[0],
    };
    let approvals = *[0, 1, 1].choose(random).unwrap();
    let has_size_policy = approvals > 0 && random.random_bool(0.2);
    let healing = *[Healing::Report, Healing::Propose, Healing::Automatic, Healing::Automatic].choose(random).unwrap();
    Setup {
        driver,
        shards: 3,
        replicas: *replicas.choose(random).unwrap(),
        approvals,
        healing: if driver == DriverName::Manual { Healing::Report } else { healing },
        review_s: *[2, 2, 2, 20, 300].choose(random).unwrap(),
        auto_approve_max_slots: has_size_policy.then(|| *[0, 3000].choose(random).unwrap()),
    }
}
