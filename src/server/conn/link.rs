//! The byte stream of a connection. `http` lends it to hyper and takes it back between two responses. While a response is
//! deferred, any thread can write to it through an [`Outlet`].

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Enough for a usual request, so that hyper need not read from the socket again.
const READ_AHEAD_BYTES: usize = 2048;
/// Smaller data is copied behind its head, because a plain write is faster than a vectored one. Larger data stays
/// shared, so that slow clients do not each hold a copy.
const COPY_MAX_BYTES: usize = 4096;

/// A TCP stream, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

struct Socket<S: ?Sized> {
    /// What [`Outlet::send`] has accepted and the stream has not. No part is empty.
    unsent: VecDeque<Bytes>,
    /// The task that waits in [`Outlet::drain`]. A stream remembers only the waker of its last write, so other senders
    /// must write with this one.
    draining: Option<Waker>,
    /// False from each write of hyper until its next complete flush.
    is_flushed: bool,
    stream: S,
}

/// The writing side of a connection, for a deferred response.
#[derive(Clone)]
pub struct Outlet(Arc<Mutex<Socket<dyn Stream>>>);

/// How far [`Outlet::send`] has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Written,
    /// The client is slow or gone. The task of the connection must be woken, so that it writes the remainder.
    Queued,
}

impl Outlet {
    /// Sends `head`, `data` and `tail` in one piece, after everything that was sent before. Never waits. Leaves
    /// arbitrary bytes in `head`.
    pub fn send(&self, head: &mut Vec<u8>, data: &Bytes, tail: &'static [u8]) -> Progress {
        let socket = &mut *self.0.lock();
        let draining = socket.draining.clone();
        let task = &mut Context::from_waker(draining.as_ref().unwrap_or(Waker::noop()));
        if data.len() <= COPY_MAX_BYTES {
            head.extend_from_slice(data);
            head.extend_from_slice(tail);
            let mut written = 0;
            // An error recurs when the remainder is written.
            if socket.unsent.is_empty()
                && !head.is_empty()
                && let Poll::Ready(Ok(length)) = Pin::new(&mut socket.stream).poll_write(task, head)
            {
                written = length;
            }
            socket.queue(Bytes::copy_from_slice(&head[written..]));
        } else {
            socket.queue(Bytes::copy_from_slice(head));
            socket.queue(data.clone());
            socket.queue(Bytes::from_static(tail));
        }
        if matches!(socket.poll_drain(task), Poll::Ready(Ok(()))) { Progress::Written } else { Progress::Queued }
    }

    /// Waits until everything that was sent is written.
    pub(super) async fn drain(&self) -> io::Result<()> {
        poll_fn(|task| {
            let mut socket = self.0.lock();
            let poll = socket.poll_drain(task);
            socket.draining = poll.is_pending().then(|| task.waker().clone());
            poll
        })
        .await
    }

    /// Returns whether hyper has finished all writes that it has begun.
    pub(super) fn is_flushed(&self) -> bool {
        self.0.lock().is_flushed
    }
}

impl Socket<dyn Stream> {
    fn queue(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.unsent.push_back(bytes);
        }
    }

    fn poll_drain(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let slices: Vec<IoSlice<'_>> = self.unsent.iter().map(|bytes| IoSlice::new(bytes)).collect();
            let mut written = ready!(Pin::new(&mut self.stream).poll_write_vectored(task, &slices))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.retain_mut(|bytes| {
                let length = written.min(bytes.len());
                bytes.advance(length);
                written -= length;
                !bytes.is_empty()
            });
        }
        Pin::new(&mut self.stream).poll_flush(task)
    }
}

/// Both sides of a connection. It can be watched for input without a buffer of its own.
pub(super) struct Link {
    pub(super) outlet: Outlet,
    /// Bytes of later requests, which have been received but not parsed.
    unread: Bytes,
}

/// What a client has done since its last request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Input {
    Request,
    Closed,
}

impl Link {
    pub(super) fn new(stream: impl Stream) -> Self {
        let socket = Socket { unsent: VecDeque::new(), draining: None, is_flushed: true, stream };
        Self { outlet: Outlet(Arc::new(Mutex::new(socket))), unread: Bytes::new() }
    }

    /// Makes the next read begin with `bytes`.
    pub(super) fn put_back(&mut self, bytes: &[u8]) {
        self.unread = [bytes, &self.unread].concat().into();
    }

    /// Waits until the client sends something or closes the connection. What it sends is kept for the next read.
    pub(super) fn poll_input(&mut self, task: &mut Context<'_>) -> Poll<Input> {
        if self.unread.is_empty() {
            let mut storage = [MaybeUninit::uninit(); READ_AHEAD_BYTES];
            let mut buffer = ReadBuf::uninit(&mut storage);
            if ready!(Pin::new(&mut *self).poll_read(task, &mut buffer)).is_err() || buffer.filled().is_empty() {
                return Poll::Ready(Input::Closed);
            }
            self.unread = Bytes::copy_from_slice(buffer.filled());
        }
        Poll::Ready(Input::Request)
    }
}

impl AsyncRead for Link {
    fn poll_read(mut self: Pin<&mut Self>, task: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.outlet.0.lock().stream).poll_read(task, buffer);
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..length]);
        self.unread.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Link {
    fn poll_write(self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(task, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut socket = self.outlet.0.lock();
        socket.is_flushed = false;
        Pin::new(&mut socket.stream).poll_write_vectored(task, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.outlet.0.lock();
        ready!(Pin::new(&mut socket.stream).poll_flush(task))?;
        socket.is_flushed = true;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.outlet.0.lock().stream).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn slow_client_gets_every_piece_whole_and_in_order() {
        let (ours, mut theirs) = duplex(7);
        let outlet = Link::new(ours).outlet;
        let large = "x".repeat(10_000);
        assert_eq!(outlet.send(&mut b"<".to_vec(), &"a".into(), b">"), Progress::Written);
        assert_eq!(outlet.send(&mut b"(".to_vec(), &"small".into(), b")"), Progress::Queued);
        assert_eq!(outlet.send(&mut b"[".to_vec(), &large.clone().into(), b"]"), Progress::Queued);
        assert_eq!(outlet.send(&mut Vec::new(), &"end".into(), b""), Progress::Queued);
        let writing = tokio::spawn(async move { outlet.drain().await });
        let mut received = String::new();
        theirs.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, format!("<a>(small)[{large}]end"));
        writing.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn second_sender_does_not_cancel_the_wakeup_of_the_first() {
        let (ours, mut theirs) = duplex(2);
        let outlet = Link::new(ours).outlet;
        outlet.send(&mut Vec::new(), &"heartbeat ".into(), b"");
        let task_outlet = outlet.clone();
        let writing = tokio::spawn(async move { task_outlet.drain().await });
        tokio::task::yield_now().await;
        outlet.send(&mut Vec::new(), &"event".into(), b"");
        drop(outlet);
        let mut received = String::new();
        let reading = theirs.read_to_string(&mut received);
        tokio::time::timeout(std::time::Duration::from_secs(20), reading).await.unwrap().unwrap();
        assert_eq!(received, "heartbeat event");
        writing.await.unwrap().unwrap();
    }
}
