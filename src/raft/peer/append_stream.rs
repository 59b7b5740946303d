//! `AppendEntries` over one streaming request, with one JSON line per batch and per response. Falls back to a request
//! per batch if the peer lacks the route.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Display;
use std::future::{pending, ready};
use std::time::Duration;

use axum::http::HeaderMap;
use bytes::{Bytes, BytesMut};
use futures::stream::{BoxStream, Stream, StreamExt, empty, once, poll_fn, unfold};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::client::{Peer, PeerError, append_timeout};
use super::log_reversion::AppendAttempt;
use super::transport::Lane;
use crate::raft::config::ENTRIES_MAX_BYTES;
use crate::raft::types::Types;

pub(crate) const STREAM_ROUTE: &str = "entries";
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// The receiver closes an idle stream, because the leader or the connection may be gone.
pub(crate) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StreamResponse {
    Of(AppendEntriesResponse<Types>),
    Refused { status: u16, reason: String },
}

/// The lines of a body.
pub(crate) struct Lines<B> {
    body: B,
    read: BytesMut,
    /// Length of the prefix of `read` that contains no newline.
    searched: usize,
}

impl<B: Body<Data = Bytes> + Unpin> Lines<B>
where
    B::Error: Display,
{
    pub(crate) fn new(body: B) -> Self {
        Self { body, read: BytesMut::new(), searched: 0 }
    }

    /// Returns the next line without its newline. Cancellation safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.read[self.searched..]) {
                let mut line = self.read.split_to(self.searched + end + 1);
                line.truncate(line.len() - 1);
                self.searched = 0;
                return Ok(Some(line.freeze()));
            }
            self.searched = self.read.len();
            if self.searched > ENTRIES_MAX_BYTES {
                return Err(format!("a line of more than {ENTRIES_MAX_BYTES} bytes"));
            }
            match self.body.frame().await {
                None if self.read.is_empty() => return Ok(None),
                None => return Err("it ended in the middle of a line".to_owned()),
                Some(Err(error)) => return Err(error.to_string()),
                Some(Ok(frame)) => self.read.extend(frame.into_data().ok()),
            }
        }
    }
}

pub(crate) fn line(of: &impl Serialize) -> serde_json::Result<Bytes> {
    let mut text = serde_json::to_vec(of)?;
    text.push(b'\n');
    Ok(text.into())
}

/// An open request to one member.
pub(crate) struct AppendStream {
    batches: mpsc::Sender<Bytes>,
    /// The peer's identity headers.
    from: HeaderMap,
    responses: Lines<reqwest::Body>,
}

