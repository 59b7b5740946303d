"""A controller with one cluster of a given driver and size."""

import itertools
import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from support.processes import BINARY, Processes, eventually, free_port

from slotkeeper.mover import Mover

CLUSTER = "/v1/clusters/default"
# Only the servers of the driver `redis` exist, so the other drivers have no probes.
POLICIES: dict[str, dict[str, Any]] = {
    "none": {"health": {"probe": "off"}},
    "cache": {"health": {"probe": "off"}, "limits": {"slots_per_second": 1_000_000, "overlap": "0s"}},
    "manual": {"health": {"probe": "off"}},
    "redis": {},
}
MOVER_ACTIONS = "move_slots", "assign_slots"


def invent_addresses() -> Iterator[str]:
    return (f"127.{1 + n // 62_500}.{n // 250 % 250}.{1 + n % 250}:9000" for n in itertools.count())


def start_servers(processes: Processes) -> Iterator[str]:
    """Starts an empty Redis server for each address that is taken."""
    while True:
        port = free_port()
        options = ["--port", port, "--cluster-port", free_port(), "--cluster-config-file", f"{port}.conf"]
        server = processes.spawn(f"redis-{port}", "redis-server", *options, "--cluster-enabled", "yes", "--save", "")
        eventually(lambda log=server.log: "Ready to accept" in log.read_text(), "Redis to start", interval=0.01)
        yield f"127.0.0.1:{port}"


class Cluster:
    def __init__(self, processes: Processes, driver: str, size: int) -> None:
        self.address, self.directory, self.driver = f"127.0.0.1:{free_port()}", processes.directory, driver
        options = ["--data-dir=data", f"--listen={self.address}", "--log-level=error", "--insecure-dev"]
        processes.spawn("controller", BINARY, "serve", *options)
        cluster = {"name": "default", "driver": driver, "policy": {"approvals": 0, **POLICIES[driver]}}
        eventually(lambda: self.call("/v1/clusters", cluster), ignore=OSError)
        if driver == "manual":
            mover = Mover(self.address, handlers=dict.fromkeys(MOVER_ACTIONS, lambda _: None))
            threading.Thread(target=mover.run, daemon=True).start()
            processes.callback(mover.stop)
        self.unused = start_servers(processes) if driver == "redis" else invent_addresses()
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
        """Runs the CLI, which works without the controller if it gets `--seed`."""
        endpoint = [] if "--seed" in arguments else [f"--endpoint=http://{self.address}"]
        command = [str(BINARY), *endpoint, *arguments]
        result = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, check=False)
        # `check` exits with 3 if it finds that the nodes are down.
        if result.returncode not in (0, 3):
            raise OSError(f"slotkeeper {' '.join(arguments)} failed: {result.stderr}")
        return result.stdout

    def read_epoch(self) -> int:
        return int(json.loads(self.call(CLUSTER))["epoch"])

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
