"""Times the route of a key among 100 nodes, against the consistent-hashing packages of PyPI. Run `make bench-routing`.

The contenders take turns, and the fastest round of each counts, so that other load on the machine matters less.
"""

import time
from collections.abc import Callable
from hashlib import sha256
from uuid import UUID

import jump
from pymemcache.client.rendezvous import RendezvousHash
from uhashring import HashRing
from xxhash import xxh3_64_intdigest

from slotkeeper import Topology

NODES = 100
KEYS = 500
MEASURE_SECONDS = 3
HOSTS = [f"10.0.0.{index + 1}" for index in range(NODES)]
ADDRESSES = [f"{host}:9000" for host in HOSTS]
WORKLOADS: dict[str, Callable[[str], str]] = {
    "short": lambda digits: f"user:{digits[:5]}",
    "uuid": lambda digits: str(UUID(digits[:32])),
    "long": lambda digits: f"https://example.org/assets/{digits}?signature={digits}{digits[:32]}",
}


def build_topology() -> Topology:
    shards = []
    for index, host in enumerate(HOSTS):
        slots = [index * 16384 // NODES, (index + 1) * 16384 // NODES - 1]
        shards.append({"id": host, "primary": {"host": host, "port": 9000}, "replicas": [], "ranges": [slots]})
    header = {"kind": "full", "cluster_id": "c", "generation": 1, "epoch": 1}
    hashing = {"slots": 16384, "key_hash": "crc16-xmodem", "hash_tag": "{}"}
    return Topology(header | hashing | {"shards": shards, "unassigned": [], "moving": []})


def route_with_jump(key: str) -> str:
    """The package takes only integers, so this adds one of the fastest hash functions. Both are written in C."""
    index: int = jump.hash(xxh3_64_intdigest(key.encode()), NODES)
    return ADDRESSES[index]


def measure(contenders: dict[str, Callable[[str], object]], keys: list[str]) -> dict[str, float]:
    """Returns the nanoseconds per route of each contender."""
    rounds: dict[str, list[float]] = {name: [] for name in contenders}
    while due := [name for name, seconds in rounds.items() if sum(seconds) < MEASURE_SECONDS / len(rounds)]:
        for name in due:
            started = time.process_time()
            list(map(contenders[name], keys))
            rounds[name].append(time.process_time() - started)
    return {name: min(seconds) / len(keys) * 1e9 for name, seconds in rounds.items()}


def main() -> None:
    contenders = {
        "slotkeeper": build_topology().route,
        "jump-consistent-hash with xxhash": route_with_jump,
        "uhashring": HashRing(ADDRESSES).get_node,
        "pymemcache": RendezvousHash(ADDRESSES).get_node,
    }
    for workload, build_key in WORKLOADS.items():
        keys = [build_key(sha256(b"%d" % number).hexdigest()) for number in range(KEYS)]
        results = measure(contenders, keys)
        print(f"{workload} keys of {len(keys[0])} bytes: ns per route, and that time relative to slotkeeper's")
        for name, nanoseconds in results.items():
            print(f"  {name:34}{nanoseconds:10.0f}{nanoseconds / results['slotkeeper']:9.2f}", flush=True)


main()
