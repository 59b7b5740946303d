"""Connects the state of a worker's slots to the topology cache, the clock and the application."""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextvars import ContextVar
from ipaddress import ip_address
from typing import Any

from ._cache import _BaseCache, log
from ._errors import NotOwnerError, SlotkeeperError
from ._fork import reset_after_fork
from ._hand_over import Action, Batch, HandOver, Intent
from ._probe import Probe, ProbeReply, build_refusal, build_report
from ._topology import Key, Node, Topology, Version

# How often a worker checks whether a timeout or a retry is due, and whether its topology is current.
TICK_SECONDS = 0.1
# A topology stays current for at least this many heartbeat intervals, in which the cache can leave a hung controller.
HEARTBEATS_MIN = 3
PROBE_DELAY_SECONDS = 0.05
# This outlasts the default release timeout of a cluster, and leaves time for the acquisition.
GUARD_TIMEOUT_SECONDS = 40.0
# How long a worker whose time to stop is over still waits for its jobs and releases.
QUIT_SECONDS = 15.0

Callback = Callable[[dict[int, int]], Any]
# The outermost guards of this thread or task. A task inherits them, so some may have ended.
_outer_guards: ContextVar[tuple[BaseGuard, ...]] = ContextVar("slotkeeper_guards", default=())


class BaseWorker(ABC):
    """What both workers share. Only the ways to wait and to call the application differ between them.

    `_lock` protects `_slots`. Its holder never waits, and never takes the lock of the cache.
    """

    def __init__(
        self,
        cache: _BaseCache,
        address: tuple[str, int],
        acquire: Callback | None,
        release: Callback | None,
        release_after: float | None,
    ) -> None:
        if isinstance(address, str):
            raise ValueError(f"invalid address {address!r}: expected (host, port)")
        self._current_seconds = cache._wait * HEARTBEATS_MIN
        if release_after is not None and not release_after >= self._current_seconds:
            raise ValueError(f"invalid release_after {release_after!r}: expected at least {self._current_seconds} s")
        host, port = address
        self.address = Node(_normalize_host(host), int(port))
        self._cache = cache
        self._callbacks = {Action.ACQUIRE: acquire, Action.RELEASE: release}
        self._release_after = release_after
        self._lock = threading.Lock()
        self._slots = HandOver(self.address)
        self._release_error: BaseException | None = None
        self._is_handing_over = self._is_inherited = self._has_caught_up = False
        self._is_stopping = self._has_announced_stop = self._is_quitting = False
        reset_after_fork(self)

    def find_ownership(self, key: Key) -> tuple[int, int] | None:
        """Returns the slot of a key and its ownership number, or `None` if the worker does not own that slot.

        With the hand-over, the slot must also be served. Only a guard keeps it from being released afterwards.
        """
        topology = self._read_topology()
        if topology is None:
            return None
        slot = topology.slot_of(key)
        if self._is_handing_over:
            with self._lock:
                number = self._slots.find_served(slot)
        else:
            number = topology.ownership(slot) if topology.node(slot) == self.address else None
        return (slot, number) if number else None

    def check_health(self, listed_as: str | None) -> str | None:
        """Returns why the worker cannot take slots, or `None`. Send the reason with status 503 to the probe.

        `listed_as` is the request's header `Slotkeeper-Node`. Under another address, the worker would find no slots.
        The controller does not wait for the releases of a worker that replies in this way. Prefer `answer_probe`.

        Do not call this for the platform's readiness or liveness probe. It fails on all workers while the controllers
        are down, although they keep serving their slots.
        """
        probe = Probe(listed_as, None, None)
        return self._find_mismatch(probe) or self._find_problem(probe)

    @abstractmethod
    def _launch(self, callback: Callback, batch: Batch) -> None:
        """Starts the callback without waiting for it. `_finish` must follow, unless this raises `RuntimeError`."""

    @abstractmethod
    def _wake(self) -> None:
        """Makes all waiters look at the state again. Any thread can call this, with the lock held."""

    def _start_hand_over(self) -> None:
        if self._is_inherited:
            raise SlotkeeperError(f"the worker {self.address} belongs to the parent process; create it after the fork")
        if self._is_handing_over:
            return
        with self._lock:
            if self._is_handing_over:
                return
            self._is_handing_over = True
        self._cache._watchers.add(self._update)
        self._update()
        threading.Thread(target=self._keep_time, name="slotkeeper-worker", daemon=True).start()

    def _after_fork(self) -> None:
        # The parent keeps its slots, so the child must neither serve nor release them.
        self._is_inherited = self._is_handing_over
        self._lock, self._slots = threading.Lock(), HandOver(self.address)

    def _keep_time(self) -> None:
        self._cache._catch_up()
        self._has_caught_up = True
        self._update()
        while not (self._cache._closed or self._is_quitting):
            time.sleep(TICK_SECONDS)
            with self._lock:
                is_due = self._slots.is_due(time.monotonic())
            if is_due or self._release_after is not None:
                self._update()

    def _update(self) -> None:
        # With gevent, the thread that keeps the time survives a fork.
        if self._is_inherited:
            return
        with self._lock:
            if self._is_quitting:
                intent = Intent.QUIT
            else:
                intent = Intent.SERVE if self._has_caught_up and not self._has_expired() else Intent.PAUSE
            batches = self._slots.update(self._cache._topology, intent, time.monotonic())
            self._wake()
        self._run(batches)

    def _run(self, batches: list[Batch]) -> None:
        for batch in batches:
            if (callback := self._callbacks[batch.action]) is None:
                self._finish(batch, None)
                continue
            try:
                self._launch(callback, batch)
            except RuntimeError as error:  # No thread can start, or the event loop is closed.
                self._finish(batch, error)

    def _finish(self, batch: Batch, error: BaseException | None) -> None:
        if error is not None:
            message = "the callback %s has failed for %d slots from slot %d on, in attempt %d"
            log.error(
                message, batch.action.value, len(batch.slots), min(batch.slots), batch.failures + 1, exc_info=error
            )
        with self._lock:
            if error is not None and batch.action is Action.RELEASE:
                self._release_error = error
            batches = self._slots.finish(batch, error is None, time.monotonic())
            self._wake()
        self._run(batches)

    def _is_current(self, seconds: float) -> bool:
        age = self._cache.poll_age
        return age is not None and age < seconds

    def _has_expired(self) -> bool:
        return self._release_after is not None and not self._is_current(self._release_after)

    def _read_topology(self) -> Topology | None:
        return None if self._has_expired() else self._cache._topology

    def _lacks(self, version: Version | None) -> bool:
        topology = self._slots.topology
        return version is not None and (topology is None or topology.version < version)

    def _find_mismatch(self, probe: Probe) -> str | None:
        if probe.node is not None and probe.node != str(self.address):
            return f"the address of this worker is {self.address}"
        topology = self._cache._topology
        if topology and probe.cluster_id not in (None, topology.cluster_id):
            return f"this worker belongs to another cluster, whose ID is {topology.cluster_id}"
        return None

    def _find_problem(self, probe: Probe) -> str | None:
        if self._is_stopping:
            return "the worker is stopping"
        if not self._is_current(self._current_seconds):
            # The probe shows that a controller runs. After its outage, the cache can back off for so long that the next
            # probes would fail too, and the worker would lose its slots.
            if probe.node is not None:
                self._cache._request_confirmation()
            reason = self._cache.error or "no up-to-date controller has responded"
            return f"the worker has no current topology: {reason}"
        if not self._cache.topology.ownership(0):
            return "the topology has no ownership numbers: a worker needs a cluster with the driver none"
        return None

    def _can_report(self, probe: Probe) -> bool:
        """Returns whether a delay of the reply would be of no use to the controller. Needs the lock."""
        return bool(self._find_mismatch(probe)) or not (self._lacks(probe.version) or self._slots.running_releases)

    def _reply(self, probe: Probe, error: str | None) -> ProbeReply:
        if mismatch := self._find_mismatch(probe):
            return build_refusal(mismatch)
        with self._lock:
            topology, working = self._slots.topology, self._slots.list_working()
        if self._lacks(probe.version):
            self._cache._request_confirmation()
        problem = self._find_problem(probe) or (None if error is None else str(error))
        return build_report(topology.version if topology else None, working, self._is_stopping, problem)

    def _announce_stop(self) -> None:
        def announce() -> None:
            self._cache._request_probe(self.address)
            # Until then, a plan could give the worker slots that it has not heard of.
            self._cache._catch_up()
            self._update()
            with self._lock:
                self._has_announced_stop = True
                self._wake()

        with self._lock:
            if not self._is_stopping:
                self._slots.forget_losses()
            self._is_stopping = True
        threading.Thread(target=announce, name="slotkeeper-stop", daemon=True).start()

    def _can_quit(self) -> bool:
        """Needs the lock. A worker without slots also waits for its probe, or the controller would count a failure."""
        return self._cache._closed or (self._has_announced_stop and self._slots.is_relieved())

    def _quit(self) -> None:
        def retry_releases() -> None:
            # `_keep_time` ends now, or has ended with the cache.
            while not self._slots.is_idle():
                time.sleep(TICK_SECONDS)
                self._update()

        self._is_quitting = True
        self._update()
        threading.Thread(target=retry_releases, name="slotkeeper-quit", daemon=True).start()

    def _check_saved(self) -> None:
        with self._lock:
            count, is_idle, error = self._slots.count_unsaved(), self._slots.is_idle(), self._release_error
        if count:
            causes = [] if is_idle else ["a job or a callback has not ended in time"]
            if error is not None:
                causes.append(f"the last error of release was {type(error).__name__}: {error}")
            slots = "1 slot" if count == 1 else f"{count} slots"
            message = f"the worker {self.address} has stopped without saving {slots}: {'; '.join(causes)}"
            raise SlotkeeperError(message) from error


