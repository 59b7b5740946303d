"""Runs examples/workers with its database and clients, for the tests and the demo."""

import random
import secrets
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from deployment import BINARY, CLUSTER, NETWORK_ERRORS, ROOT, Deployment, eventually, format_urls, free_port, send
from postgres import Postgres

from slotkeeper import TopologyCache

COUNTER = Path(BINARY).with_name("counter")
NAMES = [f"counter-{index}" for index in range(40)]
CLIENTS = 4
REQUEST_DELAY_SECONDS = 0.05
REQUEST_TIMEOUT_SECONDS = 1
FAST_PROBES = {"interval": "300ms", "recovery": "100ms"}
REMOVE_FENCING = "CREATE OR REPLACE FUNCTION check_fence(held integer, load bigint) RETURNS void LANGUAGE sql AS ''"


def build_list_request(addresses):
    return {"desired": {"nodes": list(addresses), "prune": True}, "rebalance": {"by": "slots"}, "start": True}


class WrongCountError(AssertionError):
    """An acknowledged increment was lost or doubled."""


class Workers(Deployment):
    """`workers` has the process at each address that the platform lists."""

    def start(self, count, controllers=3, health=FAST_PROBES, is_fenced=True):
        self.workers = {}
        self.links = {}
        self.replies = defaultdict(list)
        self.database = Postgres(self)
        self.database.query((ROOT / "examples/workers/schema.sql").read_text())
        if not is_fenced:
            self.database.query(REMOVE_FENCING)
        self.start_cluster("none", controllers, healing="automatic", health={"probe": "http", **health})
        token = self.create_token("counter", "client")
        self.env |= {"COUNTER_TOKEN": token, "DATABASE_URL": self.database.url}
        self.cache = self.enter_context(TopologyCache(format_urls(self.endpoints), token=token))
        for _ in range(count):
            self.start_worker()
        self.settle()

    def start_worker(self, *options):
        """Starts and lists a worker whose link to the controllers can be cut."""
        address = f"127.0.0.1:{free_port()}"
        self.links[address] = self.create_link(self.endpoints)
        self.workers[address] = self.spawn_worker(address, self.links[address].addresses, *options)
        self.wait_until_healthy(address)
        return address

    def spawn_worker(self, address, endpoints, *options):
        return self.spawn(address.replace(".", "-"), COUNTER, address, "--endpoint", format_urls(endpoints), *options)

    def wait_until_healthy(self, address):
        eventually(lambda: send(address, "GET", "/")[0] == 200, f"the worker {address}")

    def stop_worker(self, address):
        process = self.workers[address].child
        process.terminate()
        eventually(lambda: process.poll() is not None, f"the exit of {address}")
        assert process.returncode == 0

    def count_slots(self):
        """Returns the number of slots of each node in the latest topology."""
        counts = Counter()
        for shard in self.read_topology()["shards"]:
            address = f"{shard['primary']['host']}:{shard['primary']['port']}"
            counts[address] = sum(last - first + 1 for first, last in shard["ranges"])
        return counts

    def is_settled(self):
        """Returns whether the cluster has exactly the listed workers, which are healthy and have equal shares."""
        if self.call("GET", CLUSTER)["health"]["status"] != "healthy":
            return False
        counts = self.count_slots()
        return counts.keys() == self.workers.keys() and max(counts.values()) - min(counts.values()) <= 1

    def settle(self):
        """Posts the list of workers, as a platform does, until the cluster has settled."""

        def poll():
            self.try_post(f"{CLUSTER}/plans", build_list_request(self.workers))
            return self.is_settled()

        eventually(poll, "equal shares on the listed workers")
        topology = self.read_topology()
        self.cache.ready()
        eventually(lambda: self.cache.topology.version >= (topology["generation"], topology["epoch"]))

    def find_name(self, address):
        """Returns a counter of the worker at `address`."""
        return next(name for name in NAMES if str(self.cache.route(name)) == address)

    def try_increment(self, address, name, request):
        """Returns whether the worker has acknowledged the request."""
        with suppress(*NETWORK_ERRORS):
            status, reply = send(address, "PUT", f"/counters/{name}/{request}", timeout=REQUEST_TIMEOUT_SECONDS)
            assert status in (200, 421, 503), reply
            if status == 200:
                self.replies[name].append(int(reply))
                return True
        return False

    def increment(self, name, first_address=None):
        """Retries one request until it is acknowledged. Returns the seconds that this took."""
        started = time.monotonic()
        request = secrets.token_hex(8)
        if not (first_address and self.try_increment(first_address, name, request)):
            eventually(lambda: self.try_increment(str(self.cache.route(name)), name, request), f"a reply for {name}")
        return time.monotonic() - started

    @contextmanager
    def under_load(self, seed=0, stray_share=0):
        """Yields the list of all requests' seconds. Stray requests imitate a client that has an old topology."""
        is_over = threading.Event()
        seconds = []

        def run_client(rng):
            while not is_over.wait(REQUEST_DELAY_SECONDS):
                stray = rng.choice(list(self.workers)) if rng.random() < stray_share else None
                seconds.append(self.increment(rng.choice(NAMES), stray))

        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(run_client, random.Random(f"{seed} {index}")) for index in range(CLIENTS)]
            try:
                eventually(lambda: seconds, "the first reply")
                yield seconds
            finally:
                is_over.set()
            for client in clients:
                client.result()

    @contextmanager
    def former_owner(self, address, name):
        """Cuts the worker at `address` off, so that it does not learn that another one gets the slot of `name`."""
        slot = self.cache.topology.slot_of(name)
        target = next(other for other in self.workers if other != address)
        move = {"move_slots": {"ranges": [[slot, slot]], "to": target}, "start": True}

        def has_moved():
            self.try_post(f"{CLUSTER}/plans", move)
            return str(self.cache.route(name)) != address

        with self.links[address].cut():
            eventually(has_moved, f"the move of slot {slot}")
            yield

    def outlive_ownership(self, address):
        """Sends a request to a worker that does not know that another one has its slot."""
        name = self.find_name(address)
        self.increment(name)
        with self.former_owner(address, name):
            self.increment(name)
            self.increment(name, first_address=address)

    def check(self):
        """Checks that N requests for a counter got the replies 1 to N and stored N. Returns the number of requests."""
        stored = dict(self.database.query("SELECT name, value FROM counters"))
        for name, replies in self.replies.items():
            if sorted(replies) != list(range(1, len(replies) + 1)) or stored.get(name) != len(replies):
                raise WrongCountError(f"{name} is {stored.get(name)} after the replies {sorted(replies)}")
        for log in self.directory.glob("*.log"):
            assert "panicked" not in log.read_text(), log
        return sum(len(replies) for replies in self.replies.values())
