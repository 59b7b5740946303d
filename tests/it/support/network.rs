//! Fault-injecting TCP proxies between Raft members.
//!
//! Each member advertises a proxy in front of its peer listener. The proxy identifies the sender by a request header,
//! so each directed link can be cut or delayed separately although all members share one `--initial-members` list.
//!
//! Data on a cut link is delivered after healing, like a TCP retransmission. New connections on a cut link are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::harness::{GroupConfig, free_port};

const MEMBER_HEADER: &str = "x-slotkeeper-member:";

/// Active faults. A link is a `(from, to)` pair of member indexes.
#[derive(Clone, Debug, Default)]
struct Faults {
    cut: BTreeSet<(usize, usize)>,
    delays: BTreeMap<(usize, usize), Duration>,
}

/// A complete peer request.
#[derive(Clone)]
pub struct RecordedRequest {
    /// Index of the sender.
    pub from: usize,
    /// Index of the receiver.
    pub to: usize,
    /// Last path segment, such as `append` or `vote`.
    pub route: String,
    /// The raw request, including headers.
    pub bytes: Vec<u8>,
}

impl RecordedRequest {
    pub fn body(&self) -> &[u8] {
        let head = self.bytes.windows(4).position(|window| window == b"\r\n\r\n").unwrap();
        &self.bytes[head + 4..]
    }
}

/// Injects a fault just before `text` is forwarded to a member in `to`.
struct Trigger {
    text: String,
    to: Vec<usize>,
    cut: Box<dyn Fn(usize) -> Vec<(usize, usize)> + Send>,
    sender: Option<usize>,
}

/// The proxies of a group.
pub struct Network {
    config: GroupConfig,
    state: ProxyState,
    _proxies: JoinSet<()>,
}

/// State shared by all proxied connections.
#[derive(Clone)]
struct ProxyState {
    faults: Arc<watch::Sender<Faults>>,
    recording: Arc<Mutex<Option<Vec<RecordedRequest>>>>,
    trigger: Arc<Mutex<Option<Trigger>>>,
    /// Number of [`Network::discard_edits`] calls per sender.
    discards: Arc<Mutex<BTreeMap<usize, u64>>>,
}

impl Network {
    /// Starts proxies for `count` members.
    pub async fn start(count: usize) -> Self {
        let mut config = GroupConfig::direct(count);
        let faults = Arc::new(watch::Sender::new(Faults::default()));
        let state = ProxyState { faults, recording: Arc::default(), trigger: Arc::default(), discards: Arc::default() };
        let mut proxies = JoinSet::new();
        for (to, &peer) in config.peers.iter().enumerate() {
            let port = free_port();
            config.advertised[to] = port;
            let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
            let state = state.clone();
            proxies.spawn(async move {
                let mut connections = JoinSet::new();
                while let Ok((stream, _)) = listener.accept().await {
                    connections.spawn(state.clone().proxy(stream, to, peer));
                    while connections.try_join_next().is_some() {}
                }
            });
        }
        Self { config, state, _proxies: proxies }
    }

    /// Returns the configuration for [`Group::start_with`](super::harness::Group::start_with).
    pub fn config(&self) -> &GroupConfig {
        &self.config
    }

    /// Blocks requests and responses in one direction.
    pub fn cut(&self, from: usize, to: usize) {
        self.state.faults.send_modify(|faults| _ = faults.cut.insert((from, to)));
    }

    /// Blocks both directions between `member` and each of `others`.
    pub fn isolate(&self, member: usize, others: impl IntoIterator<Item = usize>) {
        for other in others {
            self.cut(member, other);
            self.cut(other, member);
        }
    }

    /// Adds latency in one direction.
    pub fn delay(&self, from: usize, to: usize, latency: Duration) {
        self.state.faults.send_modify(|faults| _ = faults.delays.insert((from, to), latency));
    }

