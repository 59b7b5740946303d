"""Reads, writes and moves of raw memcached items, as docs/reference/cache-protocol.md specifies them."""

import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

from pymemcache.client.base import Client
from pymemcache.exceptions import MemcacheClientError, MemcacheError

from ._adapter import LOCK_POLL_SECONDS, LOCK_TTL_SECONDS, LOCK_USABLE_SECONDS
from ._cache import log
from ._markers import Attempt, Markers, OvertakenError, Steps
from ._memcached_server import NO_RESPONSE, Entry, Item, Link, Server
from ._topology import Key, Location, Node, Placement

T = TypeVar("T")
Placements = Mapping[Key, Placement]
# A server, and the stored key on it for each of the application's keys.
_Copy = tuple[Link, dict[Key, bytes]]

SERVER_ERRORS = (OSError, MemcacheError)


class Store:
    """Runs one attempt of a command of the application. `errors` keeps the first failure of each key."""

    def __init__(
        self, server: Callable[[Node], Server], markers: Markers, attempt: Attempt, lock_wait_seconds: float
    ) -> None:
        self.errors: dict[Key, Exception] = {}
        self.attempt = attempt
        self._find_server, self._markers = server, markers
        self._lock_deadline = time.monotonic() + lock_wait_seconds

    def read(self, placements: Placements) -> dict[Key, Entry]:
        """Reads each key from its first copy that responds."""
        found: dict[Key, Entry] = {}
        for nodes, keys in _group_by_shard(placements).items():
            for index, node in enumerate(nodes):
                try:
                    found |= self._read_at(node, {key: placements[key].copies[index] for key in keys})
                    break
                except SERVER_ERRORS as error:
                    if index == len(nodes) - 1:
                        self._record(keys, error)
        return found

    def read_and_move(self, placements: Placements) -> dict[Key, Entry]:
        """Reads like `read`, and moves the keys that miss."""
        found = self.read(placements)
        missed = {
            key: placement
            for key, placement in placements.items()
            if placement.sources and key not in found and key not in self.errors
        }
        if missed:
            found |= self.move(missed)
            for key in missed:
                self.errors.pop(key, None)
            # Another client may have moved a key since the first read.
            found |= self.read(missed)
            # The value of a failed move is still current.
            for key in missed.keys() & found.keys():
                self.errors.pop(key, None)
        return found

    def read_hot(
        self, path: list[Location], ttl_seconds: int, read_owner: Callable[[], dict[Key, Entry]]
    ) -> Entry | None:
        """Reads the first hot copy on `path` or else the owner, and stores the value on the servers that missed."""
        missed = []
        for node, stored in path:
            with suppress(*SERVER_ERRORS):
                if entry := self._server(node).read([stored]).get(stored):
                    break
                missed.append(Location(node, stored))
        else:
            entry = next(iter(read_owner().values()), None)
        if entry and missed and not self.attempt.is_outdated:
            started, expire = time.monotonic(), None
            with suppress(*SERVER_ERRORS):
                expire = entry.read_expiry()
            if expire is not None:
                # memcached rounds the remaining TTL up. Copies that refill each other could otherwise live forever.
                limit = min(expire - 1, ttl_seconds) if expire else ttl_seconds
                for node, stored in missed:
                    remaining = limit - int(time.monotonic() - started)
                    if remaining > 0:
                        with suppress(*SERVER_ERRORS):
                            self._server(node).call(Client.add, stored, entry.item, remaining)
        return entry

    def set(self, placements: Placements, items: Mapping[Key, Item], expire: int) -> list[Key]:
        """Stores items on every copy. Returns the keys that a server declined without an error."""
        self._move_or_invalidate(placements)

        def store(server: Link, keys: dict[Key, bytes]) -> list[Key]:
            declined = server.call(Client.set_many, {keys[key]: items[key] for key in keys}, expire)
            return [key for key in keys if keys[key] in declined]

        declined: list[Key] = []
        for copies in self._list_copies(placements):
            declined += self._write_first(copies, store) or []
            if len(copies) > 1:
                self._replicate(copies, items, expire)
        return declined

    def delete(self, placements: Placements) -> bool:
        """Deletes keys on every copy. For a single key, returns whether it existed."""
        existed = self._move_or_invalidate(placements)
        for copies in self._list_copies(placements):
            existed |= bool(self._write_first(copies, _delete))
            self._write_all(copies[1:], _delete)
        return existed

    def update(
        self, key: Key, placement: Placement, command: Callable[[Link, bytes], T]
    ) -> tuple[T | None, Placement | None]:
        """Runs a command that depends on the value on the first copy that responds.

        Also returns the placement that begins with that copy, if there is one. Pass it to `spread` afterwards.
        """
        self.move({key: placement})
        if self.errors:
            return None, None
        [copies] = self._list_copies({key: placement})
        result = self._write_first(copies, lambda server, keys: command(server, keys[key]))
        return result, placement._replace(copies=placement.copies[-len(copies) :]) if copies else None

    def spread(self, key: Key, placement: Placement) -> None:
        """Makes the other copies equal to the first."""
        # A command that changed nothing counts too: the first copy may have lost a value that the others still have.
        if len(placement.copies) > 1:
            [copies] = self._list_copies({key: placement})
            current = self._attempt(copies[0], lambda server, keys: server.read_with_expiry(keys[key]))
            if current:
                self._replicate(copies, {key: current[0]}, current[1])
            else:
                self._write_all(copies[1:], _delete)

    def await_moves(self, locks: Mapping[Key, Location]) -> None:
        """Waits until no client has these move locks, and records an error for each key where that fails."""
        waiting = {key: Placement((lock,), (), None) for key, lock in locks.items()}
        while waiting := {key: waiting[key] for key in self.read(waiting)}:
            if time.monotonic() > self._lock_deadline:
                self._record(waiting, TimeoutError(f"another client is moving the key {next(iter(waiting))!r}"))
                return
            time.sleep(LOCK_POLL_SECONDS)

    def move(self, placements: Placements) -> dict[Key, Entry]:
        """Moves keys from their sources to their copies. Returns the entries that it found but could not move.

        Raises `OvertakenError` if a server shows a newer version.
        """
        groups = _group_by_source(placements)
        if not groups:
            return {}
        finish(self._markers.raise_once(self.attempt, {node for node, _ in groups}))
        unmoved: dict[Key, Entry] = {}
        for node, sources in groups:
            try:
                found = self._read_at(node, sources)
            except SERVER_ERRORS as error:
                self._record(sources, error)
                continue
            for key, entry in found.items():
                try:
                    # A later source must not overtake one whose move failed.
                    if key not in unmoved:
                        self._move_key(entry.server, entry.key, placements[key])
                except SERVER_ERRORS as error:
                    self._record([key], error)
                    unmoved[key] = entry
        self._check_version()
        return unmoved

    def _server(self, node: Node) -> Link:
        return Link(self._find_server(node), self.attempt)

    def _check_version(self) -> None:
        if self.attempt.is_outdated:
            raise OvertakenError

    def _move_key(self, source: Link, stored: bytes, placement: Placement) -> None:
        owner = self._server(placement.copies[0].node)
        lock = placement.lock
        assert lock is not None
        holder = Item(os.urandom(8), 0)
        while True:
            locked_at = time.monotonic()
            if owner.call(Client.add, lock, holder, LOCK_TTL_SECONDS):
                try:
                    # With plain keys, an adopted address may be another name of the owner. It then has the lock too.
                    if stored == placement.copies[0].key and source.call_unmarked(Client.get, lock) == holder:
                        return
                    if self._transfer(source, stored, placement, locked_at + LOCK_USABLE_SECONDS):
                        return
                finally:
                    if time.monotonic() < locked_at + LOCK_TTL_SECONDS - 1:
                        owner.call(Client.delete, lock)
            if not source.read([stored]):
                return
            if time.monotonic() > self._lock_deadline:
                raise TimeoutError(f"cannot move {stored!r} from {source.node}: another client is using the key")
            time.sleep(LOCK_POLL_SECONDS)

    def _transfer(self, source: Link, stored: bytes, placement: Placement, deadline: float) -> bool:
        """Moves an item while the lock is held. Returns `False` if the source's key is missing or has just changed."""
        current = source.read_with_expiry(stored)
        if current is None:
            return False
        item, expire = current
        self._check_version()
        added = []
        for copy in placement.copies:
            try:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"cannot move {stored!r} from {source.node}: the move lock is too old")
                if not self._server(copy.node).call(Client.add, copy.key, item, expire):
                    break
                added.append(copy)
            except SERVER_ERRORS:
                # A replica without the value only causes a miss.
                if not added:
                    raise
        # The overlap may have ended, or a writer without the lock may have invalidated the value since it was read.
        if self.attempt.is_outdated or not source.call(Client.delete, stored):
            for node, key in added:
                entry = self._server(node).read([key]).get(key)
                if entry and entry.item == item:
                    entry.server.call(Client.cas, key, item, entry.cas, -1)
        self._check_version()
        return True

    def _move_or_invalidate(self, placements: Placements) -> bool:
        """Prepares a command that does not need the old values. Returns whether it deleted one."""
        unmoved = self.move(placements)
        if not self.errors:
            return False
        failed = {key: placements[key] for key in self.errors if key in placements}
        for key in failed:
            del self.errors[key]
        for node, sources in _group_by_source(failed):
            self._attempt((self._server(node), {key: source.key for key, source in sources.items()}), _delete)
        return bool(unmoved)

    def _write_first(self, copies: list[_Copy], command: Callable[[Link, dict[Key, bytes]], T]) -> T | None:
        """Runs a command on the first copy that responds.

        Afterwards `copies` starts with that copy and continues with those to update. It is empty after an error.
        """
        while copies:
            server, keys = copies[0]
            try:
                return command(server, keys)
            except NO_RESPONSE as error:
                self._record(keys, error)
                del copies[0]
            except MemcacheError as error:
                self._record(keys, error)
                # memcached deletes the old value when it cannot store a new one, and a batch may be partly stored.
                if len(keys) > 1 or not isinstance(error, MemcacheClientError):
                    self._write_all(copies[1:], _delete)
                copies.clear()
        return None

    def _replicate(self, copies: list[_Copy], items: Mapping[Key, Item], expire: int) -> None:
        """Stores the items of the first copy on the others."""

        def store(server: Link, keys: dict[Key, bytes]) -> None:
            server.call(Client.set_many, {keys[key]: items[key] for key in keys}, expire)

        self._write_all(copies[1:], store)
        # Two writers may have reached the other copies in the opposite order.
        current = self._attempt(copies[0], lambda server, keys: server.read(list(keys.values()))) or {}
        changed = [
            key for key, stored in copies[0][1].items() if stored not in current or current[stored].item != items[key]
        ]
        if changed:
            self._write_all([(server, {key: keys[key] for key in changed}) for server, keys in copies[1:]], _delete)

    def _write_all(self, copies: list[_Copy], command: Callable[[Link, dict[Key, bytes]], Any]) -> None:
        for copy in copies:
            self._attempt(copy, command)

    def _attempt(self, copy: _Copy, command: Callable[[Link, dict[Key, bytes]], T]) -> T | None:
        try:
            return command(*copy)
        except SERVER_ERRORS as error:
            self._record(copy[1], error)
            return None

    def _list_copies(self, placements: Placements) -> list[list[_Copy]]:
        """Returns the preference list of each shard that has some of the keys."""
        return [
            [
                (self._server(node), {key: placements[key].copies[index].key for key in keys})
                for index, node in enumerate(nodes)
            ]
            for nodes, keys in _group_by_shard(placements).items()
        ]

    def _read_at(self, node: Node, locations: dict[Key, Location]) -> dict[Key, Entry]:
        found = self._server(node).read([location.key for location in locations.values()])
        return {key: found[location.key] for key, location in locations.items() if location.key in found}

    def _record(self, keys: Iterable[Key], error: Exception) -> None:
        log.debug("memcached request failed: %r", error)
        for key in keys:
            self.errors.setdefault(key, error)


def finish(steps: Steps[T]) -> T:
    """Runs steps that do their own I/O, and so yield only for a pause."""
    try:
        while True:
            next(steps)
            time.sleep(LOCK_POLL_SECONDS)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]


def _delete(server: Link, keys: dict[Key, bytes]) -> bool:
    if len(keys) == 1:
        return bool(server.call(Client.delete, *keys.values()))
    return bool(server.call(Client.delete_many, list(keys.values())))


def _group_by_shard(placements: Placements) -> dict[tuple[Node, ...], list[Key]]:
    groups: dict[tuple[Node, ...], list[Key]] = {}
    for key, placement in placements.items():
        groups.setdefault(tuple([copy.node for copy in placement.copies]), []).append(key)
    return groups


def _group_by_source(placements: Placements) -> list[tuple[Node, dict[Key, Location]]]:
    """Returns the keys of each source server, in an order that keeps the order of each key's sources."""
    groups: dict[tuple[int, Node], dict[Key, Location]] = {}
    for key, placement in placements.items():
        for rank, source in enumerate(placement.sources):
            groups.setdefault((rank, source.node), {})[key] = source
    return [(node, groups[rank, node]) for rank, node in sorted(groups)]
