"""One memcached server behind a circuit breaker. Values are bytes and flags, which no serializer touches."""

import select
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

from pymemcache.client.base import Client, PooledClient
from pymemcache.exceptions import MemcacheError, MemcacheUnexpectedCloseError
from pymemcache.pool import ObjectPool

from ._breaker import Breaker
from ._topology import Node

T = TypeVar("T")

# The errors of a server that did not respond.
NO_RESPONSE = (OSError, MemcacheUnexpectedCloseError)
_CLOSED = (MemcacheUnexpectedCloseError, ConnectionResetError, BrokenPipeError)
# memcached reads a larger expiry as a Unix time.
_RELATIVE_EXPIRY_MAX_SECONDS = 30 * 24 * 3600
_EXPIRY_MAX_UNIX_SECONDS = 2**31 - 1


class Item(NamedTuple):
    data: bytes
    flags: int


class Entry(NamedTuple):
    """An item that was read from a server."""

    server: "Server"
    key: bytes
    item: Item
    cas: bytes

    def read_expiry(self) -> int | None:
        """Returns the `expire` argument that keeps the remaining TTL, or `None` if the key has changed or is gone."""
        # Only the meta protocol reports the TTL, and pymemcache cannot read a value from its replies.
        reply = self.server.call(PooledClient.raw_command, b"mg %s t c" % self.key)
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


class Server:
    """A thread-safe connection pool. `options` go to `PooledClient`."""

    def __init__(self, node: Node, options: dict[str, Any]) -> None:
        self.node = node
        self._options = options
        self._breaker = Breaker()
        self._is_new: bool
        self._reset_pool()

    def call(self, command: Callable[..., T], *arguments: Any) -> T:
        """Runs a method of `PooledClient`. Raises `ConnectionError` at once if the server failed recently."""
        if not self._breaker.allow():
            raise ConnectionError(f"memcached server {self.node} is skipped because it failed recently")
        started, is_new = time.monotonic(), self._is_new
        try:
            result = command(self._pool, *arguments)
        except NO_RESPONSE as error:
            # The idle connections are probably broken too. Garbage collection closes them.
            self._reset_pool()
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
                self.call(PooledClient.version)
        return self._breaker.is_open

    def read(self, keys: list[bytes]) -> dict[bytes, Entry]:
        """Returns the entries that exist, in one round trip."""
        found = self.call(PooledClient.gets_many, keys)
        return {key: Entry(self, key, item, cas) for key, (item, cas) in found.items()}

    def read_with_expiry(self, key: bytes) -> tuple[Item, int] | None:
        """Returns an item and its own expiry, or `None` if the key is missing or changes between the two reads."""
        entry = self.read([key]).get(key)
        if entry is None or (expire := entry.read_expiry()) is None:
            return None
        return entry.item, expire

    def close(self) -> None:
        self._pool.close()

    def _reset_pool(self) -> None:
        pool = PooledClient(tuple(self.node), serde=_ItemSerde(), default_noreply=False, **self._options)
        # `PooledClient` has no parameter for the class of its pool.
        pool.client_pool.__class__ = _CheckedPool
        self._pool = pool
        self._is_new = True
