//! A cluster client that tries each command once, so that an outage costs little CPU time and delays no other shard.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use slotkeeper_test_support::redis::resp::{Access, Connection, Reply};

const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the client avoids a server that has not answered.
const BACKOFF: Duration = Duration::from_secs(3);
const MAX_REDIRECTS: usize = 3;

pub enum Attempt {
    /// No server has run the command.
    Refused,
    /// The command may have run, or may still run.
    Unanswered,
    Answered {
        server: IpAddr,
        reply: Reply,
    },
}

pub struct Client {
    access: Access,
    /// Every address that the client has heard of. It asks the first one about a slot whose owner it does not know.
    addresses: Vec<SocketAddr>,
    owners: HashMap<u16, SocketAddr>,
    connections: HashMap<SocketAddr, Connection>,
    failed_at: HashMap<SocketAddr, Instant>,
}

impl Client {
    pub fn new(addresses: Vec<SocketAddr>, access: Access) -> Self {
        Self { access, addresses, owners: HashMap::new(), connections: HashMap::new(), failed_at: HashMap::new() }
    }

    /// Sends a command for a key in `slot`, and follows redirects.
    pub fn call(&mut self, slot: u16, command: &[&str]) -> Attempt {
        let mut address = self.owners.remove(&slot).unwrap_or(self.addresses[0]);
        let mut is_asking = false;
        for _ in 0..=MAX_REDIRECTS {
            let attempt = self.send(address, command, is_asking);
            let error = match &attempt {
                Attempt::Answered { reply: Reply::Error(error), .. } => error,
                Attempt::Answered { .. } => {
                    self.owners.insert(slot, address);
                    return attempt;
                }
                Attempt::Refused | Attempt::Unanswered => {
                    self.ask_last(address);
                    return attempt;
                }
            };
            let words: Vec<_> = error.split(' ').collect();
            let [kind @ ("MOVED" | "ASK"), _, target] = words[..] else { break };
            let Ok(target) = target.parse() else { break };
            if !self.addresses.contains(&target) {
                self.addresses.push(target);
            }
            address = target;
            is_asking = kind == "ASK";
        }
        self.ask_last(address);
        Attempt::Refused
    }

    fn ask_last(&mut self, address: SocketAddr) {
        self.addresses.retain(|&other| other != address);
        self.addresses.push(address);
    }

    fn send(&mut self, address: SocketAddr, command: &[&str], is_asking: bool) -> Attempt {
        if self.failed_at.get(&address).is_some_and(|time| time.elapsed() < BACKOFF) {
            return Attempt::Refused;
        }
        let connection = match self.connections.entry(address) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let Ok(connection) = Connection::open(address, &self.access, REPLY_TIMEOUT) else {
                    self.failed_at.insert(address, Instant::now());
                    return Attempt::Refused;
                };
                entry.insert(connection)
            }
        };
        let result = if is_asking {
            connection.call(&["ASKING"]).and_then(|_| connection.call(command))
        } else {
            connection.call(command)
        };
        let Ok(reply) = result else {
            self.connections.remove(&address);
            self.failed_at.insert(address, Instant::now());
            return Attempt::Unanswered;
        };
        Attempt::Answered { server: address.ip(), reply }
    }
}
