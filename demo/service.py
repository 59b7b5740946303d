"""Runs examples/workers with three controllers, and adds, replaces and kills workers while clients use them."""

import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/service"))

from workers import NAMES, Workers

SLOTS_PER_CELL = 256
LOAD_SECONDS = 1


def draw_slots(service):
    for shard in service.read_topology()["shards"]:
        slots = range(SLOTS_PER_CELL // 2, 16384, SLOTS_PER_CELL)
        bar = "".join("█" if any(first <= slot <= last for first, last in shard["ranges"]) else "·" for slot in slots)
        print(f"  {bar}  port {shard['primary']['port']}")


@contextmanager
def step(service, title, retries=False):
    print(f"\n{title}", flush=True)
    with service.under_load(retries=retries) as seconds:
        time.sleep(LOAD_SECONDS)
        yield
    draw_slots(service)
    outcome = "with retries" if retries else "none failed"
    print(f"  {len(seconds)} requests, {outcome}; the slowest took {max(seconds):.2f} s")


def main():
    print(
        "Start PostgreSQL, three controllers and three workers, which save their counters only on release", flush=True
    )
    with tempfile.TemporaryDirectory() as directory, Workers(directory) as service:
        service.start(3, health={})
        draw_slots(service)
        with step(service, "Add a worker"):
            service.start_worker()
            service.settle()
        with step(service, "Replace each worker: start a new one, and send SIGTERM to an old one"):
            for old in list(service.workers):
                service.start_worker()
                service.settle()
                service.stop_worker(old)
                del service.workers[old]
            service.settle()
            print(f"  Each old worker has exited within {max(service.exit_seconds):.2f} s")
        service.check_planned()
        print(
            f"\nAll {len(service.replies)} increments have counted exactly once, and no slot had two workers at work."
        )

        victim = next(iter(service.workers))
        names = [name for name in NAMES if str(service.cache.route(name)) == victim]
        with step(service, f"Kill {victim} with SIGKILL", retries=True):
            service.kill_worker(victim)
            started = time.monotonic()
            service.increment_with_retries(names[0])
            print(f"  Its slots were served again after {time.monotonic() - started:.1f} s")
        lost = service.check()
        assert {reply.name for reply in lost} <= set(names)
        print(
            f"\nIts {len(names)} counters have fallen back to their last save, which has lost {len(lost)} increments."
        )
        print(f"The other {len(NAMES) - len(names)} counters have lost nothing.")


if __name__ == "__main__":
    main()
