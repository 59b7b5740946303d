//! Scans a connection's raw bytes for HTTP requests whose body length is ambiguous.
//!
//! hyper silently drops `Content-Length` if it is duplicated or accompanied by `Transfer-Encoding`. Such requests can
//! be used for request smuggling, so this module flags them for the validation middleware to reject.
//!
//! `MonitoredStream` also adds an `application/problem+json` body to the empty error responses that hyper generates
//! itself.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use axum::http::{HeaderMap, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::server::error::ApiError;
use crate::server::request_id::{self, REQUEST_ID};

/// The parser keeps only this many bytes of each line. Valid `Content-Length` and `Transfer-Encoding` headers are much
/// shorter.
const LINE_MAX_BYTES: usize = 256;

/// A shared handle to the parser that checks a connection's requests for an ambiguous body length.
#[derive(Clone, Default)]
pub struct FramingMonitor {
    parser: Arc<Mutex<FramingParser>>,
}

impl FramingMonitor {
    /// Returns whether this request, or one pipelined after it, has an ambiguous body length.
    pub fn is_ambiguous(&self, headers: &HeaderMap) -> bool {
        (headers.contains_key(TRANSFER_ENCODING) || headers.contains_key(CONTENT_LENGTH))
            && self.parser.lock().unwrap_or_else(PoisonError::into_inner).is_ambiguous
    }

    fn read(&self, bytes: &[u8]) {
        self.parser.lock().unwrap_or_else(PoisonError::into_inner).read(bytes);
    }
}

/// The kind of line that the parser expects next.
#[derive(Clone, Copy, Default)]
enum LineKind {
    /// The request line, or an empty line before it.
    #[default]
    Start,
    Head,
    ChunkSize,
    Trailer,
}

#[derive(Default)]
struct FramingParser {
    expected: LineKind,
    /// The current partial line.
    line: Vec<u8>,
    /// Body bytes to skip before the next line.
    body: u64,
    /// The values that `body` and `expected` take when the current request's headers end. Set by a `Content-Length` or
    /// `Transfer-Encoding` header.
    next: Option<(u64, LineKind)>,
    /// Whether a request had conflicting or unreadable length information. If so, parsing stops and the connection will
    /// be closed.
    is_ambiguous: bool,
}

impl FramingParser {
    fn read(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.is_ambiguous {
            if self.body > 0 {
                let skipped = usize::try_from(self.body).unwrap_or(usize::MAX).min(bytes.len());
                self.body -= skipped as u64;
                bytes = &bytes[skipped..];
                continue;
            }
            let end = bytes.iter().position(|byte| *byte == b'\n');
            let (chunk, rest) = bytes.split_at(end.map_or(bytes.len(), |end| end + 1));
            let capacity = LINE_MAX_BYTES - self.line.len();
            self.line.extend_from_slice(&chunk[..chunk.len().min(capacity)]);
            if end.is_some() {
                self.end_line();
                self.line.clear();
            }
            bytes = rest;
        }
    }

    fn end_line(&mut self) {
        let is_empty = matches!(self.line.as_slice(), b"\n" | b"\r\n");
        match self.expected {
            LineKind::Start if is_empty => {}
            LineKind::Start => self.expected = LineKind::Head,
            LineKind::Head if is_empty => (self.body, self.expected) = self.next.take().unwrap_or_default(),
            LineKind::Head => self.end_header(),
            LineKind::ChunkSize => match number(&self.line, 16) {
                Some(0) => self.expected = LineKind::Trailer,
                // Chunk data is followed by CRLF.
                Some(bytes) => self.body = bytes.saturating_add(2),
                None => self.is_ambiguous = true,
            },
            LineKind::Trailer if is_empty => self.expected = LineKind::Start,
            LineKind::Trailer => {}
        }
    }

    fn end_header(&mut self) {
        let value = |name: &[u8]| {
            let (start, rest) = self.line.split_at_checked(name.len())?;
            rest.strip_prefix(b":").filter(|_| start.eq_ignore_ascii_case(name))
        };
        let next = if value(b"transfer-encoding").is_some() {
            Some((0, LineKind::ChunkSize))
        } else if let Some(length) = value(b"content-length") {
            number(length, 10).map(|bytes| (bytes, LineKind::Start))
        } else {
            return;
        };
        self.is_ambiguous = self.next.is_some() || next.is_none();
        self.next = next;
    }
}

