//! Durability of atomic migration on Valkey 9 and Redis 8 with three controllers, client load and crashes.

use slotkeeper_test_support::{Flavor, test_on};

use super::classic::{add_drain_and_rebalance, long_timeout_options, size};
use super::matrix::{CrashPoint, run_matrix};
use crate::redis::cluster::Cluster;
use crate::redis::resp::Reply;
use crate::redis::server::{Options, Server};

/// A phase in which the migration is stalled. Valkey can be paused there; Redis can only be slowed down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The source is sending the snapshot and subsequent writes.
    Replicating,
    /// The source has paused writes. Valkey only.
    Granted,
}

/// A driver failpoint and, optionally, the phase in which the servers are stalled.
#[derive(Clone, Copy)]
pub struct AtomicCrashPoint {
    pub flavor: Flavor,
    pub failpoint: &'static str,
    pub phase: Option<Phase>,
    /// Total number of keys in the cluster.
    pub keys: u32,
    /// How long a slowed Redis takes to send [`SLOTS`] slots.
    pub transfer_us: u32,
}

/// Number of slots that a rollout moves.
pub const SLOTS: u32 = 400;
/// The duration of a transfer that the test must sit out. The forked sender keeps its delay to the end.
pub const SLOW_TRANSFER_US: u32 = 9_000_000;
/// The duration of a transfer that the crash ends.
pub const STALLED_TRANSFER_US: u32 = 300_000_000;

impl AtomicCrashPoint {
    fn command(&self, phase: Phase, on: bool) -> [String; 4] {
        let switch = if phase == Phase::Replicating { "PREVENT-PAUSE" } else { "PREVENT-FAILOVER" };
        let delay_per_key = if on { self.transfer_us / (self.keys * SLOTS / 16_384).max(1) } else { 0 };
        match self.flavor {
            Flavor::Valkey => ["DEBUG", "SLOTMIGRATION", switch, if on { "1" } else { "0" }].map(str::to_owned),
            _ => ["CONFIG", "SET", "rdb-key-save-delay", &delay_per_key.to_string()].map(str::to_owned),
        }
    }
}

impl CrashPoint for AtomicCrashPoint {
    fn failpoint(&self) -> &'static str {
        self.failpoint
    }

    fn name(&self) -> String {
        self.failpoint.to_owned() + &self.phase.map_or(String::new(), |phase| format!(" {phase:?}"))
    }

    fn set_stalled(&self, cluster: &Cluster, on: bool) {
        if let Some(phase) = self.phase {
            let command = self.command(phase, on);
            for server in running(cluster) {
                server.query(&command.each_ref().map(String::as_str));
            }
        }
    }

    fn is_reached(&self, cluster: &Cluster) -> bool {
        let state = match (self.phase, self.flavor) {
            (None, _) => return true,
            (Some(Phase::Replicating), Flavor::Valkey) => "waiting-to-pause",
            (Some(Phase::Replicating), _) => "accumulate-buffer",
            (Some(Phase::Granted), _) => "failover-granted",
        };
        running(cluster).any(|server| in_state(server, self.flavor, state))
    }
}

/// Returns every crash point that the server supports.
fn crash_points(flavor: Flavor, keys: u32) -> Vec<AtomicCrashPoint> {
    let points = [
        ("before-ask", None),
        // The servers may be in any phase.
        ("after-ask", None),
        ("in-task", Some(Phase::Replicating)),
        ("in-task", Some(Phase::Granted)),
        ("after-task", None),
    ];
    let supported = points.into_iter().filter(|(_, phase)| flavor == Flavor::Valkey || *phase != Some(Phase::Granted));
    supported
        .map(|(failpoint, phase)| AtomicCrashPoint { flavor, failpoint, phase, keys, transfer_us: SLOW_TRANSFER_US })
        .collect()
}

/// Returns the fields of each migration task that the server lists.
fn tasks(server: &Server, flavor: Flavor) -> Vec<Vec<(String, Reply)>> {
    let reply = match flavor {
        Flavor::Valkey => server.call(&["CLUSTER", "GETSLOTMIGRATIONS"]),
        _ => server.call(&["CLUSTER", "MIGRATION", "STATUS", "ALL"]),
    };
    let Ok(Reply::Array(entries)) = reply else { return Vec::new() };
    let fields = |entry: Reply| {
        let mut words = entry.array().into_iter();
        let mut fields = Vec::new();
        while let (Some(name), Some(value)) = (words.next(), words.next()) {
            fields.push((name.text(), value));
        }
        fields
    };
    entries.into_iter().map(fields).collect()
}

fn in_state(server: &Server, flavor: Flavor, state: &str) -> bool {
    let state = Reply::Bulk(state.as_bytes().to_vec());
    tasks(server, flavor).into_iter().flatten().any(|(name, value)| name == "state" && value == state)
}

fn running(cluster: &Cluster) -> impl Iterator<Item = &Server> {
    cluster.servers.iter().filter(|server| server.is_running())
}

pub fn assert_migrated_atomically(cluster: &Cluster, flavor: Flavor) {
    let final_state = if flavor == Flavor::Valkey { "success" } else { "completed" };
    assert!(running(cluster).any(|server| in_state(server, flavor, final_state)), "no atomic migration completed");
}

/// Enables `DEBUG`, which stalls migrations on Valkey.
pub fn debug_options(flavor: Flavor) -> Options {
    let extra_args = ["--enable-debug-command", "yes"].map(str::to_owned).to_vec();
    Options { binary: flavor.binary(), extra_args, ..Options::default() }
}

async fn crash_matrix_atomic(flavor: Flavor) {
    let size = size(6000, 0);
    let check = |cluster: &Cluster| assert_migrated_atomically(cluster, flavor);
    run_matrix(&format!("{flavor:?}, atomic"), size, &debug_options(flavor), crash_points(flavor, size.keys), check)
        .await;
}
test_on!(crash_matrix_atomic: redis8, valkey);

async fn add_drain_and_rebalance_keep_all_keys(flavor: Flavor) {
    let options = Options { binary: flavor.binary(), ..long_timeout_options() };
    add_drain_and_rebalance(&format!("{flavor:?}, atomic"), size(6_000, 1), &options).await;
}
test_on!(add_drain_and_rebalance_keep_all_keys: valkey; matrix: redis8);
