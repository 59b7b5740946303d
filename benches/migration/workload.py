"""The clients that run during a move."""

import multiprocessing
import random
import socket
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field

import redis
from cluster import PORT, TIMEOUT, key_name

PROBE_PAUSE_SECONDS = 0.002
WRITE_PAUSE_SECONDS = 0.001
NEW_KEY_SHARE = 0.2


class Background:
    """Runs `client(stop, *arguments)` in a process, so that clients do not wait for each other's interpreter lock."""

    def __init__(self, stack, client, *arguments):
        context = multiprocessing.get_context("fork")
        self.stop = context.Event()
        self.receiver, sender = context.Pipe(duplex=False)
        process = context.Process(target=lambda: sender.send(client(self.stop, *arguments)))
        process.start()
        sender.close()
        stack.callback(process.join)
        stack.callback(process.kill)

    def finish(self):
        """Stops the client and returns its result. Raises EOFError if the client has crashed."""
        self.stop.set()
        return self.receiver.recv()


@dataclass
class Requests:
    slots: int
    latencies_ms: list = field(default_factory=list)
    failed: int = 0


def probe(stop, source_of_slot):
    """Sends two-key commands for random slots to the slots' sources, one at a time, over Unix sockets.

    One of the keys does not exist, as in lock and queue scripts, so the command fails for as long as its slot is open.
    The probe uses plain sockets, because a client library would take several times the CPU time.
    """
    requests = Requests(len(source_of_slot))
    slots = list(source_of_slot)
    with ExitStack() as stack:
        streams = {}
        for source in set(source_of_slot.values()):
            connection = stack.enter_context(socket.socket(socket.AF_UNIX))
            connection.settimeout(TIMEOUT)
            connection.connect(source.socket_path)
            streams[source] = stack.enter_context(connection.makefile("rwb"))
        while not stop.is_set():
            slot = random.choice(slots)
            stream = streams[source_of_slot[slot]]
            stream.write(f"EXISTS {key_name(slot, 0)} {key_name(slot, 'absent')}\r\n".encode())
            sent = time.perf_counter()
            stream.flush()
            reply = stream.readline()
            requests.latencies_ms.append(1000 * (time.perf_counter() - sent))
            # After ASK, the target would reply TRYAGAIN. After MOVED, it would serve the request.
            if reply.startswith((b"-TRYAGAIN ", b"-ASK ")):
                requests.failed += 1
            time.sleep(PROBE_PAUSE_SECONDS)
    return requests


def make_value(version, size):
    return random.Random(version).randbytes(size)


@dataclass
class Writes:
    acknowledged: int = 0
    failed: int = 0
    # By slot and key: the last acknowledged version and the failed writes after it, which may have taken effect.
    allowed_versions: dict = field(default_factory=dict)
    # The slot and the key of each attempt to create a key.
    new_keys: list = field(default_factory=list)

    def verify(self, owners, value_bytes):
        for (slot, key), versions in self.allowed_versions.items():
            if owners[slot].client.get(key) not in [make_value(version, value_bytes) for version in versions]:
                raise RuntimeError(f"{key} on {owners[slot].address} does not have its last acknowledged value")

    def count_new_keys(self, owners):
        return Counter(slot for slot, key in self.new_keys if owners[slot].client.exists(key))


def write(stop, cluster):
    """Overwrites and creates random keys with redis-py's cluster client, over the network."""
    writes = Writes()
    with redis.RedisCluster(cluster.seed.ip, PORT, protocol=2) as client:
        while not stop.is_set():
            version = random.getrandbits(64)
            slot = random.choice(cluster.filled_slots)
            if random.random() < NEW_KEY_SHARE:
                key = key_name(slot, f"new-{version}")
                writes.new_keys.append((slot, key))
            else:
                key = key_name(slot, random.randrange(cluster.scenario.keys_per_slot))
            try:
                client.set(key, make_value(version, cluster.scenario.value_bytes))
            except (redis.RedisError, redis.exceptions.RedisClusterException):
                writes.failed += 1
                if (slot, key) in writes.allowed_versions:
                    writes.allowed_versions[slot, key].append(version)
            else:
                writes.acknowledged += 1
                writes.allowed_versions[slot, key] = [version]
            time.sleep(WRITE_PAUSE_SECONDS)
    return writes
