"""Decides what happens to a request, as in "Forward a request" of docs/reference/worker-protocol.md.

Performs no I/O and reads no clock. The WSGI and the ASGI middleware run its steps.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from string import punctuation
from typing import NamedTuple
from urllib.parse import quote

from ._base_worker import GUARD_TIMEOUT_SECONDS
from ._errors import NotOwnerError
from ._topology import Key, Node, Version

RETRY_DELAY_SECONDS = 0.02
# A body stays in memory, because its request may be sent again.
BODY_MAX_BYTES = 16 << 20
FORWARDED_HEADER = "slotkeeper-forwarded"
VERSION_HEADER = "slotkeeper-version"
# Where the application finds the slot and its ownership number, in the WSGI environment or the ASGI scope.
OWNERSHIP_ITEM = "slotkeeper.ownership"
REPEATABLE_METHODS = "GET", "HEAD", "OPTIONS", "PUT", "DELETE"
CONNECTION_HEADERS = "connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"
# WSGI and ASGI servers add these to each response, and some of them would send both copies.
SERVER_HEADERS = "date", "server"
# The characters that a path has without percent-encoding, besides letters and digits.
PATH_CHARACTERS = "/:@!$&'()*+,;="

# Headers with names in lower case. Each character stands for one byte, as in WSGI.
Fields = list[tuple[str, str]]


class Request(NamedTuple):
    """What a middleware shows to the function that finds the key. Text is decoded as UTF-8.

    Attributes:
        method: The method, in upper case.
        path: The whole path, without percent-encoding.
        query: What follows the `?`, with percent-encoding.
        headers: The headers, by their names in lower case.
    """

    method: str
    path: str
    query: str
    headers: dict[str, str]


FindKey = Callable[[Request], Key | None]


class Head(NamedTuple):
    """A request without its body, as the client has sent it."""

    method: str
    target: str
    fields: Fields


class Enter(NamedTuple):
    """Sleep for `delay`, take the guard with the other two fields, and run the application."""

    delay: float
    version: Version | None
    timeout: float


class Send(NamedTuple):
    """Send the request to `owner`."""

    owner: Node
    head: Head
    body: bytes


class PassOn(NamedTuple):
    """Send the owner's response, with these headers."""

    status: int
    fields: Fields


class Reply(NamedTuple):
    """Send this refusal."""

    status: int
    fields: Fields
    body: bytes


class Response(NamedTuple):
    """The owner's response, without its body."""

    status: int
    fields: Fields


class NoResponse(NamedTuple):
    """Why the owner has not responded."""

    was_connected: bool
    cause: str


class Relay:
    """One request. Each method takes the result of a step, and returns the next step."""

    def __init__(self, head: Head, now: float) -> None:
        self._head = head
        self._deadline = now + GUARD_TIMEOUT_SECONDS
        self._forwarded_at = find_field(head.fields, FORWARDED_HEADER)
        self._refusal: NotOwnerError | None = None

    def begin(self) -> Enter | Reply:
        try:
            version = None if self._forwarded_at is None else Version.parse(self._forwarded_at)
        except ValueError:
            return refuse(400, "invalid header Slotkeeper-Forwarded: expected GENERATION.EPOCH")
        return Enter(0, version, GUARD_TIMEOUT_SECONDS)

    def after_guard(self, error: NotOwnerError | TimeoutError, body: bytes | Reply) -> Send | Reply:
        """`body` is a refusal if it could not be read.

        Every refusal follows that read. Otherwise the connection could be reset before its sender has the response.
        """
        if isinstance(error, TimeoutError):
            return refuse(503, str(error))
        if self._forwarded_at is not None:
            return refuse(421, str(error), (VERSION_HEADER, str(error.version)))
        if error.owner is None:
            return refuse(503, str(error))
        if isinstance(body, Reply):
            return body
        self._refusal = error
        fields = _remove_connection_headers(self._head.fields, "content-length")
        if body or any(name in ("content-length", "transfer-encoding") for name, _ in self._head.fields):
            fields.append(("content-length", str(len(body))))
        fields.append((FORWARDED_HEADER, str(error.version)))
        return Send(error.owner, self._head._replace(fields=fields), body)

    def after_send(self, result: Response | NoResponse, now: float) -> Enter | PassOn | Reply:
        assert self._refusal, "a refusal of the guard has led to the send"
        owner, version = self._refusal.owner, self._refusal.version
        if isinstance(result, Response):
            if (needed := _find_refusing_version(result)) is None:
                return PassOn(result.status, _remove_connection_headers(result.fields, *SERVER_HEADERS))
            reason = f"{owner} does not own the slot in version {needed}"
            if needed == version:
                reason += "; the workers may derive different keys from the request"
        elif result.was_connected:
            needed, reason = version, f"{owner} has not responded: {result.cause}"
            if self._head.method not in REPEATABLE_METHODS:
                return refuse(502, f"the request may have run, but {reason}")
        else:
            needed, reason = version, f"cannot connect to {owner}: {result.cause}"
        if now >= self._deadline:
            return refuse(503, f"the request was not served within {GUARD_TIMEOUT_SECONDS:g} s: {reason}")
        return Enter(0 if needed > version else RETRY_DELAY_SECONDS, needed, self._deadline - now)


def describe(head: Head, path: str) -> Request:
    headers: dict[str, str] = {}
    for name, value in head.fields:
        headers[name] = f"{headers[name]},{decode(value)}" if name in headers else decode(value)
    return Request(head.method, path, encode_target(head.target.partition("?")[2]), headers)


def encode_target(target: str) -> str:
    """Percent-encodes the bytes that are not valid in a target. Some servers accept them."""
    return quote(target, safe=punctuation, encoding="latin-1")


def decode(text: str) -> str:
    return text.encode("latin-1").decode(errors="replace")


def find_field(fields: Fields, wanted: str) -> str | None:
    return next((value for name, value in fields if name == wanted), None)


def refuse(status: int, reason: str, *fields: tuple[str, str]) -> Reply:
    body = f"{reason}\n".encode()
    content = ("content-type", "text/plain; charset=utf-8"), ("content-length", str(len(body)))
    return Reply(status, [*content, *fields], body)


BODY_TOO_LARGE = refuse(413, "cannot forward the request: its body exceeds 16 MiB")
BODY_INCOMPLETE = refuse(400, "cannot forward the request: its body is incomplete")


def _find_refusing_version(response: Response) -> Version | None:
    """Returns the version by which the receiver has not run the request. A 421 without one is the application's."""
    if response.status == 421:
        with suppress(ValueError):
            return Version.parse(find_field(response.fields, VERSION_HEADER) or "")
    return None


def _remove_connection_headers(fields: Fields, *others: str) -> Fields:
    removed = {*CONNECTION_HEADERS, *others}
    for name, value in fields:
        if name == "connection":
            removed.update(token.strip().lower() for token in value.split(","))
        elif name == "transfer-encoding":  # It overrides the length.
            removed.add("content-length")
    return [(name, value) for name, value in fields if name not in removed]
