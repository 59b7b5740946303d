"""Routing and previous-owner reads for both adapters. docs/reference/client-protocol.md explains the command order."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Generic, Protocol, TypeVar

from ._cache import TopologyCache, log
from ._fork import reset_after_fork
from ._topology import Key, Node, slot_of_key


class NodeClient(Protocol):
    def delete(self, key: Key, /) -> Any: ...
    def close(self) -> None: ...


C = TypeVar("C", bound=NodeClient)


class Adapter(ABC, Generic[C]):
    _node_errors: tuple[type[Exception], ...]

    def __init__(self, cache: TopologyCache, *, read_previous: bool = True, **options: Any) -> None:
        self._cache, self._read_previous, self._options = cache, read_previous, options
        self._clients: dict[Node, C] = {}
        # Both libraries connect lazily, so this only validates the options.
        self._create_client(Node("localhost", 1)).close()
        reset_after_fork(self)

    def get(self, key: Key, default: Any = None) -> Any:
        """Returns the value, or `default` after a miss. A failure of the previous owner counts as a miss."""
        return self.get_many([key]).get(key, default)

    def get_many(self, keys: Iterable[Key]) -> dict[Key, Any]:
        """Returns the values that exist. Sends one request per owner, and more for each miss in a moving slot."""
        batches: dict[C, dict[Key, C | None]] = {}
        for key in keys:
            owner, previous = self._route(key)
            batches.setdefault(owner, {})[key] = previous
        values: dict[Key, Any] = {}
        failed: set[C] = set()
        for owner, batch in batches.items():
            values |= self._read(owner, list(batch))
            for key, previous in batch.items():
                if key not in values and previous is not None:
                    values |= self._move(key, previous, owner, failed)
        return values

    def delete(self, key: Key) -> None:
        """Deletes the key on its owner and on its previous owner."""
        with self._writing(key) as owner:
            owner.delete(key)

    def client_for(self, key: Key) -> C:
        """Returns the library's client for one other command on this key: `client_for(key).incr(key, 1)`.

        During a move, this method first moves the value to the owner and deletes it on the previous owner. Call it
        again for each command.
        """
        owner, previous = self._route(key)
        if previous is not None:
            self._move(key, previous, owner, set())
            previous.delete(key)
        return owner

    def close(self) -> None:
        """Closes the connections to the nodes. The topology cache stays open."""
        clients, self._clients = self._clients, {}
        for client in clients.values():
            client.close()

    @abstractmethod
    def _create_client(self, node: Node) -> C: ...

    @abstractmethod
    def _read(self, client: C, keys: list[Key]) -> dict[Key, Any]:
        """Returns the values that exist on one node."""

    @abstractmethod
    def _copy(self, key: Key, previous: C, owner: C) -> tuple[dict[Key, Any], bool]:
        """Reads a value and its remaining TTL from the previous owner, and stores both unless the owner has the key.

        The TTL must belong to that value, not to a later write. Returns the value as `_read` does, and whether it was
        stored.
        """

    @contextmanager
    def _writing(self, key: Key) -> Iterator[C]:
        """Invalidates the previous owner and yields the owner. A failed invalidation is raised after the write."""
        owner, previous = self._route(key)
        try:
            if previous is not None:
                previous.delete(key)
        finally:
            yield owner

    def _move(self, key: Key, previous: C, owner: C, failed: set[C]) -> dict[Key, Any]:
        """Moves a value to its owner and returns it. `failed` limits a batch to one timeout per previous owner."""
        if not self._read_previous or previous in failed:
            return {}
        try:
            found, stored = self._copy(key, previous, owner)
            if stored:
                still_valid = False
                try:
                    still_valid = previous.delete(key)
                finally:
                    # A writer may have invalidated the value after it was read.
                    if not still_valid:
                        owner.delete(key)
            return found
        except self._node_errors as error:
            log.debug("cannot move a value from its previous owner: %r", error)
            failed.add(previous)
            return {}

    def _route(self, key: Key) -> tuple[C, C | None]:
        topology = self._cache.topology
        previous = topology.previous_node(slot_of_key(key))
        return self._client(topology.route(key)), self._client(previous) if previous else None

    def _client(self, node: Node) -> C:
        client = self._clients.get(node)
        if client is None:
            client = self._create_client(node)
            # Another thread may still use a removed node's client, so garbage collection closes it. Replacing the
            # dictionary needs no lock: a lost update only creates a client twice.
            nodes = set(self._cache.topology.primaries.values())
            self._clients = {known: kept for known, kept in self._clients.items() if known in nodes} | {node: client}
        return client

    def _after_fork(self) -> None:
        self._clients = {}
