"""Runs random adds, drains, aborts, rollbacks, pauses and leader kills on a cache, while clients change its values.

Usage: seeds.py [--jobs N] SEED...

Odd seeds use memcached, and even seeds Redis. No cache server dies while it is in the cluster, and each key has one
client. The staleness that docs/reference/cache-protocol.md allows then comes down to one rule: a reply must follow from
the key's last successful write, or from a later one that reported an error.
"""

import argparse
import json
import random
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from urllib.request import ProxyHandler, Request, build_opener

from pymemcache.exceptions import MemcacheError
from redis import RedisError

from fleet import TIMEOUT, CommandError, Fleet, eventually
from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient

STEPS = 4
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


def connect(cache, kind):
    if kind == "redis":
        return RedisClient(cache, socket_timeout=5)
    return MemcachedClient(cache, timeout=5, connect_timeout=5, default_noreply=False)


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

    def __init__(self, name, client, rng):
        super().__init__()
        self.client, self.rng = client, rng
        self.keys = [f"{name}:{number}" for number in range(KEYS_PER_CLIENT)]
        # The values that each key may have. `None` stands for a miss.
        self.possible = {key: {0} for key in self.keys}
        self.violations, self.counts, self.is_done = [], Counter(), threading.Event()
        write_all(client, dict.fromkeys(self.keys, b"0"))

    def run(self):
        while not self.is_done.wait(COMMAND_INTERVAL_SECONDS):
            key = self.rng.choice(self.keys)
            command = self.rng.choice([self.get, self.get, self.set, self.delete, self.increment, self.increment])
            try:
                command(key)
                self.counts["commands"] += 1
            except CLIENT_ERRORS:
                self.counts["errors"] += 1
            except Exception:
                self.violations.append(traceback.format_exc())

    def judge(self, command, key, reply, allowed):
        if reply not in allowed:
            self.violations.append(f"{time.strftime('%X')} {command} {key} returned {reply}, expected {allowed}")
        self.possible[key] = {reply}

    def get(self, key):
        value = self.client.get(key)
        self.judge("get", key, None if value is None else int(value), self.possible[key])

    def set(self, key):
        value = self.rng.randrange(10**9)
        self.possible[key].add(value)
        self.client.set(key, b"%d" % value)
        self.possible[key] = {value}

    def delete(self, key):
        self.possible[key].add(None)
        self.client.delete(key)
        self.possible[key] = {None}

    def increment(self, key):
        # Redis creates a missing counter, and memcached reports a miss.
        from_miss = 1 if isinstance(self.client, RedisClient) else None
        results = {from_miss if value is None else value + 1 for value in self.possible[key]}
        self.possible[key] |= results
        self.judge("incr", key, self.client.incr(key, 1), results)

    def judge_final_values(self):
        for key, value in read_all(self.client, self.keys).items():
            self.judge("final get", key, None if value is None else int(value), self.possible[key])


class Operator:
    """Changes the fleet, and interferes with each rollout."""

    def __init__(self, fleet, kind, rng):
        self.fleet, self.kind, self.rng = fleet, kind, rng
        self.history, self.keys_moved = [], 0

    def ask(self, *command):
        """Repeats a command that only reads until the group has a leader."""
        return eventually(lambda: self.fleet.cli(*command))

    def list_nodes(self):
        return self.ask("node", "list")

    def choose_change(self):
        nodes = self.list_nodes()
        primaries = [node["address"] for node in nodes if node["role"] == "primary" and node["state"] == "active"]
        choices = ["add"] + ["drain"] * (len(primaries) > 2) + ["add replica"] * (self.kind == "memcached")
        choice = self.rng.choice(choices)
        if choice == "drain":
            return choice, f"--drain={self.rng.choice(sorted(primaries))}"
        server = self.fleet.start_server(self.kind)
        replica_of = f",replica-of={self.rng.choice(sorted(primaries))}" if choice == "add replica" else ""
        return choice, f"--add={server}{replica_of}"

    def take_step(self, cache):
        name, change = self.choose_change()
        rate = self.rng.choice([100_000, 1500])
        event = self.rng.choice(["abort", "rollback", "pause", "kill", "kill"])
        delay_seconds = self.rng.uniform(0, EVENT_DELAY_SECONDS_MAX)
        self.history.append(f"{name}, {event} at {delay_seconds:.0f} s")
        plan = self.fleet.roll_out("plan", "create", change, f"--slots-per-second={rate}")
        time.sleep(delay_seconds)
        self.interfere(event, plan)
        eventually(lambda: self.ask("cluster", "show")["active_plan"] is None, f"the end of {plan}")
        rollout = self.ask("rollout", "show", plan)
        assert not rollout.get("warnings"), rollout["warnings"]
        self.keys_moved += rollout["progress"]["keys_moved"]
        # A server that has left must not be needed for anything.
        self.fleet.catch_up(cache)
        time.sleep(1)
        members = {node["address"] for node in self.list_nodes()}
        for node, server in self.fleet.servers.items():
            if str(node) not in members:
                server.kill()

    def interfere(self, event, plan):
        if event == "kill":
            leader = self.fleet.members[eventually(self.find_leader) - 1]
            leader.kill()
            time.sleep(2)
            leader.start()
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
    rng, kind = random.Random(seed), "memcached" if seed % 2 else "redis"
    fleet.start_controllers(3)
    fleet.assign(*(fleet.start_server(kind) for _ in range(3)))
    limits = [f"--overlap={OVERLAP_SECONDS}s", f"--bytes-per-second={BYTES_PER_SECOND}", "--slots-per-move=128"]
    fleet.configure("--probe=auto", "--probe-timeout=10s", *limits)
    caches = [fleet.cache(fleet.urls[index:] + fleet.urls[:index]) for index in range(CLIENTS + 1)]
    for cache in caches:
        fleet.catch_up(cache)
    reader, *clients = (fleet.enter_context(closing(connect(cache, kind))) for cache in caches)
    idle = {f"idle:{number}": rng.randbytes(20) for number in range(IDLE_KEYS)}
    write_all(reader, idle)
    applications = [
        Application(f"app{index}", client, random.Random(rng.random())) for index, client in enumerate(clients)
    ]

    operator = Operator(fleet, kind, rng)
    for application in applications:
        application.start()
    try:
        for _ in range(STEPS):
            operator.take_step(caches[0])
    finally:
        for application in applications:
            application.is_done.set()
            application.join()

    lost = [key for key, value in read_all(reader, idle).items() if value != idle[key]]
    assert not lost, f"{len(lost)} idle values are lost or altered, such as {lost[0]}, after: {operator.history}"
    counts = Counter()
    for application in applications:
        application.judge_final_values()
        assert not application.violations, f"{application.violations[:5]} after: {operator.history}"
        counts += application.counts
    steps = "; ".join(operator.history)
    traffic = f"{counts['commands']} commands, {counts['errors']} errors"
    return f"{kind}: {traffic}, {operator.keys_moved} values moved ({steps})"


def run_seed(seed):
    """Returns whether the seed has passed."""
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
