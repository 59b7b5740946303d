//! Reads the stream on which a controller sends each new topology of a cluster.
//!
//! The stream consists of server-sent events, whose lines have the form `FIELD: VALUE`:
//!
//! - A line with an empty field is a comment, which serves as a heartbeat.
//! - `event: topology` has the version in `id`, and the topology or its changes as one line of JSON in `data`.
//! - `event: problem` says that the member ends the stream because of an error.

use std::time::Duration;

use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use slotkeeper_core::domain::{Topology, Version};
use tokio::time::timeout;

use super::request::RESPONSE_MAX_BYTES;
use super::topology::{PollResponse, read_update};
use super::{ApiRequest, Client, RawResponse};
use crate::ClientError;

/// An open stream of one member.
pub(crate) struct TopologyStream {
    response: reqwest::Response,
    endpoint: String,
    /// How long the stream may deliver nothing before it ends as `StreamEnd::Silent`.
    silence_limit: Duration,
    /// The received bytes after the last line that was read.
    unread: Vec<u8>,
}

impl TopologyStream {
    /// Sends `request` to the member at index `endpoint` of `Client::endpoints`, and waits for the heartbeat with which
    /// every stream starts.
    pub(super) async fn open(
        client: &Client,
        endpoint: usize,
        request: ApiRequest,
        silence_limit: Duration,
    ) -> Result<Self, StreamEnd> {
        let endpoint = client.endpoints()[endpoint].clone();
        let response = timeout(silence_limit, client.begin(&endpoint, &request.accept("text/event-stream"))).await;
        let response = response.map_err(|_| silent(&endpoint, silence_limit))?.map_err(|_| StreamEnd::Closed)?;
        if response.status() != StatusCode::OK {
            return Err(StreamEnd::Unusable);
        }
        let mut stream = Self { response, endpoint, silence_limit, unread: Vec::new() };
        if stream.read_line().await?.starts_with(b":") { Ok(stream) } else { Err(StreamEnd::Unusable) }
    }

    /// Waits for the next heartbeat or topology.
    pub(crate) async fn next(&mut self) -> Result<StreamItem, StreamEnd> {
        let mut event = Vec::new();
        let mut version = None;
        loop {
            let line = self.read_line().await?;
            // A line without a colon is the blank line that ends an event.
            let Some(colon) = line.iter().position(|byte| *byte == b':') else {
                event.clear();
                continue;
            };
            let field = &line[..colon];
            let value = line[colon + 1..].trim_ascii();
            // Unknown fields and events are skipped.
            match (field, event.as_slice()) {
                (b"", _) => return Ok(StreamItem::Heartbeat),
                (b"event", _) => event = value.to_vec(),
                (b"id", _) => version = std::str::from_utf8(value).ok().and_then(|id| id.parse().ok()),
                (b"data", b"topology") => {
                    let endpoint = self.endpoint.clone();
                    let data = RawResponse { status: 200, headers: HeaderMap::new(), body: value.to_vec(), endpoint };
                    return Ok(StreamItem::Topology { version, data: Box::new(data) });
                }
                (b"data", b"problem") => return Err(StreamEnd::Unusable),
                _ => {}
            }
        }
    }

    /// Returns the next line, including its newline.
    async fn read_line(&mut self) -> Result<Vec<u8>, StreamEnd> {
        // The bytes of `unread` before this offset have no newline.
        let mut searched = 0;
        loop {
            if let Some(offset) = self.unread[searched..].iter().position(|byte| *byte == b'\n') {
                let rest = self.unread.split_off(searched + offset + 1);
                return Ok(std::mem::replace(&mut self.unread, rest));
            }
            searched = self.unread.len();
            if searched > RESPONSE_MAX_BYTES {
                return Err(StreamEnd::Unusable);
            }
            let chunk = timeout(self.silence_limit, self.response.chunk()).await;
            let chunk = chunk.map_err(|_| silent(&self.endpoint, self.silence_limit))?;
            self.unread.extend_from_slice(&chunk.ok().flatten().ok_or(StreamEnd::Closed)?);
        }
    }
}

/// Why a stream ended.
#[derive(Debug)]
pub(crate) enum StreamEnd {
    /// Nothing arrived in time: the member hangs, or a proxy buffers the stream.
    Silent(ClientError),
    /// The connection was closed or lost.
    Closed,
    /// The member refused or ended the stream, or sent something that cannot be used. A long poll reports the reason.
    Unusable,
}

/// What a member sends on a stream.
pub(crate) enum StreamItem {
    /// The member is running and has no newer topology.
    Heartbeat,
    /// A topology, or the changes since an earlier one. `version` is `None` if the event has no valid `id`. `data` is
    /// wrapped like an HTTP response, so that the parser of long polls can read it.
    Topology { version: Option<Version>, data: Box<RawResponse> },
}

impl StreamItem {
    /// Converts the item to the response of a long poll, so that the caller handles both alike. `cached` is the
    /// topology that the client has now. Changes are applied to a copy of it.
    pub(crate) fn into_poll_response(self, cached: &Topology) -> Result<PollResponse, StreamEnd> {
        match self {
            // `Unchanged` carries the member's version, which a heartbeat does not tell.
            Self::Heartbeat => Ok(PollResponse::Unchanged(None)),
            // The client already has this version, for example because the application has called
            // `TopologyCache::refresh`.
            Self::Topology { version: Some(version), .. } if version <= cached.version => {
                Ok(PollResponse::Unchanged(Some(version)))
            }
            // If the data is invalid, or its changes do not fit `cached`, a long poll takes over.
            Self::Topology { data, .. } => read_update(&data, cached).ok().flatten().ok_or(StreamEnd::Unusable),
        }
    }
}

fn silent(endpoint: &str, after: Duration) -> StreamEnd {
    StreamEnd::Silent(ClientError::Timeout { endpoint: endpoint.to_owned(), after, last_problem: None })
}
