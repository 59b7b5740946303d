"""Measures origin load while ten memcached servers become eleven, and while one dies. Run it with `make demo-cache`.

Four read-through clients receive the same requests at a fixed rate. They share the servers but use separate key
prefixes. The caches start warm and values do not expire, so a topology change causes every origin request.
"""

import csv
import functools
import itertools
import random
import signal
import sys
import tempfile
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from matplotlib import rcParams
from matplotlib.figure import Figure
from pymemcache import HashClient, MemcacheError
from pymemcache.client.rendezvous import RendezvousHash

from fleet import Fleet, eventually
from slotkeeper.memcached import MemcachedClient

KEYS = 10_000
ZIPF_EXPONENT = 0.99  # The default of YCSB.
RATE = 2000  # Reads per second and client.
BATCH = 400  # Reads per multi-get. Batching saves CPU time and does not change which reads miss.
# Times are in seconds.
ADD_AT, KILL_AT, END_AT = 5, 70, 90
OVERLAP = 30

MODULO = "hash mod n"
CONSISTENT = "consistent hashing (pymemcache)"
PACED = "slotkeeper"
PREVIOUS = "slotkeeper, previous-owner reads"
COLORS = {MODULO: "#999999", CONSISTENT: "#d55e00", PACED: "#56b4e9", PREVIOUS: "#004c8c"}


class ModuloHash(RendezvousHash):
    def get_node(self, key):
        return self.nodes[zlib.crc32(key.encode()) % len(self.nodes)]


class MemoizedRendezvousHash(RendezvousHash):
    """pymemcache's default hasher. Memoizing its hash function saves CPU time and does not change the placement."""

    def __init__(self):
        super().__init__()
        self.hash_function = functools.cache(self.hash_function)


def time_failover(cache, node, killed_at):
    """Returns the seconds from `killed_at` until the clients' topology routes no slot to `node`."""
    eventually(lambda: node not in map(cache.topology.node, range(16384)))
    return time.monotonic() - killed_at


def cache_key(client_index, rank):
    # The hash tag gives a key the same slot in both slotkeeper clients.
    return f"{client_index}:{{{rank}}}"


def read_through(client, keys):
    """Returns how many of the reads reached the origin."""
    cached, origin_requests = set(client.get_many(set(keys))), 0
    for key in keys:
        if key not in cached:
            origin_requests += 1
            # If the server is down, `HashClient` returns False and `MemcachedClient` raises.
            with suppress(OSError, MemcacheError):
                if client.set(key, b"value") is not False:
                    cached.add(key)
    return origin_requests


def create_clients(cache, nodes):
    eventually(lambda: cache.topology.node(0))
    options = {"timeout": 5, "no_delay": True, "default_noreply": False, "ignore_exc": True}
    clients = {
        MODULO: HashClient(nodes, hasher=ModuloHash, **options),
        CONSISTENT: HashClient(nodes, hasher=MemoizedRendezvousHash, **options),
        PACED: MemcachedClient(cache, read_previous=False, **options),
        PREVIOUS: MemcachedClient(cache, **options),
    }
    for index, client in enumerate(clients.values()):
        for rank in range(KEYS):
            client.set(cache_key(index, rank), b"value")
    return clients


