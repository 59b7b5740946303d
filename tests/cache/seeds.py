"""Runs random adds, drains, aborts, rollbacks, pauses and faults on a cache, while clients change its values.

Usage: seeds.py [--jobs N] SEED...

Odd seeds use memcached, and even seeds Redis, with a password unless the seed is a multiple of 6. The seeds 3, 4, 7, 8
and so on have full servers. Each rollout has one event, such as a killed leader or a hung member, and one disturbance:
a source or a target stalls, a client flushes the cache, or the controllers are restored from an earlier backup. With
Redis, a client also scans the cache, a source is full and does not evict, and a server restarts from a snapshot.

Each key has one application, which sends each command through one of two clients. One of them hears nothing from the
controllers for up to 30 s at a time. A reply must follow from the key's last successful write or flush, or from a later
write that reported an error. Any other miss needs a reason: the servers are full, a restore or a restart has just
emptied them, or the client's last request to a server of the key has failed.
"""

import argparse
import itertools
import json
import logging
import random
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import NamedTuple
from urllib.request import ProxyHandler, Request, build_opener

from pymemcache import Client
from pymemcache.exceptions import MemcacheError
from redis import Redis, RedisError

from fleet import TIMEOUT, CommandError, Fleet, eventually
from slotkeeper import Node
from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient
from worker_rig import Link

IDLE_KEYS = 4000
CLIENTS = 2
KEYS_PER_CLIENT = 3000
COMMAND_INTERVAL_SECONDS = 0.004
# The controller waits this long for the clients before it moves values.
OVERLAP_SECONDS = 5
# With this limit, the values of a step take a few seconds, so that most events interrupt their move.
BYTES_PER_SECOND = 60_000
EVENT_DELAY_SECONDS_MAX = OVERLAP_SECONDS + 4
CLIENT_ERRORS = (OSError, MemcacheError, RedisError)
BATCH_KEYS = 500
# The probes notice a stall after about 4 s.
PROBES = ["--probe-timeout=1s", "--probe-recovery=1s"]
STALL_SECONDS = (4, 8)
# This is shorter than a stall, so that requests fail and circuit breakers open.
APPLICATION_TIMEOUT_SECONDS = 3
# With this latency, values move between the requests of a flush or a scan, as they do if servers have many keys.
SLOW_REQUEST_SECONDS = 0.2
LAG_SECONDS_MAX = 30
HANG_SECONDS = (5, 10)
# With `-n`, all values are in one slab class, so that old values make room for any other.
SMALL_MEMORY = {"memcached": ["-m", 4, "-n", 100], "redis": ["--maxmemory", "4mb", "--maxmemory-policy", "allkeys-lru"]}
OLD_VALUE = bytes(60)
EVICTED_PERCENT_MAX = 1
SAMPLE_KEYS = 200


class Servers:
    """Starts the cache servers of a seed, and connects to them."""

    def __init__(self, fleet, seed):
        self.fleet = fleet
        self.kind = "memcached" if seed % 2 else "redis"
        self.are_full = seed % 4 in (0, 3)
        self.password = f"secret-{seed}" if self.kind == "redis" and seed % 6 else None
        self.old_keys = (f"old:{number}" for number in itertools.count())

    def __str__(self):
        return self.kind + ", full" * self.are_full + ", password" * bool(self.password)

    def start_controllers(self):
        if not self.password:
            self.fleet.start_controllers(3)
            return
        password_file, config = self.fleet.directory / "redis.password", self.fleet.directory / "slotkeeper.toml"
        password_file.touch(0o600)
        password_file.write_text(self.password)
        config.write_text(f'[redis]\npassword_file = "{password_file}"\nallow_networks = ["127.0.0.0/8"]\n')
        self.fleet.start_controllers(3, "--config", config)

    def start(self):
        options = []
        if self.are_full:
            options += SMALL_MEMORY[self.kind]
        if self.password:
            options += ["--requirepass", self.password]
        return self.fleet.start_server(self.kind, *options)

    def connect(self, cache, timeout_seconds=TIMEOUT, is_slow=False, **options):
        if self.kind == "redis":
            adapter = SlowRedisClient if is_slow else RedisClient
            client = adapter(cache, socket_timeout=timeout_seconds, password=self.password, **options)
        else:
            adapter = SlowMemcachedClient if is_slow else MemcachedClient
            client = adapter(cache, timeout=timeout_seconds, **options)
        return self.fleet.enter_context(closing(client))

    def connect_directly(self, node):
        if self.kind == "redis":
            return closing(Redis(*node, socket_timeout=TIMEOUT, password=self.password))
        return closing(Client(tuple(node), timeout=TIMEOUT, default_noreply=False))

    def count_evictions(self, node):
        with self.connect_directly(node) as server:
            return server.info("stats")["evicted_keys"] if self.kind == "redis" else server.stats()[b"evictions"]

    def fill(self, nodes):
        """In a seed with full servers, fills the free memory of `nodes` with values that nobody reads or moves."""
        if not self.are_full:
            return
        for node in nodes:
            evictions = self.count_evictions(node)
            with self.connect_directly(node) as server:
                while self.count_evictions(node) == evictions:
                    values = dict.fromkeys(itertools.islice(self.old_keys, BATCH_KEYS), OLD_VALUE)
                    store_as_idle(server, values) if self.kind == "redis" else server.set_many(values)


