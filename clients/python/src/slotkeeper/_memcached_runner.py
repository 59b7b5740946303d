"""Runs a memcached command until its result holds under the newest topology in use. See `_markers`."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from ._errors import NoRouteError
from ._markers import ATTEMPTS_MAX, Attempt, Fate, Markers, OvertakenError
from ._memcached_server import Link, Server
from ._memcached_store import Placements, Store, finish
from ._topology import Key, Node, ServerKind

# The errors of a command as a whole. `Markers` raises `ConnectionError`.
ROUTING_ERRORS = NoRouteError, ConnectionError
_REPEAT = object()


@dataclass
class Runner:
    markers: Markers
    server: Callable[[Node], Server]
    locate: Callable[[Iterable[Key], Store], Placements]
    check_key: Callable[[Key], bytes]
    """Returns a key with its prefix. An invalid key raises an error, even if no topology can be used."""
    timeout_seconds: float

    def repeat(
        self,
        keys: Iterable[Key],
        command: Callable[[Store, Placements], object],
        lock_wait_seconds: float,
        writes: bool = True,
    ) -> dict[Key, Exception]:
        """Runs a command that is safe to repeat, and repeats it for the keys that have moved. Returns their errors."""
        due, errors = list(keys), dict[Key, Exception]()
        ran: tuple[Attempt, Placements] | None = None
        try:
            for _ in range(ATTEMPTS_MAX):
                store = self._create_store(lock_wait_seconds)
                placements = self.locate(due, store)
                if ran:
                    placements = self._keep_moved(store, placements, *ran, writes)
                    errors = {key: error for key, error in errors.items() if key not in placements}
                try:
                    command(store, placements)
                    ran = store.attempt, placements
                    errors |= store.errors
                except OvertakenError:
                    ran = None
                if self._confirm(store.attempt) or (ran and not placements):
                    return errors
                due = list(placements) if ran else [*placements, *store.errors]
            return errors | {key: self.markers.describe_loss(key) for key in due}
        except ROUTING_ERRORS as error:
            for key in due:
                self.check_key(key)
            return errors | dict.fromkeys(due, error)

    def _keep_moved(
        self, store: Store, placements: Placements, attempt: Attempt, former: Placements, writes: bool
    ) -> Placements:
        """Returns those of `placements` for which the command of an outdated `attempt` must be repeated."""
        topology = store.attempt.topology
        fates = {key: attempt.find_fate(former[key], topology, new) for key, new in placements.items()}
        if writes:
            self._await_moves(store, [key for key, fate in fates.items() if fate is not Fate.KEPT])
        moved = [key for key, fate in fates.items() if fate is not Fate.KEPT or placements[key] != former[key]]
        return {key: placements[key] for key in moved if key not in store.errors}

    def _await_moves(self, store: Store, keys: list[Key]) -> None:
        """Waits for the moves in flight, which may have read their values before an outdated write."""
        topology = store.attempt.topology
        store.await_moves({key: topology._locate_lock(self.check_key(key), ServerKind.MEMCACHED) for key in keys})

    def update(self, key: Key, command: Callable[[Link, bytes], Any], may_repeat: bool) -> tuple[Any, list[Exception]]:
        """Runs a command that depends on the value. Returns its result and its errors."""
        result = None
        try:
            for _ in range(ATTEMPTS_MAX):
                store = self._create_store(self.timeout_seconds)
                result = self._try_update(store, key, command, may_repeat)
                if result is not _REPEAT:
                    break
            else:
                store.errors[key] = self.markers.describe_loss(key)
            errors = list(store.errors.values())
        except ROUTING_ERRORS as error:
            self.check_key(key)
            errors = [error]
        return result, errors

    def _try_update(self, store: Store, key: Key, command: Callable[[Link, bytes], Any], may_repeat: bool) -> Any:
        """Runs a command that depends on the value. Returns `_REPEAT` if it was outdated and can run again."""
        placement = self.locate([key], store).get(key)
        try:
            result, used = store.update(key, placement, command) if placement else (None, None)
        except OvertakenError:
            self._confirm(store.attempt)
            return _REPEAT
        if used is None:
            return result
        if not store.attempt.is_outdated:
            store.spread(key, used)
        if self._confirm(store.attempt):
            return result
        if (may_repeat or result is None or result is False) and not store.errors:
            return _REPEAT
        latest = self._create_store(self.timeout_seconds)
        if new := self.locate([key], latest).get(key):
            fate = store.attempt.find_fate(used, latest.attempt.topology, new)
            if fate is Fate.KEPT:
                latest.spread(key, new._replace(copies=tuple(dict.fromkeys([used.copies[0], *new.copies]))))
            else:
                # A write on the previous owner holds unless the key has left it.
                self._await_moves(latest, [key])
                if fate is Fate.MOVED or latest.read({key: new}) or latest.attempt.is_outdated:
                    latest.errors[key] = self.markers.describe_loss(key)
        store.errors |= latest.errors
        return result

    def _create_store(self, lock_wait_seconds: float) -> Store:
        return Store(self.server, self.markers, finish(self.markers.begin()), lock_wait_seconds)

    def _confirm(self, attempt: Attempt) -> bool:
        return not self.markers.needs_confirmation(attempt) or finish(self.markers.confirm(attempt))
