//! No key is lost where the servers move slots by themselves: a real Valkey 9 and a real Redis 8, a load that does not stop, and
//! `kill -9` of the controller, the source or the target in every state of a move. Left out, with a word, where there is none
//! (`SLOTKEEPER_TEST_VALKEY`, `SLOTKEEPER_TEST_REDIS84`); `make test` installs both.

use super::classic::{add_drain_and_rebalance, patient, size};
use super::matrix::{Moment, whoever_dies};
use crate::redis::cluster::Cluster;
use crate::redis::resp::Reply;
use crate::redis::server::{Options, Server};
use crate::test_support::{Flavor, test_on};

/// A state of a move in which the servers are held. Valkey waits there until it is told to go on; Redis can only be made slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Held {
    /// Keys are sent, and changes follow.
    Replicating,
    /// The source has stopped writes. Valkey only.
    Granted,
}

/// When somebody is killed: the place in the driver, and the state in which the servers are held meanwhile, if any.
#[derive(Clone, Copy)]
pub struct State {
    pub flavor: Flavor,
    pub place: &'static str,
    pub held: Option<Held>,
    /// Total number of keys in the cluster.
    pub keys: u32,
}

/// Slots that move from a server or to one.
pub const SLOTS: u32 = 400;
/// How long Redis is to take to send what they hold, in microseconds.
const SLOWLY: u32 = 3_000_000;

impl State {
    fn command(&self, held: Held, on: bool) -> [String; 4] {
        let switch = if held == Held::Replicating { "PREVENT-PAUSE" } else { "PREVENT-FAILOVER" };
        let for_each_key = if on { SLOWLY / (self.keys * SLOTS / 16_384).max(1) } else { 0 };
        match self.flavor {
            Flavor::Valkey => ["DEBUG", "SLOTMIGRATION", switch, if on { "1" } else { "0" }].map(str::to_owned),
            _ => ["CONFIG", "SET", "rdb-key-save-delay", &for_each_key.to_string()].map(str::to_owned),
        }
    }
}

impl Moment for State {
    fn place(&self) -> &'static str {
        self.place
    }

    fn name(&self) -> String {
        self.place.to_owned() + &self.held.map_or(String::new(), |held| format!(" {held:?}"))
    }

    fn hold(&self, cluster: &Cluster, on: bool) {
        if let Some(held) = self.held {
            let command = self.command(held, on);
            for server in running(cluster) {
                server.ask(&command.each_ref().map(String::as_str));
            }
        }
    }

    fn is_ripe(&self, cluster: &Cluster) -> bool {
        let state = match (self.held, self.flavor) {
            (None, _) => return true,
            (Some(Held::Replicating), Flavor::Valkey) => "waiting-to-pause",
            (Some(Held::Replicating), _) => "accumulate-buffer",
            (Some(Held::Granted), _) => "failover-granted",
        };
        running(cluster).any(|at| in_state(at, self.flavor, state))
    }
}

/// Everywhere that somebody can be killed.
fn moments(flavor: Flavor, keys: u32) -> Vec<State> {
    let places = [
        ("before-ask", None),
        // Wherever the servers are by then.
        ("after-ask", None),
        ("in-task", Some(Held::Replicating)),
        ("in-task", Some(Held::Granted)),
        ("after-task", None),
    ];
    let known = places.into_iter().filter(|(_, held)| flavor == Flavor::Valkey || *held != Some(Held::Granted));
    known.map(|(place, held)| State { flavor, place, held, keys }).collect()
}

/// The tasks that a server lists, each with its fields.
fn tasks(server: &Server, flavor: Flavor) -> Vec<Vec<(String, Reply)>> {
    let listed = match flavor {
        Flavor::Valkey => server.call(&["CLUSTER", "GETSLOTMIGRATIONS"]),
        _ => server.call(&["CLUSTER", "MIGRATION", "STATUS", "ALL"]),
    };
    let Ok(Reply::Array(entries)) = listed else { return Vec::new() };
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

pub fn moved_by_themselves(cluster: &Cluster, flavor: Flavor) {
    let end = if flavor == Flavor::Valkey { "success" } else { "completed" };
    assert!(running(cluster).any(|server| in_state(server, flavor, end)), "no server has moved a slot by itself");
}

/// Enables `DEBUG`, which stalls migrations on Valkey.
pub fn debug_options(flavor: Flavor) -> Options {
    let more = ["--enable-debug-command", "yes"].map(str::to_owned).to_vec();
    Options { binary: flavor.binary(), more, ..Options::default() }
}

async fn crash_matrix_atomic(flavor: Flavor) {
    let size = size(6000, 0);
    let check = |cluster: &Cluster| moved_by_themselves(cluster, flavor);
    whoever_dies(&format!("{flavor:?}, atomic"), size, &debug_options(flavor), moments(flavor, size.keys), check).await;
}
test_on!(crash_matrix_atomic: redis8, valkey);

async fn add_drain_and_rebalance_keep_all_keys(flavor: Flavor) {
    let options = Options { binary: flavor.binary(), ..patient() };
    add_drain_and_rebalance(&format!("{flavor:?}, atomic"), size(6_000, 1), &options).await;
}
test_on!(add_drain_and_rebalance_keep_all_keys: redis8, valkey);
