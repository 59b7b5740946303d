//! Publishes numbered messages on each server that stays during a request, and subscribes to them on each.
//!
//! The connections are plain, because a library would choose its own servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail, ensure};
use slotkeeper_test_support::redis::resp::{Connection, Reply};

use crate::deployment::Deployment;
use crate::network::Host;
use crate::process::{log, repeat_during, retry};

const CHANNEL: &str = "news";
const END: &str = "end";
/// Each message crosses the bus to every server, so the pause between two grows with their number.
const PAUSE_PER_HOST: Duration = Duration::from_millis(4);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

type Inbox = Arc<Mutex<BTreeSet<usize>>>;

pub struct Messages {
    publishers: Vec<(Host, Connection)>,
    inboxes: Vec<(Host, Inbox)>,
    /// The messages that a server has accepted, by their number.
    published: BTreeMap<usize, (Host, SystemTime)>,
}

impl Messages {
    pub fn subscribe(deployment: &Deployment, hosts: &[Host]) -> Result<Self> {
        let mut messages = Self { publishers: Vec::new(), inboxes: Vec::new(), published: BTreeMap::new() };
        for &host in hosts {
            let mut subscriber = deployment.connect(host)?;
            subscriber.call(&["SUBSCRIBE", CHANNEL])?;
            let inbox = Inbox::default();
            messages.inboxes.push((host, Arc::clone(&inbox)));
            messages.publishers.push((host, deployment.connect(host)?));
            thread::spawn(move || {
                while let Some(number) = receive(&mut subscriber) {
                    inbox.lock().unwrap().insert(number);
                }
            });
        }
        Ok(messages)
    }

    /// Publishes on each server in turn while `work` runs.
    pub fn publish_during<T>(&mut self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let count = self.publishers.len();
        if count == 0 {
            return work();
        }
        let mut number = 0;
        let publish = || {
            number += 1;
            let (host, connection) = &mut self.publishers[number % count];
            if let Ok(Reply::Number(_)) = connection.call(&["PUBLISH", CHANNEL, &number.to_string()]) {
                self.published.insert(number, (*host, SystemTime::now()));
            }
            Ok(())
        };
        repeat_during(PAUSE_PER_HOST * u32::try_from(count)?, publish, work)
    }

    /// Fails if a message was lost between two servers that were not `disturbed`.
    pub fn judge(mut self, disturbed: &[Host]) -> Result<()> {
        ensure!(self.publishers.is_empty() || !self.published.is_empty(), "no server has accepted a message");
        self.published.retain(|_, (host, _)| !disturbed.contains(host));
        self.inboxes.retain(|(host, _)| !disturbed.contains(host));
        retry(DELIVERY_TIMEOUT, || self.check_deliveries())?;
        log(format_args!("{} messages have reached {} subscribers", self.published.len(), self.inboxes.len()));
        for (_, connection) in &mut self.publishers {
            // The subscriber of a server that has crashed has already ended.
            let _ = connection.call(&["PUBLISH", CHANNEL, END]);
        }
        Ok(())
    }

    fn check_deliveries(&self) -> Result<()> {
        let mut lost = Vec::new();
        for (subscriber, inbox) in &self.inboxes {
            let inbox = inbox.lock().unwrap();
            let missing = self.published.iter().filter(|(number, _)| !inbox.contains(number));
            lost.extend(missing.map(|(_, &(publisher, time))| (time, publisher, subscriber)));
        }
        let Some((time, publisher, subscriber)) = lost.iter().min() else { return Ok(()) };
        let time = humantime::format_rfc3339_millis(*time);
        bail!("{} published messages were lost, the first at {time} from {publisher} to {subscriber}", lost.len())
    }
}

/// Returns the number of the next message, or `None` at the end.
fn receive(subscriber: &mut Connection) -> Option<usize> {
    let Reply::Array(mut parts) = subscriber.receive().ok()? else { return None };
    parts.pop()?.text().parse().ok()
}
