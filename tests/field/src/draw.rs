//! Turns a seed into a deployment and a sequence of requests. This module is pure.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

pub use rand::rngs::Xoshiro256PlusPlus as Random;
use rand::{RngExt as _, SeedableRng as _};

use crate::faults::draw::{Fault, draw_faults, insert_pauses};
use crate::interruptions::Interruptions;
use crate::memory::{Room, draw_policy};

const SHARDS: RangeInclusive<usize> = 3..=6;
pub const MAX_REPLICAS: usize = 2;
const STEPS: usize = 3;
const STEPS_WITH_SLOW_SYNC: usize = 2;
/// A roll restarts one node at a time, so it would dominate the duration of a seed with more nodes.
const MAX_ROLLED_NODES: usize = 10;
/// Distinguishes the random stream of rebalances and REST styles from the other streams of a seed.
const EXTRA_STREAM: u64 = 1 << 63;
/// The random stream of memory limits and of the applications' commands.
const DATA_STREAM: u64 = 1 << 62;

/// Everything that a seed decides.
pub struct Scenario {
    seed: u64,
    pub site: Site,
    /// Whether a controller group manages the cluster. Otherwise, commands use `--seed`.
    pub has_group: bool,
    pub steps: Vec<Step>,
    /// What interrupts a slow scale-out. Such a seed has no other steps.
    pub interruptions: Option<Interruptions>,
    /// Chooses the applications' commands.
    pub data_random: Random,
}

/// The servers and their network before the first request.
#[derive(Clone)]
pub struct Site {
    pub server: Server,
    /// Each shard's relative share of the slots.
    pub shares: Vec<usize>,
    /// The number of replicas per shard.
    pub replicas: usize,
    pub addressing: Addressing,
    pub protection: Protection,
    /// The delay that the network adds between any two hosts.
    pub round_trip: Duration,
    pub has_slow_sync: bool,
    pub is_append_only: bool,
    pub min_replicas_to_write: usize,
    /// The `maxmemory-policy`, if the servers have a `maxmemory`.
    pub memory_policy: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    Redis6,
    Redis7,
    Redis8,
    Valkey,
}

/// How the operator names a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    IpAddresses,
    /// The servers also announce their names, if they can.
    HostNames,
    /// The operator's host forwards a port to each server. The server announces that address, and everybody uses it.
    AnnouncedPorts,
    /// The same, except that the operator uses `127.0.0.1:PORT`.
    LoopbackPorts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protection {
    Open,
    Password,
    AclUser,
    Tls,
}

/// One request of the operator.
pub struct Step {
    pub change: Change,
    pub surface: Surface,
    /// Whether the operator makes the same request again after it has succeeded.
    pub is_repeated: bool,
    pub faults: Vec<Fault>,
    pub style: RestStyle,
    /// The free memory of a drain's targets, if it is scarce.
    pub room: Option<Room>,
}

/// How a request is made over REST.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestStyle {
    /// Which of the two operators makes the request.
    pub operator: usize,
    /// Whether a plan of the other operator stays open during the rollout. Otherwise, it is withdrawn before.
    pub has_open_rival: bool,
    /// Whether a single change uses the route of its node or shard. Otherwise, it uses that of plans.
    pub uses_own_route: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Surface {
    Flags,
    File,
    Rest,
}

/// What a request asks for. `shard` is an index into the shards of that moment, where new shards come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    AddShard {
        replicas: usize,
    },
    DrainShard {
        shard: usize,
    },
    ReplaceShard {
        shard: usize,
    },
    AddReplica {
        shard: usize,
    },
    DrainReplica {
        shard: usize,
    },
    ReplaceReplica {
        shard: usize,
    },
    DrainPrimary {
        shard: usize,
    },
    ReplacePrimary {
        shard: usize,
    },
    Reweight {
        shard: usize,
        weight: usize,
    },
    /// Lists one shard's worth of hosts fewer, as after scaling down a `StatefulSet`.
    DropLastHosts,
    Rebalance,
    Roll,
}

