"""Runs the steps of a `Relay` as ASGI middleware."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from ._errors import NotOwnerError
from ._peer import Exchange
from ._relay import (
    BODY_INCOMPLETE,
    BODY_MAX_BYTES,
    BODY_TOO_LARGE,
    OWNERSHIP_ITEM,
    PATH_CHARACTERS,
    Enter,
    Fields,
    FindKey,
    Head,
    PassOn,
    Relay,
    Reply,
    Send,
    describe,
)

if TYPE_CHECKING:
    from ._async_worker import AsyncWorker

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Respond = Callable[[Message], Awaitable[None]]
AsgiApp = Callable[[Message, Receive, Respond], Awaitable[None]]


class AsgiMiddleware:
    def __init__(
        self, worker: AsyncWorker, app: AsgiApp, find_key: FindKey, ssl_context: ssl.SSLContext | None
    ) -> None:
        self._worker, self._app, self._find_key, self._ssl_context = worker, app, find_key, ssl_context

    async def __call__(self, scope: Message, receive: Receive, send: Respond) -> None:
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        head = Head(scope["method"], _find_target(scope), list_fields(scope))
        if (key := self._find_key(describe(head, scope["path"]))) is None:
            return await self._app(scope, receive, send)
        relay = Relay(head, time.monotonic())
        step: Enter | Send | Reply | None = relay.begin()
        body: bytes | Reply | None = None
        while isinstance(step, Enter):
            if step.delay:
                await asyncio.sleep(step.delay)
            async with AsyncExitStack() as stack:
                try:
                    guard = self._worker.guard(key, version=step.version, timeout=step.timeout)
                    ownership = await stack.enter_async_context(guard)
                except (NotOwnerError, TimeoutError) as error:
                    body = await _read_body(receive) if body is None else body
                    step = relay.after_guard(error, body)
                else:
                    receive = _replay(body, receive) if isinstance(body, bytes) else receive
                    return await self._app({**scope, OWNERSHIP_ITEM: ownership}, receive, send)
            if isinstance(step, Send):
                step = await self._forward(relay, step, receive, send)
        if isinstance(step, Reply):
            await start_response(send, step.status, step.fields)
            await send({"type": "http.response.body", "body": step.body})

    async def _forward(self, relay: Relay, request: Send, receive: Receive, send: Respond) -> Enter | Reply | None:
        """Returns `None` if the owner's response has been passed on."""
        loop, exchange = asyncio.get_running_loop(), Exchange(request, self._ssl_context)
        # Slow owners would use up the few threads of the loop's own executor.
        thread = ThreadPoolExecutor(1, "slotkeeper-forward")
        # Only a disconnect follows the body. Without this, an endless response would outlive its client.
        disconnect: asyncio.Future[Any] = asyncio.ensure_future(receive())
        try:
            step = relay.after_send(await loop.run_in_executor(thread, exchange.send), time.monotonic())
            if not isinstance(step, PassOn):
                return step
            await start_response(send, step.status, step.fields)
            while True:
                reading = loop.run_in_executor(thread, exchange.read)
                await asyncio.wait([reading, disconnect], return_when=asyncio.FIRST_COMPLETED)
                if disconnect.done():
                    reading.cancel()
                    return None
                chunk = reading.result()
                await send({"type": "http.response.body", "body": chunk, "more_body": bool(chunk)})
                if not chunk:
                    return None
        finally:
            disconnect.cancel()
            exchange.interrupt()
            thread.submit(exchange.close)
            thread.shutdown(wait=False)


def list_fields(scope: Mapping[str, Any]) -> Fields:
    return [(name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in scope["headers"]]


async def start_response(send: Callable[[dict[str, Any]], Awaitable[object]], status: int, fields: Fields) -> None:
    headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in fields]
    await send({"type": "http.response.start", "status": status, "headers": headers})


def _find_target(scope: Message) -> str:
    path: bytes = scope.get("raw_path") or quote(scope["path"], safe=PATH_CHARACTERS).encode()
    query: bytes = scope.get("query_string", b"")
    return (path + b"?" + query if query else path).decode("latin-1")


async def _read_body(receive: Receive) -> bytes | Reply:
    body = bytearray()
    while (message := await receive())["type"] == "http.request":
        body += message.get("body", b"")
        if len(body) > BODY_MAX_BYTES:
            return BODY_TOO_LARGE
        if not message.get("more_body"):
            return bytes(body)
    return BODY_INCOMPLETE


def _replay(body: bytes, receive: Receive) -> Receive:
    messages: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]

    async def receive_again() -> Message:
        return messages.pop() if messages else await receive()

    return receive_again
