"""The pymemcache adapter. Install it with the `memcached` extra."""

import random
from collections.abc import Callable, Iterable, Mapping
from functools import partial as bind
from hashlib import sha256
from typing import Any

from pymemcache.client.base import Client, PooledClient
from pymemcache.client.hash import HashClient
from pymemcache.exceptions import MemcacheIllegalInputError

from ._adapter import DEFAULT_TIMEOUT_SECONDS, check_hot_ttl, check_options, plan_passes
from ._cache import TopologyCache, log
from ._errors import NoRouteError
from ._fork import reset_after_fork
from ._markers import Marker, Markers, Reply, Steps
from ._memcached_runner import ROUTING_ERRORS, Runner
from ._memcached_server import NO_RESPONSE, Entry, Item, Link, Server
from ._memcached_store import SERVER_ERRORS, Placements, Store, finish
from ._topology import MEMCACHED_KEY_MAX_BYTES, Key, Location, Node, ServerKind, Topology

_CAS_RANGE = 2**64
# The topology and the circuit breakers replace these arguments of HashClient. A pool has at most one connection per
# thread, and pymemcache raises an error instead of waiting when a pool is full.
_IGNORED_OPTIONS = "hasher", "retry_attempts", "retry_timeout", "dead_timeout", "use_pooling", "max_pool_size"
# Forked workers and applications that seed `random` must not all read the same hot copy.
_random = random.SystemRandom()


