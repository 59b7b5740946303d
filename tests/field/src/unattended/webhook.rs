//! Receives the webhook's messages, and checks that each event is reported once.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use slotkeeper_test_support::TIMEOUT;

use crate::operator::rest::read_text;
use crate::process::log;

pub const ADDRESS: &str = "127.0.0.1:7380";

#[derive(Clone)]
pub struct Message {
    id: String,
    pub body: Value,
}

impl Message {
    pub fn kind(&self) -> &str {
        self.body["type"].as_str().unwrap_or_default()
    }

    pub fn read(&self, field: &str) -> Result<String> {
        read_text(&self.body["data"], field).with_context(|| format!("a {} message is incomplete", self.kind()))
    }
}

/// The messages in the order of their arrival, without repeated deliveries.
#[derive(Clone, Default)]
pub struct Inbox(Arc<Mutex<Vec<Message>>>);

impl Inbox {
    pub fn open() -> Result<Self> {
        let listener = TcpListener::bind(ADDRESS)?;
        let inbox = Self::default();
        let receiver = inbox.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A leader can die in the middle of a delivery.
                if let Err(error) = receiver.receive(&stream) {
                    log(format_args!("A delivery of the webhook has failed: {error:#}"));
                }
            }
        });
        Ok(inbox)
    }

    fn receive(&self, mut stream: &TcpStream) -> Result<()> {
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut reader = BufReader::new(stream);
        let mut headers = BTreeMap::new();
        for line in reader.by_ref().lines() {
            let line = line?;
            if line.is_empty() {
                break;
            }
            if let Some((name, value)) = line.split_once(':') {
                headers.insert(name.to_lowercase(), value.trim().to_owned());
            }
        }
        let id = headers.remove("webhook-id").context("the request has no webhook-id")?;
        let length = headers.get("content-length").context("the request has no content-length")?.parse()?;
        let body: Value = serde_json::from_reader(reader.take(length))?;
        log(format_args!("webhook {id}: {body}"));

        let mut messages = self.0.lock().unwrap();
        // Another event under a known ID is kept, so that the judge sees it.
        let is_repeated = messages.iter().any(|known| {
            known.id == id && known.body["type"] == body["type"] && known.body["timestamp"] == body["timestamp"]
        });
        if !is_repeated {
            messages.push(Message { id, body });
        }
        drop(messages);
        Ok(stream.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")?)
    }

    pub fn get(&self, index: usize) -> Option<Message> {
        self.0.lock().unwrap().get(index).cloned()
    }

    pub fn list(&self) -> Vec<Message> {
        self.0.lock().unwrap().clone()
    }
}

/// Checks the messages of a cluster in which every problem and every request has ended.
pub fn check_messages(messages: &[Message]) -> Result<()> {
    let mut ids = BTreeSet::new();
    let mut events = BTreeSet::new();
    let mut announced_plans = BTreeSet::new();
    let mut open_problems = BTreeSet::new();
    let mut requests = BTreeSet::new();
    let mut finished_requests = BTreeSet::new();
    let mut last_failovers = BTreeMap::new();
    for message in messages {
        let Message { id, body } = message;
        ensure!(ids.insert(id), "two messages have the ID {id}");
        let event = format!("{} {} {}", body["type"], body["timestamp"], body["data"]);
        ensure!(events.insert(event), "a message has arrived under two IDs: {body}");
        ensure!(!read_text(body, "text")?.contains(".invalid"), "a message has an invented address: {body}");
        message.read("cluster")?;
        message.read("url")?;
        // A new leader that reports an event again can give it another time.
        let is_new = match message.kind() {
            "plan.awaiting_review" => {
                requests.insert(message.read("request")?);
                announced_plans.insert(message.read("plan")?)
            }
            "request.blocked" => {
                requests.insert(message.read("request")?);
                true
            }
            "request.finished" => finished_requests.insert(message.read("request")?),
            "problem.began" => open_problems.insert(message.read("problem")?),
            "problem.ended" => open_problems.remove(&message.read("problem")?),
            "failover" => {
                let change = (message.read("from")?, message.read("to")?);
                last_failovers.insert(message.read("shard")?, change.clone()) != Some(change)
            }
            "request.resumed" | "problem.worsened" | "member.silent" | "member.returned" => true,
            _ => bail!("a message has an unknown type: {body}"),
        };
        ensure!(is_new, "the message {id} repeats an event, or ends a problem that has not begun: {body}");
    }
    ensure!(open_problems.is_empty(), "these problems have no problem.ended: {open_problems:?}");
    let open_requests = &requests - &finished_requests;
    ensure!(open_requests.is_empty(), "these requests have no request.finished: {open_requests:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Checks messages that are written as `TYPE SUBJECT`. Each has its own ID and time.
    fn passes(lines: &[&str]) -> bool {
        let mut messages = Vec::new();
        for (index, line) in lines.iter().enumerate() {
            let (kind, subject) = line.split_once(' ').unwrap();
            let data = json!({
                "cluster": "c", "url": "u", "problem": subject, "plan": subject, "request": subject,
                "shard": "s", "from": "f", "to": subject,
            });
            let body = json!({"type": kind, "timestamp": index, "text": subject, "data": data});
            messages.push(Message { id: index.to_string(), body });
        }
        check_messages(&messages).is_ok()
    }

    #[test]
    fn each_problem_ends_once() {
        assert!(passes(&["problem.began a", "problem.ended a", "problem.began a", "problem.ended a"]));
        assert!(!passes(&["problem.began a", "problem.ended b"]));
        assert!(!passes(&["problem.began a"]));
        assert!(!passes(&["problem.began a", "problem.began a", "problem.ended a"]));
        assert!(!passes(&["problem.began a", "problem.ended a", "problem.ended a"]));
    }

    #[test]
    fn each_request_finishes_once() {
        assert!(passes(&["plan.awaiting_review p", "request.blocked p", "request.finished p"]));
        assert!(!passes(&["plan.awaiting_review p"]));
        assert!(!passes(&["request.finished p", "request.finished p"]));
    }

    #[test]
    fn a_failover_is_reported_once_and_with_real_addresses() {
        assert!(passes(&["failover a", "failover b", "failover a"]));
        assert!(!passes(&["failover a", "failover a"]));
        assert!(!passes(&["failover former.10.0.4.11.invalid"]));
    }
}
