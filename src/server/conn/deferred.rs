//! Responses that come late or last long: the long polls for a topology, and event streams.
//!
//! hyper keeps two buffers of 8 KiB for each connection, and only the connection's own task can write through it. A
//! handler therefore *defers* such a response: it returns at once, with the rest of its work as a future. `http` then
//! takes the connection from hyper until [`finish`] has ended the response. Meanwhile, `api::fan_out` can write to it.

use std::future::poll_fn;
use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{SystemTime, UNIX_EPOCH};

use axum::body::{Body, HttpBody as _};
use axum::http::header::{CONNECTION, CONTENT_LENGTH, DATE, TRANSFER_ENCODING};
use axum::http::{HeaderName, HeaderValue, Method, Request, StatusCode, Version};
use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use parking_lot::Mutex;

use super::context::ConnectionContext;
use super::link::{Input, Link, Outlet, Progress};

/// The rest of a handler's work. It ends with `None` if the response has been sent through the [`Outlet`].
pub type Rest = BoxFuture<'static, Option<Response>>;

/// The extension of a response that only stands in for a deferred one. An extension must be `Clone` and `Sync`.
#[derive(Clone)]
struct Deferred(Arc<Mutex<Option<Rest>>>);

/// Returns whether the response to `request` may be deferred. This module handles only the usual kind of request, and
/// leaves HTTP/1.0, `HEAD`, request bodies and upgrades to hyper.
pub(super) fn is_possible(request: &Request<Incoming>) -> bool {
    let is_keep_alive = |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"keep-alive");
    request.method() == Method::GET
        && request.version() == Version::HTTP_11
        && request.body().is_end_stream()
        && request.headers().get_all(CONNECTION).iter().all(is_keep_alive)
}

/// Returns a response that stands in for the result of `rest`. The request's context must have an outlet.
pub fn defer(rest: Rest) -> Response {
    let mut response = Response::default();
    response.extensions_mut().insert(Deferred(Arc::new(Mutex::new(Some(rest)))));
    response
}

/// Returns the work that remains, if `response` is a result of [`defer`].
pub fn take(response: &Response) -> Option<Rest> {
    response.extensions().get::<Deferred>()?.0.lock().take()
}

/// Whether a connection can have another request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reuse {
    KeepAlive,
    Close,
}

/// Waits for the response and writes it. Fails as soon as the client closes the connection.
pub(super) async fn finish(link: &mut Link, connection: &ConnectionContext, mut rest: Rest) -> io::Result<Reuse> {
    let (mut head, mut body, reuse) = {
        let response = poll_fn(|task| unless_closed(rest.as_mut().poll(task), link, task)).await?;
        drop(rest);
        response.map_or((Vec::new(), Body::empty(), Reuse::KeepAlive), |response| split(response, connection))
    };
    if body.size_hint().exact().is_some() {
        while let Some(data) = next_data(link, &mut body).await? {
            link.outlet.send(&mut std::mem::take(&mut head), &data, b"");
        }
        link.outlet.send(&mut head, &Bytes::new(), b"");
    } else {
        link.outlet.send(&mut std::mem::take(&mut head), &Bytes::new(), b"");
        while let Some(data) = next_data(link, &mut body).await? {
            send_chunk(&link.outlet, &mut Vec::new(), &data);
        }
        // Nothing may follow the last chunk, and the body is what keeps other senders at work.
        drop(body);
        link.outlet.send(&mut head, &Bytes::new(), b"0\r\n\r\n");
    }
    link.outlet.drain().await?;
    Ok(reuse)
}

/// Sends a part of a stream's body, with `buffer` as working space.
pub fn send_chunk(outlet: &Outlet, buffer: &mut Vec<u8>, data: &Bytes) -> Progress {
    buffer.clear();
    // An empty chunk would end the body.
    if data.is_empty() {
        return outlet.send(buffer, data, b"");
    }
    write!(buffer, "{:x}\r\n", data.len()).expect("writing to a Vec cannot fail");
    outlet.send(buffer, data, b"\r\n")
}

/// Returns the complete head of `response`, and its body.
fn split(mut response: Response, connection: &ConnectionContext) -> (Vec<u8>, Body, Reuse) {
    if connection.is_stopping() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    let is_last = response.headers().get(CONNECTION).is_some_and(|value| value == "close");
    let mut head = begin_head(&response);
    head.extend_from_slice(b"\r\n");
    (head, response.into_body(), if is_last { Reuse::Close } else { Reuse::KeepAlive })
}

/// Asks `body` for more only when the client has taken what was sent, so that nothing queues up for a slow one.
async fn next_data(link: &mut Link, body: &mut Body) -> io::Result<Option<Bytes>> {
    link.outlet.drain().await?;
    let frame = poll_fn(|task| unless_closed(Pin::new(&mut *body).poll_frame(task), link, task)).await?;
    // No response of the API has trailers.
    Ok(frame.transpose().map_err(io::Error::other)?.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Turns a pending `poll` into an error if the client has closed the connection.
fn unless_closed<T>(poll: Poll<T>, link: &mut Link, task: &mut Context<'_>) -> Poll<io::Result<T>> {
    if poll.is_pending() && link.poll_input(task) == Poll::Ready(Input::Closed) {
        return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
    }
    poll.map(Ok)
}

/// Returns the status line and the headers (RFC 9112), without the empty line that ends them.
pub fn begin_head(response: &Response) -> Vec<u8> {
    let status = response.status();
    let reason = status.canonical_reason().unwrap_or_default();
    let mut head = format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).into_bytes();
    for (name, value) in response.headers() {
        add_header(&mut head, name, value);
    }
    let has_length = response.headers().contains_key(CONTENT_LENGTH);
    match response.body().size_hint().exact() {
        None => add_header(&mut head, &TRANSFER_ENCODING, &HeaderValue::from_static("chunked")),
        Some(_) if has_length || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) => {}
        Some(length) => add_header(&mut head, &CONTENT_LENGTH, &length.into()),
    }
    let date = httpdate::fmt_http_date(SystemTime::now().max(UNIX_EPOCH));
    add_header(&mut head, &DATE, &date.try_into().expect("a date is ASCII"));
    head
}

/// Appends a header to the result of [`begin_head`]. Neither of its types can hold a line break.
pub fn add_header(head: &mut Vec<u8>, name: &HeaderName, value: &HeaderValue) {
    for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
        head.extend_from_slice(part);
    }
}
