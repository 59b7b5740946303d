"""Runs examples/workers with three controllers, and adds, stops and kills workers while clients use them."""

import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/service"))

from deployment import eventually
from workers import Workers

SLOTS_PER_CELL = 256


def draw_slots(service):
    for shard in service.read_topology()["shards"]:
        slots = range(SLOTS_PER_CELL // 2, 16384, SLOTS_PER_CELL)
        bar = "".join("█" if any(first <= slot <= last for first, last in shard["ranges"]) else "·" for slot in slots)
        print(f"  {bar}  port {shard['primary']['port']}")


@contextmanager
def step(service, title):
    print(f"\n{title}", flush=True)
    with service.under_load() as seconds:
        yield
    draw_slots(service)
    print(f"  {len(seconds)} requests; the slowest took {max(seconds):.2f} s with its retries")


def main():
    print("Start PostgreSQL, three controllers and three workers", flush=True)
    with tempfile.TemporaryDirectory() as directory, Workers(directory) as service:
        service.start(3, health={})
        draw_slots(service)
        first, second, _ = service.workers
        with step(service, "Add a worker"):
            service.start_worker()
            service.settle()
        with step(service, f"Stop {first} with SIGTERM"):
            service.stop_worker(first)
        with step(service, f"Kill {second} with SIGKILL"):
            name = service.find_name(second)
            service.workers[second].kill()
            print(f"  Its slots were served again after {service.increment(name):.1f} s")
        with step(service, "Start both again"):
            service.workers[first].start()
            service.workers[second].start()
            eventually(lambda: set(service.count_slots().values()) == {4096}, "equal shares")
        print(f"\nThe database has each of the {service.check()} acknowledged increments exactly once.")


if __name__ == "__main__":
    main()
