"""Times features through REST, the CLI, the console and the SDKs, with each driver, on clusters of several sizes.

The clusters hold no data. `make bench-migration` and `make bench-cache` time the move of keys.
"""

import argparse
import itertools
import statistics
import sys
import tempfile
import time
from collections.abc import Callable

from calls import list_offline_calls, list_reads, list_sdk_calls, list_writes
from clusters import POLICIES, Cluster
from support.processes import Processes

ROUNDS_MIN = 3
ROUNDS_MAX = 15
SECONDS_PER_FEATURE = 1.0
SIZES = [10, 400, 4000]
# Each node is a process here, and two cores cannot keep up with the gossip of many more.
REDIS_SIZES = [3, 10, 30]
GROUPS = list_writes, list_sdk_calls, list_reads, list_offline_calls


def measure(call: Callable[[], object], undo: Callable[[], object] | None) -> float:
    """Returns the median in milliseconds."""
    times: list[float] = []
    deadline = time.monotonic() + SECONDS_PER_FEATURE
    while len(times) < ROUNDS_MIN or (len(times) < ROUNDS_MAX and time.monotonic() < deadline):
        started = time.perf_counter()
        call()
        times.append(time.perf_counter() - started)
        if undo:
            undo()
    return statistics.median(times) * 1000


def report(driver: str, sizes: list[int], text: str) -> None:
    rows: dict[str, list[float]] = {}
    for size in sizes:
        with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
            cluster = Cluster(processes, driver, size)
            for name, call, undo in itertools.chain.from_iterable(group(cluster) for group in GROUPS):
                if text in name:
                    rows.setdefault(name, []).append(measure(call, undo))
                    print(f"{driver}, {size} nodes: {name}: {rows[name][-1]:.1f} ms", file=sys.stderr)
    print(f"\n| Driver `{driver}`, ms | {' | '.join(f'{size:,} nodes' for size in sizes)} | Growth |")
    print("|---|" + "--:|" * (len(sizes) + 1))
    for name, times in rows.items():
        print(f"| {name} | {' | '.join(f'{ms:,.0f}' for ms in times)} | {times[-1] / times[0]:.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", metavar="NODES")
    parser.add_argument("--drivers", nargs="+", choices=list(POLICIES), default=list(POLICIES))
    parser.add_argument("-k", default="", metavar="TEXT", help="time only the features whose names contain TEXT")
    options = parser.parse_args()
    for driver in options.drivers:
        report(driver, options.sizes or (REDIS_SIZES if driver == "redis" else SIZES), options.k)


main()
