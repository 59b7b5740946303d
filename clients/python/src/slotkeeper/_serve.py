"""Runs a server of `socketserver` from the start of a worker to its exit."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from socketserver import BaseServer
from typing import Any

from ._base_worker import QUIT_SECONDS
from ._cache import log

# Clients and proxies need this time to learn that a stopped worker has no slots.
LINGER_SECONDS = 0.25
# How soon a signal and the shutdown are noticed.
POLL_SECONDS = 0.05


def serve_until_signal(server: BaseServer, stop: Callable[[], object]) -> None:
    connections = _Connections(server)
    server.process_request = connections.start  # type: ignore[method-assign]
    signals: list[int] = []
    with ExitStack() as steps:
        for number in signal.SIGINT, signal.SIGTERM:
            previous = signal.signal(number, lambda received, _: signals.append(received))
            steps.callback(signal.signal, number, previous)
        threading.Thread(target=server.serve_forever, args=[POLL_SECONDS], daemon=True).start()
        # These run from the last to the first, also if the stop fails.
        steps.callback(connections.finish)
        steps.callback(server.server_close)
        steps.callback(server.shutdown)
        steps.callback(time.sleep, LINGER_SECONDS)
        # A signal can reach any thread, and would then not end a wait without a time limit.
        while not signals:
            time.sleep(POLL_SECONDS)
        stop()


class _Connections:
    """Gives each connection a thread. A threading server waits for its own either not at all or without a limit."""

    def __init__(self, server: BaseServer) -> None:
        self._server, self._count, self._changed = server, 0, threading.Condition()

    def start(self, request: Any, client_address: Any) -> None:
        with self._changed:
            threading.Thread(target=self._handle, args=[request, client_address], daemon=True).start()
            self._count += 1

    def finish(self) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: not self._count, QUIT_SECONDS):
                log.warning("cutting off the connections that are still open after %g s: %d", QUIT_SECONDS, self._count)

    def _handle(self, request: Any, client_address: Any) -> None:
        try:
            self._server.finish_request(request, client_address)
        except Exception:
            self._server.handle_error(request, client_address)
        finally:
            self._server.shutdown_request(request)
            with self._changed:
                self._count -= 1
                self._changed.notify()
