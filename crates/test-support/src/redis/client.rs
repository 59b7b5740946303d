//! A cluster client that follows `MOVED` and `ASK`, retries transient errors, and reports unknown outcomes.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::resp::{Access, Connection, Reply};

/// How long to retry a command that no server accepts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);

/// The client backs off after this many redirects.
const REDIRECTS_PER_BACKOFF: u32 = 5;

/// What a client knows about a command that it sent.
#[derive(Debug)]
pub enum Outcome {
    /// The server replied.
    Done(Reply),
    /// The command was sent but no reply arrived. It may have run, or may still run.
    Unknown,
}

/// Computes a key's slot as in the Redis Cluster specification, independently of the code under test.
pub fn slot_of(key: &[u8]) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        rest.iter().position(|byte| *byte == b'}').filter(|length| *length > 0).map(|length| &rest[..length])
    });
    crc16::State::<crc16::XMODEM>::calculate(tag.unwrap_or(key)) % 16384
}

/// A blocking cluster client.
pub struct Client {
    seeds: Vec<SocketAddr>,
    access: Access,
    owners: Vec<Option<SocketAddr>>,
    /// The server that executed the last command.
    last: Option<SocketAddr>,
    /// Each connection, with the time of its last command.
    connections: HashMap<SocketAddr, (Connection, Instant)>,
    seed_index: usize,
    timeout: Duration,
    /// The longest call so far, including retries.
    pub max_latency: Duration,
}

impl Client {
    /// Creates a client that connects to `seeds` on first use.
    pub fn new(seeds: Vec<SocketAddr>, access: &Access) -> Self {
        Self {
            seeds,
            access: access.clone(),
            owners: vec![None; 16384],
            last: None,
            connections: HashMap::new(),
            seed_index: 0,
            timeout: Duration::from_secs(10),
            max_latency: Duration::ZERO,
        }
    }

    /// Sends a single-key command, retrying until a server accepts it. Panics on timeout.
    pub fn call<A: AsRef<[u8]>>(&mut self, key: &[u8], command: &[A]) -> Outcome {
        let started = Instant::now();
        let outcome = self.send_with_retries(slot_of(key), command, started + RETRY_TIMEOUT);
        self.max_latency = self.max_latency.max(started.elapsed());
        outcome
    }

    /// Like [`Self::call`], but also retries after an unknown outcome. The command must be idempotent.
    pub fn read<A: AsRef<[u8]>>(&mut self, key: &[u8], command: &[A]) -> Reply {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.call(key, command) {
                Outcome::Done(reply) => return reply,
                Outcome::Unknown => assert!(Instant::now() < deadline, "no reply to a read of {key:?}"),
            }
        }
    }

    /// Returns whether a replica acknowledges the last write within 30 ms.
    pub fn is_replicated(&mut self) -> bool {
        // `WAIT` covers only writes made on the same connection.
        self.last.is_some_and(|server| matches!(self.send(server, &["WAIT", "1", "30"], false), Ok(Reply::Number(1..))))
    }

    /// Closes the connections that have had no command for `timeout`, as a connection pool does.
    pub fn close_idle_connections(&mut self, timeout: Duration) {
        self.connections.retain(|_, (_, used_at)| used_at.elapsed() < timeout);
    }

    fn send_with_retries<A: AsRef<[u8]>>(&mut self, slot: u16, command: &[A], deadline: Instant) -> Outcome {
        let (mut asking, mut redirects) = (None, 0);
        let mut last = String::new();
        loop {
            assert!(
                Instant::now() < deadline,
                "slot {slot}: no server accepted the command within {RETRY_TIMEOUT:?}: {last}"
            );
            let address = asking.or(self.owners[usize::from(slot)]).unwrap_or_else(|| self.next_seed());
            let reply = match self.send(address, command, asking.is_some()) {
                Ok(reply) => reply,
                Err(SendError::NotSent(reason)) => {
                    last = format!("{address}: {reason}");
                    self.owners[usize::from(slot)] = None;
                    asking = None;
                    pause();
                    continue;
                }
                Err(SendError::NoReply) => return Outcome::Unknown,
            };
            let Reply::Error(reason) = &reply else {
                if asking.is_none() {
                    self.owners[usize::from(slot)] = Some(address);
                }
                self.last = Some(address);
                return Outcome::Done(reply);
            };
            last = format!("{address}: {reason}");
            asking = None;
            let words: Vec<&str> = reason.split(' ').collect();
            redirects += 1;
            if redirects % REDIRECTS_PER_BACKOFF == 0 {
                pause();
            }
            match words[0] {
                "MOVED" => self.owners[usize::from(slot)] = words[2].parse().ok(),
                "ASK" => asking = words[2].parse().ok(),
                "CLUSTERDOWN" | "LOADING" | "MASTERDOWN" | "TRYAGAIN" => {
                    self.owners[usize::from(slot)] = None;
                    pause();
                }
                _ => return Outcome::Done(reply),
            }
        }
    }

    fn send<A: AsRef<[u8]>>(&mut self, address: SocketAddr, command: &[A], asking: bool) -> Result<Reply, SendError> {
        if !self.connections.contains_key(&address) {
            let opened = Connection::open(address, &self.access, self.timeout).map_err(SendError::NotSent)?;
            self.connections.insert(address, (opened, Instant::now()));
        }
        let (connection, used_at) = self.connections.get_mut(&address).expect("just opened");
        *used_at = Instant::now();
        let result = (|| {
            if asking {
                // `ASKING` applies only to the next command.
                connection.call(&["ASKING"])?;
            }
            connection.call(command)
        })();
        result.map_err(|_| {
            self.connections.remove(&address);
            SendError::NoReply
        })
    }

    fn next_seed(&mut self) -> SocketAddr {
        self.seed_index += 1;
        self.seeds[self.seed_index % self.seeds.len()]
    }
}

enum SendError {
    NotSent(io::Error),
    NoReply,
}

fn pause() {
    std::thread::sleep(Duration::from_millis(5));
}
