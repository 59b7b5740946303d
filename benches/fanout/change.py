"""Measures a change of a plain table, from the request that adds or drains a node until the last client has the result.

Nchan only passes on a table of the same size. It plans nothing and stores nothing.
"""

import functools
import json
import statistics
import tempfile
import time

from compare import QUIET_WAIT_SECONDS, Measurement, Nchan
from servers import CLUSTER, SlotkeeperDialect, call

from fleet import BINARY, Processes, eventually, free_port

NODES = 10
EXTRA_NODE = "10.0.9.1:9000"
ISOLATED_CHANGES = 10
# More than the finished plans that a cluster keeps, so that the rate is that of a cluster which has run for a while.
CONSECUTIVE_CHANGES = 400


class PlainTable:
    def __init__(self, processes, address, _ca_file, _clients, _body):
        options = ["--data-dir", "data", "--listen", "{}:{}".format(*address), "--log-level", "error", "--insecure-dev"]
        self.pid = processes.spawn("slotkeeper", BINARY, "serve", *options).child.pid
        self.call = functools.partial(call, address)
        cluster = json.dumps({"name": "default", "driver": "none", "policy": {"approvals": 0}})
        eventually(lambda: self.call("POST", "/v1/clusters", cluster), ignore=OSError)
        nodes = [f"10.0.0.{n + 1}:9000" for n in range(NODES)]
        self.call("POST", f"{CLUSTER}/plans", json.dumps({"add": nodes, "start": True}))
        self.body = self.call("GET", f"{CLUSTER}/topology?consistency=linearizable")[1]
        self.epoch = json.loads(self.body)["epoch"]
        self.dialect = SlotkeeperDialect(json.loads(self.body)["generation"], None, delta=False, streams_at_once=False)
        self.has_extra_node = False

    def change(self, connection):
        body = json.dumps({"drain" if self.has_extra_node else "add": [EXTRA_NODE], "start": True})
        connection.request("POST", f"{CLUSTER}/plans", body, {"Content-Type": "application/json"})
        with connection.getresponse() as response:
            reply = json.load(response)
        self.has_extra_node = not self.has_extra_node
        self.epoch += 1
        assert (reply["plan"]["state"], reply["epoch"]) == ("done", self.epoch), reply


def measure(kind, clients, body=None):
    """Returns the milliseconds until the last client, the changes per second without clients, and a topology."""
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        address = ("127.0.0.1", free_port())
        server = kind(processes, address, None, clients, body)
        measurement = Measurement(server, address, None, clients, streams=False)
        with measurement.connect_writer() as writer:
            started = time.monotonic()
            for _ in range(CONSECUTIVE_CHANGES):
                server.change(writer)
            rate = CONSECUTIVE_CHANGES / (time.monotonic() - started)
        with measurement.connect_clients(QUIET_WAIT_SECONDS) as swarm:
            times = [measurement.time_isolated_change(swarm) for _ in range(ISOLATED_CHANGES)]
            # The time ends with each client's first response, so that one must have had the whole result.
            assert swarm.events == {"versions": clients * (ISOLATED_CHANGES + 1)}, swarm.events
        return statistics.median(times) * 1000, rate, server.body


def report(clients):
    our_ms, our_rate, body = measure(PlainTable, clients)
    their_ms, their_rate, _ = measure(Nchan, clients, body)
    print("| Adding or draining a node | slotkeeper | Nchan | Ratio |")
    print("|---|--:|--:|--:|")
    print(f"| From the request to the last client, ms | {our_ms:.0f} | {their_ms:.0f} | {our_ms / their_ms:.2f} |")
    print(f"| Changes per second from one caller | {our_rate:,.0f} | {their_rate:,.0f} | {our_rate / their_rate:.2f} |")
