"""One seed of examples/workers. Most rounds inject a fault into a slow rollout, and then let the cluster settle."""

import random
import time
from functools import partial

from deployment import CLUSTER, FAULTS, eventually
from workers import NAMES, Workers

WORKERS = 4
FAULT_MAX_SECONDS = 4
ENDINGS = ("finish", "abort", "rollback")
SLOW = {"slots_per_second": 1024, "slots_per_move": 128}


def start_rollout(service, rng):
    """Starts to add or drain a worker, and returns the plan."""
    if len(service.workers) > WORKERS:
        address = rng.choice(list(service.workers))
        del service.workers[address]
        change = {"drain": [address]}
    else:
        change = {"add": [service.start_worker()]}
    service.note("requests", change)
    request = {**change, "limits": SLOW, "start": True}
    return eventually(lambda: service.try_post(f"{CLUSTER}/plans", request), "a plan")["plan"]["href"]


def end_rollout(service, rng, plan, ending):
    time.sleep(rng.uniform(0, 1))
    if ending != "finish":
        service.try_post(f"{plan}/rollout/{ending}", {})


def note_result(service, plan):
    eventually(lambda: not service.call("GET", CLUSTER).get("active_plan"), "the end of the rollout")
    service.note(service.call("GET", plan)["state"])


def steer(service, rng, ending):
    plan = start_rollout(service, rng)
    end_rollout(service, rng, plan, ending)
    note_result(service, plan)


def inject(service, rng, victim, fault):
    plan = start_rollout(service, rng)
    time.sleep(rng.uniform(0, 1))
    if victim == "leader":
        outage = service.inject_into_leader(fault)
    else:
        address = rng.choice(list(service.workers))
        outage = service.inject(fault, service.workers[address], service.links[address])
    with outage:
        end_rollout(service, rng, plan, rng.choice(ENDINGS))
        time.sleep(rng.uniform(0, FAULT_MAX_SECONDS))
    note_result(service, plan)


def outlive_ownership(service, rng):
    service.outlive_ownership(str(service.cache.route(rng.choice(NAMES))))


def restore(service, _rng):
    service.restore()


def run(directory, seed, is_fenced):
    rng = random.Random(seed)
    rounds = [partial(inject, victim=victim, fault=fault) for victim in ("worker", "leader") for fault in FAULTS]
    rounds += [partial(steer, ending="abort"), partial(steer, ending="rollback"), outlive_ownership, restore]
    rng.shuffle(rounds)
    with Workers(directory) as service:
        service.start(WORKERS, is_fenced=is_fenced)
        service.back_up()
        with service.under_load(seed, stray_share=0.3):
            for play in rounds:
                play(service, rng)
                service.settle()
        service.counts["writes"] = service.check()
        return service.counts
