//! Turns a seed into a deployment, a rollout and an endless series of faults. This module is pure.

use std::fmt;
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};

use crate::draw::{Addressing, Change, Protection, Random, Server, Site, pick};

/// The first fault is a replica that returns empty, and the second includes the death of a leader.
pub const MIN_FAULTS: usize = 2;

const PREVIEWED_FAULTS: usize = 5;
const SEED_WITHOUT_FAULTS: u64 = 0;
const SERVERS: [Server; 4] = [Server::Redis8, Server::Valkey, Server::Redis7, Server::Redis6];
/// These lie on both sides of the node timeout of 15 s and of slotkeeper's grace period of 30 s.
const ABSENCES_SECONDS: [u64; 6] = [2, 4, 10, 20, 35, 50];
/// No election begins within this time.
const MAX_QUICK_ABSENCE: Duration = Duration::from_secs(5);

/// Everything that a seed decides.
pub struct Scenario {
    seed: u64,
    pub site: Site,
    pub change: Change,
    /// Chooses the faults and the writes.
    pub random: Random,
}

/// An outage of a server, the death of the leader, or both.
#[derive(Clone, Copy)]
pub struct Fault {
    /// How long the cluster stays whole before this fault.
    pub pause: Duration,
    pub outage: Option<Outage>,
    pub leader_death: Option<LeaderDeath>,
}

#[derive(Clone, Copy)]
pub struct Outage {
    pub role: Role,
    /// Selects the server, modulo the number of servers with that role.
    pub choice: usize,
    pub kind: OutageKind,
    pub absence: Duration,
    /// Whether the server also stays away until one of its replicas has been elected.
    pub awaits_election: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Primary,
    Replica,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OutageKind {
    Stall,
    /// The server crashes, and returns at its address without any files.
    EmptyReturn,
    /// The server crashes, and returns at its address with its files.
    Restart,
    /// The server crashes, and returns at a new address with its files.
    Relocation,
}

#[derive(Clone, Copy)]
pub struct LeaderDeath {
    /// The time from the start of the fault.
    pub delay: Duration,
    pub absence: Duration,
}

impl Scenario {
    /// Any eight consecutive seeds add and drain a shard on each server version.
    pub fn draw(seed: u64) -> Self {
        let mut random = Random::seed_from_u64(seed);
        let replicas = pick(&mut random, &[1, 1, 2]);
        let (shards, change) = if seed.is_multiple_of(2) {
            (4, Change::DrainShard { shard: random.random_range(0..4) })
        } else {
            (3, Change::AddShard { replicas })
        };
        let site = Site {
            server: SERVERS[(seed / 2 % 4) as usize],
            shares: vec![1; shards],
            replicas,
            addressing: Addressing::IpAddresses,
            protection: pick(&mut random, &[Protection::Open, Protection::Password, Protection::AclUser]),
            // A delay would cost another context switch per packet.
            round_trip: Duration::ZERO,
            has_slow_sync: false,
            is_append_only: random.random_ratio(1, 2),
            min_replicas_to_write: 0,
            memory_policy: None,
        };
        Self { seed, site, change, random }
    }

    pub fn has_faults(&self) -> bool {
        self.seed != SEED_WITHOUT_FAULTS
    }

    pub const fn has_silent_addresses(&self) -> bool {
        crate::draw::has_silent_addresses(self.seed)
    }

    /// Describes the seed and its first faults.
    pub fn preview(mut self) -> String {
        let mut lines = vec![self.to_string()];
        if self.has_faults() {
            for index in 0..PREVIEWED_FAULTS {
                lines.push(self.draw_fault(index).to_string());
            }
        }
        lines.join("\n    ")
    }

    /// Draws the fault that follows `index` earlier ones.
    pub fn draw_fault(&mut self, index: usize) -> Fault {
        let pause = Duration::from_secs(self.random.random_range(3..=20));
        if index == 0 {
            let outage = self.draw_outage(Role::Replica, OutageKind::EmptyReturn);
            return Fault { pause, outage: Some(outage), leader_death: None };
        }
        let mut fault = Fault { pause, outage: None, leader_death: None };
        let mut max_delay_seconds = 0;
        if self.random.random_ratio(7, 8) {
            let role = pick(&mut self.random, &[Role::Primary, Role::Replica]);
            let kinds = [OutageKind::Stall, OutageKind::EmptyReturn, OutageKind::Restart, OutageKind::Relocation];
            let kind = pick(&mut self.random, &kinds);
            let outage = self.draw_outage(role, kind);
            // The leader can die during the outage, or while it deals with the server's return.
            max_delay_seconds = outage.absence.as_secs() + 30;
            fault.outage = Some(outage);
        }
        if index == 1 || fault.outage.is_none() || self.random.random_ratio(1, 4) {
            let delay = Duration::from_secs(self.random.random_range(0..=max_delay_seconds));
            let absence = Duration::from_secs(self.random.random_range(3..=30));
            fault.leader_death = Some(LeaderDeath { delay, absence });
        }
        fault
    }

    fn draw_outage(&mut self, role: Role, kind: OutageKind) -> Outage {
        let absence = Duration::from_secs(pick(&mut self.random, &ABSENCES_SECONDS));
        // A primary that returns without its data before the election empties its replicas.
        let may_stay_primary = match kind {
            OutageKind::Stall => true,
            OutageKind::EmptyReturn => false,
            OutageKind::Restart | OutageKind::Relocation => self.site.is_append_only && absence <= MAX_QUICK_ABSENCE,
        };
        let awaits_election = role == Role::Primary && !may_stay_primary;
        Outage { role, choice: usize::from(self.random.random::<u16>()), kind, absence, awaits_election }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Site { server, shares, replicas, protection, .. } = &self.site;
        write!(f, "seed {}: {server:?}, {} shards, replicas {replicas}, {protection:?}", self.seed, shares.len())?;
        if self.site.is_append_only {
            write!(f, ", appendonly")?;
        }
        write!(f, ", {:?}", self.change)?;
        if self.has_silent_addresses() {
            write!(f, ", silent")?;
        }
        if !self.has_faults() {
            write!(f, ", no faults")?;
        }
        Ok(())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if let Some(outage) = self.outage {
            parts.push(outage.to_string());
        }
        if let Some(LeaderDeath { delay, absence }) = self.leader_death {
            parts.push(format!("the leader dies at {}s for {absence:?}", delay.as_secs()));
        }
        f.write_str(&parts.join(", and "))
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match self.role {
            Role::Primary => "primary",
            Role::Replica => "replica",
        };
        let event = match self.kind {
            OutageKind::Stall => "stalls for",
            OutageKind::EmptyReturn => "returns empty after",
            OutageKind::Restart => "returns with its files after",
            OutageKind::Relocation => "returns at a new address after",
        };
        write!(f, "a {role} {event} {:?}", self.absence)?;
        if self.awaits_election {
            write!(f, " and an election")?;
        }
        Ok(())
    }
}
