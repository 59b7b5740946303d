"""Runs examples/workers with its database and clients, for the tests and the demo."""

import random
import secrets
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from deployment import (
    BINARY,
    CLUSTER,
    NETWORK_ERRORS,
    ROOT,
    Deployment,
    eventually,
    format_urls,
    free_port,
    send,
    start_thread,
)
from postgres import Postgres
from workers_history import ALL_SLOTS, History, Reply, Save, Span, list_holds, parse_slots

from slotkeeper import TopologyCache

COUNTER = Path(BINARY).with_name("counter")
NAMES = [f"counter-{index}" for index in range(40)]
CLIENTS = 4
REQUEST_DELAY_SECONDS = 0.05
REQUEST_TIMEOUT_SECONDS = 1
PLANNED_TIMEOUT_SECONDS = 10
FAST_PROBES = {"interval": "300ms", "recovery": "100ms"}
# The controller can still count a victim as unhealthy for this long after the end of its fault.
RECOVERY_SECONDS = 2
# A client can lack the current topology for this long after the death of its controller, or of the leader.
RECONNECT_SECONDS = 4
REMOVE_FENCING = "CREATE OR REPLACE FUNCTION is_fenced(held int4range, number bigint) RETURNS boolean RETURN false"
RECORD_SAVES = """
    CREATE TABLE saves (id serial, state json, at double precision DEFAULT extract(epoch FROM clock_timestamp()));
    CREATE FUNCTION record_save() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO saves (state) VALUES (new.state); RETURN NULL; END';
    CREATE TRIGGER record_save AFTER INSERT OR UPDATE ON slots FOR EACH ROW EXECUTE FUNCTION record_save()
"""


def build_list_request(addresses):
    return {"desired": {"nodes": list(addresses), "prune": True}, "rebalance": {"by": "slots"}, "start": True}