    /// Cuts the links returned by `cut(sender)` just before `text` is forwarded to a member in `to`.
    /// The matching data is still delivered unless its own link is cut.
    pub fn cut_on(&self, text: &str, to: Vec<usize>, cut: impl Fn(usize) -> Vec<(usize, usize)> + Send + 'static) {
        let trigger = Trigger { text: text.to_owned(), to, cut: Box::new(cut), sender: None };
        *self.state.trigger.lock().unwrap() = Some(trigger);
    }

    /// Returns the sender that fired the trigger, if it has fired.
    pub fn triggered_by(&self) -> Option<usize> {
        self.state.trigger.lock().unwrap().as_ref()?.sender
    }

    /// Removes all faults and delivers pending data.
    pub fn heal(&self) {
        self.state.faults.send_replace(Faults::default());
    }

    /// Discards a member's data that is pending on cut links, as if its host had crashed.
    pub fn discard_edits(&self, from: usize) {
        *self.state.discards.lock().unwrap().entry(from).or_default() += 1;
    }

    /// Starts recording requests.
    pub fn record(&self) {
        *self.state.recording.lock().unwrap() = Some(Vec::new());
    }

    /// Returns the requests recorded so far.
    pub fn recorded(&self) -> Vec<RecordedRequest> {
        self.state.recording.lock().unwrap().clone().unwrap_or_default()
    }

    /// Resends a request, bypassing the proxies. Returns the response status and body.
    pub async fn replay(&self, recorded: &RecordedRequest) -> (u16, String) {
        let mut stream = TcpStream::connect(("127.0.0.1", self.config.peers[recorded.to])).await.unwrap();
        stream.write_all(&recorded.bytes).await.unwrap();
        let mut response = Vec::new();
        loop {
            let read = stream.read_buf(&mut response).await.unwrap();
            let text = String::from_utf8_lossy(&response);
            if let Some((head, body)) = text.split_once("\r\n\r\n") {
                let status = head.split(' ').nth(1).unwrap().parse().unwrap();
                if read == 0 || content_length(head).is_some_and(|length| body.len() >= length) {
                    return (status, body.to_owned());
                }
            }
            assert!(read > 0, "connection closed without a response: {text}");
        }
    }
}

impl ProxyState {
    /// Proxies one connection until it closes.
    async fn proxy(self, mut client: TcpStream, to: usize, peer: u16) {
        let mut head = Vec::new();
        let Some(from) = read_sender(&mut client, &mut head).await else { return };
        let faults = self.faults.borrow().clone();
        if faults.cut.contains(&(from, to)) || faults.cut.contains(&(to, from)) {
            // The handshake would have failed on a real network, so no data may be delivered later.
            return self.wait_until_open(to, from).await;
        }
        let Ok(listener) = TcpStream::connect(("127.0.0.1", peer)).await else { return };
        drop((client.set_nodelay(true), listener.set_nodelay(true)));
        let (client_read, client_write) = client.into_split();
        let (listener_read, listener_write) = listener.into_split();
        let recorder = Recorder { state: self.clone(), from, to, pending: Vec::new() };
        let requests = self.pump((from, to), head, client_read, listener_write, Some(recorder));
        let responses = self.pump((to, from), Vec::new(), listener_read, client_write, None);
        // Peers do not half-close connections, so EOF in either direction closes both.
        tokio::select! {
            () = requests => {}
            () = responses => {}
        }
    }

