"""One memcached server behind a circuit breaker. Values are bytes and flags, which no serializer touches."""

import select
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

from pymemcache.client.base import Client, PooledClient
from pymemcache.exceptions import MemcacheError, MemcacheServerError, MemcacheUnexpectedCloseError
from pymemcache.pool import ObjectPool

from ._breaker import Breaker
from ._markers import Attempt, Failure, Marker, Reply
from ._topology import Node

T = TypeVar("T")

# The errors of a server that did not respond.
NO_RESPONSE = (OSError, MemcacheUnexpectedCloseError)
_CLOSED = (MemcacheUnexpectedCloseError, ConnectionResetError, BrokenPipeError)
# memcached reads a larger expiry as a Unix time.
_RELATIVE_EXPIRY_MAX_SECONDS = 30 * 24 * 3600
_EXPIRY_MAX_UNIX_SECONDS = 2**31 - 1
# A raise fails only if another client has raised the marker meanwhile.
_RAISE_ATTEMPTS_MAX = 8
_RECEIVE_BYTES = 4096


class Item(NamedTuple):
    data: bytes
    flags: int


class Entry(NamedTuple):
    """An item that was read from a server."""

    server: "Link"
    key: bytes
    item: Item
    cas: bytes

    def read_expiry(self) -> int | None:
        """Returns the `expire` argument that keeps the remaining TTL, or `None` if the key has changed or is gone."""
        # Only the meta protocol reports the TTL, and pymemcache cannot read a value from its replies.
        reply = self.server.call_unmarked(Client.raw_command, b"mg %s t c" % self.key)
        fields = {field[:1]: field[1:] for field in reply.split()[1:]}
        if fields.get(b"c") != self.cas:
            return None
        ttl = int(fields[b"t"])
        if ttl == -1:
            return 0
        if ttl > _RELATIVE_EXPIRY_MAX_SECONDS:
            return min(int(time.time()) + ttl, _EXPIRY_MAX_UNIX_SECONDS)
        return max(ttl, 1)


class _ItemSerde:
    def serialize(self, key: bytes, item: Item) -> Item:
        return item

    def deserialize(self, key: bytes, data: bytes, flags: int) -> Item:
        return Item(data, flags)


class _CheckedPool(ObjectPool):  # type: ignore[misc]
    """A pool that replaces a connection which the server has closed, for example in a restart.

    The check comes before the request. Afterwards it would be too late, because the server may have executed the
    request, and a command such as `incr` must not run twice.
    """

    def get(self) -> Client:
        client = super().get()
        # A server sends nothing on an idle connection, except for the end of the stream.
        if client.sock is not None and _is_readable(client.sock):
            client.close()  # The next command connects again.
        return client


def _is_readable(connection: socket.socket) -> bool:
    # `select` fails for a descriptor above 1023, but Windows and eventlet have no `poll`.
    if not hasattr(select, "poll"):
        readable, _, _ = select.select([connection], [], [], 0)
        return bool(readable)
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    return bool(poller.poll(0))


class _MarkedSocket:
    """Adds the read of a marker to one write of pymemcache, which has no pipelines, and takes it out of the reply."""

    def __init__(self, connection: socket.socket, key: bytes) -> None:
        self._connection, self._key = connection, key
        self.close = connection.close
        self.marker: bytes | None = None

    def sendall(self, request: bytes) -> None:
        self._connection.sendall(b"%sget %s\r\n" % (request, self._key))

    def recv(self, _size: int) -> bytes:
        # The reply to a write has neither `VALUE` nor `END`.
        received = bytearray()
        while not received.endswith(b"END\r\n"):
            part = self._connection.recv(_RECEIVE_BYTES)
            received += part
            # pymemcache raises an error for either, and closes the connection.
            if not part or (received.endswith(b"\r\n") and b"ERROR" in received):
                return bytes(received)
        reply, has_marker, value = bytes(received[: -len(b"END\r\n")]).partition(b"VALUE ")
        self.marker = value.split(b"\r\n")[1] if has_marker else None
        return reply