class BaseGuard:
    """One piece of work on the slot of a key."""

    __slots__ = "_key", "_ownership", "_timeout", "_version", "_worker"

    def __init__(self, worker: BaseWorker, key: Key, version: Version | str | None, timeout: float | None) -> None:
        self._worker, self._key, self._timeout = worker, key, timeout
        self._version = Version.parse(version) if isinstance(version, str) else version
        self._ownership: tuple[int, int] | None = None

    def _try_begin(self) -> tuple[int, int] | None:
        """Returns `None` if the request must be held. Needs the worker's lock."""
        if self._ownership:
            raise SlotkeeperError("the guard is already in use; call guard() for each piece of work")
        worker, slots = self._worker, self._worker._slots
        if (topology := slots.topology) is None:
            return None
        slot = topology.slot_of(self._key)
        outer_guards = []
        for outer in _outer_guards.get():
            if ownership := outer._ownership:
                # A release waits for the outer guard, so the inner one must not wait for the release.
                if outer._worker is worker and ownership[0] == slot:
                    return self._begin(ownership)
                outer_guards.append(outer)
        if worker._lacks(self._version):
            return None
        if (number := slots.find_served(slot)) and not worker._has_expired():
            _outer_guards.set((*outer_guards, self))
            return self._begin((slot, number))
        if (owner := topology.node(slot)) != worker.address:
            raise NotOwnerError(slot, owner, topology.version)
        if slots.intent is Intent.QUIT:
            raise NotOwnerError(slot, None, topology.version)
        return None

    def _begin(self, ownership: tuple[int, int]) -> tuple[int, int]:
        self._worker._slots.begin_job(ownership[0])
        self._ownership = ownership
        return ownership

    def _end(self) -> None:
        worker = self._worker
        with worker._lock:
            ownership, self._ownership = self._ownership, None
            batches = worker._slots.end_job(ownership[0]) if ownership and not worker._is_inherited else []
        if batches:
            worker._run(batches)

    def _explain_timeout(self) -> TimeoutError:
        worker, topology = self._worker, self._worker._slots.topology
        if topology is None or worker._has_expired():
            reason = "it has no current topology"
        elif worker._lacks(self._version):
            reason = f"it has version {topology.version}, and the request needs {self._version}"
        elif not topology.ownership(0):
            reason = "its cluster does not have the driver none"
        else:
            reason = f"slot {topology.slot_of(self._key)} is still being released or acquired"
        return TimeoutError(f"the worker {worker.address} could not begin the work within {self._timeout} s: {reason}")


def _normalize_host(host: str) -> str:
    """Returns the spelling that the controller publishes."""
    try:
        return str(ip_address(host.strip("[]")))
    except ValueError:
        return host.lower()
