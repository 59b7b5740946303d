//! Gives some seeds a `maxmemory`, and some of their drains little room.

use std::mem;
use std::sync::Mutex;

use anyhow::Result;
use rand::RngExt as _;

use crate::deployment::Deployment;
use crate::draw::{Change, Random, Step, pick};
use crate::faults::draw::Moment;
use crate::layout::{SLOTS, Shard, find_field, list_hosts};
use crate::network::Host;
use crate::process::log;

/// One server with this limit could hold all data of a seed.
pub const AMPLE_LIMIT_BYTES: usize = 256 << 20;
const POLICIES: [&str; 5] = ["noeviction", "noeviction", "allkeys-lru", "allkeys-lfu", "volatile-lru"];
/// Room for connections and the applications' writes, so that only moved keys can fill a target.
const RESERVE_BYTES: usize = 1_500_000;
const LARGE_VALUES: usize = 8;
/// With this many, the data of a drain outweighs the changes in a server's buffers.
const LARGE_VALUES_WITH_SHORTAGE: usize = 64;
const ROOMS: [Room; 3] =
    [Room { percent: 50, is_late: true }, Room { percent: 50, is_late: false }, Room { percent: 120, is_late: false }];

/// The free memory of a drain's targets.
#[derive(Clone, Copy)]
pub struct Room {
    /// Its share of the data that moves.
    pub percent: usize,
    /// Whether the memory becomes scarce only when the rollout runs. This stands in for a wrong estimate.
    pub is_late: bool,
}

/// Returns the `maxmemory-policy` of a seed that has a limit. May leave one of its drains little room.
pub fn draw_policy(random: &mut Random, steps: &mut [Step]) -> Option<&'static str> {
    let policy = random.random_ratio(1, 2).then(|| pick(random, &POLICIES))?;
    // A rival that comes first would move other slots than those that the room is measured for.
    let is_plain_drain = |step: &&mut Step| {
        matches!(step.change, Change::DrainShard { .. }) && step.faults.iter().all(|f| f.moment != Moment::Start)
    };
    if let Some(step) = steps.iter_mut().find(is_plain_drain) {
        step.room = random.random_ratio(3, 4).then(|| pick(random, &ROOMS));
    }
    Some(policy)
}

pub fn count_large_values(steps: &[Step]) -> usize {
    if steps.iter().any(|step| step.room.is_some()) { LARGE_VALUES_WITH_SHORTAGE } else { LARGE_VALUES }
}

/// Low memory limits during one request. The default has none.
#[derive(Default)]
pub struct Shortage {
    /// The shards whose limits are still to be lowered.
    pending: Mutex<Vec<Shard>>,
    room_bytes: usize,
    /// The servers whose limits are low at present.
    limited: Mutex<Vec<Host>>,
}

impl Shortage {
    /// Prepares limits with which `targets` together have `room_bytes` for moved keys.
    pub fn new(targets: Vec<Shard>, room_bytes: usize) -> Self {
        Self { pending: Mutex::new(targets), room_bytes, limited: Mutex::default() }
    }

    /// Lowers the limits. Only the first call has an effect.
    pub fn begin(&self, deployment: &Deployment) -> Result<()> {
        let targets = mem::take(&mut *self.pending.lock().unwrap());
        let total_weight: usize = targets.iter().map(|shard| shard.weight).sum();
        let count_gains = |shard: &Shard| (SLOTS * shard.weight / total_weight).saturating_sub(shard.slots.len());
        let total_gains: usize = targets.iter().map(count_gains).sum();
        for shard in &targets {
            let info = deployment.call(shard.primary(), "INFO memory")?.text();
            let used_bytes: usize = find_field(&info, "used_memory")?.parse()?;
            let limit_bytes = used_bytes + RESERVE_BYTES + self.room_bytes * count_gains(shard) / total_gains;
            log(format_args!("{} uses {used_bytes} bytes", shard.primary()));
            set_limit(deployment, &shard.hosts, limit_bytes)?;
        }
        self.limited.lock().unwrap().extend(list_hosts(&targets));
        Ok(())
    }

    pub fn is_active(&self) -> bool {
        !self.limited.lock().unwrap().is_empty()
    }

    /// Raises the low limits, if there are any.
    pub fn end(&self, deployment: &Deployment) -> Result<()> {
        let hosts = mem::take(&mut *self.limited.lock().unwrap());
        if hosts.is_empty() { Ok(()) } else { set_limit(deployment, &hosts, AMPLE_LIMIT_BYTES) }
    }
}

fn set_limit(deployment: &Deployment, hosts: &[Host], bytes: usize) -> Result<()> {
    let command = format!("CONFIG SET maxmemory {bytes}");
    log(format_args!("Sending {command} to {hosts:?}"));
    hosts.iter().try_for_each(|&host| deployment.call(host, &command).map(drop))
}
