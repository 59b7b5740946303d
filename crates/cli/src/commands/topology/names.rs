//! Keeps the IP addresses of workers current. The resolvers of the proxies know neither `/etc/hosts` nor search
//! domains, so they could not find every worker that the system finds.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use slotkeeper_core::domain::Address;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::term::output::warn_line;

const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The IP address of each worker that has one.
pub type Ips = HashMap<Address, IpAddr>;

/// Each name has its own task, so that a slow lookup delays neither other names nor a new topology.
pub struct Names {
    ips: watch::Sender<Ips>,
    tasks: HashMap<Address, JoinHandle<()>>,
}

impl Names {
    /// A name keeps its address from `known` until a lookup succeeds.
    pub fn new(known: Ips) -> Self {
        Self { ips: watch::Sender::new(known), tasks: HashMap::new() }
    }

    pub fn watch(&self) -> watch::Receiver<Ips> {
        self.ips.subscribe()
    }

    /// Follows the addresses of exactly these workers from now on.
    pub fn follow(&mut self, workers: &HashSet<Address>) {
        self.tasks.retain(|worker, task| {
            let is_listed = workers.contains(worker);
            if !is_listed {
                task.abort();
            }
            is_listed
        });
        self.ips.send_modify(|ips| {
            ips.retain(|worker, _| workers.contains(worker));
            for worker in workers {
                if let Ok(ip) = worker.host.as_str().parse() {
                    ips.insert(worker.clone(), ip);
                } else if !worker.is_placeholder() && !self.tasks.contains_key(worker) {
                    self.tasks.insert(worker.clone(), tokio::spawn(refresh(worker.clone(), self.ips.clone())));
                }
            }
        });
    }
}

async fn refresh(worker: Address, ips: watch::Sender<Ips>) {
    let mut has_warned = false;
    loop {
        let current = ips.borrow().get(&worker).copied();
        match resolve(&worker, current).await {
            Ok(ip) => {
                has_warned = false;
                ips.send_if_modified(|ips| ips.insert(worker.clone(), ip) != Some(ip));
                sleep(REFRESH_INTERVAL).await;
            }
            Err(error) => {
                if !has_warned {
                    warn_line(&format!("warning: cannot resolve the worker {worker} ({error}); retrying"));
                }
                has_warned = true;
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// A worker may listen on only one address of its name, as on IPv4 but not on IPv6. Among several, this therefore
/// chooses one that accepts a connection, and prefers `current`.
async fn resolve(worker: &Address, current: Option<IpAddr>) -> io::Result<IpAddr> {
    let mut found: Vec<SocketAddr> = lookup_host((worker.host.as_str(), worker.port)).await?.collect();
    found.sort_by_key(|address| Some(address.ip()) != current);
    if found.len() > 1 {
        for address in &found {
            if matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(*address)).await, Ok(Ok(_))) {
                return Ok(address.ip());
            }
        }
    }
    found.first().map(SocketAddr::ip).ok_or_else(|| io::Error::other("the name has no address"))
}
