"""Runs real controllers and the conformance program of one client."""

import json
import os
import socket
import sys
import time
from binascii import crc_hqx
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "service"))

import deployment
from deployment import NETWORK_ERRORS, Deployment, Link, format_urls, free_port, send, start_thread
from store import MemoryStore

ROOT, CLUSTER = deployment.ROOT, deployment.CLUSTER
SLOTS = 16384
# The protocols promise 5 s for a hung member, and about 15 s for a stale one or a backoff. The rest is for a busy
# machine.
SECONDS = 40
KEYS = [f"user:{number}" for number in range(300)]
KEYS += ["123456789", "{user:1}:cart", "a{}b", "a{b", "{{a}}", "}{a}", "größe", "鍵{値}", "🔑", " spaced key "]


def eventually(poll, description):
    return deployment.processes.eventually(poll, description, SECONDS, interval=0.03, ignore=NETWORK_ERRORS)


def find_slot(key):
    """Follows the Redis Cluster specification, apart from any SDK."""
    data = key.encode()
    tag, is_closed, _ = data.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and is_closed else data, 0) % SLOTS


def list_owners(topology):
    """Returns the address of each slot's owner, or "-"."""
    owners = ["-"] * SLOTS
    for shard in topology["shards"]:
        host, port = shard["primary"]["host"], shard["primary"]["port"]
        for first, last in shard["ranges"]:
            owners[first : last + 1] = [f"[{host}]:{port}" if ":" in host else f"{host}:{port}"] * (last - first + 1)
    return owners


def parse_version(text):
    return tuple(map(int, text.split(".")))


def request(address, method, target, body=None, headers=None):
    """Returns the response, with its body in `data`."""
    with closing(HTTPConnection(address, timeout=60)) as connection:
        # A server may refuse a request before it has read the body.
        with suppress(BrokenPipeError, ConnectionResetError):
            connection.request(method, target, body, headers or {})
        response = connection.getresponse()
        response.data = response.read()
        return response


class Tap(Link):
    """A link to the members. `requests` has the time, the member's address and the first line of each request."""

    def __init__(self, targets):
        self.requests = []
        super().__init__(targets)

    def connect(self, client, target):
        with client, suppress(OSError), socket.create_connection(target.split(":")) as server:
            start_thread(self.forward, server, client, [self])
            while data := client.recv(deployment.BUFFER_BYTES):
                self.is_open.wait()
                if data.startswith((b"GET ", b"POST ")):
                    self.requests.append((time.monotonic(), target, data.partition(b"\r\n")[0].decode()))
                server.sendall(data)
            server.shutdown(socket.SHUT_RDWR)

    def has_sent(self, text):
        return any(text in line for _, _, line in self.requests)

    def find_member(self):
        """Returns the address of the member on which the client waits for a change."""

        def poll():
            waits = [target for _, target, line in self.requests if "max_stale" in line and "after=" in line]
            return waits and time.monotonic() - self.requests[-1][0] > 0.5 and waits[-1]

        return eventually(poll, "a long poll")


class Client:
    """One process of the conformance program."""

    def __init__(self, rig, variables):
        self.address = f"127.0.0.1:{free_port()}"
        self.tap = rig.enter_context(closing(Tap(rig.endpoints)))
        variables = {
            "LISTEN": self.address,
            "SLOTKEEPER_ENDPOINT": format_urls(self.tap.addresses),
            "SLOTKEEPER_CLUSTER": "default",
            "SLOTKEEPER_TOKEN": rig.token["secret"],
            **variables,
        }
        words = [f"{name}={value}" for name, value in variables.items()]
        self.process = rig.spawn(f"client-{self.address.split(':')[1]}", "env", *words, rig.program)
        self.wait_until_listening()

    def wait_until_listening(self):
        def poll():
            assert self.process.child.poll() is None, self.process.log.read_text()
            return self.read_status()

        eventually(poll, "the program's server")

    def read_status(self):
        return json.loads(send(self.address, "GET", "/status")[1])

    def wait_for(self, field):
        return eventually(lambda: self.read_status()[field], f"the client's {field}")

    def route(self, keys):
        body = "\n".join(keys).encode()
        return send(self.address, "POST", "/routes", body)[1].decode().splitlines()

    def assert_routes(self, topology):
        owners = list_owners(topology)
        assert self.route(KEYS) == [owners[find_slot(key)] for key in KEYS]

    def follows(self, topology):
        """Waits until the client has the version of `topology`, and checks its routes."""
        eventually(lambda: self.read_status()["version"] == topology["version"], f"version {topology['version']}")
        self.assert_routes(topology)

    def count(self, name, request_id, query=""):
        response = request(self.address, "PUT", f"/counters/{name}/{request_id}{query}")
        assert response.status == 200, (response.status, response.data)
        return int(response.data)

    def probe(self, **headers):
        return request(self.address, "GET", "/", headers={f"Slotkeeper-{name}": headers[name] for name in headers})