def store_as_idle(server, values):
    """Stores `values`, which are all equal, on a Redis server as if nobody had used them for a day."""
    key, value = next(iter(values.items()))
    payload = server.pipeline().set(key, value).dump(key).execute()[1]
    pipeline = server.pipeline(transaction=False)
    for key in values:
        pipeline.restore(key, 0, payload, replace=True, idletime=24 * 3600)
    pipeline.execute()


class SlowRedisClient(RedisClient):
    def _send(self, node, calls):
        time.sleep(SLOW_REQUEST_SECONDS * (calls[0].args[0] in ("SCAN", "FLUSHDB")))
        return super()._send(node, calls)


class SlowMemcachedClient(MemcachedClient):
    def _server(self, node):
        time.sleep(SLOW_REQUEST_SECONDS)
        return super()._server(node)


class Lag(threading.Thread):
    """Holds up all traffic between a topology cache and the controllers, again and again."""

    def __init__(self, fleet, rng):
        super().__init__(daemon=True)
        self.rng, self.links = rng, [Link(fleet, member) for member in range(len(fleet.urls))]
        self.cache = fleet.cache([link.url for link in self.links])

    def run(self):
        while True:
            time.sleep(self.rng.uniform(1, 10))
            with ExitStack() as stack:
                for link in self.links:
                    stack.enter_context(link.held())
                time.sleep(self.rng.uniform(0, self.rng.choice([4, LAG_SECONDS_MAX])))


def has_failed(client, node):
    """Returns whether the client's last request to a server has failed."""
    server = client._servers.get(node)
    if server is None:
        return False
    breaker = server.breaker if isinstance(client, RedisClient) else server._breaker
    return breaker.is_open


def write_all(client, values):
    for batch in split(list(values)):
        part = {key: values[key] for key in batch}
        client.mset(part) if isinstance(client, RedisClient) else client.set_many(part)


def read_all(client, keys):
    """Returns the value of each key, or `None` if it misses."""
    values = {}
    for batch in split(list(keys)):
        if isinstance(client, RedisClient):
            values |= zip(batch, client.mget(batch), strict=True)
        else:
            values |= dict.fromkeys(batch) | client.get_many(batch)
    return values


def split(keys):
    return [keys[start : start + BATCH_KEYS] for start in range(0, len(keys), BATCH_KEYS)]


