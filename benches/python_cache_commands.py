"""Times commands through the cache adapters and through their libraries alone: `make bench-cache-commands`."""

import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pymemcache import HashClient
from redis import Redis

from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clients/python/tests"))

from fleet import Fleet

ROUNDS = 15
ROUND_SECONDS = 0.05
KEYS = [f"user:{number}" for number in range(100)]
COMMANDS: dict[str, Callable[[Any], object]] = {
    "get, 100 bytes": lambda client: client.get("user:0"),
    "set, 100 bytes": lambda client: client.set("user:0", bytes(100)),
    "set, 100 KB": lambda client: client.set("large", bytes(100_000)),
    "get, 100 KB": lambda client: client.get("large"),
    "get, 100 keys": lambda client: (client.mget if hasattr(client, "mget") else client.get_many)(KEYS),
}


def time_command(command: Callable[[Any], object], client: object) -> float:
    started, count = time.perf_counter(), 0
    while (elapsed := time.perf_counter() - started) < ROUND_SECONDS:
        command(client)
        count += 1
    return elapsed / count * 1e6


def compare(kind: str) -> None:
    with tempfile.TemporaryDirectory() as directory, Fleet(Path(directory)) as fleet:
        fleet.start_controllers()
        node = fleet.start_server(kind)
        fleet.assign(node)
        cache = fleet.cache()
        fleet.catch_up(cache)
        clients: list[Any]
        if kind == "redis":
            clients = [RedisClient(cache), Redis(node.host, node.port, socket_timeout=1)]
        else:
            options = {"use_pooling": True, "timeout": 1, "no_delay": True, "default_noreply": False}
            clients = [MemcachedClient(cache), HashClient([tuple(node)], **options)]
        for client in clients:
            for key in KEYS:
                client.set(key, bytes(100))
        for name, command in COMMANDS.items():
            rounds = [[time_command(command, client) for client in clients] for _ in range(ROUNDS)]
            ours, theirs = map(min, zip(*rounds, strict=True))
            print(f"{kind:10} {name:15} {ours:10.0f} {theirs:10.0f} {ours / theirs:6.2f}")


print(f"{'':26} adapter µs library µs  ratio")
compare("memcached")
compare("redis")
