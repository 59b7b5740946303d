"""Imitates a platform such as Kubernetes: starts and stops workers, and posts the list of ready ones every second.

It also measures how long slots stay with a worker that is down. Nothing here steers or repairs the cluster.
"""

import math
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from deployment import CLUSTER, RefusedError, eventually, free_port, send
from workers import build_list_request
from workers_history import SLOTS

LIST_INTERVAL_SECONDS = 1
WATCH_INTERVAL_SECONDS = 0.05
ZONES = 3
# A platform lists a dead instance until its readiness probe has failed several times, or its host has timed out.
DEAD_LISTED_SECONDS = 7
# The surge and the unavailability of a rolling deploy, as shares of the workers. The first pair is Kubernetes' default.
DEPLOY_STRATEGIES = (0.25, 0.25), (1, 0), (0, 0.5), (0.5, 0.5)


class Orchestrator:
    """`service.workers` has the listed workers, and `running` those that serve requests, whether listed or not."""

    def __init__(self, service, rng):
        self.service, self.rng = service, rng
        self.running = dict(service.workers)
        self.unreachable = []
        self.unserved_seconds_max = 0

    @contextmanager
    def at_work(self):
        """Posts lists and watches the slots until the context ends."""
        is_over = threading.Event()
        with ThreadPoolExecutor() as pool:
            tasks = [pool.submit(self.post_lists, is_over), pool.submit(self.watch_slots, is_over)]
            try:
                yield
            finally:
                is_over.set()
                for task in tasks:
                    task.result()

    def post_lists(self, is_over):
        while not is_over.is_set():
            started = time.monotonic()
            listed = [*self.service.workers, *self.unreachable]
            try:
                self.service.call("POST", f"{CLUSTER}/plans", build_list_request(listed))
            except RefusedError as error:
                # Only a list without a healthy worker may be refused.
                assert error.code == "node-unreachable", error
                self.service.note("lists without a healthy worker", error)
            is_over.wait(started + LIST_INTERVAL_SECONDS - time.monotonic())

    def watch_slots(self, is_over):
        """Records the longest time for which one slot had no running owner, while a running worker was listed."""
        unserved_since = {}
        previous = None
        while not is_over.wait(WATCH_INTERVAL_SECONDS):
            now = time.monotonic()
            topology = self.service.cache.topology
            up = {address for address, process in list(self.running.items()) if process.child.poll() is None}
            can_serve = not up.isdisjoint(list(self.service.workers))
            if previous == (topology.version, up, can_serve):
                continue
            previous = topology.version, up, can_serve
            unserved = set(range(SLOTS) if can_serve else ())
            for shard in topology.document["shards"]:
                if str(topology.primaries[shard["id"]]) in up:
                    unserved.difference_update(*(range(first, last + 1) for first, last in shard["ranges"]))
            served_again = [since for slot, since in unserved_since.items() if slot not in unserved]
            seconds = now - min(served_again, default=now)
            if seconds > self.unserved_seconds_max:
                self.unserved_seconds_max = seconds
                self.service.log("longest outage so far", f"{seconds:.1f} s")
            unserved_since = {slot: unserved_since.get(slot, now) for slot in unserved}

    def wait_until_settled(self):
        eventually(self.service.is_settled, "equal shares on the listed workers")

    def spawn(self):
        """Starts a worker, and returns its address and its process. It is not listed yet."""
        address = f"127.0.0.1:{free_port()}"
        return address, self.service.spawn_worker(address, self.service.endpoints)

    def list_when_ready(self, address, process):
        eventually(lambda: send(address, "GET", self.service.READY_PATH)[0] == 200, f"the worker {address}")
        self.running[address] = self.service.workers[address] = process

    def terminate(self, addresses):
        """Sends SIGTERM. A platform takes a moment to drop such workers from its list."""
        for address in addresses:
            self.service.terminate_worker(address)
        time.sleep(self.rng.uniform(0, 0.5))
        for address in addresses:
            del self.service.workers[address]

    def kill(self, address):
        del self.running[address]
        self.service.kill_worker(address)

    def scale(self, count):
        """Starts or stops workers, all at once."""
        listed = list(self.service.workers)
        self.service.log("scale", f"from {len(listed)} to {count}")
        for address, process in [self.spawn() for _ in range(count - len(listed))]:
            self.list_when_ready(address, process)
        self.terminate(self.rng.sample(listed, max(len(listed) - count, 0)))

    def deploy(self, strategy):
        """Replaces every worker as a Kubernetes Deployment does, which does not wait for stopping workers."""
        old = list(self.service.workers)
        self.rng.shuffle(old)
        count = len(old)
        surge, unavailable = (math.ceil(count * strategy[0]), math.floor(count * strategy[1]))
        self.service.note("deploys", f"{count} workers, surge {surge}, unavailable {unavailable}")
        starting, started = [], 0
        while old or starting or started < count:
            while started < count and len(old) + started < count + surge:
                starting.append(self.spawn())
                started += 1
            spare = max(len(self.service.workers) - (count - unavailable), 0)
            self.terminate(old[:spare])
            del old[:spare]
            for _ in range(self.rng.randint(min(len(starting), 1), len(starting))):
                self.list_when_ready(*starting.pop(0))

    def deploy_with_unreachable_worker(self):
        """The platform lists a worker whose address stays silent for the controller."""
        with socket.create_server(("127.0.0.1", free_port())) as listener:
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            self.unreachable = [address]
            self.deploy(self.rng.choice(DEPLOY_STRATEGIES))

            def has_applied():
                owners = {owner for owner, slots in self.service.count_slots().items() if slots}
                assert address not in owners
                return owners == self.service.workers.keys()

            eventually(has_applied, "slots on all reachable workers")
            self.unreachable = []

    def scale_in_bursts(self):
        count = len(self.service.workers)
        self.service.note("bursts")
        for _ in range(4):
            self.scale(self.rng.randint(1, count + count // 2))
            time.sleep(self.rng.uniform(0, 1.5))
        self.scale(count)

    def crash_most(self):
        """Kills more workers than a failover may eject, and keeps listing them."""
        count = len(self.service.workers)
        victims = self.rng.sample(list(self.service.workers), self.rng.randint(count // 2 + 1, count - 1))
        self.service.note("mass crashes", f"{len(victims)} of {count}")
        for address in victims:
            self.kill(address)
        time.sleep(DEAD_LISTED_SECONDS)
        for address in victims:
            del self.service.workers[address]
        self.scale(count)

    def crash_in_loops(self):
        """Kills some workers again and again. They restart at the same addresses, and stay listed."""
        victims = self.rng.sample(list(self.service.workers), self.rng.randint(1, 3))
        self.service.note("crash loops", victims)

        def crash_repeatedly(address, pauses):
            process = self.running[address]
            for down_seconds, up_seconds in pauses:
                self.kill(address)
                time.sleep(down_seconds)
                self.service.restart_killed_worker(address)
                self.list_when_ready(address, process)
                time.sleep(up_seconds)

        pauses = [[(self.rng.uniform(0, 6), self.rng.uniform(0, 3)) for _ in range(3)] for _ in victims]
        with ThreadPoolExecutor() as pool:
            list(pool.map(crash_repeatedly, victims, pauses))

    def lose_zone(self):
        """Suspends a third of the workers, rounded up, so that their addresses are silent. They stay listed."""
        zone = list(self.service.workers)[::ZONES]
        self.service.note("lost zones", f"{len(zone)} of {len(self.service.workers)}")
        with ExitStack() as outage:
            for address in zone:
                outage.enter_context(self.service.victim(address))
                outage.enter_context(self.running.pop(address).stopped())
            time.sleep(DEAD_LISTED_SECONDS)
        for address in zone:
            self.list_when_ready(address, self.service.workers[address])
