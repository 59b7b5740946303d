"""Measures origin load while ten memcached servers become eleven, and while one dies. Run it with `make demo-cache`.

Four read-through clients receive the same requests at a fixed rate, and use separate key prefixes. The caches start
warm and values do not expire, so a topology change causes every origin request. Each client also has values that nobody
uses during the scale-out. The demo also shows how the reads of a hot key spread over the servers.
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
from contextlib import closing
from pathlib import Path

from matplotlib import rcParams
from matplotlib.figure import Figure
from pymemcache import Client, HashClient
from pymemcache.client.rendezvous import RendezvousHash

from fleet import Fleet, eventually
from slotkeeper.memcached import MemcachedClient

KEYS = 10_000
ZIPF_EXPONENT = 0.99  # The default of YCSB.
RATE = 2000  # Reads per second and client.
BATCH = 400  # Reads per multi-get. Batching saves CPU time and does not change which reads miss.
# Times are in seconds.
ADD_AT, KILL_AT, END_AT = 5, 35, 55
IDLE_KEYS = 5000
HOT_READS = 10_000  # Every second one reads the hot key.

MODULO = "hash mod n"
CONSISTENT = "consistent hashing (pymemcache)"
SLOTKEEPER = "slotkeeper"
COPIES = "slotkeeper, two copies"
COLORS = {MODULO: "#999999", CONSISTENT: "#d55e00", SLOTKEEPER: "#004c8c", COPIES: "#009e73"}
HOT_COLORS = {"not marked": "#d55e00", "marked as hot": "#004c8c"}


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
    # The hash tag gives a key the same slot in all slotkeeper clients.
    return f"{client_index}:{{{rank}}}"


def list_idle_keys(client_index):
    return [f"idle:{client_index}:{number}" for number in range(IDLE_KEYS)]


def count_lost_idle_values(clients):
    lost = {}
    for index, (name, client) in enumerate(clients.items()):
        lost[name] = IDLE_KEYS - len(client.get_many(list_idle_keys(index)))
    return lost


def read_through(client, keys):
    """Returns how many of the reads reached the origin."""
    cached, origin_requests = set(client.get_many(set(keys))), 0
    for key in keys:
        if key not in cached:
            origin_requests += 1
            # This fails if the server is down.
            if client.set(key, b"value"):
                cached.add(key)
    return origin_requests


def draw_ranks(count):
    weights = list(itertools.accumulate(rank**-ZIPF_EXPONENT for rank in range(1, KEYS + 1)))
    return random.Random(1).choices(range(KEYS), cum_weights=weights, k=count)


def start_cluster(fleet, nodes, with_replicas):
    """Returns the topology cache of a new cluster."""
    fleet.start_controllers()
    fleet.assign(*nodes)
    # This is the default overlap, which `start_controllers` has turned off.
    fleet.configure("--overlap=5m", "--probe=memcached", "--healing=automatic")
    if with_replicas:
        fleet.finish(
            "plan", "create", *(f"--add={fleet.start_server('memcached')},replica-of={node}" for node in nodes)
        )
    cache = fleet.cache()
    fleet.catch_up(cache)
    return cache


def create_clients(cache, replicated_cache, nodes):
    options = {"timeout": 5, "no_delay": True, "default_noreply": False, "ignore_exc": True}
    clients = {
        MODULO: HashClient(nodes, hasher=ModuloHash, **options),
        CONSISTENT: HashClient(nodes, hasher=MemoizedRendezvousHash, **options),
        SLOTKEEPER: MemcachedClient(cache, **options),
        COPIES: MemcachedClient(replicated_cache, **options),
    }
    for index, client in enumerate(clients.values()):
        client.set_many({cache_key(index, rank): b"value" for rank in range(KEYS)})
        client.set_many(dict.fromkeys(list_idle_keys(index), b"value"))
    return clients


def count_reads(node):
    with closing(Client(tuple(node))) as server:
        return server.stats()[b"cmd_get"]


def measure_hot_key(cache, nodes, is_marked):
    """Returns each server's share of the read requests in percent, highest first."""
    hot_key = "hot-key"
    keys = [hot_key if number % 2 else f"key-{rank}" for number, rank in enumerate(draw_ranks(HOT_READS))]
    with closing(MemcachedClient(cache, hot=lambda key: is_marked and key == hot_key, timeout=5)) as client:
        client.set_many(dict.fromkeys(keys, b"value"))
        before = list(map(count_reads, nodes))
        for key in keys:
            client.get(key)
    reads = [count_reads(node) - count for node, count in zip(nodes, before, strict=True)]
    return sorted((100 * count / sum(reads) for count in reads), reverse=True)


