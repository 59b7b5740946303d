"""Runs the steps of a `Relay` as WSGI middleware."""

from __future__ import annotations

import io
import ssl
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from http.client import responses
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote

from ._errors import NotOwnerError
from ._peer import CHUNK_MAX_BYTES, Exchange
from ._relay import (
    BODY_INCOMPLETE,
    BODY_MAX_BYTES,
    BODY_TOO_LARGE,
    OWNERSHIP_ITEM,
    PATH_CHARACTERS,
    Enter,
    Fields,
    FindKey,
    Head,
    PassOn,
    Relay,
    Reply,
    Send,
    decode,
    describe,
    encode_target,
    refuse,
)
from ._topology import Key

if TYPE_CHECKING:
    from ._worker import Worker

Environ = dict[str, Any]
StartResponse = Callable[..., Any]
WsgiApp = Callable[[Environ, StartResponse], Iterable[bytes]]


class WsgiMiddleware:
    def __init__(self, worker: Worker, app: WsgiApp, find_key: FindKey, ssl_context: ssl.SSLContext | None) -> None:
        self._worker, self._app, self._find_key, self._ssl_context = worker, app, find_key, ssl_context

    def __call__(self, environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        _repair_target(environ)
        path = environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")
        head = Head(environ["REQUEST_METHOD"], _find_target(environ, path), list_fields(environ))
        key = self._find_key(describe(head, decode(path)))
        return self._app(environ, start_response) if key is None else self._relay(key, head, environ, start_response)

    def _relay(self, key: Key, head: Head, environ: Environ, start_response: StartResponse) -> Iterator[bytes]:
        """The guard lasts until the response has ended, because an application can work while it yields its body."""
        relay = Relay(head, time.monotonic())
        step: Enter | Send | PassOn | Reply = relay.begin()
        body: bytes | Reply | None = None
        while isinstance(step, Enter):
            if step.delay:
                time.sleep(step.delay)
            with ExitStack() as stack:
                try:
                    guard = self._worker.guard(key, version=step.version, timeout=step.timeout)
                    environ[OWNERSHIP_ITEM] = stack.enter_context(guard)
                except (NotOwnerError, TimeoutError) as error:
                    body = _read_body(environ) if body is None else body
                    step = relay.after_guard(error, body)
                else:
                    if isinstance(body, bytes):
                        environ["wsgi.input"] = io.BytesIO(body)
                    chunks = self._app(environ, start_response)
                    if hasattr(chunks, "close"):
                        stack.callback(chunks.close)
                    for chunk in chunks:  # noqa: UP028 - `yield from` could close it a second time.
                        yield chunk
                    return
            if isinstance(step, Send):
                with closing(Exchange(step, self._ssl_context)) as exchange:
                    step = relay.after_send(exchange.send(), time.monotonic())
                    if isinstance(step, PassOn):
                        start_response(format_status(step.status), step.fields)
                        yield from iter(exchange.read, b"")
        if isinstance(step, Reply):
            start_response(format_status(step.status), step.fields)
            yield step.body


def format_status(status: int) -> str:
    return f"{status} {responses.get(status, 'Unknown')}"


def list_fields(environ: Environ) -> Fields:
    fields = {name[5:]: value for name, value in environ.items() if name.startswith("HTTP_")}
    fields |= {name: environ[name] for name in ("CONTENT_TYPE", "CONTENT_LENGTH") if environ.get(name)}
    return [(name.replace("_", "-").lower(), value) for name, value in fields.items()]


def _repair_target(environ: Environ) -> None:
    """Werkzeug's server encodes the raw bytes of a target as UTF-8 once more, so that `é` arrives as `Ã©`.

    The environment itself changes, because the application must see the same name as the function that finds the key.
    """
    if environ.get("RAW_URI", "").isascii() or not environ.get("SERVER_SOFTWARE", "").startswith("Werkzeug/"):
        return
    environ["RAW_URI"] = environ["REQUEST_URI"] = target = encode_target(decode(environ["RAW_URI"]))
    path, _, environ["QUERY_STRING"] = target.partition("?")
    # An outer middleware may have moved the first segments to `SCRIPT_NAME`.
    segments = unquote(path, "latin-1").rsplit("/", environ["PATH_INFO"].count("/"))
    environ["PATH_INFO"] = "/".join(["", *segments[1:]])


def _find_target(environ: Environ, path: str) -> str:
    """WSGI only has the decoded path, but most servers add the target as it was sent."""
    query = f"?{environ['QUERY_STRING']}" if environ.get("QUERY_STRING") else ""
    rebuilt = quote(path or "/", safe=PATH_CHARACTERS, encoding="latin-1") + query
    return environ.get("RAW_URI") or environ.get("REQUEST_URI") or rebuilt


def _read_body(environ: Environ) -> bytes | Reply:
    is_chunked = "HTTP_TRANSFER_ENCODING" in environ
    if is_chunked and not environ.get("wsgi.input_terminated"):
        return refuse(411, "cannot forward the request: this server needs Content-Length to read its body")
    length = "0" if is_chunked else environ.get("CONTENT_LENGTH") or "0"
    if not (length.isascii() and length.isdecimal()):
        return refuse(400, "cannot forward the request: its Content-Length is not a number")
    if int(length) > BODY_MAX_BYTES:
        return BODY_TOO_LARGE
    limit = BODY_MAX_BYTES + 1 if is_chunked else int(length)
    body = bytearray()
    try:
        while len(body) < limit and (chunk := environ["wsgi.input"].read(min(limit - len(body), CHUNK_MAX_BYTES))):
            body += chunk
    except OSError:
        return BODY_INCOMPLETE
    if len(body) > BODY_MAX_BYTES:
        return BODY_TOO_LARGE
    return BODY_INCOMPLETE if len(body) < int(length) else bytes(body)