def measure(fleet, operator):
    """Returns each client's origin requests for each second, and the failover time in seconds."""
    print(f"Starting a controller and 11 memcached servers. The measurement takes {END_AT} s.")
    fleet.start_controllers()
    *nodes, added = (fleet.start_server("memcached") for _ in range(11))
    fleet.assign(*nodes)
    # A move is in flight during its overlap, so the default concurrency limit would lower the rate of 64 slots/s.
    fleet.configure(f"--overlap={OVERLAP}s", "--moves-per-target=1024")
    fleet.configure("--probe=memcached", "--failover=automatic")
    cache = fleet.cache()
    clients = create_clients(cache, nodes)
    weights = list(itertools.accumulate(rank**-ZIPF_EXPONENT for rank in range(1, KEYS + 1)))
    requests = random.Random(1).choices(range(KEYS), cum_weights=weights, k=RATE * END_AT)
    load = {name: [0] * END_AT for name in clients}
    started, max_lag = time.monotonic(), 0
    for number in range(0, len(requests), BATCH):
        if number == ADD_AT * RATE:
            print(f"{ADD_AT:2} s: adding the eleventh server")
            clients[MODULO].add_server(added)
            clients[CONSISTENT].add_server(added)
            scale_out = operator.submit(fleet.roll_out, "node", "add", added)
        elif number == KILL_AT * RATE:
            if not fleet.has_succeeded(scale_out.result()):
                sys.exit("error: the scale-out did not finish in time; run the demo on a less busy machine")
            print(f"{KILL_AT:2} s: killing a server")
            failover = operator.submit(time_failover, cache, nodes[3], time.monotonic())
            fleet.servers[nodes[3]].kill()
        lag = time.monotonic() - started - number / RATE
        max_lag = max(max_lag, lag)
        time.sleep(max(-lag, 0))
        for index, (name, client) in enumerate(clients.items()):
            keys = [cache_key(index, rank) for rank in requests[number : number + BATCH]]
            load[name][number // RATE] += read_through(client, keys)
    print(f"Requests were at most {max_lag:.1f} s late.")
    if max_lag > 2:
        print("warning: this machine did not sustain the request rate, which distorts the results")
    return load, failover.result()


def report(load):
    print(f"\n{'Origin requests':34}{'scale-out: peak/s':>18}{'total':>7}{'failure: peak/s':>18}{'total':>7}")
    for name, counts in load.items():
        print(f"{name:34}" + "".join(f"{max(part):18}{sum(part):7}" for part in (counts[:KILL_AT], counts[KILL_AT:])))
    print("\nScale-out peak relative to consistent hashing (target: at most 25%)")
    for name in PACED, PREVIOUS:
        print(f"{name:34}{max(load[name][:KILL_AT]) / max(load[CONSISTENT][:KILL_AT]):18.0%}")


def plot(load, failover):
    rcParams.update({"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False})
    figure = Figure(figsize=(10, 5.6), layout="constrained")
    figure.suptitle(f"Origin load behind memcached: {RATE:,} reads/s of {KEYS:,} Zipf-distributed keys")
    figure.supylabel("origin requests per second", fontsize="medium")
    top, bottom = figure.subplots(2, 2, sharex="col", width_ratios=[2, 1], height_ratios=[2, 3])
    phases = [
        (f"10 → 11 servers at {ADD_AT} s", range(KILL_AT)),
        (f"A server dies at {KILL_AT} s\n(slotkeeper fails over in {failover:.1f} s)", range(KILL_AT - 2, END_AT)),
    ]
    for overview, detail, (title, seconds) in zip(top, bottom, phases, strict=True):
        for name, counts in load.items():
            style = "--" if name == PREVIOUS else "-"
            values = [counts[second] for second in seconds]
            for axes in [overview] if name == MODULO else [overview, detail]:
                axes.plot(seconds, values, style, color=COLORS[name], label=f"{name}: peak {max(values)}")
        overview.set_title(title, fontsize="medium")
        detail.set_title(f"Enlarged, without {MODULO}", fontsize="medium")
        detail.set_xlabel("seconds")
        for axes in overview, detail:
            axes.set_ylim(bottom=0)
    top[0].legend(frameon=False)
    return figure


def main():
    # Stop the servers on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    chart = Path(sys.argv[1])
    with tempfile.TemporaryDirectory() as directory, Fleet(directory) as fleet, ThreadPoolExecutor(1) as operator:
        load, failover = measure(fleet, operator)
    report(load)
    print(f"\nslotkeeper's clients routed around the killed server after {failover:.1f} s (target: at most 5 s)")
    with chart.with_suffix(".csv").open("w", newline="") as file:
        csv.writer(file).writerows([["second", *load], *zip(range(END_AT), *load.values(), strict=True)])
    plot(load, failover).savefig(chart, metadata={"Date": None})
    print(f"\nWrote {chart} and {chart.with_suffix('.csv')}")


if __name__ == "__main__":
    main()