    async fn pump(
        &self,
        (from, to): (usize, usize),
        mut buffer: Vec<u8>,
        mut source: impl AsyncRead + Unpin,
        mut sink: impl AsyncWrite + Unpin,
        mut recorder: Option<Recorder>,
    ) {
        // The delay applies per read, so the buffer should fit a complete request.
        buffer.reserve(64 << 10);
        let mut tail = Vec::new();
        let discard_count = self.discard_count(from);
        loop {
            if !buffer.is_empty() {
                self.check_trigger((from, to), &mut tail, &buffer);
                let delay = self.faults.borrow().delays.get(&(from, to)).copied();
                tokio::time::sleep(delay.unwrap_or_default()).await;
                let was_open = self.is_open(from, to);
                self.wait_until_open(from, to).await;
                if !was_open && self.discard_count(from) != discard_count {
                    return;
                }
                if let Some(recorder) = &mut recorder {
                    recorder.feed(&buffer);
                }
                if sink.write_all(&buffer).await.is_err() {
                    return;
                }
                buffer.clear();
            }
            match source.read_buf(&mut buffer).await {
                Ok(0) | Err(_) => return self.wait_until_open(from, to).await,
                Ok(_) => {}
            }
        }
    }

    /// Fires the trigger if `buffer` matches.
    /// `tail` keeps the end of the previous data, because a match can span two reads.
    fn check_trigger(&self, (from, to): (usize, usize), tail: &mut Vec<u8>, buffer: &[u8]) {
        let mut trigger = self.trigger.lock().unwrap();
        let is_armed = |trigger: &&mut Trigger| trigger.sender.is_none() && trigger.to.contains(&to);
        let Some(Trigger { text, cut, sender, .. }) = trigger.as_mut().filter(is_armed) else {
            return tail.clear();
        };
        tail.extend_from_slice(buffer);
        if tail.windows(text.len()).any(|window| window == text.as_bytes()) {
            self.faults.send_modify(|faults| faults.cut.extend(cut(from)));
            *sender = Some(from);
            return tail.clear();
        }
        tail.drain(..tail.len().saturating_sub(text.len()));
    }

    fn is_open(&self, from: usize, to: usize) -> bool {
        !self.faults.borrow().cut.contains(&(from, to))
    }

    fn discard_count(&self, from: usize) -> u64 {
        self.discards.lock().unwrap().get(&from).copied().unwrap_or_default()
    }

    /// Waits until the link is not cut.
    async fn wait_until_open(&self, from: usize, to: usize) {
        let mut faults = self.faults.subscribe();
        let _ = faults.wait_for(|faults| !faults.cut.contains(&(from, to))).await;
    }
}

/// Reads into `head` until the member header is complete, and returns the sender's index.
async fn read_sender(stream: &mut TcpStream, head: &mut Vec<u8>) -> Option<usize> {
    loop {
        let text = String::from_utf8_lossy(head).to_ascii_lowercase();
        let complete_lines = text.rsplit_once("\r\n").map_or("", |(lines, _)| lines);
        if let Some(id) = complete_lines.split("\r\n").find_map(|line| line.strip_prefix(MEMBER_HEADER)) {
            return id.trim().parse::<usize>().ok()?.checked_sub(1);
        }
        if stream.read_buf(head).await.ok()? == 0 {
            return None;
        }
    }
}

/// Splits the client side of a connection into requests and records them.
struct Recorder {
    state: ProxyState,
    from: usize,
    to: usize,
    pending: Vec<u8>,
}

impl Recorder {
    fn feed(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
        while let Some(end) = self.pending.windows(4).position(|window| window == b"\r\n\r\n") {
            let head = String::from_utf8_lossy(&self.pending[..end]).into_owned();
            let length = content_length(&head).expect("peer requests have a Content-Length");
            let request_len = end + 4 + length;
            if self.pending.len() < request_len {
                return;
            }
            let bytes: Vec<u8> = self.pending.drain(..request_len).collect();
            let path = head.split(' ').nth(1).unwrap_or_default();
            self.push(path.rsplit('/').next().unwrap_or_default(), bytes);
        }
    }

    fn push(&self, route: &str, bytes: Vec<u8>) {
        if let Some(recording) = self.state.recording.lock().unwrap().as_mut() {
            recording.push(RecordedRequest { from: self.from, to: self.to, route: route.to_owned(), bytes });
        }
    }
}

fn content_length(head: &str) -> Option<usize> {
    let mut lines = head.split("\r\n").map(str::to_ascii_lowercase);
    lines.find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok())
}
