"""One seed of examples/workers, in two parts.

The first injects faults into changes, with fast probes, and tests the fencing. The second has the default probes, and a
platform that deploys, scales and loses workers. It tests that the slots stay served without a person.
"""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from deployment import CLUSTER, FAULTS, eventually
from orchestrator import DEPLOY_STRATEGIES, Orchestrator
from workers import NAMES, Workers

WORKERS = 4
DEPLOYED_WORKERS = range(8, 21)
FAULT_MAX_SECONDS = 4
# A request takes about this long, so a fault hits it before, during or after its commit.
REQUEST_SECONDS = 0.05
DEFAULT_PROBES = {"interval": "1s", "recovery": "1s"}
UNSERVED_SECONDS_MAX = 5


def draw_change(service, rng):
    """Returns a request that adds or drains a worker."""
    if len(service.workers) > WORKERS:
        address = rng.choice(list(service.workers))
        del service.workers[address]
        change = {"drain": [address]}
    else:
        change = {"add": [service.start_worker()]}
    service.note("requests", change)
    return {**change, "start": True}


def revert(service, rng):
    request = draw_change(service, rng)
    if "drain" in request:
        # Slots can return only to a worker that is still in the cluster.
        request["keep"] = True
    plan = eventually(lambda: service.try_post(f"{CLUSTER}/plans", request), "a plan")["plan"]
    assert plan["state"] == "done", plan["state"]
    time.sleep(rng.uniform(0, 1))
    if service.try_post(f"{CLUSTER}/plans", {"revert": plan["id"], "start": True}):
        service.note("reverts")


def inject(service, rng, victim, fault):
    request = draw_change(service, rng)
    if victim == "leader":
        outage = service.inject_into_leader(fault)
    else:
        address = rng.choice(list(service.workers))
        outage = service.inject(fault, service.workers[address], service.links[address])
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(service.try_post, f"{CLUSTER}/plans", request)
        time.sleep(rng.uniform(0, REQUEST_SECONDS))
        with outage:
            time.sleep(rng.uniform(0, FAULT_MAX_SECONDS))
        reply.result()
    assert not service.call("GET", CLUSTER).get("active_plan")


def outlive_ownership(service, rng):
    service.outlive_ownership(str(service.cache.route(rng.choice(NAMES))))


def restore(service, _rng):
    service.restore()


def inject_faults(service, rng, seed):
    rounds = [partial(inject, victim=victim, fault=fault) for victim in ("worker", "leader") for fault in FAULTS]
    rounds += [revert, revert, outlive_ownership, restore]
    rng.shuffle(rounds)
    with service.under_load(seed, stray_share=0.3):
        for play in rounds:
            play(service, rng)
            service.settle()


def run_platform(service, rng, seed):
    service.call("PATCH", CLUSTER, {"policy": {"health": DEFAULT_PROBES}})
    platform = Orchestrator(service, rng)
    rounds = [partial(platform.deploy, DEPLOY_STRATEGIES[0]), partial(platform.deploy, rng.choice(DEPLOY_STRATEGIES))]
    rounds += [platform.deploy_with_unreachable_worker, platform.scale_in_bursts]
    rounds += [platform.crash_most, platform.crash_in_loops, platform.lose_zone]
    rng.shuffle(rounds)
    with platform.at_work(), service.under_load(seed, stray_share=0.3) as request_seconds:
        platform.scale(rng.choice(DEPLOYED_WORKERS))
        for play in rounds:
            # Half of the rounds begin while the cluster is still dealing with the previous one.
            if rng.random() < 0.5:
                platform.wait_until_settled()
            play()
        platform.wait_until_settled()
    assert 0 < platform.unserved_seconds_max <= UNSERVED_SECONDS_MAX, platform.unserved_seconds_max
    service.counts["ms of the longest outage"] = round(platform.unserved_seconds_max * 1000)
    service.counts["ms of the slowest request"] = round(max(request_seconds) * 1000)


def run(directory, seed, is_fenced):
    rng = random.Random(seed)
    with Workers(directory) as service:
        service.start(WORKERS, is_fenced=is_fenced)
        service.back_up()
        inject_faults(service, rng, seed)
        run_platform(service, rng, seed)
        service.counts["writes"] = service.check()
        return service.counts
