"""The server in which the conformance programs keep the state of their slots. See clients/conformance/README.md."""

import json
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple


class Server(ThreadingHTTPServer):
    """Serves `handler` on loopback in the background, until it is closed."""

    request_queue_size = 256

    def __init__(self, handler):
        super().__init__(("127.0.0.1", 0), handler)
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self):
        self.shutdown()
        self.socket.close()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        # Tests kill the programs at any time.
        with suppress(ConnectionError):
            super().handle()

    def read_body(self):
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body

    def reply(self, status, body=b"", headers=()):
        self.send_response(status)
        for name, value in [*headers, ("Content-Length", len(body))]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class RefusalError(Exception):
    """Makes a callback fail."""


class Store(Server):
    """A subclass has `acquire(worker, ranges)`, which returns the states, and `release(worker, ranges, states)`."""

    def __init__(self):
        super().__init__(StoreHandler)
        self.url = f"http://{self.address}"


class StoreHandler(Handler):
    def do_POST(self):
        arguments = json.loads(self.read_body())
        try:
            states = {"/acquire": self.server.acquire, "/release": self.server.release}[self.path](**arguments)
        except RefusalError:
            self.reply(500)
        else:
            self.reply(200, json.dumps({"states": states or {}}).encode(), [("Content-Type", "application/json")])


class Call(NamedTuple):
    """A callback that has succeeded. `numbers` maps its slots to their ownership numbers."""

    action: str
    worker: str
    numbers: dict
    start: float
    end: float


class MemoryStore(Store):
    """Records each callback. `before(action, worker)` runs first, so that a test can delay or refuse it.

    A callback fails if it has one of the slots in `poisoned[action]`.
    """

    def __init__(self):
        super().__init__()
        self.states, self.calls = {}, []
        self.before = lambda action, worker: None
        self.poisoned = {"acquire": set(), "release": set()}

    def record(self, action, worker, ranges):
        start = time.monotonic()
        self.before(action, worker)
        numbers = {slot: number for first, last, number in ranges for slot in range(first, last + 1)}
        if not self.poisoned[action].isdisjoint(numbers):
            raise RefusalError
        self.calls.append(Call(action, worker, numbers, start, time.monotonic()))
        return numbers

    def acquire(self, worker, ranges):
        numbers = self.record("acquire", worker, ranges)
        return {slot: state for slot, state in list(self.states.items()) if int(slot) in numbers}

    def release(self, worker, ranges, states):
        self.record("release", worker, ranges)
        self.states.update(states)

    def list_held(self, worker):
        """Returns the slots of `worker` with their numbers, and checks that its callbacks alternate for each slot."""
        held = {}
        for call in [call for call in self.calls if call.worker == worker]:
            if call.action == "acquire":
                assert held.keys().isdisjoint(call.numbers), f"{worker} has acquired slots twice"
                held |= call.numbers
            else:
                assert call.numbers.items() <= held.items(), f"{worker} has released slots that it did not hold"
                held = {slot: number for slot, number in held.items() if slot not in call.numbers}
        return held

    def find_call(self, action, worker, slot):
        """Returns the latest such callback that had `slot`, or `None`."""
        calls = [call for call in self.calls if call[:2] == (action, worker) and slot in call.numbers]
        return calls[-1] if calls else None