impl AppendStream {
    /// Returns `None` if the peer does not support streaming.
    async fn open(peer: &Peer) -> Result<Option<Self>, PeerError> {
        let (batches, mut written) = mpsc::channel::<Bytes>(1);
        let frames =
            poll_fn(move |context| written.poll_recv(context)).map(|batch| Ok::<_, Infallible>(Frame::data(batch)));
        let body = reqwest::Body::wrap(StreamBody::new(frames));
        match peer
            .peers
            .open_request(Lane::Entries, (peer.target, &peer.address()), STREAM_ROUTE, body, OPEN_TIMEOUT)
            .await
        {
            Ok((from, responses)) => Ok(Some(Self { batches, from, responses: Lines::new(responses) })),
            Err(PeerError::Refused { status: 404 | 405, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn is_open(&self) -> bool {
        !self.batches.is_closed()
    }
}

struct InFlight {
    attempt: AppendAttempt,
    has_entries: bool,
    until: Instant,
}

struct Session<'s, S> {
    peer: &'s mut Peer,
    line: AppendStream,
    batches: S,
    input_closed: bool,
    sent: VecDeque<InFlight>,
    time_limit: Duration,
    /// Whether the last batch had several entries.
    is_busy: bool,
}

type AppendResult = Result<StreamAppendResult<Types>, RPCError<Types>>;

/// Sends batches and yields the responses in order. The stream ends after an error.
pub(crate) async fn replicate<S>(
    peer: &mut Peer,
    mut batches: S,
    option: RPCOption,
) -> Result<BoxStream<'_, AppendResult>, RPCError<Types>>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
{
    // Wait for a batch before connecting, because openraft applies its retry backoff there.
    let Some(first) = batches.next().await else { return Ok(Box::pin(empty())) };
    let batches = once(ready(first)).chain(batches);
    let line = match peer.line.take().filter(AppendStream::is_open) {
        Some(line) => line,
        None => match AppendStream::open(peer).await? {
            Some(line) => line,
            None => return stream_append_sequential(peer, batches, option).await,
        },
    };
    let (time_limit, sent) = (option.soft_ttl(), VecDeque::new());
    let session = Session { peer, line, batches, input_closed: false, sent, time_limit, is_busy: false };
    Ok(Box::pin(unfold(Some(session), async |session| session?.next().await)))
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static> Session<'_, S> {
    async fn next(mut self) -> Option<(AppendResult, Option<Self>)> {
        loop {
            if self.input_closed && self.sent.is_empty() {
                self.peer.line = Some(self.line);
                return None;
            }
            // Keep one batch of entries in flight so that batches grow under load. A commit index update must not delay
            // a single writer.
            let waits =
                if self.is_busy { !self.sent.is_empty() } else { self.sent.iter().any(|batch| batch.has_entries) };
            let may_send = !self.input_closed && !waits;
            let until = self.sent.front().map(|batch| batch.until);
            tokio::select! {
                biased;
                response = self.line.responses.next(), if !self.sent.is_empty() => {
                    let result = self.receive(response).await;
                    let continues = matches!(result, Ok(Ok(_)));
                    return Some((result, continues.then_some(self)));
                }
                batch = self.batches.next(), if may_send => match batch {
                    None => self.input_closed = true,
                    Some(batch) => if let Err(error) = self.send(&batch).await {
                        return Some((Err(error), None));
                    }
                },
                () = wait_until(until) => {
                    let reason = PeerError::Unknown("timed out".to_owned());
                    return Some((Err(reason.into()), None));
                }
            }
        }
    }

    async fn send(&mut self, batch: &AppendEntriesRequest<Types>) -> Result<(), RPCError<Types>> {
        let attempt = self.peer.before_append(batch)?;
        let text = line(batch).map_err(|error| NetworkError::new(&error))?;
        // The peer may have closed the idle stream.
        if !self.line.is_open() && self.sent.is_empty() {
            let opened = AppendStream::open(self.peer).await?;
            self.line = opened.ok_or_else(|| PeerError::Unknown("streaming is not supported".to_owned()))?;
        }
        let until = Instant::now() + append_timeout(batch, text.len(), self.time_limit);
        let sent = timeout_at(until, self.line.batches.send(text)).await;
        if !matches!(sent, Ok(Ok(()))) {
            return Err(PeerError::Unknown("the connection is lost".to_owned()).into());
        }
        if !batch.entries.is_empty() {
            self.is_busy = batch.entries.len() > 1;
        }
        self.sent.push_back(InFlight { attempt, has_entries: !batch.entries.is_empty(), until });
        Ok(())
    }

    async fn receive(&mut self, response: Result<Option<Bytes>, String>) -> AppendResult {
        let unknown = |reason: String| RPCError::from(PeerError::Unknown(reason));
        let response =
            response.map_err(unknown)?.ok_or_else(|| unknown("the member closed the connection".to_owned()))?;
        let batch = self.sent.pop_front().expect("a batch is in flight");
        let (peers, target) = (&self.peer.peers, self.peer.target);
        peers.verify_responder(target, &self.line.from).await?;
        let response = match serde_json::from_slice(&response).map_err(|error| unknown(error.to_string()))? {
            StreamResponse::Of(response) => response,
            StreamResponse::Refused { status, reason } => {
                return Err(peers.on_rejected(target, status, reason).await.into());
            }
        };
        self.peer.after_append(&batch.attempt, &response).await?;
        Ok(response.into_stream_result(batch.attempt.previous, batch.attempt.last))
    }
}

async fn wait_until(until: Option<Instant>) {
    match until {
        Some(until) => sleep_until(until).await,
        None => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::iter;

    use super::*;

    async fn read(chunks: Vec<&'static [u8]>) -> (Vec<Bytes>, Result<(), String>) {
        let chunks = chunks.into_iter().map(|chunk| Ok::<_, Infallible>(Frame::data(Bytes::from_static(chunk))));
        let (mut lines, mut all) = (Lines::new(StreamBody::new(iter(chunks))), Vec::new());
        loop {
            match lines.next().await {
                Ok(Some(line)) => all.push(line),
                end => return (all, end.map(|_| ())),
            }
        }
    }

    #[tokio::test]
    async fn lines_are_independent_of_chunk_boundaries() {
        let text: &[u8] = b"{\"a\":1}\n\n{\"b\":\"\\n\"}\n";
        let wanted = [&b"{\"a\":1}"[..], b"", b"{\"b\":\"\\n\"}"];
        for first in 0..=text.len() {
            for second in first..=text.len() {
                let (lines, end) = read(vec![&text[..first], &text[first..second], &text[second..]]).await;
                assert_eq!((lines, end), (wanted.map(Bytes::from_static).to_vec(), Ok(())), "{first}, {second}");
            }
        }
        assert_eq!(
            read(vec![b"{}\n{"]).await,
            (vec![Bytes::from_static(b"{}")], Err("it ended in the middle of a line".to_owned()))
        );
    }

    #[tokio::test]
    async fn oversized_line_is_rejected() {
        static LONG: [u8; 1 << 20] = [b' '; 1 << 20];
        let (lines, end) = read(vec![&LONG; 65]).await;
        assert!(lines.is_empty() && end.is_err_and(|reason| reason.contains("a line of more than")));
    }
}
