#!/usr/bin/env python3
"""Measures for how long examples/kv accepts no write to a key, in a move of its slot and after its primary's death.

The cluster has three controllers, one replica per shard and the default probes. A pause is the time between two
acknowledged writes of a client that writes one key without rest, so it includes one ordinary write.
"""

import http.client
import itertools
import math
import random
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/service"))

from deployment import NETWORK_ERRORS, Deployment, eventually, find_slot, list_nodes, owns, send

KEY = "measured"
VALUE = bytes(1000)
KEYS_PER_MOVE = 2000
MOVES = 100
DEATHS = 5


def write(kv, times, stop):
    for address in itertools.cycle(kv.nodes):
        with closing(http.client.HTTPConnection(address, timeout=1)) as connection, suppress(*NETWORK_ERRORS):
            while not stop.is_set():
                connection.request("PUT", f"/keys/{KEY}", VALUE)
                response = connection.getresponse()
                response.read()
                if response.status >= 300:
                    break
                times.append(time.monotonic())
        if stop.wait(0.001):
            return


def take_pauses(times):
    """Returns the pauses since the last call, once the client has written again."""
    count = len(times) + 5
    eventually(lambda: len(times) >= count)
    pauses = [later - earlier for earlier, later in itertools.pairwise(times[:count])]
    del times[: count - 1]
    return pauses


def report(title, pauses, ordinary):
    pauses = sorted(pauses)
    p50, p99, longest = (pauses[math.ceil(share * len(pauses)) - 1] * 1000 for share in (0.5, 0.99, 1))
    ratio = p50 / 1000 / sorted(ordinary)[len(ordinary) // 2]
    print(f"{title:18} n {len(pauses):5}  p50 {p50:6.1f} ms ({ratio:.0f}x)  p99 {p99:6.1f} ms  max {longest:6.1f} ms")


def measure(kv, times):
    def find_primary(is_owner):
        return next(list_nodes(shard)[0] for shard in kv.read_shards() if owns(shard, KEY) == is_owner)

    owner, first = find_primary(True), find_slot(KEY) // 64 * 64
    keys = (key for key in map(str, itertools.count()) if first <= find_slot(key) < first + 64)
    for key in itertools.islice(keys, KEYS_PER_MOVE):
        assert send(owner, "PUT", f"/keys/{key}", VALUE)[0] == 204
    take_pauses(times)
    time.sleep(3)
    ordinary, moves, deaths = take_pauses(times), [], []
    report("Ordinary write", ordinary, ordinary)
    for _ in range(MOVES):
        kv.finish(kv.request(move_slots={"ranges": [[first, first + 63]], "to": find_primary(False)}))
        moves.append(max(take_pauses(times)))
    report("Move", moves, ordinary)
    for _ in range(DEATHS):
        time.sleep(random.random())
        node = kv.nodes[find_primary(True)]
        node.kill()
        deaths.append(max(take_pauses(times)))
        node.start()
        kv.wait_for_replicas()
    report("Death of a primary", deaths, ordinary)


def main():
    times, stop = [], threading.Event()
    with tempfile.TemporaryDirectory() as directory, Deployment(directory, has_links=False) as kv:
        kv.start(health={"recovery": "500ms"}, slots_per_move=64)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(write, kv, times, stop)
            try:
                measure(kv, times)
            finally:
                stop.set()


if __name__ == "__main__":
    main()