class Rig(Deployment):
    def __init__(self, directory, program):
        super().__init__(directory)
        # A launcher may need more than the PATH, such as JAVA_HOME.
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("SLOTKEEPER")} | self.env
        self.program, self.node_count = program, 0
        self.store = self.enter_context(closing(MemoryStore()))

    def start(self, controllers=1, options=(), **policy):
        self.start_cluster("none", controllers, options, **policy)
        self.token = self.issue_token("client", "client")

    def start_for_workers(self, **health):
        """The timeout allows for a busy machine."""
        self.start(health={"probe": "http", "timeout": "10s", **health})

    def start_client(self, **variables):
        return Client(self, variables)

    def start_worker(self, stop_timeout_ms=20_000):
        return self.start_client(STORE_URL=self.store.url, STOP_TIMEOUT_MS=stop_timeout_ms)

    def start_workers(self, count, **options):
        """Starts workers, and waits until they serve all slots."""
        workers = [self.start_worker(**options) for _ in range(count)]
        for worker in workers:
            eventually(lambda worker=worker: worker.probe().status == 200, "a healthy worker")
        self.change(add=[worker.address for worker in workers])
        self.settle(*workers)
        return workers

    def settle(self, *workers):
        """Waits until the callbacks have given each worker exactly its slots of the topology, under their numbers."""

        def poll():
            topology = self.read_topology()
            owners = list_owners(topology)
            numbers = {slot: number for first, last, number in topology["ownership"] for slot in range(first, last + 1)}
            for worker in workers:
                owned = {slot: number for slot, number in numbers.items() if owners[slot] == worker.address}
                if self.store.list_held(worker.address) != owned:
                    return False
            return not topology.get("releasing")

        eventually(poll, "the end of the hand-over")

    def change(self, **change):
        """Makes a change, and returns the topology after it."""
        self.request(**change)
        return self.read_topology()

    def add_node(self):
        self.node_count += 1
        return self.change(add=[f"10.0.0.{self.node_count}:9000"])

    def move_all(self, to):
        return self.change(move_slots={"ranges": [[0, SLOTS - 1]], "to": to})

    def find_names(self, address):
        """Returns names that the worker at `address` owns, each in another slot."""
        owners = list_owners(self.read_topology())
        names = {find_slot(f"name-{number}"): f"name-{number}" for number in range(100)}
        return [name for slot, name in names.items() if owners[slot] == address]

    @contextmanager
    def without(self, endpoint):
        """Keeps the test's own requests away from a member."""
        everyone = self.endpoints
        self.endpoints = [other for other in everyone if other != endpoint]
        try:
            yield
        finally:
            self.endpoints = everyone

    def delete(self, path):
        headers = {"Authorization": f"Bearer {self.token_file.read_text().strip()}"}
        status, body = send(self.endpoints[0], "DELETE", path, headers=headers)
        assert status < 300, body

    def kill_controllers(self):
        for member in self.controllers:
            self.processes[member].kill()

    def restart_controllers(self):
        for member in self.controllers:
            self.processes[member].start()
