//! Sends each new version of a topology to the clients that wait for it.
//!
//! Waking a client's task costs about as much as the write itself, and the last client would wait for the tasks of all
//! others. The thread that has published a version therefore writes it straight to the connections, with a helper on
//! each further core. Tasks are woken afterwards. That of an event stream sleeps on, unless its client is slow.
//!
//! A request takes part through a [`Subscription`]. Once that has ended, nothing more is written to its connection.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::num::NonZero;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::thread::{self, available_parallelism};

use axum::http::HeaderValue;
use bytes::Bytes;
use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, TokenId, Version};

use crate::publish::{Audience, Rendered, Snapshot};
use crate::server::App;
use crate::server::conn::context::Context;
use crate::server::conn::deferred;
use crate::server::conn::link::{Outlet, Progress};
use crate::server::request_id::REQUEST_ID;

/// A thread takes this many clients at a time. They need several times as long as the start of a thread.
const BATCH_CLIENTS: usize = 64;

/// The subscribers of each cluster.
#[derive(Default)]
pub struct Subscribers(Mutex<BTreeMap<ClusterName, List>>);

/// The subscribers of one cluster. One that ends stays here until the next version, or until the list has to grow.
type List = Vec<Arc<Mutex<Subscriber>>>;

struct Subscriber {
    /// The newest version that the client has, or that is on its way there.
    version: Version,
    /// `None` if the request's task must send the version itself.
    recipient: Option<Recipient>,
    has_ended: bool,
    waker: Option<Waker>,
}

/// Where a version is written, and in which form.
#[derive(Clone)]
pub(super) struct Recipient {
    outlet: Outlet,
    token: Option<TokenId>,
    delta: bool,
    form: Form,
}

/// How a client gets a version.
#[derive(Clone)]
pub(super) enum Form {
    /// As the response to a long poll.
    Response { gzip: bool, request_id: HeaderValue },
    /// As an event of a stream whose head has been sent.
    Event,
}

impl Recipient {
    /// Returns `None` if the response to the request cannot be deferred.
    pub(super) fn new(context: &Context, delta: bool, form: Form) -> Option<Self> {
        let token = context.actor.as_ref().and_then(|actor| actor.token.clone());
        Some(Self { outlet: context.outlet.clone()?, token, delta, form })
    }
}

/// The wait of one request for versions newer than the one that its client has.
pub(super) struct Subscription(Arc<Mutex<Subscriber>>);

impl Subscription {
    pub(super) fn begin(app: &App, cluster: &ClusterName, after: Version, recipient: Option<Recipient>) -> Self {
        let subscriber = Subscriber { version: after, recipient, has_ended: false, waker: None };
        let subscription = Self(Arc::new(Mutex::new(subscriber)));
        {
            let mut lists = app.subscribers.0.lock();
            let list = lists.entry(cluster.clone()).or_default();
            if list.len() == list.capacity() {
                list.retain(|subscriber| !subscriber.lock().has_ended);
                // With as much room again, these sweeps cost each subscriber a constant time.
                list.reserve(list.len());
            }
            list.push(Arc::clone(&subscription.0));
        }
        // A version may have been published, or the cluster deleted, since the caller has looked.
        if app.controller.publisher().version(cluster).is_none_or(|version| version > after) {
            subscription.end();
        }
        subscription
    }

    /// Resolves when the request's task has something to do: a long poll is answered, a client is slow, the task must
    /// send a version itself, the token is invalid, or the cluster is deleted.
    pub(super) fn ended(&self) -> impl Future<Output = ()> {
        poll_fn(|task| {
            let mut subscriber = self.0.lock();
            if subscriber.has_ended {
                return Poll::Ready(());
            }
            subscriber.waker = Some(task.waker().clone());
            Poll::Pending
        })
    }

    /// Ends the subscription, and returns the newest version that the client has or was sent.
    pub(super) fn end(&self) -> Version {
        let mut subscriber = self.0.lock();
        *subscriber = Subscriber { version: subscriber.version, recipient: None, has_ended: true, waker: None };
        subscriber.version
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.end();
    }
}