class Application(threading.Thread):
    """Sets, deletes, increments and reads its own keys, and judges each reply."""

    def __init__(self, name, servers, cache, rng):
        super().__init__()
        self.servers, self.rng, self.lag = servers, rng, Lag(servers.fleet, random.Random(rng.random()))
        self.clients = [servers.connect(source, APPLICATION_TIMEOUT_SECONDS) for source in (cache, self.lag.cache)]
        self.may_miss = False
        self.keys = [f"{name}:{number}" for number in range(KEYS_PER_CLIENT)]
        # The values that each key may have. `None` stands for a miss.
        self.possible = {}
        self.is_flushing, self.written_during_flush = False, set()
        self.violations, self.counts, self.is_done = [], Counter(), threading.Event()
        # Another thread takes this lock to act between two commands.
        self.lock = threading.Lock()
        self.write_values()

    def run(self):
        self.lag.start()
        while not self.is_done.wait(COMMAND_INTERVAL_SECONDS):
            with self.lock:
                self.send_command()

    def send_command(self):
        key, self.client = self.rng.choice(self.keys), self.rng.choice(self.clients)
        command = self.rng.choice([self.get, self.get, self.set, self.delete, self.increment, self.increment])
        if self.is_flushing or self.may_miss:
            self.possible[key].add(None)
        if self.is_flushing and command != self.get:
            self.written_during_flush.add(key)
        try:
            command(key)
            self.counts["commands"] += 1
            self.counts["lagging"] += self.client._cache.topology.version < self.clients[0]._cache.topology.version
        except CLIENT_ERRORS:
            self.counts["errors"] += 1
        except Exception:
            self.violations.append(traceback.format_exc())

    def judge(self, command, key, reply, allowed, from_miss=None):
        if reply in allowed:
            return
        if reply == from_miss and self.servers.are_full:
            self.counts["evicted"] += 1
            self.possible[key].add(None)
        else:
            self.violations.append(f"{time.strftime('%X')} {command} {key} returned {reply}, expected {allowed}")

    def get(self, key):
        before = self.client._cache.topology
        value = self.client.get(key)
        if value is None:
            for topology in before, self.client._cache.topology:
                # A failed previous owner counts as empty, and the replica of a failed primary may not be filled yet.
                nodes = topology.previous_node(topology.slot_of(key)), topology.route(key)
                if any(has_failed(self.client, node) for node in nodes):
                    return
        self.judge("get", key, None if value is None else int(value), self.possible[key])

    def set(self, key):
        value = self.rng.randrange(10**9)
        # A write that fails on the owner may still have deleted the key on the previous owner.
        self.possible[key] |= {value, None}
        self.client.set(key, b"%d" % value)
        self.possible[key] = {value}

    def delete(self, key):
        self.possible[key].add(None)
        self.client.delete(key)
        self.possible[key] = {None}

    def increment(self, key):
        # Redis creates a missing counter, and memcached reports a miss.
        from_miss = 1 if self.servers.kind == "redis" else None
        results = {from_miss if value is None else value + 1 for value in self.possible[key]}
        # An increment that fails in a key's former place has met a miss there.
        self.possible[key] |= results | ({from_miss} if self.servers.are_full else set())
        reply = self.client.incr(key, 1)
        self.judge("incr", key, reply, results, from_miss)
        self.possible[key] = {reply}

    def write_values(self):
        with self.lock:
            values = {key: self.rng.randrange(10**9) for key in self.keys}
            encoded = {key: b"%d" % value for key, value in values.items()}
            # A circuit breaker may still be open.
            eventually(lambda: write_all(self.clients[0], encoded) is None, ignore=CLIENT_ERRORS)
            self.possible, self.may_miss = {key: {value} for key, value in values.items()}, False

    def judge_values(self, client):
        """Takes another client, because a read of several keys skips a server whose circuit breaker is still open."""
        with self.lock:
            for key, value in read_all(client, self.keys).items():
                if self.may_miss and value is None:
                    continue
                self.judge("read of all keys", key, None if value is None else int(value), self.possible[key])

    def begin_flush(self):
        with self.lock:
            self.is_flushing, self.written_during_flush = True, set()

    def end_flush(self):
        with self.lock:
            self.is_flushing = False
            for key in self.keys:
                if key in self.written_during_flush:
                    self.possible[key].add(None)
                else:
                    self.possible[key] = {None}


