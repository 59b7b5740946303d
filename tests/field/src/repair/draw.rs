//! Turns a seed into a cluster and the faults that break it. This module is pure.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use rand::{RngExt as _, SeedableRng as _};

use crate::draw::{Change, Protection, Random, Site, has_silent_addresses, pick};

const MAX_SHARDS: usize = 4;
/// `redis-cli --cluster fix` needs a round trip for each slot and primary.
const ROUND_TRIP: Duration = Duration::from_micros(200);

/// Faults happen in this order, so that those which write keys find a cluster that is still up.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    OpenSlots,
    OnlyMigrating,
    OnlyImporting,
    TwoValues,
    StrayKeys,
    MovedByHand,
    UnrecordedNode,
    TwoOwners,
    DisownedSlot,
    Ghost,
    WrongShard,
    EmptyPrimary,
    LostReplicaConf,
    SoftReset,
    HardReset,
    FollowsDead,
    SlotlessPrimary,
    UnownedSlot,
    ForgottenByOne,
    ForgottenByAll,
    LostPrimaryConf,
    DeadSource,
    DeadTarget,
    DeadReplica,
    DeadShard,
    DeadPrimary,
    DeadMajority,
    NewAddress,
    AllNewAddresses,
}

impl Fault {
    fn min_replicas(self) -> usize {
        match self {
            Self::FollowsDead => 2,
            Self::WrongShard
            | Self::EmptyPrimary
            | Self::LostReplicaConf
            | Self::SoftReset
            | Self::HardReset
            | Self::DeadReplica => 1,
            _ => 0,
        }
    }

    fn needs_rollout(self) -> bool {
        matches!(self, Self::DeadSource | Self::DeadTarget)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

pub fn join_names(faults: &[Fault]) -> String {
    faults.iter().map(Fault::to_string).collect::<Vec<_>>().join(",")
}

/// Everything that a seed decides.
pub struct Scenario {
    pub site: Site,
    pub has_group: bool,
    pub has_silent_addresses: bool,
    pub faults: Vec<Fault>,
    /// The change that is under way when the faults happen.
    pub rollout: Option<Change>,
    /// How many slots that change has moved by then.
    pub moved_slots: usize,
    /// Whether the operator runs `check` before the servers can have noticed a death.
    pub is_prompt: bool,
    /// Chooses the servers and slots of the faults.
    pub random: Random,
}

impl Scenario {
    /// Draws a scenario. Any `forced` faults replace the drawn ones.
    pub fn draw(seed: u64, forced: &[Fault]) -> Self {
        let mut random = Random::seed_from_u64(seed);
        let mut site =
            Site { round_trip: ROUND_TRIP, has_slow_sync: false, min_replicas_to_write: 0, ..Site::draw(&mut random) };
        site.shares.truncate(MAX_SHARDS);
        let has_rollout = random.random_ratio(1, 3);
        let mut faults = draw_faults(&mut random, has_rollout);
        if !forced.is_empty() {
            faults = forced.to_vec();
        }
        faults.sort_unstable();
        site.replicas = faults.iter().map(|fault| fault.min_replicas()).fold(site.replicas, usize::max);
        if site.replicas > 1 && site.protection == Protection::Tls {
            // The handshakes between so many servers would starve the other seeds.
            site.protection = Protection::Password;
        }
        let change = if random.random_ratio(2, 3) && site.shares.len() == MAX_SHARDS {
            Change::DrainShard { shard: random.random_range(1..MAX_SHARDS) }
        } else {
            Change::AddShard { replicas: site.replicas }
        };
        let rollout = (has_rollout || faults.iter().any(|fault| fault.needs_rollout())).then_some(change);
        let moved_slots = random.random_range(1..600);
        let is_prompt = random.random_ratio(1, 3);
        let has_silent_addresses = has_silent_addresses(seed);
        Self { site, has_group: seed % 2 == 1, has_silent_addresses, faults, rollout, moved_slots, is_prompt, random }
    }
}

fn draw_faults(random: &mut Random, has_rollout: bool) -> Vec<Fault> {
    let count = random.random_range(1..=2);
    let mut faults = Vec::new();
    if has_rollout && random.random_ratio(1, 2) {
        faults.push(pick(random, &[Fault::DeadSource, Fault::DeadTarget]));
    }
    // Deaths are the most common faults in practice, so they have a second lot.
    let lots = [Fault::value_variants(), &[Fault::DeadPrimary, Fault::DeadShard, Fault::DeadMajority]].concat();
    while faults.len() < count {
        let fault = pick(random, &lots);
        if !faults.contains(&fault) && (has_rollout || !fault.needs_rollout()) {
            faults.push(fault);
        }
    }
    faults
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Site { server, shares, replicas, addressing, protection, .. } = &self.site;
        let mode = if self.has_group { "group" } else { "--seed" };
        let moment = match self.rollout {
            Some(Change::AddShard { .. }) => " during an add",
            Some(_) => " during a drain",
            None => "",
        };
        write!(f, "{mode}; {server:?} {}x{} {addressing:?} {protection:?}; ", shares.len(), replicas + 1)?;
        let silence = if self.has_silent_addresses { "; silent" } else { "" };
        write!(f, "{}{moment}{silence}", join_names(&self.faults))
    }
}
