//! Seeded fault injection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use turmoil::Sim;

use super::member::{Control, Machine, host};
use super::oracle::Oracle;

const DAY_MS: i64 = 24 * 3600 * 1000;
/// Exit reason after an injected sync failure. No other fault may cause a fatal error.
const SYNC_FAILURE: &str = "failed to write to the store: simulated sync failure";

/// Active faults and their scheduled repairs.
pub struct Faults {
    rng: SmallRng,
    machines: Vec<Arc<Machine>>,
    /// Repairs and their due times in milliseconds.
    due: Vec<(u64, Repair)>,
    down: BTreeSet<u64>,
    next_ms: u64,
    /// A crash that triggers when the oracle's progress exceeds this value, to expose data that was not durable.
    armed: Option<(u64, Crash)>,
    /// Clients send requests faster until this time, to catch stale responses from restarted members.
    pub burst_until_ms: u64,
}

#[derive(Clone, Copy, Debug)]
enum Crash {
    All,
    One(u64),
}

#[derive(Clone, Debug)]
enum Repair {
    Links(Vec<(String, String)>),
    Restart(u64),
    Network,
    Disk(u64),
}

impl Faults {
    pub fn new(rng: SmallRng, machines: Vec<Arc<Machine>>) -> Self {
        Self { rng, machines, due: Vec::new(), down: BTreeSet::new(), next_ms: 0, armed: None, burst_until_ms: 0 }
    }

    /// Applies due repairs and occasionally injects a fault. Returns the events to log.
    pub fn step(&mut self, sim: &mut Sim<'_>, now_ms: u64, oracle: &mut Oracle) -> Vec<String> {
        let mut events = Vec::new();
        let (due, later) = std::mem::take(&mut self.due).into_iter().partition(|(at, _)| *at <= now_ms);
        self.due = later;
        let due: Vec<(u64, Repair)> = due;
        for (_, repair) in due {
            events.push(format!("repair: {repair:?}"));
            self.repair(sim, repair);
        }
        for machine in self.machines.clone() {
            if let Some(reason) = machine.fatal.lock().unwrap().take() {
                events.push(format!("member {} exited: {reason}", machine.number));
                if reason != SYNC_FAILURE {
                    oracle.violation(format!("member {} exited without an injected fault: {reason}", machine.number));
                }
                self.crash(sim, machine.number, now_ms, 1000);
            }
        }
        if let Some((_, target)) = self.armed.take_if(|(threshold, _)| oracle.progress() > *threshold) {
            events.push(format!("crash triggered: {target:?}"));
            self.crash_briefly(sim, target, now_ms);
        }
        if now_ms >= self.next_ms {
            self.next_ms = now_ms + self.rng.random_range(50..600);
            events.push(self.inject_random(sim, now_ms, oracle));
        }
        events
    }

