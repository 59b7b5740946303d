"""Runs client processes through scale-out, drain, rollback and failover, and then checks what they read.

`SLOTKEEPER_TEST_SEED` selects the commands, the keys and the server that fails. The timing differs between runs.
`SLOTKEEPER_TEST_PLAIN_KEYS=1` turns off ownership numbers, which must make the test fail.

Each client follows the controller on its own, so one can lag behind another. The checks use only the recorded order of
the operations, so they hold at any speed.
"""

import multiprocessing
import os
import pickle
import random
import time
from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import dataclass
from types import SimpleNamespace

import pymemcache
import pytest
import redis

from fleet import FAST_MOVES, TIMEOUT, eventually
from slotkeeper import Placement, ServerKind, TopologyCache, Version
from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient

SEED = int(os.environ.get("SLOTKEEPER_TEST_SEED", "1"))
PLAIN_KEYS = bool(os.environ.get("SLOTKEEPER_TEST_PLAIN_KEYS"))
CLIENTS = 3
# The clients contend for the first keys. Many of the others stay untouched during an overlap.
KEYS, CONTENDED_KEYS = 600, 24
OPERATIONS_PER_PHASE = 250
TTL_SECONDS = 3600
# The protocol allows stale values after a client has stalled for this long.
STALL_SECONDS = 5
SERVER_ERRORS = OSError, pymemcache.MemcacheError, redis.ConnectionError, redis.TimeoutError


@dataclass
class Operation:
    key: str
    command: str
    version: Version
    placement: Placement
    value: object = None
    """What was written or read. `None` is a miss or a deletion."""
    start: float = 0
    end: float = 0
    failed: bool = False


class Memcached:
    """A value is a pair of bytes and flags."""

    def __init__(self, view):
        serde = SimpleNamespace(serialize=lambda _, value: value, deserialize=lambda _, data, flags: (data, flags))
        self.client = MemcachedClient(view, serde=serde, timeout=TIMEOUT)
        self.read, self.delete = self.client.get, self.client.delete

    def generate(self, key, rng):
        return rng.randbytes(rng.randrange(16, 200)), rng.getrandbits(32)

    def write(self, key, value):
        assert self.client.set(key, value, TTL_SECONDS)

    def touch(self, key):
        self.client.touch(key, TTL_SECONDS)

    @staticmethod
    def read_ttls(node, keys):
        with closing(pymemcache.Client(tuple(node))) as server:
            replies = [server.raw_command(b"mg %s t" % key) for key in keys]
        return [int(reply.removeprefix(b"HD t")) for reply in replies if reply != b"EN"]


class Redis:
    """The number in a key selects its data type."""

    def __init__(self, view):
        self.client = RedisClient(view, socket_timeout=TIMEOUT)
        self.delete = self.client.delete

    def generate(self, key, rng):
        members = [rng.randbytes(16) for _ in range(rng.choice([1, 3, 3, 3, 3, 150]))]
        scored = [(member, float(score)) for score, member in enumerate(members)]
        return [b"".join(members), dict(zip(members, members[::-1], strict=True)), members, set(members), scored][
            int(key) % 5
        ]

    def read(self, key):
        reads = [
            lambda: self.client.get(key),
            lambda: self.client.hgetall(key),
            lambda: self.client.lrange(key, 0, -1),
            lambda: self.client.smembers(key),
            lambda: [tuple(pair) for pair in self.client.zrange(key, 0, -1, withscores=True)],
        ]
        return reads[int(key) % 5]() or None

    def write(self, key, value):
        pipeline = self.client.pipeline(transaction=True).delete(key)
        writes = [
            lambda: pipeline.set(key, value),
            lambda: pipeline.hset(key, mapping=value),
            lambda: pipeline.rpush(key, *value),
            lambda: pipeline.sadd(key, *value),
            lambda: pipeline.zadd(key, dict(value)),
        ]
        writes[int(key) % 5]().expire(key, TTL_SECONDS).execute()

    def touch(self, key):
        self.client.expire(key, TTL_SECONDS)

    @staticmethod
    def read_ttls(node, keys):
        with redis.Redis(*node) as server:
            return [ttl for ttl in map(server.ttl, keys) if ttl != -2]


DRIVERS = {ServerKind.MEMCACHED: Memcached, ServerKind.REDIS: Redis}


class View:
    """Remembers the topology that the adapter has used last."""

    def __init__(self, cache, topologies):
        self.cache, self.topologies = cache, topologies

    @property
    def topology(self):
        self.used = self.cache.topology
        self.topologies[self.used.version] = self.used
        return self.used