class MemcachedClient:
    """A client for a fleet of memcached 1.6 or later, with the commands of pymemcache. Thread-safe and fork-safe.

    Every command waits for its reply, so `noreply` and `default_noreply` have no effect. A command raises pymemcache's
    errors or `OSError` if a server fails, and `NoRouteError` if the key has no owner. A write that raises may have
    changed some copies. `get_many` and `gets_many` leave out the keys of failed servers.

    Args:
        cache: The topology of the cluster.
        hot: Returns whether a key is hot. `get` and `get_many` spread the reads of such a key over several servers.
        hot_ttl: The TTL of hot copies in whole seconds. A hot read can be stale for this time.
        adopt: The application's former `HashClient`, or a function that returns the former `(host, port)` of a key.
            Reads move values from there, and writes invalidate them.
        read_previous: Whether a read that misses moves the value from the previous owner or the adopted server.
        ignore_exc: Whether a failed read is a miss and a failed write returns `False`, as in `HashClient`.
        timeout: Seconds to wait for a reply or a move lock. `None` means one second.
        connect_timeout: Seconds to wait for a connection. `None` means `timeout`.
        options: Other arguments of `pymemcache.PooledClient`, such as `serde` and `key_prefix`. The arguments of
            `HashClient` for hashing, retries and the pool's size have no effect.
    """

    def __init__(
        self,
        cache: TopologyCache,
        *,
        hot: Callable[[Any], bool] | None = None,
        hot_ttl: int = 2,
        adopt: HashClient | Callable[[Any], tuple[str, int]] | None = None,
        read_previous: bool = True,
        ignore_exc: bool = False,
        timeout: float | None = None,
        connect_timeout: float | None = None,
        **options: Any,
    ) -> None:
        check_hot_ttl(hot_ttl)
        if isinstance(adopt, HashClient):
            if not adopt.clients or not all(isinstance(client.server, tuple) for client in adopt.clients.values()):
                raise ValueError("cannot adopt the HashClient: it must have servers, all with a host and a port")
        elif adopt is not None and not callable(adopt):
            raise TypeError(f"invalid adopt {adopt!r}: expected a HashClient or a function")
        self._cache, self._hot, self._hot_ttl, self._adopt = cache, hot, hot_ttl, adopt
        self._read_previous, self._ignore_exc = read_previous, ignore_exc
        self._timeout = timeout or DEFAULT_TIMEOUT_SECONDS
        # This client never connects. It has pymemcache's rules for keys and values.
        names = "serde", "serializer", "deserializer", "key_prefix", "allow_unicode_keys", "encoding", "default_noreply"
        self._codec = Client("unused", **{name: options.pop(name) for name in names if name in options})
        timeouts = {"timeout": self._timeout, "connect_timeout": connect_timeout or self._timeout}
        options = {name: value for name, value in options.items() if name not in _IGNORED_OPTIONS}
        check_options(options, PooledClient)
        self._options = {"no_delay": True} | timeouts | options
        # The pool connects lazily, so this only validates the options.
        Server(Node("unused", 1), self._options)
        self._servers: dict[Node, Server] = {}
        self._adopted_nodes: set[Node] = set()
        self._markers = Markers(cache, ServerKind.MEMCACHED, self._raise_markers, ConnectionError)
        self._runner = Runner(self._markers, self._server, self._locate, self._check_key, self._timeout)
        reset_after_fork(self)

    def get(self, key: Key, default: Any = None) -> Any:
        """Returns the value, or `default` after a miss."""
        return self._get([key], partial=False).get(key, default)

    def get_many(self, keys: Iterable[Key]) -> dict[Key, Any]:
        """Returns the values that exist on the servers that respond."""
        return self._get(keys, partial=True)

    def gets(self, key: Key, default: Any = None, cas_default: Any = None) -> tuple[Any, Any]:
        """Returns the value and a token for `cas`, or the defaults after a miss. Never reads a hot copy."""
        return self._gets([key], partial=False).get(key, (default, cas_default))

    def gets_many(self, keys: Iterable[Key]) -> dict[Key, tuple[Any, Any]]:
        """Returns the value and the token of each key that exists on the servers that respond."""
        return self._gets(keys, partial=True)

    def set(self, key: Key, value: Any, expire: int = 0, noreply: bool | None = None, flags: int | None = None) -> bool:
        """Stores a value for `expire` seconds, where 0 means no limit. Returns whether it was stored."""
        return not self.set_many({key: value}, expire, noreply, flags)

    def set_many(
        self, values: Mapping[Key, Any], expire: int = 0, noreply: bool | None = None, flags: int | None = None
    ) -> list[Key]:
        """Stores values and returns the keys that were not stored. Tries every server before it raises an error."""
        items = {key: self._serialize(key, value, flags) for key, value in values.items()}
        declined: dict[Key, bool] = {}

        def store_items(store: Store, placements: Placements) -> None:
            refused = store.set(placements, items, expire)
            declined.update({key: key in refused for key in placements})

        errors = self._runner.repeat(values, store_items, self._timeout)
        self._raise_first(errors.values())
        return [key for key in values if key in errors or declined[key]]

    def add(self, key: Key, value: Any, expire: int = 0, noreply: bool | None = None, flags: int | None = None) -> Any:
        """Stores a value if the key is missing. Returns whether it was stored."""
        return self._store_if(Client.add, key, value, expire, flags)

    def replace(
        self, key: Key, value: Any, expire: int = 0, noreply: bool | None = None, flags: int | None = None
    ) -> Any:
        """Stores a value if the key exists. Returns whether it was stored."""
        return self._store_if(Client.replace, key, value, expire, flags)

    def append(
        self, key: Key, value: Any, expire: int = 0, noreply: bool | None = None, flags: int | None = None
    ) -> Any:
        """Adds bytes to the end of a value. Returns whether the key exists."""
        return self._store_if(Client.append, key, value, expire, flags)

    def prepend(
        self, key: Key, value: Any, expire: int = 0, noreply: bool | None = None, flags: int | None = None
    ) -> Any:
        """Adds bytes to the start of a value. Returns whether the key exists."""
        return self._store_if(Client.prepend, key, value, expire, flags)

    def cas(
        self,
        key: Key,
        value: Any,
        cas: bytes | str | int,
        expire: int = 0,
        noreply: bool | None = False,
        flags: int | None = None,
    ) -> Any:
        """Stores a value if it has not changed since `gets` returned the token `cas`.

        Returns `True` if it was stored, `None` if the key is missing, and `False` if the value changed or is now on
        another server.
        """
        if (
            not isinstance(cas, bytes | str | int)
            or not (cas if isinstance(cas, bytes) else str(cas).encode()).isdigit()
        ):
            raise MemcacheIllegalInputError(f"invalid cas {cas!r}: expected a token from gets")
        origin, unique = divmod(int(cas), _CAS_RANGE)
        item = self._serialize(key, value, flags)

        def compare_and_set(server: Link, stored: bytes) -> Any:
            # No server counts up to the last CAS value, so it yields the result for a changed or missing key.
            expected = unique if origin == _identify(server.node, stored) else _CAS_RANGE - 1
            return server.call(Client.cas, stored, item, expected, expire)

        return self._update(key, compare_and_set)

    def incr(self, key: Key, value: int, noreply: bool | None = False) -> Any:
        """Adds to a counter. Returns its new value, or `None` if the key is missing."""
        return self._update(key, lambda server, stored: server.call(Client.incr, stored, value))

    def decr(self, key: Key, value: int, noreply: bool | None = False) -> Any:
        """Subtracts from a counter, down to zero. Returns its new value, or `None` if the key is missing."""
        return self._update(key, lambda server, stored: server.call(Client.decr, stored, value))

    def touch(self, key: Key, expire: int = 0, noreply: bool | None = None) -> Any:
        """Sets the TTL of a key. Returns whether the key exists."""
        return self._update(key, lambda server, stored: server.call(Client.touch, stored, expire), may_repeat=True)

    def delete(self, key: Key, noreply: bool | None = None) -> bool:
        """Deletes a key. Returns whether it existed."""
        existed: list[bool] = []
        errors = self._runner.repeat(
            [key], lambda store, placements: existed.append(store.delete(placements)), self._timeout
        )
        self._raise_first(errors.values())
        return any(existed) and not errors

    def delete_many(self, keys: Iterable[Key], noreply: bool | None = None) -> bool:
        """Deletes keys and returns `True`. Tries every server before it raises an error."""
        errors = self._runner.repeat(keys, Store.delete, self._timeout)
        self._raise_first(errors.values())
        return not errors

    def flush_all(self, delay: int = 0, noreply: bool | None = None) -> bool:
        """Empties every server of the cluster and of an adopted `HashClient`, and returns `True`.

        If `adopt` is a function, only the servers that it has returned so far are known. Flush the others yourself.
        With a `delay`, the servers empty themselves in no particular order, so a value that moves just then can remain.
        """
        if isinstance(self._adopt, HashClient):
            self._adopted_nodes.update(_to_node(client.server) for client in self._adopt.clients.values())
        errors: list[Exception] = []
        begin_pass = plan_passes(self._markers, is_flush=True, adopts=self._adopt is not None)
        try:
            while topology := finish(begin_pass()):
                errors += self._flush_servers(topology, delay)
        except ROUTING_ERRORS as error:
            errors.append(error)
        self._raise_first(errors)
        return not errors

    def close(self) -> None:
        """Closes the connections to the servers. The next command reconnects, and the topology cache stays open."""
        for server in self._servers.values():
            server.close()

    get_multi = get_many
    set_multi = set_many
    delete_multi = delete_many
    disconnect_all = close

    def _flush_servers(self, topology: Topology, delay: int) -> list[Exception]:
        errors: list[Exception] = []
        nodes = {node for node in self._adopted_nodes | topology.idle_nodes if not self._is_down(node)}
        for node in nodes | (topology.nodes - topology.idle_nodes):
            try:
                self._server(node).call(Client.flush_all, delay)
            except SERVER_ERRORS as error:
                # No read goes to an idle node, so it may be down.
                if node not in topology.idle_nodes or node in self._adopted_nodes:
                    errors.append(error)
        return errors

    def _get(self, keys: Iterable[Key], partial: bool) -> dict[Key, Any]:
        # A read does not wait for a move lock, because the previous owner's value is current.
        return self._deserialize(*self._read(keys, self._hot, lock_wait_seconds=0), partial)

    def _gets(self, keys: Iterable[Key], partial: bool) -> dict[Key, tuple[Any, Any]]:
        found, errors = self._read(keys, None, self._timeout)
        values = self._deserialize(found, errors, partial)
        return {key: (value, _cas_token(found[key])) for key, value in values.items()}

    def _read(
        self, keys: Iterable[Key], is_hot: Callable[[Any], bool] | None, lock_wait_seconds: float
    ) -> tuple[dict[Key, Entry], dict[Key, Exception]]:
        found: dict[Key, Entry] = {}

        def read(store: Store, placements: Placements) -> None:
            if found:
                for key in placements:
                    found.pop(key, None)
            read_copies = store.read_and_move if self._read_previous else store.read
            hot = dict.fromkeys(filter(is_hot, placements)) if is_hot else {}
            found.update(read_copies({k: v for k, v in placements.items() if k not in hot} if hot else placements))
            for key in hot:
                path = self._locate_hot_copies(store.attempt.topology, key)
                if entry := store.read_hot(path, self._hot_ttl, bind(read_copies, {key: placements[key]})):
                    found[key] = entry

        errors = self._runner.repeat(keys, read, lock_wait_seconds, writes=False)
        return {key: entry for key, entry in found.items() if key not in errors} if errors else found, errors

    def _locate_hot_copies(self, topology: Topology, key: Key) -> list[Location]:
        draw = _random.getrandbits(32)
        return topology.locate_hot_copies(self._check_key(key), ServerKind.MEMCACHED, self._hot_ttl, draw)

    def _store_if(self, command: Callable[..., Any], key: Key, value: Any, expire: int, flags: int | None) -> Any:
        item = self._serialize(key, value, flags)
        return self._update(key, lambda server, stored: server.call(command, stored, item, expire))

    def _update(self, key: Key, command: Callable[[Link, bytes], Any], may_repeat: bool = False) -> Any:
        result, errors = self._runner.update(key, command, may_repeat)
        self._raise_first(errors)
        return False if errors else result

    def _raise_markers(self, key: bytes, marker: Marker, nodes: list[Node]) -> Steps[list[Reply]]:
        yield from ()
        return [self._server(node).raise_marker(key, marker) for node in nodes]

    def _raise_first(self, errors: Iterable[Exception]) -> None:
        for error in errors:
            if not self._ignore_exc or isinstance(error, MemcacheIllegalInputError):
                raise error

    def _check_key(self, key: Key) -> bytes:
        prefixed: bytes = self._codec.check_key(key, self._codec.key_prefix)
        return prefixed

    def _serialize(self, key: Key, value: Any, flags: int | None) -> Item:
        data, serde_flags = self._codec.serde.serialize(self._check_key(key), value)
        if not isinstance(data, bytes):
            try:
                data = str(data).encode(self._codec.encoding)
            except UnicodeEncodeError as error:
                raise MemcacheIllegalInputError(f"cannot encode the value of {key!r}: {error}") from error
        return Item(data, serde_flags if flags is None else flags)

    def _deserialize(self, found: dict[Key, Entry], errors: dict[Key, Exception], partial: bool) -> dict[Key, Any]:
        if errors:
            self._raise_first(error for error in errors.values() if not partial or not isinstance(error, NO_RESPONSE))
        values = {}
        for key, entry in found.items():
            try:
                values[key] = self._codec.serde.deserialize(key, *entry.item)
            except Exception as error:
                self._raise_first([error])
                log.debug("cannot deserialize the value of %r: %r", key, error)
        return values

    def _locate(self, keys: Iterable[Key], store: Store) -> Placements:
        placements = {}
        for key in keys:
            prefixed = self._check_key(key)
            adopted = self._locate_adopted(key, prefixed)
            try:
                placements[key] = store.attempt.topology.locate(prefixed, ServerKind.MEMCACHED, adopted)
            except NoRouteError as error:
                store.errors[key] = error
        return placements

    def _locate_adopted(self, key: Key, prefixed: bytes) -> Location | None:
        if self._adopt is None:
            return None
        if not isinstance(self._adopt, HashClient):
            location = Location(_to_node(self._adopt(key)), prefixed)
        elif former := self._adopt.clients.get(self._adopt.hasher.get_node(key)):
            location = Location(
                _to_node(former.server), former.key_prefix + prefixed.removeprefix(self._codec.key_prefix)
            )
        else:
            return None
        # The former client cannot have stored a key that its prefix makes too long.
        if len(location.key) > MEMCACHED_KEY_MAX_BYTES:
            return None
        self._adopted_nodes.add(location.node)
        return None if self._is_down(location.node) else location

    def _is_down(self, node: Node) -> bool:
        server = self._servers.get(node)
        return server is not None and server.is_down()

    def _server(self, node: Node) -> Server:
        server = self._servers.get(node)
        if server is None:
            server = Server(node, self._options)
            # Another thread may still use a removed node's server, so garbage collection closes it. Replacing the
            # dictionary needs no lock: a lost update only creates a server twice.
            nodes = self._cache.topology.nodes | self._adopted_nodes
            self._servers = {known: kept for known, kept in self._servers.items() if known in nodes} | {node: server}
        return server

    def _after_fork(self) -> None:
        self._servers = {}


def _to_node(server: tuple[str, int]) -> Node:
    return Node(server[0], int(server[1]))


def _identify(node: Node, stored: bytes) -> int:
    return int.from_bytes(sha256(b"%s %s" % (str(node).encode(), stored)).digest()[:8], "big")


def _cas_token(entry: Entry) -> bytes:
    """Adds the location to a CAS value, because servers count their CAS values independently."""
    return b"%d" % (_identify(entry.server.node, entry.key) * _CAS_RANGE + int(entry.cas))