class IdleValues:
    """Values that no application uses, so that only the leader moves them."""

    def __init__(self, servers, cache, rng):
        self.servers, self.cache, self.rng = servers, cache, rng
        self.client = servers.connect(cache)
        self.owner_client = servers.connect(cache, read_previous=False)
        self.slow_client = servers.connect(cache, is_slow=True)
        self.keys = [f"idle:{number}" for number in range(IDLE_KEYS)]
        self.missed_by_scans, self.evicted = set(), set()
        self.write_values()

    def write_values(self):
        self.values = {key: self.rng.randbytes(20) for key in self.keys}
        eventually(lambda: write_all(self.client, self.values) is None, ignore=CLIENT_ERRORS)

    def is_leader_moving(self):
        topology = self.cache.topology
        moving = [key for key in self.keys[:SAMPLE_KEYS] if topology.previous_node(topology.slot_of(key))]
        return any(read_all(self.owner_client, moving).values())

    def scan(self):
        listed = {key.decode() for key in self.slow_client.scan_iter("idle:*", count=100_000)}
        assert listed <= self.values.keys(), "a scan has listed keys that nobody has written"
        self.missed_by_scans |= self.values.keys() - listed

    def judge_values(self):
        """Reads all values, which would move them during an overlap."""
        found = {key: value for key, value in read_all(self.client, self.keys).items() if value is not None}
        wrong = [key for key, value in found.items() if value != self.values.get(key)]
        assert not wrong, f"{len(wrong)} idle values are altered or have survived a flush, such as {wrong[0]}"
        missed, self.missed_by_scans = self.missed_by_scans & found.keys(), set()
        assert not missed, f"scans have missed {len(missed)} idle keys, such as {min(missed)}"
        lost = self.values.keys() - found.keys()
        assert not lost or self.servers.are_full, f"{len(lost)} idle values are lost, such as {min(lost)}"
        self.evicted |= lost
        assert len(self.evicted) * 100 <= IDLE_KEYS * EVICTED_PERCENT_MAX, f"{len(self.evicted)} idle values are lost"


class Change(NamedTuple):
    """A request, with one of the servers that values leave and one that they reach."""

    name: str
    option: str
    source: Node
    target: Node