def run_client(index, kind, urls, token, shared, history_file):
    rng, history, topologies = random.Random(f"{SEED}-{index}"), [], {}
    with TopologyCache(urls, token=token) as cache:
        cache.ready(TIMEOUT)
        view = View(cache, topologies)
        driver = DRIVERS[kind](view)
        while not shared.stop.value:
            key = str(rng.randrange(rng.choice([KEYS, KEYS, CONTENDED_KEYS])))
            [command] = rng.choices(["read", "write", "delete", "touch"], [10, 6, 2, 1])
            topology = view.topology
            operation = Operation(key, command, topology.version, topology.locate(key, kind))
            if command == "write":
                operation.value = driver.generate(key, rng)
            operation.start = time.monotonic()
            try:
                if command == "read":
                    operation.value = driver.read(key)
                elif command == "write":
                    driver.write(key, operation.value)
                else:
                    getattr(driver, command)(key)
            except SERVER_ERRORS:
                operation.failed = True
            operation.end = time.monotonic()
            # The adapter repeats a command whose topology was outdated.
            operation.version, operation.placement = view.used.version, view.used.locate(key, kind)
            history.append(operation)
            shared.epochs[index], shared.counts[index] = topology.version.epoch, len(history)
            time.sleep(0.001)
    placements = {}
    for version, topology in topologies.items():
        placements[version] = {str(key): topology.locate(str(key), kind) for key in range(KEYS)}
    history_file.write_bytes(pickle.dumps((history, placements)))


class Clients:
    def __init__(self, fleet, kind, cache):
        context = multiprocessing.get_context("spawn")
        self.fleet, self.cache = fleet, cache
        self.shared = SimpleNamespace(
            stop=context.RawValue("b"), epochs=context.RawArray("q", CLIENTS), counts=context.RawArray("q", CLIENTS)
        )
        self.files = [fleet.directory / f"history-{index}" for index in range(CLIENTS)]
        self.processes = []
        for index, file in enumerate(self.files):
            arguments = index, kind, fleet.urls, fleet.client_token, self.shared, file
            process = context.Process(target=run_client, args=arguments)
            process.start()
            fleet.callback(process.kill)
            self.processes.append(process)

    def exercise(self):
        """Waits until every client has run more operations with the current topology or a newer one."""
        epoch = self.fleet.catch_up(self.cache).version.epoch
        self.wait_until(lambda index: self.shared.epochs[index] >= epoch)
        counts = list(self.shared.counts)
        self.wait_until(lambda index: self.shared.counts[index] >= counts[index] + OPERATIONS_PER_PHASE)

    def wait_until(self, condition):
        def poll():
            assert all(process.is_alive() for process in self.processes), "a client has crashed"
            return all(map(condition, range(CLIENTS)))

        eventually(poll)

    def stop(self):
        """Returns the operations of all clients, and the placement of each key in each version that one has used."""
        self.shared.stop.value = True
        for process in self.processes:
            process.join(TIMEOUT)
        operations, placements = [], {}
        for file in self.files:
            history, seen = pickle.loads(file.read_bytes())
            operations.extend(history)
            placements.update(seen)
        return operations, placements


def nodes_of(locations):
    return {location.node for location in locations}


def find_unreliable(history):
    """Returns the operations on one key that stalled or failed. The protocol promises nothing around them."""
    return [operation for operation in history if operation.failed or operation.end - operation.start > STALL_SECONDS]


def find_cold_starts(key, placements):
    """Returns the versions at which `key` got a new owner that nobody could move the value to.

    This uses only the servers, and not the ownership numbers that are under test. It includes the versions in which no
    client has used the key, because the controller moves such values.
    """
    starts, owners = [], None
    for version in sorted(placements):
        placement = placements[version][key]
        if owners and not owners & nodes_of(placement.copies + placement.sources):
            starts.append(version)
        owners = nodes_of(placement.copies)
    return starts


