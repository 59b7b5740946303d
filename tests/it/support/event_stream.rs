//! A client for server-sent events.

use serde_json::Value;
use slotkeeper_test_support::http_client;

use super::harness::{Member, TIMEOUT};

pub struct EventStream {
    response: reqwest::Response,
    buffer: Vec<u8>,
}

#[derive(Debug, Default)]
pub struct Event {
    /// The event type, or the text of a comment.
    pub name: String,
    pub id: String,
    pub data: Value,
}

impl EventStream {
    pub async fn open(member: &Member, path: &str) -> Self {
        Self::open_with(member, &member.token, path, "").await
    }

    /// Opens a stream. `token` and `last_id` may be empty.
    pub async fn open_with(member: &Member, token: &str, path: &str, last_id: &str) -> Self {
        let client = http_client().timeout(2 * TIMEOUT).build().unwrap();
        let mut request = client.get(format!("{}{path}", member.url)).header("accept", "text/event-stream");
        if !token.is_empty() {
            request = request.bearer_auth(token);
        }
        let response = request.header("last-event-id", last_id).send().await.unwrap();
        assert_eq!(response.status(), 200, "{:?}", response.text().await);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self { response, buffer: Vec::new() }
    }

    /// Returns the next event or comment, or `None` if the server ended the stream cleanly.
    pub async fn next(&mut self) -> Option<Event> {
        let end = loop {
            if let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") {
                break end;
            }
            self.buffer.extend(self.response.chunk().await.unwrap()?);
        };
        let mut event = Event::default();
        for line in String::from_utf8(self.buffer.drain(..end + 2).collect()).unwrap().trim_end().lines() {
            match line.split_once(": ").unwrap() {
                ("" | "event", name) => name.clone_into(&mut event.name),
                ("id", id) => id.clone_into(&mut event.id),
                ("data", data) => event.data = serde_json::from_str(data).unwrap(),
                other => panic!("unexpected field {other:?}"),
            }
        }
        Some(event)
    }

    /// Skips to the next event of this type.
    pub async fn expect(&mut self, name: &str) -> Event {
        loop {
            let event = self.next().await.unwrap_or_else(|| panic!("the stream ended before a {name} event"));
            if event.name == name {
                return event;
            }
        }
    }

    /// Reads to the end of the stream and returns the events without heartbeats.
    pub async fn finish(mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while let Some(event) = self.next().await {
            events.push(event);
        }
        events.retain(|event| event.name != "heartbeat");
        events
    }
}