impl Scenario {
    pub fn draw(seed: u64) -> Self {
        let random = &mut Random::seed_from_u64(seed);
        // With their own stream, a change to the faults keeps each seed's deployment and requests.
        let fault_random = &mut Random::seed_from_u64(!seed);
        let site = Site::draw(random);
        let mut replicas = vec![site.replicas; site.shares.len()];
        let length = if site.has_slow_sync { STEPS_WITH_SLOW_SYNC } else { STEPS };
        let data_random = Random::seed_from_u64(seed ^ DATA_STREAM);
        let mut scenario = Self {
            seed,
            site,
            has_group: random.random_ratio(1, 3),
            steps: Vec::new(),
            interruptions: None,
            data_random,
        };
        let mut replicas_after = Vec::new();
        while scenario.steps.len() < length {
            let change = scenario.draw_change(random, &replicas);
            if let Some(result) = scenario.site.predict_replicas(change, &replicas) {
                let mut step = scenario.draw_step(random, change);
                step.faults = draw_faults(fault_random, &step, &scenario.steps, &replicas);
                scenario.steps.push(step);
                replicas_after.push(result.clone());
                replicas = result;
            }
        }
        let extra_random = &mut Random::seed_from_u64(seed ^ EXTRA_STREAM);
        scenario.insert_rebalance(extra_random, &replicas_after);
        for (index, step) in scenario.steps.iter_mut().enumerate().filter(|(_, step)| step.surface == Surface::Rest) {
            step.style = RestStyle {
                operator: index % 2,
                has_open_rival: extra_random.random_ratio(1, 2),
                uses_own_route: extra_random.random_ratio(1, 2),
            };
        }
        scenario.site.memory_policy = draw_policy(&mut scenario.data_random, &mut scenario.steps);
        insert_pauses(extra_random, &mut scenario.steps);
        scenario
    }

    /// Draws a slow scale-out on a site that can be rolled.
    pub fn draw_interrupted(seed: u64) -> Self {
        let random = &mut Random::seed_from_u64(seed);
        let mut site = Site { replicas: 1, has_slow_sync: false, min_replicas_to_write: 0, ..Site::draw(random) };
        site.shares.truncate(*SHARDS.start());
        let interruptions = Some(Interruptions::draw(random, site.shares.len() + 1));
        let data_random = Random::seed_from_u64(seed ^ DATA_STREAM);
        Self { seed, site, has_group: true, steps: Vec::new(), interruptions, data_random }
    }

    /// Gives most uneven sites a rebalance. It never comes first, so another request meets the uneven slots.
    fn insert_rebalance(&mut self, random: &mut Random, replicas_after: &[Vec<usize>]) {
        let shares = &self.site.shares;
        if shares.iter().all(|&share| share == shares[0]) || random.random_ratio(1, 4) {
            return;
        }
        let index = random.random_range(1..=self.steps.len());
        let mut step = self.draw_step(random, Change::Rebalance);
        step.faults = draw_faults(random, &step, &self.steps[..index], &replicas_after[index - 1]);
        self.steps.insert(index, step);
    }

    fn draw_change(&self, random: &mut Random, replicas: &[usize]) -> Change {
        // Only the initial cluster is laid out like a StatefulSet.
        if self.steps.is_empty() && !self.has_group && random.random_ratio(1, 5) {
            return Change::DropLastHosts;
        }
        // Shard 0 has the server that the operator and the applications are configured with.
        let shard = random.random_range(1..replicas.len());
        if self.steps.is_empty() && self.site.has_slow_sync {
            // These changes can start the full sync of a shard that has data.
            let changes =
                [Change::DrainShard { shard }, Change::ReplaceShard { shard }, Change::ReplacePrimary { shard }];
            return pick(random, &changes);
        }
        let changes = [
            (3, Change::AddShard { replicas: replicas[shard] }),
            (3, Change::DrainShard { shard }),
            (1, Change::ReplaceShard { shard }),
            (1, Change::AddReplica { shard }),
            (1, Change::DrainReplica { shard }),
            (1, Change::ReplaceReplica { shard }),
            (2, Change::DrainPrimary { shard }),
            (3, Change::ReplacePrimary { shard }),
            (1, Change::Reweight { shard, weight: random.random_range(2..=3) }),
            (3, Change::Roll),
        ];
        let lots: Vec<_> = changes.into_iter().flat_map(|(count, change)| vec![change; count]).collect();
        pick(random, &lots)
    }

    fn draw_step(&self, random: &mut Random, change: Change) -> Step {
        let surface = match change {
            Change::Roll => Surface::Flags,
            Change::DropLastHosts => Surface::File,
            _ if self.has_group => Surface::Rest,
            _ => pick(random, &[Surface::Flags, Surface::Flags, Surface::File]),
        };
        // Every request but a roll states a goal.
        let is_repeated = random.random_ratio(1, 2) && change != Change::Roll;
        Step { change, surface, is_repeated, faults: Vec::new(), style: RestStyle::default(), room: None }
    }
}

