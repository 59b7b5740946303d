"""A worker of a cluster with the driver `none`, for applications that use asyncio."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import Context
from typing import Any, TypeVar

from ._asgi import AsgiApp, AsgiMiddleware, list_fields, start_response
from ._base_worker import GUARD_TIMEOUT_SECONDS, PROBE_DELAY_SECONDS, QUIT_SECONDS, BaseGuard, BaseWorker, Callback
from ._cache import AsyncTopologyCache, TopologyCache
from ._errors import SlotkeeperError
from ._hand_over import Batch
from ._probe import Headers, ProbeReply, parse_probe
from ._relay import FindKey
from ._topology import Key, Version

_T = TypeVar("_T")


class AsyncWorker(BaseWorker):
    """A `Worker` for asyncio, with the same arguments. It always uses the hand-over, and has no `watch`.

    Each call of a callback is a task on the worker's event loop. That is the loop in which the worker is created.
    If none is running then, the worker starts in the loop of its first guard or probe.

    Attributes:
        asgi_probe: An ASGI application that replies to every HTTP request with `answer_probe`.
    """

    def __init__(
        self,
        cache: AsyncTopologyCache | TopologyCache,
        address: tuple[str, int],
        *,
        acquire: Callable[[dict[int, int]], Awaitable[object]] | None = None,
        release: Callable[[dict[int, int]], Awaitable[object]] | None = None,
        release_after: float | None = None,
    ) -> None:
        super().__init__(cache, address, acquire, release, release_after)
        self.asgi_probe = _AsgiProbe(self)
        self._loop: asyncio.AbstractEventLoop | None = None
        # A dictionary keeps the held requests in their order.
        self._waiters: dict[asyncio.Event, None] = {}
        # The loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()
        with suppress(RuntimeError):
            self._loop = asyncio.get_running_loop()
        if self._loop:
            self._start_hand_over()

    def find_ownership(self, key: Key) -> tuple[int, int] | None:
        """Returns the slot of a key and its ownership number, or `None` if the worker does not serve that slot."""
        return super().find_ownership(key) if self._is_handing_over else None

    def guard(
        self, key: Key, *, version: Version | str | None = None, timeout: float | None = GUARD_TIMEOUT_SECONDS
    ) -> AbstractAsyncContextManager[tuple[int, int]]:
        """Like `Worker.guard`, for `async with`. A task can be cancelled while it waits or works.

        A task that is created inside a guard counts as being inside it, until that guard ends.
        """
        return _AsyncGuard(self, key, version, timeout)

    def asgi_middleware(self, app: AsgiApp, key: FindKey, *, ssl_context: ssl.SSLContext | None = None) -> AsgiApp:
        """Like `Worker.wsgi_middleware`, for ASGI. `app` finds the slot in `scope["slotkeeper.ownership"]`.

        Other scopes than `http`, such as WebSockets, reach `app` without a guard.
        """
        return AsgiMiddleware(self, app, key, ssl_context)

    async def answer_probe(self, headers: Headers, error: str | None = None) -> ProbeReply:
        """Like `Worker.answer_probe`."""
        probe = parse_probe(headers)
        await self._wait(lambda: self._can_report(probe), PROBE_DELAY_SECONDS)
        return self._reply(probe, error)

    async def stop(self, timeout: float) -> bool:
        """Like `Worker.stop`. After a cancellation, the worker is still stopping, and this can be called again."""
        self._join_loop()
        self._announce_stop()
        is_relieved = await self._wait(self._can_quit, timeout) and self._slots.is_relieved()
        self._quit()
        await self._wait(self._slots.is_idle, QUIT_SECONDS)
        self._check_saved()
        return is_relieved

    def _join_loop(self) -> asyncio.AbstractEventLoop:
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        if loop is not self._loop:
            raise SlotkeeperError(f"the worker {self.address} belongs to another event loop")
        self._start_hand_over()
        return loop

    def _launch(self, callback: Callback, batch: Batch) -> None:
        async def call() -> None:
            await callback(batch.slots.copy())

        def start() -> None:
            task = asyncio.create_task(call(), name=f"slotkeeper-{batch.action.value}")
            self._tasks.add(task)
            task.add_done_callback(finish)

        def finish(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._finish(batch, asyncio.CancelledError() if task.cancelled() else task.exception())

        self._call_soon(start)

    def _wake(self) -> None:
        def wake_all() -> None:
            for waiter in self._waiters:
                waiter.set()

        # Nobody waits in a closed loop.
        with suppress(RuntimeError):
            self._call_soon(wake_all)

    def _call_soon(self, function: Callable[[], None]) -> None:
        assert self._loop, "the hand-over starts in a loop"
        # A callback must not inherit the context variables of the request that has happened to start it.
        self._loop.call_soon_threadsafe(function, context=Context())

    async def _wait(self, poll: Callable[[], _T], timeout: float | None) -> _T:
        """Like `Worker._wait`. Nothing is awaited after the last `poll`, so a cancellation cannot lose its result."""
        loop = self._join_loop()
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        while True:
            with self._lock:
                result = poll()
            if result or (remaining := deadline - time.monotonic()) <= 0:
                return result
            waiter = asyncio.Event()
            self._waiters[waiter] = None
            timer = loop.call_later(remaining, waiter.set)
            try:
                await waiter.wait()
            finally:
                timer.cancel()
                del self._waiters[waiter]


class _AsyncGuard(BaseGuard):
    __slots__ = ()
    _worker: AsyncWorker

    async def __aenter__(self) -> tuple[int, int]:
        if ownership := await self._worker._wait(self._try_begin, self._timeout):
            return ownership
        raise self._explain_timeout()

    async def __aexit__(self, *_: object) -> None:
        self._end()


class _AsgiProbe:
    """This is no method of the worker, because routers take a method for a handler of their own kind."""

    def __init__(self, worker: AsyncWorker) -> None:
        self._worker = worker

    async def __call__(
        self, scope: Mapping[str, Any], receive: object, send: Callable[[dict[str, Any]], Awaitable[object]]
    ) -> None:
        if scope["type"] != "http":
            raise ValueError(f"the probe cannot handle the ASGI scope {scope['type']!r}: expected 'http'")
        status, content_type, body = await self._worker.answer_probe(dict(list_fields(scope)))
        await start_response(send, status, [("content-type", content_type), ("content-length", str(len(body)))])
        await send({"type": "http.response.body", "body": body})