impl Audience for App {
    fn notify(&self, cluster: &ClusterName) {
        let publisher = self.controller.publisher();
        loop {
            let Some(mut list) = self.subscribers.0.lock().remove(cluster) else { return };
            let snapshot = publisher.newest(cluster);
            if let Some(snapshot) = &snapshot {
                self.deliver_to_all(snapshot, &list);
            }
            list.retain(|subscriber| {
                let mut subscriber = subscriber.lock();
                subscriber.has_ended |= snapshot.is_none();
                if subscriber.has_ended {
                    subscriber.wake();
                }
                !subscriber.has_ended
            });
            if list.is_empty() {
                return;
            }
            self.subscribers.0.lock().entry(cluster.clone()).or_default().append(&mut list);
            // A call for a later change has not found the subscribers that this one was holding.
            if publisher.version(cluster) == snapshot.map(|snapshot| snapshot.topology.version) {
                return;
            }
        }
    }
}

impl App {
    fn deliver_to_all(&self, snapshot: &Snapshot, list: &List) {
        let batches = Mutex::new(list.chunks(BATCH_CLIENTS));
        let next_batch = || batches.lock().next();
        let work = || {
            let mut courier = Courier::new(self, snapshot);
            for subscriber in std::iter::from_fn(next_batch).flatten() {
                courier.deliver(&mut subscriber.lock());
            }
        };
        let threads = match list.len() / BATCH_CLIENTS {
            0 | 1 => 1,
            full_batches => full_batches.min(available_parallelism().map_or(1, NonZero::get)),
        };
        thread::scope(|scope| {
            for _ in 1..threads {
                // If no thread can be started, this one does all the work.
                _ = thread::Builder::new().name("fan-out".to_owned()).spawn_scoped(scope, work);
            }
            work();
        });
    }
}

impl Subscriber {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Delivers one version on one thread. It remembers what clients have in common, because each look at shared state would
/// make the cores wait for each other.
struct Courier<'a> {
    app: &'a App,
    snapshot: &'a Snapshot,
    /// Whether each token is valid.
    tokens: BTreeMap<TokenId, bool>,
    /// The heads and bodies of responses, by the base of the delta and the use of gzip.
    responses: BTreeMap<(Option<Version>, bool), (Vec<u8>, Bytes)>,
    /// The events, by the base of the delta.
    events: BTreeMap<Option<Version>, Bytes>,
    buffer: Vec<u8>,
}

impl<'a> Courier<'a> {
    fn new(app: &'a App, snapshot: &'a Snapshot) -> Self {
        let (tokens, responses, events) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { app, snapshot, tokens, responses, events, buffer: Vec::new() }
    }

    fn deliver(&mut self, subscriber: &mut Subscriber) {
        let version = self.snapshot.topology.version;
        if subscriber.has_ended || subscriber.version >= version {
            return;
        }
        let Some(recipient) = subscriber.recipient.as_ref().filter(|recipient| self.is_permitted(recipient)) else {
            subscriber.has_ended = true;
            return subscriber.wake();
        };
        let progress = self.send(recipient, recipient.delta.then_some(subscriber.version));
        subscriber.has_ended = progress == Progress::Queued || matches!(recipient.form, Form::Response { .. });
        subscriber.version = version;
        if progress == Progress::Queued {
            subscriber.wake();
        }
    }

    fn is_permitted(&mut self, recipient: &Recipient) -> bool {
        let Some(token) = &recipient.token else { return true };
        if let Some(is_valid) = self.tokens.get(token) {
            return *is_valid;
        }
        let is_valid = self.app.controller.tokens().time_until_expiry(token).is_some();
        self.tokens.insert(token.clone(), is_valid);
        is_valid
    }

    /// Sends the delta from `base` if there is one, and otherwise the full topology.
    fn send(&mut self, recipient: &Recipient, base: Option<Version>) -> Progress {
        let Self { app, snapshot, responses, events, buffer, .. } = self;
        match &recipient.form {
            Form::Event => {
                let event = events.entry(base).or_insert_with(|| snapshot.with_body(base, Rendered::event));
                deferred::send_chunk(&recipient.outlet, buffer, event)
            }
            Form::Response { gzip, request_id } => {
                let (head, body) = responses.entry((base, *gzip)).or_insert_with(|| {
                    snapshot.with_body(base, |body| {
                        let mut response = app.respond_with(body, *gzip);
                        response.headers_mut().remove(REQUEST_ID);
                        (deferred::begin_head(&response), body.encoded(*gzip).clone())
                    })
                });
                buffer.clone_from(head);
                deferred::add_header(buffer, &REQUEST_ID, request_id);
                buffer.extend_from_slice(b"\r\n");
                recipient.outlet.send(buffer, body, b"")
            }
        }
    }
}
