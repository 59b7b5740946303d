//! Adds an `application/problem+json` body to error responses that are written outside the router.
//!
//! The API promises a JSON body for every error. But hyper answers a request that it cannot parse by itself, with an
//! empty body, and has no hook to change that. The listener therefore wraps each connection in a `ProblemStream`, which
//! recognizes such a response as it is written, and replaces it. The listener also uses `with_problem` directly when it
//! refuses a connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::server::error::ApiError;
use crate::server::request_id::{self, REQUEST_ID};

/// Builds the bytes of an HTTP response with `error` as its `application/problem+json` body. `head` is the status line
/// and any headers, each terminated by CRLF.
pub fn with_problem(head: &[u8], error: ApiError) -> Vec<u8> {
    let id = request_id::generate();
    let extra_headers = error.header_lines();
    let body = error.into_pending().into_json(&id);
    let rest = format!(
        "content-type: application/problem+json\r\ncontent-length: {}\r\n{extra_headers}{REQUEST_ID}: {id}\r\n\r\n",
        body.len()
    );
    [head, rest.as_bytes(), &body].concat()
}

/// If `response` is a 4xx error that hyper generated itself, returns it with a JSON error body added. Such a response
/// has an empty body and no request ID header.
fn replace_hyper_error(response: &[u8]) -> Option<Vec<u8>> {
    // This runs on every write, so check the status prefix before parsing.
    // In `HTTP/1.1 400`, the minor version and a space come between the prefix and the status.
    let is_client_error = response.strip_prefix(b"HTTP/1.").is_some_and(|rest| rest.get(2) == Some(&b'4'));
    if !is_client_error {
        return None;
    }
    let head = response.strip_suffix(b"\r\n\r\n")?;
    let mut lines = std::str::from_utf8(head).ok()?.split("\r\n");
    let first = lines.next()?;
    let status: StatusCode = first.split(' ').nth(1)?.parse().ok().filter(StatusCode::is_client_error)?;
    // Keep the status line and all headers except `Content-Length`.
    let mut kept = format!("{first}\r\n");
    let mut has_empty_body = false;
    for line in lines {
        let (name, value) = line.split_once(':')?;
        match name.to_ascii_lowercase().as_str() {
            "content-length" => has_empty_body = value.trim() == "0",
            // The router has produced this response, for example for a `HEAD` request.
            name if name == REQUEST_ID.as_str() => return None,
            _ => kept.extend([line, "\r\n"]),
        }
    }
    has_empty_body.then(|| with_problem(kept.as_bytes(), ApiError::from_status(status)))
}

/// Wraps a connection's stream, and adds a JSON body to the empty error responses that hyper writes.
pub struct ProblemStream<S> {
    stream: S,
    /// The bytes that remain to be sent of the response that replaces one of hyper's empty error responses.
    replacement: Vec<u8>,
}

impl<S> ProblemStream<S> {
    pub const fn new(stream: S) -> Self {
        Self { stream, replacement: Vec::new() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ProblemStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ProblemStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // If a replacement is only partly sent, the last call has returned `Pending`. hyper then offers its own
        // response again, and this call goes on with the rest of the replacement.
        if self.replacement.is_empty() {
            match replace_hyper_error(bytes) {
                Some(replacement) => self.replacement = replacement,
                None => return Pin::new(&mut self.stream).poll_write(cx, bytes),
            }
        }
        let Self { stream, replacement, .. } = &mut *self;
        while !replacement.is_empty() {
            let written = ready!(Pin::new(&mut *stream).poll_write(cx, replacement))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            replacement.drain(..written);
        }
        // hyper must see its own response as written.
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // An error of hyper has no body, so the first slice has all of it.
        let first = slices.iter().find(|slice| !slice.is_empty());
        let is_replacing = !self.replacement.is_empty();
        if let Some(first) = first
            && (is_replacing || replace_hyper_error(first).is_some())
        {
            return self.poll_write(cx, first);
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_hyper_errors_are_replaced() {
        let bare = b"HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        let response = String::from_utf8(replace_hyper_error(bare).unwrap()).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\n"), "{head}");
        assert!(head.contains(&format!("content-length: {}\r\n", body.len())) && !head.contains("length: 0"), "{head}");
        assert!(body.contains("\"code\":\"headers-too-large\""), "{body}");
        for other in [
            &b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nx-request-id: a\r\n\r\n"[..],
            b"HTTP/1.1 404 Not Found\r\ncontent-length: 5\r\n\r\n",
            b"HTTP/1.1 204 No Content\r\ncontent-length: 0\r\n\r\n",
            b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n",
            b"{}\r\n\r\n",
        ] {
            assert_eq!(None, replace_hyper_error(other), "{}", String::from_utf8_lossy(other));
        }
    }

    #[tokio::test]
    async fn replacement_response_survives_partial_writes() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let (server, mut client) = tokio::io::duplex(7);
        let mut stream = ProblemStream::new(server);
        let writing = tokio::spawn(async move {
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await.unwrap();
            stream.write_all(b"after").await.unwrap();
        });
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        writing.await.unwrap();
        assert!(received.starts_with("HTTP/1.1 400 ") && received.ends_with("}after"), "{received}");
        assert_eq!(1, received.matches("\"code\":\"malformed\"").count(), "{received}");
    }
}
