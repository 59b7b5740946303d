"""Counts the reads that clients serve while one of three memcached servers hangs: `make bench-hung-node`."""

import itertools
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pymemcache import HashClient

from slotkeeper.memcached import MemcachedClient

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clients/python/tests"))

from fleet import Fleet, eventually

DURATION_SECONDS = 15
# The application's own work between reads. Without it, the count would mostly show the speed of the hash function.
PAUSE_SECONDS = 0.01
OPTIONS = {"timeout": 1, "connect_timeout": 1, "ignore_exc": True, "no_delay": True, "default_noreply": False}
KEYS = [f"user:{number}" for number in range(1000)]


def count_reads(client):
    """Returns the numbers of reads, hits and timeouts of one thread."""
    reads = hits = timeouts = 0
    deadline = time.monotonic() + DURATION_SECONDS
    for key in itertools.cycle(KEYS):
        started = time.monotonic()
        if started > deadline:
            return reads, hits, timeouts
        reads += 1
        hits += client.get(key) is not None
        timeouts += time.monotonic() - started >= OPTIONS["timeout"]
        time.sleep(PAUSE_SECONDS)


with tempfile.TemporaryDirectory() as directory, Fleet(Path(directory)) as fleet:
    fleet.start_controllers()
    nodes = [fleet.start_server("memcached") for _ in range(3)]
    fleet.assign(*nodes)
    cache = fleet.cache()
    eventually(lambda: cache.topology.node(0))
    # Without the controller, no failover helps our client.
    fleet.members[0].kill()
    clients = {"slotkeeper": MemcachedClient(cache, **OPTIONS), "pymemcache": HashClient(map(tuple, nodes), **OPTIONS)}
    for client in clients.values():
        client.set_many(dict.fromkeys(KEYS, b"value"))
    fleet.servers[nodes[0]].stop()
    print(f"Reading for {DURATION_SECONDS} s\nclient       reads   hits  timeouts")
    with ThreadPoolExecutor() as pool:
        for name, (reads, hits, timeouts) in zip(clients, pool.map(count_reads, clients.values()), strict=True):
            print(f"{name:10}  {reads:6}  {hits:5}  {timeouts:8}")
