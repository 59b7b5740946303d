//! Gives some seeds a `maxmemory`, and some of their drains little room.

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
/// The drain does not fit, or barely fits.
const ROOM_PERCENTS: [usize; 2] = [50, 120];

/// Returns the `maxmemory-policy` of a seed that has a limit. May leave one of its drains little room.
pub fn draw_policy(random: &mut Random, steps: &mut [Step]) -> Option<&'static str> {
    let policy = random.random_ratio(1, 2).then(|| pick(random, &POLICIES))?;
    // A rival that comes first would move other slots than those that the room is measured for.
    let is_plain_drain = |step: &&mut Step| {
        matches!(step.change, Change::DrainShard { .. }) && step.faults.iter().all(|f| f.moment != Moment::Start)
    };
    if let Some(step) = steps.iter_mut().find(is_plain_drain) {
        step.room_percent = random.random_ratio(3, 4).then(|| pick(random, &ROOM_PERCENTS));
    }
    Some(policy)
}

pub fn count_large_values(steps: &[Step]) -> usize {
    if steps.iter().any(|step| step.room_percent.is_some()) { LARGE_VALUES_WITH_SHORTAGE } else { LARGE_VALUES }
}

/// The servers whose `maxmemory` is low at present.
#[derive(Default)]
pub struct Shortage(Mutex<Vec<Host>>);

impl Shortage {
    /// Lowers the limits of `targets`, so that together they have `room_bytes` for moved keys.
    pub fn begin(deployment: &Deployment, targets: &[Shard], room_bytes: usize) -> Result<Self> {
        let total_weight: usize = targets.iter().map(|shard| shard.weight).sum();
        let count_gains = |shard: &Shard| (SLOTS * shard.weight / total_weight).saturating_sub(shard.slots.len());
        let total_gains: usize = targets.iter().map(count_gains).sum();
        for shard in targets {
            let info = deployment.call(shard.primary(), "INFO memory")?.text();
            let used_bytes: usize = find_field(&info, "used_memory")?.parse()?;
            let limit_bytes = used_bytes + RESERVE_BYTES + room_bytes * count_gains(shard) / total_gains;
            log(format_args!("{} uses {used_bytes} bytes", shard.primary()));
            set_limit(deployment, &shard.hosts, limit_bytes)?;
        }
        Ok(Self(Mutex::new(list_hosts(targets))))
    }

    pub fn is_active(&self) -> bool {
        !self.0.lock().unwrap().is_empty()
    }

    /// Raises the low limits, if there are any.
    pub fn end(&self, deployment: &Deployment) -> Result<()> {
        let hosts = std::mem::take(&mut *self.0.lock().unwrap());
        if hosts.is_empty() { Ok(()) } else { set_limit(deployment, &hosts, AMPLE_LIMIT_BYTES) }
    }
}

fn set_limit(deployment: &Deployment, hosts: &[Host], bytes: usize) -> Result<()> {
    let command = format!("CONFIG SET maxmemory {bytes}");
    log(format_args!("Sending {command} to {hosts:?}"));
    hosts.iter().try_for_each(|&host| deployment.call(host, &command).map(drop))
}
