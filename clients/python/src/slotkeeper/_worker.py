"""A worker of a cluster with the driver `none`, for applications that use threads."""

from __future__ import annotations

import inspect
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from socketserver import BaseServer
from typing import Any, NamedTuple, TypeVar

from ._base_worker import (
    GUARD_TIMEOUT_SECONDS,
    PROBE_DELAY_SECONDS,
    QUIT_SECONDS,
    TICK_SECONDS,
    BaseGuard,
    BaseWorker,
    Callback,
)
from ._cache import TopologyCache, log
from ._hand_over import Batch
from ._probe import Headers, ProbeReply, parse_probe
from ._relay import FindKey
from ._serve import serve_until_signal
from ._topology import Key, Topology, Version
from ._wsgi import WsgiApp, WsgiMiddleware, format_status, list_fields

_T = TypeVar("_T")


class SlotChange(NamedTuple):
    """How the slots of a `Worker` have changed. Both fields map slots to ownership numbers.

    A slot whose number has changed is in both, because another process may have owned it meanwhile. Handle `lost`
    first.
    """

    lost: dict[int, int]
    gained: dict[int, int]


class Worker(BaseWorker):
    """The slots of one process. The class is thread-safe.

    With the *hand-over*, the previous owner of a slot releases it before the next one acquires it. It is in use once
    the worker has a callback, or `guard` or `answer_probe` has been called. A forked child cannot continue it.

    After a failover or a timeout, and without the hand-over, two processes can believe that they own a slot. Only
    fencing excludes the former owner: store the highest ownership number with the data, and refuse writes with a lower
    one.

    Args:
        cache: The topology of the cluster. A `client` token is enough.
        address: The host and port of this process, written as in the topology.
        acquire: Loads the state of slots, which it gets with their ownership numbers. After an exception, it is called
            again with parts of those that the worker still wants, and `release` is not called for the others.
        release: Saves and drops the state of slots whose work has ended. After an exception, it is called again with
            parts of them. A slot that keeps failing is tried ten times, and beyond that while the controller waits.
            Then its state is lost. Each call of either callback has its own thread, and calls that run at the same
            time share no slot.
        release_after: Let go of the slots after this many seconds without a current topology, until there is one again.
            By default, the worker keeps serving while the controllers are unreachable.

    Raises:
        ValueError: `address` is no pair, or `release_after` is less than three times the cache's `wait`.
        TypeError: A callback is a coroutine function.
    """

    _cache: TopologyCache

    def __init__(
        self,
        cache: TopologyCache,
        address: tuple[str, int],
        *,
        acquire: Callable[[dict[int, int]], object] | None = None,
        release: Callable[[dict[int, int]], object] | None = None,
        release_after: float | None = None,
    ) -> None:
        if inspect.iscoroutinefunction(acquire) or inspect.iscoroutinefunction(release):
            raise TypeError("Worker cannot await a callback that is defined with async def; use AsyncWorker")
        super().__init__(cache, address, acquire, release, release_after)
        self._changed = threading.Condition(self._lock)
        if acquire is not None or release is not None:
            self._start_hand_over()

    def guard(
        self, key: Key, *, version: Version | str | None = None, timeout: float | None = GUARD_TIMEOUT_SECONDS
    ) -> AbstractContextManager[tuple[int, int]]:
        """Waits until the key's slot is served, yields it with its ownership number, and delays its release meanwhile.

        A guard is no lock: several can have the same slot. One inside another for the same slot begins at once.

        Args:
            key: The key of the request or job.
            version: The version with which another worker has forwarded the request. The guard waits for it first.
            timeout: The seconds for which the guard waits, or `None` for no limit.

        Raises:
            NotOwnerError: The worker does not own the slot.
            TimeoutError: The worker has not served the slot in time.
            ValueError: `version` is invalid.
        """
        return _Guard(self, key, version, timeout)

    def wsgi_middleware(self, app: WsgiApp, key: FindKey, *, ssl_context: ssl.SSLContext | None = None) -> WsgiApp:
        """Returns a WSGI application that runs `app` under the guard of each request, or forwards it to the owner.

        It holds and repeats a request for up to 40 s, and then replies with 503. A request that may have run is only
        repeated if its method is idempotent, and otherwise gets 502. A body above 16 MiB is not forwarded, but gets
        413. The server needs a free thread for each request that waits, and for the probe.

        Args:
            app: It finds the slot and its ownership number in `environ["slotkeeper.ownership"]`.
            key: Returns the key of a `Request`, or `None` to run `app` without a guard, as for the probe.
            ssl_context: Forward over HTTPS, with these settings. The default is plain HTTP.
        """
        return WsgiMiddleware(self, app, key, ssl_context)

    def answer_probe(self, headers: Headers, error: str | None = None) -> ProbeReply:
        """Returns the reply to the controller's probe. This can take 50 ms.

        `headers` are those of the request, in any case. `error` is the reason why a check of the application fails.

        Do not call this for the platform's readiness or liveness probe. It fails on all workers while the controllers
        are down, although they keep serving their slots.
        """
        self._start_hand_over()
        probe = parse_probe(headers)
        self._wait(lambda: self._can_report(probe), PROBE_DELAY_SECONDS)
        return self._reply(probe, error)

    def wsgi_probe(
        self, environ: dict[str, Any], start_response: Callable[[str, list[tuple[str, str]]], object]
    ) -> list[bytes]:
        """A WSGI application that replies to every request with `answer_probe`."""
        status, content_type, body = self.answer_probe(dict(list_fields(environ)))
        start_response(format_status(status), [("Content-Type", content_type), ("Content-Length", str(len(body)))])
        return [body]

    def watch(self) -> Iterator[SlotChange]:
        """Yields each change until the cache is closed. The first one has the slots that the worker already owns.

        The changes are those of the topology. They do not wait for the hand-over.
        """
        known: Topology | None = None
        before: dict[int, int] = {}
        while not self._cache._closed:
            topology = self._read_topology()
            if topology is known:
                self._wait_briefly()
                continue
            known = topology
            owned = self._list_owned(topology)
            if owned != before:
                yield SlotChange(lost=_subtract(before, owned), gained=_subtract(owned, before))
            before = owned

    def serve(self, server: BaseServer, *, stop_timeout: float = 20) -> None:
        """Runs a server, such as Werkzeug's, until SIGINT or SIGTERM, and then calls `stop`. Needs the main thread.

        Each connection gets a thread. After the stop, this serves for another 250 ms, closes the server, and waits up
        to 15 s for its requests. Further signals do not interrupt that.

        Raises:
            SlotkeeperError: As for `stop`, once the requests have ended.
        """

        def stop() -> None:
            # Python shows no lower level by default, and a person who sees nothing after Ctrl-C kills the process.
            log.warning("stopping: waiting up to %g s for other workers to take the slots", stop_timeout)
            self.stop(stop_timeout)

        serve_until_signal(server, stop)

    def stop(self, timeout: float) -> bool:
        """Fails the probe, and waits up to `timeout` seconds until other workers have the slots.

        Keep serving requests and probes meanwhile. Returns whether the slots are gone. They stay if no other worker can
        take them. With the hand-over, the worker then releases them all the same. That waits for the work in progress
        for up to another 15 s, so do not call this inside a guard or a callback.

        Raises:
            SlotkeeperError: The state of some slots was not saved, because `release` kept failing or work did not end.
        """
        if not self._is_handing_over:
            return self._stop_without_hand_over(timeout)
        self._start_hand_over()
        self._announce_stop()
        is_relieved = self._wait(self._can_quit, timeout) and self._slots.is_relieved()
        self._quit()
        self._wait(self._slots.is_idle, QUIT_SECONDS)
        self._check_saved()
        return is_relieved

    def _stop_without_hand_over(self, timeout: float) -> bool:
        self._is_stopping = True
        deadline = time.monotonic() + timeout
        while self._list_owned(self._read_topology()):
            if self._cache._closed or time.monotonic() >= deadline:
                return False
            self._wait_briefly()
        return True

    def _launch(self, callback: Callback, batch: Batch) -> None:
        def call() -> None:
            try:
                callback(batch.slots.copy())
            except BaseException as error:  # Even `SystemExit` would only end this thread, and strand its slots.
                self._finish(batch, error)
            else:
                self._finish(batch, None)

        threading.Thread(target=call, name=f"slotkeeper-{batch.action.value}", daemon=True).start()

    def _wake(self) -> None:
        self._changed.notify_all()

    def _wait(self, poll: Callable[[], _T], timeout: float | None) -> _T:
        """Calls `poll` with the lock until it returns a true value or the time is up. Returns its last result."""
        with self._lock:
            return poll() or self._changed.wait_for(poll, timeout and min(timeout, threading.TIMEOUT_MAX))

    def _after_fork(self) -> None:
        super()._after_fork()
        self._changed = threading.Condition(self._lock)

    def _list_owned(self, topology: Topology | None) -> dict[int, int]:
        return {} if topology is None else topology.list_owned(self.address)

    def _wait_briefly(self) -> None:
        cached = self._cache._topology
        self._cache.wait_for_change(cached.version if cached else Version(0, 0), TICK_SECONDS)


class _Guard(BaseGuard):
    __slots__ = ()
    _worker: Worker

    def __enter__(self) -> tuple[int, int]:
        self._worker._start_hand_over()
        if ownership := self._worker._wait(self._try_begin, self._timeout):
            return ownership
        raise self._explain_timeout()

    def __exit__(self, *_: object) -> None:
        self._end()


def _subtract(numbers: dict[int, int], others: dict[int, int]) -> dict[int, int]:
    return {slot: ownership for slot, ownership in numbers.items() if others.get(slot) != ownership}