def measure(fleet, replicated_fleet, operator):
    """Returns each client's origin requests for each second, its lost idle values, the failover time in seconds, and
    the read shares.
    """
    print("Starting two clusters of 10 memcached servers. One of them also has 10 replicas.")
    *nodes, added = (fleet.start_server("memcached") for _ in range(11))
    *primaries, added_primary = (replicated_fleet.start_server("memcached") for _ in range(11))
    cache = start_cluster(fleet, nodes, with_replicas=False)
    clients = create_clients(cache, start_cluster(replicated_fleet, primaries, with_replicas=True), nodes)
    print("Reading a hot key.")
    shares = {name: measure_hot_key(cache, nodes, name == "marked as hot") for name in HOT_COLORS}
    print(f"Measuring the origin load for {END_AT} s.")
    requests = draw_ranks(RATE * END_AT)
    load = {name: [0] * END_AT for name in clients}
    started, max_lag = time.monotonic(), 0
    for number in range(0, len(requests), BATCH):
        if number == ADD_AT * RATE:
            print(f"{ADD_AT:2} s: adding the eleventh server")
            clients[MODULO].add_server(added)
            clients[CONSISTENT].add_server(added)
            scale_outs = {
                each: operator.submit(each.roll_out, "plan", "create", "--add", server)
                for each, server in ((fleet, added), (replicated_fleet, added_primary))
            }
        elif number == KILL_AT * RATE:
            if not all(each.has_succeeded(plan.result()) for each, plan in scale_outs.items()):
                sys.exit("error: the scale-out did not finish in time; run the demo on a less busy machine")
            lost = count_lost_idle_values(clients)
            print(f"{KILL_AT:2} s: killing a server")
            failover = operator.submit(time_failover, cache, nodes[3], time.monotonic())
            fleet.servers[nodes[3]].kill()
            replicated_fleet.servers[primaries[3]].kill()
        lag = time.monotonic() - started - number / RATE
        max_lag = max(max_lag, lag)
        time.sleep(max(-lag, 0))
        for index, (name, client) in enumerate(clients.items()):
            keys = [cache_key(index, rank) for rank in requests[number : number + BATCH]]
            load[name][number // RATE] += read_through(client, keys)
    print(f"Requests were at most {max_lag:.1f} s late.")
    if max_lag > 2:
        print("warning: this machine did not sustain the request rate, which distorts the results")
    return load, lost, failover.result(), shares


def report(load, lost, shares):
    print(f"\n{'Origin requests':34}{'scale-out: peak/s':>18}{'total':>7}{'failure: peak/s':>18}{'total':>7}")
    for name, counts in load.items():
        print(f"{name:34}" + "".join(f"{max(part):18}{sum(part):7}" for part in (counts[:KILL_AT], counts[KILL_AT:])))
    print(f"\nIdle values that the scale-out has lost, of {IDLE_KEYS:,}")
    for name, count in lost.items():
        print(f"{name:34}{count:18}")
    print("\nFailure peak relative to consistent hashing (target: at most 10%)")
    print(f"{COPIES:34}{max(load[COPIES][KILL_AT:]) / max(load[CONSISTENT][KILL_AT:]):18.0%}")
    print("\nShare of the busiest of ten servers while one key gets half of the reads")
    for name, percentages in shares.items():
        print(f"{name:34}{percentages[0]:17.0f}%")


def plot_load(axes, load, names, seconds):
    for name in names:
        values = [load[name][second] for second in seconds]
        axes.plot(seconds, values, color=COLORS[name], label=f"{name}: peak {max(values)}")
    axes.set(xlabel="seconds", ylabel="origin requests per second")
    # The legend needs the space above the lines.
    axes.set_ylim(0, axes.get_ylim()[1] * 1.3)
    axes.legend(frameon=False, loc="upper right")


def plot(load, lost, failover, shares):
    rcParams.update({"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False})
    rcParams.update({"axes.titlesize": "medium", "axes.titleweight": "bold", "legend.fontsize": "small"})
    figure = Figure(figsize=(10, 6.6), layout="constrained")
    figure.suptitle(f"memcached with {RATE:,} reads/s of {KEYS:,} keys (Zipf {ZIPF_EXPONENT}) that never expire")
    (overview, idle), (failure, hot) = figure.subplots(2, 2)
    overview.set_title(f"10 → 11 servers at {ADD_AT} s")
    scaled = [MODULO, CONSISTENT, SLOTKEEPER]
    plot_load(overview, load, scaled, range(KILL_AT))
    percentages = [100 * lost[name] / IDLE_KEYS for name in scaled]
    labels = [name.replace(" (", "\n(") for name in scaled]
    idle.bar_label(idle.bar(labels, percentages, color=[COLORS[name] for name in scaled]), fmt="%.1f%%")
    idle.set(title="Idle values that the scale-out loses", ylabel="share of the idle values, %", ylim=(0, 100))
    failure.set_title(f"A server dies at {KILL_AT} s (failover after {failover:.1f} s)")
    plot_load(failure, load, [CONSISTENT, SLOTKEEPER, COPIES], range(KILL_AT - 2, END_AT))
    failure.locator_params(axis="x", integer=True)
    for offset, (name, percentages) in zip((-0.2, 0.2), shares.items(), strict=True):
        positions = [server + offset for server in range(1, 11)]
        label = f"{name}: at most {percentages[0]:.0f}%"
        hot.bar(positions, percentages, width=0.4, color=HOT_COLORS[name], label=label)
    hot.set(title="One more key gets half of the reads", xticks=range(1, 11))
    hot.set(xlabel="servers, busiest first", ylabel="share of the reads, %")
    hot.legend(frameon=False)
    return figure


def main():
    # Stop the servers on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    chart = Path(sys.argv[1])
    with (
        tempfile.TemporaryDirectory() as directory,
        Fleet(directory) as fleet,
        Fleet(tempfile.mkdtemp(dir=directory)) as replicated_fleet,
        ThreadPoolExecutor(2) as operator,
    ):
        load, lost, failover, shares = measure(fleet, replicated_fleet, operator)
    report(load, lost, shares)
    print(f"\nslotkeeper's clients routed around the killed server after {failover:.1f} s (target: at most 5 s)")
    with chart.with_suffix(".csv").open("w", newline="") as file:
        csv.writer(file).writerows([["second", *load], *zip(range(END_AT), *load.values(), strict=True)])
    plot(load, lost, failover, shares).savefig(chart, metadata={"Date": None})
    print(f"\nWrote {chart} and {chart.with_suffix('.csv')}")


if __name__ == "__main__":
    main()