class Operator:
    """Changes the fleet. Interferes with each rollout, and meanwhile disturbs the cache."""

    def __init__(self, servers, idle, applications, rng):
        self.fleet, self.servers, self.rng = servers.fleet, servers, rng
        self.idle, self.applications = idle, applications
        self.history, self.keys_moved = [], 0

    def ask(self, *command):
        """Repeats a command that only reads until the group has a leader."""
        return eventually(lambda: self.fleet.cli(*command))

    def list_nodes(self):
        return self.ask("node", "list")

    def list_primaries(self):
        nodes = self.list_nodes()
        addresses = {node["address"] for node in nodes if node["role"] == "primary" and node["state"] == "active"}
        return [node for node in self.fleet.servers if str(node) in addresses]

    def choose_change(self, primaries):
        choices = ["add"] + ["drain"] * (len(primaries) > 2) + ["add replica"] * (self.servers.kind == "memcached")
        choice = self.rng.choice(choices)
        source, other = self.rng.sample(primaries, 2)
        if choice == "drain":
            return Change(choice, f"--drain={source}", source, other)
        target = self.servers.start()
        replica_of = f",replica-of={source}" if choice == "add replica" else ""
        return Change(choice, f"--add={target}{replica_of}", source, target)

    def take_step(self, disturbance):
        primaries = self.list_primaries()
        change = self.choose_change(primaries)
        # A new replica stays empty, because its fill ends when it evicts.
        self.servers.fill([*primaries, change.target] if change.name == "add" else primaries)
        evictions = self.servers.count_evictions(change.target)
        rate = self.rng.choice([100_000, 1500])
        # A rollback would make the full source a target, which rejects values.
        event = self.rng.choice(["abort", "pause", "kill", "hang"] + ["rollback"] * (disturbance != "full source"))
        backup = self.fleet.directory / "backup"
        if disturbance == "restore":
            self.fleet.cli("snapshot", "save", backup)
        delay_seconds = self.rng.uniform(0, EVENT_DELAY_SECONDS_MAX)
        self.history.append(f"{time.strftime('%X')} {change.name}, {event} at {delay_seconds:.0f} s")
        plan = self.fleet.roll_out("plan", "create", change.option, f"--slots-per-second={rate}")
        has_ended = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(self.disturb, disturbance, change, has_ended)
            try:
                time.sleep(delay_seconds)
                self.interfere(event, plan)
                eventually(lambda: self.ask("cluster", "show")["active_plan"] is None, f"the end of {plan}")
            finally:
                has_ended.set()
            result.result()
        rollout = self.ask("rollout", "show", plan)
        assert not rollout.get("warnings"), rollout["warnings"]
        self.keys_moved += rollout["progress"]["keys_moved"]
        if self.servers.are_full:
            self.history[-1] += f", {self.servers.count_evictions(change.target) - evictions} evictions on a target"
        if disturbance in ("restore", "restart"):
            self.history[-1] += f", then a {disturbance}"
            with self.emptied():
                self.fleet.restore(backup) if disturbance == "restore" else self.restart_from_snapshot()
        # A server that has left must not be needed for anything.
        self.fleet.catch_up(self.idle.cache)
        time.sleep(1)
        members = {node["address"] for node in self.list_nodes()}
        for node, server in self.fleet.servers.items():
            if str(node) not in members:
                server.kill()
        eventually(lambda: all(node["health"]["status"] == "healthy" for node in self.list_nodes()), "healthy nodes")
        self.idle.judge_values()

    def disturb(self, disturbance, change, has_ended):
        if disturbance in ("restore", "restart"):
            return
        if disturbance == "full source":
            self.history[-1] += ", full source"
            with self.servers.connect_directly(change.source) as server:
                settings = server.config_get("maxmemory") | server.config_get("maxmemory-policy")
                server.config_set("maxmemory-policy", "noeviction", "maxmemory", 1)
                has_ended.wait()
                server.config_set(*itertools.chain(*settings.items()))
            return
        started_at = time.monotonic()
        is_stall = disturbance.startswith("stall")
        if is_stall and self.rng.random() < 0.5:
            time.sleep(self.rng.uniform(0, OVERLAP_SECONDS))
        elif change.name == "add replica":
            # The fill begins after this time.
            time.sleep(OVERLAP_SECONDS)
        else:
            eventually(lambda: has_ended.is_set() or self.idle.is_leader_moving(), "the leader to move values")
        self.history[-1] += f", {disturbance} at {time.monotonic() - started_at:.0f} s"
        if is_stall:
            stall_seconds = self.rng.uniform(*STALL_SECONDS)
            self.history[-1] += f" for {stall_seconds:.0f} s"
            with self.fleet.servers[change.source if disturbance == "stall source" else change.target].stopped():
                time.sleep(stall_seconds)
        elif disturbance == "flush":
            self.flush()
        else:
            self.idle.scan()
            while not has_ended.is_set():
                self.idle.scan()

    @contextmanager
    def emptied(self):
        """Allows misses, but no older values. Afterwards, writes new values."""
        self.idle.judge_values()
        for application in self.applications:
            application.may_miss = True
        before = self.idle.cache.topology
        yield
        eventually(
            lambda: self.idle.cache.topology.document["ownership"] != before.document["ownership"], "new numbers"
        )
        time.sleep(OVERLAP_SECONDS)
        for application in self.applications:
            application.judge_values(self.idle.client)
        self.write_values()

    def restart_from_snapshot(self):
        node = self.rng.choice(self.list_primaries())
        with self.servers.connect_directly(node) as server:
            server.save()
        time.sleep(OVERLAP_SECONDS)
        self.fleet.servers[node].kill()
        self.fleet.servers[node].start()

    def flush(self):
        """Empties the cache, judges what is left, and writes new values."""
        for application in self.applications:
            application.begin_flush()
        client = self.idle.slow_client
        assert client.flushdb() if self.servers.kind == "redis" else client.flush_all()
        self.idle.values = {}
        self.idle.judge_values()
        for application in self.applications:
            application.end_flush()
            application.judge_values(self.idle.client)
        self.write_values()

    def write_values(self):
        topology = self.idle.cache.topology
        self.servers.fill(set(topology.primaries.values()) - topology.idle_nodes)
        self.idle.write_values()
        for application in self.applications:
            application.write_values()

    def interfere(self, event, plan):
        if event == "kill":
            leader = self.fleet.members[eventually(self.find_leader) - 1]
            leader.kill()
            time.sleep(2)
            leader.start()
            return
        if event == "hang":
            with self.rng.choice(self.fleet.members).stopped():
                time.sleep(self.rng.uniform(*HANG_SECONDS))
            return
        # The rollout may have ended.
        with suppress(CommandError):
            self.fleet.cli("rollout", event, plan)
            if event == "pause":
                time.sleep(OVERLAP_SECONDS + 1)
                eventually(lambda: self.fleet.cli("rollout", "resume", plan))

    def find_leader(self):
        headers = {"Authorization": f"Bearer {self.fleet.token_file.read_text().strip()}"}
        request = Request(f"{self.fleet.urls[0]}/v1/status", headers=headers)
        with build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT) as reply:
            return json.load(reply)["leader"]