def check_key(history, cold_starts, victim, killed_at):
    """Yields a finding for each read of one key. `history` is sorted by the start times."""
    unreliable = find_unreliable(history)
    changes = [operation for operation in history if operation.command in ("write", "delete")]
    for read in history:
        if read.command != "read" or read.failed:
            continue
        # These changes ended before the read, and only reliable operations have run since they started.
        reliable_since = max((operation.end for operation in unreliable if operation.start < read.end), default=0)
        settled = [change for change in changes if reliable_since < change.start and change.end < read.start]
        origins = [change for change in changes if change.value == read.value and change.start < read.end]
        locations = read.placement.copies + read.placement.sources
        if read.value is None:
            is_lost = (
                settled
                and all(deletion.end < settled[-1].start for deletion in origins)
                and settled[-1].placement.copies[0] in locations
                and not (victim in nodes_of(locations) and read.end > killed_at)
            )
            yield "lost" if is_lost else "miss", read
        elif not origins:
            yield "altered", read
        elif any(origins[0].version < start <= read.version for start in cold_starts):
            yield "earlier ownership", read
        elif settled and origins[0].end < settled[-1].start:
            yield "overwritten", read
        elif not settled:
            yield "unchecked", read
        else:
            is_moved = not nodes_of(origins[0].placement.copies) & nodes_of(read.placement.copies)
            yield "moved" if is_moved else "hit", read


def change_topology(fleet, kind, clients, primaries):
    """Runs each kind of change while the clients work. Returns the server that it killed, and when."""

    def count_slots(node):
        return list(map(clients.cache.topology.node, range(16384))).count(node)

    clients.exercise()
    added = fleet.start_server(kind.value)
    # Without an overlap, the former owners keep all values. The drain then returns the slots to them.
    for overlap, flag in ("0s", "--add"), ("2s", "--drain"):
        fleet.configure(f"--overlap={overlap}")
        fleet.finish("plan", "create", flag, added)
        clients.exercise()

    # The remaining changes interrupt each other's overlaps.
    fleet.configure("--overlap=1h")
    added = fleet.start_server(kind.value)
    plan = fleet.roll_out("plan", "create", "--add", added)
    eventually(lambda: count_slots(added) == 4096)
    clients.exercise()

    fleet.cli("rollout", "rollback", plan, *(["--ack=stale-cache"] if PLAIN_KEYS else []))
    eventually(lambda: count_slots(added) == 0)
    clients.exercise()

    victim, killed_at = random.Random(SEED).choice(primaries), time.monotonic()
    fleet.servers[victim].kill()
    eventually(lambda: count_slots(victim) == 0)
    clients.exercise()
    return victim, killed_at


@pytest.mark.parametrize("kind", ServerKind, ids=lambda kind: kind.value)
def test_clients_read_no_stale_or_altered_values(fleet, kind):
    fleet.start_controllers()
    primaries = [fleet.start_server(kind.value) for _ in range(3)]
    fleet.assign(*primaries)
    probes = [f"--probe={kind.value}", "--probe-interval=200ms", "--probe-timeout=60s", "--probe-recovery=200ms"]
    fleet.configure(f"--plain-keys={str(PLAIN_KEYS).lower()}", "--healing=automatic", *probes, *FAST_MOVES)
    if kind is ServerKind.MEMCACHED:
        for primary in primaries:
            replica = fleet.start_server("memcached")
            fleet.finish("plan", "create", "--add", f"{replica},replica-of={primary}")
    cache = fleet.cache()
    assert len(fleet.catch_up(cache).locate("0", kind).copies) == (2 if kind is ServerKind.MEMCACHED else 1)
    clients = Clients(fleet, kind, cache)
    victim, killed_at = change_topology(fleet, kind, clients, primaries)

    histories, findings = defaultdict(list), defaultdict(list)
    operations, placements = clients.stop()
    for operation in sorted(operations, key=lambda operation: operation.start):
        histories[operation.key].append(operation)
    for key, history in histories.items():
        for finding, read in check_key(history, find_cold_starts(key, placements), victim, killed_at):
            findings[finding].append(read)
    counts = Counter({finding: len(reads) for finding, reads in findings.items()})
    print(f"seed {SEED}: {counts}")
    for violation in "altered", "earlier ownership", "overwritten", "lost":
        assert not findings[violation], (violation, histories[findings[violation][0].key])
    assert counts["hit"] > counts["unchecked"] and counts["moved"] > 10

    for operation in filter(lambda operation: operation.failed, operations):
        is_affected = victim in nodes_of(operation.placement.copies + operation.placement.sources)
        assert is_affected and operation.end > killed_at or operation.end - operation.start > STALL_SECONDS, operation
    locations = {copy for operation in operations for copy in operation.placement.copies}
    for node in nodes_of(locations) - {victim}:
        ttls = DRIVERS[kind].read_ttls(node, [key for holder, key in locations if holder == node])
        assert all(0 < ttl <= TTL_SECONDS + STALL_SECONDS for ttl in ttls)