    /// Repairs the network and disks, and restarts crashed members. Clock skew remains.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        self.armed = None;
        for (_, repair) in std::mem::take(&mut self.due) {
            self.repair(sim, repair);
        }
        self.repair(sim, Repair::Network);
        for machine in &self.machines {
            machine.disk.set_failing(false);
            machine.disk.set_sync_ms(0..=2);
        }
        for id in std::mem::take(&mut self.down) {
            self.start(sim, id);
        }
    }

    fn inject_random(&mut self, sim: &mut Sim<'_>, now_ms: u64, oracle: &Oracle) -> String {
        let until = now_ms + self.rng.random_range(100..1500);
        let target = self.random_host();
        match self.rng.random_range(0..100) {
            0..25 => {
                let (left, right) = self.split();
                self.partition(sim, &left, &right, until);
                format!("partition between {left:?} and {right:?}")
            }
            25..40 => {
                let (from, to) = self.split();
                for (a, b) in pairs(&from, &to) {
                    sim.partition_oneway(a, b);
                }
                self.due.push((until, Repair::Links(pairs(&from, &to))));
                format!("one-way partition from {from:?} to {to:?}")
            }
            40..58 => {
                self.crash(sim, target, now_ms, until - now_ms);
                format!("member {target} crashes")
            }
            58..61 => {
                for id in self.ids() {
                    self.crash(sim, id, now_ms, until - now_ms);
                }
                "all members crash".to_owned()
            }
            61..70 => {
                let crash = if self.rng.random_bool(0.6) { Crash::All } else { Crash::One(target) };
                self.armed = Some((oracle.progress(), crash));
                format!("crash armed: {crash:?}")
            }
            70..75 => {
                let max_ms = self.rng.random_range(10..150);
                sim.set_max_message_latency(Duration::from_millis(max_ms));
                self.due.push((until, Repair::Network));
                format!("messages take up to {max_ms} ms")
            }
            75..79 => {
                sim.set_fail_rate(0.003);
                self.due.push((until, Repair::Network));
                "messages are lost".to_owned()
            }
            79..85 => {
                let max_ms = self.rng.random_range(10..300);
                self.machine(target).disk.set_sync_ms(0..=max_ms);
                self.due.push((until, Repair::Disk(target)));
                format!("the disk of member {target} takes up to {max_ms} ms")
            }
            85..89 => {
                self.machine(target).disk.set_failing(true);
                self.due.push((now_ms + 200, Repair::Disk(target)));
                format!("the disk of member {target} does not sync")
            }
            89..93 => {
                let skew = self.rng.random_range(-DAY_MS..DAY_MS);
                self.machine(target).skew_ms.store(skew, Ordering::Relaxed);
                format!("the clock of member {target} is {skew} ms off")
            }
            _ => {
                let to = self.random_host();
                for machine in &self.machines {
                    machine.send(Control::TransferLeader(to));
                }
                format!("leadership transfer to member {to} requested")
            }
        }
    }

    fn repair(&mut self, sim: &mut Sim<'_>, repair: Repair) {
        match repair {
            Repair::Links(links) => {
                for (a, b) in links {
                    sim.repair_oneway(a.as_str(), b.as_str());
                }
            }
            Repair::Restart(id) => {
                if self.down.remove(&id) {
                    self.start(sim, id);
                }
            }
            Repair::Network => {
                sim.set_max_message_latency(Duration::from_millis(5));
                sim.set_fail_rate(0.0);
            }
            Repair::Disk(id) => {
                let disk = &self.machine(id).disk;
                disk.set_failing(false);
                disk.set_sync_ms(0..=2);
            }
        }
    }

    /// Starts or restarts a host.
    pub fn start(&self, sim: &mut Sim<'_>, id: u64) {
        if self.machine(id).is_active() {
            sim.bounce(host(id));
        }
    }

    /// Stops a member permanently.
    pub fn kill(&mut self, sim: &mut Sim<'_>, id: u64) {
        let machine = self.machine(id);
        machine.dead.store(true, Ordering::Relaxed);
        *machine.running.lock().unwrap() = None;
        sim.crash(host(id));
    }

    /// Crashes and quickly restarts members, so that clients reach them before they catch up with their peers.
    fn crash_briefly(&mut self, sim: &mut Sim<'_>, target: Crash, now_ms: u64) {
        self.burst_until_ms = now_ms + 1000;
        match target {
            Crash::All => {
                for id in self.ids() {
                    let for_ms = self.rng.random_range(5..80);
                    self.crash(sim, id, now_ms, for_ms);
                }
            }
            Crash::One(id) => {
                let for_ms = self.rng.random_range(5..40);
                self.crash(sim, id, now_ms, for_ms);
                let others: Vec<String> = self.ids().into_iter().filter(|other| *other != id).map(host).collect();
                self.partition(sim, &[host(id)], &others, now_ms + for_ms + 300);
            }
        }
    }

    fn crash(&mut self, sim: &mut Sim<'_>, id: u64, now_ms: u64, for_ms: u64) {
        if self.machine(id).is_active() && self.down.insert(id) {
            *self.machine(id).running.lock().unwrap() = None;
            sim.crash(host(id));
            self.due.push((now_ms + for_ms, Repair::Restart(id)));
        }
    }

    fn partition(&mut self, sim: &mut Sim<'_>, left: &[String], right: &[String], until: u64) {
        let links: Vec<_> = pairs(left, right).into_iter().chain(pairs(right, left)).collect();
        for (a, b) in &links {
            sim.partition_oneway(a.as_str(), b.as_str());
        }
        self.due.push((until, Repair::Links(links)));
    }

    /// Splits the hosts into two non-empty sets. The clients join one set or neither.
    fn split(&mut self) -> (Vec<String>, Vec<String>) {
        let mut hosts: Vec<String> = self.ids().into_iter().map(host).collect();
        hosts.shuffle(&mut self.rng);
        let right = hosts.split_off(self.rng.random_range(1..hosts.len()));
        let (mut left, mut right) = (hosts, right);
        match self.rng.random_range(0..4) {
            0 => left.push("clients".to_owned()),
            1 => right.push("clients".to_owned()),
            _ => {}
        }
        (left, right)
    }

    fn ids(&self) -> Vec<u64> {
        self.machines.iter().filter(|machine| machine.is_active()).map(|machine| machine.number).collect()
    }

    fn random_host(&mut self) -> u64 {
        let ids = self.ids();
        ids[self.rng.random_range(0..ids.len())]
    }

    fn machine(&self, id: u64) -> Arc<Machine> {
        Arc::clone(self.machines.iter().find(|machine| machine.number == id).expect("a host"))
    }
}

fn pairs(from: &[String], to: &[String]) -> Vec<(String, String)> {
    from.iter().flat_map(|a| to.iter().map(|b| (a.clone(), b.clone()))).collect()
}