class Server:
    """A thread-safe connection pool. `options` go to `PooledClient`."""

    def __init__(self, node: Node, options: dict[str, Any]) -> None:
        self.node = node
        self._options = options
        self._breaker = Breaker()
        self._is_new: bool
        self._failure, self._refuses_connections = "", False
        self._reset_pool()

    def call(self, command: Callable[..., T], *arguments: Any) -> T:
        """Runs a function on a `Client`. Raises `ConnectionError` at once if the server failed recently."""
        if not self._breaker.allow():
            raise ConnectionError(f"memcached server {self.node} is skipped after a recent failure: {self._failure}")
        started, is_new = time.monotonic(), self._is_new
        try:
            with self._pool.client_pool.get_and_release(destroy_on_fail=True) as client:
                result = command(client, *arguments)
        except NO_RESPONSE as error:
            # The idle connections are probably broken too. Garbage collection closes them.
            self._reset_pool()
            self._failure, self._refuses_connections = repr(error), isinstance(error, ConnectionRefusedError)
            # A closed connection from an old pool only shows that the server restarted at some time.
            if is_new or not isinstance(error, _CLOSED):
                self._breaker.record_failure(time.monotonic() - started)
            raise
        self._is_new = False
        self._breaker.record_success()
        return result

    def is_down(self) -> bool:
        """Returns whether the server has failed and has not responded since. Sends a trial if one is due."""
        if self._breaker.is_open:
            with suppress(OSError, MemcacheError):
                self.call(Client.version)
        return self._breaker.is_open

    def raise_marker(self, key: bytes, marker: Marker) -> Reply:
        """Stores a marker unless the server has a higher one. Returns its former value."""
        try:
            return self.call(_raise_marker, key, marker)
        except NO_RESPONSE as error:
            return Failure(error, is_reachable=self._refuses_connections)
        except MemcacheError as error:
            return Failure(error, is_reachable=True, has_replied=True)

    def close(self) -> None:
        self._pool.close()

    def _reset_pool(self) -> None:
        pool = PooledClient(tuple(self.node), serde=_ItemSerde(), default_noreply=False, **self._options)
        # `PooledClient` has no parameter for the class of its pool.
        pool.client_pool.__class__ = _CheckedPool
        self._pool = pool
        self._is_new = True


class Link:
    """A server as one attempt uses it. Each request also reads the marker, unless the server is an adopted one."""

    __slots__ = ("_attempt", "_marker_key", "_server", "node")

    def __init__(self, server: Server, attempt: Attempt) -> None:
        self._server, self._attempt, self.node = server, attempt, server.node
        self._marker_key = attempt.topology._marker_key if server.node in attempt.topology.nodes else None

    def call(self, command: Callable[..., T], *arguments: Any) -> T:
        """Runs a method of `Client` that writes."""
        if self._marker_key is None:
            return self.call_unmarked(command, *arguments)
        result: T
        result, marker = self.call_unmarked(_write_and_read_marker, self._marker_key, command, *arguments)
        self._attempt.note(self.node, marker)
        return result

    def call_unmarked(self, command: Callable[..., T], *arguments: Any) -> T:
        if self._attempt.failures and (error := self._attempt.failures.get(self.node)):
            raise error
        return self._server.call(command, *arguments)

    def read(self, keys: list[bytes]) -> dict[bytes, Entry]:
        """Returns the entries that exist, in one round trip."""
        found = self.call_unmarked(Client.gets_many, [*keys, self._marker_key] if self._marker_key else keys)
        if self._marker_key:
            marker = found.pop(self._marker_key, None)
            self._attempt.note(self.node, marker and marker[0].data)
        return {key: Entry(self, key, item, cas) for key, (item, cas) in found.items()}

    def read_with_expiry(self, key: bytes) -> tuple[Item, int] | None:
        """Returns an item and its own expiry, or `None` if the key is missing or changes between the two reads."""
        entry = self.read([key]).get(key)
        if entry is None or (expire := entry.read_expiry()) is None:
            return None
        return entry.item, expire


def _write_and_read_marker(
    client: Client, marker_key: bytes, command: Callable[..., T], *arguments: Any
) -> tuple[T, bytes | None]:
    if client.sock is None:
        client._connect()
    connection = client.sock
    client.sock = marked = _MarkedSocket(connection, marker_key)
    try:
        return command(client, *arguments), marked.marker
    finally:
        if client.sock is marked:
            client.sock = connection


def _raise_marker(client: Client, key: bytes, marker: Marker) -> bytes | None:
    item = Item(marker.encode(), 0)
    for _ in range(_RAISE_ATTEMPTS_MAX):
        old, cas = client.gets(key)
        former: bytes | None = old and old.data
        if Marker.parse(former) >= marker:
            return former
        try:
            if old is None:
                is_stored = client.add(key, item)
            else:
                # A server that runs with `-C` has no CAS values.
                is_stored = client.cas(key, item, cas) if int(cas) else client.set(key, item)
        except MemcacheServerError:
            # A full server that does not evict has room only in the place of the old marker.
            if old is None:
                raise
            client.raw_command(b"md %s C%s" % (key, cas))
            continue
        if is_stored:
            return former
    raise MemcacheServerError(f"the key {key.decode()} keeps changing")
