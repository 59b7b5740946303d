"""Clients that record their operations, and a check that each key behaves like one register."""

import http.client
import itertools
import math
import random
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import NamedTuple
from urllib.parse import quote, urlsplit

from deployment import NETWORK_ERRORS, eventually

HOT_KEYS = [f"hot-{number}" for number in range(32)]
# One slot needs several pages.
COLD_KEYS = [f"{tag}cold-{number}" for tag in ("", "{hot-0}") for number in range(300)]


class Operation(NamedTuple):
    """A missing key has the empty value. A write that is in doubt never ends, and has found nothing."""

    start: float
    end: float
    found: str | None
    left: str


class NotLinearizableError(AssertionError):
    pass


def is_linearizable(operations):
    """Searches for a valid order, as in Wing and Gong, "Testing and Verifying Concurrent Objects" (1993)."""
    known = sorted(operation for operation in operations if operation.end < math.inf)
    doubtful = sorted(operation for operation in operations if operation.end == math.inf)
    # A state has the first operation not yet considered, the open ones before it, the unused doubts and the value.
    pending, seen = [(0, frozenset(), frozenset(doubtful), "")], set()
    while pending:
        if (state := pending.pop()) in seen:
            continue
        seen.add(state)
        index, ready, unused, value = state
        deadline = min((operation.end for operation in ready), default=math.inf)
        while index < len(known) and known[index].start <= deadline:
            ready, deadline = ready | {known[index]}, min(deadline, known[index].end)
            index += 1
        if not ready:
            return True
        for operation in ready:
            causes = [write for write in unused if write.left == operation.found and write.start <= deadline]
            if operation.found == value:
                pending.append((index, ready - {operation}, unused, operation.left))
            elif causes:
                pending.append((index, ready - {operation}, unused - {min(causes)}, operation.left))
    return False


class Clients:
    def __init__(self, deployment):
        self.deployment, self.histories, self.numbers = deployment, defaultdict(list), itertools.count()

    def attempt(self, address, method, key, timeout=3):
        """Sends one request and follows one redirect. Returns the operation if it was acknowledged."""
        value = f"value-{next(self.numbers)}" if method == "PUT" else ""
        for _ in range(2):
            start, status = time.monotonic(), 504
            try:
                with closing(http.client.HTTPConnection(address, timeout=timeout)) as connection:
                    connection.request(method, f"/keys/{quote(key)}", value.encode())
                    response = connection.getresponse()
                    found, status = response.read().decode(), response.status
            except ConnectionRefusedError:
                return None
            except NETWORK_ERRORS:
                pass
            if status != 307:
                break
            address = urlsplit(response.headers["Location"]).netloc
        assert status in (200, 204, 307, 503, 504), status
        if status == 504 and method != "GET":
            self.histories[key].append(Operation(start, math.inf, None, value))
        if status >= 300:
            return None
        operation = Operation(start, time.monotonic(), found, found if method == "GET" else value)
        self.histories[key].append(operation)
        return operation

    def complete(self, method, keys):
        """Repeats a request for each key until it is acknowledged. Returns the values afterwards."""

        def repeat(key):
            def poll():
                nodes = [address for address, node in self.deployment.nodes.items() if node.child.poll() is None]
                return self.attempt(random.choice(nodes), method, key)

            return key, eventually(poll, f"{method} of {key}").left

        with ThreadPoolExecutor(8) as pool:
            return dict(pool.map(repeat, keys))

    @contextmanager
    def running(self, seed=0, count=6, pause=0.04):
        """Reads, writes and deletes on any node, as clients with topologies of any age would."""
        stop = threading.Event()

        def run(rng):
            while not stop.wait(rng.uniform(0, 2 * pause)):
                method = rng.choice(["GET", "GET", "PUT", "PUT", "PUT", "DELETE"])
                self.attempt(rng.choice(list(self.deployment.nodes)), method, rng.choice(HOT_KEYS), timeout=0.5)

        with ThreadPoolExecutor(count) as pool:
            runs = pool.map(run, [random.Random(f"{seed} {number}") for number in range(count)])
            try:
                yield
            finally:
                stop.set()
            list(runs)

    def check(self):
        """Checks the histories and the stores. Returns the number of acknowledged operations."""
        self.check_histories()
        values = self.complete("GET", list(self.histories))
        self.check_histories()
        self.deployment.check_stores(values)
        return sum(operation.end < math.inf for history in self.histories.values() for operation in history)

    def check_histories(self):
        for key, history in self.histories.items():
            if not is_linearizable(history):
                (self.deployment.directory / "history.log").write_text("\n".join(map(str, history)))
                raise NotLinearizableError(f"the history of {key} is not linearizable")