impl Site {
    pub fn draw(random: &mut Random) -> Self {
        use Addressing::{AnnouncedPorts, HostNames, IpAddresses, LoopbackPorts};

        let shards = pick(random, &[3, 3, 4, 4, 4, 5, 6]);
        let replicas = pick(random, &[0, 1, 1, MAX_REPLICAS]);
        let max_share = pick(random, &[2, 2, 5]);
        Self {
            server: pick(random, &[Server::Redis6, Server::Redis7, Server::Redis8, Server::Valkey]),
            shares: (0..shards).map(|_| random.random_range(2..=max_share)).collect(),
            replicas,
            addressing: pick(random, &[IpAddresses, IpAddresses, HostNames, HostNames, AnnouncedPorts, LoopbackPorts]),
            protection: pick(random, &[Protection::Open, Protection::Password, Protection::AclUser, Protection::Tls]),
            round_trip: Duration::from_micros(pick(random, &[200, 1000, 2000])),
            has_slow_sync: random.random_ratio(1, 5),
            is_append_only: false,
            min_replicas_to_write: usize::from(random.random_ratio(1, 5) && replicas > 0),
            memory_policy: None,
        }
    }

    /// Returns each shard's number of replicas after a change, or `None` if the change is not a routine one here.
    fn predict_replicas(&self, change: Change, before: &[usize]) -> Option<Vec<usize>> {
        let mut after = before.to_vec();
        match change {
            Change::AddShard { replicas } => after.push(replicas),
            Change::DrainShard { shard } => _ = after.remove(shard),
            Change::DropLastHosts => _ = after.pop(),
            Change::ReplaceShard { shard } => after[shard..].rotate_left(1),
            Change::AddReplica { shard } => after[shard] += 1,
            Change::DrainReplica { shard } | Change::DrainPrimary { shard } => {
                after[shard] = before[shard].checked_sub(1)?;
            }
            Change::ReplaceReplica { shard } if before[shard] == 0 => return None,
            Change::Roll if !self.can_roll(before) => return None,
            Change::ReplaceReplica { .. }
            | Change::ReplacePrimary { .. }
            | Change::Reweight { .. }
            | Change::Rebalance
            | Change::Roll => {}
        }
        let allowed_replicas = self.min_replicas_to_write..=MAX_REPLICAS;
        let is_in_range = SHARDS.contains(&after.len()) && after.iter().all(|count| allowed_replicas.contains(count));
        // Stock servers do not keep such a shape: a spare replica migrates to the primary that has lost its last one.
        let is_unstable = after.contains(&0) && after.contains(&MAX_REPLICAS);
        (is_in_range && !is_unstable).then_some(after)
    }

    fn can_roll(&self, replicas: &[usize]) -> bool {
        let nodes = replicas.len() + replicas.iter().sum::<usize>();
        let has_spares = replicas.iter().all(|&count| count > self.min_replicas_to_write);
        has_spares && nodes <= MAX_ROLLED_NODES && !self.has_slow_sync
    }
}

pub fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Site { server, shares, replicas, addressing, protection, round_trip, .. } = &self.site;
        write!(f, "seed {}: {server:?}, slot shares {shares:?}, replicas {replicas}, ", self.seed)?;
        write!(f, "{addressing:?}, {protection:?}, round trip {round_trip:?}")?;
        let traits = [
            (self.site.has_slow_sync, "slow full sync"),
            (self.site.min_replicas_to_write > 0, "min-replicas-to-write"),
            (self.has_group, "controller group"),
        ];
        traits.iter().filter(|(applies, _)| *applies).try_for_each(|(_, name)| write!(f, ", {name}"))?;
        self.site.memory_policy.iter().try_for_each(|policy| write!(f, ", maxmemory with {policy}"))?;
        self.interruptions.iter().try_for_each(|interruptions| write!(f, "\n    {interruptions:?}"))?;
        self.steps.iter().try_for_each(|step| write!(f, "\n    {step}"))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} by {:?}{}", self.change, self.surface, if self.is_repeated { ", twice" } else { "" })?;
        let traits = [(self.style.uses_own_route, "own route"), (self.style.has_open_rival, "beside an open plan")];
        traits.iter().filter(|(applies, _)| *applies).try_for_each(|(_, name)| write!(f, ", {name}"))?;
        if let Some(Room { percent, is_late }) = self.room {
            write!(f, ", room for {percent}%{}", if is_late { " once it runs" } else { "" })?;
        }
        self.faults.iter().try_for_each(|fault| write!(f, "; {fault}"))
    }
}

/// Returns whether the address of a dead server is silent in this seed, as opposed to refusing connections. The pattern
/// is independent of whether the seed is even.
pub const fn has_silent_addresses(seed: u64) -> bool {
    matches!(seed % 4, 1 | 2)
}
