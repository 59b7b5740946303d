"""Measures a scale-out from three to four memcached servers that hold a million idle values of 200 bytes.

Run it with `make bench-cache`. The cluster has the default settings. pymemcache's rendezvous hashing gets the same
values and the same fourth server afterwards. One client reads other keys during the move, to show what it suffers.
"""

import functools
import random
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

from pymemcache import HashClient
from pymemcache.client.rendezvous import RendezvousHash

from fleet import Fleet
from slotkeeper.memcached import MemcachedClient

VALUES = 1_000_000
VALUE = bytes(200)
BATCH_KEYS = 2000
BUSY_KEYS = 1000
READ_INTERVAL_SECONDS = 0.002
OPTIONS = {"timeout": 60, "no_delay": True, "default_noreply": False}


class MemoizedRendezvousHash(RendezvousHash):
    """pymemcache's default hasher. Memoizing its hash function saves CPU time and does not change the placement."""

    def __init__(self):
        super().__init__()
        self.hash_function = functools.cache(self.hash_function)


def list_batches():
    for start in range(0, VALUES, BATCH_KEYS):
        yield [f"session:{number}" for number in range(start, start + BATCH_KEYS)]


def write_values(client):
    for keys in list_batches():
        client.set_many(dict.fromkeys(keys, VALUE), 3600)


def count_misses(client):
    return sum(len(keys) - len(client.get_many(keys)) for keys in list_batches())


def read_memory_mib(process, field):
    """Returns a figure of /proc/PID/status, such as `VmRSS`."""
    lines = Path(f"/proc/{process.child.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:")) / 1024


def time_reads(cache, is_done):
    """Returns the latencies of reads in milliseconds, until `is_done` is set."""
    latencies = []
    with closing(MemcachedClient(cache, **OPTIONS)) as client:
        client.set_many({f"busy:{number}": VALUE for number in range(BUSY_KEYS)})
        while not is_done.wait(READ_INTERVAL_SECONDS):
            started = time.perf_counter()
            assert client.get(f"busy:{random.randrange(BUSY_KEYS)}") == VALUE
            latencies.append(1000 * (time.perf_counter() - started))
    return latencies


def measure_latency(cache, work):
    """Returns the result of `work`, and a description of the reads meanwhile."""
    is_done = Event()
    with ThreadPoolExecutor(1) as pool:
        reads = pool.submit(time_reads, cache, is_done)
        try:
            result = work()
        finally:
            is_done.set()
    latencies = reads.result()
    return result, f"p99 {statistics.quantiles(latencies, n=100)[-1]:.1f} ms, at most {max(latencies):.0f} ms"


def measure_slotkeeper(fleet, nodes, added):
    """Prints the cost of the scale-out, and returns its misses."""
    fleet.start_controllers()
    fleet.assign(*nodes)
    fleet.configure("--probe=auto", "--overlap=5m", "--approvals=0")
    cache = fleet.cache()
    fleet.catch_up(cache)
    client = fleet.enter_context(closing(MemcachedClient(cache, **OPTIONS)))
    write_values(client)
    _, usual = measure_latency(cache, lambda: time.sleep(10))

    [leader] = fleet.members
    memory_before_mib = read_memory_mib(leader, "VmRSS")
    # This resets the peak that the kernel has recorded.
    Path(f"/proc/{leader.child.pid}/clear_refs").write_text("5")
    started = time.monotonic()
    _, during = measure_latency(cache, lambda: fleet.cli("apply", "--add", added))
    seconds = time.monotonic() - started
    growth_mib = read_memory_mib(leader, "VmHWM") - memory_before_mib

    moved = fleet.cli("rollout", "show")["progress"]["keys_moved"]
    print(f"The scale-out moved {moved:,} values in {seconds:.0f} s, with the wait of 12 s (target: at most 60 s).")
    print(f"The leader's memory grew by {growth_mib:.0f} MiB (target: at most 100 MiB).")
    print(f"Reads before: {usual}. Reads during the scale-out: {during}.")
    fleet.catch_up(cache)
    return count_misses(client)


def measure_pymemcache(nodes, added):
    with closing(HashClient([*nodes, added], **OPTIONS)) as cleaner:
        cleaner.flush_all()
    with closing(HashClient(nodes, hasher=MemoizedRendezvousHash, **OPTIONS)) as client:
        write_values(client)
        client.add_server(added)
        return count_misses(client)


def main():
    with tempfile.TemporaryDirectory() as directory, Fleet(directory) as fleet:
        *nodes, added = (fleet.start_server("memcached", "-m", "512") for _ in range(4))
        misses = measure_slotkeeper(fleet, nodes, added)
        baseline = measure_pymemcache(nodes, added)
    print(f"Misses: {misses:,} against {baseline:,} with pymemcache, or {misses / baseline:.2%} (target: at most 1%).")


if __name__ == "__main__":
    main()
