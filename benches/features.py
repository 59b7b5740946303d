"""Times features through REST, the CLI, the console and the Python SDK, on clusters of several sizes.

No node exists, so the clusters have no probes. `make bench-migration` and `make bench-polling` cover Redis.
"""

import argparse
import itertools
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from typing import Any

from support.processes import BINARY, Processes, eventually, free_port

from slotkeeper import TopologyCache

CLUSTER = "/v1/clusters/default"
CONSOLE = "/ui/clusters/default"
ROUNDS_MIN = 3
ROUNDS_MAX = 15
SECONDS_PER_FEATURE = 1.0
POLICIES: dict[str, dict[str, Any]] = {
    "none": {},
    "cache": {"limits": {"slots_per_second": 1_000_000, "overlap": "0s"}},
}
# A call to time, and one that undoes it afterwards.
Feature = tuple[str, Callable[[], object], Callable[[], object] | None]


class Cluster:
    """A controller with one cluster of `size` nodes."""

    def __init__(self, processes: Processes, driver: str, size: int) -> None:
        self.address, self.directory = f"127.0.0.1:{free_port()}", processes.directory
        options = ["--data-dir=data", f"--listen={self.address}", "--log-level=error", "--insecure-dev"]
        processes.spawn("controller", BINARY, "serve", *options)
        policy = {"approvals": 0, "health": {"probe": "off"}, **POLICIES[driver]}
        cluster = {"name": "default", "driver": driver, "policy": policy}
        eventually(lambda: self.call("/v1/clusters", cluster), ignore=OSError)
        self.unused = (f"127.{1 + n // 62_500}.{n // 250 % 250}.{1 + n % 250}:9000" for n in itertools.count())
        self.nodes = list(itertools.islice(self.unused, size))
        self.post_list()

    def call(self, path: str, body: object = None) -> bytes:
        with closing(HTTPConnection(self.address, timeout=300)) as connection:
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            data = response.read()
        if response.status >= 300:
            raise OSError(f"{path} failed with status {response.status}: {data[:500]!r}")
        return data

    def run(self, *arguments: str) -> str:
        command = [str(BINARY), f"--endpoint=http://{self.address}", *arguments]
        result = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, check=False)
        # `check` exits with 3 if it finds that the nodes are down.
        if result.returncode not in (0, 3):
            raise OSError(f"slotkeeper {' '.join(arguments)} failed: {result.stderr}")
        return result.stdout

    def change(self, query: str = "short=true", **request: object) -> Any:
        """Returns the request's plan once it has run, or `None` if it needs none."""
        plan = json.loads(self.call(f"{CLUSTER}/plans?{query}", {**request, "start": True}))["plan"]
        state = plan["state"] if plan else "done"
        while state in ("approved", "running"):
            state = json.loads(self.call(f"{plan['href']}/outcome?wait=55s"))["state"]
        assert state == "done", state
        return plan

    def post_list(self) -> None:
        self.change(desired={"nodes": self.nodes, "prune": True}, rebalance={"by": "slots"})

    def replace_quarter(self) -> None:
        count = len(self.nodes) // 4
        self.nodes = [*self.nodes[count:], *itertools.islice(self.unused, count)]
        self.post_list()

    def add_and_follow(self, node: str, cache: TopologyCache) -> None:
        self.change(add=[node])
        version = json.loads(self.call(CLUSTER))["epoch"]
        while (topology := cache.topology).version.epoch < version:
            cache.wait_for_change(topology.version)


def list_writes(cluster: Cluster) -> Iterator[Feature]:
    extra = next(cluster.unused)
    drain = partial(cluster.change, drain=[extra])
    yield "REST: add a node", partial(cluster.change, "short=false", add=[extra]), drain
    yield "REST: add a node, with `short`", partial(cluster.change, add=[extra]), drain
    with TopologyCache(f"http://{cluster.address}") as cache:
        cache.ready(60)
        yield "Python: until a client has that node", partial(cluster.add_and_follow, extra, cache), drain
    yield "CLI: `apply --add`", partial(cluster.run, "apply", f"--add={extra}", "--yes"), drain
    yield "REST: post an unchanged list", cluster.post_list, None
    yield "REST: replace a quarter of the list", cluster.replace_quarter, None


def list_reads(cluster: Cluster) -> Iterator[Feature]:
    plan = json.loads(cluster.call(f"{CLUSTER}/plans?limit=1"))["items"][0]["id"]
    pages = {
        "REST: the topology": f"{CLUSTER}/topology",
        "REST: a page of nodes": f"{CLUSTER}/nodes",
        "REST: a page of shards": f"{CLUSTER}/shards",
        "REST: a page of plans": f"{CLUSTER}/plans",
        "REST: a plan": f"{CLUSTER}/plans/{plan}",
        "REST: the history of a slot": f"{CLUSTER}/explain?slot=9000",
        "REST: the metrics": "/metrics",
        "Console: the overview": "/ui",
        "Console: a cluster": CONSOLE,
        "Console: a node": f"{CONSOLE}/nodes/{cluster.nodes[0]}",
        "Console: a plan": f"{CONSOLE}/plans/{plan}",
        "Console: a slot": f"{CONSOLE}/slot?key=9000",
        "Console: the audit log": "/ui/audit",
    }
    for name, path in pages.items():
        yield name, partial(cluster.call, path), None
    (cluster.directory / "cluster.toml").write_text(cluster.run("cluster", "export"))
    for command in [
        "status",
        "check",
        "node list",
        "shard list",
        "topology show",
        "slot show 9000",
        "plan list",
        "plan show PLAN",
        "rollout show PLAN",
        "audit list",
        "cluster export",
        "apply -f cluster.toml --dry-run",
    ]:
        yield f"CLI: `{command}`", partial(cluster.run, *command.replace("PLAN", plan).split()), None
    backup = cluster.directory / "backup"
    yield "CLI: `snapshot save`", partial(cluster.run, "snapshot", "save", str(backup)), backup.unlink
    count = max(len(cluster.nodes) // 4, 1)
    compare = partial(cluster.run, "compare", f"--nodes={count}", f"--to={count + 1}")
    yield "CLI: `compare`, a quarter as many nodes", compare, None


def measure(call: Callable[[], object], undo: Callable[[], object] | None) -> float:
    """Returns the median in milliseconds."""
    times: list[float] = []
    while len(times) < ROUNDS_MIN or (len(times) < ROUNDS_MAX and sum(times) < SECONDS_PER_FEATURE):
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
            for name, call, undo in itertools.chain(list_writes(cluster), list_reads(cluster)):
                if text in name:
                    rows.setdefault(name, []).append(measure(call, undo))
                    print(f"{driver}, {size} nodes: {name}: {rows[name][-1]:.1f} ms", file=sys.stderr)
    print(f"\n| Driver `{driver}`, ms | {' | '.join(f'{size:,} nodes' for size in sizes)} | Growth |")
    print("|---|" + "--:|" * (len(sizes) + 1))
    for name, times in rows.items():
        print(f"| {name} | {' | '.join(f'{ms:,.0f}' for ms in times)} | {times[-1] / times[0]:.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[10, 400, 4000], metavar="NODES")
    parser.add_argument("--drivers", nargs="+", choices=list(POLICIES), default=list(POLICIES))
    parser.add_argument("-k", default="", metavar="TEXT", help="time only the features whose names contain TEXT")
    options = parser.parse_args()
    for driver in options.drivers:
        report(driver, options.sizes, options.k)


main()