def run_steps(fleet, seed):
    """Returns a summary. Raises `AssertionError` if a value is wrong."""
    rng, servers = random.Random(seed), Servers(fleet, seed)
    servers.start_controllers()
    nodes = [servers.start() for _ in range(3)]
    servers.fill(nodes)
    fleet.assign(*nodes)
    limits = [f"--overlap={OVERLAP_SECONDS}s", f"--bytes-per-second={BYTES_PER_SECOND}", "--slots-per-move=128"]
    fleet.configure("--probe=redis" if servers.password else "--probe=auto", *PROBES, *limits)
    caches = [fleet.cache(fleet.urls[index:] + fleet.urls[:index]) for index in range(CLIENTS + 1)]
    for cache in caches:
        fleet.catch_up(cache)
    idle = IdleValues(servers, caches[0], random.Random(rng.random()))
    applications = [
        Application(f"app{index}", servers, cache, random.Random(rng.random()))
        for index, cache in enumerate(caches[1:])
    ]

    operator = Operator(servers, idle, applications, rng)
    disturbances = ["stall source", "stall target", "flush", "restore"]
    disturbances += ["scan", "full source", "restart"] * (servers.kind == "redis")
    rng.shuffle(disturbances)
    for application in applications:
        application.start()
    try:
        for disturbance in disturbances:
            operator.take_step(disturbance)
    except Exception as error:
        raise AssertionError(f"a step has failed on {servers}: {operator.history}") from error
    finally:
        for application in applications:
            application.is_done.set()
            application.join()

    counts = Counter()
    for application in applications:
        application.judge_values(idle.client)
        assert not application.violations, f"{application.violations[:5]} on {servers} after: {operator.history}"
        counts += application.counts
    evicted_max = CLIENTS * KEYS_PER_CLIENT * EVICTED_PERCENT_MAX / 100
    assert counts["evicted"] <= evicted_max, f"{counts['evicted']} values are lost after: {operator.history}"
    steps = "; ".join(operator.history)
    traffic = f"{counts['commands']} commands, {counts['lagging']} under an old topology, {counts['errors']} errors"
    values = f"{operator.keys_moved} values moved, {counts['evicted'] + len(idle.evicted)} evicted"
    return f"{servers}: {traffic}, {values} ({steps})"


def run_seed(seed):
    """Returns whether the seed has passed."""
    # The lagging clients warn of every failed poll.
    logging.getLogger("slotkeeper").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as directory, Fleet(directory) as fleet:
        try:
            print(f"passed seed {seed}: {run_steps(fleet, seed)}", flush=True)
            return True
        except Exception:
            logs = "".join(f"member {member.log.stem}:\n{member.log.read_text()[-3000:]}" for member in fleet.members)
            print(f"FAILED seed {seed}:\n{traceback.format_exc()}{logs}", flush=True)
            return False


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=4, help="how many seeds run at once")
    parser.add_argument("seeds", type=int, nargs="*", default=list(range(1, 21)))
    arguments = parser.parse_args()
    with ProcessPoolExecutor(arguments.jobs) as pool:
        results = list(pool.map(run_seed, arguments.seeds))
    print(f"{sum(results)} of {len(results)} seeds passed")
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