/// Parses the number at the start of `line`. Returns `None` on overflow or if the line was cut off at `LINE_MAX_BYTES`.
fn number(line: &[u8], radix: u32) -> Option<u64> {
    let text = line.strip_suffix(b"\n")?.trim_ascii_start();
    let mut digits = text.iter().map_while(|byte| char::from(*byte).to_digit(radix));
    digits.try_fold(0_u64, |number, digit| number.checked_mul(radix.into())?.checked_add(digit.into()))
}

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
    let client_error = response.strip_prefix(b"HTTP/1.").filter(|rest| rest.get(2) == Some(&b'4'));
    let head = client_error.and_then(|_| response.strip_suffix(b"\r\n\r\n"))?;
    let mut lines = std::str::from_utf8(head).ok()?.split("\r\n");
    let first = lines.next()?;
    let status: StatusCode = first.split(' ').nth(1)?.parse().ok().filter(StatusCode::is_client_error)?;
    let mut kept = format!("{first}\r\n");
    let mut is_empty = false;
    for line in lines {
        let (name, value) = line.split_once(':')?;
        match name.to_ascii_lowercase().as_str() {
            "content-length" => is_empty = value.trim() == "0",
            name if name == REQUEST_ID.as_str() => return None,
            _ => kept.extend([line, "\r\n"]),
        }
    }
    is_empty.then(|| with_problem(kept.as_bytes(), ApiError::from_status(status)))
}

/// Wraps a connection's stream. Passes incoming bytes to a [`FramingMonitor`], and adds a JSON body to the empty error
/// responses that hyper writes.
pub struct MonitoredStream<S> {
    stream: S,
    framing: FramingMonitor,
    /// The bytes that remain to be sent of the response that replaces one of hyper's empty error responses.
    replacement: Vec<u8>,
}

impl<S> MonitoredStream<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, framing: FramingMonitor::default(), replacement: Vec::new() }
    }

    pub fn framing(&self) -> FramingMonitor {
        self.framing.clone()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MonitoredStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if polled.is_ready() && buffer.filled().len() > before {
            self.framing.read(&buffer.filled()[before..]);
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MonitoredStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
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
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let first = slices.iter().find(|slice| !slice.is_empty());
        if let Some(first) = first.filter(|first| !self.replacement.is_empty() || replace_hyper_error(first).is_some())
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

    fn is_ambiguous(bytes: &[u8]) -> bool {
        let mut parser = FramingParser::default();
        parser.read(bytes);
        parser.is_ambiguous
    }

    #[test]
    fn duplicate_lengths_are_detected_per_request() {
        assert!(is_ambiguous(b"POST / HTTP/1.1\r\nContent-Length: 3\r\ncontent-length: 3\r\n\r\n"));
        assert!(is_ambiguous(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n"));
        assert!(is_ambiguous(b"POST / HTTP/1.1\r\nContent-Length: 3\r\nTRANSFER-ENCODING: chunked\r\n\r\n"));
        assert!(is_ambiguous(b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\nx: y\r\ncontent-length:3\r\n"));
        assert!(!is_ambiguous(b"POST / HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc"));
        assert!(!is_ambiguous(
            b"POST / HTTP/1.1\r\nContent-Length: 0\r\n\r\nPOST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
        ));
        assert!(!is_ambiguous(b"GET / HTTP/1.1\r\nx-content-length: 3\r\nTransfer-Encoding: chunked\r\n\r\n"));
    }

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
        let mut stream = MonitoredStream::new(server);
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

    #[test]
    fn detection_handles_long_lines_and_split_reads() {
        let twice = "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n";
        assert!(is_ambiguous(format!("POST / HTTP/1.1\r\nX: {}a\r\n{twice}", " ".repeat(30_000)).as_bytes()));
        let long = format!("POST / HTTP/1.1\r\nContent-Length: {}3\r\n\r\n", "0".repeat(30_000));
        assert!(is_ambiguous(long.as_bytes()), "a truncated length is ambiguous");
        // The parser must not mistake header-like text in a body for real headers. Send such bodies before the
        // ambiguous request, and feed the input in pieces of various sizes.
        let one = format!("POST / HTTP/1.1\r\nContent-Length: {}\r\n\r\n{twice}", twice.len());
        let chunks = format!("{:X};x=y\r\n{twice}\r\n0\r\nContent-Length: 9\r\n\r\n", twice.len());
        let other = format!("\r\nPUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}");
        let valid = format!("{one}{other}GET / HTTP/1.1\r\n\r\n{one}{one}");
        let smuggled = format!("{valid}POST / HTTP/1.1\r\n{twice}");
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_LENGTH, "3".parse().unwrap());
        for size in [1, 2, 7, 100, smuggled.len()] {
            for (bytes, expected) in [(&valid, false), (&smuggled, true)] {
                let head = FramingMonitor::default();
                for chunk in bytes.as_bytes().chunks(size) {
                    head.read(chunk);
                }
                assert_eq!(expected, head.is_ambiguous(&headers), "read size {size}");
                assert!(!head.is_ambiguous(&HeaderMap::new()), "a request without a body is unambiguous");
            }
        }
    }
}