class Workers(Deployment):
    """`workers` has the process at each address that the platform lists.

    `faults` has the spans in which a worker may lose state. Everything else counts as a planned change.
    """

    READY_PATH = "/ready"
    # The address to which the clients send, if they do not route themselves.
    proxy = None

    def start(self, count, controllers=3, health=FAST_PROBES, is_fenced=True):
        self.workers = {}
        self.links = {}
        self.logs = {}
        self.stopping = set()
        self.exit_seconds = []
        self.replies = []
        self.faults = []
        self.killed_at = defaultdict(list)
        self.leader_killed_at = []
        self.database = Postgres(self)
        self.database.query((ROOT / "examples/workers/schema.sql").read_text())
        self.database.query(RECORD_SAVES)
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
        name = address.replace(".", "-")
        process = self.spawn(name, COUNTER, address, "--endpoint", format_urls(endpoints), *options)
        self.logs[address] = process.log
        return process

    def wait_until_healthy(self, address):
        eventually(lambda: send(address, "GET", "/")[0] == 200, f"the worker {address}")

    def terminate_worker(self, address):
        """Sends SIGTERM, and records in the background how long the exit takes."""
        process, started = self.workers[address].child, time.monotonic()
        self.stopping.add(address)
        process.terminate()

        def wait():
            if process.wait() == 0:
                self.exit_seconds.append(time.monotonic() - started)

        start_thread(wait)

    def stop_worker(self, address):
        process = self.workers[address].child
        self.terminate_worker(address)
        eventually(lambda: process.poll() is not None, f"the exit of {address}")
        assert process.returncode == 0

    @contextmanager
    def victim(self, address, slots=ALL_SLOTS):
        """Allows the worker at `address` to lose the state of the `slots` that it holds within the context."""
        start = time.time()
        yield
        self.faults.append(Span(address, slots, start, time.time() + RECOVERY_SECONDS))

    def kill_worker(self, address):
        with self.victim(address):
            self.workers[address].kill()
            self.killed_at[address].append(time.time())

    def restart_killed_worker(self, address):
        with self.victim(address):
            self.workers[address].start()

    @contextmanager
    def inject_into_worker(self, fault, address):
        if fault == "kill":
            self.note("faults", f"kill {address}")
            self.kill_worker(address)
            yield
            self.restart_killed_worker(address)
        else:
            with self.victim(address), self.inject(fault, self.workers[address], self.links[address]):
                yield

    def back_up(self):
        super().back_up()
        self.backed_up_slots = {}
        for shard in self.read_topology()["shards"]:
            slots = sum(parse_slots(f"{first}-{last}") for first, last in shard["ranges"])
            self.backed_up_slots[f"{shard['primary']['host']}:{shard['primary']['port']}"] = slots

    def restore(self):
        """A worker keeps the state of the slots that it has in the backup. Nobody waits for its other slots."""
        with ExitStack() as victims:
            for address in self.workers:
                victims.enter_context(self.victim(address, ALL_SLOTS & ~self.backed_up_slots.get(address, 0)))
            super().restore()

    def set_policy(self, **policy):
        self.call("PATCH", CLUSTER, {"policy": policy})

    def count_slots(self):
        """Returns the number of slots of each node in the latest topology."""
        counts = Counter()
        for shard in self.read_topology()["shards"]:
            address = f"{shard['primary']['host']}:{shard['primary']['port']}"
            counts[address] = sum(last - first + 1 for first, last in shard["ranges"])
        return counts

    def is_settled(self):
        """Returns whether the cluster has exactly the listed workers, healthy, with equal shares and no release due."""
        if self.call("GET", CLUSTER)["health"]["status"] != "healthy":
            return False
        counts = self.count_slots()
        are_equal = counts.keys() == self.workers.keys() and max(counts.values()) - min(counts.values()) <= 1
        return are_equal and not self.read_topology().get("releasing")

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

    def route(self, name):
        return self.proxy or str(self.cache.route(name))

    def send_increment(self, address, name, request, timeout):
        """Returns the status and the body of the reply."""
        start = time.time()
        status, body = send(address, "PUT", f"/counters/{name}/{request}", timeout=timeout)
        if status == 200:
            self.replies.append(Reply(name, request, int(body), start, time.time()))
        return status, body

    def increment(self, name, first_address=None):
        """Sends one request, which must succeed."""
        request = secrets.token_hex(8)
        address = first_address or self.route(name)
        try:
            reply = self.send_increment(address, name, request, PLANNED_TIMEOUT_SECONDS)
        except ConnectionError:
            # A worker exits within 0.5 s, which is less than a client needs to find another controller.
            is_reconnecting = any(time.time() - at < RECONNECT_SECONDS for at in self.leader_killed_at)
            if not (is_reconnecting and address in self.stopping):
                raise
            self.note("connections to an exited worker after a leader kill", address)
            eventually(lambda: str(self.cache.route(name)) not in self.stopping, "a newer topology")
            reply = self.send_increment(self.route(name), name, request, PLANNED_TIMEOUT_SECONDS)
        assert reply[0] == 200, (address, name, reply)

    def increment_with_retries(self, name, first_address=None):
        """Repeats one request until it is acknowledged."""
        request = secrets.token_hex(8)

        def attempt(address):
            with suppress(*NETWORK_ERRORS):
                status, body = self.send_increment(address, name, request, REQUEST_TIMEOUT_SECONDS)
                assert status in (200, 421, 503) or (status == 502 and address == self.proxy), body
                return status == 200
            return False

        if not (first_address and attempt(first_address)):
            eventually(lambda: attempt(self.route(name)), f"a reply for {name}")

    @contextmanager
    def under_load(self, seed=0, stray_share=0, retries=False):
        """Yields the list of all requests' seconds. Stray requests imitate a client that has an old topology."""
        is_over = threading.Event()
        increment = self.increment_with_retries if retries else self.increment
        seconds = []

        def run_client(rng):
            while not is_over.wait(REQUEST_DELAY_SECONDS):
                stray = rng.choice(list(self.workers)) if rng.random() < stray_share else None
                started = time.monotonic()
                increment(rng.choice(NAMES), None if stray in self.stopping else stray)
                seconds.append(time.monotonic() - started)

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

        with self.inject_into_worker("cut off", address):
            self.set_policy(health={"release_timeout": "1s"})
            eventually(has_moved, f"the move of slot {slot}")
            self.set_policy(health={"release_timeout": "30s"})
            yield

    def outlive_ownership(self, address):
        """Sends a request to a worker that does not know that another one has its slot."""
        name = self.find_name(address)
        self.increment(name)
        with self.former_owner(address, name):
            self.increment(name)
            self.increment(name, first_address=address)

    def read_history(self):
        saves = []
        for state, at in self.database.query("SELECT state, at FROM saves ORDER BY id"):
            for name, counter in state.items():
                assert counter["value"] == len(counter["requests"]), f"{name} has forgotten some of its requests"
                saves.append(Save(name, counter["requests"][::-1], at))
        holds = []
        for address, log in self.logs.items():
            holds += list_holds(address, log.read_text(), self.killed_at[address])
        return History(list(self.replies), saves, holds, self.faults)

    def check_planned(self):
        """Checks a run without faults. A last request for each counter shows that its state is still there."""
        assert not self.faults
        for name in NAMES:
            self.increment(name)
        history = self.read_history()
        history.check_replies()
        history.check_exclusion()

    def check(self):
        """Makes the workers save all counters, and checks the whole run. Returns the replies that faults have lost."""
        self.workers = {}
        self.start_worker()
        self.settle()
        history = self.read_history()
        history.check_saves()
        lost = history.check_losses()
        history.check_exclusion()
        for log in self.directory.glob("*.log"):
            assert "panicked" not in log.read_text(), log
        return lost
