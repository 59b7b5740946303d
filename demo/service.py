#!/usr/bin/env python3
"""Runs examples/kv with three controllers, and adds, kills and drains nodes while clients use it."""

import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/service"))

from deployment import Deployment, list_nodes
from history import COLD_KEYS, HOT_KEYS, Clients

SLOTS_PER_CELL = 512


@contextmanager
def step(kv, title):
    print(title, end="", flush=True)
    started = time.monotonic()
    yield
    print(f" ({time.monotonic() - started:.1f} s)")
    for shard in kv.read_shards():
        slots = range(SLOTS_PER_CELL // 2, 16384, SLOTS_PER_CELL)
        bar = "".join("█" if any(first <= slot <= last for first, last in shard["ranges"]) else "·" for slot in slots)
        primary, *replicas = list_nodes(shard)
        print(f"  {bar}  primary {primary}, replica {', '.join(replicas) or 'none'}")
    print()


def main():
    with tempfile.TemporaryDirectory() as directory, Deployment(directory, has_links=False) as kv:
        clients = Clients(kv)
        with step(kv, "Start three controllers and two shards"):
            kv.start(health={"recovery": "1s"}, slots_per_move=512)
            clients.complete("PUT", HOT_KEYS + COLD_KEYS)
        first, second = (list_nodes(shard)[0] for shard in kv.read_shards())
        with clients.running(pause=0.01):
            with step(kv, "Add a shard, while clients read, write and delete"):
                kv.finish(kv.request(add=kv.start_shard()))
            with step(kv, f"Drain the shard of {first}, and kill the primary {second} meanwhile"):
                plan = kv.request(drain_shards=[first])
                kv.nodes[second].kill()
                kv.finish(plan)
            with step(kv, f"Restart {second}, which gets a new copy"):
                kv.nodes[second].start()
                kv.wait_for_replicas()
        print(f"All {clients.check()} acknowledged operations are linearizable, and each node has exactly its keys.")


if __name__ == "__main__":
    main()
