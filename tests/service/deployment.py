"""Runs examples/kv and its controllers on loopback, for the tests, the demo and the benchmark."""

import binascii
import http.client
import json
import os
import secrets
import socket
import sqlite3
import sys
import threading
from contextlib import closing, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

import processes
from processes import BINARY, Processes, free_port

ROOT = processes.ROOT
KV = os.environ.get("KV") or Path(BINARY).with_name("kv")
CLUSTER = "/v1/clusters/default"
NETWORK_ERRORS = (OSError, http.client.HTTPException)
FAST_PROBES = {"interval": "300ms", "timeout": "700ms", "recovery": "300ms"}


class RefusedError(Exception):
    def __init__(self, problem):
        super().__init__(problem)
        self.code, self.status = problem["code"], problem["status"]


def eventually(poll, description="the condition", ignore=()):
    return processes.eventually(poll, description, ignore=(*NETWORK_ERRORS, *ignore))


def send(address, method, path, body=None, headers=None, timeout=20):
    with closing(http.client.HTTPConnection(address, timeout=timeout)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read()


def find_slot(key):
    return binascii.crc_hqx((key[1 : key.index("}")] if key[0] == "{" else key).encode(), 0) % 16384


def list_nodes(shard):
    """Returns the addresses in a shard of a topology, the primary first."""
    return [f"{node['host']}:{node['port']}" for node in (shard["primary"], *shard["replicas"])]


def owns(shard, key):
    return any(first <= find_slot(key) <= last for first, last in shard["ranges"])


def start_thread(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Link:
    """Connects one node to the controllers. While `is_open` is clear, the node's topology is delayed."""

    def __init__(self, controllers):
        self.is_open, self.addresses = threading.Event(), []
        self.is_open.set()
        for controller in controllers:
            listener = socket.create_server(("127.0.0.1", 0))
            self.addresses.append(f"127.0.0.1:{listener.getsockname()[1]}")
            start_thread(self.accept, listener, controller)

    def accept(self, listener, controller):
        while True:
            start_thread(self.connect, listener.accept()[0], controller)

    def connect(self, client, controller):
        with client, suppress(OSError), socket.create_connection(controller.split(":")) as server:
            start_thread(self.forward, client, server)
            self.forward(server, client)

    def forward(self, source, target):
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                self.is_open.wait()
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Deployment(Processes):
    def __init__(self, directory, unfenced="", has_links=True):
        env = {"PATH": os.environ["PATH"], "HOME": str(directory), "KV_SECRET": secrets.token_hex(16)}
        super().__init__(directory, {**env, "SLOTKEEPER_UNFENCED": unfenced})
        self.has_links, self.links, self.nodes, self.movers = has_links, {}, {}, []

    def start(self, controllers=3, shards=2, health=FAST_PROBES, slots_per_move=1024, **policy):
        """Creates a cluster with one replica per shard, and one mover."""
        self.controllers = self.spawn_group(BINARY, controllers)
        self.endpoints = list(self.controllers.values())
        self.env["SLOTKEEPER_ENDPOINT"] = ",".join(f"http://{address}" for address in self.endpoints)
        eventually(lambda: self.call("GET", "/v1/clusters"), "the controllers", [RefusedError])
        policy = {"approvals": 0, "limits": {"slots_per_move": slots_per_move}, **policy}
        policy["health"] = {"probe": "http", "failover": "automatic", **health}
        self.call("POST", "/v1/clusters", {"name": "default", "driver": "manual", "policy": policy})
        self.env["KV_TOKEN"] = self.call("POST", "/v1/tokens", {"name": "kv", "role": "mover"})["secret"]
        self.start_mover()
        self.finish(self.request(add=[node for _ in range(shards) for node in self.start_shard()]))

    def start_mover(self):
        self.movers.append(self.spawn(f"mover-{len(self.movers)}", KV, "move"))

    def start_node(self):
        address = f"127.0.0.1:{free_port()}"
        if self.has_links:
            self.links[address] = Link(self.endpoints)
        endpoints = ",".join(self.links[address].addresses if self.has_links else self.endpoints)
        node = self.spawn(address, KV, "--endpoint", endpoints, "serve", address, f"{address}.db")
        self.nodes[address] = node
        self.wait_for_node(address)
        return address

    def wait_for_node(self, address):
        def poll():
            # A node exits if the controllers have no leader at its start.
            if self.nodes[address].child.poll() == 1:
                self.nodes[address].start()
            return send(address, "GET", "/")

        eventually(poll, f"the node {address}")

    def start_shard(self):
        primary = self.start_node()
        return [primary, {"address": self.start_node(), "replica_of": primary}]

    def call(self, method, path, body=None):
        """Sends a request to the controllers as the admin, until one of them can answer."""
        key = secrets.token_hex(8)

        def attempt():
            headers = {"Authorization": f"Bearer {self.token_file.read_text().strip()}"}
            if body is not None:
                headers |= {"Content-Type": "application/json", "Idempotency-Key": key}
            for endpoint in self.endpoints:
                with suppress(*NETWORK_ERRORS):
                    status, reply = send(endpoint, method, path, None if body is None else json.dumps(body), headers, 5)
                    if status not in (503, 504):
                        return status, json.loads(reply)
            return None

        status, reply = eventually(attempt, f"a reply to {method} {path}")
        assert status != 500, reply
        if status >= 400:
            raise RefusedError(reply)
        return reply

    def request(self, **request):
        """Requests a change. Returns the path of its plan, if it needs one."""
        plan = self.call("POST", f"{CLUSTER}/plans", {**request, "start": True}).get("plan")
        return plan and plan["href"]

    def finish(self, plan, expected="done"):
        def poll():
            outcome = self.call("GET", f"{plan}/outcome?wait=2s")
            return outcome["status"] in ("done", "failed") and outcome

        outcome = eventually(poll, f"the end of {plan}")
        assert outcome["status"] == expected, outcome

    def read_shards(self):
        return self.call("GET", f"{CLUSTER}/topology?consistency=linearizable")["shards"]

    def wait_for_replicas(self):
        """Waits until every shard with slots has a replica, and no rollout is active."""

        def poll():
            has_replicas = all(shard["replicas"] for shard in self.read_shards() if shard["ranges"])
            cluster = self.call("GET", CLUSTER)
            return has_replicas and not cluster.get("active_plan") and cluster["health"]["status"] == "healthy"

        eventually(poll, "a replica in each shard")

    def read_records(self, address):
        with closing(sqlite3.connect(f"{self.directory / address}.db")) as db:
            return {key.decode(): value.decode() for key, value in db.execute("SELECT key, value FROM records")}

    def check_stores(self, values):
        """Waits until each node of the topology stores exactly the `values` of its shard."""

        def poll():
            for shard in self.read_shards():
                expected = {key: value for key, value in values.items() if value and owns(shard, key)}
                for address in list_nodes(shard):
                    difference = self.read_records(address).items() ^ expected.items()
                    assert not difference, f"{address} differs in {sorted(difference)[:5]}"
            return True

        eventually(poll, "the expected records", [AssertionError])
